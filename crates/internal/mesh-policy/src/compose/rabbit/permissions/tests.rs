use mesh_core::name::{EventName, ModuleName, NodeName, ToolName};
use mesh_core::permissions::{ModuleGrants, PersonGrants};

use super::*;

fn topic<'r>(amqp: &'r UserPermissions, exchange: &str) -> (&'r str, &'r str) {
    let row = amqp.topics.iter().find(|row| row.exchange == exchange).unwrap();
    (&row.write, &row.read)
}

fn filter(text: &str) -> Filter {
    Filter::new(text).unwrap()
}

#[test]
fn module_grants_translate_to_anchored_patterns() {
    let node = NodeName::new("n1").unwrap();
    let [m1, m2] = ["m1", "m2"].map(|name| ModuleName::new(name).unwrap());
    let grants = ModuleGrants {
        emits: vec![EventName::new("happened").unwrap()],
        consumes: true,
        calls: vec![(m1, ToolName::new("echo").unwrap())],
        tools: vec![ToolName::new("boom").unwrap()],
        ..ModuleGrants::default()
    };
    let permissions = Permissions::for_module(&node, &m2, &grants).unwrap();
    let principal = Principal::Module { node, module: m2 };
    let amqp = UserPermissions::from_permissions(
        "n1.m2",
        &principal,
        &permissions,
        DeclarePolicy::Forbidden,
    );
    assert_eq!(amqp.configure, "");
    assert_eq!(amqp.write, r"^(?:mesh\.events|mesh\.rpc|serve\.m1\.echo)\z");
    assert_eq!(amqp.read, r"^(?:n1\.m2\.events|reply\.n1\.m2(?:\.[2-8])?|serve\.m2\.boom)\z");
    assert_eq!(topic(&amqp, "mesh.events"), (r"^(?:m2\.happened)\z", ""));
    let calls = r"^(?:reply\.[a-z0-9-]+\.[a-z0-9-]+(?:\.[2-8])?|serve\.m1\.echo)\z";
    assert_eq!(topic(&amqp, "mesh.rpc"), (calls, ""));
    for exchange in ["mesh.live", "mesh.alive", "mesh.events.dead"] {
        assert_eq!(topic(&amqp, exchange), ("", ""), "a missing row would allow all routing keys");
    }
}

#[test]
fn shared_gateway_reads_only_its_group_queue() {
    use mesh_core::mx::MailboxKind;
    use mesh_core::port::QueueGroup;

    let name = mesh_core::name::InstanceName::new("g1").unwrap();
    let realm = mesh_core::name::RealmName::new("acme.com").unwrap();
    let group = QueueGroup::new("mx-edge").unwrap();
    let kinds = [MailboxKind::default()];
    let permissions = Permissions::for_shared_gateway(&name, &realm, &kinds, &[], &group);
    let principal = Principal::Gateway { name };
    let amqp = UserPermissions::from_permissions(
        "gateway.g1",
        &principal,
        &permissions,
        DeclarePolicy::Forbidden,
    );
    assert_eq!((amqp.configure.as_str(), amqp.write.as_str()), ("", ""));
    assert!(amqp.read.contains(r"live\.\@mx\-edge\.mx\/in\/1\/acme\.com\/00"), "{amqp:?}");
    assert!(!amqp.read.contains(r"live\.gateway"), "{amqp:?}");
}

#[test]
fn deny_rules_become_negative_lookahead() {
    let name = mesh_core::name::PersonName::new("ann").unwrap();
    let permissions = Permissions::for_person(&name, &PersonGrants::Administrator).unwrap();
    let principal = Principal::Person { name };
    let amqp = UserPermissions::from_permissions(
        "person.ann",
        &principal,
        &permissions,
        DeclarePolicy::Forbidden,
    );
    let (write, _) = topic(&amqp, "mesh.rpc");
    assert!(write.starts_with("^(?!(?:") && write.contains(r"provision\_grant"), "{write}");
    assert!(write.ends_with(r"\z)(?:serve\.[^\x00-\x20\x7f]+)\z"), "{write}");
}

#[test]
fn wildcards_translate_to_token_patterns() {
    assert_eq!(key_pattern("a.*.b"), r"a\.[^.#\x00-\x20\x7f]+\.b");
    assert_eq!(key_pattern("a.>"), r"a\.[^\x00-\x20\x7f]+");
    assert!(matches!(Route::from_filter(&filter("mesh.events.dead")), Route::Exchange(..)));
}

/// RabbitMQ expands `{username}` in topic permissions.
#[test]
fn names_are_escaped_against_variable_expansion() {
    assert_eq!(escape_regex("{username}"), r"\{username\}");
    assert_eq!(escape_regex("a|b$(c)é"), r"a\|b\$\(c\)é");
}

#[test]
fn default_exchange_is_granted_under_both_names() {
    let mut builder = PermissionsBuilder::new("host.n1", DeclarePolicy::Forbidden);
    builder.allow_publish(&filter("mesh.control.n1.report"));
    assert_eq!(builder.build().write, r"^(?:(?:amq\.default|))\z");
}
