//! Sources of public keys.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use mesh_core::name::RealmName;

use super::keys::{Keys, KeysError};
use crate::Freshness;

/// A source of other realms' public keys.
#[async_trait]
pub trait KeySource: Send + Sync + fmt::Debug {
    /// Returns the keys of `realm`.
    ///
    /// [`Freshness::Refresh`] is passed when a token names an unknown key. Any sender can cause this,
    /// so the source must limit how often it fetches.
    ///
    /// # Errors
    /// After an error, messages from the realm are refused.
    async fn keys(
        &self,
        realm: &RealmName,
        freshness: Freshness,
    ) -> Result<Arc<Keys>, KeySourceError>;
}

/// An error from a [`KeySource`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeySourceError {
    /// The source has no keys for the realm.
    #[error("no keys for this realm")]
    Unknown,
    /// The fetch failed. The message contains no text from the remote server.
    #[error("failed to fetch keys: {0}")]
    Fetch(String),
    /// The fetched JWKS is invalid.
    #[error("failed to load keys: {0}")]
    Keys(KeysError),
    /// A limit on fetches was reached.
    #[error("too many key fetches")]
    Busy,
}

mesh_core::impl_from!(KeySourceError: Keys(KeysError));

/// A fixed set of keys.
#[derive(Debug, Clone, Default)]
pub struct StaticKeys(HashMap<RealmName, Arc<Keys>>);

impl StaticKeys {
    /// Creates an empty set.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the keys of `realm`.
    #[must_use]
    pub fn with(mut self, realm: RealmName, keys: Keys) -> Self {
        self.0.insert(realm, Arc::new(keys));
        self
    }
}

#[async_trait]
impl KeySource for StaticKeys {
    async fn keys(&self, realm: &RealmName, _: Freshness) -> Result<Arc<Keys>, KeySourceError> {
        self.0.get(realm).cloned().ok_or(KeySourceError::Unknown)
    }
}

/// Uses the second source only for realms that are unknown to the first.
#[async_trait]
impl<A: KeySource, B: KeySource> KeySource for (A, B) {
    async fn keys(
        &self,
        realm: &RealmName,
        freshness: Freshness,
    ) -> Result<Arc<Keys>, KeySourceError> {
        match self.0.keys(realm, freshness).await {
            Err(KeySourceError::Unknown) => self.1.keys(realm, freshness).await,
            result => result,
        }
    }
}

#[async_trait]
impl<S: KeySource + ?Sized> KeySource for Arc<S> {
    async fn keys(
        &self,
        realm: &RealmName,
        freshness: Freshness,
    ) -> Result<Arc<Keys>, KeySourceError> {
        (**self).keys(realm, freshness).await
    }
}
