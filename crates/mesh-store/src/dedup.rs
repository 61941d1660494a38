//! The deduplication table.

use mesh_core::store::DedupStatus;
use rusqlite::{Connection, OptionalExtension as _, Result};

use crate::key::Digest;

/// The `place` column increases with every write, so it sorts the rows in the same order as their
/// write time, the `at` column. The `state` column is [`STARTED`] or [`DONE`].
pub(crate) const SCHEMA: &str = "CREATE TABLE handled (
    place INTEGER PRIMARY KEY,
    key BLOB NOT NULL UNIQUE,
    at INTEGER NOT NULL,
    state INTEGER NOT NULL
)";

const STARTED: i64 = 0;
const DONE: i64 = 1;

/// The cached counters and the limits of the table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DedupTable {
    /// The `place` of the next row.
    next_position: i64,
    pub(crate) rows: i64,
    /// The number of rows evicted before their expiry since the file was opened.
    pub(crate) evicted: i64,
    /// The retention time, in milliseconds.
    window: i64,
    /// The maximum number of rows.
    capacity: i64,
}

impl DedupTable {
    pub(crate) fn open(db: &Connection, window: i64, capacity: i64) -> Result<Self> {
        let (last, rows) =
            db.query_row("SELECT coalesce(max(place), 0), count(*) FROM handled", [], |row| {
                Ok((row.get::<_, i64>(0)?, row.get(1)?))
            })?;
        Ok(Self { next_position: last.saturating_add(1), rows, evicted: 0, window, capacity })
    }

    /// Returns the time of the most recent write.
    pub(crate) fn last_write_time(db: &Connection) -> Result<Option<i64>> {
        let sql = "SELECT at FROM handled ORDER BY place DESC LIMIT 1";
        db.query_row(sql, [], |row| row.get(0)).optional()
    }

    pub(crate) fn begin(&mut self, db: &Connection, key: &Digest, now: i64) -> Result<DedupStatus> {
        let entry = db
            .prepare_cached("SELECT at, state FROM handled WHERE key = ?1")?
            .query_row([key], |row| Ok((row.get(0)?, row.get::<_, i64>(1)?)))
            .optional()?
            .filter(|(written_at, _)| !self.is_expired(*written_at, now));
        let status = match entry {
            Some((_, DONE)) => return Ok(DedupStatus::Processed),
            Some(_) => DedupStatus::Interrupted,
            None => DedupStatus::New,
        };
        self.put(db, key, now, STARTED)?;
        Ok(status)
    }

    pub(crate) fn record(&mut self, db: &Connection, key: &Digest, now: i64) -> Result<()> {
        self.put(db, key, now, DONE)
    }

    pub(crate) fn forget(&mut self, db: &Connection, key: &Digest) -> Result<()> {
        let deleted = db
            .prepare_cached("DELETE FROM handled WHERE key = ?1 AND state = ?2")?
            .execute((key, STARTED))?;
        self.rows -= i64::from(deleted > 0);
        Ok(())
    }

    /// Inserts or updates the row for `key` and makes it the newest.
    fn put(&mut self, db: &Connection, key: &Digest, now: i64, state: i64) -> Result<()> {
        let updated = db
            .prepare_cached("UPDATE handled SET place = ?1, at = ?3, state = ?4 WHERE key = ?2")?
            .execute((self.next_position, key, now, state))?;
        if updated == 0 {
            db.prepare_cached(
                "INSERT INTO handled (place, key, at, state) VALUES (?1, ?2, ?3, ?4)",
            )?
            .execute((self.next_position, key, now, state))?;
            self.rows += 1;
        }
        self.next_position += 1;
        Ok(())
    }

    /// Deletes expired rows, and the oldest rows if the table exceeds its capacity or the file
    /// exceeds its size limit. At most `max_rows` are deleted, to keep the transaction short.
    pub(crate) fn evict(
        &mut self,
        db: &Connection,
        now: i64,
        over_size_limit: bool,
        max_rows: i64,
    ) -> Result<()> {
        let mut oldest =
            db.prepare_cached("SELECT place, at FROM handled ORDER BY place LIMIT ?1")?;
        let mut rows = oldest.query([max_rows])?;
        let (mut last_position, mut remaining, mut evicted) = (None, self.rows, 0);
        while let Some(row) = rows.next()? {
            if !self.is_expired(row.get(1)?, now) {
                if remaining <= self.capacity && !over_size_limit {
                    break;
                }
                evicted += 1;
            }
            last_position = Some(row.get::<_, i64>(0)?);
            remaining -= 1;
        }
        drop(rows);
        if let Some(last_position) = last_position {
            db.prepare_cached("DELETE FROM handled WHERE place <= ?1")?.execute([last_position])?;
            self.rows = remaining;
            self.evicted += evicted;
        }
        Ok(())
    }

    fn is_expired(&self, written_at: i64, now: i64) -> bool {
        written_at.saturating_add(self.window) <= now
    }
}
