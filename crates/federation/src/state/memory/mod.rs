//! An in-memory key-value store, for tests.

mod tests;

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use mesh_core::port::Clock;
use mesh_core::store::{
    Change, Changes, Entry, KeyValue, Precondition, RemoveOutcome, Revision, StoreError,
    StoreErrorKind, StoreKey, WriteOutcome,
};
use parking_lot::Mutex;
use tokio::sync::broadcast::{self, error::RecvError};

use crate::expiring::{ExpiringMap, sleep_until};

/// The capacity of a [`MemoryKv`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryKvLimits {
    /// The maximum number of entries. Default: 1,000,000.
    pub(crate) entries: usize,
    /// The maximum total size of keys and values, excluding per-entry overhead. Default: 256 MiB.
    pub(crate) bytes: usize,
    /// The maximum size of one value. Default: 64 KiB.
    pub(crate) value: usize,
    /// The number of changes that a watch may lag behind before it fails. Default: 4,096.
    pub(crate) backlog: usize,
}

impl Default for MemoryKvLimits {
    fn default() -> Self {
        Self { entries: 1_000_000, bytes: 256 << 20, value: 64 << 10, backlog: 4096 }
    }
}

/// A key-value store in the memory of this process. Clones share the same entries.
///
/// Entries are never evicted: a full store rejects new keys with [`Full`](StoreErrorKind::Full).
/// Expired entries are removed by writes and watches, so the store needs no background task.
#[derive(Clone)]
pub(crate) struct MemoryKv {
    clock: Arc<dyn Clock>,
    limits: MemoryKvLimits,
    table: Arc<Mutex<Table>>,
}

/// Changes are broadcast while the table is locked, so all watches see the same order.
struct Table {
    entries: ExpiringMap<StoreKey, Entry>,
    last_revision: u64,
    bytes: usize,
    changes: broadcast::Sender<Change>,
}

impl Table {
    fn remove(&mut self, key: StoreKey) {
        if let Some(entry) = self.entries.remove(&key) {
            self.bytes -= key.as_str().len() + entry.value.len();
            // Sending fails only if there is no watch.
            let _ = self.changes.send(Change::Removed(key));
        }
    }

    fn expire(&mut self, now: Duration) {
        while let Some(key) = self.entries.expired(now) {
            self.remove(key);
        }
    }
}

impl MemoryKv {
    /// Creates an empty store whose entries expire according to `clock`.
    pub(crate) fn new(clock: Arc<dyn Clock>, limits: MemoryKvLimits) -> Self {
        // A broadcast channel panics outside this range.
        let changes = broadcast::Sender::new(limits.backlog.clamp(1, usize::MAX >> 2));
        let table = Table { entries: ExpiringMap::default(), last_revision: 0, bytes: 0, changes };
        Self { clock, limits, table: Arc::new(Mutex::new(table)) }
    }

    /// Returns the number of entries, including expired ones that have not been removed yet.
    pub(crate) fn entries(&self) -> usize {
        self.table.lock().entries.len()
    }
}

#[async_trait]
impl KeyValue for MemoryKv {
    async fn read(&self, key: &StoreKey) -> Result<Option<Entry>, StoreError> {
        Ok(self.table.lock().entries.get_live(key, self.clock.monotonic()).cloned())
    }

    async fn write(
        &self,
        key: &StoreKey,
        value: Bytes,
        lifetime: Duration,
        expected: Precondition,
    ) -> Result<WriteOutcome, StoreError> {
        let limits = &self.limits;
        if value.len() > limits.value {
            let detail = format!("{} bytes, at most {} are allowed", value.len(), limits.value);
            return Err(StoreError::new(StoreErrorKind::TooLarge, detail));
        }
        let mut table = self.table.lock();
        let now = self.clock.monotonic();
        table.expire(now);
        let current = table.entries.get(key);
        let matches = match expected {
            Precondition::Any => true,
            Precondition::Absent => current.is_none(),
            Precondition::Revision(revision) => {
                current.is_some_and(|entry| entry.revision == revision)
            }
        };
        if !matches {
            return Ok(WriteOutcome::Conflict);
        }
        let size = |value: &Bytes| key.as_str().len() + value.len();
        let bytes = table.bytes - current.map_or(0, |entry| size(&entry.value)) + size(&value);
        if bytes > limits.bytes || (current.is_none() && table.entries.len() >= limits.entries) {
            return Err(StoreError::new(StoreErrorKind::Full, "the bucket is full"));
        }
        table.bytes = bytes;
        table.last_revision += 1;
        let revision = Revision(table.last_revision);
        let entry = Entry { value, revision };
        // An entry with a lifetime of zero could never be read.
        let deadline = now.saturating_add(lifetime.max(Duration::from_nanos(1)));
        table.entries.insert(key.clone(), entry.clone(), deadline);
        let _ = table.changes.send(Change::Written(key.clone(), entry));
        Ok(WriteOutcome::Done(revision))
    }

    async fn remove(
        &self,
        key: &StoreKey,
        revision: Option<Revision>,
    ) -> Result<RemoveOutcome, StoreError> {
        let mut table = self.table.lock();
        table.expire(self.clock.monotonic());
        if let (Some(entry), Some(revision)) = (table.entries.get(key), revision)
            && entry.revision != revision
        {
            return Ok(RemoveOutcome::Conflict);
        }
        table.remove(key.clone());
        Ok(RemoveOutcome::Done)
    }

    async fn watch(&self) -> Result<Changes, StoreError> {
        let mut table = self.table.lock();
        table.expire(self.clock.monotonic());
        let entries = table.entries.iter();
        let written = entries.map(|(key, entry)| Change::Written(key.clone(), entry.clone()));
        let snapshot: Vec<_> = written.chain([Change::CaughtUp]).map(Ok).collect();
        let watch = Watch {
            table: Arc::downgrade(&self.table),
            clock: Arc::clone(&self.clock),
            changes: table.changes.subscribe(),
        };
        let changes = stream::try_unfold(watch, |mut watch| async move {
            watch.next().await.map(|change| Some((change, watch)))
        });
        Ok(Box::pin(stream::iter(snapshot).chain(changes)))
    }

    fn max_value_bytes(&self) -> usize {
        self.limits.value
    }
}

impl fmt::Debug for MemoryKv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryKv")
            .field("entries", &self.entries())
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

/// Receives changes, and removes entries when they expire so that their removal is reported.
struct Watch {
    /// A watch does not keep the store alive.
    table: Weak<Mutex<Table>>,
    clock: Arc<dyn Clock>,
    changes: broadcast::Receiver<Change>,
}

impl Watch {
    async fn next(&mut self) -> Result<Change, StoreError> {
        let received = loop {
            let deadline = self.table.upgrade().and_then(|table| {
                let mut table = table.lock();
                table.expire(self.clock.monotonic());
                table.entries.next_deadline()
            });
            // An earlier deadline can only result from a write, which also ends this wait.
            tokio::select! {
                biased;
                received = self.changes.recv() => break received,
                () = sleep_until(&*self.clock, deadline) => {}
            }
        };
        received.map_err(|error| {
            let detail = match error {
                RecvError::Lagged(_) => "the watch lagged behind",
                RecvError::Closed => "the bucket was dropped",
            };
            StoreError::new(StoreErrorKind::Unavailable, detail)
        })
    }
}
