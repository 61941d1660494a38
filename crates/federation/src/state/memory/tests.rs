use std::collections::HashMap;

use mesh_conformance::adapter::kv::{self, StoreHarness, StoreHook, TestStore};
use mesh_conformance::adapter::suite::StartError;
use mesh_core::store::BucketName;
use mesh_testkit::clock::ManualClock;

use super::*;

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
