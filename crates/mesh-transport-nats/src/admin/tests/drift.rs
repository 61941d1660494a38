//! Detecting and fixing drift on a real server.

use async_nats::Subscriber;
use futures_util::StreamExt as _;

use super::*;

/// Starts a server with the `EVENTS` stream and one consumer.
async fn start_with_events() -> (NatsServer, Admin<Recorder>, Raw) {
    let (server, admin, raw) = start().await;
    admin.converge(&only(StreamName::Events)).await.unwrap();
    (server, admin, raw)
}

/// Returns the message counts of the stream and of the consumer backlog.
async fn stored(raw: &Raw) -> Value {
    let state = raw.stream("EVENTS").await["state"].clone();
    let mail = raw.consumer("EVENTS", "n1_mail").await;
    json!([state["messages"], mail["num_pending"]])
}

/// Checks that `changes` to `resource` are reported as the `expected` fields, until they are fixed.
async fn assert_reported_then_fixed(
    admin: &Admin<Recorder>,
    resource: &str,
    expected: &[&str],
    changes: &Value,
) {
    let topology = only(StreamName::Events);
    let expected_drift = |reconciled| {
        expected.iter().map(|field| (resource, *field, reconciled)).collect::<Vec<_>>()
    };
    for _ in 0..2 {
        let drift = admin.assert(&topology).await.unwrap();
        assert_eq!(fields(&drift), expected_drift(false), "{changes}");
        assert!(drift.iter().all(|drift| drift.expected != drift.found), "{drift:?}");
    }
    let drift = admin.converge(&topology).await.unwrap();
    assert_eq!(fields(&drift), expected_drift(true), "{changes}");
    assert_eq!(admin.assert(&topology).await.unwrap(), [], "{changes}");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn reports_and_fixes_each_stream_setting() {
    let (_server, admin, raw) = start_with_events().await;
    raw.append_all("mesh.events.shop.sold", &["1", "2", "3"]).await;
    let before = json!([3, 3]);
    wait_for(async || stored(&raw).await, &before).await;
    let original = raw.stream("EVENTS").await["config"].clone();
    for (changes, expected) in [
        (json!({ "subjects": ["mesh.events.*.>", "other.>"] }), vec!["subjects"]),
        (json!({ "subjects": ["mesh.replay.*.>"] }), vec!["subjects"]),
        (json!({ "max_age": 1_000_000_000_000_u64 }), vec!["max_age"]),
        (json!({ "max_age": 0 }), vec!["max_age"]),
        (json!({ "duplicate_window": 1_000_000_000 }), vec!["deduplication_window"]),
        (
            json!({ "discard": "old", "discard_new_per_subject": false }),
            vec!["discard", "discard_new_per_subject"],
        ),
        (json!({ "max_bytes": 1_000_000 }), vec!["max_bytes"]),
        (json!({ "max_bytes": -1 }), vec!["max_bytes"]),
        (json!({ "max_msgs": 10 }), vec!["max_messages"]),
        (json!({ "max_msgs_per_subject": 10 }), vec!["max_messages_per_subject"]),
        (json!({ "max_msgs_per_subject": 5_000_000 }), vec!["max_messages_per_subject"]),
        (
            json!({ "max_msgs_per_subject": -1, "discard_new_per_subject": false }),
            vec!["max_messages_per_subject", "discard_new_per_subject"],
        ),
        (json!({ "discard_new_per_subject": false }), vec!["discard_new_per_subject"]),
        (json!({ "max_msg_size": 100 }), vec!["max_message_bytes"]),
        (json!({ "max_msg_size": -1 }), vec!["max_message_bytes"]),
        (json!({ "max_consumers": 7 }), vec!["max_consumers"]),
        (json!({ "max_consumers": -1 }), vec!["max_consumers"]),
        (json!({ "no_ack": true }), vec!["no_ack"]),
        (json!({ "allow_direct": true }), vec!["allow_direct"]),
        (json!({ "allow_atomic": true }), vec!["allow_atomic"]),
        (json!({ "allow_batched": true }), vec!["allow_batched"]),
        (json!({ "republish": { "src": ">", "dest": "copy.>" } }), vec!["republish"]),
        (
            json!({ "subject_transform": { "src": "mesh.events.shop.>", "dest": "mesh.events.x.>" } }),
            vec!["subject_transform"],
        ),
        (json!({ "sources": [{ "name": "ELSEWHERE" }] }), vec!["sources"]),
        (json!({ "consumer_limits": { "max_ack_pending": 5000 } }), vec!["consumer_limits"]),
    ] {
        raw.update_stream("EVENTS", &changes).await;
        assert_reported_then_fixed(&admin, "EVENTS", &expected, &changes).await;
        assert_eq!(raw.stream("EVENTS").await["config"], original, "{changes}");
        assert_eq!(stored(&raw).await, before, "{changes}");
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn reports_immutable_stream_settings_and_fixes_the_rest() {
    let (_server, _admin, raw) = start_with_events().await;
    let topology = events_with(|events| events.max_bytes = 2_000_000);
    let original = raw.stream("EVENTS").await["config"].clone();
    let mail = raw.consumer("EVENTS", "n1_mail").await["config"].clone();
    for (changes, expected) in [
        (json!({ "retention": "workqueue" }), vec!["retention"]),
        (json!({ "retention": "interest" }), vec!["retention"]),
        (json!({ "storage": "memory" }), vec!["storage"]),
        (json!({ "allow_msg_ttl": true }), vec!["allow_msg_ttl"]),
        (
            json!({
                "allow_msg_schedules": true, "discard": "old", "discard_new_per_subject": false,
            }),
            vec!["allow_msg_schedules"],
        ),
        (
            json!({
                "allow_msg_counter": true, "discard": "old", "discard_new_per_subject": false,
            }),
            vec!["allow_msg_counter"],
        ),
        (json!({ "persist_mode": "async" }), vec!["persist_mode"]),
        (json!({ "deny_purge": true }), vec!["deny_purge"]),
        (json!({ "deny_delete": true }), vec!["deny_delete"]),
    ] {
        let (_server, admin, raw) = start().await;
        let small = patched(&original, &json!({ "max_bytes": 1_000_000 }));
        raw.api("STREAM.CREATE.EVENTS", patched(&small, &changes)).await;
        let drifted = raw.stream("EVENTS").await["config"].clone();
        if changes["retention"] == "workqueue" {
            let mut all = mail.clone();
            all["deliver_policy"] = "all".into();
            raw.configure_consumer("create", "EVENTS", "n1_mail", all).await;
        } else {
            raw.configure_consumer("create", "EVENTS", "n1_mail", mail.clone()).await;
        }
        // A counter stream accepts only numbers.
        let mut before = json!([0, 0]);
        if !expected.contains(&"allow_msg_counter") {
            raw.append_all("mesh.events.shop.sold", &["1", "2", "3"]).await;
            before = json!([3, 3]);
        }
        wait_for(async || stored(&raw).await, &before).await;
        let drift = admin.converge(&topology).await.unwrap();
        let drift = fields(&drift);
        for field in &expected {
            assert!(drift.contains(&("EVENTS", field, false)), "{changes}: {drift:?}");
        }
        assert!(drift.contains(&("EVENTS", "max_bytes", true)), "{changes}: {drift:?}");
        let remaining = admin.assert(&topology).await.unwrap();
        assert!(
            remaining.iter().all(|drift| drift.setting.as_str() != "max_bytes"),
            "{remaining:?}"
        );
        assert!(
            remaining.iter().any(|drift| drift.setting.as_str() == expected[0]),
            "{remaining:?}"
        );
        let now = raw.stream("EVENTS").await["config"].clone();
        assert_eq!(now[expected[0]], drifted[expected[0]], "the setting must be unchanged");
        assert_eq!(stored(&raw).await, before, "{changes}");
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn deny_purge_cannot_be_reverted() {
    let (_server, admin, raw) = start().await;
    let topology = only(StreamName::Nodes);
    admin.converge(&topology).await.unwrap();
    raw.append_all("mesh.node.n1.declare", &["1"]).await;
    let changes = json!({ "deny_purge": true, "allow_rollup_hdrs": false, "max_bytes": 1_000_000 });
    raw.update_stream("NODES", &changes).await;
    let drift = admin.converge(&topology).await.unwrap();
    let expected = [
        ("NODES", "max_bytes", true),
        ("NODES", "deny_purge", false),
        ("NODES", "allow_rollup_hdrs", false),
    ];
    assert_eq!(fields(&drift), expected);
    assert_eq!(raw.stream("NODES").await["state"]["messages"], 1);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn hardening_nodes_keeps_the_newest_declarations() {
    let (_server, admin, raw) = start().await;
    let topology = only(StreamName::Nodes);
    let permissive =
        json!({ "name": "NODES", "subjects": ["mesh.node.*.declare"], "max_msgs_per_subject": 5 });
    raw.api("STREAM.CREATE.NODES", permissive).await;
    raw.append_all("mesh.node.n1.declare", &["1", "2"]).await;
    raw.append_all("mesh.node.n2.declare", &["1"]).await;
    let drift = admin.converge(&topology).await.unwrap();
    assert!(drift.iter().all(|drift| drift.reconciled), "{drift:?}");
    assert_eq!(admin.assert(&topology).await.unwrap(), []);
    assert_eq!(raw.stream("NODES").await["state"]["messages"], 2);
    assert!(raw.append("mesh.node.n1.declare", &[], "3").await.is_err());
    let last = raw
        .try_api("STREAM.MSG.GET.NODES", json!({ "last_by_subj": "mesh.node.n1.declare" }))
        .await;
    assert_eq!(last["message"]["seq"], 2);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn subject_limit_is_lowered_only_without_data_loss() {
    let (_server, admin, raw) = start_with_events().await;
    let low = events_with(|events| {
        events.max_messages_per_subject = Some(2);
        events.max_bytes /= 2;
    });
    raw.append_all("mesh.events.shop.sold", &["1", "2", "3"]).await;
    raw.append_all("mesh.events.shop.closed", &["1"]).await;
    let drift = admin.converge(&low).await.unwrap();
    let expected_drift =
        [("EVENTS", "max_bytes", true), ("EVENTS", "max_messages_per_subject", false)];
    assert_eq!(fields(&drift), expected_drift);
    assert_eq!(raw.stream("EVENTS").await["state"]["messages"], 4);
    raw.api("STREAM.MSG.DELETE.EVENTS", json!({ "seq": 1 })).await;
    let drift = admin.converge(&low).await.unwrap();
    assert_eq!(fields(&drift), [("EVENTS", "max_messages_per_subject", true)]);
    assert_eq!(raw.stream("EVENTS").await["state"]["messages"], 3);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn lowering_max_bytes_deletes_nothing() {
    let (_server, admin, raw) = start_with_events().await;
    raw.update_stream("EVENTS", &json!({ "discard": "old", "discard_new_per_subject": false }))
        .await;
    raw.append_all("mesh.events.shop.sold", &["1", "2", "3"]).await;
    let tiny = events_with(|events| events.max_bytes = 100);
    let drift = admin.converge(&tiny).await.unwrap();
    let expected_drift = ["discard", "max_bytes", "discard_new_per_subject"];
    assert_eq!(fields(&drift), expected_drift.map(|field| ("EVENTS", field, true)));
    assert_eq!(raw.stream("EVENTS").await["state"]["messages"], 3);
    assert!(raw.append("mesh.events.shop.sold", &[], "4").await.is_err());
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn unknown_settings_keep_their_values() {
    let (_server, admin, raw) = start_with_events().await;
    let custom = json!({
        "description": "ours", "metadata": { "owner": "ops" }, "compression": "s2",
        "max_bytes": 1_000_000,
    });
    raw.update_stream("EVENTS", &custom).await;
    let drift = admin.converge(&only(StreamName::Events)).await.unwrap();
    assert_eq!(fields(&drift), [("EVENTS", "max_bytes", true)]);
    let config = raw.stream("EVENTS").await["config"].clone();
    assert_eq!(config["description"], "ours");
    assert_eq!(config["metadata"]["owner"], "ops");
    assert_eq!(config["compression"], "s2");
    let changes =
        json!({ "description": "mine", "metadata": { "owner": "ops" }, "ack_wait": 1_000_000 });
    raw.update_consumer("EVENTS", "n1_mail", &changes).await;
    let drift = admin.converge(&only(StreamName::Events)).await.unwrap();
    assert_eq!(fields(&drift), [("EVENTS/n1_mail", "ack_wait", true)]);
    let config = raw.consumer("EVENTS", "n1_mail").await["config"].clone();
    assert_eq!(
        (&config["description"], &config["metadata"]["owner"]),
        (&json!("mine"), &json!("ops"))
    );
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn new_stream_takes_a_subject_released_by_another() {
    let (_server, admin, raw) = start().await;
    // This filter also covers the dead-letter subject.
    let wide = json!({ "name": "EVENTS", "subjects": ["mesh.events.>"], "max_bytes": 1_000_000 });
    raw.api("STREAM.CREATE.EVENTS", wide).await;
    let both = only(StreamName::Events);
    let dead = topology().stream(StreamName::EventsDead).unwrap().clone();
    let both = both.with_stream(dead);
    let drift = admin.reconcile(&both, &admin.compare(&both).await.unwrap()).await.unwrap();
    assert!(fields(&drift).contains(&("EVENTS", "subjects", true)), "{drift:?}");
    admin.assert(&both).await.unwrap();
    raw.append_all("mesh.events.dead", &["1"]).await;
    assert_eq!(raw.stream("EVENTS_DEAD").await["state"]["messages"], 1);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn stream_with_discard_old_is_not_shrunk() {
    let (_server, admin, raw) = start().await;
    // Schedules cannot be disabled and require `discard: old`.
    let scheduled = json!({
        "name": "EVENTS", "subjects": ["mesh.events.*.>", "mesh.replay.*.>"], "discard": "old",
        "allow_msg_schedules": true, "allow_msg_ttl": true, "max_bytes": 1_000_000,
    });
    raw.api("STREAM.CREATE.EVENTS", scheduled).await;
    raw.append_all("mesh.events.shop.sold", &["1", "2", "3"]).await;
    let tiny = events_with(|events| events.max_bytes = 100);
    let drift = admin.converge(&tiny).await.unwrap();
    for field in ["discard", "max_bytes", "allow_msg_schedules"] {
        assert!(fields(&drift).contains(&("EVENTS", field, false)), "{drift:?}");
    }
    assert!(fields(&drift).contains(&("EVENTS", "max_age", true)), "{drift:?}");
    assert_eq!(raw.stream("EVENTS").await["state"]["messages"], 3);
}

const STREAM: &str = "EVENTS";

const MAIL: &str = "n1_mail";

const RESOURCE: &str = "EVENTS/n1_mail";

/// Starts a server whose consumer has acknowledged the first of three messages.
async fn start_with_one_acked() -> (NatsServer, Admin<Recorder>, Raw) {
    let (server, admin, raw) = start().await;
    admin.converge(&only(StreamName::Events)).await.unwrap();
    raw.append_all("mesh.events.shop.sold", &["1"]).await;
    ack_next(&raw).await;
    raw.append_all("mesh.events.shop.sold", &["2", "3"]).await;
    wait_for(async || position(&raw).await, &json!([1, 2])).await;
    (server, admin, raw)
}

/// Acknowledges the next delivery and unsubscribes.
async fn ack_next(raw: &Raw) {
    receive(raw, &mut raw.pull(MAIL, 1).await).await;
}

/// Returns the ack floor and the number of unacknowledged messages.
async fn position(raw: &Raw) -> Value {
    let info = raw.consumer(STREAM, MAIL).await;
    let pending = info["num_pending"].as_u64().unwrap() + info["num_ack_pending"].as_u64().unwrap();
    json!([info["ack_floor"]["stream_seq"], pending])
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn reports_and_fixes_each_consumer_setting() {
    let (_server, admin, raw) = start_with_one_acked().await;
    let before = json!([1, 2]);
    let original = raw.consumer(STREAM, MAIL).await["config"].clone();
    for (changes, expected) in [
        (json!({ "filter_subjects": ["mesh.events.shop.>"] }), vec!["filters"]),
        (
            json!({ "filter_subjects": null, "filter_subject": "mesh.events.shop.>" }),
            vec!["filters"],
        ),
        (json!({ "filter_subjects": null }), vec!["filters"]),
        (json!({ "ack_wait": 1_000_000_000 }), vec!["ack_wait"]),
        (json!({ "max_deliver": -1 }), vec!["max_deliver"]),
        (json!({ "max_deliver": 9 }), vec!["max_deliver"]),
        (json!({ "max_ack_pending": 1 }), vec!["max_ack_pending"]),
        (json!({ "max_ack_pending": -1 }), vec!["max_ack_pending"]),
        (json!({ "backoff": [1_000_000_000, 2_000_000_000] }), vec!["backoff", "ack_wait"]),
        (json!({ "headers_only": true }), vec!["headers_only"]),
        (json!({ "sample_freq": "100%" }), vec!["sample_freq"]),
        (json!({ "inactive_threshold": 3_600_000_000_000_u64 }), vec!["inactive_threshold"]),
        (json!({ "num_replicas": 1 }), vec!["num_replicas"]),
        (json!({ "priority_groups": ["a"], "priority_policy": "pinned_client" }), vec!["ordered"]),
        (json!({ "max_batch": 1 }), vec!["max_batch"]),
    ] {
        raw.update_consumer(STREAM, MAIL, &changes).await;
        assert_reported_then_fixed(&admin, RESOURCE, &expected, &changes).await;
        assert_eq!(raw.consumer(STREAM, MAIL).await["config"], original, "{changes}");
        assert_eq!(position(&raw).await, before, "{changes}");
    }
    // Delivery resumes at the same position.
    ack_next(&raw).await;
    wait_for(async || position(&raw).await, &json!([2, 1])).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn reports_immutable_consumer_settings_and_fixes_the_rest() {
    let (_server, admin, raw) = start_with_one_acked().await;
    let topology = only(StreamName::Events);
    let original = raw.consumer(STREAM, MAIL).await["config"].clone();
    for (changes, expected) in [
        (json!({ "deliver_policy": "all" }), vec!["deliver_from"]),
        (json!({ "deliver_policy": "last" }), vec!["deliver_from"]),
        // This is how a deleted consumer is recreated, so it is not drift.
        (json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": 2 }), vec![]),
        (json!({ "ack_policy": "all" }), vec!["ack_policy"]),
        (json!({ "replay_policy": "original" }), vec!["replay_policy"]),
        (json!({ "mem_storage": true }), vec!["mem_storage"]),
        (
            json!({ "deliver_subject": "a", "max_waiting": null, "flow_control": true, "idle_heartbeat": 1_000_000_000 }),
            vec!["deliver_subject", "flow_control", "idle_heartbeat"],
        ),
        (
            json!({ "durable_name": null, "inactive_threshold": 3_600_000_000_000_u64 }),
            vec!["durable_name", "inactive_threshold"],
        ),
    ] {
        raw.recreate_consumer(STREAM, MAIL, &changes).await;
        let before = position(&raw).await;
        let created = raw.consumer(STREAM, MAIL).await["config"].clone();
        let ack_wait = json!({ "ack_wait": 1_000_000_000 });
        raw.update_consumer(STREAM, MAIL, &ack_wait).await;
        let drift = admin.converge(&topology).await.unwrap();
        let drift = fields(&drift);
        for field in &expected {
            assert!(drift.contains(&(RESOURCE, field, false)), "{changes}: {drift:?}");
        }
        assert!(drift.contains(&(RESOURCE, "ack_wait", true)), "{changes}: {drift:?}");
        let remaining = admin.converge(&topology).await.unwrap();
        let expected_drift: Vec<_> =
            expected.iter().map(|field| (RESOURCE, *field, false)).collect();
        assert_eq!(fields(&remaining), expected_drift, "{changes}");
        assert_eq!(position(&raw).await, before, "{changes}");
        assert_eq!(raw.consumer(STREAM, MAIL).await["config"], created, "{changes}");
        raw.api(&format!("CONSUMER.DELETE.{STREAM}.{MAIL}"), Value::Null).await;
        raw.configure_consumer("create", STREAM, MAIL, original.clone()).await;
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn redundant_filters_are_removed() {
    let (_server, admin, raw) = start_with_one_acked().await;
    let reference = consumer(StreamName::Events, MAIL);
    let topology = only(StreamName::Events);
    let mut mail = topology.consumer(&reference).unwrap().clone();
    let filter = |text| Filter::new(text).unwrap();
    mail.filters =
        ["mesh.events.crm.>", "mesh.events.shop.sold", "mesh.events.shop.*"].map(filter).into();
    let topology = topology.with_consumer(mail);
    let drift = admin.converge(&topology).await.unwrap();
    assert_eq!(fields(&drift), [(RESOURCE, "filters", true)]);
    let filters = raw.consumer(STREAM, MAIL).await["config"]["filter_subjects"].clone();
    assert_eq!(filters, json!(["mesh.events.crm.>", "mesh.events.shop.*"]));
    assert_eq!(admin.converge(&topology).await.unwrap(), []);
}

/// Acknowledges the next delivery and returns its payload.
async fn receive(raw: &Raw, subscriber: &mut Subscriber) -> String {
    let next = tokio::time::timeout(Duration::from_secs(20), subscriber.next()).await;
    let delivery = next.expect("no delivery").unwrap();
    raw.0.request(delivery.reply.unwrap(), "+ACK".into()).await.unwrap();
    String::from_utf8(delivery.payload.to_vec()).unwrap()
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn restored_deliver_group_receives_messages() {
    for changes in [
        json!({ "deliver_group": null }),
        json!({ "deliver_group": "another" }),
        json!({ "deliver_group": "another", "deliver_subject": "elsewhere.a" }),
    ] {
        let (_server, admin, raw) = start().await;
        let topology = only(StreamName::Builds);
        let builder = consumer(StreamName::Builds, "builder");
        admin.converge(&topology).await.unwrap();
        raw.recreate_consumer("BUILDS", "builder", &changes).await;
        raw.append_all("mesh.build.request", &["2"]).await;
        let drift = admin.converge(&topology).await.unwrap();
        assert!(drift.iter().all(|drift| drift.reconciled), "{drift:?}");

        let subject = "mesh.deliver.BUILDS.builder";
        let mut group = raw.0.queue_subscribe(subject, "builder".into()).await.unwrap();
        assert_eq!(receive(&raw, &mut group).await, "2");
        group.unsubscribe().await.unwrap();
        // The server keeps delivering until the consumer notices that its subscriber has left.
        let state = async || admin.inspect_consumer(&builder).await.unwrap();
        wait_for(state, &Some(ConsumerState { deliveries: Some(1), ..pending(0) })).await;

        // A subscriber outside the group receives nothing.
        let mut ungrouped = raw.0.subscribe(subject).await.unwrap();
        raw.append_all("mesh.build.request", &["3"]).await;
        wait_for(state, &Some(ConsumerState { deliveries: Some(1), ..pending(1) })).await;
        ungrouped.unsubscribe().await.unwrap();
        let mut group = raw.0.queue_subscribe(subject, "builder".into()).await.unwrap();
        assert_eq!(receive(&raw, &mut group).await, "3");
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn consumer_delivers_after_its_group_is_removed() {
    let (_server, admin, raw) = start().await;
    let topology = only(StreamName::Nodes);
    admin.converge(&topology).await.unwrap();
    raw.recreate_consumer("NODES", "n1", &json!({ "deliver_group": "another" })).await;
    raw.append_all("mesh.node.n1.declare", &["1"]).await;
    let drift = admin.converge(&topology).await.unwrap();
    assert_eq!(fields(&drift), [("NODES/n1", "shared", true)]);
    let mut reader = raw.0.subscribe("mesh.deliver.NODES.n1").await.unwrap();
    assert_eq!(receive(&raw, &mut reader).await, "1");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn deliver_group_is_kept_while_subscribed() {
    let (_server, admin, raw) = start().await;
    let topology = only(StreamName::Builds);
    admin.converge(&topology).await.unwrap();
    raw.recreate_consumer("BUILDS", "builder", &json!({ "deliver_group": "another" })).await;
    let subject = "mesh.deliver.BUILDS.builder";
    let mut reader = raw.0.queue_subscribe(subject, "another".into()).await.unwrap();
    raw.append_all("mesh.build.request", &["1"]).await;
    assert_eq!(receive(&raw, &mut reader).await, "1");
    raw.update_consumer("BUILDS", "builder", &json!({ "max_deliver": 9 })).await;
    let drift = admin.converge(&topology).await.unwrap();
    let expected_drift =
        [("BUILDS/builder", "shared", false), ("BUILDS/builder", "max_deliver", true)];
    assert_eq!(fields(&drift), expected_drift);
    raw.append_all("mesh.build.request", &["2"]).await;
    assert_eq!(receive(&raw, &mut reader).await, "2");
    // Without a subscriber, the group can be changed.
    reader.unsubscribe().await.unwrap();
    let is_bound = async || raw.consumer("BUILDS", "builder").await["push_bound"] == true;
    wait_for(is_bound, &false).await;
    let drift = admin.converge(&topology).await.unwrap();
    assert_eq!(fields(&drift), [("BUILDS/builder", "shared", true)]);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn fixes_only_the_selected_drift() {
    let (_server, admin, raw) = start().await;
    let topology = only(StreamName::Events);
    admin.assert(&topology).await.unwrap();
    let changes = json!({ "max_age": 0, "subjects": ["mesh.events.*.>", "other.>"] });
    raw.update_stream("EVENTS", &changes).await;
    raw.update_consumer("EVENTS", "n1_mail", &json!({ "max_deliver": 9, "ack_wait": 1_000_000 }))
        .await;
    let mut selected = admin.assert(&topology).await.unwrap();
    selected.retain(|drift| ["max_age", "ack_wait"].contains(&drift.setting.as_str()));
    let expected_drift = |reconciled| {
        [
            ("EVENTS", "subjects", false),
            ("EVENTS", "max_age", reconciled),
            ("EVENTS/n1_mail", "ack_wait", reconciled),
            ("EVENTS/n1_mail", "max_deliver", false),
        ]
    };
    assert_eq!(fields(&admin.compare(&topology).await.unwrap()), expected_drift(false));
    assert_eq!(fields(&admin.reconcile(&topology, &selected).await.unwrap()), expected_drift(true));
    let remaining = admin.assert(&topology).await.unwrap();
    let remaining = fields(&remaining);
    assert_eq!(remaining, [expected_drift(false)[0], expected_drift(false)[3]]);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn ephemeral_consumer_keeps_its_inactive_threshold() {
    let (_server, admin, raw) = start().await;
    let topology = only(StreamName::Events);
    admin.assert(&topology).await.unwrap();
    let hour = 3_600_000_000_000_u64;
    let ephemeral = json!({ "durable_name": null, "inactive_threshold": hour });
    raw.recreate_consumer("EVENTS", "n1_mail", &ephemeral).await;
    let mut selected = admin.assert(&topology).await.unwrap();
    selected.retain(|drift| drift.setting.as_str() == "inactive_threshold");
    assert_eq!(selected.len(), 1);
    let drift = admin.reconcile(&topology, &selected).await.unwrap();
    assert!(drift.iter().all(|drift| !drift.reconciled), "{drift:?}");
    assert_eq!(raw.consumer("EVENTS", "n1_mail").await["config"]["inactive_threshold"], hour);
}
