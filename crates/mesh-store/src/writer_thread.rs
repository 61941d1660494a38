//! The thread that owns the database. It batches queued jobs into one transaction, so that they
//! share one `fsync`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_core::port::Clock;
use rusqlite::{Connection, Result};
use tokio::sync::mpsc;

use crate::database;
use crate::dedup::DedupTables;
use crate::error::{OpenError, store_error};
use crate::kv::KvTable;
use crate::locks::Locks;
use crate::options::{DedupLimits, StoreOptions};
use crate::time::StoreClock;
use crate::writer::{Command, Durability, Job, Tables};

/// The maximum number of commands in a batch.
const MAX_BATCH_SIZE: usize = 256;
/// The number of old rows that each transaction may delete, in addition to two per job.
const CLEANUP_ROWS: usize = 64;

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
        };
        // An empty transaction checks the schema and sets the clock.
        let checked = thread.transaction(Durability::ProcessCrash, &mut []);
        checked.map_err(|error| OpenError::from_sqlite(path, error))?;
        Ok(thread)
    }

    /// Processes commands until the store is closed or every sender is dropped.
    pub(crate) fn run(mut self, mut receiver: mpsc::Receiver<Command>) {
        let mut commands = Vec::with_capacity(MAX_BATCH_SIZE);
        let mut close_reply = None;
        while close_reply.is_none()
            && receiver.blocking_recv_many(&mut commands, MAX_BATCH_SIZE) > 0
        {
            // Jobs that only need to survive a process crash are committed first, without `fsync`.
            let (mut unsynced, mut synced) = (Vec::new(), Vec::<Box<dyn Job>>::new());
            for command in commands.drain(..) {
                match command {
                    // A job must not overtake a synced job with the same key, or it would miss that
                    // write.
                    Command::Run(job)
                        if job.durability() == Durability::ProcessCrash
                            && synced.iter().all(|earlier| earlier.key() != job.key()) =>
                    {
                        unsynced.push(job);
                    }
                    Command::Run(job) => synced.push(job),
                    Command::Close(reply) => close_reply = Some(reply),
                }
            }
            for (durability, jobs) in
                [(Durability::ProcessCrash, unsynced), (Durability::PowerLoss, synced)]
            {
                if !jobs.is_empty() {
                    self.commit(durability, jobs);
                }
            }
        }
        let cancelled = DedupTables::cancel_runs(&self.db, self.locks.owner());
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

    fn commit(&mut self, durability: Durability, mut jobs: Vec<Box<dyn Job>>) {
        let kv_checkpoint = self.kv.checkpoint();
        let committed = self.transaction(durability, &mut jobs).map_err(|error| {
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

    fn transaction(&mut self, durability: Durability, jobs: &mut [Box<dyn Job>]) -> Result<()> {
        if self.durability != durability {
            self.db.pragma_update(None, "synchronous", synchronous(durability))?;
            self.durability = durability;
        }
        self.db.execute_batch("BEGIN IMMEDIATE")?;
        let (db, changes_before) = (&self.db, self.db.total_changes());
        let dedup = DedupTables::load(db, self.limits, |last_write| self.time.now(last_write))?;
        let now = dedup.now();
        let mut tables = Tables { db, dedup, kv: &mut self.kv, locks: &mut self.locks, now };
        for job in jobs.iter_mut() {
            job.run(&mut tables)?;
        }
        let over_size_limit = database::used_bytes(db)? > self.max_bytes;
        let max_rows = i64::try_from(CLEANUP_ROWS + 2 * jobs.len()).unwrap_or(i64::MAX);
        let evicted = tables.dedup.evict(over_size_limit, max_rows)?;
        if evicted > 0 && !std::mem::replace(&mut self.evicting, true) {
            tracing::info!(
                path = %self.path.display(),
                "store is at capacity; evicting the oldest deduplication entries before they expire"
            );
        }
        if tables.kv.has_open_buckets() {
            tables.kv.expire(db, now, max_rows)?;
            tables.kv.save_sequence(db)?;
        }
        if db.total_changes() != changes_before {
            tables.dedup.save()?;
        }
        db.execute_batch("COMMIT")
    }
}

/// Returns the value of `PRAGMA synchronous`. In WAL mode, `normal` does not sync on commit.
fn synchronous(durability: Durability) -> &'static str {
    match durability {
        Durability::ProcessCrash => "normal",
        Durability::PowerLoss => "full",
    }
}
