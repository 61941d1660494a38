use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt;

use async_trait::async_trait;
use mesh_core::provision::{GrantedCredential, ProvisionKey};
use parking_lot::Mutex;

/// Stores granted credentials, so that a repeated request gets the same reply (protocol §6).
///
/// A persistent implementation must encrypt the credentials. Error messages are sent to the
/// controller and must not contain secrets.
///
/// A provider makes one call per key at a time, but other processes that share the store may use
/// the same key concurrently.
#[async_trait]
pub trait GrantStore: Send + Sync + fmt::Debug {
    /// Returns the credential stored under `key`.
    ///
    /// # Errors
    /// An error fails the grant before the provisioner is called.
    async fn get(&self, key: &ProvisionKey) -> Result<Option<GrantedCredential>, String>;

    /// Atomically stores `granted` if `key` has no credential, and returns the stored credential.
    ///
    /// # Errors
    /// An error fails the grant, and the credential is not sent.
    async fn get_or_insert(
        &self,
        key: &ProvisionKey,
        granted: GrantedCredential,
    ) -> Result<GrantedCredential, String>;

    /// Removes the credential stored under `key`, if there is one.
    ///
    /// # Errors
    /// An error fails the withdrawal before the provisioner is called.
    async fn remove(&self, key: &ProvisionKey) -> Result<(), String>;
}

/// An in-memory [`GrantStore`]. When it is full, new grants fail. Default capacity: 10,000.
pub struct MemoryGrantStore {
    grants: Mutex<HashMap<ProvisionKey, GrantedCredential>>,
    capacity: usize,
}

impl MemoryGrantStore {
    /// Creates a store that holds at most `capacity` grants.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> Self {
        Self { grants: Mutex::default(), capacity }
    }

    /// Returns the number of stored grants.
    #[must_use]
    pub fn len(&self) -> usize {
        self.grants.lock().len()
    }

    /// Returns whether the store has no grants.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Default for MemoryGrantStore {
    fn default() -> Self {
        Self::with_capacity(10_000)
    }
}

#[async_trait]
impl GrantStore for MemoryGrantStore {
    async fn get(&self, key: &ProvisionKey) -> Result<Option<GrantedCredential>, String> {
        Ok(self.grants.lock().get(key).cloned())
    }

    async fn get_or_insert(
        &self,
        key: &ProvisionKey,
        granted: GrantedCredential,
    ) -> Result<GrantedCredential, String> {
        let mut grants = self.grants.lock();
        let len = grants.len();
        match grants.entry(key.clone()) {
            Entry::Occupied(entry) => Ok(entry.get().clone()),
            Entry::Vacant(_) if len >= self.capacity => {
                Err(format!("the grant store is full ({len} grants)"))
            }
            Entry::Vacant(entry) => Ok(entry.insert(granted).clone()),
        }
    }

    async fn remove(&self, key: &ProvisionKey) -> Result<(), String> {
        self.grants.lock().remove(key);
        Ok(())
    }
}

impl fmt::Debug for MemoryGrantStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryGrantStore")
            .field("len", &self.len())
            .field("capacity", &self.capacity)
            .finish_non_exhaustive()
    }
}
