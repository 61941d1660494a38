//! Deduplication and the deduplication store.

use std::collections::{HashMap, HashSet};

use mesh_core::store::{
    DedupKey, DedupStatus, DedupStore, Fingerprint, RunFailure, RunHistory, RunKey, RunOutcome,
    StoreError, StoreErrorKind,
};

use super::log::Log;
use super::*;
use crate::{BuildError, MemoryDedupStore};

const SUCCEEDED: RunOutcome = RunOutcome::Succeeded(Fingerprint::UNKNOWN);
const PROCESSED: DedupStatus = DedupStatus::Processed(Fingerprint::UNKNOWN);

#[tokio::test]
async fn duplicate_waits_for_the_running_copy_and_is_skipped() {
    let (fixture, audit) = Fixture::with_audit().await;
    let gate = Gate::default();
    let id = |event: &ReceivedEvent| event.event.id().to_string();
    let runs = listen(&audit, "mail.sent", id, gate.handler()).await;
    for id in ["e-1", "e-1", "e-2"] {
        fixture.append(fixture.event("mail", id)).await;
    }
    assert_eq!(runs.wait(2).await, ["e-1", "e-2"]);
    gate.open();
    gate.open();
    fixture.append(fixture.event("mail", "e-1")).await;
    assert_eq!((fixture.backlog().await, runs.read().len()), ((0, 0), 2));
}

#[tokio::test]
async fn other_event_with_a_used_id_is_a_conflict_even_if_it_is_replayed() {
    let (fixture, audit) = Fixture::with_audit().await;
    let runs = listen(&audit, "mail.sent", data, ok).await;
    for (cents, dead_letters) in [(500, 0), (500, 0), (250, 1)] {
        let event = OutgoingEvent::new(event_name("sent")).id("order-7".parse().unwrap());
        fixture.mail.publish(event, &cents).await.unwrap();
        assert_eq!(fixture.dead_letters().await, dead_letters);
    }
    fixture.expect_dead_letter(DeadLetterReason::Conflict, 1, "under a new ID").await;
    fixture.replay("order-7", 1).await;
    assert_eq!((fixture.dead_letters().await, runs.read()), (2, vec!["500 #1".to_owned()]));
}

#[tokio::test]
async fn successful_handler_does_not_run_again_while_another_is_retried() {
    let (fixture, audit) = Fixture::with_audit().await;
    let error = HandlerError::retry_after("not yet", RetryPolicy::MAX_DELAY);
    let runs = listen(&audit, "mail.sent", named("a"), ok).await;
    runs.listen(&audit, "mail.*", named("b"), failing(50, error)).await;
    fixture.publish(()).await;
    fixture.advance(49 * RetryPolicy::MAX_DELAY).await;
    assert_eq!((runs.count("a #1"), runs.read().len()), (1, 51));
    fixture.expect_dead_letter(DeadLetterReason::MaxAttempts, 50, "not yet").await;
}

#[tokio::test]
async fn only_skipped_first_deliveries_are_logged_at_most_once_a_minute() {
    let (fixture, audit) = Fixture::with_audit().await;
    let runs = listen(&audit, "mail.sent", attempt, ok).await;
    listen(&audit, "mail.*", attempt, failing(1, retry())).await;
    Log::start_capture();
    let warnings =
        || Log::read().warnings.iter().filter(|it| it.ends_with("mail.sent 7 memory")).count();
    // The first round has only the other handler's retry and the replay.
    for (copies, expected) in [(1, 0), (3, 1), (3, 2)] {
        for _ in 0..copies {
            fixture.append(fixture.event("mail", "7")).await;
        }
        fixture.run_until_idle().await;
        fixture.advance(61 * SECOND).await;
        fixture.replay("7", 1).await;
        fixture.run_until_idle().await;
        assert_eq!((warnings(), runs.read().len()), (expected, 1));
    }
}

#[tokio::test]
async fn store_with_short_window_is_rejected() {
    let fixture = Fixture::new().await;
    let store = |window| MemoryDedupStore::with_limits(Arc::new(fixture.clock.clone()), 10, window);
    let build = |window| fixture.audit().dedup_store(Arc::new(store(window))).build();
    let window = 600 * SECOND;
    let required = 3000 * SECOND;
    assert!(build(required).is_ok());
    assert_eq!(build(window).unwrap_err(), BuildError::DedupWindowTooShort { window, required });
}

fn run_key(id: &str) -> RunKey {
    let key = DedupKey {
        consumer: "n1_audit".parse().unwrap(),
        handler: filter("mail.sent"),
        module: module_name("mail"),
        name: "sent".parse().unwrap(),
        event: EventId::new(id).unwrap(),
    };
    RunKey { key, replay: None }
}

#[tokio::test]
async fn memory_store_evicts_the_oldest_entry_and_expires_entries() {
    let clock = ManualClock::new();
    let store = MemoryDedupStore::with_limits(Arc::new(clock.clone()), 2, SECOND);
    let record = async |id| store.finish(&run_key(id), SUCCEEDED).await.unwrap();
    let is_handled =
        async |id| store.begin(&run_key(id), &RunHistory::default()).await.unwrap() == PROCESSED;
    for id in ["1", "2", "3", "3", "3"] {
        record(id).await;
    }
    assert_eq!((store.len(), is_handled("1").await, is_handled("2").await), (2, false, true));
    clock.advance(SECOND / 2).await;
    record("3").await;
    clock.advance(SECOND / 2).await;
    assert_eq!((is_handled("2").await, is_handled("3").await), (false, true));
    clock.advance(SECOND).await;
    assert!(store.is_empty());

    let unlimited = MemoryDedupStore::with_limits(Arc::new(clock), 2, Duration::MAX);
    unlimited.finish(&run_key("1"), SUCCEEDED).await.unwrap();
    assert_eq!(unlimited.len(), 1);
}

/// A store that outlives its brokers, and whose contents a test can set.
#[derive(Debug, Default)]
struct TestStore(Mutex<Contents>);

#[derive(Debug, Default)]
struct Contents {
    /// `None` for a processed event.
    histories: HashMap<RunKey, Option<RunHistory>>,
    running_elsewhere: HashSet<RunKey>,
    stopping: HashSet<RunKey>,
    full: bool,
    hangs: bool,
    is_shared: bool,
}

#[async_trait::async_trait]
impl DedupStore for TestStore {
    async fn begin(&self, run: &RunKey, expected: &RunHistory) -> Result<DedupStatus, StoreError> {
        if self.0.lock().hangs {
            pending::<()>().await;
        }
        let contents = self.0.lock();
        Ok(match contents.histories.get(run).cloned().unwrap_or(Some(RunHistory::default())) {
            None => PROCESSED,
            Some(_) if contents.running_elsewhere.contains(run) => DedupStatus::Running,
            Some(history) if history == *expected => DedupStatus::Started,
            Some(history) => DedupStatus::Changed(history),
        })
    }

    async fn finish(&self, run: &RunKey, outcome: RunOutcome) -> Result<(), StoreError> {
        let mut contents = self.0.lock();
        if contents.full {
            return Err(StoreError::new(StoreErrorKind::Full, "injected"));
        }
        let history = contents.histories.remove(run).flatten().unwrap_or_default();
        contents.histories.insert(run.clone(), history.after(outcome));
        Ok(())
    }

    async fn mark_stopping(&self, run: &RunKey) -> Result<(), StoreError> {
        self.0.lock().stopping.insert(run.clone());
        Ok(())
    }

    fn window(&self) -> Duration {
        Duration::MAX
    }

    fn is_shared(&self) -> bool {
        self.0.lock().is_shared
    }
}

/// Returns an empty store that does or does not say that it is shared.
pub(super) fn empty_store(is_shared: bool) -> Arc<dyn DedupStore> {
    Arc::new(TestStore(Mutex::new(Contents { is_shared, ..Contents::default() })))
}

/// Returns `audit` on a store with the given contents.
async fn with_store(contents: Contents) -> (Fixture, Broker, Arc<TestStore>, FakeTransport) {
    let fixture = Fixture::new().await;
    let store = Arc::new(TestStore(Mutex::new(contents)));
    let fake = fixture.fake("audit");
    (fixture, fake.builder().dedup_store(store.clone()).build().unwrap(), store, fake)
}

fn interrupted(id: &str, interruptions: u32) -> Contents {
    let history = RunHistory { interruptions, ..RunHistory::default() };
    Contents { histories: [(run_key(id), Some(history))].into(), ..Contents::default() }
}

#[tokio::test]
async fn event_interrupted_twice_runs_alone_after_a_flush() {
    let (fixture, audit, _, fake) = with_store(interrupted("b", 2)).await;
    let gate = Gate::default();
    let describe = |event: &ReceivedEvent| format!("{} {}", event.event.id(), attempt(event));
    let runs = listen(&audit, "mail.sent", describe, gate.handler()).await;
    for id in ["a", "b", "c"] {
        fixture.append(fixture.event("mail", id)).await;
        fixture.run_until_idle().await;
    }
    for started in 1..=3 {
        assert_eq!(runs.read(), ["a #1", "b #1 interrupted", "c #1"][..started]);
        gate.open();
        fixture.run_until_idle().await;
    }
    assert_eq!(fake.calls.read(), ["consume", "ack", "flush", "ack", "ack"]);
}

#[tokio::test]
async fn event_interrupted_twice_does_not_wait_for_a_batch() {
    let (fixture, audit, ..) = with_store(interrupted("b", 2)).await;
    let runs = batches::listen(&audit, "mail.sent", 10, ok).await;
    for id in ["a", "b", "c"] {
        fixture.append(fixture.event("mail", id)).await;
    }
    fixture.run_until_idle().await;
    assert_eq!(runs.read(), ["{} #1 interrupted"]);
    fixture.advance(SECOND).await;
    assert_eq!(runs.read()[1..], ["{} #1, {} #1"]);
}

#[tokio::test]
async fn event_interrupted_three_times_is_dead_lettered_until_replayed() {
    let (fixture, audit, ..) = with_store(interrupted("e-1", 3)).await;
    let runs = listen(&audit, "mail.sent", attempt, ok).await;
    fixture.append(fixture.event("mail", "e-1")).await;
    fixture.expect_dead_letter(DeadLetterReason::Crashed, 1, "died three times").await;
    assert!(runs.read().is_empty());
    fixture.replay("e-1", 1).await;
    assert_eq!(runs.wait(1).await, ["#1"]);
}

#[tokio::test]
async fn later_publish_resets_only_a_final_failure() {
    let (fixture, audit, store, _) = with_store(Contents::default()).await;
    let handler = |event: ReceivedEvent| match event.attempt {
        1 => ready(Err(HandlerError::retry_after("not yet", 10 * SECOND))),
        _ => ready(Err(HandlerError::reject("no"))),
    };
    let runs = listen(&audit, "mail.sent", attempt, handler).await;
    let publish = async |wait: u32| {
        fixture.append(fixture.event("mail", "e-1")).await;
        fixture.advance(wait * SECOND).await;
    };
    // The second publish finds a pending retry, and gets fresh attempts only once that has failed.
    publish(1).await;
    publish(1).await;
    assert_eq!(runs.read(), ["#1"]);
    fixture.advance(30 * SECOND).await;
    assert_eq!(runs.read(), ["#1", "#2", "#1", "#2"]);

    // The third crashes its process during its retry.
    publish(1).await;
    for history in store.0.lock().histories.values_mut().flatten().filter(|it| it.failures == 1) {
        history.interruptions += 3 * u32::from(history.last_failure.as_ref().unwrap().delay_ms > 0);
    }
    fixture.advance(30 * SECOND).await;
    fixture.expect_dead_letter(DeadLetterReason::Crashed, 2, "died three times").await;
    assert_eq!(runs.read().len(), 5);
}

#[tokio::test]
async fn copy_waits_for_the_run_in_another_process() {
    let contents = Contents { running_elsewhere: [run_key("e-1")].into(), ..Contents::default() };
    let (fixture, audit, store, _) = with_store(contents).await;
    let runs = listen(&audit, "mail.sent", attempt, ok).await;
    fixture.append(fixture.event("mail", "e-1")).await;
    fixture.advance(60 * SECOND).await;
    assert_eq!(fixture.backlog().await, (1, 0));
    store.finish(&run_key("e-1"), SUCCEEDED).await.unwrap();
    fixture.advance(SECOND).await;
    assert_eq!((fixture.backlog().await, runs.read().len()), ((0, 0), 0));
}

#[tokio::test]
async fn run_aborted_by_close_is_flagged_but_uses_no_attempt() {
    let fixture = Fixture::new().await;
    let store = Arc::new(TestStore::default());
    let runs = Recorder::default();
    fixture.publish(()).await;
    for restarts in 0..3 {
        let audit = fixture.audit().dedup_store(store.clone()).build().unwrap();
        runs.listen(&audit, "mail.sent", attempt, hang).await;
        runs.wait(restarts + 1).await;
        assert_eq!(audit.health().interrupted_events, u64::from(restarts > 0));
        let close = spawn_close(&audit, SECOND);
        fixture.run_until_idle().await;
        assert_eq!(store.0.lock().stopping.drain().count(), 1, "a kill would now be no crash");
        fixture.advance(SECOND).await;
        assert_shutdown(close.await.unwrap(), 0, 1);
    }
    assert_eq!(runs.read(), ["#1", "#1 interrupted", "#1 interrupted"]);
}

#[tokio::test]
async fn store_outage_holds_the_event_without_using_attempts() {
    let full = Contents { full: true, ..Contents::default() };
    for contents in [full, Contents { hangs: true, ..Contents::default() }] {
        let (fixture, audit, store, _) = with_store(contents).await;
        let runs = listen(&audit, "mail.sent", attempt, ok).await;
        fixture.publish(()).await;
        fixture.advance(3600 * SECOND).await;
        let health = audit.health();
        assert_eq!((health.events_awaiting_store, health.is_healthy()), (1, false));
        *store.0.lock() = Contents::default();
        fixture.advance(20 * SECOND).await;
        assert_eq!((fixture.backlog().await, fixture.dead_letters().await), ((0, 0), 0));
        assert_eq!((runs.read(), audit.health().is_healthy()), (vec!["#1".into()], true));
    }
}

#[tokio::test]
async fn event_revoked_while_the_store_is_slow_does_not_start() {
    let (fixture, audit, store, fake) =
        with_store(Contents { hangs: true, ..Contents::default() }).await;
    let runs = listen(&audit, "mail.sent", attempt, ok).await;
    fixture.publish(()).await;
    fixture.run_until_idle().await;
    fake.faults.lock().revoked = true;
    fixture.retire_consumer().await;
    store.0.lock().hangs = false;
    fixture.advance(20 * SECOND).await;
    assert_eq!((runs.read().len(), fake.calls.count("nak")), (0, 1));
}

#[tokio::test]
async fn retry_is_not_delayed_by_a_clock_that_was_set_back() {
    let (fixture, audit, store, _) = with_store(Contents::default()).await;
    let retry_at = Some(fixture.clock.now().saturating_add(60 * SECOND));
    let failure = RunFailure { error: "not yet".into(), retry_at, delay_ms: 4000 };
    store.finish(&run_key("e-1"), RunOutcome::Failed(failure)).await.unwrap();
    let runs = listen(&audit, "mail.sent", attempt, ok).await;
    fixture.append(fixture.event("mail", "e-1")).await;
    fixture.advance(4 * SECOND).await;
    assert_eq!(runs.read(), ["#2"]);
}

#[tokio::test]
async fn new_consumer_of_a_running_module_handles_events_again() {
    let (fixture, audit, fake) = Fixture::with_fake(&[], 1).await;
    let runs = listen(&audit, "mail.sent", |event| event.consumer.to_string(), ok).await;
    fixture.publish(()).await;
    runs.wait(1).await;
    let replay = |spec: &mut ConsumerSpec| {
        spec.reference = consumer(StreamName::Events, "again");
        spec.deliver_from = mesh_core::topology::DeliverFrom::All;
    };
    fixture.configure(replay).await;
    fake.faults.lock().consumer = "again".parse().ok();
    fixture.retire_consumer().await;
    fixture.advance(SECOND).await;
    assert_eq!(runs.read(), ["n1_audit", "again"]);
}
