//! Several owners of one file.

use mesh_conformance::adapter::dedup::DedupHarness;
use mesh_core::store::DedupStore;

use super::*;

#[async_trait::async_trait]
impl DedupHarness for Fixture {
    async fn create() -> Self {
        Self::new()
    }

    fn location(&self) -> String {
        self.path().display().to_string()
    }

    async fn open(path: String) -> Arc<dyn DedupStore> {
        let clock = Arc::new(ManualClock::new());
        Arc::new(Store::open(path, clock, StoreOptions::default()).await.unwrap())
    }
}

mesh_conformance::dedup_tests!(Fixture);

#[tokio::test]
async fn owners_share_totals_and_closing_cancels_runs() {
    let fixture = Fixture::new();
    let closed = fixture.open().await;
    let observer = fixture.open().await;
    handle(&closed, 1).await;
    handle(&observer, 2).await;
    begin(&closed, 3).await.unwrap();
    closed.close().await;
    assert_eq!(status(&observer, 3).await, cancelled());
    let stats = observer.dedup_stats().await.unwrap();
    assert_eq!((stats.entries, stats.runs), (2, 1));
}

#[tokio::test]
async fn owner_with_slower_clock_uses_time_of_last_write() {
    let fixture = Fixture::new();
    let ahead = fixture.open_with_limits(10 * SECOND, 10).await;
    let stopped = Arc::new(ManualClock::new());
    let behind = Store::open(fixture.path(), stopped, StoreOptions::default()).await.unwrap();
    fixture.clock.advance(100 * SECOND).await;
    handle(&ahead, 1).await;
    handle(&behind, 2).await;
    assert_eq!(status(&ahead, 2).await, PROCESSED);
}

#[tokio::test]
async fn opening_removes_only_the_lock_files_of_dead_owners() {
    let fixture = Fixture::new();
    let _live = fixture.open().await;
    let locks = fixture.dir.path().join("store-locks");
    std::fs::write(locks.join("owner-0000000000000001"), "").unwrap();
    let _new = fixture.open().await;
    assert_eq!(std::fs::read_dir(locks).unwrap().count(), 3, "`open` and two owners");
}
