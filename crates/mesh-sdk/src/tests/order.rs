//! Ordering by key.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// An event's key, its number, and how many of its attempts fail.
type Data = (char, u32, u32);

const TRANSPORTS: [&[Capability]; 2] = [&[], &[Capability::DelayedNak]];

fn by_key() -> SubscribeOptions {
    SubscribeOptions::new(filter("mail.sent")).ordered_by(|event| event.decode::<Data>().unwrap().0)
}

fn describe(event: &ReceivedEvent) -> String {
    let (key, number, _) = event.decode::<Data>().unwrap();
    format!("{key}{number} #{}", event.attempt)
}

async fn listen_in_order(audit: &Broker) -> Recorder {
    let handler = |event: ReceivedEvent| failing(event.decode::<Data>().unwrap().2, retry())(event);
    listen(audit, by_key(), describe, handler).await
}

/// Publishes `count` events with key `a`, of which the first fails once.
async fn publish_series(fixture: &Fixture, count: u32) {
    for number in 0..count {
        fixture.publish(('a', number, u32::from(number == 0))).await;
    }
}

#[tokio::test]
async fn retry_blocks_only_later_events_with_same_key() {
    for without in TRANSPORTS {
        let (fixture, audit, fake) = Fixture::with_fake(without, 1).await;
        fixture.make_ordered().await;
        let runs = listen_in_order(&audit).await;
        for data in [('a', 1, 2), ('a', 2, 0), ('b', 1, 0), ('a', 3, 1)] {
            fixture.publish(data).await;
        }
        assert_eq!(runs.wait(2).await, ["a1 #1", "b1 #1"]);
        assert_eq!(audit.health().ordering_blocked_events, 2);
        fixture.advance(3 * SECOND).await;
        assert_eq!(runs.read()[2..], ["a1 #2", "a1 #3", "a2 #1", "a3 #1"]);
        fixture.advance(SECOND).await;
        assert_eq!(["ack", "nak", "delayed nak"].map(|call| fake.calls.count(call)), [4, 0, 0]);
        assert_eq!(audit.health().ordering_blocked_events, 0);
    }
}

#[tokio::test]
async fn key_passes_unconfirmed_acknowledgements_only_with_a_shared_store_and_free_handlers() {
    for (setting, is_shared, started) in [(false, false, 1), (true, false, 3), (false, true, 3)] {
        let fixture = Fixture::new().await;
        fixture.make_ordered().await;
        let text =
            "name = 'audit'\nversion = '1'\nconsumes = ['mail.>']\n[delivery]\nordered = true";
        let text = format!("{text}\nshared_store = {setting}");
        let manifest = mesh_manifest::ModuleManifest::parse("module.toml", &text).unwrap();
        let fake = fixture.fake("audit");
        fake.faults.lock().hang = Some(Operation::Settle);
        let builder = fake.builder().dedup_store(dedup::empty_store(is_shared));
        let audit = builder.manifest(&manifest).concurrency(3).build().unwrap();
        let runs = listen_in_order(&audit).await;
        for number in 0..5 {
            fixture.publish(('a', number, 0)).await;
        }
        fixture.run_until_idle().await;
        assert_eq!(runs.read(), ["a0 #1", "a1 #1", "a2 #1"][..started]);
    }
}

#[tokio::test]
async fn dead_lettered_event_unblocks_its_key() {
    let (fixture, audit) = Fixture::with_audit().await;
    fixture.make_ordered().await;
    let runs = listen_in_order(&audit).await;
    fixture.publish("has no key").await;
    fixture
        .expect_dead_letter(DeadLetterReason::Rejected, 1, "the ordering key function panicked")
        .await;
    fixture.publish(('a', 1, 99)).await;
    fixture.publish(('a', 2, 0)).await;
    fixture.advance(367 * SECOND).await;
    assert_eq!(runs.read()[10..], ["a1 #11", "a1 #12", "a2 #1"]);
    fixture.expect_dead_letter(DeadLetterReason::MaxAttempts, 1, "not yet").await;
}

#[tokio::test]
async fn blocked_events_are_bounded_by_the_window() {
    let (fixture, audit, _) = Fixture::with_fake(&[Capability::AckWait], 1).await;
    fixture.configure(|spec| (spec.config.ordered, spec.config.max_ack_pending) = (true, 65)).await;
    let runs = listen_in_order(&audit).await;
    publish_series(&fixture, 200).await;
    assert_eq!((fixture.backlog().await, audit.health().ordering_blocked_events), ((65, 135), 64));
    fixture.advance(SECOND).await;
    let expected: Vec<_> = (1..200).map(|number| format!("a{number} #1")).collect();
    assert_eq!(runs.wait(201).await[2..], expected);
}

#[tokio::test]
async fn failing_unordered_handler_does_not_rerun_an_ordered_one() {
    let (fixture, audit) = Fixture::with_audit().await;
    fixture.make_ordered().await;
    let ordered = listen_in_order(&audit).await;
    let unordered = listen(&audit, "mail.*", attempt, failing(1, retry())).await;
    publish_series(&fixture, 2).await;
    fixture.advance(5 * SECOND).await;
    assert_eq!(ordered.read(), ["a0 #1", "a0 #2", "a1 #1"]);
    assert_eq!(unordered.read(), ["#1", "#1", "#2", "#2"]);
}

#[tokio::test]
async fn close_requeues_in_order_after_dropping_the_consumer() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    fixture.make_ordered().await;
    listen_in_order(&audit).await;
    publish_series(&fixture, 4).await;
    fixture.run_until_idle().await;
    assert_shutdown(audit.close(10 * SECOND).await, 0, 4);
    assert_eq!(fake.calls.read(), ["consume", "dropped", "nak", "nak", "nak", "nak"]);
    let other = fixture.audit().concurrency(1).build().unwrap();
    let runs = listen(&other, by_key(), describe, ok).await;
    assert_eq!(runs.wait(4).await, ["a0 #1", "a1 #1", "a2 #1", "a3 #1"]);
}

#[tokio::test]
async fn standby_waits_for_the_running_handler() {
    let (fixture, audit) = Fixture::with_audit().await;
    let gate = Gate::default();
    fixture.make_ordered().await;
    let runs = listen(&audit, by_key(), describe, gate.handler()).await;
    publish_series(&fixture, 2).await;
    fixture.run_until_idle().await;
    let other = fixture.audit().build().unwrap();
    let other_runs = listen_in_order(&other).await;
    let close = spawn_close(&audit, 10 * SECOND);
    fixture.advance(SECOND).await;
    assert!(other_runs.read().is_empty() && other.health().standby && other.health().is_healthy());
    gate.open();
    assert_shutdown(close.await.unwrap(), 1, 1);
    assert_eq!([runs.read(), other_runs.wait(1).await], [["a0 #1"], ["a1 #1"]]);
}

#[tokio::test]
async fn ordering_needs_an_ordered_consumer() {
    let (fixture, audit) = Fixture::with_audit().await;
    publish_series(&fixture, 1).await;
    assert_error(audit.subscribe(by_key(), ok).await, "set `ordered = true`");
    assert_eq!(fixture.backlog().await, (0, 1));
    fixture.make_ordered().await;
    audit.subscribe(by_key(), ok).await.unwrap();
    fixture.create_consumer().await;
    assert!(!audit.health().is_healthy());
}

#[derive(Default)]
struct History {
    running: BTreeMap<char, u32>,
    max_running: usize,
    /// The number and attempt of each run, by key.
    runs: BTreeMap<char, Vec<(u32, u32)>>,
}

/// A handler that sleeps for a time that depends on the event, and then fails, rejects or succeeds.
async fn run(
    event: ReceivedEvent,
    clock: ManualClock,
    history: Arc<Mutex<History>>,
) -> HandlerResult {
    let (key, number, failures) = event.decode::<Data>()?;
    {
        let mut history = history.lock();
        assert_eq!(history.running.insert(key, number), None, "concurrent runs of one key");
        history.max_running = history.max_running.max(history.running.len());
        history.runs.entry(key).or_default().push((number, event.attempt));
    }
    clock.sleep(number * 151 % 400 * MILLISECOND).await;
    history.lock().running.remove(&key);
    failing(failures, retry())(event).await?;
    if number % 10 == 3 { Err(HandlerError::reject("rejected")) } else { Ok(()) }
}

#[tokio::test]
async fn order_holds_under_random_keys_failures_and_timing() {
    const EVENTS: u32 = 80;
    let mut max_running = 0;
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let without = TRANSPORTS[rng.random_range(0..2)];
        let concurrency = rng.random_range(1..9);
        let fixture = Fixture::new().await;
        fixture.make_ordered().await;
        let policy = RetryPolicy { max_attempts: Some(5), ..RetryPolicy::default() };
        let builder = fixture.fake("audit").without(without).builder();
        let audit = builder.concurrency(concurrency).retry(policy).build().unwrap();
        if rng.random() {
            // Start the consumer, so that early events wait in the SDK for their handler.
            audit.subscribe("mail.lost", ok).await.unwrap();
        }
        let history = Arc::new(Mutex::new(History::default()));
        let mut expected: BTreeMap<char, Vec<(u32, u32)>> = BTreeMap::new();
        let subscribe_at = rng.random_range(0..EVENTS);
        for number in 0..EVENTS {
            if number == subscribe_at {
                let clock = fixture.clock.clone();
                let history = Arc::clone(&history);
                let handler = move |event| run(event, clock.clone(), Arc::clone(&history));
                audit.subscribe(by_key(), handler).await.unwrap();
            }
            let key = rng.random_range('a'..='e');
            let failures: u32 = if rng.random_ratio(1, 4) { rng.random_range(1..7) } else { 0 };
            fixture.publish((key, number, failures)).await;
            let attempts = 1..=(failures + 1).min(5);
            expected.entry(key).or_default().extend(attempts.map(|attempt| (number, attempt)));
            if rng.random_ratio(1, 5) {
                fixture.advance(Duration::from_millis(rng.random_range(0..700))).await;
            }
        }
        fixture.advance(16 * SECOND * EVENTS).await;
        let history = history.lock();
        assert_eq!(history.runs, expected, "seed {seed}");
        assert!(history.max_running <= concurrency, "seed {seed}");
        max_running = max_running.max(history.max_running);
    }
    assert!(max_running > 1, "different keys must run concurrently");
}

#[tokio::test]
async fn handlers_share_their_keys() {
    let fixture = Fixture::new().await;
    fixture.make_ordered().await;
    let audit = fixture.audit().build().unwrap();
    let one_key = |pattern| SubscribeOptions::new(filter(pattern)).ordered_by(|_| "k");
    // The first event holds the key for two handlers.
    for pattern in ["mail.sent", "mail.sent.#"] {
        audit.subscribe(one_key(pattern), failing(1, HandlerError::retry("down"))).await.unwrap();
    }
    let runs = listen(&audit, one_key("mail.lost"), attempt, ok).await;
    fixture.publish(()).await;
    fixture.mail.publish("lost", &()).await.unwrap();
    fixture.advance(SECOND).await;
    assert!(runs.read().is_empty());
    fixture.advance(SECOND).await;
    runs.wait(1).await;
}

#[tokio::test]
async fn event_without_its_key_is_undecodable_but_null_is_a_key() {
    let (fixture, audit) = Fixture::with_audit().await;
    fixture.make_ordered().await;
    let options = SubscribeOptions::new(filter("mail.sent"));
    let runs = listen(&audit, options.ordered_by_pointer("/id".parse().unwrap()), data, ok).await;
    fixture.publish(serde_json::json!({ "order_id": 7 })).await;
    fixture.publish(serde_json::json!({ "id": null })).await;
    assert_eq!(runs.wait(1).await, [r#"{"id":null} #1"#]);
    fixture.expect_dead_letter(DeadLetterReason::Undecodable, 1, "no ordering key at /id").await;
}
