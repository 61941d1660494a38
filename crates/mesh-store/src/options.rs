use std::time::Duration;

/// Options for [`Store::open`](crate::Store::open).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "constructed with `..StoreOptions::default()`")]
pub struct StoreOptions {
    /// The maximum size of the data in the file, excluding a write-ahead log of about 4 MB. Above
    /// it, the oldest deduplication entries are evicted. Default: 256 MiB.
    pub max_bytes: u64,
    /// The limits on deduplication entries.
    pub dedup: DedupLimits,
}

/// The retention time and capacity of the deduplication table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "constructed with `..DedupLimits::default()`")]
pub struct DedupLimits {
    /// How long entries are retained. Default: 7 days, the maximum age of the event stream, so that
    /// redeliveries are still recognised after a long outage.
    pub window: Duration,
    /// The maximum number of entries, with one entry per handler and event. Default: 1,000,000,
    /// which takes about 70 MB.
    ///
    /// Above it, the oldest entry is evicted, and its event is handled again if it is redelivered.
    /// Evictions are counted and logged.
    pub capacity: u64,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self { max_bytes: 256 << 20, dedup: DedupLimits::default() }
    }
}

impl Default for DedupLimits {
    fn default() -> Self {
        Self { window: Duration::from_secs(7 * 24 * 60 * 60), capacity: 1_000_000 }
    }
}
