//! Server failures under load: every event is stored once and delivered at least once.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;

use crate::nats::batches::stage_in_memory;
use crate::nats::fixture::*;

const ACK_WAIT: Duration = Duration::from_secs(2);

/// Publishes and consumes `events` events, and injects `faults` faults at even intervals. Each event
/// must arrive at the position that its publisher was told.
async fn run_with_faults(fixture: &Fixture, events: u64, faults: u64, fault: impl AsyncFn()) {
    let mut deliveries = fixture.connect("mail").await.consume(fixture.consumer_config, 256).await;
    let clients = [fixture.connect("one").await, fixture.connect("two").await];
    let appended = AtomicU64::new(0);
    let confirmed = Mutex::new(HashMap::new());
    let append = async |id: u64| {
        let ack = clients[id as usize % 2].try_append(EVENT, &id.to_string(), TIMEOUT).await;
        confirmed.lock().insert(id.to_string(), ack.unwrap().sequence);
        appended.fetch_add(1, Ordering::Relaxed);
    };
    let consuming = async {
        let mut seen = HashMap::new();
        while (seen.len() as u64) < events {
            let delivery = next(&mut deliveries).await;
            seen.insert(payload_text(delivery.message()), delivery.info().sequence);
            // A lost ack only causes a redelivery.
            let _ = delivery.ack().await;
        }
        seen
    };
    let injecting = async {
        for number in 1..=faults {
            let threshold = number * events / (faults + 1);
            wait_until(async || appended.load(Ordering::Relaxed) >= threshold).await;
            fault().await;
        }
    };
    let ((), seen, ()) = tokio::join!(
        stream::iter(0..events).for_each_concurrent(128, append),
        consuming,
        injecting
    );
    assert_eq!(stored_count(fixture.address()).await, events);
    assert!(seen == confirmed.into_inner(), "an event has moved");
}

async fn kill_repeatedly(events: u64, kills: u64) {
    let fixture = Fixture::with_config(config().sync_always(), consumer_config(ACK_WAIT)).await;
    let staging = Mutex::new(stage_in_memory(&fixture).await);
    let kill = async || {
        fixture.server.kill().unwrap();
        staging.lock().take();
        fixture.server.start().await.unwrap();
        let new = stage_in_memory(&fixture).await;
        *staging.lock() = new;
    };
    run_with_faults(&fixture, events, kills, kill).await;

    let stored = jetstream(fixture.address()).await.get_stream("EVENTS").await.unwrap();
    let is_batched = async |sequence| {
        stored.get_raw_message(sequence).await.unwrap().headers.get("Nats-Batch-Id").is_some()
    };
    let has_batches = stream::iter((1..events).step_by(20)).any(is_batched).await;
    assert_eq!(has_batches, supports_batches(&fixture.server).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_and_restart_loses_no_events() {
    kill_repeatedly(5000, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_twenty_kills_lose_no_events() {
    kill_repeatedly(100_000, 20).await;
}

/// A stopping server shuts down JetStream first, which must not be mistaken for a deletion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_graceful_restarts_end_no_consumer_and_fail_no_append() {
    let fixture = Fixture::with_config(config(), consumer_config(ACK_WAIT)).await;
    let restart = async || fixture.server.restart().await.unwrap();
    run_with_faults(&fixture, 30_000, 10, restart).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_lame_duck_mode_ends_no_consumer_and_fails_no_append() {
    // Keep connections open after JetStream stops, for longer than the adapter needs to conclude
    // that a consumer was deleted.
    let config = config().with("lame_duck_duration: \"30s\"\nlame_duck_grace_period: \"6s\"");
    let fixture = Fixture::with_config(config, consumer_config(ACK_WAIT)).await;
    let known = fixture.connect("mail").await;
    let unknown = fixture.connect("crm").await;
    let mut events = known.consume(fixture.consumer_config, 10).await;
    known.append("before").await;
    next(&mut events).await.ack().await.unwrap();
    known.flush().await;

    let server = &fixture.server;
    server.enter_lame_duck().unwrap();
    wait_until(async || server.jsz().await.unwrap()["streams"] == 0).await;
    let restart = async {
        // Core NATS keeps working until the connections close.
        let mut messages = unknown.subscribe(TOOL).await.unwrap();
        known.publish(TOOL, "").await.unwrap();
        next(&mut messages).await;
        known.disconnected("").await;
        server.stop().await.unwrap();
        server.start().await.unwrap();
    };
    tokio::join!(known.append("known"), unknown.append("unknown"), restart);
    let received =
        [next(&mut events).await, next(&mut events).await].map(|d| payload_text(d.message()));
    assert_eq!(HashSet::from(received), ["known", "unknown"].map(String::from).into());
}
