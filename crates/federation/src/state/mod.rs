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

use futures_util::StreamExt as _;
use mesh_core::store::{Change, Changes, StoreError, StoreErrorKind, StoreKey};

#[cfg(test)]
pub(crate) use memory::{MemoryKv, MemoryKvLimits};
pub use replay::{OnStoreError, SharedReplayGuard, SharedReplayOptions};

/// Returns the next change of a watch. The end of the stream is an error.
pub(crate) async fn next_change(changes: &mut Changes) -> Result<Change, StoreError> {
    let ended = || Err(StoreError::new(StoreErrorKind::Unavailable, "the watch ended"));
    changes.next().await.unwrap_or_else(ended)
}

/// Validates a store key.
pub(crate) fn store_key(key: impl AsRef<str>) -> Result<StoreKey, StoreError> {
    StoreKey::new(key).map_err(|error| StoreError::new(StoreErrorKind::Other, error.to_string()))
}
