//! One realm's part of a store.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use mesh_core::name::RealmName;
use mesh_core::store::{
    Change, Changes, Entry, KeyValue, Precondition, RemoveOutcome, Revision, StoreError, StoreKey,
    WriteOutcome,
};
use sha2::{Digest as _, Sha256};

use super::store_key;

/// Returns a view of `store` that holds only the entries of `realm`.
pub(crate) fn scoped(store: Arc<dyn KeyValue>, realm: &RealmName) -> Arc<dyn KeyValue> {
    // A realm's name can be longer than a key.
    let hash = Sha256::digest(realm.as_str());
    let hash = hash.iter().take(16).fold(0, |id, byte| id << 8 | u128::from(*byte));
    Arc::new(Scoped { store, prefix: format!("{hash:032x}.") })
}

#[derive(Debug)]
struct Scoped {
    store: Arc<dyn KeyValue>,
    prefix: String,
}

impl Scoped {
    fn outer(&self, key: &StoreKey) -> Result<StoreKey, StoreError> {
        store_key(format!("{}{key}", self.prefix))
    }
}

#[async_trait]
impl KeyValue for Scoped {
    async fn read(&self, key: &StoreKey) -> Result<Option<Entry>, StoreError> {
        self.store.read(&self.outer(key)?).await
    }

    async fn write(
        &self,
        key: &StoreKey,
        value: Bytes,
        lifetime: Duration,
        precondition: Precondition,
    ) -> Result<WriteOutcome, StoreError> {
        self.store.write(&self.outer(key)?, value, lifetime, precondition).await
    }

    async fn remove(
        &self,
        key: &StoreKey,
        revision: Option<Revision>,
    ) -> Result<RemoveOutcome, StoreError> {
        self.store.remove(&self.outer(key)?, revision).await
    }

    async fn watch(&self) -> Result<Changes, StoreError> {
        let prefix = self.prefix.clone();
        let inner = move |key: StoreKey| StoreKey::new(key.as_str().strip_prefix(&prefix)?).ok();
        Ok(Box::pin(self.store.watch().await?.try_filter_map(move |change| {
            ready(Ok(match change {
                Change::Written(key, entry) => inner(key).map(|key| Change::Written(key, entry)),
                Change::Removed(key) => inner(key).map(Change::Removed),
                Change::CaughtUp => Some(Change::CaughtUp),
            }))
        })))
    }

    fn max_value_bytes(&self) -> usize {
        self.store.max_value_bytes()
    }
}
