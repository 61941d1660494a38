//! The in-memory deduplication store.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::event::EventId;
use mesh_core::port::Clock;
use mesh_core::store::{
    DedupKey, DedupStatus, DedupStore, Fingerprint, RunHistory, RunKey, RunOutcome, StoreError,
};
use parking_lot::Mutex;

/// A bounded in-memory [`DedupStore`] with one entry per handler and event.
///
/// It deduplicates and counts attempts for the lifetime of the process. It cannot know which
/// handlers were running when an earlier process died, so on NATS an event that kills the process is
/// redelivered, together with the other events in flight, until the broker's limit dead-letters them
/// all. `mesh_sdk::store` provides a durable store.
pub struct MemoryDedupStore(Mutex<Entries>);

/// Separate maps keep heavy traffic from evicting the failure counts.
struct Entries {
    processed: Cache<DedupKey, Fingerprint>,
    histories: Cache<RunKey, RunHistory>,
    hasher: RandomState,
}

impl Entries {
    /// The length in bytes from which an event ID is stored as a hash, to bound memory use.
    const LONG_ID: usize = 128;

    fn shorten(&self, run: &RunKey) -> RunKey {
        let id = &run.key.event;
        let mut short = run.clone();
        if id.as_str().len() >= Self::LONG_ID {
            // The padding keeps hashes distinct from the IDs that are stored unchanged.
            let [high, low] = [0, 1].map(|half: u8| self.hasher.hash_one((half, id)));
            let hash = format!("{high:0width$x}{low:016x}", width = Self::LONG_ID - 16);
            short.key.event = EventId::new(hash).unwrap_or(short.key.event);
        }
        short
    }
}

impl MemoryDedupStore {
    /// Creates a store that keeps 100,000 entries for 24 hours.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self::with_limits(clock, 100_000, Duration::from_secs(24 * 60 * 60))
    }

    /// Creates a store that keeps `capacity` entries for `window`. A full store evicts its oldest
    /// entry, and that event is handled again if it is redelivered.
    #[must_use]
    pub fn with_limits(clock: Arc<dyn Clock>, capacity: usize, window: Duration) -> Self {
        let processed = Cache::new(Arc::clone(&clock), capacity, window);
        let histories = Cache::new(clock, capacity, window);
        Self(Mutex::new(Entries { processed, histories, hasher: RandomState::new() }))
    }

    /// Returns the number of entries for processed events.
    #[must_use]
    pub fn len(&self) -> usize {
        let processed = &mut self.0.lock().processed;
        processed.evict();
        processed.entries.len()
    }

    /// Returns whether the store has no entries for processed events.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[async_trait]
impl DedupStore for MemoryDedupStore {
    async fn begin(&self, run: &RunKey, expected: &RunHistory) -> Result<DedupStatus, StoreError> {
        let entries = self.0.lock();
        let run = &entries.shorten(run);
        if let Some(fingerprint) = entries.processed.get(&run.key) {
            return Ok(DedupStatus::Processed(*fingerprint));
        }
        let history = entries.histories.get(run).cloned().unwrap_or_default();
        Ok(if history == *expected { DedupStatus::Started } else { DedupStatus::Changed(history) })
    }

    async fn finish(&self, run: &RunKey, outcome: RunOutcome) -> Result<(), StoreError> {
        // Starts are not recorded, so there is no run to cancel.
        if outcome == RunOutcome::Cancelled {
            return Ok(());
        }
        let mut entries = self.0.lock();
        let run = &entries.shorten(run);
        let history = entries.histories.get(run).cloned().unwrap_or_default();
        if let Some(fingerprint) = outcome.fingerprint() {
            entries.processed.insert(run.key.clone(), fingerprint);
        }
        match history.after(outcome) {
            Some(history) => entries.histories.insert(run.clone(), history),
            // A success ends the history.
            None => entries.histories.remove(run),
        }
        Ok(())
    }

    fn location(&self) -> String {
        "memory".to_owned()
    }

    fn window(&self) -> Duration {
        self.0.lock().processed.ttl
    }
}

impl fmt::Debug for MemoryDedupStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let processed = &self.0.lock().processed;
        f.debug_struct("MemoryDedupStore")
            .field("capacity", &processed.capacity)
            .field("window", &processed.ttl)
            .finish_non_exhaustive()
    }
}

/// An entry's expiry time, and a sequence number that makes it unique.
type Expiry = (Duration, u64);

/// A bounded map whose entries expire after a fixed time. The oldest entry is evicted first.
struct Cache<K, V> {
    clock: Arc<dyn Clock>,
    capacity: usize,
    ttl: Duration,
    entries: HashMap<Arc<K>, (Expiry, V)>,
    by_expiry: BTreeMap<Expiry, Arc<K>>,
    sequence: u64,
}

impl<K: Eq + Hash, V> Cache<K, V> {
    fn new(clock: Arc<dyn Clock>, capacity: usize, ttl: Duration) -> Self {
        Self {
            clock,
            capacity: capacity.max(1),
            ttl,
            entries: HashMap::new(),
            by_expiry: BTreeMap::new(),
            sequence: 0,
        }
    }

    fn insert(&mut self, key: K, value: V) {
        self.sequence += 1;
        let expiry = (self.clock.monotonic().saturating_add(self.ttl), self.sequence);
        let key = Arc::new(key);
        if let Some((replaced, _)) = self.entries.insert(Arc::clone(&key), (expiry, value)) {
            self.by_expiry.remove(&replaced);
        }
        self.by_expiry.insert(expiry, key);
        self.evict();
    }

    fn get(&self, key: &K) -> Option<&V> {
        let ((expires, _), value) = self.entries.get(key)?;
        (*expires > self.clock.monotonic()).then_some(value)
    }

    fn remove(&mut self, key: &K) {
        if let Some((expiry, _)) = self.entries.remove(key) {
            self.by_expiry.remove(&expiry);
        }
    }

    fn evict(&mut self) {
        let now = self.clock.monotonic();
        while let Some(oldest) = self.by_expiry.first_entry() {
            let (expires, _) = *oldest.key();
            if expires > now && self.entries.len() <= self.capacity {
                break;
            }
            self.entries.remove(&oldest.remove());
        }
    }
}
