//! The thread that owns the database. It batches queued jobs into one transaction, so that they
//! share one `fsync`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mesh_core::port::Clock;
use rusqlite::{Connection, Result};
use tokio::sync::mpsc;

use crate::database;
use crate::dedup::DedupTable;
use crate::error::{OpenError, store_error};
use crate::kv::KvTable;
use crate::options::StoreOptions;
use crate::time::{StoreClock, millis};
use crate::writer::{Command, Counters, Durability, Job, Tables};

/// The maximum number of commands in a batch.
const MAX_BATCH_SIZE: usize = 256;
/// The number of old rows that each transaction may delete, in addition to two per job.
const CLEANUP_ROWS: usize = 64;

pub(crate) struct WriterThread {
    /// Only used in log messages.
    path: PathBuf,
    db: Connection,
    time: StoreClock,
    dedup: DedupTable,
    kv: KvTable,
    max_bytes: i64,
    /// The durability that `PRAGMA synchronous` is currently set to.
    durability: Durability,
    /// Whether the last transaction failed.
    failing: bool,
    counters: Arc<Counters>,
}

impl WriterThread {
    pub(crate) fn open(
        path: &Path,
        clock: Arc<dyn Clock>,
        options: StoreOptions,
        counters: Arc<Counters>,
    ) -> std::result::Result<Self, OpenError> {
        let db = database::open(path)?;
        let load = || {
            db.pragma_update(None, "synchronous", synchronous(Durability::PowerLoss))?;
            let limits = options.dedup;
            let capacity = i64::try_from(limits.capacity.max(1)).unwrap_or(i64::MAX);
            let dedup = DedupTable::open(&db, millis(limits.window), capacity)?;
            let last =
                DedupTable::last_write_time(&db)?.unwrap_or(0).max(KvTable::last_write_time(&db)?);
            Ok((dedup, KvTable::open(&db)?, (last > 0).then_some(last)))
        };
        let (dedup, kv, last) = load().map_err(|error| OpenError::from_sqlite(path, error))?;
        let thread = Self {
            path: path.to_owned(),
            time: StoreClock::new(clock, last),
            db,
            dedup,
            kv,
            max_bytes: i64::try_from(options.max_bytes).unwrap_or(i64::MAX),
            durability: Durability::PowerLoss,
            failing: false,
            counters,
        };
        thread.update_counters();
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
        if let Err((_, error)) = self.db.close() {
            tracing::warn!(path = %self.path.display(), %error, "failed to close the store");
        }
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
        let (dedup_checkpoint, kv_checkpoint) = (self.dedup, self.kv.checkpoint());
        let committed = self.transaction(durability, &mut jobs).map_err(|error| {
            self.dedup = dedup_checkpoint;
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
            if dedup_checkpoint.evicted == 0 && self.dedup.evicted > 0 {
                tracing::warn!(
                    path = %self.path.display(),
                    "store is full; evicting the oldest deduplication entries before they expire"
                );
            }
            self.update_counters();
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
        if !self.db.is_autocommit() {
            // Discard the previous transaction, which failed.
            self.db.execute_batch("ROLLBACK")?;
        }
        self.db.execute_batch("BEGIN IMMEDIATE")?;
        let now = self.time.now();
        let (dedup, kv) = (&mut self.dedup, &mut self.kv);
        let mut tables = Tables { db: &self.db, dedup, kv, now };
        for job in jobs.iter_mut() {
            job.run(&mut tables)?;
        }
        let over_size_limit = used_bytes(&self.db)? > self.max_bytes;
        let max_rows = i64::try_from(CLEANUP_ROWS + 2 * jobs.len()).unwrap_or(i64::MAX);
        self.dedup.evict(&self.db, now, over_size_limit, max_rows)?;
        self.kv.expire(&self.db, now, max_rows)?;
        self.kv.save_sequence(&self.db, now)?;
        self.db.execute_batch("COMMIT")
    }

    fn update_counters(&self) {
        self.counters.rows.store(self.dedup.rows, Ordering::Relaxed);
        self.counters.evicted.store(self.dedup.evicted, Ordering::Relaxed);
    }
}

/// Returns the value of `PRAGMA synchronous`. In WAL mode, `normal` does not sync on commit.
fn synchronous(durability: Durability) -> &'static str {
    match durability {
        Durability::ProcessCrash => "normal",
        Durability::PowerLoss => "full",
    }
}

/// Returns the size of the database, excluding free pages.
fn used_bytes(db: &Connection) -> Result<i64> {
    let pragma = |name: &str| {
        let mut statement = db.prepare_cached(name)?;
        statement.query_row([], |row| row.get::<_, i64>(0))
    };
    let pages = pragma("PRAGMA page_count")?.saturating_sub(pragma("PRAGMA freelist_count")?);
    Ok(pages.saturating_mul(pragma("PRAGMA page_size")?))
}
