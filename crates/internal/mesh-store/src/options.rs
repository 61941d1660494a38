use std::time::Duration;

use mesh_core::topology::EventLimits;

/// Options for [`Store::open`](crate::Store::open).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreOptions {
    /// The maximum size of the data in the file, excluding a write-ahead log of about 4 MB. Above
    /// it, the oldest deduplication entries are evicted, once a second. Default: 256 MiB.
    pub max_bytes: u64,
    /// The limits on deduplication entries.
    pub dedup: DedupLimits,
    /// What the record of a handled event survives. Default: [`Durability::ProcessCrash`], with which
    /// a power failure may repeat a handler but loses no event. Key-value buckets are unaffected.
    pub dedup_durability: Durability,
}

/// The kind of failure that a write must survive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Durability {
    /// The write has reached the operating system.
    ProcessCrash,
    /// The write has been synced to disk.
    PowerLoss,
}

/// The retention time and capacity of the deduplication entries. Processes that share a file
/// should use the same limits, because each process applies its limits to all entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DedupLimits {
    /// How long entries are retained. Default: 90 days ([`EventLimits::MAX_AGE`]), so that a
    /// redelivery is recognised for as long as any event stream retains the event.
    pub window: Duration,
    /// The maximum number of successes, with one entry per handler and event. Default: 1,000,000,
    /// which takes about 80 MB. Unfinished and unsuccessful runs are limited separately, to the same
    /// number or 100,000, whichever is lower.
    ///
    /// Above it, the oldest entry is evicted, and its event is handled again if it is redelivered.
    /// Evictions are counted and logged.
    pub capacity: u64,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            max_bytes: 256 << 20,
            dedup: DedupLimits::default(),
            dedup_durability: Durability::ProcessCrash,
        }
    }
}

impl Default for DedupLimits {
    fn default() -> Self {
        Self { window: EventLimits::MAX_AGE, capacity: 1_000_000 }
    }
}
