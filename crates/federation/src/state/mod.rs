//! What a gateway has to remember (protocol §8, durable state), over the port
//! [`KeyValue`](mesh_core::store::KeyValue).
//!
//! | where | for whom | who expires entries |
//! |---|---|---|
//! | [`InMemoryState`] | one gateway, for as long as its process lives; the default | the process |
//! | `mesh_store::Store::key_value` | one gateway; survives a kill and a restart | the process |
//! | `mesh_transport_nats::NatsState` | several gateways of one realm | the server |

mod memory;
mod replay;

use futures_util::StreamExt as _;
use mesh_core::store::{Change, Changes, StoreError, StoreErrorKind, StoreKey};

pub use memory::{InMemoryState, MemoryUsage, StateLimits};
pub use replay::{SharedReplay, SharedReplayOptions, StoreAway};

/// Returns the next change of a watch. The end of the stream is an error.
pub(crate) async fn next_change(changes: &mut Changes) -> Result<Change, StoreError> {
    let ended = || Err(StoreError::new(StoreErrorKind::Unavailable, "the watch ended"));
    changes.next().await.unwrap_or_else(ended)
}

/// Validates a store key.
pub(crate) fn store_key(key: impl AsRef<str>) -> Result<StoreKey, StoreError> {
    StoreKey::new(key).map_err(|error| StoreError::new(StoreErrorKind::Other, error.to_string()))
}
