//! Creating, listing and reading resources on a real server.

use mesh_core::port::{Position, Resource, StreamState};
use mesh_core::time::Timestamp;
use mesh_core::topology::Retention;
use mesh_tests::servers::nats::Cluster;

use super::*;

#[tokio::test]
#[ignore = "requires a broker"]
async fn creates_everything_and_then_only_reads() {
    let (_server, admin, raw) = start().await;
    assert_eq!(admin.assert(&topology()).await.unwrap(), []);
    let names = raw.api("STREAM.NAMES", Value::Null).await;
    let names: Vec<_> = names["streams"].as_array().unwrap().iter().collect();
    assert_eq!(names, ["ADVISORIES", "BUILDS", "CONTROL", "EVENTS", "EVENTS_DEAD", "NODES"]);
    for (stream, name) in
        [("CONTROL", "controller"), ("BUILDS", "builder"), ("NODES", "n1"), ("EVENTS", "n1_mail")]
    {
        assert_eq!(raw.consumer(stream, name).await["push_bound"], Value::Null);
    }

    let before = raw.stream("EVENTS").await["config"].clone();
    admin.api.requester.requests.lock().clear();
    assert_eq!(admin.assert(&topology()).await.unwrap(), []);
    let requests = admin.api.requester.requests.lock().clone();
    assert_eq!(requests.len(), 6 + 4);
    for subject in requests {
        assert!(subject.contains(".INFO."), "{subject} is not a read");
    }
    assert_eq!(raw.stream("EVENTS").await["config"], before);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn preserves_messages_and_reports_stream_state() {
    let (_server, admin, raw) = start().await;
    admin.converge(&topology()).await.unwrap();
    raw.append_all("mesh.events.shop.sold", &["1", "2", "3"]).await;
    raw.append_all("mesh.control.n1.report", &["1"]).await;
    assert_eq!(admin.assert(&topology()).await.unwrap(), []);
    let events = admin.inspect(StreamName::Events).await.unwrap().unwrap();
    let bytes = events.bytes;
    assert!(bytes.is_some_and(|bytes| bytes > 0));
    assert!(events.created.is_some());
    let expected = StreamState {
        messages: 3,
        bytes,
        max_bytes: Some(1 << 30),
        max_messages_per_subject: Some(250_000),
        first_sequence: Some(1),
        last_sequence: Some(3),
        consumers: 1,
        created: events.created,
    };
    assert_eq!(events, expected);
    let mail = consumer(StreamName::Events, "n1_mail");
    wait_for(async || admin.inspect_consumer(&mail).await.unwrap(), &Some(pending(3))).await;
    let control = admin.inspect(StreamName::Control).await.unwrap().unwrap();
    assert_eq!(control.messages, 1);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn creates_consumer_on_existing_stream_outside_topology() {
    let (_server, admin, _) = start().await;
    admin.converge(&only(StreamName::Events)).await.unwrap();
    let mail = consumer(StreamName::Events, "n1_mail");
    assert!(admin.retire(&mail).await.unwrap());
    let spec = topology().consumer(&mail).cloned();
    let consumer_only = Topology::new();
    let consumer_only = StreamName::ALL.into_iter().fold(consumer_only, Topology::without_stream);
    let consumer_only = consumer_only.with_consumer(spec.unwrap());
    assert_eq!(admin.converge(&consumer_only).await.unwrap(), []);
    assert!(admin.inspect_consumer(&mail).await.unwrap().is_some());
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn concurrent_controllers_agree() {
    let (server, first, _) = start().await;
    let admins = [first, connect(&server).await, connect(&server).await];
    let topology = (0..20).fold(topology(), |all, number| with_module(all, &format!("m{number}")));
    let [a, b, c] = admins.each_ref().map(|admin| admin.converge(&topology));
    let (a, b, c) = tokio::join!(a, b, c);
    assert_eq!([a.unwrap(), b.unwrap(), c.unwrap()], [vec![], vec![], vec![]]);
    for admin in &admins {
        assert_eq!(admin.assert(&topology).await.unwrap(), []);
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn conflicting_controllers_report_drift() {
    let (server, one, _) = start().await;
    let other = connect(&server).await;
    let small = events_with(|events| events.max_bytes = 1_000_000);
    // They race to create the stream, and then to update it.
    for _ in 0..2 {
        let large = only(StreamName::Events);
        let asserted = tokio::join!(one.converge(&small), other.converge(&large));
        for drift in [asserted.0.unwrap(), asserted.1.unwrap()] {
            assert!(drift.iter().all(|drift| drift.setting.as_str() == "max_bytes"), "{drift:?}");
        }
    }
    let drift = one.converge(&small).await.unwrap();
    let remaining = one.assert(&small).await.unwrap();
    assert!(remaining.is_empty() && drift.len() <= 1, "{:?} {remaining:?}", fields(&drift));
}

#[tokio::test]
#[ignore = "full tier"]
async fn full_tier_creates_five_hundred_consumers() {
    let (_server, admin, _) = start().await;
    let topology = (0..500)
        .fold(only(StreamName::Events), |all, number| with_module(all, &format!("m{number}")));
    // Sequential requests with 50 ms of latency would take 25 s.
    for _ in 0..2 {
        let asserting = admin.converge(&topology);
        let drift = tokio::time::timeout(Duration::from_secs(60), asserting).await;
        assert_eq!(drift.expect("timed out").unwrap(), []);
    }
    let events = admin.inspect(StreamName::Events).await.unwrap().unwrap();
    assert_eq!(events.consumers, 501);
}

/// Returns the fields of `config` that `keys` has.
fn select(config: &Value, keys: &Value) -> Value {
    let keys = keys.as_object().unwrap().keys();
    keys.map(|key| (key.clone(), config[key].clone())).collect::<serde_json::Map<_, _>>().into()
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn streams_match_the_protocol() {
    let (_server, admin, raw) = start().await;
    admin.converge(&topology()).await.unwrap();
    let common = json!({
        "storage": "file", "num_replicas": 1, "discard": "new", "max_msgs": -1,
        "duplicate_window": 120_000_000_000_u64, "allow_direct": false, "mirror_direct": false,
        "allow_msg_ttl": false, "sealed": false, "deny_delete": false, "consumer_limits": {},
        "allow_atomic": null, "allow_msg_counter": null, "allow_msg_schedules": null, "republish": null,
        "allow_batched": null, "sources": null, "mirror": null, "subject_transform": null,
    });
    let stream = |subjects: Value, others: Value| {
        let mut all = json!({
            "subjects": subjects, "retention": "limits", "max_age": 0, "max_bytes": 67_108_864,
            "max_msgs_per_subject": -1, "max_msg_size": 983_040, "max_consumers": 1,
            "deny_purge": true, "allow_rollup_hdrs": false, "discard_new_per_subject": null,
        });
        all.as_object_mut().unwrap().extend(others.as_object().unwrap().clone());
        all
    };
    let day = 86_400_000_000_000_u64;
    for (name, expected) in [
        (
            "CONTROL",
            stream(
                json!(["mesh.control.*.report", "mesh.control.built", "mesh.control.enrol"]),
                json!({
                    "retention": "workqueue", "max_msgs_per_subject": 250,
                    "max_msg_size": 131_072, "discard_new_per_subject": true,
                }),
            ),
        ),
        (
            "NODES",
            stream(
                json!(["mesh.node.*.declare"]),
                json!({
                    "max_msgs_per_subject": 1, "discard_new_per_subject": true, "deny_purge": false,
                    "allow_rollup_hdrs": true, "max_consumers": 100_000,
                }),
            ),
        ),
        ("BUILDS", stream(json!(["mesh.build.request"]), json!({ "retention": "workqueue" }))),
        (
            "EVENTS",
            stream(
                json!(["mesh.events.*.>", "mesh.replay.*.>"]),
                json!({
                    "max_age": 90 * day, "max_bytes": 1_073_741_824, "max_msgs_per_subject": 250_000,
                    "discard_new_per_subject": true, "max_consumers": 100_000, "deny_purge": false,
                }),
            ),
        ),
        (
            "EVENTS_DEAD",
            stream(
                json!(["mesh.events.dead"]),
                json!({ "max_bytes": 256 << 20, "max_msg_size": -1 }),
            ),
        ),
        (
            "ADVISORIES",
            stream(
                json!([
                    "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.EVENTS.*",
                    "$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.EVENTS.*",
                    "mesh.failed.*",
                ]),
                json!({
                    "retention": "workqueue", "max_msgs_per_subject": 1000, "max_msg_size": 2048,
                    "discard_new_per_subject": true,
                }),
            ),
        ),
    ] {
        let config = raw.stream(name).await["config"].clone();
        assert_eq!(select(&config, &common), common, "{name}");
        assert_eq!(select(&config, &expected), expected, "{name}");
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn consumers_match_the_protocol() {
    let (_server, admin, raw) = start().await;
    admin.converge(&topology()).await.unwrap();
    let common = json!({
        "ack_policy": "explicit", "replay_policy": "instant",
        "flow_control": null, "idle_heartbeat": null, "backoff": null, "headers_only": null,
        "inactive_threshold": null, "mem_storage": null, "num_replicas": 0,
    });
    for (stream, name, expected) in [
        (
            "CONTROL",
            "controller",
            json!({
                "deliver_policy": "all", "max_deliver": -1, "max_ack_pending": 1,
                "deliver_group": "controller",
                "filter_subjects": ["mesh.control.*.report", "mesh.control.built", "mesh.control.enrol"],
            }),
        ),
        (
            "BUILDS",
            "builder",
            json!({
                "deliver_policy": "all", "max_deliver": -1, "max_ack_pending": 1,
                "deliver_group": "builder", "filter_subjects": ["mesh.build.request"],
            }),
        ),
        (
            "NODES",
            "n1",
            json!({
                "deliver_policy": "last_per_subject", "max_deliver": -1, "max_ack_pending": 1,
                "deliver_group": null, "filter_subjects": ["mesh.node.n1.declare"],
            }),
        ),
        (
            "EVENTS",
            "n1_mail",
            json!({
                "deliver_policy": "new", "max_deliver": 100, "max_ack_pending": 4096,
                "deliver_group": null, "priority_groups": null,
                "filter_subjects": ["mesh.events.shop.>", "mesh.replay.n1_mail.>"],
            }),
        ),
    ] {
        let config = raw.consumer(stream, name).await["config"].clone();
        assert_eq!(select(&config, &common), common, "{stream}/{name}");
        assert_eq!(select(&config, &expected), expected, "{stream}/{name}");
        assert_eq!(config["durable_name"], name);
        let ack_wait_secs: u64 = match stream {
            "CONTROL" => 5,
            "EVENTS" => 10,
            _ => 30,
        };
        assert_eq!(config["ack_wait"], ack_wait_secs * 1_000_000_000);
        let pushes_to = (stream != "EVENTS").then(|| format!("mesh.deliver.{stream}.{name}"));
        assert_eq!(config["deliver_subject"], json!(pushes_to));
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn other_streams_deny_rollup_and_only_events_allow_purge() {
    let (_server, admin, raw) = start().await;
    admin.converge(&topology()).await.unwrap();
    for (stream, subject) in [
        (StreamName::Control, "mesh.control.n1.report"),
        (StreamName::Builds, "mesh.build.request"),
        (StreamName::Events, "mesh.events.shop.sold"),
        (StreamName::EventsDead, "mesh.events.dead"),
        (StreamName::Advisories, "mesh.failed.n1_mail"),
    ] {
        raw.append_all(subject, &["1", "2"]).await;
        let rolled = raw.append(subject, &[("Nats-Rollup", "all")], "3").await;
        assert!(rolled.is_err(), "{stream}: {rolled:?}");
        let purged = raw.try_api(&format!("STREAM.PURGE.{stream}"), json!({ "keep": 2 })).await;
        assert_eq!(purged["error"].is_null(), stream == StreamName::Events, "{stream}: {purged}");
        assert_eq!(admin.inspect(stream).await.unwrap().unwrap().messages, 2);
        // Deleting a single message is allowed.
        raw.api(&format!("STREAM.MSG.DELETE.{stream}"), json!({ "seq": 1 })).await;
        assert_eq!(admin.inspect(stream).await.unwrap().unwrap().messages, 1);
    }
}

#[test]
fn default_settings_are_omitted() {
    // An older server in strict mode rejects unknown fields.
    let topology = topology();
    for spec in topology.streams() {
        let config = settings::config("", &settings::stream(spec).unwrap());
        for newer in ["allow_batched", "persist_mode", "allow_msg_schedules", "allow_msg_counter"] {
            assert_eq!(config.get(newer), None, "{}", spec.name);
        }
        assert_eq!(config["discard"], "new");
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn second_work_queue_consumer_is_invalid() {
    let (_server, admin, raw) = start().await;
    let mut wide = only(StreamName::Builds).stream(StreamName::Builds).unwrap().clone();
    wide.max_consumers = 2;
    let wide = only(StreamName::Builds).with_stream(wide);
    let unmanaged = json!({
        "durable_name": "unmanaged", "ack_policy": "explicit", "filter_subject": "mesh.build.request",
    });
    let bare = json!({
        "name": "BUILDS", "subjects": ["mesh.build.request"], "retention": "workqueue",
        "discard": "new", "max_consumers": 2, "max_bytes": 67_108_864, "max_msg_size": 983_040,
        "deny_purge": true,
    });
    raw.api("STREAM.CREATE.BUILDS", bare).await;
    raw.configure_consumer("create", "BUILDS", "unmanaged", unmanaged).await;
    let error = admin.converge(&wide).await.unwrap_err();
    assert_eq!((error.kind(), error.subject()), (ErrorKind::Invalid, Some("BUILDS/builder")));
    assert!(error.to_string().contains("unique"), "{error}");
    raw.consumer("BUILDS", "unmanaged").await;
    // The consumer limit is reached.
    let builds = only(StreamName::Builds);
    admin.reconcile(&builds, &admin.compare(&builds).await.unwrap()).await.unwrap();
    let error = admin.assert(&builds).await.unwrap_err();
    assert_eq!((error.kind(), error.subject()), (ErrorKind::Invalid, Some("BUILDS/builder")));
    assert!(error.to_string().contains("maximum consumers"), "{error}");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn overlap_with_unmanaged_stream_fails() {
    let (_server, admin, raw) = start().await;
    let unmanaged = json!({ "name": "UNMANAGED", "subjects": ["mesh.events.>"] });
    raw.api("STREAM.CREATE.UNMANAGED", unmanaged).await;
    let error = admin.converge(&only(StreamName::Events)).await.unwrap_err();
    assert_eq!((error.kind(), error.subject()), (ErrorKind::Broker, Some("EVENTS")));
    assert!(error.to_string().contains("overlap"), "{error}");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn insufficient_storage_fails_create_and_skips_update() {
    let (_server, admin, _) = start().await;
    let huge = events_with(|events| events.max_bytes = 1 << 50);
    let error = admin.converge(&huge).await.unwrap_err();
    assert_eq!((error.kind(), error.subject()), (ErrorKind::Full, Some("EVENTS")));
    admin.converge(&only(StreamName::Events)).await.unwrap();
    let drift = admin.converge(&huge).await.unwrap();
    assert_eq!(fields(&drift), [("EVENTS", "max_bytes", false)]);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn invalid_topology_fails_before_any_request() {
    let (_server, admin, _) = start().await;
    let assert_invalid = async |topology: &Topology, resource: &str| {
        let error = admin.converge(topology).await.unwrap_err();
        assert_eq!(
            (error.kind(), error.subject()),
            (ErrorKind::Invalid, Some(resource)),
            "{error}"
        );
        assert_eq!(*admin.api.requester.requests.lock(), Vec::<String>::new());
    };
    for change in [
        (|events| events.max_bytes = 0) as fn(&mut StreamSpec),
        |events| events.max_bytes = u64::MAX,
        |events| events.max_message_bytes = Some(0),
        |events| events.max_message_bytes = Some(1 << 31),
        |events| events.max_consumers = 0,
        |events| events.max_messages_per_subject = Some(0),
        |events| events.deduplication_window = Duration::ZERO,
        |events| events.max_age = Some(Duration::ZERO),
        |events| events.max_age = Some(Duration::MAX),
        |events| events.subjects.clear(),
        |events| events.subjects.push(Filter::new("mesh.events.a.b").unwrap()),
        |events| events.retention = Retention::WorkQueue,
    ] {
        // Two consumers, which is invalid for a work queue.
        assert_invalid(&with_module(events_with(change), "crm"), "EVENTS").await;
    }
    let reference = consumer(StreamName::Events, "n1_mail");
    for change in [
        (|mail| mail.filters.clear()) as fn(&mut mesh_core::topology::ConsumerSpec),
        |mail| mail.config.ack_wait = Duration::ZERO,
        |mail| mail.config.max_ack_pending = 0,
        |mail| mail.config.max_ack_pending = usize::MAX,
        |mail| mail.config.max_deliver = Some(0),
    ] {
        let mut mail = topology().consumer(&reference).unwrap().clone();
        change(&mut mail);
        assert_invalid(&topology().with_consumer(mail), "EVENTS/n1_mail").await;
    }
    for replicas in [0, 6] {
        assert_invalid(&topology().with_replicas(replicas), "CONTROL").await;
    }
    assert_eq!(admin.inspect(StreamName::Events).await.unwrap(), None);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn single_server_keeps_one_replica() {
    let (_server, admin, raw) = start().await;
    // The first run creates the streams, and the second compares them.
    for _ in 0..2 {
        assert_eq!(reconcile(&admin, &topology().with_replicas(3)).await, []);
    }
    assert_eq!(raw.stream("EVENTS").await["config"]["num_replicas"], 1);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn consumer_of_missing_stream_is_not_found() {
    let (_server, admin, _) = start().await;
    let mail = topology().consumer(&consumer(StreamName::Events, "n1_mail")).unwrap().clone();
    let topology = only(StreamName::Builds).with_consumer(mail);
    let error = admin.converge(&topology).await.unwrap_err();
    assert_eq!((error.kind(), error.subject()), (ErrorKind::NotFound, Some("EVENTS/n1_mail")));
    assert_eq!(admin.inspect(StreamName::Builds).await.unwrap(), None);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn lists_managed_and_unmanaged_resources() {
    let (_server, admin, raw) = start().await;
    assert_eq!(admin.list().await.unwrap(), []);
    admin.assert(&topology()).await.unwrap();
    raw.api("STREAM.CREATE.ORDERS", json!({ "name": "ORDERS", "subjects": ["orders.>"] })).await;
    let pull_config = json!({ "durable_name": "Unmanaged", "ack_policy": "explicit" });
    raw.configure_consumer("create", "EVENTS", "Unmanaged", pull_config).await;
    let mut resources = admin.list().await.unwrap();
    resources.sort_unstable();
    let mut expected: Vec<_> = StreamName::ALL.into_iter().map(Resource::Stream).collect();
    for (stream, name) in [
        (StreamName::Control, "controller"),
        (StreamName::Builds, "builder"),
        (StreamName::Nodes, "n1"),
        (StreamName::Events, "n1_mail"),
    ] {
        expected.push(Resource::Consumer(consumer(stream, name)));
    }
    expected.extend(["EVENTS/Unmanaged", "ORDERS"].map(|name| Resource::Other(name.to_owned())));
    expected.sort_unstable();
    assert_eq!(resources, expected);
}

const SOLD: &str = "mesh.events.shop.sold";

#[tokio::test]
#[ignore = "requires a broker"]
async fn read_returns_a_message_near_the_size_limit() {
    let (_server, admin, raw) = start().await;
    admin.converge(&only(StreamName::Events)).await.unwrap();
    let large = vec![b'x'; 970_000];
    raw.append(SOLD, &[("Nats-Msg-Id", "7")], large.clone()).await.unwrap();
    let read = admin.read(StreamName::Events, Position::Sequence(1)).await.unwrap().unwrap();
    assert!(read.time > Timestamp::from_millis(1_700_000_000_000), "{:?}", read.time);
    assert!(*read.message.payload() == large, "the payload differs");
    assert_eq!(read.message.headers().iter().count(), 0);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn read_of_missing_message_returns_none() {
    let (_server, admin, raw) = start().await;
    let absent = admin.read(StreamName::Events, Position::Sequence(1)).await.unwrap_err();
    assert_eq!((absent.kind(), absent.subject()), (ErrorKind::NotFound, Some("EVENTS")));
    let absent = admin.read(StreamName::Events, Position::Sequence(0)).await.unwrap_err();
    assert_eq!(absent.kind(), ErrorKind::NotFound);
    admin.converge(&topology()).await.unwrap();
    raw.append_all(SOLD, &["1"]).await;
    for position in [
        Position::Sequence(0),
        Position::Sequence(2),
        Position::Sequence(u64::MAX),
        Position::LastBySubject(subject("mesh.events.shop.closed")),
    ] {
        let found = admin.read(StreamName::Events, position.clone()).await.unwrap();
        assert!(found.is_none(), "{position:?}");
    }
    raw.api("STREAM.MSG.DELETE.EVENTS", json!({ "seq": 1 })).await;
    assert_eq!(admin.read(StreamName::Events, Position::Sequence(1)).await.unwrap(), None);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn message_with_an_overlong_subject_is_read_as_malformed() {
    let (_server, admin, raw) = start().await;
    admin.converge(&only(StreamName::Events)).await.unwrap();
    raw.append(&format!("mesh.events.shop.{}", "x".repeat(300)), &[], "1").await.unwrap();
    let read = admin.read(StreamName::Events, Position::Sequence(1)).await.unwrap().unwrap();
    assert_eq!((read.message.subject().as_str(), read.malformed), ("mesh.events.shop.?", true));
}

/// Reconciles with retries: a busy cluster can temporarily fail to place replicas.
async fn reconcile(admin: &Admin<Recorder>, topology: &Topology) -> Vec<Drift> {
    let attempt = async || match admin.converge(topology).await {
        Err(error) if error.is_retryable() => Err(error),
        drift => Ok(drift.unwrap()),
    };
    poll_every(Duration::from_millis(50), attempt).await
}

#[tokio::test]
#[ignore = "full tier"]
async fn full_tier_streams_are_replicated() {
    let cluster = Cluster::launch(NatsConfig::new()).await.unwrap();
    let [first, second, third] = cluster.members() else {
        panic!("expected three cluster members")
    };
    let raw = Raw(client(third).await);
    // Scale one stream from one replica to three.
    let admins = [connect(first).await, connect(second).await];
    let events = only(StreamName::Events);
    assert_eq!(reconcile(&admins[0], &events).await, []);
    raw.append_all("mesh.events.shop.sold", &["1", "2"]).await;

    let topology = (0..10).fold(topology(), |all, number| with_module(all, &format!("m{number}")));
    let topology = topology.with_replicas(3);
    let drift = reconcile(&admins[0], &events.with_replicas(3)).await;
    assert_eq!(fields(&drift), [("EVENTS", "num_replicas", true)]);
    let [one, other] = admins.each_ref().map(|admin| reconcile(admin, &topology));
    assert_eq!(tokio::join!(one, other), (vec![], vec![]));
    for admin in &admins {
        assert_eq!(reconcile(admin, &topology).await, []);
    }
    for stream in StreamName::ALL {
        assert_eq!(raw.stream(stream.as_str()).await["config"]["num_replicas"], 3, "{stream}");
    }
    let state = admins[1].inspect(StreamName::Events).await.unwrap().unwrap();
    assert_eq!((state.messages, state.consumers), (2, 11));
}
