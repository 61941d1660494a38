//! Realms in a mesh file.

use mesh_core::mx::{MailboxKind, Shard};

use crate::MeshFile;

const REALMS: &str = "nodes = []
[[realms]]
name = 'acme.example'
gateways = ['acme']
peers = ['shop.example']
operators = ['ann']
[[realms]]
name = 'shop.example'
gateways = ['shop-1', 'shop-2']
shards = ['00', '0a']
legacy = false
calls = ['stock.accepts.count']
[[realms.components]]
module = 'stock'
nodes = ['n1']
accepts = ['stock.accepts.count']
emits = ['stock.emits.gone']
";

/// Returns the line, field and code of each error.
fn summarise(text: &str) -> Vec<(usize, String, &'static str)> {
    let diagnostics = MeshFile::parse("mesh.toml", text).unwrap_err();
    diagnostics
        .iter()
        .map(|diagnostic| (diagnostic.line, diagnostic.field.clone(), diagnostic.kind.code()))
        .collect()
}

#[test]
fn realms_parse_with_defaults() {
    let file = MeshFile::parse("mesh.toml", REALMS).unwrap();
    let [acme, shop] = &file.realms[..] else { panic!("{file:?}") };
    let both = [MailboxKind::Legacy, MailboxKind::Mx(Shard(0))];
    assert_eq!((acme.mailboxes(), acme.operators.len()), (both.to_vec(), 1));
    assert_eq!(shop.mailboxes(), [MailboxKind::Mx(Shard(0)), MailboxKind::Mx(Shard(10))]);
    assert_eq!(shop.components[0].grants.accepts[0].as_str(), "stock.accepts.count");
    assert_eq!((shop.open.calls.len(), shop.open.subscribes.len()), (1, 0));
}

#[test]
fn realm_errors_name_their_field() {
    for (from, to, field, code) in [
        ("['acme']", "[]", "realms[0].gateways", "empty"),
        ("gateways = ['acme']\n", "", "realms[0].gateways", "missing-key"),
        ("'shop-1', ", "'acme', ", "realms[1].gateways[0]", "duplicate"),
        ("peers = ['shop", "peers = ['acme", "realms[0].peers[0]", "duplicate"),
        ("peers = ['shop", "peers = ['sh*p", "realms[0].peers[0]", "bad-name"),
        ("peers = ['shop.example']", "parent = 'acme.example'", "realms[0].parent", "duplicate"),
        ("peers = ['shop", "children = ['sh*p", "realms[0].children[0]", "bad-name"),
        ("'0a'", "'0A'", "realms[1].shards[1]", "bad-shard"),
        ("'00', '0a'", "", "realms[1].shards", "empty"),
        ("name = 'shop", "name = 'acme", "realms[1].name", "duplicate"),
        ("stock.emits.gone", "stock.gone", "realms[1].components[0].emits[0]", "bad-path"),
        ("emits.gone", "accepts.gone", "realms[1].components[0].emits[0]", "wrong-plane"),
        ("stock.emits", "_edge.emits", "realms[1].components[0].emits[0]", "reserved-path"),
        ("'stock'", "'gateway'", "realms[1].components[0].module", "bad-name"),
    ] {
        let text = REALMS.replacen(from, to, 1);
        let errors = summarise(&text);
        assert!(errors.iter().any(|(_, f, c)| f == field && *c == code), "{field}: {errors:?}");
    }
}
