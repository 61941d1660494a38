//! Deduplication and the store of handled events.

use std::collections::HashMap;

use mesh_core::store::{Handled, HandledKey, HandledStore, StoreError, StoreErrorKind};

use super::*;
use crate::{BuildError, MemoryHandled};

#[tokio::test]
async fn duplicate_waits_for_the_running_copy_and_is_skipped() {
    let ((fixture, audit), gate) = (Fixture::with_audit().await, Gate::default());
    let id = |event: &ReceivedEvent| event.event.id().to_string();
    let seen = listen(&audit, "mail.sent", id, gate.handler()).await;
    for id in ["e-1", "e-1", "e-2"] {
        fixture.append(fixture.event("mail", id)).await;
    }
    assert_eq!(seen.wait(2).await, ["e-1", "e-2"]);
    gate.open();
    gate.open();
    fixture.append(fixture.event("mail", "e-1")).await;
    assert_eq!((fixture.backlog().await, seen.read().len()), ((0, 0), 2));
}

#[tokio::test]
async fn success_is_remembered_through_another_handlers_longest_delays() {
    let (fixture, audit) = Fixture::with_audit().await;
    let error = HandlerError::retry_after("not yet", RetryPolicy::LONGEST);
    let seen = listen(&audit, "mail.sent", named("a"), ok).await;
    seen.listen(&audit, "mail.*", named("b"), failing(5, error)).await;
    fixture.publish(()).await;
    fixture.advance(4 * RetryPolicy::LONGEST).await;
    assert_eq!(seen.wait(6).await, ["a #1", "b #1", "b #2", "b #3", "b #4", "b #5"]);
    fixture.expect_dead(DeadReason::Terminated, 5, "not yet").await;
}

#[tokio::test]
async fn success_is_remembered_through_another_handlers_slow_run() {
    let (fixture, audit) = Fixture::with_audit().await;
    let clock = fixture.clock.clone();
    let slow = move |_| {
        let clock = clock.clone();
        async move {
            clock.sleep(RetryPolicy::SPAN).await;
            Err(retry())
        }
    };
    let seen = listen(&audit, "mail.sent", named("a"), ok).await;
    seen.listen(&audit, "mail.*", named("b"), slow).await;
    fixture.publish(()).await;
    fixture.advance(RetryPolicy::SPAN + SECOND).await;
    assert_eq!(seen.wait(3).await, ["a #1", "b #1", "b #2"]);
}

#[tokio::test]
async fn store_with_a_short_window_is_refused() {
    let fixture = Fixture::new().await;
    let store = |window| MemoryHandled::with_bounds(Arc::new(fixture.clock.clone()), 10, window);
    let build = |window| fixture.audit().handled(Arc::new(store(window))).build();
    let (window, needed) = (600 * SECOND, RetryPolicy::SPAN);
    assert!(build(needed).is_ok());
    assert_eq!(build(window).unwrap_err(), BuildError::WindowTooShort { window, needed });
}

#[tokio::test]
async fn memory_store_evicts_the_oldest_entry_and_expires_entries() {
    let key = |id: &str| HandledKey {
        consumer: "n1_audit".parse().unwrap(),
        handler: filter("mail.>"),
        module: module_name("mail"),
        event: EventId::new(id).unwrap(),
    };
    let clock = ManualClock::new();
    let store = MemoryHandled::with_bounds(Arc::new(clock.clone()), 2, SECOND);
    let known = async |id| store.begin(&key(id)).await.unwrap() == Handled::Yes;
    for id in ["1", "2", "3", "3", "3"] {
        store.record(key(id)).await.unwrap();
    }
    assert_eq!((store.len(), known("1").await, known("2").await), (2, false, true));
    clock.advance(SECOND / 2).await;
    store.record(key("3")).await.unwrap();
    clock.advance(SECOND / 2).await;
    assert_eq!((known("2").await, known("3").await), (false, true));
    clock.advance(SECOND).await;
    assert!(store.is_empty());

    let unlimited = MemoryHandled::with_bounds(Arc::new(clock), 2, Duration::MAX);
    unlimited.record(key("1")).await.unwrap();
    assert_eq!(unlimited.len(), 1);
}

/// A store that outlives its brokers and tracks runs that have begun.
#[derive(Debug, Default)]
struct DurableStore {
    entries: Mutex<HashMap<HandledKey, Handled>>,
    full: bool,
    hangs: bool,
}

#[async_trait::async_trait]
impl HandledStore for DurableStore {
    async fn begin(&self, key: &HandledKey) -> Result<Handled, StoreError> {
        if self.hangs {
            pending::<()>().await;
        }
        let mut entries = self.entries.lock();
        let found = entries.get(key).copied();
        entries.entry(key.clone()).or_insert(Handled::Interrupted);
        Ok(found.unwrap_or(Handled::No))
    }

    async fn record(&self, key: HandledKey) -> Result<(), StoreError> {
        if self.full {
            return Err(StoreError::new(StoreErrorKind::Full, "injected"));
        }
        self.entries.lock().insert(key, Handled::Yes);
        Ok(())
    }

    async fn forget(&self, key: &HandledKey) -> Result<(), StoreError> {
        self.entries.lock().remove(key);
        Ok(())
    }

    fn window(&self) -> Duration {
        RetryPolicy::SPAN
    }
}

#[tokio::test]
async fn only_an_aborted_run_is_reported_as_interrupted() {
    let (fixture, store) = (Fixture::new().await, Arc::new(DurableStore::default()));
    let [first, second] = [(); 2].map(|()| fixture.audit().handled(store.clone()).build().unwrap());
    let seen = listen(&first, "mail.sent", named("a"), stuck).await;
    fixture.publish(()).await;
    seen.wait(1).await;
    seen.listen(&second, "mail.sent", named("a"), ok).await;
    seen.listen(&second, "mail.*", named("b"), failing(2, retry())).await;
    let close = spawn_close(&first, SECOND);
    fixture.advance(10 * SECOND).await;
    assert_closed(close.await.unwrap(), 0, 1);
    assert_eq!(seen.read(), ["a #1", "a #2 interrupted", "b #2", "b #3"]);
    assert_eq!(second.health().interrupted_events, 1);
}

#[tokio::test]
async fn store_failure_is_retried_and_dead_lettered() {
    let full = DurableStore { full: true, ..DurableStore::default() };
    let hanging = DurableStore { hangs: true, ..DurableStore::default() };
    for (store, error, interrupted) in [(full, "injected", 4), (hanging, "timed out", 0)] {
        let fixture = Fixture::new().await;
        let audit = fixture.audit().handled(Arc::new(store)).build().unwrap();
        audit.subscribe("mail.sent", ok).await.unwrap();
        fixture.publish(()).await;
        fixture.advance(300 * SECOND).await;
        fixture.expect_dead(DeadReason::Terminated, 5, error).await;
        assert_eq!(audit.health().interrupted_events, interrupted);
    }
}
