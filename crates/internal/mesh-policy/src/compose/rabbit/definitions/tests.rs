use super::*;
use crate::compose::rabbit::TopicPermissions;

const ALL: &[&str] = &["users", "vhosts", "permissions", "topic_permissions", "queues", "bindings"];
const HASH: &str = "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR";

fn sample() -> Definitions {
    let mut permissions = UserPermissions::unrestricted();
    permissions.configure.clear();
    permissions.topics =
        vec![TopicPermissions { exchange: "t", write: "^k$".into(), read: String::new() }];
    Definitions::new()
        .vhost("v")
        .user("ann", &PasswordHash::new(HASH).unwrap(), "")
        .permissions("v", "ann", &permissions)
        .exchange("v", "t", "topic")
        .queue("v", "q", &json!({ "x-queue-type": "quorum" }))
        .binding("v", "t", "q", "k.#")
        .policy("v", "p", "^q$", &json!({ "delivery-limit": 3 }))
}

#[test]
fn rendered_definitions_round_trip() {
    let mut parsed = Definitions::parse(&sample().render()).unwrap();
    assert_eq!(parsed.render(), sample().render());
    assert_eq!(parsed.to_json(), sample().to_json());
    parsed =
        parsed.row("exchanges", json!({ "vhost": "v", "name": "e", "type": "fanout" })).unwrap();
    assert_eq!(parsed.rows("exchanges").len(), 2);
    assert!(!format!("{parsed:?}").contains("hash"));
}

#[test]
fn output_is_independent_of_row_order() {
    let first =
        Definitions::new().vhost("v").exchange("v", "a", "topic").exchange("v", "b", "topic");
    let second =
        Definitions::new().exchange("v", "b", "topic").exchange("v", "a", "topic").vhost("v");
    assert_eq!(first.render(), second.render());
}

#[test]
fn invalid_definitions_are_rejected() {
    for (json, expected) in [
        ("[]", "definitions: "),
        (r#"{"queus": []}"#, ""),
        (r#"{"queus": [{}]}"#, "unknown section queus"),
        // Found by fuzzing: the section name was printed without escaping.
        (r#"{"a\u001b[2J": [{}]}"#, r"unknown section a\u{1b}[2J"),
        (r#"{"queues": {}}"#, "queues is not an array"),
        (r#"{"queues": [{"name": "q"}]}"#, "a row of queues has no vhost"),
        (r#"{"users": [1]}"#, "a row of users has no name"),
    ] {
        match Definitions::parse(json) {
            Err(error) => {
                assert!(!expected.is_empty() && error.to_string().contains(expected), "{error}");
            }
            Ok(parsed) => assert!(expected.is_empty() && parsed == Definitions::new(), "{json}"),
        }
    }
    assert!(Definitions::parse(r#"{"rabbit_version": "3.10.8"}"#).is_ok());
}

#[test]
fn missing_in_reports_absent_and_changed_rows() {
    let mut exported = sample().to_json();
    let expected = sample();
    // An export has extra fields and a different format for tags.
    exported["users"][0]["tags"] = json!([]);
    exported["queues"][0]["more"] = json!(1);
    assert!(expected.missing_in(&exported, ALL).is_empty());
    exported["topic_permissions"] = json!([]);
    exported["permissions"][0]["configure"] = json!(".*");
    let missing = expected.missing_in(&exported, ALL);
    assert_eq!(missing, [r#"permissions "ann" "v""#, r#"topic_permissions "ann" "v" "t""#]);
    assert!(expected.missing_in(&exported, &["queues"]).is_empty());
}

#[test]
fn replacing_vhost_updates_all_rows() {
    let moved = sample().with_vhost_replaced("w");
    assert!(moved.rows("vhosts").is_empty());
    assert_eq!(moved.rows("users").len(), 1);
    for section in ["permissions", "topic_permissions", "exchanges", "queues", "policies"] {
        assert_eq!(moved.rows(section)[0]["vhost"], "w", "{section}");
    }
}

#[test]
fn floats_are_parsed_exactly() {
    let number = "2.0859241792569507e+243";
    let json = format!(r#"{{"users": [{{"name": "a", "x": {number}}}]}}"#);
    let parsed = Definitions::parse(&json).unwrap();
    assert_eq!(parsed.rows("users")[0]["x"].as_f64(), number.parse().ok());
}

#[test]
fn default_queue_type_and_missing_consumer_timeout_are_no_differences() {
    let queue = |arguments| Definitions::new().queue("v", "q", &arguments);
    let expected = queue(json!({ "x-consumer-timeout": 1 }));
    let exported = |kind| queue(json!({ "x-queue-type": kind })).to_json();
    assert!(expected.missing_in(&exported("classic"), ALL).is_empty());
    assert_eq!(expected.missing_in(&exported("quorum"), ALL).len(), 1);
}

#[test]
fn lavinmq_limits_legacy_queues_but_not_dead_letters() {
    let topology = mesh_core::topology::Topology::new().with_module(
        &"n1".parse().unwrap(),
        &"mail".parse().unwrap(),
        &["a.b".parse().unwrap()],
    );
    let vhost = crate::compose::rabbit::VhostBuilder::new("v").unwrap();
    let mut adapted = vhost.topology(&topology.unwrap()).unwrap().definitions().for_lavinmq();
    let dead = adapted.table("queues", "mesh.events.dead", "arguments").unwrap();
    assert!(!dead.contains_key("x-max-length-bytes"));
    let policy = adapted.table("policies", "mesh-events", "definition").unwrap();
    assert!(policy.contains_key("max-length-bytes") && policy.contains_key("message-ttl"));
}
