use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::port::Clock;
use mesh_core::store::{BucketName, DedupKey, DedupStatus, DedupStore, StoreError};

use crate::error::OpenError;
use crate::key::digest;
use crate::kv::{BucketOptions, StoreBucket};
use crate::options::StoreOptions;
use crate::writer::{Durability, Writer};

/// A SQLite file with deduplication entries and key-value buckets. Only one process can open it at
/// a time. Clones share the file, so several brokers can use one store.
///
/// A dedicated thread performs all I/O and batches concurrent calls into one transaction, so calls
/// never block the runtime. Its queue holds 1,024 calls, and further callers wait for capacity.
///
/// When the last handle is dropped, the thread completes the queued calls and closes the file. Use
/// [`close`](Self::close) to wait for that.
#[derive(Clone)]
pub struct Store {
    path: Arc<PathBuf>,
    writer: Writer,
    clock: Arc<dyn Clock>,
    window: Duration,
}

/// Statistics of the deduplication table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DedupStats {
    /// The number of entries, including expired entries that have not been deleted yet.
    pub entries: u64,
    /// The number of entries evicted before their expiry since the store was opened.
    pub evicted: u64,
}

impl Store {
    /// Opens the store at `path`, creating the file with mode 0600 if it does not exist.
    ///
    /// The parent directory must exist and must be on a local disk, because file locks are
    /// unreliable on network file systems.
    ///
    /// # Errors
    /// Returns an [`OpenError`] that names the file. An existing file is left unchanged.
    pub async fn open(
        path: impl AsRef<Path>,
        clock: Arc<dyn Clock>,
        options: StoreOptions,
    ) -> Result<Self, OpenError> {
        let path = path.as_ref();
        let writer = Writer::start(path, Arc::clone(&clock), options).await?;
        Ok(Self { path: Arc::new(path.to_owned()), writer, clock, window: options.dedup.window })
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns statistics of the deduplication table.
    #[must_use]
    pub fn dedup_stats(&self) -> DedupStats {
        let counters = self.writer.counters();
        DedupStats {
            entries: counters.rows.load(Ordering::Relaxed).unsigned_abs(),
            evicted: counters.evicted.load(Ordering::Relaxed).unsigned_abs(),
        }
    }

    /// Opens a key-value bucket in this file. A gateway uses buckets for its leases, its sessions
    /// and the envelope IDs with which it detects replays. A bucket does not need to be created
    /// first.
    ///
    /// Opening a bucket again replaces the entry and byte limits for all of its handles, but
    /// `watch_backlog` keeps the value from the first time.
    ///
    /// # Errors
    /// Returns a [`StoreError`] if the file cannot be read or the store is closed.
    pub async fn key_value(
        &self,
        bucket: &BucketName,
        options: BucketOptions,
    ) -> Result<StoreBucket, StoreError> {
        let (writer, clock) = (self.writer.clone(), Arc::clone(&self.clock));
        StoreBucket::open(writer, clock, bucket.clone(), options).await
    }

    #[cfg(test)]
    pub(crate) fn writer(&self) -> &Writer {
        &self.writer
    }

    /// Completes the queued calls and closes the file. This is idempotent.
    ///
    /// Later calls on any clone fail with
    /// [`Unavailable`](mesh_core::store::StoreErrorKind::Unavailable), so close the brokers that
    /// use the store first.
    pub async fn close(&self) {
        self.writer.close().await;
    }
}

#[async_trait]
impl DedupStore for Store {
    /// This write is not synced to disk. It survives a process crash, but after a power failure a
    /// handler that was running may not be reported as interrupted.
    async fn begin(&self, key: &DedupKey) -> Result<DedupStatus, StoreError> {
        let key = digest(key);
        let begin = self.writer.execute(Durability::ProcessCrash, key, move |tables| {
            tables.dedup.begin(tables.db, &key, tables.now)
        });
        begin.await
    }

    async fn record(&self, key: DedupKey) -> Result<(), StoreError> {
        let key = digest(&key);
        let record = self.writer.execute(Durability::PowerLoss, key, move |tables| {
            tables.dedup.record(tables.db, &key, tables.now)
        });
        record.await
    }

    async fn forget(&self, key: &DedupKey) -> Result<(), StoreError> {
        let key = digest(key);
        let forget = self.writer.execute(Durability::ProcessCrash, key, move |tables| {
            tables.dedup.forget(tables.db, &key)
        });
        forget.await
    }

    fn window(&self) -> Duration {
        self.window
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("path", &self.path)
            .field("dedup", &self.dedup_stats())
            .field("window", &self.window)
            .finish_non_exhaustive()
    }
}
