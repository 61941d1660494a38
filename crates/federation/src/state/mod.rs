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
use std::time::Duration;

use futures_util::StreamExt as _;
use mesh_core::name::RealmName;
use mesh_core::store::{
    Change, Changes, KeyValue, Precondition, StoreError, StoreErrorKind, StoreKey,
};
use mesh_core::text::Printable;

use crate::lease::FederationError;

#[cfg(test)]
pub(crate) use memory::{MemoryKv, MemoryKvLimits};
pub use replay::{OnStoreError, SharedReplayGuard, SharedReplayOptions};

/// The entry that names the realm to which a store belongs.
const OWNER_KEY: &str = "realm";
/// Every entry needs a lifetime. This one must outlast the leases and sessions beside it.
const OWNER_LIFETIME: Duration = Duration::from_hours(100 * 365 * 24);

/// The stores that hold a gateway's state. The replicas of a realm must all use the same ones.
///
/// A store for leases or sessions belongs to the first realm that uses it. The gateway of another
/// realm fails to start with [`FederationError::ForeignStore`].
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

/// Records that `store` belongs to `realm`, unless it belongs to another. The keys of leases, sessions
/// and the forwarder's lock do not name the realm, so two realms would take each other's entries.
pub(crate) async fn claim(store: &dyn KeyValue, realm: &RealmName) -> Result<(), FederationError> {
    let key = store_key(OWNER_KEY)?;
    loop {
        match store.read(&key).await? {
            Some(owner) if owner.value == realm.as_str() => return Ok(()),
            Some(owner) => {
                let owner = Printable(&String::from_utf8_lossy(&owner.value)).to_string();
                return Err(FederationError::ForeignStore { owner });
            }
            // If another gateway writes first, the next read shows its realm.
            None => {
                let name = realm.as_str().to_owned().into();
                let _ = store.write(&key, name, OWNER_LIFETIME, Precondition::Absent).await?;
            }
        }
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
