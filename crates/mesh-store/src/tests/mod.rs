mod dedup;
mod failures;
mod kv;
mod limits;
mod open;
mod torn_writes;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::store::{DedupKey, DedupStatus, DedupStore as _};
use mesh_testkit::clock::ManualClock;
use mesh_testkit::fixtures::{filter, module_name};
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
}

fn key(event: impl std::fmt::Display) -> DedupKey {
    DedupKey {
        consumer: "n1_audit".parse().unwrap(),
        handler: filter("mail.>"),
        module: module_name("mail"),
        event: event.to_string().parse().unwrap(),
    }
}

/// Records `event` as started and then as handled.
async fn handle(store: &Store, event: impl std::fmt::Display) {
    let key = key(event);
    assert_ne!(store.begin(&key).await.unwrap(), DedupStatus::Processed);
    store.record(key).await.unwrap();
}

/// Returns the status of `event` without leaving it marked as started.
async fn status(store: &Store, event: impl std::fmt::Display) -> DedupStatus {
    let key = key(event);
    let status = store.begin(&key).await.unwrap();
    store.forget(&key).await.unwrap();
    status
}

fn read_file(path: &Path) -> Vec<u8> {
    std::fs::read(path).unwrap()
}
