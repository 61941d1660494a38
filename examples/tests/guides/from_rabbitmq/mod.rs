//! Runs the bridge of `docs/guides/from-rabbitmq.md` on three typical topologies.
//!
//! Routes keep their order, so a test proves that nothing arrived by receiving a later message.

mod fixture;

use std::collections::BTreeSet;

use serde_json::{Value, json};

use self::fixture::Fixture;

const TAKE_WORK: &str = "to_mesh = [{ take = 'to_resize', event = 'resize' }]";
const SEND_WORK: &str =
    "to_rabbitmq = [{ event = 'shop.resize', to = { exchange = '', key = 'to_resize' } }]";

#[test]
fn sample_routes_give_a_manifest() {
    let mut bridge = crate::output::example("rabbitmq_bridge");
    bridge.arg("examples/rabbitmq_bridge/routes.toml").env("MESH_PRINT_MANIFEST", "1");
    let manifest = String::from_utf8(bridge.output().unwrap().stdout).unwrap();
    assert!(manifest.contains(r#"emits = ["address.changed", "return.requested"]"#), "{manifest}");
}

#[tokio::test]
async fn work_queue_loses_nothing_to_a_kill() {
    let mut fixture = Fixture::new("work-queue").await;
    let mut consumer = fixture.consumer().await;
    let mut bridge = fixture.bridge(TAKE_WORK).await;

    // The bridge is killed while it holds messages that the mesh has not confirmed.
    fixture.nats.stop().await.unwrap();
    for number in 0..200 {
        let properties = json!({ "message_id": format!("m{number}") });
        fixture.pika(json!(["publish", "", "to_resize", number.to_string(), properties])).await;
    }
    bridge.process.kill().await.unwrap();
    fixture.nats.start().await.unwrap();

    // It is then killed and stopped in the middle of the backlog.
    let mut bridge = fixture.bridge(TAKE_WORK).await;
    bridge.process.kill().await.unwrap();
    fixture.bridge(TAKE_WORK).await.terminate().await;
    let bridge = fixture.bridge(TAKE_WORK).await;
    for number in 0..200 {
        consumer.expect(&[&format!("resize {number}")]).await;
    }
    bridge.terminate().await;
    assert_eq!(fixture.pika(json!(["depth", "to_resize"])).await, 0);
    assert_eq!(fixture.pika(json!(["depth", "bridge-unconverted.shop"])).await, 0);
}

#[tokio::test]
async fn full_tier_messages_wait_for_the_mesh() {
    let mut fixture = Fixture::new("work-queue").await;
    let mut consumer = fixture.consumer().await;
    let mut bridge = fixture.bridge(TAKE_WORK).await;
    fixture.nats.stop().await.unwrap();
    fixture.pika(json!(["publish", "", "to_resize", "1"])).await;
    bridge.logs(&["cannot publish; retrying"]).await;
    fixture.nats.start().await.unwrap();
    consumer.expect(&["resize 1"]).await;
}

#[tokio::test]
async fn events_wait_for_a_queue_and_survive_a_kill() {
    let mut fixture = Fixture::new("work-queue").await;
    let mut bridge = fixture.bridge(SEND_WORK).await;
    let producer = fixture.producer().await;
    fixture.pika(json!(["delete", "to_resize"])).await;
    for number in 0..3 {
        producer.publish("resize", &number).await.unwrap();
    }
    bridge.logs(&["no queue is bound"]).await;
    bridge.process.kill().await.unwrap();

    fixture.pika(json!(["declare", "to_resize"])).await;
    let _bridge = fixture.bridge(SEND_WORK).await;
    for number in 0..3 {
        let message = fixture.pika(json!(["receive", "to_resize"])).await;
        assert_eq!(message["body"], number.to_string());
        assert_eq!(message["properties"]["delivery_mode"], 2);
    }
}

#[tokio::test]
async fn only_repeats_of_a_message_share_an_event_id() {
    let mut fixture = Fixture::new("topic-retry").await;
    let mut consumer = fixture.consumer().await;
    let routes = "to_mesh = [
        { take = 'parcel.addressChanges', event = 'any' },
        { take = 'Label.Print', event = 'any' },
    ]";
    let _bridge = fixture.bridge(routes).await;
    let id = json!({ "message_id": "7" });
    let messages = [
        json!(["publish", "bus", "msg.address.added", "1", id]),
        json!(["publish", "bus", "msg.address.added", "1"]),
        json!(["publish", "bus", "msg.address.added", "1"]),
        json!(["publish", "bus", "msg.address.added", "2", id]),
        json!(["publish", "bus", "msg.address.removed", "1", id]),
        json!(["publish", "labelsOut", "", "1", id]),
    ];
    let mut ids = BTreeSet::new();
    for message in &messages {
        fixture.pika(message.clone()).await;
        let event = consumer.next().await.event;
        assert_eq!(event.extra().text("x-routing-key").as_deref(), message[2].as_str());
        assert!(ids.insert(event.id().clone()));
    }
    fixture.pika(messages[0].clone()).await;
    fixture.pika(json!(["publish", "bus", "msg.address.added", "3"])).await;
    consumer.expect(&["any 3"]).await;
}

#[tokio::test]
async fn unconvertible_messages_are_kept_outside_the_retry_loop() {
    let mut fixture = Fixture::new("topic-retry").await;
    let mut consumer = fixture.consumer().await;
    let _bridge = fixture.bridge("to_mesh = [{ take = 'Label.Print', event = 'label' }]").await;
    let properties = json!({
        "content_type": "text/plain", "reply_to": "me", "expiration": "600000",
        "headers": { "tenant": 4, "CC": ["sms.returns"] },
    });
    let bodies = [
        ("^XA^XZ".to_owned(), "not JSON"),
        (json!("x".repeat(1 << 20)).to_string(), "the limit is"),
        ("[".repeat(200) + &"]".repeat(200), "cannot serialize"),
    ];
    for (body, reason) in bodies {
        fixture.pika(json!(["publish", "labelsOut", "", body, properties])).await;
        let kept = fixture.pika(json!(["receive", "bridge-unconverted.shop"])).await;
        assert!(kept["body"] == body);
        let kept = &kept["properties"];
        assert_eq!(kept["content_type"], "text/plain");
        assert_eq!(kept["reply_to"], "me");
        assert_eq!(kept["expiration"], Value::Null);
        let headers = &kept["headers"];
        assert_eq!(headers["tenant"], 4);
        assert_eq!(headers["x-bridge-expiration"], "600000");
        assert_eq!(headers["x-bridge-queue"], "Label.Print");
        assert!(headers["x-bridge-reason"].as_str().unwrap().contains(reason), "{headers}");
    }
    fixture.pika(json!(["publish", "labelsOut", "", r#"{"b": 1.0, "a": 2}"#])).await;
    consumer.expect(&[r#"label {"b": 1.0, "a": 2}"#]).await;
    // lapin alone cannot parse these.
    for _ in 0..2 {
        fixture.pika(json!(["publish_with_binary_id", "labelsOut", "", "1"])).await;
        consumer.expect(&["label 1"]).await;
    }
    for queue in ["laterQueue", "sms.returns"] {
        assert_eq!(fixture.pika(json!(["depth", queue])).await, 0);
    }
}

#[tokio::test]
async fn full_tier_one_name_is_bridged_in_both_directions_through_the_retry_loop() {
    let mut fixture = Fixture::new("topic-retry").await;
    let key = "msg.return.requested";
    let outward = format!(
        "to_rabbitmq = [{{ event = 'shop.return', to = {{ exchange = 'bus', key = '{key}' }} }}]"
    );

    // The producer has moved first. The old consumer of `parcel.returns` rejects a message from each
    // side, and they come back 10 s later, when the consumer has moved too.
    let bridge = fixture.bridge(&outward).await;
    let producer = fixture.producer().await;
    producer.publish("return", &1).await.unwrap();
    fixture.pika(json!(["receive", "parcel.returns", "reject"])).await;
    fixture.pika(json!(["publish", "bus", key, "2"])).await;
    fixture.pika(json!(["receive", "parcel.returns", "reject"])).await;
    bridge.terminate().await;
    let mut consumer = fixture.consumer().await;
    let both = format!("{outward}\nto_mesh = [{{ take = 'parcel.returns', event = 'return' }}]");
    let _bridge = fixture.bridge(&both).await;
    consumer.expect(&["return 1", "return 2"]).await;

    // The new consumer and the remaining old one each get every message once.
    producer.publish("return", &3).await.unwrap();
    for body in ["1", "2", "3"] {
        assert_eq!(fixture.receive("sms.returns").await, body);
    }
    fixture.pika(json!(["publish", "bus", key, "4"])).await;
    consumer.expect(&["return 3", "return 4"]).await;
    producer.publish("return", &5).await.unwrap();
    for body in ["4", "5"] {
        assert_eq!(fixture.receive("sms.returns").await, body);
    }
}

#[tokio::test]
async fn marked_messages_are_converted_unless_they_are_echoes() {
    let mut fixture = Fixture::new("topic-retry").await;
    let mut consumer = fixture.consumer().await;
    let routes = "to_mesh = [
        { copy = { exchange = 'Depot.Broadcast', key = '' }, event = 'job' },
        { take = 'Depot.JobsFailed', event = 'failed' },
    ]
    to_rabbitmq = [{ event = 'shop.job', to = { exchange = 'Depot.Broadcast', key = '' } }]";
    let _bridge = fixture.bridge(routes).await;
    let producer = fixture.producer().await;
    producer.publish("job", &1).await.unwrap();
    let job = fixture.pika(json!(["receive", "Depot.Jobs", "reject"])).await;
    consumer.expect(&["job 1", "failed 1"]).await;

    // A service copies the bridge's properties to a new message.
    fixture.pika(json!(["publish", "Depot.Broadcast", "ignored", "2", job["properties"]])).await;
    consumer.expect(&["job 2"]).await;
    producer.publish("job", &3).await.unwrap();
    for body in ["2", "3"] {
        assert_eq!(fixture.receive("Depot.Jobs").await, body);
    }
}

#[tokio::test]
async fn pipeline_keeps_its_stream_shovel_and_alternate_exchange() {
    let mut fixture = Fixture::new("pipeline").await;
    let mut consumer = fixture.consumer().await;
    let routes = "to_mesh = [
        { take = 'ready', event = 'ready' },
        { copy = { exchange = 'media', key = 'upload' }, event = 'upload' },
    ]
    to_rabbitmq = [
        { event = 'shop.done', to = { exchange = 'media', key = 'ready' } },
        { event = 'shop.odd', to = { exchange = 'media', key = 'odd' } },
    ]";
    let _bridge = fixture.bridge(routes).await;
    fixture.pika(json!(["publish", "media", "upload", "1"])).await;
    consumer.expect(&["upload 1"]).await;
    assert_eq!(fixture.receive("upload").await, "1");

    // The shovel moves the message from the stream to `ready`.
    let producer = fixture.producer().await;
    producer.publish("done", &2).await.unwrap();
    consumer.expect(&["done 2", "ready 2"]).await;
    let from_start = json!(["receive", "ready_log", "ack", { "x-stream-offset": "first" }]);
    assert_eq!(fixture.pika(from_start).await["body"], "2");
    producer.publish("odd", &3).await.unwrap();
    assert_eq!(fixture.receive("unrouted").await, "3");

    let take_stream = "to_mesh = [{ take = 'fault_log', event = 'fault' }]";
    fixture.spawn_bridge(take_stream).fails_with("cannot consume fault_log").await;
}

#[tokio::test]
async fn bridge_exits_instead_of_idling_or_competing() {
    let mut fixture = Fixture::new("work-queue").await;
    let bridge = fixture.bridge(SEND_WORK).await;
    fixture.proxy.cut().await;
    bridge.fails_with("lost a channel").await;

    let bridge = fixture.bridge(TAKE_WORK).await;
    fixture.pika(json!(["delete", "to_resize"])).await;
    bridge.fails_with("cancelled the consumer of to_resize").await;

    fixture.pika(json!(["declare", "to_resize"])).await;
    fixture.pika(json!(["subscribe", "to_resize"])).await;
    fixture.spawn_bridge(TAKE_WORK).fails_with("it has another consumer").await;
}
