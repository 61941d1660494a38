//! The conformance suite for a durable [`DedupStore`] that several processes share.
//!
//! Implement [`DedupHarness`], and call [`dedup_tests!`](crate::dedup_tests) with its type in a test
//! module. Each case panics if the store breaks the contract.
#![expect(clippy::unwrap_used, clippy::panic, reason = "test assertions")]

use std::io::Read as _;
use std::process::Stdio;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::join_all;
use mesh_core::store::{
    DedupKey, DedupStatus, DedupStore, Fingerprint, RunFailure, RunHistory, RunKey, RunOutcome,
};
use mesh_core::time::Timestamp;
use mesh_testkit::expect::expect_soon;
use mesh_testkit::fixtures::{filter, module_name};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

/// The environment variable that gives a child process the location of the store.
const LOCATION: &str = "MESH_TEST_DEDUP_LOCATION";

/// It uses the sign bit and both halves.
const FINGERPRINT: Fingerprint = Fingerprint::from_bits(-0x0123_4567_89ab_cdef);
/// The outcome of each successful run in the suite.
pub const SUCCEEDED: RunOutcome = RunOutcome::Succeeded(FINGERPRINT);
/// The status after [`SUCCEEDED`], which has the same fingerprint.
pub const PROCESSED: DedupStatus = DedupStatus::Processed(FINGERPRINT);

/// The storage for one case.
#[async_trait]
pub trait DedupHarness: Send + Sync + Sized {
    /// Creates empty storage, which lasts as long as the value.
    async fn create() -> Self;

    /// Returns the path or URL of the storage.
    fn location(&self) -> String;

    /// Opens a store that acts as a process of its own.
    async fn open(location: String) -> Arc<dyn DedupStore>;
}

/// Defines a tokio test for each case of the [deduplication suite](crate::adapter::dedup).
#[macro_export]
macro_rules! dedup_tests {
    ($harness:ty) => {
        $crate::dedup_tests!($harness:
            history_survives_reopen_until_success,
            replay_has_separate_history_and_shares_success,
            every_key_component_is_significant,
            run_of_live_owner_is_not_changed_by_others,
            dropping_cancels_only_own_runs,
            concurrent_owners_start_each_event_once,
            owner_child
        );

        #[tokio::test]
        async fn killed_owner_counts_as_one_interruption() {
            let child = concat!(module_path!(), "::owner_child");
            $crate::adapter::dedup::killed_owner_counts_as_one_interruption::<$harness>(child).await;
        }
    };
    ($harness:ty: $($case:ident),+) => {
        $(#[tokio::test]
        async fn $case() {
            $crate::adapter::dedup::$case::<$harness>().await;
        })+
    };
}

/// Returns the run of a fixed handler for `event`.
#[must_use]
pub fn key(event: impl std::fmt::Display) -> RunKey {
    let key = DedupKey {
        consumer: "n1_audit".parse().unwrap(),
        handler: filter("mail.>"),
        module: module_name("mail"),
        name: "sent".parse().unwrap(),
        event: event.to_string().parse().unwrap(),
    };
    RunKey { key, replay: None }
}

async fn open<H: DedupHarness>(harness: &H) -> Arc<dyn DedupStore> {
    H::open(harness.location()).await
}

async fn begin(store: &Arc<dyn DedupStore>, run: &RunKey) -> DedupStatus {
    store.begin(run, &RunHistory::default()).await.unwrap()
}

/// Returns the status of `event` without starting a run.
pub async fn status(store: &dyn DedupStore, event: u32) -> DedupStatus {
    let impossible = RunHistory { failures: u32::MAX, ..RunHistory::default() };
    store.begin(&key(event), &impossible).await.unwrap()
}

/// Waits until the store has noticed the end of the owner of `event`, and returns its history.
async fn history(store: &dyn DedupStore, event: u32) -> RunHistory {
    let poll = async {
        loop {
            match status(store, event).await {
                DedupStatus::Running => {}
                DedupStatus::Changed(history) => return history,
                other => panic!("unexpected status {other:?}"),
            }
        }
    };
    expect_soon("the run to end", poll).await
}

fn failure() -> RunOutcome {
    let retry_at = Some(Timestamp::from_millis(7));
    RunOutcome::Failed(RunFailure { error: "no such\0account".into(), retry_at, delay_ms: 5 })
}

/// Each outcome is kept, until a success replaces the history.
pub async fn history_survives_reopen_until_success<H: DedupHarness>() {
    let harness = H::create().await;
    let rejected =
        RunOutcome::Failed(RunFailure { error: String::new(), retry_at: None, delay_ms: 0 });
    let mut history = RunHistory::default();
    for outcome in [RunOutcome::Cancelled, failure(), RunOutcome::Cancelled, rejected] {
        let store = open(&harness).await;
        // A run of the same owner is neither running nor interrupted.
        for _ in 0..2 {
            assert_eq!(store.begin(&key(1), &history).await.unwrap(), DedupStatus::Started);
        }
        store.finish(&key(1), outcome.clone()).await.unwrap();
        history = history.after(outcome).unwrap();
        assert_eq!(begin(&store, &key(1)).await, DedupStatus::Changed(history.clone()));
    }
    open(&harness).await.finish(&key(1), SUCCEEDED).await.unwrap();
    let store = open(&harness).await;
    assert_eq!(store.begin(&key(1), &history).await.unwrap(), PROCESSED);
    assert_eq!(status(&*store, 2).await, DedupStatus::Changed(RunHistory::default()));
}

/// A replay has fresh attempts, and its success counts for the event.
pub async fn replay_has_separate_history_and_shares_success<H: DedupHarness>() {
    let harness = H::create().await;
    let store = open(&harness).await;
    let replay = |id| RunKey { replay: Some(id), ..key(1) };
    for run in [key(1), replay(1), replay(2)] {
        assert_eq!(begin(&store, &run).await, DedupStatus::Started);
        store.finish(&run, failure()).await.unwrap();
    }
    store.finish(&replay(3), SUCCEEDED).await.unwrap();
    for run in [key(1), replay(4)] {
        assert_eq!(begin(&store, &run).await, PROCESSED);
    }
}

/// Keys that differ in one field do not affect each other.
pub async fn every_key_component_is_significant<H: DedupHarness>() {
    let harness = H::create().await;
    let store = open(&harness).await;
    store.finish(&key(1), SUCCEEDED).await.unwrap();
    let others = [
        DedupKey { consumer: "n2_audit".parse().unwrap(), ..key(1).key },
        DedupKey { handler: filter("mail.*"), ..key(1).key },
        DedupKey { module: module_name("ledger"), ..key(1).key },
        DedupKey { name: "lost".parse().unwrap(), ..key(1).key },
        // These fields concatenate to the same string as the fields of `key(1)`.
        DedupKey { name: "sen".parse().unwrap(), ..key("t1").key },
        key(2).key,
    ];
    for key in others {
        let run = RunKey { key, replay: None };
        assert_eq!(begin(&store, &run).await, DedupStatus::Started, "{run:?}");
    }
}

/// Only its owner ends a run.
pub async fn run_of_live_owner_is_not_changed_by_others<H: DedupHarness>() {
    let harness = H::create().await;
    let first = open(&harness).await;
    let second = open(&harness).await;
    assert_eq!(begin(&first, &key(1)).await, DedupStatus::Started);
    for outcome in [RunOutcome::Cancelled, failure()] {
        second.finish(&key(1), outcome).await.unwrap();
        assert_eq!(begin(&second, &key(1)).await, DedupStatus::Running);
    }
    assert_eq!(Some(history(&*first, 1).await), RunHistory::default().after(failure()));
    first.finish(&key(1), SUCCEEDED).await.unwrap();
    assert_eq!(begin(&second, &key(1)).await, PROCESSED);
}

/// A store that is dropped does not look like a crash.
pub async fn dropping_cancels_only_own_runs<H: DedupHarness>() {
    let harness = H::create().await;
    let dropped = open(&harness).await;
    let kept = open(&harness).await;
    let observer = open(&harness).await;
    begin(&dropped, &key(1)).await;
    begin(&kept, &key(2)).await;
    drop(dropped);
    let cancelled = RunHistory { cancelled: true, ..RunHistory::default() };
    assert_eq!(history(&*observer, 1).await, cancelled);
    assert_eq!(status(&*observer, 2).await, DedupStatus::Running);
}

/// Of the stores that race for an event, one starts it.
pub async fn concurrent_owners_start_each_event_once<H: DedupHarness>() {
    let harness = H::create().await;
    let stores = join_all((0..4).map(|_| open(&harness))).await;
    let calls = stores.iter().flat_map(|store| {
        (0..300).map(move |event| async move {
            let started = begin(store, &key(event)).await == DedupStatus::Started;
            if started {
                store.finish(&key(event), SUCCEEDED).await.unwrap();
            }
            usize::from(started)
        })
    });
    assert_eq!(join_all(calls).await.into_iter().sum::<usize>(), 300);
    for event in 0..300 {
        assert_eq!(status(&*stores[0], event).await, PROCESSED);
    }
}

/// The process that [`killed_owner_counts_as_one_interruption`] kills. It starts events 1 and 3,
/// fails event 2, marks event 3 as stopping and waits. In a normal test run, it does nothing.
#[expect(clippy::print_stderr, reason = "tells the parent to continue")]
pub async fn owner_child<H: DedupHarness>() {
    let Ok(location) = std::env::var(LOCATION) else { return };
    let store = H::open(location).await;
    for event in [1, 3] {
        let history = history(&*store, event).await;
        assert_eq!(store.begin(&key(event), &history).await.unwrap(), DedupStatus::Started);
    }
    store.mark_stopping(&key(3)).await.unwrap();
    store.finish(&key(2), failure()).await.unwrap();
    eprintln!("started");
    let input = tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new()));
    input.await.unwrap().unwrap();
}

/// A death counts once, however often it is seen, and not at all during a shutdown. `child` is the
/// path of the test that calls [`owner_child`], starting with its crate.
pub async fn killed_owner_counts_as_one_interruption<H: DedupHarness>(child: &str) {
    let harness = H::create().await;
    let stores = [open(&harness).await, open(&harness).await];
    let interrupted = |interruptions| RunHistory { interruptions, ..RunHistory::default() };
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", child.split_once("::").unwrap().1, "--nocapture"]);
    command.env(LOCATION, harness.location());
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    for kills in 1..=2 {
        let mut child = command.spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        assert_eq!(lines.next_line().await.unwrap().unwrap(), "started");
        for event in [1, 3] {
            assert_eq!(begin(&stores[0], &key(event)).await, DedupStatus::Running);
        }
        stores[0].mark_stopping(&key(1)).await.unwrap();
        child.kill().await.unwrap();
        for store in stores.iter().cycle().take(4) {
            assert_eq!(history(&**store, 1).await, interrupted(kills));
        }
    }
    assert_eq!(history(&*stores[0], 2).await.failures, 2);
    assert_eq!(history(&*stores[0], 3).await, RunHistory { cancelled: true, ..interrupted(0) });
    assert_eq!(stores[0].begin(&key(1), &interrupted(2)).await.unwrap(), DedupStatus::Started);
    assert_eq!(status(&*stores[1], 1).await, DedupStatus::Running);
}
