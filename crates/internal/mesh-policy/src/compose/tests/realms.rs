//! The users of realms and enrolment tokens.

use std::collections::BTreeSet;

use mesh_core::permissions::Rule;
use mesh_manifest::Diagnostic;

use super::*;
use crate::compose::{Account, GrantSource, ServerOverrides, User};

const FILE: &str = include_str!("../../../../../mesh-cli/src/commands/federation/init/mesh.toml");

fn allow_lists(user: &User) -> [BTreeSet<String>; 2] {
    let permissions = user.permissions();
    assert!(permissions.publish.denied().is_empty() && permissions.subscribe.denied().is_empty());
    let text = |rule: &Rule| match &rule.group {
        None => rule.filter.to_string(),
        Some(group) => format!("{} {group}", rule.filter),
    };
    [&permissions.publish, &permissions.subscribe]
        .map(|rules| rules.allowed().iter().map(text).collect())
}

#[test]
fn realm_users_have_the_expected_permissions() {
    let routed = FILE.replace("operators =", "parent = 'hub'\nchildren = ['kid']\noperators =");
    let composed = compose(&routed, &[]);
    let users = composed.users().iter().filter(|user| user.account().is_federation());
    let describe = |user: &User| {
        let [publish, subscribe] = allow_lists(user).map(|list| Vec::from_iter(list).join(", "));
        format!(
            "{} in {}\n  publish {publish}\n  subscribe {subscribe}\n",
            user.name(),
            user.account()
        )
    };
    insta::assert_snapshot!(users.map(describe).collect::<String>());
    let text = composed.render_nats(&hashes(&composed), &ServerOverrides::default()).unwrap();
    for part in ["\"BACKBONE\" {", "\"REALM_", "\"STATE_", "jetstream { max_streams: 3,"] {
        assert!(text.contains(part), "{text}");
    }
    // Only EDGE imports anything, and a service without a wildcard would route redirected PubAcks.
    assert_eq!(text.matches("imports:").count(), 1, "{text}");
    let services: Vec<_> = text.lines().filter(|line| line.contains("service:")).collect();
    assert!(!services.is_empty() && services.iter().all(|it| it.contains(['*', '>'])), "{text}");
}

#[test]
fn realm_accounts_do_not_depend_on_the_order_of_realms() {
    let users = ["gateway-state.shop", "gateway-local.shop"];
    let account = |file: &str| users.map(|user| compose(file, &[]).user(user).unwrap().account());
    let first = "[[realms]]\nname = 'first'\ngateways = ['first']\n[[realms]]";
    assert_eq!(account(&FILE.replacen("[[realms]]", first, 1)), account(FILE));
    assert_ne!(account(&FILE.replace("shop.example", "other.example")), account(FILE));
}

#[test]
fn realm_grants_name_their_source_lines() {
    let composed = compose(FILE, &[]);
    let source_field = |user: &str, filter: &str| {
        let user = composed.user(user).unwrap();
        let mut grants = user.grants().iter();
        match &grants.find(|grant| grant.rule.filter.as_str() == filter).unwrap().source {
            GrantSource::Field(location) => location.field.clone(),
            GrantSource::Rule(_) => String::new(),
        }
    };
    assert_eq!(source_field("gateway.acme", "mx/in/1/shop.example/00"), "realms[0].peers[0]");
    assert_eq!(source_field("gateway.acme", "mx/in/1/acme.example/00"), "realms[0].name");
    let calls = source_field("gateway-local.shop", "mx/1/shop.example/stock.accepts.count");
    assert_eq!(calls, "realms[1].calls[0]");
    let emits = source_field("stock-local.n1", "mx/1/shop.example/stock.emits.gone");
    assert_eq!(emits, "realms[1].components[0].emits[0]");
    assert_eq!(source_field("stock-local.n1", "mx/1/shop.example/_reply.*"), "");
    let location = composed.user("person-local.ann").unwrap().location().unwrap();
    assert_eq!(location.field, "realms[0].operators[0]");
}

#[test]
fn local_peer_grants_match_its_mailboxes() {
    let shop = FILE.replace(
        "gateways = [\"shop\"]",
        "gateways = [\"shop\"]\nshards = [\"0a\"]\nlegacy = false",
    );
    let composed = compose(&shop, &[]);
    let [publish, _] = allow_lists(composed.user("gateway.acme").unwrap());
    let mailboxes: Vec<&String> =
        publish.iter().filter(|subject| !subject.starts_with("_INBOX")).collect();
    assert_eq!(mailboxes, ["mx/in/1/shop.example/0a"]);
}

#[test]
fn module_name_may_not_collide_with_a_realm_user() {
    let mesh = FILE.replace("nodes = []\n", "nodes = [{ name = 'n1' }]\nassignments = [{ module = 'stock-local', manifest = 's.toml', nodes = ['n1'] }]\n");
    let manifest = Source { file: "s.toml", text: "name = 'stock-local'\nversion = '1'" };
    let file = Source { file: "mesh.toml", text: &mesh };
    let diagnostics = Composition::new(file, &[manifest], &ComposeOptions::default()).unwrap_err();
    let messages: Vec<String> = diagnostics.iter().map(Diagnostic::to_string).collect();
    assert_eq!(messages.len(), 1, "{messages:?}");
    assert!(
        messages[0].contains("realms[1].components[0].nodes[0]")
            && messages[0].contains("assignments[0].nodes[0]"),
        "{messages:?}"
    );
}

#[test]
fn token_user_may_only_enrol() {
    let token = "n3-0123456789abcdef0123456789abcdef";
    let enrolments = [token.parse().unwrap()].into();
    let mut options = ComposeOptions { enrolments, ..ComposeOptions::default() };
    let composed = compose_with(MESH, &manifests(), &options);
    let user = composed.user(&format!("enrol.{token}")).unwrap();
    assert_eq!(user.account(), Account::Edge);
    let [publish, subscribe] = allow_lists(user);
    let inbox = format!("_INBOX.enrol.{token}");
    assert_eq!(
        publish,
        BTreeSet::from([format!("{inbox}.echo.>"), "mesh.control.enrol".to_owned()])
    );
    assert_eq!(subscribe, BTreeSet::from([format!("{inbox}.>")]));
    options.revoked.insert(user.name().to_owned());
    assert!(compose_with(MESH, &manifests(), &options).user(user.name()).is_none());
}
