//! Rare server responses, replayed from a script.

use std::collections::VecDeque;

use mesh_core::port::Position;

use super::*;

/// Expects requests to the given endpoints in order, and returns the given responses.
struct Script {
    steps: Mutex<VecDeque<(&'static str, String)>>,
    /// The request bodies.
    requests: Mutex<Vec<Value>>,
    is_clustered: bool,
}

impl Script {
    fn admin<const N: usize>(steps: [(&'static str, Value); N]) -> Admin<Self> {
        Self::raw(steps.map(|(endpoint, response)| (endpoint, response.to_string())))
    }

    fn raw<const N: usize>(steps: [(&'static str, String); N]) -> Admin<Self> {
        let steps = Mutex::new(steps.into());
        let (requests, is_clustered) = Default::default();
        Admin::new(Self { steps, requests, is_clustered })
    }

    fn is_done(&self) -> bool {
        self.steps.lock().is_empty()
    }
}

#[async_trait]
impl Requester for Script {
    async fn request(
        &self,
        _: Operation,
        subject: &str,
        body: Option<&Value>,
        _: Duration,
    ) -> Result<Bytes, TransportError> {
        let (endpoint, response) = self.steps.lock().pop_front().expect("unexpected request");
        assert_eq!(subject, format!("$JS.API.{endpoint}"));
        self.requests.lock().push(body.cloned().unwrap_or_default());
        Ok(response.into())
    }

    fn is_clustered(&self) -> bool {
        self.is_clustered
    }
}

fn error(code: u16, err_code: u32, description: &str) -> Value {
    json!({ "error": { "code": code, "err_code": err_code, "description": description } })
}

fn stream_info(config: &Value) -> Value {
    let state = json!({ "messages": 0, "bytes": 0, "last_seq": 0, "consumer_count": 0 });
    json!({ "config": config, "state": state })
}

/// Returns the info of a `NODES` stream that matches the topology except for `changes`.
fn stream_with(changes: &Value) -> Value {
    let settings = settings::stream(nodes().stream(StreamName::Nodes).unwrap()).unwrap();
    let mut config = settings::config("NODES", &settings);
    config.extend(changes.as_object().unwrap().clone());
    stream_info(&config.into())
}

fn consumer_with(changes: &Value) -> Value {
    let settings = settings::consumer(&nodes().consumers()[0]).unwrap();
    let mut config = settings::config("n1", &settings);
    config.extend(changes.as_object().unwrap().clone());
    json!({ "config": config, "num_pending": 0, "num_ack_pending": 0 })
}

const INFO: &str = "STREAM.INFO.NODES";

const CREATE: &str = "STREAM.CREATE.NODES";

const UPDATE: &str = "STREAM.UPDATE.NODES";

const INFO_N1: &str = "CONSUMER.INFO.NODES.n1";

const CREATE_N1: &str = "CONSUMER.CREATE.NODES.n1";

fn nodes() -> Topology {
    only(StreamName::Nodes)
}

fn without_consumers() -> Topology {
    let spec = nodes().stream(StreamName::Nodes).unwrap().clone();
    nodes().without_stream(StreamName::Nodes).with_stream(spec)
}

#[test]
fn subscriber_without_a_pull_shows_in_a_recent_delivery_or_acknowledgement() {
    let ago = |seconds: u32| format!("2027-01-01T00:00:{:02}Z", 59 - seconds);
    for (in_flight, delivered, acknowledged, expected) in [
        (0, Some(0), None, true),
        (0, Some(5), Some(0), true),
        (0, Some(5), Some(2), false),
        (1, Some(5), Some(30), true),
        (1, Some(30), Some(30), false),
        (1, None, None, false),
    ] {
        let position = |age: Option<u32>| json!({ "stream_seq": 1, "last_active": age.map(ago) });
        let info = json!({
            "config": { "ack_wait": 30_000_000_000_u64 },
            "num_pending": 9,
            "num_ack_pending": in_flight,
            "delivered": position(delivered),
            "ack_floor": position(acknowledged),
            "ts": ago(0),
        });
        let parsed: api::ConsumerInfo = serde_json::from_value(info.clone()).unwrap();
        assert_eq!(parsed.has_subscriber(), expected, "{info}");
    }
}

#[tokio::test]
async fn malformed_response_is_a_broker_error() {
    for response in [
        "",
        "{",
        "[]",
        "null",
        "7",
        "{}",
        "-ERR",
        "{\"config\":{}}",
        "{\"config\":7,\"state\":{}}",
        "{\"error\":\"no\"}",
        "{\"config\":{},\"state\":{\"messages\":-1}}",
        "\u{feff}{}",
    ] {
        let script = |subject| Script::raw([(subject, response.to_owned())]);
        let reference = consumer(StreamName::Nodes, "n1");
        let errors = [
            script(INFO).converge(&nodes()).await.err(),
            script(INFO).inspect(StreamName::Nodes).await.err(),
            script(INFO_N1).inspect_consumer(&reference).await.err(),
            script("STREAM.MSG.GET.NODES")
                .read(StreamName::Nodes, Position::Sequence(1))
                .await
                .err(),
        ];
        for error in errors {
            let error = error.unwrap_or_else(|| panic!("{response:?} was accepted"));
            assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::Broker, false), "{error}");
            assert!(error.downcast_source::<std::io::Error>().is_some());
        }
    }
}

#[tokio::test]
async fn wrong_or_malformed_message_is_a_broker_error() {
    let valid = json!({
        "subject": "mesh.node.n1.declare", "seq": 3, "data": "e30=", "time": "2026-03-01T10:00:00.123456789Z",
    });
    let read = async |changes: Value, position: Position| {
        let mut message = valid.clone();
        message.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let script = Script::admin([("STREAM.MSG.GET.NODES", json!({ "message": message }))]);
        script.read(StreamName::Nodes, position).await
    };
    let third = Position::Sequence(3);
    let stored = read(json!({}), third.clone()).await.unwrap().unwrap();
    assert_eq!((&stored.message.payload()[..], stored.time.as_millis() % 1000), (&b"{}"[..], 123));
    let malformed = read(json!({ "hdrs": "e30=" }), third.clone()).await.unwrap().unwrap();
    assert_eq!((malformed.malformed, stored.malformed), (true, false));
    assert_eq!(malformed.message, stored.message);
    for (changes, position) in [
        (json!({}), Position::Next { from: 4, filter: None }),
        (json!({}), Position::Next { from: 1, filter: Filter::new("other.>").ok() }),
        (json!({ "seq": 4 }), third.clone()),
        (json!({}), Position::LastBySubject(subject("mesh.node.n2.declare"))),
        (json!({ "data": "*" }), third.clone()),
        (json!({ "data": 7 }), third.clone()),
        (json!({ "hdrs": "e30" }), third.clone()),
        (json!({ "time": "yesterday" }), third.clone()),
        (json!({ "seq": "3" }), third.clone()),
    ] {
        let error = read(changes.clone(), position).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Broker, "{changes}: {error}");
    }
}

#[tokio::test]
async fn invalid_stored_subject_is_replaced() {
    for (stored, expected) in [("a.\u{1}.b".to_owned(), "a.?.b"), ("a.".repeat(200) + "b", "?")] {
        let message = json!({ "subject": stored, "seq": 3, "time": "2026-03-01T10:00:00Z" });
        let admin = Script::admin([("STREAM.MSG.GET.NODES", json!({ "message": message }))]);
        let next = Position::Next { from: 1, filter: Filter::new("a.>").ok() };
        let read = admin.read(StreamName::Nodes, next).await.unwrap().unwrap();
        assert_eq!((read.message.subject().as_str(), read.malformed), (expected, true));
    }
}

#[tokio::test]
async fn lost_create_race_compares_instead() {
    let admin = Script::admin([
        (INFO, error(404, 10059, "stream not found")),
        (CREATE, error(400, 10058, "stream name already in use with a different configuration")),
        (INFO, stream_with(&json!({ "max_bytes": 7 }))),
        (INFO_N1, error(404, 10014, "consumer not found")),
        (CREATE_N1, error(400, 10148, "consumer already exists")),
        (INFO_N1, consumer_with(&json!({ "ack_wait": 7 }))),
    ]);
    let drift = admin.assert(&nodes()).await.unwrap();
    assert_eq!(fields(&drift), [("NODES", "max_bytes", false), ("NODES/n1", "ack_wait", false)]);
    assert_eq!((&*drift[1].expected, &*drift[1].found), ("30s", "7ns"));
    assert!(admin.api.requester.is_done());
}

#[tokio::test]
async fn concurrent_deletion_is_an_error() {
    let name_in_use =
        error(400, 10058, "stream name already in use with a different configuration");
    let admin = Script::admin([
        (INFO, error(404, 10059, "stream not found")),
        (CREATE, name_in_use),
        (INFO, error(404, 10059, "stream not found")),
    ]);
    let failure = admin.converge(&nodes()).await.unwrap_err();
    assert_eq!(failure.kind(), ErrorKind::Broker);
    let admin = Script::admin([
        (INFO, stream_with(&json!({ "max_bytes": 7 }))),
        (INFO, stream_with(&json!({ "max_bytes": 7 }))),
        (UPDATE, error(404, 10059, "stream not found")),
    ]);
    let failure = admin.converge(&without_consumers()).await.unwrap_err();
    assert_eq!(failure.kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn unavailable_server_is_an_error_and_not_drift() {
    let admin = Script::admin([
        (INFO, stream_with(&json!({ "max_bytes": 7 }))),
        (INFO, stream_with(&json!({ "max_bytes": 7 }))),
        (UPDATE, error(503, 10008, "JetStream system temporarily unavailable")),
    ]);
    let failure = admin.converge(&without_consumers()).await.unwrap_err();
    assert_eq!((failure.kind(), failure.is_retryable()), (ErrorKind::NoQuorum, true));
    assert!(admin.api.requester.is_done());
}

#[tokio::test]
async fn rejected_update_is_retried_one_setting_at_a_time() {
    let rejected = error(500, 10052, "invalid configuration");
    let before = json!({ "max_bytes": 7, "max_consumers": 7, "allow_direct": true });
    let second = json!({ "max_bytes": 7, "allow_direct": true });
    let third = json!({ "allow_direct": true });
    let admin = Script::admin([
        (INFO, stream_with(&before)),
        (INFO, stream_with(&before)),
        (UPDATE, rejected.clone()),
        // max_bytes (which needs max_consumers first), max_consumers, allow_direct.
        (UPDATE, rejected.clone()),
        (UPDATE, stream_with(&second)),
        (UPDATE, rejected.clone()),
        // Rejected settings are retried while any succeeds.
        (UPDATE, stream_with(&third)),
        (UPDATE, rejected.clone()),
        (UPDATE, rejected),
    ]);
    let drift = admin.converge(&without_consumers()).await.unwrap();
    let expected_drift = [("max_bytes", true), ("max_consumers", true), ("allow_direct", false)];
    assert_eq!(
        fields(&drift),
        expected_drift.map(|(field, reconciled)| ("NODES", field, reconciled))
    );
    assert!(admin.api.requester.is_done());
}

#[tokio::test]
async fn ignored_update_is_not_reported_as_fixed() {
    let drifted = stream_with(&json!({ "allow_direct": true }));
    let admin = Script::admin([INFO, INFO, UPDATE].map(|endpoint| (endpoint, drifted.clone())));
    let drift = admin.converge(&without_consumers()).await.unwrap();
    assert_eq!(fields(&drift), [("NODES", "allow_direct", false)]);
    // The same applies to a new stream.
    let absent = error(404, 10059, "stream not found");
    let admin = Script::admin([(INFO, absent), (CREATE, drifted)]);
    let drift = admin.assert(&without_consumers()).await.unwrap();
    assert_eq!(fields(&drift), [("NODES", "allow_direct", false)]);
}

#[tokio::test]
async fn server_defaults_are_not_drift() {
    let filled = json!({
        "max_age": 0, "max_msgs": -1, "compression": "none", "mirror_direct": false, "sealed": false,
        "consumer_limits": {}, "metadata": { "_nats.level": "5", "_nats.ver": "9.9" }, "sources": [],
        "deny_delete": false, "republish": null, "future_setting": { "a": 1 },
        "num_replicas": 0,
    });
    let consumer = json!({
        "max_deliver": 0, "num_replicas": 0, "metadata": { "_nats.level": "5" }, "backoff": [],
        "idle_heartbeat": 0, "pause_until": "2026-03-01T10:00:00Z", "sample_freq": "",
        "filter_subject": "mesh.node.n1.declare",
    });
    let admin = Script::admin([(INFO, stream_with(&filled)), (INFO_N1, consumer_with(&consumer))]);
    assert_eq!(admin.converge(&nodes()).await.unwrap(), []);
}

#[tokio::test]
async fn subject_counts_are_paged() {
    const EVENTS: &str = "STREAM.INFO.EVENTS";
    let spec = only(StreamName::Events).stream(StreamName::Events).unwrap().clone();
    let topology =
        only(StreamName::Events).without_stream(StreamName::Events).with_stream(spec.clone());
    let mut config = settings::config("EVENTS", &settings::stream(&spec).unwrap());
    config["max_msgs_per_subject"] = 5_000_000.into();
    let info = |subjects: Value| {
        let mut info = stream_info(&json!(config));
        info["state"]["messages"] = 3_000_000.into();
        info["state"]["subjects"] = subjects;
        info["total"] = 3.into();
        info
    };
    let first = info(json!({ "a": 1, "b": 2 }));
    let admin = Script::admin([
        (EVENTS, info(Value::Null)),
        (EVENTS, info(Value::Null)),
        (EVENTS, first.clone()),
        (EVENTS, info(json!({ "c": 2_999_997 }))),
    ]);
    let drift = admin.converge(&topology).await.unwrap();
    assert_eq!(fields(&drift), [("EVENTS", "max_messages_per_subject", false)]);
    let bodies = admin.api.requester.requests.lock().clone();
    assert_eq!(bodies[2], json!({ "subjects_filter": ">", "offset": 0 }));
    assert_eq!(bodies[3], json!({ "subjects_filter": ">", "offset": 2 }));
    // An empty page ends the scan.
    let updated = json!({ "config": {} });
    let admin = Script::admin([
        (EVENTS, info(Value::Null)),
        (EVENTS, info(Value::Null)),
        (EVENTS, first),
        (EVENTS, info(Value::Null)),
        ("STREAM.UPDATE.EVENTS", updated),
    ]);
    admin.converge(&topology).await.unwrap();
    assert!(admin.api.requester.is_done());
}

#[tokio::test]
async fn subjects_that_share_a_key_need_no_further_pages() {
    let mut info = stream_with(&json!({}));
    info["state"]["subjects"] = json!({ "a.\u{fffd}": 1 });
    (info["total"], info["limit"]) = (6000.into(), 100_000.into());
    let admin = Script::admin([("STREAM.INFO.NODES", info)]);
    admin.subjects(StreamName::Nodes).await.unwrap();
}

#[tokio::test]
async fn ack_floors_include_consumers_that_the_pages_omit() {
    let info = |name| json!({ "name": name, "config": {}, "num_pending": 0, "num_ack_pending": 0 });
    let admin = Script::admin([
        ("CONSUMER.NAMES.EVENTS", json!({ "total": 4, "consumers": ["a", "b", "c", "d"] })),
        ("CONSUMER.LIST.EVENTS", json!({ "total": 3, "consumers": [info("a")] })),
        ("CONSUMER.LIST.EVENTS", json!({ "total": 2, "consumers": [info("d")] })),
        ("CONSUMER.INFO.EVENTS.b", info("b")),
        ("CONSUMER.INFO.EVENTS.c", error(404, 10014, "consumer not found")),
    ]);
    let floors = admin.ack_floors(StreamName::Events).await.unwrap();
    let names: Vec<_> = floors.iter().map(|floor| floor.consumer.to_string()).collect();
    assert_eq!(names, ["EVENTS/a", "EVENTS/d", "EVENTS/b"]);
    assert_eq!(admin.api.requester.requests.lock()[2], json!({ "offset": 1 }));
}

#[tokio::test]
async fn failed_deletion_is_an_error() {
    let unavailable = error(503, 10008, "JetStream system temporarily unavailable");
    let admin = Script::admin([("CONSUMER.DELETE.NODES.n1", unavailable)]);
    let error = admin.retire(&consumer(StreamName::Nodes, "n1")).await.unwrap_err();
    assert_eq!((error.kind(), error.subject()), (ErrorKind::NoQuorum, Some("NODES/n1")));

    let denied = self::error(500, 10057, "message delete not permitted");
    let admin = Script::admin([("STREAM.MSG.DELETE.NODES", denied)]);
    assert_eq!(admin.delete(StreamName::Nodes, 1).await.unwrap_err().kind(), ErrorKind::Broker);
}

#[tokio::test]
async fn names_are_paged_and_deleted_streams_are_skipped() {
    let page = |total: usize, key: &str, names: &[&str]| json!({ "total": total, "offset": 0, "limit": 2, key: names });
    let admin = Script::admin([
        ("STREAM.NAMES", page(3, "streams", &["EVENTS", "ORDERS"])),
        ("STREAM.NAMES", page(3, "streams", &["NODES"])),
        ("CONSUMER.NAMES.EVENTS", page(3, "consumers", &["n1_mail", "n1_crm"])),
        ("CONSUMER.NAMES.EVENTS", page(3, "consumers", &["n1_log"])),
        ("CONSUMER.NAMES.NODES", error(404, 10059, "stream not found")),
    ]);
    let names: Vec<_> = admin.list().await.unwrap().iter().map(ToString::to_string).collect();
    let expected =
        ["EVENTS", "EVENTS/n1_mail", "EVENTS/n1_crm", "EVENTS/n1_log", "ORDERS", "NODES"];
    assert_eq!(names, expected);
    assert!(admin.api.requester.is_done());
    let offsets: Vec<_> =
        admin.api.requester.requests.lock().iter().map(|body| body["offset"].as_u64()).collect();
    assert_eq!(offsets, [0, 2, 0, 2, 0].map(Some));
}

#[tokio::test(start_paused = true)]
async fn cluster_info_counts_only_from_a_leader() {
    let starting = consumer_with(&json!({}));
    let mut leader = consumer_with(&json!({}));
    (leader["num_pending"], leader["cluster"]) = (7.into(), json!({ "leader": "b" }));
    let mut admin = Script::admin([starting, leader].map(|info| ("CONSUMER.INFO.NODES.n1", info)));
    admin.api.requester.is_clustered = true;
    let state = admin.inspect_consumer(&nodes().consumers()[0].reference).await.unwrap();
    assert_eq!(state.unwrap().pending, 7);
}
