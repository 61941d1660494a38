//! Consumers whose stream is deleted, whose connection is lost, or whose application is slow.

use std::collections::BTreeMap;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use mesh_core::port::{ConsumeOptions, Deliveries, Delivery};
use mesh_core::topology::{AckAddress, ConsumerConfig};
use mesh_testkit::fixtures::{filter, subject};
use mesh_tests::servers::Direction;
use serde_json::{Value, json};

use crate::nats::fixture::*;

/// More than the 128 operations after which tokio forces a task to yield.
const BACKLOG: u64 = 500;

async fn delete_consumer(fixture: &Fixture) {
    let controller = controller(fixture.address()).await;
    assert!(controller.administration().unwrap().retire(&consumer()).await.unwrap());
}

/// Appends `count` events and returns their deliveries.
async fn hold(client: &Client, events: &mut Deliveries, prefix: &str, count: u32) -> Vec<Delivery> {
    let mut held = Vec::new();
    for number in 0..count {
        client.append(format!("{prefix}-{number}")).await;
        held.push(next(events).await);
    }
    held
}

async fn start_ordered(ack_wait: Duration) -> Fixture {
    Fixture::with_config(config(), ConsumerConfig { ordered: true, ..consumer_config(ack_wait) })
        .await
}

/// Takes over [`BACKLOG`] events from a predecessor. All but the first then wait in the buffer.
async fn fill_buffer(fixture: &Fixture, client: &Client) -> Deliveries {
    join_all((0..BACKLOG).map(|id| client.append(id))).await;
    let predecessor = fixture.connect("mail").await;
    let events = predecessor.consume(fixture.consumer_config, 1000).await;
    let _held: Vec<_> = events.take(BACKLOG as usize).collect().await;
    predecessor.close().await;
    let mut events = client.consume(fixture.consumer_config, 1).await;
    next(&mut events).await.ack().await.unwrap();
    events
}

async fn assert_buffer_is_delivered_once(
    fixture: &Fixture,
    client: &Client,
    mut events: Deliveries,
) {
    for sequence in 2..=BACKLOG {
        let delivery = next(&mut events).await;
        assert_eq!(delivery.info().sequence, Some(sequence));
        delivery.ack().await.unwrap();
    }
    assert_eq!(fixture.backlog(client).await, 0);
}

#[tokio::test]
async fn close_counts_the_buffer_of_a_dropped_stream_as_released() {
    let fixture = start_ordered(NEVER).await;
    let client = fixture.connect("mail").await;
    let mut events = fill_buffer(&fixture, &client).await;
    let _held = next(&mut events).await;
    drop(events);
    client.flush().await;
    assert_eq!(client.close().await.released, BACKLOG - 1);
}

#[tokio::test]
async fn deleting_the_stream_ends_the_consumer_with_not_found() {
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let mut events = client.consume(fixture.consumer_config, 10).await;
    let held = hold(&client, &mut events, "held", 1).await.remove(0);
    jetstream(fixture.address()).await.delete_stream("EVENTS").await.unwrap();
    assert_ends(&mut events, ErrorKind::NotFound).await;
    assert_eq!(client.counter("consumers"), 0);
    let _ = with_timeout(held.ack()).await;
}

#[tokio::test]
async fn deletion_while_disconnected_is_detected_after_reconnecting() {
    let fixture = Fixture::start().await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    let mut events = client.consume(fixture.consumer_config, 10).await;
    proxy.refuse(true).await.unwrap();
    proxy.cut().await;
    client.disconnected("").await;
    delete_consumer(&fixture).await;
    client.reconnect_after(proxy.refuse(false)).await.unwrap();
    assert_ends(&mut events, ErrorKind::NotFound).await;
}

#[tokio::test]
async fn stale_ack_does_not_settle_a_message_of_a_recreated_stream() {
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let mut events = client.consume(fixture.consumer_config, 20).await;
    let old = hold(&client, &mut events, "old", 5).await;
    jetstream(fixture.address()).await.delete_stream("EVENTS").await.unwrap();
    provision(fixture.address(), fixture.consumer_config).await;
    // The subscription continues with the recreated consumer.
    let new = hold(&client, &mut events, "new", 8).await;
    for delivery in old {
        assert_eq!(delivery.ack().await.unwrap_err().kind(), ErrorKind::Closed);
    }
    assert_eq!(fixture.backlog(&client).await, 8);
    for delivery in new {
        delivery.ack().await.unwrap();
    }
    assert_eq!(fixture.backlog(&client).await, 0);
}

#[tokio::test]
async fn ack_lost_in_a_disconnect_causes_a_redelivery() {
    let fixture = Fixture::with_config(config(), consumer_config(Duration::from_secs(2))).await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    let mut events = client.consume(fixture.consumer_config, 10).await;
    let held = hold(&client, &mut events, "lost", 1).await.remove(0);
    proxy.stall(Direction::ToServer);
    held.ack().await.unwrap();
    let disconnect = async {
        proxy.cut().await;
        proxy.resume();
    };
    client.reconnect_after(disconnect).await;
    let delivery = next(&mut events).await;
    assert!(
        payload_text(delivery.message()) == "lost-0" && delivery.info().delivery_count > 1,
        "{delivery:?}"
    );
    delivery.ack().await.unwrap();
    assert_eq!(fixture.backlog(&client).await, 0);
}

#[tokio::test]
async fn acks_and_naks_wait_for_the_next_session() {
    let fixture = Fixture::start().await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    let mut events = client.consume(fixture.consumer_config, 10).await;
    let mut held = hold(&client, &mut events, "held", 2).await;
    proxy.refuse(true).await.unwrap();
    proxy.cut().await;
    client.disconnected("").await;
    let ack = held.pop().unwrap().ack();
    drop(held);
    let (acked, _) = tokio::join!(ack, proxy.refuse(false));
    acked.unwrap();
    let requeued = next(&mut events).await;
    assert_eq!(payload_text(requeued.message()), "held-0");
    requeued.ack().await.unwrap();
    assert_eq!(fixture.backlog(&client).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn buffered_deliveries_survive_a_disconnect() {
    let fixture = start_ordered(NEVER).await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    let events = fill_buffer(&fixture, &client).await;
    client.reconnect_after(proxy.cut()).await;
    assert_buffer_is_delivered_once(&fixture, &client, events).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn buffered_deliveries_keep_their_ack_wait() {
    let fixture = start_ordered(Duration::from_secs(4)).await;
    let client = fixture.connect("mail").await;
    let events = fill_buffer(&fixture, &client).await;
    let mut observer = fixture.raw(USER).await;
    observer.subscribe("$JS.ACK.EVENTS.n1_mail.>", None).await.unwrap();
    observer.flush().await.unwrap();
    // Wait until each delivery's ack deadline has been extended five times, which takes longer than
    // the original ack wait.
    let mut extensions = BTreeMap::<u64, u32>::new();
    while extensions.len() < BACKLOG as usize - 1 || extensions.values().any(|count| *count < 5) {
        let ack = AckAddress::parse(&subject(&observer.next().await.unwrap().subject)).unwrap();
        if ack.stream_sequence <= BACKLOG {
            *extensions.entry(ack.stream_sequence).or_default() += 1;
        }
    }
    assert_buffer_is_delivered_once(&fixture, &client, events).await;
}

#[tokio::test]
async fn events_that_a_stalled_subscriber_read_ahead_go_to_its_replica() {
    let fixture = Fixture::with_config(config(), consumer_config(Duration::from_secs(4))).await;
    let client = fixture.connect("mail").await;
    join_all((0..40).map(|id| client.append(id))).await;
    let mut stalled = client.consume(fixture.consumer_config, 100).await;
    let mut replica = client.consume(fixture.consumer_config, 100).await;
    for events in [&mut stalled, &mut replica] {
        for _ in 0..20 {
            next(events).await.ack().await.unwrap();
        }
    }
    assert_eq!(fixture.backlog(&client).await, 0);
}

#[tokio::test]
async fn idle_subscriber_sends_only_long_pulls_and_still_notices_a_deletion() {
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let mut events = client.consume(fixture.consumer_config, 10).await;
    client.append("first").await;
    next(&mut events).await.ack().await.unwrap();
    let observe = async {
        let mut observer = fixture.raw(USER).await;
        observer.subscribe("$JS.>", None).await.unwrap();
        let mut consecutive = 0;
        while consecutive < 3 {
            let request = String::from_utf8(observer.next().await.unwrap().body.to_vec()).unwrap();
            let is_long_pull = request.contains(r#""expires":4000000000"#);
            consecutive = if is_long_pull { consecutive + 1 } else { 0 };
        }
        drop(observer);
        delete_consumer(&fixture).await;
    };
    tokio::join!(observe, assert_ends(&mut events, ErrorKind::NotFound));
}

#[tokio::test]
async fn full_tier_idle_subscriber_notices_a_removed_pattern_and_watches_for_its_return() {
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let streams = client.streams().unwrap();
    let options = ConsumeOptions { patterns: vec![filter(EVENT)], ..ConsumeOptions::default() };
    let _events = streams.consume(consumer(), options).await.unwrap();
    let api = jetstream(fixture.address()).await;
    let change_filter = async |pattern: &str| {
        let mut info: Value =
            api.request("CONSUMER.INFO.EVENTS.n1_mail", &json!({})).await.unwrap();
        info["config"]["filter_subject"] = pattern.into();
        info["config"]["filter_subjects"] = Value::Null;
        let update = json!({ "stream_name": "EVENTS", "config": info["config"] });
        let updated: Value = api.request("CONSUMER.CREATE.EVENTS.n1_mail", &update).await.unwrap();
        assert!(updated["error"].is_null(), "{updated}");
        let filters = || streams.subscriber_state(&consumer()).unwrap().filters;
        wait_until(async || filters() == Some(vec![filter(pattern)])).await;
    };
    change_filter("mesh.events.other.>").await;
    // The next routine read is a minute away.
    tokio::time::timeout(Duration::from_secs(45), change_filter(EVENT)).await.unwrap();
}
