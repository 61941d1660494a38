use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::port::Clock;
use mesh_core::store::{
    BucketName, DedupStatus, DedupStore, RunHistory, RunKey, RunOutcome, StoreError,
};

use crate::dedup::DedupStats;
use crate::error::OpenError;
use crate::key::{Digest, RunDigest};
use crate::kv::{BucketOptions, StoreBucket};
use crate::options::{Durability, StoreOptions};
use crate::writer::Writer;

/// A SQLite file with deduplication entries and key-value buckets.
///
/// Several processes on one machine can open the same file. Each call to [`open`](Self::open)
/// creates one owner of handler runs, which its clones share.
///
/// A dedicated thread performs all I/O and batches concurrent calls into one transaction, so calls
/// never block the runtime. Its queue holds 1,024 calls, and further callers wait for capacity.
///
/// Dropping the last handle closes the store and blocks for up to 1 s until that is done. Use
/// [`close`](Self::close) to wait without blocking.
#[derive(Clone)]
pub struct Store {
    path: Arc<PathBuf>,
    writer: Writer,
    clock: Arc<dyn Clock>,
    window: Duration,
    durability: Durability,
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
        Ok(Self {
            path: Arc::new(path.to_owned()),
            writer,
            clock,
            window: options.dedup.window,
            durability: options.dedup_durability,
        })
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns statistics of the deduplication entries, including those of other processes.
    ///
    /// # Errors
    /// Returns a [`StoreError`] if the file cannot be read or the store is closed.
    pub async fn dedup_stats(&self) -> Result<DedupStats, StoreError> {
        let stats = self.writer.execute(Durability::ProcessCrash, Digest::default(), |tables| {
            Ok(tables.dedup.stats())
        });
        stats.await
    }

    /// Opens a key-value bucket in this file. A gateway uses buckets for its leases, its sessions
    /// and the envelope IDs with which it detects replays. A bucket does not need to be created
    /// first.
    ///
    /// Opening a bucket again replaces the entry and byte limits for all of its handles, but
    /// `watch_backlog` keeps the value from the first time.
    ///
    /// The first call reserves all buckets of the file for this store until it is closed.
    ///
    /// # Errors
    /// Returns a [`StoreError`] if another store uses the buckets, the file cannot be read or the
    /// store is closed.
    pub async fn key_value(
        &self,
        bucket: &BucketName,
        options: BucketOptions,
    ) -> Result<StoreBucket, StoreError> {
        let writer = self.writer.clone();
        let clock = Arc::clone(&self.clock);
        StoreBucket::open(writer, clock, bucket.clone(), options).await
    }

    #[cfg(test)]
    pub(crate) fn writer(&self) -> &Writer {
        &self.writer
    }

    /// Completes the queued calls, records unfinished runs as cancelled and closes the file. This is
    /// idempotent.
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
    async fn begin(&self, run: &RunKey, expected: &RunHistory) -> Result<DedupStatus, StoreError> {
        let key = RunDigest::new(run);
        let expected = expected.clone();
        let begin = self.writer.execute(Durability::ProcessCrash, key.event, move |tables| {
            tables.dedup.begin(tables.locks, &key, &expected)
        });
        begin.await
    }

    /// A success has the [configured durability](StoreOptions::dedup_durability). Other outcomes
    /// survive a process crash.
    async fn finish(&self, run: &RunKey, outcome: RunOutcome) -> Result<(), StoreError> {
        let key = RunDigest::new(run);
        let durability = match outcome {
            RunOutcome::Succeeded(_) => self.durability,
            RunOutcome::Failed(_) | RunOutcome::Cancelled => Durability::ProcessCrash,
        };
        let finish = self.writer.execute(durability, key.event, move |tables| {
            tables.dedup.finish(tables.locks, &key, outcome.clone())
        });
        finish.await
    }

    async fn mark_stopping(&self, run: &RunKey) -> Result<(), StoreError> {
        let key = RunDigest::new(run);
        let mark = self.writer.execute(Durability::ProcessCrash, key.event, move |tables| {
            tables.dedup.mark_stopping(tables.locks, &key)
        });
        mark.await
    }

    fn location(&self) -> String {
        self.path.display().to_string()
    }

    fn window(&self) -> Duration {
        self.window
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("path", &self.path)
            .field("window", &self.window)
            .finish_non_exhaustive()
    }
}
