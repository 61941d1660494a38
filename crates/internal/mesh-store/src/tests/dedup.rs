//! Deduplication within a process and across restarts.

use super::failures::stall_writer;
use super::*;

#[tokio::test]
async fn concurrent_records_are_all_stored() {
    let fixture = Fixture::new();
    let store = fixture.open().await;
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..3000 {
        let store = store.clone();
        tasks.spawn(async move { handle(&store, number).await });
    }
    while let Some(result) = tasks.join_next().await {
        result.unwrap();
    }
    assert_eq!(store.dedup_stats().await.unwrap().entries, 3000);
    store.close().await;
    let store = fixture.open().await;
    for number in 0..3000 {
        assert_eq!(status(&store, number).await, PROCESSED, "{number}");
    }
}

#[tokio::test]
async fn expired_entries_are_deleted() {
    let fixture = Fixture::new();
    let store = fixture.open_with_limits(10 * SECOND, 1000).await;
    for number in 0..100 {
        handle(&store, number).await;
    }
    fixture.clock.advance(9 * SECOND).await;
    assert_eq!(status(&store, 0).await, PROCESSED);
    succeed(&store, 1).await.unwrap();
    fixture.clock.advance(SECOND).await;
    assert_eq!(status(&store, 0).await, unknown());
    assert_eq!(status(&store, 1).await, PROCESSED, "the entry was refreshed");
    // A write to any key triggers the cleanup, at most once a second.
    fixture.clock.advance(SECOND).await;
    handle(&store, "other").await;
    assert_eq!(store.dedup_stats().await.unwrap().entries, 2);
    assert_eq!(store.dedup_stats().await.unwrap().evicted, 0);
}

#[tokio::test]
async fn downtime_counts_towards_expiry() {
    let fixture = Fixture::new();
    let store = fixture.open_with_limits(10 * SECOND, 10).await;
    handle(&store, 1).await;
    store.finish(&key(2), failure()).await.unwrap();
    store.close().await;
    fixture.clock.advance(10 * SECOND).await;
    let store = fixture.open_with_limits(10 * SECOND, 10).await;
    assert_eq!(status(&store, 1).await, unknown());
    assert_eq!(status(&store, 2).await, unknown());
    assert_eq!(store.dedup_stats().await.unwrap().runs, 0);
}

/// A clock whose wall time can be shifted by an offset in milliseconds.
#[derive(Debug)]
struct OffsetClock(ManualClock, std::sync::atomic::AtomicI64);

#[async_trait::async_trait]
impl mesh_core::port::Clock for OffsetClock {
    fn now(&self) -> Timestamp {
        let offset = self.1.load(std::sync::atomic::Ordering::Relaxed);
        Timestamp::from_millis(self.0.now().as_millis() + offset)
    }

    fn monotonic(&self) -> Duration {
        self.0.monotonic()
    }

    async fn sleep(&self, duration: Duration) {
        self.0.sleep(duration).await;
    }
}

#[tokio::test]
async fn wall_clock_jumps_do_not_affect_retention() {
    const YEAR: i64 = 365 * 24 * 3_600_000;
    let fixture = Fixture::new();
    let wall = Arc::new(OffsetClock(fixture.clock.clone(), 0.into()));
    let set_offset = |offset| wall.1.store(offset, std::sync::atomic::Ordering::Relaxed);
    let dedup = DedupLimits { window: 10 * SECOND, capacity: 10 };
    let options = StoreOptions { dedup, ..StoreOptions::default() };
    let open = async || Store::open(fixture.path(), Arc::clone(&wall) as _, options).await.unwrap();

    // Wall-clock jumps have no effect while the store is open.
    let store = open().await;
    handle(&store, 1).await;
    for offset in [-YEAR, YEAR] {
        set_offset(offset);
        fixture.clock.advance(4 * SECOND).await;
        assert_eq!(status(&store, 1).await, PROCESSED);
    }
    fixture.clock.advance(2 * SECOND).await;
    assert_eq!(status(&store, 1).await, unknown());

    // An entry written while the clock was a year ahead expires normally after the clock is
    // corrected.
    store.close().await;
    let store = open().await;
    handle(&store, 2).await;
    store.close().await;
    set_offset(0);
    let store = open().await;
    fixture.clock.advance(9 * SECOND).await;
    assert_eq!(status(&store, 2).await, PROCESSED);
    fixture.clock.advance(SECOND).await;
    assert_eq!(status(&store, 2).await, unknown());
}

#[tokio::test]
async fn begin_sees_earlier_record_in_same_batch() {
    let fixture = Fixture::new();
    let store = fixture.open().await;
    begin(&store, 1).await.unwrap();
    let (stalled, resume) = stall_writer(&store).await;
    // The record must be committed even though its caller is cancelled below.
    let recording = tokio::spawn({
        let store = store.clone();
        async move { succeed(&store, 1).await }
    });
    tokio::task::yield_now().await;
    let others = tokio::spawn({
        let store = store.clone();
        async move { (begin(&store, 1).await, begin(&store, 2).await) }
    });
    tokio::task::yield_now().await;
    recording.abort();
    resume.send(()).unwrap();
    stalled.await.unwrap();
    let (one, two) = others.await.unwrap();
    assert_eq!((one.unwrap(), two.unwrap()), (PROCESSED, DedupStatus::Started));
}
