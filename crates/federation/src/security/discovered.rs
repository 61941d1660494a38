//! Keys from discovery documents.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::name::RealmName;

use super::keys::Keys;
use super::source::{KeySource, KeySourceError};
use crate::Freshness;
use crate::cache::{Busy, Cache};
use crate::discovery::{Discovery, DiscoveryError};

/// The TTL of keys embedded in a document. It is short because the document has its own cache.
const INLINE_TTL: Duration = Duration::from_secs(60);

/// Fetches the keys that realms publish in their MXDISC/1 document or at its `jwksUri`.
///
/// Keys are cached like [documents](Discovery), so a withdrawn key can stay valid for up to 24 hours.
/// A token with an unknown key triggers a refresh, at most once in 30 s per realm.
///
/// At most 32 messages wait for the keys of one realm, and 256 for those of all
/// [unlisted](crate::discovery::DiscoveryOptions::listed) realms. This is below the gateway's
/// [`max_waiting`](crate::edge::EdgeLimits::max_waiting), so a slow server cannot block other realms.
#[derive(Debug)]
pub struct DiscoveredKeys {
    discovery: Arc<Discovery>,
    cache: Cache<Keys, KeySourceError>,
}

impl DiscoveredKeys {
    /// Creates a source for the realms that `discovery` finds.
    #[must_use]
    pub fn new(discovery: Arc<Discovery>) -> Self {
        let listed = discovery.cache.listed.clone();
        Self { cache: Cache::new(Arc::clone(&discovery.clock), 256, 32, listed), discovery }
    }
}

#[async_trait]
impl KeySource for DiscoveredKeys {
    async fn keys(
        &self,
        realm: &RealmName,
        freshness: Freshness,
    ) -> Result<Arc<Keys>, KeySourceError> {
        let failed = |error| match error {
            DiscoveryError::Busy => KeySourceError::Busy,
            error => KeySourceError::Fetch(error.to_string()),
        };
        let fetch = async {
            let document = self.discovery.document(realm, freshness).await.map_err(failed)?;
            if let Some(jwks) = document.jwks() {
                return Ok((Keys::from_jwks(jwks)?, INLINE_TTL));
            }
            let uri = document.jwks_uri().ok_or(KeySourceError::Unknown)?;
            let jwks = self.discovery.jwks(uri).await.map_err(failed)?;
            Ok((Keys::from_jwks(&jwks)?, document.max_age()))
        };
        self.cache.get(realm, freshness, fetch).await
    }
}

impl From<Busy> for KeySourceError {
    fn from(_: Busy) -> Self {
        Self::Busy
    }
}
