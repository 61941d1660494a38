//! Direct delivery over HTTPS.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use lru::LruCache;
use mesh_core::name::RealmName;
use parking_lot::Mutex;

use super::client::Discovery;
use super::document::EndpointKind;
use super::egress::FetchError;
use crate::DirectErrorKind::{Failed, InDoubt, NoRoute, TooLarge};
use crate::{DirectError, DirectRoute, Freshness, cache};

/// How long a realm's endpoint is skipped after a failure.
const BACKOFF: Duration = Duration::from_secs(5);

/// Posts envelopes to the first endpoint in a realm's document that the egress rules allow.
///
/// | Outcome | Result |
/// |---|---|
/// | 2xx | `Ok` |
/// | no document, no endpoint, or a failure in the last 5 s | [`NoRoute`] |
/// | 413 | [`TooLarge`] |
/// | DNS, connect or TLS error, 3xx, other 4xx, 503 | [`Failed`] |
/// | other 5xx, timeout, broken connection | [`InDoubt`] |
#[derive(Debug)]
pub struct HttpsDirect {
    discovery: Arc<Discovery>,
    retry_at: Mutex<LruCache<RealmName, Duration>>,
}

impl HttpsDirect {
    /// Creates a direct route to the realms that `discovery` finds.
    #[must_use]
    pub fn new(discovery: Arc<Discovery>) -> Self {
        Self { discovery, retry_at: Mutex::new(LruCache::new(cache::CAPACITY)) }
    }
}

#[async_trait]
impl DirectRoute for HttpsDirect {
    async fn send(&self, realm: &RealmName, envelope: Bytes) -> Result<(), DirectError> {
        let Discovery { clock, http, .. } = &*self.discovery;
        if self.retry_at.lock().get(realm).is_some_and(|retry_at| clock.monotonic() < *retry_at) {
            return Err(DirectError::new(NoRoute).with_detail("the endpoint failed recently"));
        }
        let document = self.discovery.document(realm, Freshness::Cached).await;
        let document = document.map_err(|error| DirectError::new(NoRoute).with_source(error))?;
        let url =
            document.endpoints(EndpointKind::Https).find_map(|url| http.egress.parse_url(url).ok());
        let url =
            url.ok_or_else(|| DirectError::new(NoRoute).with_detail("no allowed endpoint"))?;
        let Err(error) = http.post(url, envelope).await else { return Ok(()) };
        let kind = match error {
            FetchError::Status(413) => TooLarge,
            // An overloaded endpoint returns 503 before it accepts anything.
            FetchError::Status(..500 | 503) => Failed,
            FetchError::Egress(_)
            | FetchError::Resolve(_)
            | FetchError::Connect
            | FetchError::Tls => Failed,
            _ => InDoubt,
        };
        if kind != TooLarge {
            self.retry_at.lock().put(realm.clone(), clock.monotonic().saturating_add(BACKOFF));
        }
        Err(DirectError::new(kind).with_source(error))
    }
}
