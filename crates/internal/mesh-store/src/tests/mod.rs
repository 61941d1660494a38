mod dedup;
mod failures;
mod kv;
mod limits;
mod open;
mod sharing;
mod torn_writes;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_conformance::adapter::dedup::{PROCESSED, SUCCEEDED, key};
use mesh_core::store::{
    DedupStatus, DedupStore as _, RunFailure, RunHistory, RunOutcome, StoreError,
};
use mesh_core::time::Timestamp;
use mesh_testkit::clock::ManualClock;
use tempfile::TempDir;

use crate::{DedupLimits, Store, StoreOptions};

const SECOND: Duration = Duration::from_secs(1);

/// A temporary directory for the store, and a manual clock.
struct Fixture {
    dir: TempDir,
    clock: ManualClock,
}

impl Fixture {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), clock: ManualClock::new() }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("store")
    }

    async fn open(&self) -> Store {
        self.open_with(StoreOptions::default()).await
    }

    async fn open_with_limits(&self, window: Duration, capacity: u64) -> Store {
        let dedup = DedupLimits { window, capacity };
        self.open_with(StoreOptions { dedup, ..StoreOptions::default() }).await
    }

    async fn open_with(&self, options: StoreOptions) -> Store {
        Store::open(self.path(), Arc::new(self.clock.clone()), options).await.unwrap()
    }

    /// Modifies the database directly.
    fn execute_sql(&self, sql: &str) {
        rusqlite::Connection::open(self.path()).unwrap().execute_batch(sql).unwrap();
    }
}

/// Starts the first run of `event`.
async fn begin(store: &Store, event: impl std::fmt::Display) -> Result<DedupStatus, StoreError> {
    store.begin(&key(event), &RunHistory::default()).await
}

async fn succeed(store: &Store, event: impl std::fmt::Display) -> Result<(), StoreError> {
    store.finish(&key(event), SUCCEEDED).await
}

/// Records `event` as started and then as handled.
async fn handle(store: &Store, event: impl std::fmt::Display) {
    let event = event.to_string();
    assert_eq!(begin(store, &event).await.unwrap(), DedupStatus::Started);
    succeed(store, event).await.unwrap();
}

/// Returns the status of `event` without starting a run.
async fn status(store: &Store, event: impl std::fmt::Display) -> DedupStatus {
    let impossible = RunHistory { failures: u32::MAX, ..RunHistory::default() };
    store.begin(&key(event), &impossible).await.unwrap()
}

/// Waits for the effect of dropping a store, which can take longer than the drop on a slow disk.
async fn wait_for_status(store: &Store, event: u32, expected: &DedupStatus) {
    let poll = async { while status(store, event).await != *expected {} };
    mesh_testkit::expect::expect_soon("the status to change", poll).await;
}

/// The [`status`] of an event without a history.
fn unknown() -> DedupStatus {
    DedupStatus::Changed(RunHistory::default())
}

/// The [`status`] of an event whose only run was cancelled.
fn cancelled() -> DedupStatus {
    DedupStatus::Changed(RunHistory { cancelled: true, ..RunHistory::default() })
}

fn failure() -> RunOutcome {
    let retry_at = Some(Timestamp::from_millis(7));
    RunOutcome::Failed(RunFailure { error: "no such account".into(), retry_at, delay_ms: 0 })
}

fn failed_once() -> RunHistory {
    RunHistory::default().after(failure()).unwrap()
}

fn read_file(path: &Path) -> Vec<u8> {
    std::fs::read(path).unwrap()
}
