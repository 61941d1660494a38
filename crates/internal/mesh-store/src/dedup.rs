//! The deduplication tables.
//!
//! Nearly every event succeeds quickly in its *first run*, which takes one row of `events`: starting
//! inserts it with an `owner`, and succeeding clears the owner. Every other change begins by
//! moving all first runs to `runs`, and so finds only successes in `events`.
//!
//! ```text
//!         begin                          success
//!   new ────────▶ events, with owner ──────────────▶ events, without owner
//!                         │ anything else                    ▲
//!                         └───────────────▶ runs ────────────┘ success
//! ```

use mesh_core::store::{DedupStatus, Fingerprint, RunFailure, RunHistory, RunOutcome};
use mesh_core::time::Timestamp;
use rusqlite::{Connection, OptionalExtension as _, Result};

use crate::key::{Digest, RunDigest};
use crate::locks::{Locks, OwnerId};
use crate::options::DedupLimits;
use crate::time::millis;

/// `runs` holds the runs in progress, which have an `owner`, and the history of unsuccessful runs.
/// `position` sorts the rows by `written_at`, to within the interval between evictions. The single
/// row of `totals` avoids counting rows, and holds the time of the last write to any table.
pub(crate) const SCHEMA: &str = "CREATE TABLE events (
    position INTEGER PRIMARY KEY,
    key BLOB NOT NULL UNIQUE,
    written_at INTEGER NOT NULL,
    owner INTEGER
);
CREATE TABLE runs (
    position INTEGER PRIMARY KEY,
    key BLOB NOT NULL UNIQUE,
    written_at INTEGER NOT NULL,
    owner INTEGER,
    failures INTEGER NOT NULL,
    interruptions INTEGER NOT NULL,
    cancelled INTEGER NOT NULL,
    error TEXT,
    retry_at INTEGER,
    delay_ms INTEGER NOT NULL,
    stopping INTEGER NOT NULL DEFAULT 0
);
CREATE TABLE totals (
    processed INTEGER NOT NULL,
    runs INTEGER NOT NULL,
    evicted INTEGER NOT NULL,
    written_at INTEGER NOT NULL,
    first_runs INTEGER NOT NULL DEFAULT 0
);
INSERT INTO totals VALUES (0, 0, 0, 0, 0)";

/// Completes [`SCHEMA`]. A release that does not know this column still reads and writes the file, so
/// the file keeps its version, and a failed rollout can return to such a release.
pub(crate) const ADD_FINGERPRINT: &str =
    "ALTER TABLE events ADD COLUMN fingerprint INTEGER NOT NULL DEFAULT 0";

/// The maximum number of rows in `runs`. With the longest error messages, these take about 60 MB.
const MAX_RUNS: i64 = 100_000;

/// Statistics of the deduplication entries in a file. The counts include expired entries that have
/// not been deleted yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DedupStats {
    /// The number of recorded successes.
    pub entries: u64,
    /// The number of events with an unfinished or unsuccessful run.
    pub runs: u64,
    /// The number of entries evicted before their expiry since the file was created.
    pub evicted: u64,
}

/// The deduplication tables during one transaction. Other processes write to the same tables, so
/// nothing is cached between transactions.
pub(crate) struct DedupTables<'a> {
    db: &'a Connection,
    /// The rows of `events` without an owner.
    processed: Table,
    /// The number of its other rows.
    first_runs: i64,
    runs: Table,
    evicted: i64,
    /// The retention time, in milliseconds.
    window: i64,
    /// The time of the transaction.
    now: i64,
}

struct Table {
    name: &'static str,
    rows: i64,
    capacity: i64,
}

/// A row of `runs`.
#[derive(Default)]
struct Run {
    owner: Option<OwnerId>,
    /// Whether the owner has begun to shut down.
    is_stopping: bool,
    history: RunHistory,
}

impl<'a> DedupTables<'a> {
    /// Reads the totals. `now` receives the time of the last write and returns the current time.
    pub(crate) fn load(
        db: &'a Connection,
        limits: DedupLimits,
        now: impl FnOnce(i64) -> i64,
    ) -> Result<Self> {
        let capacity = i64::try_from(limits.capacity.max(1)).unwrap_or(i64::MAX);
        let sql = "SELECT processed, runs, evicted, written_at, first_runs FROM totals";
        db.prepare_cached(sql)?.query_row([], |row| {
            Ok(Self {
                db,
                processed: Table { name: "events", rows: row.get(0)?, capacity },
                first_runs: row.get(4)?,
                runs: Table { name: "runs", rows: row.get(1)?, capacity: capacity.min(MAX_RUNS) },
                evicted: row.get(2)?,
                window: millis(limits.window),
                now: now(row.get(3)?),
            })
        })
    }

    /// Writes the totals. Call this at the end of every transaction that has changed a table.
    pub(crate) fn save(&self) -> Result<()> {
        let sql = "UPDATE totals
            SET processed = ?1, runs = ?2, evicted = ?3, written_at = ?4, first_runs = ?5";
        let totals = (self.processed.rows, self.runs.rows, self.evicted, self.now, self.first_runs);
        self.db.prepare_cached(sql)?.execute(totals).map(drop)
    }

    pub(crate) fn now(&self) -> i64 {
        self.now
    }

    pub(crate) fn set_now(&mut self, now: i64) {
        self.now = now;
    }

    pub(crate) fn stats(&self) -> DedupStats {
        DedupStats {
            entries: self.processed.rows.unsigned_abs(),
            runs: (self.runs.rows + self.first_runs).unsigned_abs(),
            evicted: self.evicted.unsigned_abs(),
        }
    }

    pub(crate) fn begin(
        &mut self,
        locks: &Locks,
        key: &RunDigest,
        expected: &RunHistory,
    ) -> Result<DedupStatus> {
        if !key.is_replay() && *expected == RunHistory::default() {
            let sql = "INSERT OR IGNORE INTO events (key, written_at, owner)
                SELECT ?1, ?2, ?3 WHERE NOT EXISTS (SELECT 1 FROM runs WHERE key = ?4)";
            let row = (&key.success, self.now, locks.owner(), &key.run);
            if self.db.prepare_cached(sql)?.execute(row)? == 1 {
                self.first_runs += 1;
                return Ok(DedupStatus::Started);
            }
        }
        if let Some(fingerprint) = self.read_success(key)? {
            return Ok(DedupStatus::Processed(fingerprint));
        }
        self.move_first_runs()?;
        let Run { owner, is_stopping, mut history } = self.read_run(&key.run)?;
        if let Some(other) = owner.filter(|owner| *owner != locks.owner()) {
            if locks.is_alive(other) {
                return Ok(DedupStatus::Running);
            }
            if is_stopping {
                history.cancelled = true;
            } else {
                // The new count is only stored together with a new owner, so a death counts once.
                history.interruptions = history.interruptions.saturating_add(1);
            }
        }
        if history != *expected {
            return Ok(DedupStatus::Changed(history));
        }
        self.write_run(&key.run, Some(locks.owner()), &history)?;
        Ok(DedupStatus::Started)
    }

    pub(crate) fn finish(
        &mut self,
        locks: &Locks,
        key: &RunDigest,
        outcome: RunOutcome,
    ) -> Result<()> {
        let fingerprint = outcome.fingerprint().map(Fingerprint::to_bits);
        let success = (&key.success, self.now, fingerprint);
        if !key.is_replay() && fingerprint.is_some() {
            let sql = "UPDATE events SET owner = NULL, written_at = ?2, fingerprint = ?3
                WHERE key = ?1 AND owner IS NOT NULL";
            if self.db.prepare_cached(sql)?.execute(success)? == 1 {
                self.first_runs -= 1;
                self.processed.rows += 1;
                return Ok(());
            }
        }
        self.move_first_runs()?;
        let Run { owner, history, .. } = self.read_run(&key.run)?;
        let is_own = owner == Some(locks.owner());
        if outcome == RunOutcome::Cancelled && !is_own {
            return Ok(());
        }
        if let Some(history) = history.after(outcome) {
            let other = owner.filter(|owner| !is_own && locks.is_alive(*owner));
            return self.write_run(&key.run, other, &history);
        }
        self.runs.delete(self.db, &key.run)?;
        self.processed.delete(self.db, &key.success)?;
        let sql = "INSERT INTO events (key, written_at, fingerprint) VALUES (?1, ?2, ?3)";
        self.db.prepare_cached(sql)?.execute(success)?;
        self.processed.rows += 1;
        Ok(())
    }

    pub(crate) fn mark_stopping(&mut self, locks: &Locks, key: &RunDigest) -> Result<()> {
        self.move_first_runs()?;
        let sql = "UPDATE runs SET stopping = 1 WHERE key = ?1 AND owner = ?2";
        self.db.execute(sql, (&key.run, locks.owner())).map(drop)
    }

    /// Ends all runs of `owner` as cancelled.
    pub(crate) fn cancel_runs(&mut self, owner: OwnerId) -> Result<()> {
        self.move_first_runs()?;
        let sql = "UPDATE runs SET owner = NULL, cancelled = 1 WHERE owner = ?1";
        self.db.execute(sql, [owner]).map(drop)
    }

    /// Deletes expired rows, and the oldest rows if a table exceeds its capacity or the file exceeds
    /// its size limit. At most `max_rows` are deleted from each table, to keep the transaction
    /// short. Returns the number of deleted rows that had not expired.
    pub(crate) fn evict(&mut self, over_size_limit: bool, max_rows: i64) -> Result<i64> {
        self.move_first_runs()?;
        let cutoff = self.expiry_cutoff();
        // Successes are evicted first, so that heavy traffic cannot reset a failure count.
        let shrink_runs = over_size_limit && self.processed.rows == 0;
        let evicted = self.processed.evict(self.db, cutoff, over_size_limit, max_rows)?
            + self.runs.evict(self.db, cutoff, shrink_runs, max_rows)?;
        self.evicted += evicted;
        Ok(evicted)
    }

    /// The first runs need no index. They are among the newest rows, because each eviction moves them.
    fn move_first_runs(&mut self) -> Result<()> {
        if self.first_runs == 0 {
            return Ok(());
        }
        let count = std::mem::take(&mut self.first_runs);
        let rows = "FROM events WHERE position IN (
            SELECT position FROM events WHERE owner IS NOT NULL ORDER BY position DESC LIMIT ?1)";
        // The key of a run is the key of its success without the timestamp.
        let copy = format!(
            "INSERT INTO runs (key, written_at, owner, failures, interruptions, cancelled, delay_ms)
            SELECT substr(key, -16), written_at, owner, 0, 0, 0, 0 {rows}"
        );
        self.db.prepare_cached(&copy)?.execute([count])?;
        self.db.prepare_cached(&format!("DELETE {rows}"))?.execute([count])?;
        self.runs.rows += count;
        Ok(())
    }

    fn read_success(&self, key: &RunDigest) -> Result<Option<Fingerprint>> {
        let sql =
            "SELECT fingerprint FROM events WHERE key = ?1 AND owner IS NULL AND written_at > ?2";
        let mut query = self.db.prepare_cached(sql)?;
        let bits = query.query_row((&key.success, self.expiry_cutoff()), |row| row.get(0));
        Ok(bits.optional()?.map(Fingerprint::from_bits))
    }

    /// Returns the default value if the row is missing or has expired.
    fn read_run(&self, key: &Digest) -> Result<Run> {
        let sql = "SELECT owner, failures, interruptions, cancelled, error, retry_at, delay_ms,
            stopping FROM runs WHERE key = ?1 AND written_at > ?2";
        let run = self.db.prepare_cached(sql)?.query_row((key, self.expiry_cutoff()), |row| {
            let error: Option<String> = row.get(4)?;
            let retry_at = row.get::<_, Option<i64>>(5)?.map(Timestamp::from_millis);
            let delay_ms = row.get(6)?;
            let history = RunHistory {
                failures: row.get(1)?,
                interruptions: row.get(2)?,
                cancelled: row.get(3)?,
                last_failure: error.map(|error| RunFailure { error, retry_at, delay_ms }),
            };
            Ok(Run { owner: row.get(0)?, is_stopping: row.get(7)?, history })
        });
        Ok(run.optional()?.unwrap_or_default())
    }

    fn write_run(
        &mut self,
        key: &Digest,
        owner: Option<OwnerId>,
        history: &RunHistory,
    ) -> Result<()> {
        self.runs.delete(self.db, key)?;
        let failure = history.last_failure.as_ref();
        let sql = "INSERT INTO runs
            (key, written_at, owner, failures, interruptions, cancelled, error, retry_at, delay_ms)
            VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)";
        self.db.prepare_cached(sql)?.execute((
            key,
            self.now,
            owner,
            history.failures,
            history.interruptions,
            history.cancelled,
            failure.map(|failure| &failure.error),
            failure.and_then(|failure| failure.retry_at).map(Timestamp::as_millis),
            failure.map_or(0, |failure| failure.delay_ms),
        ))?;
        self.runs.rows += 1;
        Ok(())
    }

    /// Returns the write time of the newest row that has expired.
    fn expiry_cutoff(&self) -> i64 {
        self.now.saturating_sub(self.window)
    }
}

impl Table {
    fn delete(&mut self, db: &Connection, key: &[u8]) -> Result<()> {
        let sql = format!("DELETE FROM {} WHERE key = ?1", self.name);
        self.rows -= i64::from(db.prepare_cached(&sql)?.execute([key])? > 0);
        Ok(())
    }

    fn evict(&mut self, db: &Connection, cutoff: i64, shrink: bool, max_rows: i64) -> Result<i64> {
        let name = self.name;
        let sql = format!("SELECT position, written_at FROM {name} ORDER BY position LIMIT ?1");
        let mut oldest = db.prepare_cached(&sql)?;
        let mut rows = oldest.query([max_rows])?;
        let mut last_position = None;
        let mut evicted = 0;
        while let Some(row) = rows.next()? {
            if row.get::<_, i64>(1)? > cutoff {
                if self.rows <= self.capacity && !shrink {
                    break;
                }
                evicted += 1;
            }
            last_position = Some(row.get::<_, i64>(0)?);
            self.rows -= 1;
        }
        drop(rows);
        if let Some(last_position) = last_position {
            let sql = format!("DELETE FROM {name} WHERE position <= ?1");
            db.prepare_cached(&sql)?.execute([last_position])?;
        }
        Ok(evicted)
    }
}
