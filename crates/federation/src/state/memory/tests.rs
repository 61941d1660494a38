use std::collections::HashMap;

use mesh_core::store::BucketName;
use mesh_testkit::clock::ManualClock;
use mesh_testkit::state::{self, StateBed, StateHarness, StateHook};
use mesh_testkit::suite::StartError;

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

fn key(text: impl AsRef<str>) -> StoreKey {
    StoreKey::new(text).unwrap()
}

async fn put(state: &InMemoryState, name: &str, value: &'static str) -> Result<(), StoreError> {
    put_with_ttl(state, name, value, MINUTE).await
}

async fn put_with_ttl(
    state: &InMemoryState,
    name: &str,
    value: &'static str,
    lifetime: Duration,
) -> Result<(), StoreError> {
    let written = state.write(&key(name), value.into(), lifetime, Expected::Any).await?;
    assert!(matches!(written, Written::Done(_)));
    Ok(())
}

#[tokio::test]
async fn byte_limit_applies_and_expiry_frees_capacity() {
    let clock = ManualClock::new();
    let limits = StateLimits { bytes: 10, ..StateLimits::default() };
    let state = InMemoryState::new(Arc::new(clock.clone()), limits);
    put(&state, "a", "12345678").await.unwrap();
    let full = put(&state, "b", "1").await.unwrap_err();
    assert_eq!((full.kind(), full.may_retry()), (StoreErrorKind::Full, true));
    assert_eq!(put(&state, "a", "1234567890").await.unwrap_err().kind(), StoreErrorKind::Full);
    put(&state, "a", "123456789").await.unwrap();
    put(&state, "a", "1").await.unwrap();
    put(&state, "b", "1").await.unwrap();
    assert_eq!(state.usage(), MemoryUsage { entries: 2, bytes: 4 });
    clock.advance(MINUTE).await;
    assert_eq!(state.usage().entries, 2);
    assert_eq!(state.reclaim(), 2);
    assert_eq!(state.usage(), MemoryUsage { entries: 0, bytes: 0 });
}

#[tokio::test]
async fn expiry_is_exact_and_does_not_overflow() {
    let clock = ManualClock::new();
    let state = InMemoryState::new(Arc::new(clock.clone()), StateLimits::default());
    put(&state, "a", "1").await.unwrap();
    put_with_ttl(&state, "b", "1", Duration::MAX).await.unwrap();
    clock.advance(MINUTE - Duration::from_nanos(1)).await;
    assert!(state.read(&key("a")).await.unwrap().is_some());
    clock.advance(Duration::from_nanos(1)).await;
    assert_eq!(state.read(&key("a")).await.unwrap(), None);
    clock.advance(MINUTE * 1_000_000).await;
    assert!(state.read(&key("b")).await.unwrap().is_some());
}

#[tokio::test]
async fn watch_ends_when_store_is_dropped() {
    let clock = ManualClock::new();
    let state = InMemoryState::new(Arc::new(clock.clone()), StateLimits::default());
    put(&state, "a", "1").await.unwrap();
    let mut changes = state.watch().await.unwrap();
    changes.next().await.unwrap().unwrap();
    changes.next().await.unwrap().unwrap();
    let reading = tokio::spawn(async move { changes.next().await });
    clock.sleepers(1).await;
    drop(state);
    let end = reading.await.unwrap().unwrap().unwrap_err();
    assert_eq!(end.to_string(), "store: unavailable (the bucket was dropped)");
    assert_eq!(clock.asleep(), 0);
}

struct InMemory;

#[derive(Default)]
struct Bed {
    clock: ManualClock,
    buckets: Mutex<HashMap<BucketName, InMemoryState>>,
}

const SMALL: StateLimits = StateLimits { entries: 5, bytes: 4096, value: 1024, backlog: 64 };

#[async_trait]
impl StateHarness for InMemory {
    async fn start(&self) -> Result<Arc<dyn StateBed>, StartError> {
        Ok(Arc::new(Bed::default()))
    }

    fn offers(&self, hook: StateHook) -> bool {
        matches!(hook, StateHook::Small | StateHook::Backlog)
    }

    fn lifetime(&self) -> Duration {
        Duration::from_secs(60)
    }
}

impl Bed {
    fn bucket(&self, name: &BucketName, limits: StateLimits) -> Arc<dyn KeyValue> {
        let mut buckets = self.buckets.lock();
        let made = || InMemoryState::new(Arc::new(self.clock.clone()), limits);
        Arc::new(buckets.entry(name.clone()).or_insert_with(made).clone())
    }
}

#[async_trait]
impl StateBed for Bed {
    async fn open(&self, bucket: &BucketName) -> Result<Arc<dyn KeyValue>, StartError> {
        Ok(self.bucket(bucket, StateLimits { backlog: 64, ..StateLimits::default() }))
    }

    async fn open_small(&self, bucket: &BucketName) -> Result<Arc<dyn KeyValue>, StartError> {
        Ok(self.bucket(bucket, SMALL))
    }

    async fn pass(&self, span: Duration) {
        self.clock.advance(span).await;
    }

    fn backlog(&self) -> usize {
        64
    }
}

#[tokio::test]
async fn passes_key_value_conformance_suite() {
    let report = state::run(&InMemory).await;
    report.assert();
    assert_eq!(report.summary(), "23 passed, 0 refused as undeclared, 2 skipped, 0 failed");
}
