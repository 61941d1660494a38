//! Eviction at the capacity and size limits.

use super::*;

/// Returns the statistics after the next eviction, which runs at the start of a transaction.
async fn after_eviction(fixture: &Fixture, store: &Store) -> crate::DedupStats {
    fixture.clock.advance(SECOND).await;
    store.dedup_stats().await.unwrap()
}

#[tokio::test]
async fn capacity_evicts_and_counts_oldest_entries() {
    let fixture = Fixture::new();
    let store = fixture.open_with_limits(1000 * SECOND, 100).await;
    store.finish(&key("failing"), failure()).await.unwrap();
    for number in 0..150 {
        handle(&store, number).await;
    }
    let stats = after_eviction(&fixture, &store).await;
    assert_eq!((stats.entries, stats.evicted), (100, 50));
    assert_eq!(status(&store, 149).await, PROCESSED);
    assert_eq!(status(&store, 51).await, PROCESSED);
    assert_eq!(status(&store, 49).await, unknown());
    assert_eq!(status(&store, "failing").await, DedupStatus::Changed(failed_once()));

    for number in 150..250 {
        store.finish(&key(number), failure()).await.unwrap();
    }
    let stats = after_eviction(&fixture, &store).await;
    assert_eq!((stats.entries, stats.runs, stats.evicted), (100, 100, 51));
    assert_eq!(status(&store, "failing").await, unknown());
}

#[tokio::test]
async fn successes_do_not_evict_a_running_handler() {
    let fixture = Fixture::new();
    let store = fixture.open_with_limits(1000 * SECOND, 2).await;
    let slow = "019b76da-a801-7000-8000-000000000002";
    begin(&store, slow).await.unwrap();
    for number in 0..5 {
        handle(&store, number).await;
    }
    let stats = after_eviction(&fixture, &store).await;
    assert_eq!((stats.entries, stats.runs, stats.evicted), (2, 1, 3));
    assert_eq!(status(&fixture.open().await, slow).await, DedupStatus::Running);
}

#[tokio::test]
async fn recording_again_refreshes_entry() {
    let fixture = Fixture::new();
    let store = fixture.open_with_limits(1000 * SECOND, 2).await;
    for number in [1, 2] {
        handle(&store, number).await;
    }
    succeed(&store, 1).await.unwrap();
    handle(&store, 3).await;
    assert_eq!(after_eviction(&fixture, &store).await.evicted, 1);
    assert_eq!(status(&store, 1).await, PROCESSED);
}

#[tokio::test]
async fn max_bytes_evicts_oldest_entries_and_bounds_file_size() {
    let fixture = Fixture::new();
    let max_bytes = 200_000;
    let store = fixture.open_with(StoreOptions { max_bytes, ..StoreOptions::default() }).await;
    store.finish(&key("failing"), failure()).await.unwrap();
    for round in 0..60 {
        let calls = (0..100).map(|number| succeed(&store, round * 100 + number));
        futures_util::future::try_join_all(calls).await.unwrap();
        after_eviction(&fixture, &store).await;
    }
    let stats = store.dedup_stats().await.unwrap();
    assert!(stats.entries < 4000 && stats.entries + stats.evicted == 6000, "{stats:?}");
    assert_eq!(status(&store, 5999).await, PROCESSED);
    assert_eq!(status(&store, "failing").await, DedupStatus::Changed(failed_once()));

    // Unfinished runs are evicted only when no success remains.
    for number in 6000..12_000 {
        begin(&store, number).await.unwrap();
        if number % 100 == 0 {
            after_eviction(&fixture, &store).await;
        }
    }
    assert_eq!(store.dedup_stats().await.unwrap().entries, 0);
    store.close().await;
    let bytes = std::fs::metadata(fixture.path()).unwrap().len();
    assert!((max_bytes / 2..max_bytes * 5 / 4).contains(&bytes), "{bytes}");
}

#[tokio::test]
async fn lower_capacity_applies_after_reopen() {
    let fixture = Fixture::new();
    let store = fixture.open_with_limits(1000 * SECOND, 500).await;
    futures_util::future::join_all((0..500).map(|number| handle(&store, number))).await;
    store.close().await;
    let store = fixture.open_with_limits(1000 * SECOND, 100).await;
    for number in 500..510 {
        handle(&store, number).await;
        fixture.clock.advance(SECOND).await;
    }
    assert_eq!(after_eviction(&fixture, &store).await.entries, 100);
    assert_eq!(status(&store, 509).await, PROCESSED);
}
