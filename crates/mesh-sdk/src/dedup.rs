//! The in-memory deduplication store.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::port::Clock;
use mesh_core::store::{DedupKey, DedupStatus, DedupStore, StoreError};
use parking_lot::Mutex;

use crate::retry::RetryPolicy;

/// A bounded in-memory [`DedupStore`] with one entry per handler and event.
///
/// It deduplicates for the lifetime of the process and never reports a run as interrupted.
/// `mesh-store` provides a durable store.
pub struct MemoryDedupStore(Mutex<Cache<()>>);

impl MemoryDedupStore {
    /// Creates a store that keeps 100,000 entries for [`RetryPolicy::MAX_RETRY_WINDOW`].
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self::with_limits(clock, 100_000, RetryPolicy::MAX_RETRY_WINDOW)
    }

    /// Creates a store that keeps `capacity` entries for `window`. A full store evicts its oldest
    /// entry, and that event is handled again if it is redelivered.
    #[must_use]
    pub fn with_limits(clock: Arc<dyn Clock>, capacity: usize, window: Duration) -> Self {
        Self(Mutex::new(Cache::new(clock, capacity, window)))
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        let mut cache = self.0.lock();
        cache.evict();
        cache.entries.len()
    }

    /// Returns whether the store has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[async_trait]
impl DedupStore for MemoryDedupStore {
    async fn begin(&self, key: &DedupKey) -> Result<DedupStatus, StoreError> {
        Ok(if self.0.lock().get(key).is_some() { DedupStatus::Processed } else { DedupStatus::New })
    }

    async fn record(&self, key: DedupKey) -> Result<(), StoreError> {
        self.0.lock().insert(key, ());
        Ok(())
    }

    /// Does nothing, because `begin` stores nothing.
    async fn forget(&self, _key: &DedupKey) -> Result<(), StoreError> {
        Ok(())
    }

    fn window(&self) -> Duration {
        self.0.lock().ttl
    }
}

impl fmt::Debug for MemoryDedupStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cache = self.0.lock();
        f.debug_struct("MemoryDedupStore")
            .field("capacity", &cache.capacity)
            .field("window", &cache.ttl)
            .finish_non_exhaustive()
    }
}

/// An entry's expiry time, and a sequence number that makes it unique.
type Expiry = (Duration, u64);

/// A bounded map whose entries expire after a fixed time. The oldest entry is evicted first.
pub(crate) struct Cache<V> {
    clock: Arc<dyn Clock>,
    capacity: usize,
    ttl: Duration,
    entries: HashMap<Arc<DedupKey>, (Expiry, V)>,
    by_expiry: BTreeMap<Expiry, Arc<DedupKey>>,
    sequence: u64,
}

impl<V> Cache<V> {
    pub(crate) fn new(clock: Arc<dyn Clock>, capacity: usize, ttl: Duration) -> Self {
        let (entries, by_expiry) = (HashMap::new(), BTreeMap::new());
        Self { clock, capacity: capacity.max(1), ttl, entries, by_expiry, sequence: 0 }
    }

    pub(crate) fn insert(&mut self, key: DedupKey, value: V) {
        self.sequence += 1;
        let expiry = (self.clock.monotonic().saturating_add(self.ttl), self.sequence);
        let key = Arc::new(key);
        if let Some((replaced, _)) = self.entries.insert(Arc::clone(&key), (expiry, value)) {
            self.by_expiry.remove(&replaced);
        }
        self.by_expiry.insert(expiry, key);
        self.evict();
    }

    pub(crate) fn get(&self, key: &DedupKey) -> Option<&V> {
        let ((expires, _), value) = self.entries.get(key)?;
        (*expires > self.clock.monotonic()).then_some(value)
    }

    pub(crate) fn remove(&mut self, key: &DedupKey) {
        if let Some((expiry, _)) = self.entries.remove(key) {
            self.by_expiry.remove(&expiry);
        }
    }

    fn evict(&mut self) {
        let now = self.clock.monotonic();
        while let Some(oldest) = self.by_expiry.first_entry() {
            if oldest.key().0 > now && self.entries.len() <= self.capacity {
                break;
            }
            self.entries.remove(&oldest.remove());
        }
    }
}
