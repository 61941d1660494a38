//! Deduplication and the deduplication store.

use std::collections::HashMap;

use mesh_core::store::{DedupKey, DedupStatus, DedupStore, StoreError, StoreErrorKind};

use super::*;
use crate::{BuildError, MemoryDedupStore};

#[tokio::test]
async fn duplicate_waits_for_the_running_copy_and_is_skipped() {
    let ((fixture, audit), gate) = (Fixture::with_audit().await, Gate::default());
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
async fn dedup_entry_outlasts_other_handlers_max_delays() {
    let (fixture, audit) = Fixture::with_audit().await;
    let error = HandlerError::retry_after("not yet", RetryPolicy::MAX_DELAY);
    let runs = listen(&audit, "mail.sent", named("a"), ok).await;
    runs.listen(&audit, "mail.*", named("b"), failing(5, error)).await;
    fixture.publish(()).await;
    fixture.advance(4 * RetryPolicy::MAX_DELAY).await;
    assert_eq!(runs.wait(6).await, ["a #1", "b #1", "b #2", "b #3", "b #4", "b #5"]);
    fixture.expect_dead_letter(DeadLetterReason::Terminated, 5, "not yet").await;
}

#[tokio::test]
async fn dedup_entry_outlasts_other_handlers_slow_run() {
    let (fixture, audit) = Fixture::with_audit().await;
    let clock = fixture.clock.clone();
    let slow = move |_| {
        let clock = clock.clone();
        async move {
            clock.sleep(RetryPolicy::MAX_RETRY_WINDOW).await;
            Err(retry())
        }
    };
    let runs = listen(&audit, "mail.sent", named("a"), ok).await;
    runs.listen(&audit, "mail.*", named("b"), slow).await;
    fixture.publish(()).await;
    fixture.advance(RetryPolicy::MAX_RETRY_WINDOW + SECOND).await;
    assert_eq!(runs.wait(3).await, ["a #1", "b #1", "b #2"]);
}

#[tokio::test]
async fn store_with_short_window_is_rejected() {
    let fixture = Fixture::new().await;
    let store = |window| MemoryDedupStore::with_limits(Arc::new(fixture.clock.clone()), 10, window);
    let build = |window| fixture.audit().dedup_store(Arc::new(store(window))).build();
    let (window, required) = (600 * SECOND, RetryPolicy::MAX_RETRY_WINDOW);
    assert!(build(required).is_ok());
    assert_eq!(build(window).unwrap_err(), BuildError::DedupWindowTooShort { window, required });
}

#[tokio::test]
async fn memory_store_evicts_the_oldest_entry_and_expires_entries() {
    let key = |id: &str| DedupKey {
        consumer: "n1_audit".parse().unwrap(),
        handler: filter("mail.>"),
        module: module_name("mail"),
        event: EventId::new(id).unwrap(),
    };
    let clock = ManualClock::new();
    let store = MemoryDedupStore::with_limits(Arc::new(clock.clone()), 2, SECOND);
    let is_handled = async |id| store.begin(&key(id)).await.unwrap() == DedupStatus::Processed;
    for id in ["1", "2", "3", "3", "3"] {
        store.record(key(id)).await.unwrap();
    }
    assert_eq!((store.len(), is_handled("1").await, is_handled("2").await), (2, false, true));
    clock.advance(SECOND / 2).await;
    store.record(key("3")).await.unwrap();
    clock.advance(SECOND / 2).await;
    assert_eq!((is_handled("2").await, is_handled("3").await), (false, true));
    clock.advance(SECOND).await;
    assert!(store.is_empty());

    let unlimited = MemoryDedupStore::with_limits(Arc::new(clock), 2, Duration::MAX);
    unlimited.record(key("1")).await.unwrap();
    assert_eq!(unlimited.len(), 1);
}

/// A store that outlives its brokers and tracks runs that have begun.
#[derive(Debug, Default)]
struct DurableStore {
    entries: Mutex<HashMap<DedupKey, DedupStatus>>,
    full: bool,
    hangs: bool,
}

#[async_trait::async_trait]
impl DedupStore for DurableStore {
    async fn begin(&self, key: &DedupKey) -> Result<DedupStatus, StoreError> {
        if self.hangs {
            pending::<()>().await;
        }
        let mut entries = self.entries.lock();
        let found = entries.get(key).copied();
        entries.entry(key.clone()).or_insert(DedupStatus::Interrupted);
        Ok(found.unwrap_or(DedupStatus::New))
    }

    async fn record(&self, key: DedupKey) -> Result<(), StoreError> {
        if self.full {
            return Err(StoreError::new(StoreErrorKind::Full, "injected"));
        }
        self.entries.lock().insert(key, DedupStatus::Processed);
        Ok(())
    }

    async fn forget(&self, key: &DedupKey) -> Result<(), StoreError> {
        self.entries.lock().remove(key);
        Ok(())
    }

    fn window(&self) -> Duration {
        RetryPolicy::MAX_RETRY_WINDOW
    }
}

#[tokio::test]
async fn only_an_aborted_run_is_reported_as_interrupted() {
    let (fixture, store) = (Fixture::new().await, Arc::new(DurableStore::default()));
    let [first, second] =
        [(); 2].map(|()| fixture.audit().dedup_store(store.clone()).build().unwrap());
    let runs = listen(&first, "mail.sent", named("a"), hang).await;
    fixture.publish(()).await;
    runs.wait(1).await;
    runs.listen(&second, "mail.sent", named("a"), ok).await;
    runs.listen(&second, "mail.*", named("b"), failing(2, retry())).await;
    let close = spawn_close(&first, SECOND);
    fixture.advance(10 * SECOND).await;
    assert_shutdown(close.await.unwrap(), 0, 1);
    assert_eq!(runs.read(), ["a #1", "a #2 interrupted", "b #2", "b #3"]);
    assert_eq!(second.health().interrupted_events, 1);
}

#[tokio::test]
async fn store_failure_is_retried_and_dead_lettered() {
    let full = DurableStore { full: true, ..DurableStore::default() };
    let hanging = DurableStore { hangs: true, ..DurableStore::default() };
    for (store, error, interrupted) in [(full, "injected", 4), (hanging, "timed out", 0)] {
        let fixture = Fixture::new().await;
        let audit = fixture.audit().dedup_store(Arc::new(store)).build().unwrap();
        audit.subscribe("mail.sent", ok).await.unwrap();
        fixture.publish(()).await;
        fixture.advance(300 * SECOND).await;
        fixture.expect_dead_letter(DeadLetterReason::Terminated, 5, error).await;
        assert_eq!(audit.health().interrupted_events, interrupted);
    }
}
