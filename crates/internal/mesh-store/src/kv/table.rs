//! The table that holds the entries of all buckets.

use std::collections::HashMap;

use bytes::Bytes;
use mesh_core::store::{
    BucketName, Change, Entry, Precondition, RemoveOutcome, Revision, StoreKey, WriteOutcome,
};
use rusqlite::{Connection, OptionalExtension as _, Result};
use tokio::sync::broadcast;

use super::BucketOptions;

/// The single row of `bucket_sequence` holds the last sequence number, so that revisions are not
/// reused after all entries have been deleted.
pub(crate) const SCHEMA: &str = "CREATE TABLE bucket_entries (
    bucket TEXT NOT NULL,
    key TEXT NOT NULL,
    value BLOB NOT NULL,
    revision INTEGER NOT NULL,
    expires_at INTEGER NOT NULL,
    PRIMARY KEY (bucket, key)
) WITHOUT ROWID;
CREATE INDEX bucket_entries_by_expiry ON bucket_entries (expires_at);
CREATE TABLE bucket_sequence (sequence INTEGER NOT NULL);
INSERT INTO bucket_sequence VALUES (0)";

/// The maximum number of expired entries to delete when a write finds its bucket full.
const EXPIRE_BATCH_WHEN_FULL: i64 = 4096;

/// A change with its sequence number.
pub(super) type SequencedChange = (i64, Change);

/// The cached state of the table. Only the store that holds the `buckets` lock has open buckets, and
/// other stores must not access the table.
#[derive(Default)]
pub(crate) struct KvTable {
    /// The sequence number of the last change in any bucket.
    last_sequence: i64,
    /// The sequence number stored in `bucket_sequence`.
    stored_sequence: i64,
    buckets: HashMap<BucketName, OpenBucket>,
    /// Changes to send to watchers after the commit.
    pending_changes: Vec<(BucketName, SequencedChange)>,
}

/// The usage, limits and watch channel of an open bucket.
struct OpenBucket {
    rows: i64,
    bytes: i64,
    options: BucketOptions,
    changes: broadcast::Sender<SequencedChange>,
}

/// The cached state to restore if a transaction fails.
pub(crate) struct Checkpoint {
    last_sequence: i64,
    sizes: Vec<(BucketName, i64, i64)>,
}

/// The entries of a bucket at one point in time, and a receiver for later changes.
pub(super) struct Snapshot {
    pub(super) entries: Vec<Change>,
    /// The sequence number of the last change that `entries` reflects.
    pub(super) sequence: i64,
    pub(super) changes: broadcast::Receiver<SequencedChange>,
}

impl KvTable {
    pub(crate) fn has_open_buckets(&self) -> bool {
        !self.buckets.is_empty()
    }

    pub(crate) fn checkpoint(&self) -> Checkpoint {
        let size =
            |(name, state): (&BucketName, &OpenBucket)| (name.clone(), state.rows, state.bytes);
        Checkpoint {
            last_sequence: self.last_sequence,
            sizes: self.buckets.iter().map(size).collect(),
        }
    }

    /// Restores the cached state after a failed transaction.
    pub(crate) fn rollback(&mut self, checkpoint: Checkpoint) {
        self.pending_changes.clear();
        self.last_sequence = checkpoint.last_sequence;
        self.stored_sequence = checkpoint.last_sequence;
        // Discard buckets that were opened in the failed transaction.
        self.buckets.retain(|name, _| checkpoint.sizes.iter().any(|(known, ..)| known == name));
        for (name, rows, bytes) in checkpoint.sizes {
            if let Some(state) = self.buckets.get_mut(&name) {
                (state.rows, state.bytes) = (rows, bytes);
            }
        }
    }

    /// Stores the last sequence number. Call this at the end of every transaction.
    pub(crate) fn save_sequence(&mut self, db: &Connection) -> Result<()> {
        if self.last_sequence != self.stored_sequence {
            db.prepare_cached("UPDATE bucket_sequence SET sequence = ?1")?
                .execute([self.last_sequence])?;
            self.stored_sequence = self.last_sequence;
        }
        Ok(())
    }

    /// Sends the pending changes to watchers. Call this after the commit.
    pub(crate) fn notify_watchers(&mut self) {
        for (bucket, change) in self.pending_changes.drain(..) {
            if let Some(state) = self.buckets.get(&bucket) {
                // Sending fails if there are no watchers.
                let _ = state.changes.send(change);
            }
        }
    }

    pub(super) fn open_bucket(
        &mut self,
        db: &Connection,
        bucket: &BucketName,
        options: BucketOptions,
    ) -> Result<()> {
        if let Some(state) = self.buckets.get_mut(bucket) {
            state.options = options;
            return Ok(());
        }
        if !self.has_open_buckets() {
            let sql = "SELECT sequence FROM bucket_sequence";
            self.last_sequence = db.query_row(sql, [], |row| row.get(0))?;
            self.stored_sequence = self.last_sequence;
        }
        let sql = "SELECT count(*), coalesce(sum(length(key) + length(value)), 0)
            FROM bucket_entries WHERE bucket = ?1";
        let (rows, bytes) =
            db.query_row(sql, [bucket.as_str()], |row| Ok((row.get(0)?, row.get(1)?)))?;
        let changes = broadcast::Sender::new(options.watch_backlog.clamp(1, usize::MAX >> 2));
        self.buckets.insert(bucket.clone(), OpenBucket { rows, bytes, options, changes });
        Ok(())
    }

    pub(super) fn read(
        db: &Connection,
        bucket: &BucketName,
        key: &StoreKey,
        now: i64,
    ) -> Result<Option<Entry>> {
        let sql = "SELECT value, revision FROM bucket_entries
            WHERE bucket = ?1 AND key = ?2 AND expires_at > ?3";
        db.prepare_cached(sql)?
            .query_row((bucket.as_str(), key.as_str(), now), |row| entry_from_row(row, 0))
            .optional()
    }

    /// Returns `None` if the bucket is full.
    pub(super) fn write(
        &mut self,
        db: &Connection,
        bucket: &BucketName,
        new: (&StoreKey, &Bytes, i64),
        expected: Precondition,
        now: i64,
    ) -> Result<Option<WriteOutcome>> {
        let (key, value, expires_at) = new;
        let found = self.find_unexpired(db, bucket, key, now)?;
        let matches = match expected {
            Precondition::Any => true,
            Precondition::Absent => found.is_none(),
            Precondition::Revision(revision) => found.is_some_and(|(found, _)| found == revision),
        };
        if !matches {
            return Ok(Some(WriteOutcome::Conflict));
        }
        let old_len = found.map(|(_, length)| length);
        if !self.has_capacity(bucket, key, value, old_len) {
            self.expire(db, now, EXPIRE_BATCH_WHEN_FULL)?;
            if !self.has_capacity(bucket, key, value, old_len) {
                return Ok(None);
            }
        }
        self.last_sequence += 1;
        let sql = "INSERT OR REPLACE INTO bucket_entries (bucket, key, value, revision, expires_at)
            VALUES (?1, ?2, ?3, ?4, ?5)";
        let row = (bucket.as_str(), key.as_str(), &value[..], self.last_sequence, expires_at);
        db.prepare_cached(sql)?.execute(row)?;
        if let Some(state) = self.buckets.get_mut(bucket) {
            state.rows += i64::from(old_len.is_none());
            state.bytes += length(value.len()) - old_len.unwrap_or(-length(key.as_str().len()));
        }
        let revision = revision(self.last_sequence);
        let entry = Entry { value: value.clone(), revision };
        self.pending_changes
            .push((bucket.clone(), (self.last_sequence, Change::Written(key.clone(), entry))));
        Ok(Some(WriteOutcome::Done(revision)))
    }

    pub(super) fn remove(
        &mut self,
        db: &Connection,
        bucket: &BucketName,
        key: &StoreKey,
        expected: Option<Revision>,
        now: i64,
    ) -> Result<RemoveOutcome> {
        let Some((found, length)) = self.find_unexpired(db, bucket, key, now)? else {
            return Ok(RemoveOutcome::Done);
        };
        if expected.is_some_and(|expected| expected != found) {
            return Ok(RemoveOutcome::Conflict);
        }
        self.remove_entry(db, bucket.clone(), key.clone(), length)?;
        Ok(RemoveOutcome::Done)
    }

    pub(super) fn snapshot(
        &mut self,
        db: &Connection,
        bucket: &BucketName,
        now: i64,
    ) -> Result<Option<Snapshot>> {
        let Some(state) = self.buckets.get(bucket) else { return Ok(None) };
        let changes = state.changes.subscribe();
        let sql = "SELECT key, value, revision FROM bucket_entries
            WHERE bucket = ?1 AND expires_at > ?2";
        let mut statement = db.prepare_cached(sql)?;
        let mut rows = statement.query((bucket.as_str(), now))?;
        let mut entries = Vec::new();
        while let Some(row) = rows.next()? {
            let key: String = row.get(0)?;
            match StoreKey::new(&key) {
                Ok(key) => entries.push(Change::Written(key, entry_from_row(row, 1)?)),
                Err(error) => {
                    tracing::warn!(%bucket, %error, "skipping an entry with an invalid key");
                }
            }
        }
        Ok(Some(Snapshot { entries, sequence: self.last_sequence, changes }))
    }

    /// Deletes up to `max` expired entries.
    pub(crate) fn expire(&mut self, db: &Connection, now: i64, max: i64) -> Result<()> {
        let sql = "SELECT bucket, key, length(value) FROM bucket_entries
            WHERE expires_at <= ?1 ORDER BY expires_at LIMIT ?2";
        let mut statement = db.prepare_cached(sql)?;
        let rows = statement.query_map((now, max), |row| {
            Ok((row.get::<_, String>(0)?, row.get::<_, String>(1)?, row.get::<_, i64>(2)?))
        })?;
        for row in rows.collect::<Result<Vec<_>>>()? {
            let (bucket, key, length) = row;
            match (BucketName::new(&bucket), StoreKey::new(&key)) {
                (Ok(bucket), Ok(key)) => self.remove_entry(db, bucket, key, length)?,
                // This crate never writes an invalid name, so no counters or watchers are affected.
                _ => delete(db, &bucket, &key)?,
            }
        }
        Ok(())
    }

    /// Returns the earliest expiry time in any bucket.
    pub(super) fn next_expiry(db: &Connection) -> Result<Option<i64>> {
        db.prepare_cached("SELECT min(expires_at) FROM bucket_entries")?
            .query_row([], |row| row.get(0))
    }

    /// Returns the revision and value length of an entry. An expired entry is deleted instead.
    fn find_unexpired(
        &mut self,
        db: &Connection,
        bucket: &BucketName,
        key: &StoreKey,
        now: i64,
    ) -> Result<Option<(Revision, i64)>> {
        let sql = "SELECT revision, length(value), expires_at FROM bucket_entries
            WHERE bucket = ?1 AND key = ?2";
        let entry = db
            .prepare_cached(sql)?
            .query_row((bucket.as_str(), key.as_str()), |row| {
                Ok((row.get(0)?, row.get::<_, i64>(1)?, row.get::<_, i64>(2)?))
            })
            .optional()?;
        let Some((sequence, length, expires_at)) = entry else { return Ok(None) };
        if expires_at <= now {
            self.remove_entry(db, bucket.clone(), key.clone(), length)?;
            return Ok(None);
        }
        Ok(Some((revision(sequence), length)))
    }

    fn remove_entry(
        &mut self,
        db: &Connection,
        bucket: BucketName,
        key: StoreKey,
        value_len: i64,
    ) -> Result<()> {
        delete(db, bucket.as_str(), key.as_str())?;
        self.last_sequence += 1;
        if let Some(state) = self.buckets.get_mut(&bucket) {
            state.rows -= 1;
            state.bytes -= length(key.as_str().len()) + value_len;
            self.pending_changes.push((bucket, (self.last_sequence, Change::Removed(key))));
        }
        Ok(())
    }

    fn has_capacity(
        &self,
        bucket: &BucketName,
        key: &StoreKey,
        value: &Bytes,
        old_len: Option<i64>,
    ) -> bool {
        let Some(state) = self.buckets.get(bucket) else { return false };
        let growth = match old_len {
            Some(old_len) => length(value.len()) - old_len,
            None => length(key.as_str().len() + value.len()),
        };
        let max = |limit: u64| i64::try_from(limit).unwrap_or(i64::MAX);
        let fits = growth <= 0 || state.bytes + growth <= max(state.options.max_bytes);
        fits && (old_len.is_some() || state.rows < max(state.options.max_entries))
    }
}

fn delete(db: &Connection, bucket: &str, key: &str) -> Result<()> {
    let sql = "DELETE FROM bucket_entries WHERE bucket = ?1 AND key = ?2";
    db.prepare_cached(sql)?.execute((bucket, key)).map(drop)
}

fn entry_from_row(row: &rusqlite::Row<'_>, first_column: usize) -> Result<Entry> {
    let value = Bytes::from(row.get::<_, Vec<u8>>(first_column)?);
    Ok(Entry { value, revision: revision(row.get(first_column + 1)?) })
}

fn revision(sequence: i64) -> Revision {
    Revision(sequence.unsigned_abs())
}

fn length(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
