//! The users of realms and enrolment tokens.

use std::collections::{BTreeMap, BTreeSet};

use crate::compose::{Account, Because, Place, User};
use mesh_core::manifest::Problem;
use mesh_core::permissions::Rule;

use super::*;

const FILE: &str = include_str!("../../../../../docs/federation-mesh.toml");
const BY_HAND: &str = include_str!("../../../../../docs/federation-server.conf");

/// Returns the expected publish and subscribe permissions of each user.
fn expected_permissions() -> BTreeMap<&'static str, [BTreeSet<String>; 2]> {
    let users = BY_HAND.split("{ user: \"").skip(1);
    let list = |text: &str| {
        let list = text.split_once("allow: [").unwrap().1.split_once(']').unwrap().0;
        list.split('"').skip(1).step_by(2).map(str::to_owned).collect()
    };
    let read = users.map(|user| {
        let (name, rest) = user.split_once('"').unwrap();
        let (publish, subscribe) = rest.split_once("subscribe:").unwrap();
        (name, [list(publish), list(subscribe)])
    });
    read.collect()
}

fn composed_of(user: &User) -> [BTreeSet<String>; 2] {
    let may = user.permissions();
    assert!(may.publish.denied().is_empty() && may.subscribe.denied().is_empty());
    let text = |rule: &Rule| match &rule.group {
        None => rule.filter.to_string(),
        Some(group) => format!("{} {group}", rule.filter),
    };
    [&may.publish, &may.subscribe].map(|rules| rules.allowed().iter().map(text).collect())
}

#[test]
fn realm_users_have_the_expected_permissions() {
    let composed = compose(FILE, &[]);
    let by_hand = expected_permissions();
    let names = [
        ("acme", "gateway.acme", Account::Backbone),
        ("shop", "gateway.shop", Account::Backbone),
        ("acme-inside", "gateway-inside.acme", Account::Realm(0)),
        ("ann", "person-inside.ann", Account::Realm(0)),
        ("shop-inside", "gateway-inside.shop", Account::Realm(1)),
        ("stock", "stock-inside.n1", Account::Realm(1)),
    ];
    assert_eq!(by_hand.len(), names.len());
    for (hand, name, account) in names {
        let user = composed.user(name).unwrap_or_else(|| panic!("{name}"));
        assert_eq!((composed_of(user), user.account()), (by_hand[hand].clone(), account), "{name}");
    }
    let realms = composed.users().iter().filter(|user| user.account().is_realms());
    assert_eq!(realms.count(), names.len());
    let text = composed.nats(&hashes(&composed), &Place::default()).unwrap();
    for account in ["\"BACKBONE\" {", "\"REALM0\" {", "\"REALM1\" {"] {
        assert!(text.contains(account), "{text}");
    }
}

#[test]
fn realm_grants_name_their_source_lines() {
    let composed = compose(FILE, &[]);
    let because = |user: &str, filter: &str| {
        let user = composed.user(user).unwrap();
        let mut grants = user.grants().iter();
        match &grants.find(|grant| grant.rule.filter.as_str() == filter).unwrap().because {
            Because::Line(line) => line.field.clone(),
            Because::Rule(_) => String::new(),
        }
    };
    assert_eq!(because("gateway.acme", "mx/in/1/shop.example/00"), "realms[0].peers[0]");
    assert_eq!(because("gateway.acme", "mx/in/1/acme.example/00"), "realms[0].name");
    let calls = because("gateway-inside.shop", "mx/1/shop.example/stock.accepts.count");
    assert_eq!(calls, "realms[1].calls[0]");
    let emits = because("stock-inside.n1", "mx/1/shop.example/stock.emits.gone");
    assert_eq!(emits, "realms[1].components[0].emits[0]");
    assert_eq!(because("stock-inside.n1", "mx/1/shop.example/_reply.*"), "");
    let line = composed.user("person-inside.ann").unwrap().line().unwrap();
    assert_eq!(line.field, "realms[0].operators[0]");
}

#[test]
fn local_peer_grants_match_its_mailboxes() {
    let shop = FILE.replace(
        "gateways = [\"shop\"]",
        "gateways = [\"shop\"]\nshards = [\"0a\"]\nlegacy = false",
    );
    let composed = compose(&shop, &[]);
    let [publish, _] = composed_of(composed.user("gateway.acme").unwrap());
    let mailboxes: Vec<&String> = publish.iter().filter(|to| !to.starts_with("_INBOX")).collect();
    assert_eq!(mailboxes, ["mx/in/1/shop.example/0a"]);
}

#[test]
fn module_name_may_not_collide_with_a_realm_user() {
    let mesh = FILE.replace("nodes = []\n", "nodes = [{ name = 'n1' }]\nassignments = [{ module = 'stock-inside', manifest = 's.toml', nodes = ['n1'] }]\n");
    let manifest = Source { file: "s.toml", text: "name = 'stock-inside'\nversion = '1'" };
    let file = Source { file: "mesh.toml", text: &mesh };
    let twice = Composition::of(file, &[manifest], &More::default()).unwrap_err();
    let told: Vec<String> = twice.iter().map(Problem::to_string).collect();
    assert_eq!(told.len(), 1, "{told:?}");
    assert!(
        told[0].contains("realms[1].components[0].nodes[0]")
            && told[0].contains("assignments[0].nodes[0]"),
        "{told:?}"
    );
}

#[test]
fn enrolment_grant_names_its_source_line() {
    let token = "n3-0123456789abcdef0123456789abcdef";
    let mesh = format!(
        "{MESH}\n[[enrolments]]\ntoken = '{token}'\nnode = 'n3'\ncontroller_key = '{}'",
        "A".repeat(43)
    );
    let composed = compose(&mesh, &manifests());
    let user = composed.user(&format!("enrol.{token}")).unwrap();
    assert_eq!(user.account(), Account::Edge);
    assert_eq!(user.line().unwrap().field, "enrolments[0].token");
    let [publish, subscribe] = composed_of(user);
    let inbox = format!("_INBOX.enrol.{token}");
    assert_eq!(
        publish,
        BTreeSet::from([format!("{inbox}.echo.>"), "mesh.control.enrol".to_owned()])
    );
    assert_eq!(subscribe, BTreeSet::from([format!("{inbox}.>")]));
    let revoked = More { revoked: [user.name().to_owned()].into(), ..More::default() };
    assert!(compose_with(&mesh, &manifests(), &revoked).user(user.name()).is_none());
}
