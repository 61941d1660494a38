//! Eviction at the capacity and size limits.

use super::*;

#[tokio::test]
async fn capacity_evicts_and_counts_oldest_entries() {
    let fixture = Fixture::new();
    let store = fixture.open_with_limits(1000 * SECOND, 100).await;
    for number in 0..150 {
        handle(&store, number).await;
    }
    let stats = store.dedup_stats();
    assert_eq!((stats.entries, stats.evicted), (100, 50));
    assert_eq!(status(&store, 149).await, DedupStatus::Processed);
    assert_eq!(status(&store, 51).await, DedupStatus::Processed);
    assert_eq!(status(&store, 49).await, DedupStatus::New);
}

#[tokio::test]
async fn recording_again_refreshes_entry() {
    let fixture = Fixture::new();
    let store = fixture.open_with_limits(1000 * SECOND, 2).await;
    for number in [1, 2] {
        handle(&store, number).await;
    }
    store.record(key(1)).await.unwrap();
    handle(&store, 3).await;
    assert_eq!(status(&store, 1).await, DedupStatus::Processed);
}

#[tokio::test]
async fn max_bytes_evicts_oldest_entries_and_bounds_file_size() {
    let fixture = Fixture::new();
    let max_bytes = 200_000;
    let store = fixture.open_with(StoreOptions { max_bytes, ..StoreOptions::default() }).await;
    let mut evicted = 0;
    for round in 0..4 {
        for number in 0..1500 {
            // Only call `begin`, because `record` would sync to disk every time.
            store.begin(&key(format!("{round}.{number}"))).await.unwrap();
        }
        let stats = store.dedup_stats();
        assert!(stats.entries < 4000, "{stats:?}");
        evicted = stats.evicted;
    }
    assert!(evicted > 2000, "{evicted}");
    assert_eq!(store.begin(&key("3.1499")).await.unwrap(), DedupStatus::Interrupted);
    store.close().await;
    let bytes = std::fs::metadata(fixture.path()).unwrap().len();
    assert!((max_bytes / 2..max_bytes * 5 / 4).contains(&bytes), "{bytes}");
}

#[tokio::test]
async fn lower_capacity_applies_after_reopen() {
    let fixture = Fixture::new();
    let store = fixture.open_with_limits(1000 * SECOND, 500).await;
    for number in 0..500 {
        store.begin(&key(number)).await.unwrap();
    }
    store.close().await;
    let store = fixture.open_with_limits(1000 * SECOND, 100).await;
    for number in 500..510 {
        handle(&store, number).await;
    }
    assert_eq!(store.dedup_stats().entries, 100);
    assert_eq!(status(&store, 509).await, DedupStatus::Processed);
}
