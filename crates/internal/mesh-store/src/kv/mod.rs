//! Key-value buckets in the store file, for a single gateway.

mod bucket;
mod table;
mod watch;

use std::time::Duration;

pub use bucket::StoreBucket;
pub(crate) use table::{KvTable, SCHEMA};

/// Options for [`Store::key_value`](crate::Store::key_value).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BucketOptions {
    /// The maximum number of entries. Default: 1,000,000.
    pub max_entries: u64,
    /// The maximum total size of keys and values, in bytes. Default: 64 MiB.
    ///
    /// Each entry uses about 150 more bytes in the file. The store's
    /// [`max_bytes`](crate::StoreOptions::max_bytes) should cover all buckets, or deduplication
    /// entries are evicted early.
    pub max_bytes: u64,
    /// The maximum size of one value, in bytes. Default: 64 KiB.
    pub max_value_size: usize,
    /// The number of changes by which a watcher may lag. Beyond it, the watch ends with an error.
    /// Default: 4,096.
    pub watch_backlog: usize,
    /// Whether writes are synced to disk and so survive a power failure. Unsynced writes still
    /// survive a process crash. Concurrent writes share one sync. Default: `true`.
    pub sync_writes: bool,
}

impl Default for BucketOptions {
    fn default() -> Self {
        Self {
            max_entries: 1_000_000,
            max_bytes: 64 << 20,
            max_value_size: 64 << 10,
            watch_backlog: 4096,
            sync_writes: true,
        }
    }
}

/// Converts a TTL to milliseconds, rounding up to at least 1.
fn ttl_millis(ttl: Duration) -> i64 {
    let millis = ttl.as_nanos().div_ceil(1_000_000).max(1);
    i64::try_from(millis).unwrap_or(i64::MAX)
}
