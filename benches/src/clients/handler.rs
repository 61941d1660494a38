//! The event handler of the clients other than the SDK, and its record of handled events.

use std::num::NonZeroUsize;
use std::path::Path;

use lru::LruCache;
use mesh_sdk::store::StoreOptions;
use rusqlite::Connection;

use crate::Result;
use crate::load::Order;

/// The number of events after which the oldest rows are deleted.
const EVICTION_INTERVAL: usize = 1000;

/// An event's ID, if it has one, and its payload.
pub(super) type Event<'a> = (Option<&'a [u8]>, &'a [u8]);

pub(crate) enum EventHandler {
    /// Remembers recent IDs until the process ends.
    Memory(LruCache<Vec<u8>, ()>),
    Sqlite(Table),
}

impl EventHandler {
    pub(crate) fn in_memory() -> Self {
        Self::Memory(LruCache::new(const { NonZeroUsize::new(100_000).unwrap() }))
    }

    /// Handles those of the events that have not been handled yet.
    pub(super) fn handle<'a>(&mut self, events: impl IntoIterator<Item = Event<'a>>) -> Result {
        let events = events.into_iter().map(|(id, payload)| id.zip(Some(payload)));
        let events = events.collect::<Option<Vec<_>>>().ok_or("an event has no ID")?;
        match self {
            Self::Memory(seen) => {
                let mut new = events.iter().filter(|(id, _)| seen.put(id.to_vec(), ()).is_none());
                new.try_for_each(|(_, payload)| process(payload))
            }
            Self::Sqlite(table) => {
                events.chunks(table.group_size).try_for_each(|group| table.handle(group))
            }
        }
    }
}

fn process(payload: &[u8]) -> Result {
    serde_json::from_slice::<Order>(payload)?.handled();
    Ok(())
}

/// A table with the start and the success of each event. Like the SDK's store, it survives a crash of
/// the process but not a power failure. It runs on the receiver's task, which costs the least.
pub(crate) struct Table {
    db: Connection,
    /// The most events that share a transaction.
    group_size: usize,
    added_rows: usize,
}

impl Table {
    /// Creates a table with as many rows as the SDK's store holds. Their IDs sort before all others.
    pub(crate) fn fill(file: &Path) -> Result {
        let db = Connection::open(file)?;
        db.execute_batch(
            "PRAGMA page_size = 1024;
            PRAGMA journal_mode = wal;
            CREATE TABLE events (id BLOB PRIMARY KEY, starts INTEGER, succeeded INTEGER) WITHOUT ROWID",
        )?;
        let fill =
            "WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT ?1)
            INSERT INTO events SELECT CAST(printf('%032x', n) AS BLOB), 1, TRUE FROM numbers";
        db.execute(fill, [u32::try_from(StoreOptions::default().dedup.capacity)?])?;
        Ok(())
    }

    pub(crate) fn open(file: &Path, group_size: usize) -> Result<Self> {
        let db = Connection::open(file)?;
        // These and the page size are the settings of the SDK's store.
        db.execute_batch(
            "PRAGMA synchronous = normal;
            PRAGMA cache_size = -8192;
            PRAGMA wal_autocheckpoint = 3906",
        )?;
        Ok(Self { db, group_size, added_rows: 0 })
    }

    /// Commits the starts, runs the handlers, and commits the successes.
    fn handle(&mut self, events: &[(&[u8], &[u8])]) -> Result {
        let start = "INSERT INTO events VALUES (?1, 1, FALSE)
            ON CONFLICT DO UPDATE SET starts = starts + 1 WHERE NOT succeeded";
        let mut started = Vec::new();
        self.execute("BEGIN IMMEDIATE", [])?;
        for (id, payload) in events {
            if self.execute(start, [id])? == 1 {
                started.push((id, payload));
            }
        }
        self.execute("COMMIT", [])?;

        started.iter().try_for_each(|(_, payload)| process(payload))?;

        self.execute("BEGIN IMMEDIATE", [])?;
        for (id, _) in &started {
            self.execute("UPDATE events SET succeeded = TRUE WHERE id = ?1", [id])?;
        }
        self.added_rows += started.len();
        if self.added_rows >= EVICTION_INTERVAL {
            let evict =
                "DELETE FROM events WHERE id IN (SELECT id FROM events ORDER BY id LIMIT ?1)";
            let count = u32::try_from(std::mem::take(&mut self.added_rows))?;
            self.execute(evict, [count])?;
        }
        self.execute("COMMIT", []).map(drop)
    }

    fn execute(&self, sql: &str, parameters: impl rusqlite::Params) -> Result<usize> {
        Ok(self.db.prepare_cached(sql)?.execute(parameters)?)
    }
}
