//! Durable gateway state (protocol §8), stored through the [`KeyValue`](mesh_core::store::KeyValue)
//! port.
//!
//! | Store | Scope | Entries are expired by |
//! |---|---|---|
//! | `mesh_sdk::store::Store::key_value` | one gateway, across crashes and restarts | the process |
//! | `mesh_transport_nats::NatsKv` | several gateways of one realm | the server |

#[cfg(test)]
mod memory;
mod replay;

use std::fmt;
use std::sync::Arc;

use futures_util::StreamExt as _;
use mesh_core::store::{Change, Changes, KeyValue, StoreError, StoreErrorKind, StoreKey};

#[cfg(test)]
pub(crate) use memory::{MemoryKv, MemoryKvLimits};
pub use replay::{OnStoreError, SharedReplayGuard, SharedReplayOptions};

/// The stores that hold a gateway's state. The replicas of a realm must all use the same ones, and no
/// other realm may use them.
#[derive(Clone)]
pub struct Stores {
    /// Leases that other realms hold on this realm's events.
    pub leases: Arc<dyn KeyValue>,
    /// The session directory.
    pub sessions: Arc<dyn KeyValue>,
    /// The IDs of recent messages, by which duplicates are recognised.
    pub replay: Arc<dyn KeyValue>,
}

impl fmt::Debug for Stores {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stores").finish_non_exhaustive()
    }
}

/// Returns the next change of a watch. The end of the stream is an error.
pub(crate) async fn next_change(changes: &mut Changes) -> Result<Change, StoreError> {
    let ended = || Err(StoreError::new(StoreErrorKind::Unavailable, "the watch ended"));
    changes.next().await.unwrap_or_else(ended)
}

/// Validates a store key.
pub(crate) fn store_key(key: impl AsRef<str>) -> Result<StoreKey, StoreError> {
    StoreKey::new(key).map_err(|error| StoreError::new(StoreErrorKind::Other, error.to_string()))
}
