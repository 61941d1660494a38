//! A reference key-value store, which can be configured with one defect.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use mesh_conformance::adapter::kv::{StoreHarness, StoreHook, TestStore};
use mesh_conformance::adapter::suite::StartError;
use mesh_core::port::Clock as _;
use mesh_core::store::{
    BucketName, Change, Changes, Entry, KeyValue, Precondition, RemoveOutcome, Revision,
    StoreError, StoreErrorKind, StoreKey, WriteOutcome,
};
use mesh_testkit::clock::ManualClock;
use parking_lot::Mutex;
use tokio::sync::watch;

const WATCH_CAPACITY: usize = 128;
const SMALL_BUCKET_ENTRIES: usize = 5;
const MAX_VALUE: usize = 2000;

pub(super) struct ReferenceHarness {
    defect: &'static str,
    hooks: bool,
}

impl ReferenceHarness {
    pub(super) fn conforming() -> Self {
        Self::with_defect("")
    }

    pub(super) fn with_defect(defect: &'static str) -> Self {
        Self { defect, hooks: true }
    }

    pub(super) fn without_hooks(self) -> Self {
        Self { hooks: false, ..self }
    }
}

#[async_trait]
impl StoreHarness for ReferenceHarness {
    async fn start(&self) -> Result<Arc<dyn TestStore>, StartError> {
        let clock = ManualClock::new();
        Ok(Arc::new(ReferenceStore { defect: self.defect, clock, buckets: Mutex::default() }))
    }

    fn supports(&self, _: StoreHook) -> bool {
        self.hooks
    }

    fn ttl(&self) -> Duration {
        Duration::from_secs(60)
    }

    fn operation_timeout(&self) -> Duration {
        Duration::from_secs(2)
    }
}

struct ReferenceStore {
    defect: &'static str,
    clock: ManualClock,
    buckets: Mutex<HashMap<BucketName, Arc<Bucket>>>,
}

#[derive(Debug)]
struct Bucket {
    defect: &'static str,
    clock: ManualClock,
    max_entries: usize,
    table: Mutex<Table>,
    /// The length of the change log, and whether the store is unavailable.
    updates: watch::Sender<(usize, bool)>,
}

#[derive(Debug, Default)]
struct Table {
    entries: BTreeMap<StoreKey, (Entry, Duration)>,
    log: Vec<Change>,
    last: u64,
    unavailable: bool,
}

/// A bucket handle. The map is a read cache that only the defect "caches reads" uses.
#[derive(Debug)]
struct Handle(Arc<Bucket>, Mutex<HashMap<StoreKey, Option<Entry>>>);

impl ReferenceStore {
    fn handle(&self, name: &BucketName, max_entries: usize) -> Arc<dyn KeyValue> {
        let name = if self.defect == "shares one bucket between all names" {
            "all".parse().unwrap()
        } else {
            name.clone()
        };
        let defect = self.defect;
        let clock = self.clock.clone();
        let create = || {
            let updates = watch::Sender::new((0, false));
            let table = Mutex::default();
            Arc::new(Bucket { defect, clock, max_entries, table, updates })
        };
        let bucket = Arc::clone(self.buckets.lock().entry(name).or_insert_with(create));
        Arc::new(Handle(bucket, Mutex::default()))
    }
}

#[async_trait]
impl TestStore for ReferenceStore {
    async fn open(&self, bucket: &BucketName) -> Result<Arc<dyn KeyValue>, StartError> {
        Ok(self.handle(bucket, usize::MAX))
    }

    async fn open_small(&self, bucket: &BucketName) -> Result<Arc<dyn KeyValue>, StartError> {
        Ok(self.handle(bucket, SMALL_BUCKET_ENTRIES))
    }

    async fn advance_time(&self, duration: Duration) {
        self.clock.advance(duration).await;
        // Also advance tokio's paused clock, so that a polling loop eventually times out.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    fn watch_capacity(&self) -> usize {
        WATCH_CAPACITY
    }

    async fn make_unavailable(&self) {
        for bucket in self.buckets.lock().values() {
            bucket.table.lock().unavailable = bucket.defect != "ignores outages";
            if bucket.defect != "does not end watches on an outage" {
                bucket.updates.send_modify(|updates| updates.1 = true);
            }
        }
    }
}

impl Bucket {
    fn has_defect(&self, defect: &str) -> bool {
        self.defect == defect
    }

    fn check(&self, table: &Table) -> Result<(), StoreError> {
        let is_corrupt = self.has_defect("reports an outage as corruption");
        let kind = if is_corrupt { StoreErrorKind::Corrupt } else { StoreErrorKind::Unavailable };
        if table.unavailable { Err(StoreError::new(kind, "outage")) } else { Ok(()) }
    }

    fn record(&self, table: &mut Table, change: Change) {
        table.log.push(change);
        self.updates.send_modify(|updates| updates.0 = table.log.len());
    }

    fn expire(&self, table: &mut Table) {
        if self.has_defect("never expires entries") {
            return;
        }
        let now = self.clock.monotonic();
        let expired = table.entries.iter().filter(|(_, (_, expires_at))| *expires_at <= now);
        for key in expired.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            if self.has_defect("cannot recreate an expired key") && key.as_str() == "a" {
                continue;
            }
            table.entries.remove(&key);
            if !self.has_defect("does not report expiries") {
                self.record(table, Change::Removed(key));
            }
        }
    }

    fn meets_precondition(&self, found: Option<&Entry>, expected: Precondition) -> bool {
        match expected {
            Precondition::Any => true,
            Precondition::Absent => found.is_none() || self.has_defect("overwrites on create"),
            Precondition::Revision(revision) => found.is_some_and(|found| {
                found.revision == revision || self.has_defect("ignores the expected revision")
            }),
        }
    }

    fn next_change(&self, cursor: &mut usize) -> Option<Result<Change, StoreError>> {
        let mut table = self.table.lock();
        self.expire(&mut table);
        if let Err(error) = self.check(&table) {
            return (!self.has_defect("does not end watches on an outage")).then_some(Err(error));
        }
        if table.log.len() - *cursor > WATCH_CAPACITY {
            if !self.has_defect("skips changes for a slow watcher") {
                return Some(Err(StoreError::new(StoreErrorKind::Unavailable, "watcher lagged")));
            }
            *cursor = table.log.len() - 1;
        }
        *cursor += if self.has_defect("skips every second change") { 2 } else { 1 };
        let change = table.log.get(*cursor - 1).cloned();
        if change.is_none() {
            *cursor = (*cursor).min(table.log.len() + 1) - 1;
        }
        change.map(Ok)
    }
}

#[async_trait]
impl KeyValue for Handle {
    async fn read(&self, key: &StoreKey) -> Result<Option<Entry>, StoreError> {
        let bucket = &self.0;
        let mut table = bucket.table.lock();
        bucket.check(&table)?;
        bucket.expire(&mut table);
        let mut entry = table.entries.get(key).map(|(entry, _)| entry.clone());
        if let Some(entry) = entry.as_mut().filter(|_| bucket.has_defect("truncates values")) {
            entry.value.truncate(100);
        }
        if bucket.has_defect("caches reads") {
            return Ok(self.1.lock().entry(key.clone()).or_insert(entry).clone());
        }
        Ok(entry)
    }

    async fn write(
        &self,
        key: &StoreKey,
        value: Bytes,
        ttl: Duration,
        expected: Precondition,
    ) -> Result<WriteOutcome, StoreError> {
        tokio::task::yield_now().await;
        let bucket = &self.0;
        let max_length =
            MAX_VALUE - usize::from(bucket.has_defect("rejects a value at the size limit"));
        if value.len() > max_length && !bucket.has_defect("ignores the size limit") {
            return Err(StoreError::new(StoreErrorKind::TooLarge, ""));
        }
        if bucket.has_defect("checks the revision outside the lock") {
            let found = bucket.table.lock().entries.get(key).map(|(entry, _)| entry.clone());
            std::thread::sleep(Duration::from_millis(1));
            if !bucket.meets_precondition(found.as_ref(), expected) {
                return Ok(WriteOutcome::Conflict);
            }
        }
        let mut table = bucket.table.lock();
        bucket.check(&table)?;
        bucket.expire(&mut table);
        let found = table.entries.get(key).cloned();
        let current = found.as_ref().map(|(entry, _)| entry);
        if !bucket.has_defect("checks the revision outside the lock")
            && !bucket.meets_precondition(current, expected)
        {
            return Ok(WriteOutcome::Conflict);
        }
        let full = table.entries.len() >= bucket.max_entries;
        if full && (found.is_none() || bucket.has_defect("rejects updates when full")) {
            if bucket.has_defect("evicts entries when full") {
                table.entries.pop_first();
            } else if !bucket.has_defect("ignores the bucket limit") {
                return Err(StoreError::new(StoreErrorKind::Full, ""));
            }
        }
        let resets_revision = found.is_none() && bucket.has_defect("resets revisions");
        table.last = if resets_revision { 1 } else { table.last + 1 };
        let revision = Revision(table.last);
        let mut expires_at = bucket.clock.monotonic() + ttl;
        if let Some((_, first)) =
            found.as_ref().filter(|_| bucket.has_defect("does not renew the TTL"))
        {
            expires_at = *first;
        }
        let entry = Entry { value, revision };
        if found.is_none() || !bucket.has_defect("ignores updates") {
            table.entries.insert(key.clone(), (entry.clone(), expires_at));
        }
        bucket.record(&mut table, Change::Written(key.clone(), entry));
        Ok(WriteOutcome::Done(revision))
    }

    async fn remove(
        &self,
        key: &StoreKey,
        revision: Option<Revision>,
    ) -> Result<RemoveOutcome, StoreError> {
        tokio::task::yield_now().await;
        let bucket = &self.0;
        let mut table = bucket.table.lock();
        bucket.check(&table)?;
        bucket.expire(&mut table);
        let Some((entry, _)) = table.entries.get(key) else {
            let missed =
                bucket.has_defect("reports a conflict for a missing key") && revision.is_some();
            return Ok(if missed { RemoveOutcome::Conflict } else { RemoveOutcome::Done });
        };
        let mismatch = revision.is_some_and(|revision| revision != entry.revision);
        if mismatch && !bucket.has_defect("ignores the expected revision") {
            return Ok(RemoveOutcome::Conflict);
        }
        if !bucket.has_defect("keeps removed entries") {
            table.entries.remove(key);
        }
        bucket.record(&mut table, Change::Removed(key.clone()));
        Ok(RemoveOutcome::Done)
    }

    async fn watch(&self) -> Result<Changes, StoreError> {
        let bucket = Arc::clone(&self.0);
        let (mut initial, cursor) = {
            let mut table = bucket.table.lock();
            bucket.check(&table)?;
            bucket.expire(&mut table);
            let all = table.entries.iter();
            let all = all.map(|(key, (entry, _))| Change::Written(key.clone(), entry.clone()));
            (all.collect::<Vec<_>>(), table.log.len())
        };
        if bucket.has_defect("omits the initial entries") {
            initial.clear();
        }
        if !bucket.has_defect("never marks the end of the initial entries") {
            initial.push(Change::CaughtUp);
        }
        // Let concurrent writers run between the snapshot and the subscription.
        for _ in 0..50 {
            tokio::task::yield_now().await;
        }
        let late = bucket.has_defect("misses changes after the snapshot");
        let cursor = if late { bucket.table.lock().log.len() } else { cursor };
        let updates = bucket.updates.subscribe();
        let state = Some((bucket, updates, cursor));
        let changes = stream::unfold(state, |state| async {
            let (bucket, mut updates, mut cursor) = state?;
            loop {
                updates.borrow_and_update();
                match bucket.next_change(&mut cursor) {
                    Some(Ok(change)) => return Some((Ok(change), Some((bucket, updates, cursor)))),
                    Some(Err(error)) => return Some((Err(error), None)),
                    None => {}
                }
                let now = bucket.clock.monotonic();
                let next_expiry =
                    |table: &Table| table.entries.values().map(|(_, expires_at)| *expires_at).min();
                let remaining = next_expiry(&bucket.table.lock())
                    .map(|expires_at| expires_at.saturating_sub(now));
                tokio::select! {
                    changed = updates.changed() => changed.ok()?,
                    () = bucket.clock.sleep(remaining.unwrap_or(Duration::MAX)), if remaining.is_some() => {}
                }
            }
        });
        Ok(Box::pin(stream::iter(initial).map(Ok).chain(changes)))
    }

    fn max_value_bytes(&self) -> usize {
        MAX_VALUE
    }
}
