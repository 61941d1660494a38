//! Disk failures, cancellation and closing.

use futures_util::FutureExt as _;
use mesh_core::port::Clock as _;
use mesh_core::store::StoreErrorKind;
use mesh_testkit::expect::expect_soon;
use tokio::sync::oneshot;

use super::*;
use crate::key::Digest;
use crate::options::Durability;

impl Store {
    /// Limits the number of database pages and returns the effective limit.
    pub(super) async fn set_max_pages(&self, max: i64) -> i64 {
        let limit = move |tables: &mut crate::writer::Tables<'_>| {
            tables.db.pragma_update_and_check(None, "max_page_count", max, |row| row.get(0))
        };
        self.writer().execute(Durability::ProcessCrash, Digest::default(), limit).await.unwrap()
    }
}

#[tokio::test]
async fn full_disk_fails_call_without_losing_entries() {
    let fixture = Fixture::new();
    let store = fixture.open().await;
    handle(&store, "first").await;
    // At the page limit, SQLite reports the same error as for a full disk.
    let pages = store.set_max_pages(1).await;
    let mut started = Vec::new();
    let full = loop {
        let event = format!("more {}", started.len());
        match begin(&store, &event).await {
            Ok(status) => assert_eq!(status, DedupStatus::Started),
            Err(error) => break error,
        }
        started.push(event);
    };
    assert_eq!(full.kind(), StoreErrorKind::Full, "{full}");
    assert!(full.is_retryable());
    assert_eq!(begin(&store, "first").await.unwrap(), PROCESSED, "reads still work");
    assert_eq!(store.dedup_stats().await.unwrap().runs, started.len() as u64);

    store.set_max_pages(pages + 1000).await;
    handle(&store, format!("more {}", started.len())).await;
    let other = fixture.open().await;
    for event in started {
        assert_eq!(status(&other, event).await, DedupStatus::Running);
    }
}

#[tokio::test]
async fn failed_batch_rolls_back_entries_and_counters() {
    let fixture = Fixture::new();
    let store = fixture.open().await;
    handle(&store, "first").await;
    let pages = store.set_max_pages(1).await;
    let (stalled, resume) = stall_writer(&store).await;
    let tasks = (0..200).map(|number| {
        let store = store.clone();
        tokio::spawn(async move { begin(&store, number).await })
    });
    let tasks: Vec<_> = tasks.collect();
    for _ in 0..tasks.len() {
        // Let every task queue its call.
        tokio::task::yield_now().await;
    }
    resume.send(()).unwrap();
    assert!(!stalled.await.unwrap(), "the calls join the stalled transaction, which fails");
    for call in tasks {
        assert_eq!(call.await.unwrap().unwrap_err().kind(), StoreErrorKind::Full);
    }
    // The failed transaction has released the write lock.
    assert_eq!(fixture.open().await.dedup_stats().await.unwrap().runs, 0);
    store.set_max_pages(pages + 1000).await;
    for number in 0..200 {
        assert_eq!(begin(&store, number).await.unwrap(), DedupStatus::Started, "{number}");
    }
    assert_eq!(store.dedup_stats().await.unwrap().runs, 200);
}

/// A command sent while the receiver is being dropped could stay queued and never get a reply.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_concurrent_with_close_completes_or_fails() {
    for _ in 0..50 {
        let fixture = Fixture::new();
        let store = fixture.open().await;
        let tasks = (0..4).map(|task| {
            let store = store.clone();
            tokio::spawn(async move {
                for number in 0.. {
                    if let Err(error) = begin(&store, format!("{task} {number}")).await {
                        return error.kind();
                    }
                }
                unreachable!("the store was never closed")
            })
        });
        let tasks: Vec<_> = tasks.collect();
        tokio::task::yield_now().await;
        tokio::join!(store.close(), store.close());
        for call in tasks {
            let result = expect_soon("the call to finish", call).await;
            assert_eq!(result.unwrap(), StoreErrorKind::Unavailable);
        }
    }
}

#[tokio::test]
async fn call_after_close_is_unavailable() {
    let fixture = Fixture::new();
    let store = fixture.open().await;
    let clone = store.clone();
    store.close().await;
    clone.close().await;
    let error = succeed(&clone, 1).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable, "{error}");
}

#[tokio::test]
async fn cancelled_record_is_committed_after_store_is_dropped() {
    let fixture = Fixture::new();
    let store = fixture.open().await;
    let (stalled, resume) = stall_writer(&store).await;
    let recording = tokio::spawn({
        let store = store.clone();
        async move { succeed(&store, 1).await }
    });
    tokio::task::yield_now().await;
    for task in [recording.abort_handle(), stalled.abort_handle()] {
        task.abort();
    }
    assert!(
        recording.await.unwrap_err().is_cancelled() && stalled.await.unwrap_err().is_cancelled()
    );
    resume.send(()).unwrap();
    drop(store);
    wait_for_status(&fixture.open().await, 1, &PROCESSED).await;
}

#[tokio::test]
async fn abandoned_calls_run_in_order() {
    let fixture = Fixture::new();
    let store = fixture.open().await;
    let (stalled, resume) = stall_writer(&store).await;
    for (event, outcome) in [(1, RunOutcome::Cancelled), (2, failure())] {
        assert!(begin(&store, event).now_or_never().is_none());
        assert!(store.finish(&key(event), outcome).now_or_never().is_none());
    }
    resume.send(()).unwrap();
    stalled.await.unwrap();
    assert_eq!(status(&store, 1).await, cancelled());
    assert_eq!(status(&store, 2).await, DedupStatus::Changed(failed_once()));
}

#[tokio::test]
async fn call_during_transaction_keeps_its_durability_and_sees_current_time() {
    let fixture = Fixture::new();
    let store = fixture.open().await;
    // 1 is `normal` and 2 is `full`.
    for (durability, synchronous) in [(Durability::ProcessCrash, 1), (Durability::PowerLoss, 2)] {
        let (_stalled, resume) = stall_writer(&store).await;
        fixture.clock.advance(SECOND).await;
        let call = store.writer().execute(durability, Digest::default(), |tables| {
            let mode = tables.db.pragma_query_value(None, "synchronous", |row| row.get(0))?;
            Ok((mode, tables.now, tables.dedup.now()))
        });
        let (seen, ()) = tokio::join!(biased; call, async { resume.send(()).unwrap() });
        let now = fixture.clock.now().as_millis();
        assert_eq!(seen.unwrap(), (synchronous, now, now));
    }
}

/// Blocks the writer thread until a message is sent on the returned channel. The task returns
/// whether the blocked transaction was committed.
pub(super) async fn stall_writer(
    store: &Store,
) -> (tokio::task::JoinHandle<bool>, std::sync::mpsc::Sender<()>) {
    let (resume, resumed) = std::sync::mpsc::channel();
    let (started_tx, started_rx) = oneshot::channel();
    let store = store.clone();
    let mut started_tx = Some(started_tx);
    let stalled = tokio::spawn(async move {
        let block = move |_: &mut crate::writer::Tables<'_>| {
            started_tx.take().unwrap().send(()).unwrap();
            resumed.recv().unwrap();
            Ok(())
        };
        store.writer().execute(Durability::ProcessCrash, Digest::default(), block).await.is_ok()
    });
    started_rx.await.unwrap();
    (stalled, resume)
}
