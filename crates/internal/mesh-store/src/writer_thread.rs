//! The thread that owns the database. It batches queued jobs, and those that arrive while they run,
//! into one transaction, so that they share one `fsync`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_core::port::Clock;
use rusqlite::{Connection, Result, TransactionBehavior};
use tokio::sync::mpsc;

use crate::database;
use crate::dedup::DedupTables;
use crate::error::{OpenError, store_error};
use crate::kv::KvTable;
use crate::locks::Locks;
use crate::options::{DedupLimits, Durability, StoreOptions};
use crate::time::StoreClock;
use crate::writer::{Command, Job, Tables};

/// The maximum number of commands in a batch.
const MAX_BATCH_SIZE: usize = 256;
/// The number of old rows that a cleanup may delete, in addition to two per job since the last one.
const CLEANUP_ROWS: usize = 64;
/// The time between evictions of deduplication entries, in milliseconds.
const EVICTION_INTERVAL: i64 = 1000;

type Jobs = Vec<Box<dyn Job>>;

pub(crate) struct WriterThread {
    /// Only used in log messages.
    path: PathBuf,
    db: Connection,
    time: StoreClock,
    locks: Locks,
    limits: DedupLimits,
    kv: KvTable,
    max_bytes: i64,
    /// The durability that `PRAGMA synchronous` is currently set to.
    durability: Durability,
    /// Whether the last transaction failed.
    failing: bool,
    /// Whether an eviction has been logged.
    evicting: bool,
    /// The time of the next eviction, and the number of jobs since the last one.
    evict_at: i64,
    jobs_since_eviction: usize,
}

impl WriterThread {
    pub(crate) fn open(
        path: &Path,
        clock: Arc<dyn Clock>,
        options: StoreOptions,
    ) -> std::result::Result<Self, OpenError> {
        let (locks, open_lock) =
            Locks::acquire(path).map_err(|error| OpenError::from_io(path, error))?;
        let db = database::open(path)?;
        drop(open_lock);
        let mut thread = Self {
            path: path.to_owned(),
            db,
            time: StoreClock::new(clock),
            locks,
            limits: options.dedup,
            kv: KvTable::default(),
            max_bytes: i64::try_from(options.max_bytes).unwrap_or(i64::MAX),
            durability: Durability::PowerLoss,
            failing: false,
            evicting: false,
            evict_at: i64::MIN,
            jobs_since_eviction: 0,
        };
        // An empty transaction checks the schema and sets the clock.
        let checked = thread.transaction(Durability::ProcessCrash, &mut Vec::new(), || None);
        checked.map_err(|error| OpenError::from_sqlite(path, error))?;
        Ok(thread)
    }

    /// Processes commands until the store is closed or every sender is dropped.
    pub(crate) fn run(mut self, mut receiver: mpsc::Receiver<Command>) {
        let mut close_reply = None;
        while close_reply.is_none()
            && let Some(first) = receiver.blocking_recv()
        {
            let mut first = Some(first);
            let mut received = 0;
            // Returns the next job of this batch without waiting. More may arrive after a `None`.
            let next_job = || {
                while received < MAX_BATCH_SIZE {
                    let command = first.take().or_else(|| receiver.try_recv().ok())?;
                    received += 1;
                    match command {
                        Command::Run(job) => return Some(job),
                        Command::Close(reply) => close_reply = Some(reply),
                    }
                }
                None
            };
            self.commit_batch(next_job);
        }
        let cancelled = self.cancel_runs();
        if let Err(error) = cancelled.and(self.db.close().map_err(|(_, error)| error)) {
            tracing::warn!(path = %self.path.display(), %error, "failed to close the store");
        }
        drop(self.locks);
        // Close the channel only now, because callers take that to mean that the file is closed.
        // Drain it too: a command sent in the meantime would otherwise stay queued, and its caller
        // would wait forever.
        receiver.close();
        while receiver.blocking_recv().is_some() {}
        drop(receiver);
        if let Some(reply) = close_reply {
            // The caller may have stopped waiting.
            let _ = reply.send(());
        }
    }

    fn cancel_runs(&mut self) -> Result<()> {
        let transaction = self.db.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let mut tables = DedupTables::load(&transaction, self.limits, |last_write| last_write)?;
        tables.cancel_runs(self.locks.owner())?;
        tables.save()?;
        transaction.commit()
    }

    /// Commits the jobs from `next_job` in at most two transactions.
    fn commit_batch(&mut self, mut next_job: impl FnMut() -> Option<Box<dyn Job>>) {
        // Jobs that only need to survive a process crash are committed first, without `fsync`.
        let mut synced = Jobs::new();
        let mut next_unsynced = || loop {
            let job = next_job()?;
            // A job must not overtake a synced job with the same key, or it would miss that
            // write.
            if job.durability() == Durability::ProcessCrash
                && synced.iter().all(|earlier| earlier.key() != job.key())
            {
                return Some(job);
            }
            synced.push(job);
        };
        if let Some(job) = next_unsynced() {
            self.commit(Durability::ProcessCrash, vec![job], next_unsynced);
        }
        // Any job may join this transaction, because it would wait for the `fsync` anyway.
        if !synced.is_empty() {
            self.commit(Durability::PowerLoss, synced, next_job);
        }
    }

    fn commit(
        &mut self,
        durability: Durability,
        mut jobs: Jobs,
        more: impl FnMut() -> Option<Box<dyn Job>>,
    ) {
        let kv_checkpoint = self.kv.checkpoint();
        let committed = self.transaction(durability, &mut jobs, more).map_err(|error| {
            // Release the write lock for other processes. SQLite may already have rolled back.
            let _ = self.db.execute_batch("ROLLBACK");
            self.kv.rollback(kv_checkpoint);
            if !std::mem::replace(&mut self.failing, true) {
                tracing::error!(
                    path = %self.path.display(), %error,
                    "store transaction failed; affected events will be retried"
                );
            }
            store_error(error)
        });
        if committed.is_ok() {
            self.kv.notify_watchers();
            if std::mem::take(&mut self.failing) {
                tracing::info!(path = %self.path.display(), "store recovered");
            }
        }
        for job in jobs {
            job.complete(committed.clone());
        }
    }

    /// Runs `jobs` in one transaction. Jobs from `more` are appended and run until it returns none.
    fn transaction(
        &mut self,
        durability: Durability,
        jobs: &mut Jobs,
        mut more: impl FnMut() -> Option<Box<dyn Job>>,
    ) -> Result<()> {
        if self.durability != durability {
            self.db.pragma_update(None, "synchronous", synchronous(durability))?;
            self.durability = durability;
        }
        self.db.prepare_cached("BEGIN IMMEDIATE")?.execute([])?;
        let db = &self.db;
        let changes_before = self.db.total_changes();
        let dedup = DedupTables::load(db, self.limits, |last_write| self.time.now(last_write))?;
        let now = dedup.now();
        let mut tables = Tables { db, dedup, kv: &mut self.kv, locks: &mut self.locks, now };
        let max_rows = |jobs: usize| i64::try_from(CLEANUP_ROWS + 2 * jobs).unwrap_or(i64::MAX);
        // After the jobs, an eviction would move the run that a quiet module has just started.
        let mut evicted = 0;
        if now >= self.evict_at {
            self.evict_at = now.saturating_add(EVICTION_INTERVAL);
            let over_size_limit = database::used_bytes(db)? > self.max_bytes;
            let jobs = std::mem::take(&mut self.jobs_since_eviction);
            evicted = tables.dedup.evict(over_size_limit, max_rows(jobs))?;
        }
        if evicted > 0 && !std::mem::replace(&mut self.evicting, true) {
            tracing::info!(
                path = %self.path.display(),
                "store is at capacity; evicting the oldest deduplication entries before they expire"
            );
        }
        let mut done = 0;
        while done < jobs.len() {
            // A job must not see a time earlier than its call.
            tables.now = self.time.now(tables.now);
            tables.dedup.set_now(tables.now);
            jobs.iter_mut().skip(done).try_for_each(|job| job.run(&mut tables))?;
            done = jobs.len();
            jobs.extend(std::iter::from_fn(&mut more));
        }
        self.jobs_since_eviction += jobs.len();
        if tables.kv.has_open_buckets() {
            tables.kv.expire(db, tables.now, max_rows(jobs.len()))?;
            tables.kv.save_sequence(db)?;
        }
        if db.total_changes() != changes_before {
            tables.dedup.save()?;
        }
        db.prepare_cached("COMMIT")?.execute([]).map(drop)
    }
}

/// Returns the value of `PRAGMA synchronous`. In WAL mode, `normal` does not sync on commit.
fn synchronous(durability: Durability) -> &'static str {
    match durability {
        Durability::ProcessCrash => "normal",
        Durability::PowerLoss => "full",
    }
}
