//! Tests of `mesh bridge`, with old services in pika and new ones in Python.
//!
//! Routes keep their order, so a test proves that nothing arrived by receiving a later message.
#![allow(
    clippy::print_stderr,
    clippy::future_not_send,
    clippy::expect_used,
    reason = "test helpers"
)]

mod celery;
mod fixture;
mod guide;
mod round_trip;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use mesh_tests::servers::Direction;
use mesh_tests::servers::rabbit::{self, Account};
use mesh_tests::wait::{block_until, wait};
use serde_json::{Value, json};

use self::fixture::{Fixture, Mesh, Process};
use crate::{TestDir, text};

const TAKE: &str = "to_mesh = [{ take = 'q', for = 'new', event = 'placed' }]\n";
const SEND: &str =
    "to_rabbitmq = [{ event = 'shop.placed', to = { exchange = '', key = 'out' } }]\n";
const UNCONVERTED: &str = "bridge-unconverted.shop";

impl Fixture {
    async fn shared(mesh: Mesh) -> Self {
        Self::new(rabbit::shared().await.unwrap(), mesh).await
    }

    /// Starts a module that prints the name and the data of each event, in order.
    fn consumer(&self, name: &str, pattern: &str) -> Process {
        let source = format!(
            "import os, meshbus\n\
             service = meshbus.Service('{name}', endpoints=os.environ['HTTP'], \
                 delivery={{'ordered': True, 'max_in_flight': 1}})\n\
             @service.on('{pattern}')\n\
             def handle(_: object, event: meshbus.Event): print(event.name, event.json)\n\
             service.run()"
        );
        self.module(name, &source)
    }

    /// Asserts everything that the consumer `new` has handled.
    #[track_caller]
    fn expect_events(&self, expected: &[&str]) {
        block_until(|| self.read("new").matches('\n').count() >= expected.len());
        assert_eq!(Vec::from_iter(self.read("new").lines()), expected);
    }

    fn emit(&self, event: &str, data: u32) {
        self.mesh(&format!("event publish shop.{event} {data}"));
    }
}

#[test]
fn file_is_checked_without_a_broker() {
    let dir = TestDir::new("bridge-file");
    dir.write("ok.toml", format!("module = 'shop'\n{TAKE}{SEND}"));
    let valid = "shop emits shop.placed\nshop-to-rabbitmq consumes shop.placed\nvalid\n";
    assert_eq!(dir.run("bridge ok.toml --check"), (0, valid.into(), String::new()));

    let routes = "to_mesh = [{ take = 'q', for = 'new', event = 'e' }, { take = 'r', for = 'new', event = { k = 'e' } }]";
    dir.write("odd.toml", format!("module = 'shop'\n{routes}\n{}", SEND.replace("shop", "order")));
    let (code, output, _) = dir.run("bridge odd.toml --check");
    assert_eq!(code, 0);
    assert!(output.contains("warning: the queues q and r both become shop.e"), "{output}");
    assert!(
        output.contains("warning: order.placed matches events of the module order"),
        "{output}"
    );

    for (line, expected) in [
        ("event = 'shop.placed'", "4 | event = 'shop.placed'"),
        ("event = 'placed'", "add the line `for = \"NAME\"`"),
        ("copy = 'amqp://app:hunter2@localhost'", "bad.toml:4:8"),
    ] {
        dir.write("bad.toml", format!("module = 'shop'\n[[to_mesh]]\ntake = 'q'\n{line}"));
        let (code, output, _) = dir.run("bridge bad.toml");
        assert!(code == 1 && output.contains(expected) && !output.contains("hunter2"), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn nothing_is_taken_until_the_named_module_consumes_every_event() {
    for mesh in [Mesh::Nats, Mesh::RabbitMq] {
        let mut fixture = Fixture::shared(mesh).await;
        fixture.pika(&json!(["declare", "q", {}, "orders", "*"]));
        fixture.pika(&json!(["declare", "out", {}]));
        fixture.pika(&json!(["publish", "orders", "a", "1"]));
        fixture.pika(&json!(["publish", "orders", "b", "2"]));

        // Others consume both events, and at first the named module only one.
        let _shop = fixture.consumer("shop", "shop.paid");
        let _audit = fixture.consumer("audit", "shop.>");
        let _narrow = fixture.consumer("narrow", "shop.paid");
        let take = |module: &str| {
            let take = "take = 'q', event = { a = 'paid', b = 'placed' }";
            format!("to_mesh = [{{ {take}, for = '{module}' }}]\n{SEND}")
        };
        drop(fixture.bridge(&take("narrow")).waiting_for("narrow does not consume shop.placed"));
        let bridge = fixture.bridge(&take("new")).waiting_for("new does not consume shop.paid");
        assert_eq!(fixture.pika(&json!(["depth", "q"])), 2, "{mesh:?}");
        assert!(!bridge.log().contains("consumer remove"), "the producer needs its pattern");
        let new = fixture.consumer("new", "*.>");
        let bridge = bridge.ready();
        fixture.expect_events(&["paid 1", "placed 2"]);

        // The producer does not share the bridge's consumer, and what came in does not go back.
        fixture.emit("placed", 3);
        fixture.expect("out", &["3"]);
        block_until(|| fixture.read("shop") == "paid 1\n");

        // Removing a consumer causes no reconnect.
        fixture.expect_events(&["paid 1", "placed 2", "placed 3"]);
        new.stop();
        fixture.mesh("consumer remove new");
        bridge.wait_for_http("/readyz", "503");
        fixture.pika(&json!(["publish", "orders", "a", "4"]));
        let _new = fixture.consumer("new", "*.>");
        fixture.expect_events(&["paid 1", "placed 2", "placed 3", "paid 4"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_every_type_of_queue_is_left_to_another_consumer() {
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    let _new = fixture.consumer("new", "shop.>");
    let mut expected = Vec::new();
    for (kind, is_single) in [("classic", false), ("classic", true), ("quorum", false)] {
        let arguments = json!({ "x-queue-type": kind, "x-single-active-consumer": is_single });
        let bridge = fixture.bridge(TAKE).waiting_for("no queue 'q'");
        fixture.pika(&json!(["declare", "q", arguments]));
        let bridge = bridge.ready();
        let old = fixture.python("old", "legacy.py consumer q");
        let bridge = bridge.waiting_for("another consumer");
        drop(bridge);

        let bridge = fixture.bridge(TAKE).waiting_for("another consumer");
        old.stop();
        fixture.pika(&json!(["publish", "", "q", "1"]));
        expected.push("placed 1");
        fixture.expect_events(&expected);
        bridge.stop();
        fixture.pika(&json!(["queue_delete", "q"]));
    }

    // A copy that has started at the same moment is not a consumer yet.
    fixture.pika(&json!(["queue_declare", "bridge-lock.q", false, false, true]));
    fixture.pika(&json!(["declare", "q", { "x-queue-type": "stream" }]));
    let bridge = fixture.bridge(TAKE).waiting_for("another copy");
    fixture.pika(&json!(["queue_delete", "bridge-lock.q"]));
    bridge.waiting_for("stream");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn full_tier_outage_of_the_mesh_uses_one_delivery() {
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    fixture.pika(&json!(["declare", "q", { "x-queue-type": "quorum", "x-delivery-limit": 1 }]));
    let _new = fixture.consumer("new", "shop.>");
    let bridge = fixture.bridge(TAKE).ready();
    fixture.nats.stop().await.unwrap();
    fixture.pika(&json!(["publish", "", "q", "1", { "message_id": "a" }]));
    fixture.pika(&json!(["publish", "", "q", "2"]));
    block_until(|| fixture.pika(&json!(["depth", "q"])) == 0);
    let bridge = bridge.waiting_for("the mesh is unreachable");
    fixture.proxy.cut().await;
    drop(bridge.waiting_for("RabbitMQ failed"));
    drop(fixture.bridge(TAKE).waiting_for("waiting for the broker"));

    let bridge = fixture.bridge(TAKE);
    fixture.nats.start().await.unwrap();
    fixture.expect_events(&["placed 1", "placed 2"]);

    // An idle route shows the outage, and a busy one still gives way to another consumer.
    let bridge = bridge.ready();
    fixture.nats.stop().await.unwrap();
    bridge.wait_for_http("/metrics", "route=\"q\"} 0\n");
    fixture.pika(&json!(["publish", "", "q", "3"]));
    block_until(|| fixture.pika(&json!(["depth", "q"])) == 0);
    assert_eq!(fixture.pika(&json!(["receive", "q"]))["body"], "3");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn only_repeats_of_a_unique_message_id_share_an_event_id() {
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    fixture.pika(&json!(["declare", "q", {}, "orders", "*"]));
    fixture.pika(&json!(["declare", "work", {}, "orders", "c"]));
    let _new = fixture.consumer("new", "shop.>");
    let routes = "to_mesh = [
        { take = 'q', for = 'new', event = 'e', unique_message_id = true },
        { take = 'work', for = 'new', event = 'e' },
    ]";
    let _bridge = fixture.bridge(routes).ready();
    let id = json!({ "message_id": "7" });
    for message in [
        json!(["publish", "orders", "a", "1", id]),
        json!(["publish", "orders", "a", "1", id]), // The only repeat.
        json!(["publish", "orders", "a", "2", id]),
        json!(["publish", "orders", "b", "2", id]),
        json!(["publish", "orders", "b", "2", { "message_id": "7", "timestamp": 1 }]),
        json!(["publish", "orders", "b", "2", { "message_id": "7", "correlation_id": "1" }]),
        json!(["publish", "orders", "a", "3"]),
        json!(["publish", "orders", "a", "3"]),
        json!(["publish", "orders", "a", "4", { "message_id": { "$bytes": [254] } }]),
        json!(["publish", "orders", "a", "4", { "message_id": { "$bytes": [255] } }]),
        json!(["publish", "", "work", "6", id]),
        json!(["publish", "", "work", "6", id]),
        json!(["publish", "orders", "c", "5", id]),
    ] {
        fixture.pika(&message);
    }
    block_until(|| fixture.read("new").matches("e 5").count() == 2);
    let mut events = Vec::from_iter(fixture.read("new").lines().map(str::to_owned));
    events.sort();
    assert_eq!(events.join(","), "e 1,e 2,e 2,e 2,e 2,e 3,e 3,e 4,e 4,e 5,e 5,e 6,e 6");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_clean_restart_in_a_backlog_repeats_and_reorders_nothing() {
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    fixture.pika(&json!(["declare", "q", { "x-queue-type": "quorum", "x-delivery-limit": 20 }]));
    let _new = fixture.consumer("new", "shop.>");
    for (concurrency, is_returned) in [(1, false), (8, false), (1, true)] {
        let expected = Vec::from_iter((0..200).map(|number| format!("placed {number}")));
        for number in 0..expected.len() {
            fixture.pika(&json!(["publish", "", "q", number.to_string()]));
        }
        if is_returned {
            fixture.pika(&json!(["return_all", "q"]));
        }
        // The link is so slow that the first bridge stops in the middle of the backlog.
        fixture.proxy.delay(Duration::from_millis(100));
        let routes = TAKE.replace(" }", &format!(", concurrency = {concurrency} }}"));
        let bridge = fixture.bridge(&routes).ready();
        // RabbitMQ receives the last acknowledgements together with whatever the bridge sends to stop.
        block_until(|| !fixture.read("new").is_empty());
        fixture.proxy.stall(Direction::ToServer);
        block_until(|| {
            let forwarded = fixture.read("new").lines().count();
            is_returned || fixture.pika(&json!(["depth", "q"])) == expected.len() - forwarded
        });
        bridge.stop_while(|bridge| {
            bridge.wait_for_http("/readyz", "503");
            fixture.proxy.resume();
        });
        fixture.proxy.delay(Duration::ZERO);
        let bridge = fixture.bridge(&routes);
        block_until(|| BTreeSet::from_iter(fixture.read("new").lines()).len() == expected.len());
        bridge.stop();
        let events = fixture.read("new");
        assert_eq!(events.lines().count(), expected.len());
        assert!(concurrency > 1 || events.lines().eq(&expected), "{events}");
        fixture.write("new", "");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_restarts_do_not_exhaust_a_delivery_limit() {
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    let policy = json!({ "pattern": "", "definition": { "delivery-limit": 1 } });
    let host = &fixture.hosts[0];
    host.management().put(&["policies", host.name(), "limit"], &policy).await.unwrap();
    fixture.pika(&json!(["declare", "q", { "x-queue-type": "quorum" }, "orders", "*"]));
    let _new = fixture.consumer("new", "shop.>");
    let nats = async_nats::connect(fixture.nats.url()).await.unwrap();
    let jetstream = async_nats::jetstream::new(nats.clone());
    let mut config = jetstream.get_stream("EVENTS").await.unwrap().cached_info().config.clone();
    let max_bytes = std::mem::replace(&mut config.max_bytes, 1);
    jetstream.update_stream(&config).await.unwrap();

    let expected = Vec::from_iter((0..40).map(|number| format!("placed {number}")));
    for number in 0..expected.len() {
        fixture.pika(&json!(["publish", "orders", "a", number.to_string()]));
    }
    let route = TAKE.replace("'placed'", "{ a = 'placed' }");
    for start in 0..5 {
        let mut attempts = nats.subscribe("mesh.events.>").await.unwrap();
        let bridge = fixture.bridge(&route);
        wait(attempts.next()).await;
        // The second start can publish the first message while it is still moving the others.
        block_until(|| start != 1 || bridge.log().contains("the mesh has not answered"));
    }
    config.max_bytes = max_bytes;
    jetstream.update_stream(&config).await.unwrap();
    let bridge = fixture.bridge(&route);
    fixture.expect_events(&Vec::from_iter(expected.iter().map(String::as_str)));
    bridge.stop();

    // An operator who goes back to the old consumer gets the held messages too.
    let origin = json!({ "headers": { "x-bridge-queue": "q" } });
    fixture.pika(&json!(["publish", "", "bridge-held.q", "40", origin]));
    assert_eq!(fixture.mesh("bridge bridge.toml --requeue"), "returned 1 to q\n");
    fixture.expect("q", &["40"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_redelivered_messages_are_forwarded_in_a_resource_alarm() {
    let rabbitmq = rabbit::RabbitServer::launch(rabbit::RabbitConfig::new()).await.unwrap();
    let mut fixture = Fixture::new(&rabbitmq, Mesh::Nats).await;
    fixture.pika(&json!(["declare", "q", { "x-queue-type": "quorum" }]));
    fixture.pika(&json!(["publish", "", "q", "1"]));
    fixture.pika(&json!(["return_all", "q"]));
    let _new = fixture.consumer("new", "shop.>");
    rabbitmq.control(&["set_vm_memory_high_watermark", "absolute", "1000"]).await.unwrap();
    block_until(|| rabbitmq.log().contains("memory resource limit alarm set"));
    let bridge = fixture.bridge(TAKE);
    fixture.expect_events(&["placed 1"]);
    assert!(bridge.log().contains("accepts no messages"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn route_notices_a_mesh_that_has_lost_its_consumers() {
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    fixture.pika(&json!(["declare", "q", {}]));
    let new = fixture.consumer("new", "shop.>");
    let bridge = fixture.bridge(TAKE).ready();
    new.stop();
    // The SDK repeats the publish that is in progress, which then succeeds in a new stream.
    fixture.nats.pause().unwrap();
    fixture.pika(&json!(["publish", "", "q", "1"]));
    block_until(|| fixture.pika(&json!(["depth", "q"])) == 0);
    fixture.nats.kill().unwrap();
    std::fs::remove_dir_all(fixture.nats.store_dir()).unwrap();
    fixture.nats.start().await.unwrap();
    let _bridge = bridge.waiting_for("new does not consume");
    let _new = fixture.consumer("new", "shop.>");
    fixture.expect_events(&["placed 1"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_waiting_route_keeps_its_queue_from_expiring() {
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    let _bridge = fixture.bridge(TAKE).waiting_for("waiting:");
    for queue in ["q", "unused"] {
        fixture.pika(&json!(["declare", queue, { "x-expires": 5000 }]));
    }
    fixture.pika(&json!(["publish", "", "q", "1"]));
    block_until(|| fixture.pika(&json!(["is_routed", "unused"])) == false);
    let _new = fixture.consumer("new", "shop.>");
    fixture.expect_events(&["placed 1"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn second_copy_of_the_outgoing_routes_is_not_ready() {
    for mesh in [Mesh::Nats, Mesh::RabbitMq] {
        let mut fixture = Fixture::shared(mesh).await;
        fixture.pika(&json!(["declare", "out", {}]));
        let first = fixture.bridge(SEND).ready();
        // NATS chooses the active subscriber at the first delivery.
        fixture.emit("placed", 1);
        fixture.expect("out", &["1"]);
        let second = fixture.start_bridge().waiting_for("on standby");
        first.stop();
        second.ready();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn original_key_counts_only_for_a_message_that_has_returned() {
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    fixture.pika(&json!(["declare", "q", {}, "orders", "*"]));
    let _new = fixture.consumer("new", "shop.>");
    let routes =
        "to_mesh = [{ take = 'q', for = 'new', event = { a = 'placed', b = 'cancelled' } }]";
    let bridge = fixture.bridge(routes).ready();
    for (data, exchange, key, died_in) in [
        ("1", "", "q", "delay"),
        ("2", "orders", "retry", "q"),
        ("3", "orders", "b", "unpaid"),
        ("4", "orders", "b", "q"),
        ("5", "orders", "expired", "unpaid"),
    ] {
        let death = json!({ "queue": died_in, "exchange": "orders", "routing-keys": ["a"] });
        fixture
            .pika(&json!(["publish", exchange, key, data, { "headers": { "x-death": [death] } }]));
    }
    bridge.wait_for_count("q", "unconverted", 1);
    fixture.expect_events(&["placed 1", "placed 2", "cancelled 3", "cancelled 4"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn unconvertible_messages_are_kept_and_can_be_moved_back() {
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    fixture.pika(&json!(["declare", "q", {}, "orders", "*"]));
    fixture.pika(&json!(["declare", "other", {}]));
    // These are the documented permissions, but at first without `write`.
    let account = |write| {
        Account::new("bridge", "secret").resource_permissions(
            "^bridge-(unconverted|held)\\.",
            write,
            "^(q|bridge-held\\.q)$",
        )
    };
    fixture.hosts[0].account(&account("^$")).await.unwrap();
    fixture.bridge_url = fixture.hosts[0].url_for("bridge", "secret");
    let _new = fixture.consumer("new", "shop.>");
    let route = "to_mesh = [{ take = 'q', for = 'new', event = { a = 'placed' } }]";
    drop(fixture.bridge(route).waiting_for("ACCESS_REFUSED"));
    fixture.hosts[0].account(&account(r"^(amq\.default|)$")).await.unwrap();
    let limit = |max| json!({ "pattern": "unconverted", "definition": { "max-length": max } });
    let (management, host) =
        (fixture.hosts[0].management().clone(), fixture.hosts[0].name().to_owned());
    management.put(&["policies", &host, "limit"], &limit(0)).await.unwrap();
    let bridge = fixture.bridge(route).ready();
    // RabbitMQ confirms what is under way to a queue that it deletes, so this comes first.
    fixture.pika(&json!(["queue_delete", UNCONVERTED]));

    let properties = json!({
        "content_type": "text/plain", "reply_to": "me", "expiration": "600000",
        "headers": { "tenant": 4, "CC": ["other"] },
    });
    let messages = [
        ("a", "^XA^XZ".to_owned(), "not JSON"),
        ("a", json!("x".repeat(1 << 20)).to_string(), "exceeds the limit"),
        ("a", "[".repeat(200) + &"]".repeat(200), "cannot serialize"),
        ("b", "2".to_owned(), "no event for the routing key \"b\""),
    ];
    let full_frame = json!({ "headers": { "large": "x".repeat(131_015), "small": 1 } });
    for (key, body, _) in &messages {
        fixture.pika(&json!(["publish", "orders", key, body, properties]));
    }
    fixture.pika(&json!(["publish", "orders", "a", r#"{"b": 1.0, "a": 2}"#]));
    fixture.expect_events(&[r#"placed {"b": 1.0, "a": 2}"#]);
    let bridge = bridge.waiting_for("may be full");
    // RabbitMQ 3.10 keeps refusing a channel if the limit is removed instead.
    management.put(&["policies", &host, "limit"], &limit(100)).await.unwrap();
    bridge.wait_for_count("q", "unconverted", messages.len());
    assert_eq!(bridge.log().matches("never replies").count(), 1);
    assert!(messages.iter().all(|(.., reason)| bridge.log().contains(reason)));
    fixture.pika(&json!(["publish", "orders", "a", "?", full_frame]));
    bridge.wait_for_count("q", "unconverted", messages.len() + 1);
    bridge.ready().stop();

    // The messages that are still unconvertible come back, and the one that fills a frame stays.
    let bridge = fixture.bridge("to_mesh = [{ take = 'q', for = 'new', event = { b = 'paid' } }]");
    block_until(|| bridge.log().contains("has 5 messages"));
    fixture.pika(&json!(["publish", "orders", "a", "0"]));
    let bridge = bridge.waiting_for("have all gone to bridge-unconverted.shop");
    bridge.wait_for_count("q", "unconverted", 1);
    let requeued = fixture.command("bridge bridge.toml --requeue").output().unwrap();
    assert!(text(&requeued.stdout).starts_with("returned 5 to q\nkept 1"), "{requeued:?}");
    assert_eq!(requeued.status.code(), Some(1));
    fixture.expect_events(&[r#"placed {"b": 1.0, "a": 2}"#, "paid 2"]);
    bridge.wait_for_count("q", "unconverted", 5);
    bridge.ready();

    let kept = [(); 5].map(|()| fixture.receive(UNCONVERTED, "ack"));
    let find = |body: &str| &kept.iter().find(|it| it["body"] == body).unwrap()["properties"];
    for (_, body, _) in &messages[..3] {
        let properties = find(body);
        assert_eq!(properties["content_type"], "text/plain");
        assert_eq!(properties["reply_to"], "me");
        assert_eq!(properties["expiration"], Value::Null);
        let headers = &properties["headers"];
        assert_eq!((&headers["tenant"], &headers["x-bridge-key"]), (&json!(4), &json!("a")));
        assert_eq!(headers["x-bridge-expiration"], "600000");
        assert!(headers["x-bridge-reason"].as_str().unwrap().contains("routing key \"a\""));
    }
    assert!(
        ["large", "small"].iter().all(|it| find("?")["headers"][it] == full_frame["headers"][it])
    );
    assert_eq!(fixture.pika(&json!(["depth", "other"])), 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn nothing_loops_or_doubles_through_copies_and_retry_queues() {
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    let dead_letters_to =
        |queue| json!({ "x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue });
    fixture.pika(&json!(["declare", "old", dead_letters_to("failed"), "jobs", "job"]));
    fixture.pika(&json!(["declare", "failed", {}]));
    let _new = fixture.consumer("new", "shop.>");
    let routes = "to_mesh = [
        { copy = { exchange = 'jobs', key = '*' }, event = { job = 'job' } },
        { take = 'failed', for = 'new', event = { job = 'failed' } },
    ]
    to_rabbitmq = [{ event = 'shop.>', to = { exchange = 'jobs', key = 'job' } }]";
    let bridge = fixture.bridge(routes).ready();

    // The copy is an echo. The dead letter has its original key, and becomes another event.
    fixture.emit("job", 1);
    let job = fixture.receive("old", "reject");
    fixture.expect_events(&["job 1", "failed 1"]);
    // A service copies the bridge's properties to a new message.
    fixture.pika(&json!(["publish", "jobs", "job", "2", job["properties"]]));
    fixture.expect_events(&["job 1", "failed 1", "job 2"]);
    fixture.emit("job", 3);
    fixture.expect("old", &["2", "3"]);
    bridge.wait_for_count("bridge.shop.jobs.*", "skipped", 2);
    bridge.wait_for_count("all", "skipped", 2);

    // The copy binds its queue again.
    fixture.pika(&json!(["exchange_delete", "jobs"]));
    let bridge = bridge.waiting_for("route=\"bridge.shop.jobs.*\"");
    fixture.pika(&json!(["exchange_declare", "jobs", "topic"]));
    let _bridge = bridge.ready();
    fixture.pika(&json!(["publish", "jobs", "job", "4"]));
    fixture.expect_events(&["job 1", "failed 1", "job 2", "job 3", "job 4"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn copy_without_a_key_receives_everything_and_can_keep_its_queue() {
    for mesh in [Mesh::Nats, Mesh::RabbitMq] {
        let mut fixture = Fixture::shared(mesh).await;
        fixture.pika(&json!(["exchange_declare", "all", "fanout"]));
        fixture.pika(&json!(["exchange_declare", "some", "topic"]));
        let old = "to_mesh = [{ copy = { exchange = 'all', key = 'any' }, event = 'a' }]";
        fixture.bridge(old).waiting_for("no module consumes shop.a").stop();
        fixture.pika(&json!(["publish", "all", "k", "1"]));

        let _new = fixture.consumer("new", "shop.>");
        let routes = "to_mesh = [
            { copy = { exchange = 'all', queue = 'bridge.shop.all.any' }, event = 'a' },
            { copy = { exchange = 'some' }, event = 'b' },
        ]";
        let _bridge = fixture.bridge(routes).ready();
        fixture.expect_events(&["a 1"]);
        fixture.pika(&json!(["publish", "some", "k.l", "2"]));
        fixture.expect_events(&["a 1", "b 2"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn dead_letter_is_replayed_although_its_echo_was_skipped() {
    let mut fixture = Fixture::shared(Mesh::Nats).await;
    fixture.pika(&json!(["declare", "q", {}]));
    let _new = fixture.consumer("new", "shop.>");
    let echo = "[{ event = 'shop.placed', to = { exchange = '', key = 'q' } }, ";
    let bridge = fixture.bridge(&format!("{TAKE}{}", SEND.replace('[', echo))).ready();
    fixture.emit("placed", 1);
    bridge.wait_for_count("all", "skipped", 1);
    fixture.pika(&json!(["declare", "out", {}]));
    block_until(|| fixture.mesh("dlq list").contains("shop.placed"));
    fixture.mesh("dlq replay --event shop.placed --out-of-order");
    fixture.expect("out", &["1"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_outgoing_events_wait_in_one_order_unless_no_queue_can_receive_them() {
    for mesh in [Mesh::Nats, Mesh::RabbitMq] {
        let mut fixture = Fixture::shared(mesh).await;
        let limit = json!({ "x-max-length": 2, "x-overflow": "reject-publish" });
        fixture.pika(&json!(["declare", "out", limit, "orders", "order.*"]));
        let routes = "to_rabbitmq = [
            { event = 'shop.placed', to = { exchange = 'orders', key = 'order.placed' } },
            { event = 'shop.cancelled', to = { exchange = 'orders', key = 'order.cancelled' } },
            { event = 'shop.odd', to = { exchange = 'orders', key = 'unbound' } },
            { event = 'shop.odd', to = { exchange = 'missing', key = '' } },
        ]";
        let bridge = fixture.bridge(routes).waiting_for("no exchange 'missing'");
        fixture.emit("odd", 0);
        bridge.wait_for_count("all", "unroutable", 2);
        block_until(|| text(&fixture.command("dlq list").output().unwrap().stdout).contains("odd"));
        fixture.pika(&json!(["exchange_declare", "missing"]));
        bridge.ready().stop();

        for (event, data) in [("placed", 1), ("placed", 2), ("placed", 3), ("cancelled", 4)] {
            fixture.emit(event, data);
        }
        // Three kills of a service would make a dead letter of the event that it is handling.
        for _ in 0..3 {
            drop(fixture.bridge(routes).waiting_for("may be full"));
        }
        let bridge = fixture.bridge(routes).waiting_for("may be full");
        fixture.proxy.refuse(true).await.unwrap();
        fixture.proxy.cut().await;
        let bridge = bridge.waiting_for("RabbitMQ failed");
        fixture.proxy.refuse(false).await.unwrap();
        fixture.expect("out", &["1", "2", "3", "4"]);
        bridge.ready();
    }
}
