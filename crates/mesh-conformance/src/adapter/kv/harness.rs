//! The traits through which the key-value suite starts a store and connects to it.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::store::{BucketName, KeyValue};

use crate::adapter::suite::{Hook, StartError};

/// An optional harness feature. A case is skipped if it needs a feature that the harness lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreHook {
    /// [`TestStore::open_small`].
    SmallBucket,
    /// [`TestStore::watch_capacity`].
    WatchCapacity,
    /// [`TestStore::make_unavailable`].
    Outage,
}

impl From<StoreHook> for Hook {
    fn from(hook: StoreHook) -> Self {
        match hook {
            StoreHook::SmallBucket => Self::SmallBucket,
            StoreHook::WatchCapacity => Self::WatchCapacity,
            StoreHook::Outage => Self::Outage,
        }
    }
}

/// Starts stores for the suite. Each key-value backend implements it.
#[async_trait]
pub trait StoreHarness: Send + Sync {
    /// Starts an empty store that is isolated from all others.
    ///
    /// # Errors
    /// Any error fails the case.
    async fn start(&self) -> Result<Arc<dyn TestStore>, StartError>;

    /// Returns whether the stores support `hook`. Default: `false`.
    fn supports(&self, _hook: StoreHook) -> bool {
        false
    }

    /// Returns the TTL of entries that must expire during a case. With a real clock, use the
    /// shortest TTL that the store supports. Default: 1 s.
    fn ttl(&self) -> Duration {
        Duration::from_secs(1)
    }

    /// Returns the real-time limit for one operation. Default: 10 s.
    fn operation_timeout(&self) -> Duration {
        Duration::from_secs(10)
    }
}

/// A running store under test.
#[async_trait]
pub trait TestStore: Send + Sync {
    /// Opens a bucket, and creates it if necessary. If the store has connections, each call uses a
    /// new one.
    ///
    /// # Errors
    /// Any error fails the case.
    async fn open(&self, bucket: &BucketName) -> Result<Arc<dyn KeyValue>, StartError>;

    /// Opens a bucket that holds at least two and fewer than 1,000 entries of 256 bytes. Only
    /// called if the harness [supports](StoreHarness::supports) it.
    ///
    /// # Errors
    /// Any error fails the case.
    async fn open_small(&self, bucket: &BucketName) -> Result<Arc<dyn KeyValue>, StartError> {
        let _ = bucket;
        Err(Hook::SmallBucket.to_string().into())
    }

    /// Advances the store's time by `duration`. Default: sleeps.
    async fn advance_time(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    /// Returns the number of changes that an idle watcher can lag behind before its watch ends.
    /// Only called if the harness [supports](StoreHarness::supports) it.
    fn watch_capacity(&self) -> usize {
        0
    }

    /// Makes the store unavailable to all handles, like a crash or a network failure. Only called
    /// if the harness [supports](StoreHarness::supports) it.
    async fn make_unavailable(&self) {}

    /// Stops the store.
    async fn stop(&self) {}
}
