use std::collections::HashMap;

use mesh_conformance::adapter::kv::{self, StoreHarness, StoreHook, TestStore};
use mesh_conformance::adapter::suite::StartError;
use mesh_core::store::BucketName;
use mesh_testkit::clock::ManualClock;

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

fn key(text: impl AsRef<str>) -> StoreKey {
    StoreKey::new(text).unwrap()
}

async fn put(store: &MemoryKv, name: &str, value: &'static str) -> Result<(), StoreError> {
    put_with_ttl(store, name, value, MINUTE).await
}

async fn put_with_ttl(
    store: &MemoryKv,
    name: &str,
    value: &'static str,
    lifetime: Duration,
) -> Result<(), StoreError> {
    let written = store.write(&key(name), value.into(), lifetime, Precondition::Any).await?;
    assert!(matches!(written, WriteOutcome::Done(_)));
    Ok(())
}

#[tokio::test]
async fn byte_limit_applies_and_expiry_frees_capacity() {
    let clock = ManualClock::new();
    let limits = MemoryKvLimits { bytes: 10, ..MemoryKvLimits::default() };
    let store = MemoryKv::new(Arc::new(clock.clone()), limits);
    put(&store, "a", "12345678").await.unwrap();
    let full = put(&store, "b", "1").await.unwrap_err();
    assert_eq!((full.kind(), full.is_retryable()), (StoreErrorKind::Full, true));
    assert_eq!(put(&store, "a", "1234567890").await.unwrap_err().kind(), StoreErrorKind::Full);
    put(&store, "a", "123456789").await.unwrap();
    put(&store, "a", "1").await.unwrap();
    put(&store, "b", "1").await.unwrap();
    assert_eq!(store.usage(), MemoryUsage { entries: 2, bytes: 4 });
    clock.advance(MINUTE).await;
    assert_eq!(store.usage().entries, 2);
    assert_eq!(store.reclaim(), 2);
    assert_eq!(store.usage(), MemoryUsage { entries: 0, bytes: 0 });
}

#[tokio::test]
async fn expiry_is_exact_and_does_not_overflow() {
    let clock = ManualClock::new();
    let store = MemoryKv::new(Arc::new(clock.clone()), MemoryKvLimits::default());
    put(&store, "a", "1").await.unwrap();
    put_with_ttl(&store, "b", "1", Duration::MAX).await.unwrap();
    clock.advance(MINUTE - Duration::from_nanos(1)).await;
    assert!(store.read(&key("a")).await.unwrap().is_some());
    clock.advance(Duration::from_nanos(1)).await;
    assert_eq!(store.read(&key("a")).await.unwrap(), None);
    clock.advance(MINUTE * 1_000_000).await;
    assert!(store.read(&key("b")).await.unwrap().is_some());
}

#[tokio::test]
async fn watch_ends_when_store_is_dropped() {
    let clock = ManualClock::new();
    let store = MemoryKv::new(Arc::new(clock.clone()), MemoryKvLimits::default());
    put(&store, "a", "1").await.unwrap();
    let mut changes = store.watch().await.unwrap();
    changes.next().await.unwrap().unwrap();
    changes.next().await.unwrap().unwrap();
    let watcher = tokio::spawn(async move { changes.next().await });
    clock.wait_for_timers(1).await;
    drop(store);
    let end = watcher.await.unwrap().unwrap().unwrap_err();
    assert_eq!(end.to_string(), "store: unavailable (the bucket was dropped)");
    assert_eq!(clock.pending_timers(), 0);
}

struct MemoryHarness;

#[derive(Default)]
struct MemoryBackend {
    clock: ManualClock,
    buckets: Mutex<HashMap<BucketName, MemoryKv>>,
}

const SMALL: MemoryKvLimits = MemoryKvLimits { entries: 5, bytes: 4096, value: 1024, backlog: 64 };

#[async_trait]
impl StoreHarness for MemoryHarness {
    async fn start(&self) -> Result<Arc<dyn TestStore>, StartError> {
        Ok(Arc::new(MemoryBackend::default()))
    }

    fn supports(&self, hook: StoreHook) -> bool {
        matches!(hook, StoreHook::SmallBucket | StoreHook::WatchCapacity)
    }

    fn ttl(&self) -> Duration {
        Duration::from_secs(60)
    }
}

impl MemoryBackend {
    fn bucket(&self, name: &BucketName, limits: MemoryKvLimits) -> Arc<dyn KeyValue> {
        let mut buckets = self.buckets.lock();
        let create = || MemoryKv::new(Arc::new(self.clock.clone()), limits);
        Arc::new(buckets.entry(name.clone()).or_insert_with(create).clone())
    }
}

#[async_trait]
impl TestStore for MemoryBackend {
    async fn open(&self, bucket: &BucketName) -> Result<Arc<dyn KeyValue>, StartError> {
        Ok(self.bucket(bucket, MemoryKvLimits { backlog: 64, ..MemoryKvLimits::default() }))
    }

    async fn open_small(&self, bucket: &BucketName) -> Result<Arc<dyn KeyValue>, StartError> {
        Ok(self.bucket(bucket, SMALL))
    }

    async fn advance_time(&self, duration: Duration) {
        self.clock.advance(duration).await;
    }

    fn watch_capacity(&self) -> usize {
        64
    }
}

#[tokio::test]
async fn passes_key_value_conformance_suite() {
    let report = kv::run(&MemoryHarness).await;
    report.assert_passed();
    assert_eq!(report.summary(), "23 passed, 0 unsupported, 2 skipped, 0 failed");
}
