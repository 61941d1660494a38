//! Broker failures and configurations. Each test starts its own RabbitMQ node.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use lapin::options::QueueDeclareOptions;
use mesh_core::event::{Event, EventId};
use mesh_core::identity::Responder;
use mesh_core::json::JsonText;
use mesh_core::message::{Headers, Message};
use mesh_core::port::{
    AppendOptions, Connection, ConsumeOptions, ErrorKind, PublishOptions, ReceiveError,
};
use mesh_core::topology::{ConsumerConfig, StreamName, Topology};
use mesh_sdk::{Broker, HandlerError, ReceivedEvent};
use mesh_testkit::fixtures::{self, filter, message, module_name, node};
use mesh_tests::amqp::*;
use mesh_tests::servers::Proxy;
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use mesh_tests::wait::{wait, wait_until};
use mesh_transport_amqp::{Endpoint, connect_lapin};
use parking_lot::Mutex;
use serde_json::json;

use crate::amqp::{EVENT, EVENT_QUEUE, StateRecorder, TOOL, options, with_event_queue};

async fn launch(config: &str) -> RabbitServer {
    RabbitServer::launch(RabbitConfig::new().with(config)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_subscriptions_and_requests_resume_after_a_kill() {
    let server = launch("").await;
    let fixture = Fixture::on(&server).await.with_exchanges().await;
    fixture.event_queue(json!({})).await;
    let mail = fixture.connect_with("n1.mail", fixture.address, options()).await;
    let states = StateRecorder::new(&mail);
    let mut subscriptions =
        [subscribe(&mail, "test.*").await.unwrap(), subscribe_in_group(&mail, "test.a").await];
    let mut calls = serve(&mail, TOOL).await.unwrap();
    append(&mail, EVENT, "before").await;

    let (reply, stale_call) = tokio::join!(request(&mail, TOOL), async {
        let call = receive(&mut calls).await;
        server.kill().unwrap();
        call
    });
    expect_error(reply, ErrorKind::Disconnected);
    let ((), started) = tokio::join!(append(&mail, EVENT, "during"), server.start());
    started.unwrap();
    states.wait_for_reconnect().await;

    publish(&mail, "test.a", "after").await;
    for subscription in &mut subscriptions {
        assert!(matches!(receive_error(subscription).await, ReceiveError::Interrupted));
        assert_eq!(receive(subscription).await.payload(), "after");
    }
    assert!(matches!(receive_error(&mut calls).await, ReceiveError::Interrupted));
    // The old reply queue is gone, so this reply is discarded.
    stale_call.reply(Headers::default(), "late".into()).await.unwrap();
    round_trip(&mail, TOOL, &mut calls).await;
    assert_contains(&format!("{mail:?}"), "subscriptions: 3");
    assert_eq!(mail.transport().close(TIMEOUT).await.lost, 0);
    let mut stored = fixture.drain(EVENT_QUEUE).await;
    stored.dedup();
    assert_eq!(stored, ["before", "during"]);
}

/// Delays the retries of `count` events, and then loses the connection. Returns the number of
/// consumers that the queue had before that.
async fn hold_and_disconnect(fixture: &Fixture, count: usize, consuming: ConsumeOptions) -> u32 {
    let proxy = Proxy::start(fixture.address).await.unwrap();
    let mail = fixture.connect_with("n1.mail", proxy.address(), options()).await;
    let mut deliveries =
        mail.streams().unwrap().consume(events_of("n1_mail"), consuming).await.unwrap();
    let mut held = BTreeSet::new();
    while held.len() < count {
        let delivery = receive(&mut deliveries).await;
        held.insert(delivery.message().payload().clone());
        delivery.nak(Some(5 * TIMEOUT)).await.unwrap();
    }
    let endpoint = Endpoint::from_credential(&fixture.credential("n1.mail")).unwrap();
    let observer = connect_lapin(&endpoint).await.unwrap();
    let channel = observer.create_channel().await.unwrap();
    let passive = QueueDeclareOptions { passive: true, ..<_>::default() };
    let queue = channel.queue_declare(EVENT_QUEUE.into(), passive, <_>::default()).await.unwrap();
    proxy.cut().await;
    queue.consumer_count()
}

/// Receives `count` events, acknowledges those at the selected positions, and returns their payloads.
/// The others go back to the queue.
async fn acknowledge(
    fixture: &Fixture,
    count: usize,
    is_selected: fn(usize) -> bool,
) -> BTreeSet<Vec<u8>> {
    let mail = fixture.connect("n1.mail").await;
    let mut deliveries =
        mail.streams().unwrap().consume(events_of("n1_mail"), with_prefetch(count)).await.unwrap();
    let mut payloads = BTreeSet::new();
    for position in 0..count {
        let delivery = receive(&mut deliveries).await;
        if is_selected(position) {
            payloads.insert(delivery.message().payload().to_vec());
            ack(delivery).await;
        } else {
            delivery.nak(Some(5 * TIMEOUT)).await.unwrap();
        }
    }
    assert_eq!(mail.transport().close(TIMEOUT).await.lost, 0);
    payloads
}

fn with_prefetch(prefetch: usize) -> ConsumeOptions {
    ConsumeOptions { prefetch: prefetch.try_into().unwrap(), timeout: TIMEOUT, ..<_>::default() }
}

/// Renewals and isolation both add AMQP consumers to a channel. RabbitMQ 3.10 replays its log
/// incorrectly if a queue has had more than 32, so this matters most in the `oldest-rabbitmq` stage.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_restart_keeps_the_events_that_a_lost_channel_held() {
    const COUNT: usize = 100;
    let renewing = ConsumeOptions { read_ahead: 1.try_into().ok(), ..with_prefetch(COUNT) };
    // With this limit, every redelivery is isolated.
    let config =
        ConsumerConfig { max_deliver: Some(1), ..ConsumerConfig::for_stream(StreamName::Events) };
    let isolating =
        ConsumeOptions { isolate_redeliveries: true, config: Some(config), ..with_prefetch(COUNT) };
    let server = launch("").await;
    let mut cases = Vec::new();
    for consuming in [renewing, isolating] {
        let fixture = with_event_queue(Fixture::on(&server).await).await;
        let mail = fixture.connect("n1.mail").await;
        for number in 0..COUNT {
            append(&mail, EVENT, &number.to_string()).await;
        }
        acknowledge(&fixture, COUNT, |_| false).await;
        let consumers = hold_and_disconnect(&fixture, COUNT, consuming).await;
        // The loss itself depends on a hash, and shows in only some runs.
        assert!(consumers <= 32 || !server.version().starts_with("3."), "{consumers} consumers");
        let handled = acknowledge(&fixture, COUNT, |position| position % 2 == 1).await;
        cases.push((fixture, handled));
    }

    server.restart().await.unwrap();
    let mut lost = Vec::new();
    for (fixture, mut handled) in cases {
        handled.extend(acknowledge(&fixture, COUNT / 2, |_| true).await);
        lost.push(COUNT - handled.len());
    }
    assert_eq!(lost, [0, 0]);
}

fn event_id(number: u64) -> EventId {
    EventId::new(format!("event-{number}")).unwrap()
}

async fn append_event(connection: &Connection, number: u64) {
    let now = connection.clock().now();
    let data = JsonText::from_value(&number).unwrap();
    let event = Event::new(event_id(number), module_name("mail"), node("n1"), now, data);
    let mut message = Message::new(fixtures::subject(EVENT), event.data().as_bytes().clone());
    for (name, value) in event.headers() {
        message = message.with_header(name.parse().unwrap(), value.parse().unwrap());
    }
    let options = AppendOptions { timeout: Duration::from_secs(300), ..AppendOptions::default() };
    connection.streams().unwrap().append(message, options).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_kills_under_load_lose_no_event_and_handle_none_twice() {
    const EVENTS: u64 = 50_000;
    const KILLS: u64 = 10;
    const PUBLISHERS: u64 = 4;
    let server = launch("").await;
    let fixture = with_event_queue(Fixture::on(&server).await).await;
    // RabbitMQ 3.10 records a new quorum queue with a delay, and loses it if killed before that.
    server.restart().await.unwrap();
    let connect = async || fixture.connect_with("n1.mail", fixture.address, options()).await;

    let runs = Arc::<Mutex<HashMap<EventId, u32>>>::default();
    let module = Broker::builder(connect().await).consumes([filter("*.sent")]).build().unwrap();
    let counts = Arc::clone(&runs);
    let count = move |received: ReceivedEvent| {
        *counts.lock().entry(received.event.id().clone()).or_default() += 1;
        std::future::ready(Ok::<(), HandlerError>(()))
    };
    module.subscribe(filter("*.sent"), count).await.unwrap();

    let confirmed = AtomicU64::new(0);
    let publishers = (0..PUBLISHERS).map(async |publisher| {
        let connection = connect().await;
        let share = EVENTS / PUBLISHERS;
        let publish = async |number| {
            append_event(&connection, number).await;
            confirmed.fetch_add(1, Ordering::Relaxed);
        };
        stream::iter(publisher * share..(publisher + 1) * share)
            .for_each_concurrent(64, publish)
            .await;
    });
    let killing = async {
        for kill in 1..=KILLS {
            wait_until(async || confirmed.load(Ordering::Relaxed) >= kill * EVENTS / (KILLS + 1))
                .await;
            server.kill().unwrap();
            server.start().await.unwrap();
        }
    };
    tokio::join!(join_all(publishers), killing);
    // Append event 0 again, so that there is at least one duplicate. Then append a final event,
    // which is delivered after all duplicates.
    let connection = connect().await;
    for number in [0, EVENTS] {
        append_event(&connection, number).await;
    }
    wait_until(async || runs.lock().len() as u64 > EVENTS).await;
    module.close(TIMEOUT).await;
    assert!(runs.lock().values().all(|count| *count == 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_size_errors_state_the_size_and_the_limit() {
    let server = launch("max_message_size = 65536").await;
    let fixture = with_event_queue(Fixture::on(&server).await).await;
    let mail = fixture.connect("n1.mail").await;
    let mut calls = serve(&mail, TOOL).await.unwrap();
    let responder = || Responder::Module(module_name("mail"));
    // The adapter's limit equals that of a default nats-server, and the broker's is lower here.
    for (size, limit) in [(1_015_797, "1015796"), (70_000, "65536")] {
        // A route that has been used before shares its channel with other messages.
        append(&mail, EVENT, "small").await;
        round_trip(&mail, TOOL, &mut calls).await;
        let body = "x".repeat(size);
        let request = mail.requests().unwrap().request(responder(), message(TOOL, &body), TIMEOUT);
        for result in [request.await.map(drop), try_append(&mail, EVENT, &body).await] {
            let error = expect_error(result, ErrorKind::TooLarge);
            assert_contains(&error, &size.to_string());
            assert_contains(&error, limit);
        }
    }
    assert_eq!(fixture.drain(EVENT_QUEUE).await, ["small", "small"]);

    // A caller learns why a reply that the broker refused will not arrive.
    let reply_too_large = async {
        let call = calls.next().await.unwrap().unwrap();
        call.reply(Headers::default(), "x".repeat(70_000).into()).await
    };
    let (failure, sent) = tokio::join!(request(&mail, TOOL), reply_too_large);
    expect_error(sent, ErrorKind::TooLarge);
    let failure = String::from_utf8(failure.unwrap().payload().to_vec()).unwrap();
    assert!(failure.contains("65536") && failure.contains("max_message_size"), "{failure}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_memory_alarm_blocks_publishers_but_not_consumers() {
    const SHORT: Duration = Duration::from_millis(500);
    const BLOCKED: &str = "connection blocked by the broker: low on memory";
    let server = launch("").await;
    let set_watermark = async |bytes| {
        server.control(&["set_vm_memory_high_watermark", "absolute", bytes]).await.unwrap();
    };
    let fixture = with_event_queue(Fixture::on(&server).await).await;
    let mail = fixture.connect("n1.mail").await;
    let other = fixture.connect("n1.mail").await;
    let states = StateRecorder::new(&mail);
    for _ in 0..20 {
        append(&mail, EVENT, "before").await;
    }
    let options = ConsumeOptions { prefetch: 4.try_into().unwrap(), ..ConsumeOptions::default() };
    let mut deliveries =
        mail.streams().unwrap().consume(events_of("n1_mail"), options).await.unwrap();

    set_watermark("1000").await;
    // The broker blocks a connection only after it publishes.
    let until_blocked = async |connection| loop {
        let result = append_within(connection, EVENT, "blocked", SHORT).await;
        if expect_error(result, ErrorKind::TimedOut).to_string().contains(BLOCKED) {
            break;
        }
    };
    wait(until_blocked(&mail)).await;
    // A new routing key needs a new channel, which a blocked connection cannot open.
    let options = PublishOptions { timeout: SHORT, ..PublishOptions::default() };
    let published = mail.transport().publish(message("acme.orders", ""), options).await;
    assert_contains(&expect_error(published, ErrorKind::TimedOut), BLOCKED);
    for _ in 0..20 {
        ack(next(&mut deliveries, "before").await).await;
    }
    drop(deliveries);
    flush(&mail).await;

    let (appended, report) = tokio::join!(try_append(&other, EVENT, "lost"), async {
        wait(until_blocked(&other)).await;
        wait(other.transport().close(SHORT)).await
    });
    assert_eq!((report.flushed, report.lost), (0, 1), "{report:?}");
    expect_error(appended, ErrorKind::Closed);

    tokio::join!(append(&mail, EVENT, "after"), set_watermark("512000000"));
    assert!(fixture.drain(EVENT_QUEUE).await.contains(&"after".to_owned()));
    assert!(!states.was_disconnected(""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_adapter_needs_no_deprecated_feature_or_default_queue_type() {
    // RabbitMQ 3.10 has neither setting.
    if mesh_tests::servers::rabbit::shared().await.unwrap().version().starts_with("3.") {
        return;
    }
    let server = launch(
        "deprecated_features.permit.transient_nonexcl_queues = false\n\
         deprecated_features.permit.global_qos = false\n\
         default_queue_type = quorum",
    )
    .await;
    let fixture = Fixture::on(&server).await;
    let topology = Topology::new().with_node(&node("n1"));
    let topology =
        topology.with_module(&node("n1"), &module_name("mail"), &[filter("mail.>")]).unwrap();
    let controller = fixture.connect_new("substrate").await;
    for _ in 0..2 {
        let drift = controller.administration().unwrap().assert(&topology).await;
        assert_eq!(drift.unwrap(), []);
    }
    let mail = fixture.connect("n1.mail").await;
    let mut subscriptions =
        [subscribe(&mail, EVENT).await.unwrap(), subscribe_in_group(&mail, EVENT).await];
    append(&mail, EVENT, "1").await;
    for subscription in &mut subscriptions {
        assert_eq!(receive(subscription).await.payload(), "1");
    }
    ack(next(&mut consume(&mail, events_of("n1_mail")).await, "1").await).await;
    round_trip(&mail, TOOL, &mut serve(&mail, TOOL).await.unwrap()).await;

    let queues = fixture.host.management().get(&["queues", fixture.host.name()]).await.unwrap();
    for queue in queues.as_array().unwrap() {
        let is_quorum = queue["name"] == EVENT_QUEUE || queue["name"] == "mesh.events.dead";
        assert_eq!(
            queue["type"],
            if is_quorum { "quorum" } else { "classic" },
            "{}",
            queue["name"]
        );
    }
}
