//! Fetches and caches the documents of other realms.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::RealmName;
use mesh_core::port::Clock;
use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use super::document::{Document, DocumentError, MAX_BYTES};
use super::egress::{Egress, EgressError, FetchError, Http, HttpLimits, Resolver, SystemResolver};
use crate::Freshness;
use crate::cache::{Busy, Cache};

/// The size of the token bucket that limits fetches for unlisted realms, whose names an
/// attacker can invent.
const LOOKUP_BURST: u32 = 50;
const LOOKUP_INTERVAL: Duration = Duration::from_millis(100);

/// Fetches MXDISC/1 documents over HTTPS and caches them.
///
/// A realm with a lowercase DNS name is looked up at `https://<realm>/.well-known/mx`. Any other
/// realm must be configured in [`DiscoveryOptions`]. Redirects and proxy variables are ignored, and
/// a document must name the realm that was looked up.
///
/// Up to 1,024 documents are cached for their `maxAgeMs`, clamped to between 1 min and 24 h.
/// Failures are cached for 30 s. Fetches for [unlisted](DiscoveryOptions::listed) realms are limited
/// to 16 at a time and 10 per second, with a burst of 50. Cache expiry uses the
/// injected clock; network timeouts use tokio's clock.
///
/// ```no_run
/// # use std::sync::Arc;
/// use mesh_federation::Freshness;
/// use mesh_federation::discovery::{Discovery, DiscoveryOptions};
///
/// # async fn run(clock: Arc<dyn mesh_core::port::Clock>) -> Result<(), Box<dyn std::error::Error>> {
/// let url = "https://shop.example/mx.json";
/// let options = DiscoveryOptions::default().with_url("shop".parse()?, url);
/// let discovery = Discovery::new(options, clock)?;
/// let document = discovery.document(&"shop".parse()?, Freshness::Cached).await?;
/// # Ok(()) }
/// ```
pub struct Discovery {
    pub(crate) clock: Arc<dyn Clock>,
    pub(super) http: Http,
    pub(crate) cache: Cache<Document, DiscoveryError>,
    configured: HashMap<RealmName, Source>,
    /// The time at which the lookup token bucket is full again.
    bucket_full_at: Mutex<Duration>,
}

/// Options for [`Discovery`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct DiscoveryOptions {
    /// The allowed destinations. Default: public addresses on port 443.
    pub egress: Egress,
    /// The DNS resolver. Default: the system's.
    pub resolver: Arc<dyn Resolver>,
    /// The trusted certificate authorities. Default: the system's.
    pub roots: Roots,
    /// Timeout for connecting. Default: 2 s.
    pub connect_timeout: Duration,
    /// Timeout for a whole request. Default: 5 s.
    pub timeout: Duration,
    /// Realms that are exempt from the shared limits on fetches, as is any realm with a configured
    /// URL or document. Default: none.
    pub listed: HashSet<RealmName>,
    pub(super) configured: HashMap<RealmName, Source>,
}

#[derive(Debug, Clone)]
pub(super) enum Source {
    Url(String),
    Static(Arc<Document>),
}

impl DiscoveryOptions {
    /// Sets the URL of a realm's document.
    #[must_use]
    pub fn with_url(mut self, realm: RealmName, url: impl Into<String>) -> Self {
        self.configured.insert(realm, Source::Url(url.into()));
        self
    }

    /// Adds a static document, which is used instead of fetching one for its realm.
    #[must_use]
    pub fn with_document(mut self, document: Document) -> Self {
        self.configured.insert(document.realm().clone(), Source::Static(Arc::new(document)));
        self
    }
}

impl Default for DiscoveryOptions {
    fn default() -> Self {
        Self {
            egress: Egress::public(),
            resolver: Arc::new(SystemResolver),
            roots: Roots::default(),
            connect_timeout: Duration::from_secs(2),
            timeout: Duration::from_secs(5),
            listed: HashSet::new(),
            configured: HashMap::new(),
        }
    }
}

/// The trusted certificate authorities. The default is the operating system's store.
#[derive(Debug, Clone, Default)]
pub struct Roots(Option<String>);

impl Roots {
    /// Trusts only the certificates in the PEM `text`.
    #[must_use]
    pub fn pem(text: impl Into<String>) -> Self {
        Self(Some(text.into()))
    }

    fn load(&self) -> Option<RootCertStore> {
        let mut store = RootCertStore::empty();
        if let Some(text) = &self.0 {
            for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
                store.add(certificate.ok()?).ok()?;
            }
        } else {
            // System stores often contain old certificates that cannot be parsed.
            let _ = store.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        (!store.is_empty()).then_some(store)
    }
}

/// An error from [`Discovery::new`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// There are no root certificates, or one is invalid.
    #[error("root certificates are missing or invalid")]
    Roots,
    /// The egress rules deny a configured URL.
    #[error("the discovery URL of {realm} is not allowed: {error}")]
    Url {
        /// The configured realm.
        realm: RealmName,
        /// The violated rule.
        error: EgressError,
    },
    /// The TLS client could not be created.
    #[error("failed to configure TLS")]
    Tls,
}

/// An error from looking up a realm. It never contains text from the remote server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DiscoveryError {
    /// The realm is not configured and its name is not a DNS name.
    #[error("no discovery URL for this realm")]
    NoUrl,
    /// The request failed.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// The response is not a valid document.
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// The document names a different realm.
    #[error("the document names a different realm")]
    WrongRealm,
    /// The JWKS is not UTF-8.
    #[error("the JWKS is not valid UTF-8")]
    InvalidUtf8,
    /// A limit on lookups was reached.
    #[error("too many discovery lookups")]
    Busy,
}

impl From<Busy> for DiscoveryError {
    fn from(_: Busy) -> Self {
        Self::Busy
    }
}

impl Discovery {
    /// Creates a client. This blocks while it loads the root certificates.
    ///
    /// # Errors
    /// See [`SetupError`].
    pub fn new(options: DiscoveryOptions, clock: Arc<dyn Clock>) -> Result<Self, SetupError> {
        let DiscoveryOptions {
            egress, resolver, roots, connect_timeout, timeout, configured, ..
        } = options;
        for (realm, source) in &configured {
            if let Source::Url(url) = source {
                egress
                    .check(url)
                    .map_err(|error| SetupError::Url { realm: realm.clone(), error })?;
            }
        }
        let limits = HttpLimits { connect: connect_timeout, total: timeout, bytes: MAX_BYTES };
        let roots = roots.load().ok_or(SetupError::Roots)?;
        let http = Http::new(egress, resolver, roots, limits).ok_or(SetupError::Tls)?;
        let listed = options.listed.iter().chain(configured.keys()).cloned().collect();
        let cache = Cache::new(Arc::clone(&clock), 1024, 256, listed);
        Ok(Self { clock, http, cache, configured, bucket_full_at: Mutex::default() })
    }

    /// Returns the document of `realm`.
    ///
    /// # Errors
    /// See [`DiscoveryError`].
    pub async fn document(
        &self,
        realm: &RealmName,
        freshness: Freshness,
    ) -> Result<Arc<Document>, DiscoveryError> {
        let url = match self.configured.get(realm) {
            Some(Source::Static(document)) => return Ok(Arc::clone(document)),
            Some(Source::Url(url)) => url.clone(),
            None => well_known_url(realm).ok_or(DiscoveryError::NoUrl)?,
        };
        let fetch = async {
            if !self.cache.listed.contains(realm) && !self.take_lookup_token() {
                return Err(DiscoveryError::Busy);
            }
            let document = Document::from_slice(&self.http.get(&url).await?)?;
            if document.realm() != realm {
                return Err(DiscoveryError::WrongRealm);
            }
            let max_age = document.max_age();
            Ok((document, max_age))
        };
        self.cache.get(realm, freshness, fetch).await
    }

    /// Fetches the JWKS at a document's `jwksUri`, without caching.
    ///
    /// # Errors
    /// See [`DiscoveryError`].
    pub async fn jwks(&self, uri: &str) -> Result<String, DiscoveryError> {
        String::from_utf8(self.http.get(uri).await?).map_err(|_| DiscoveryError::InvalidUtf8)
    }

    fn take_lookup_token(&self) -> bool {
        let now = self.clock.monotonic();
        let mut full_at = self.bucket_full_at.lock();
        let next = (*full_at).max(now).saturating_add(LOOKUP_INTERVAL);
        let available = next <= now.saturating_add(LOOKUP_INTERVAL * LOOKUP_BURST);
        if available {
            *full_at = next;
        }
        available
    }
}

impl fmt::Debug for Discovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Discovery").field("egress", &self.http.egress).finish_non_exhaustive()
    }
}

/// Returns `https://<realm>/.well-known/mx` if the realm's name is a suitable DNS name.
///
/// The name must be lowercase, because realms are case-sensitive and hosts are not. It needs two or
/// more labels and a letter in the last, which excludes IP addresses and local host names.
pub(super) fn well_known_url(realm: &RealmName) -> Option<String> {
    let name = realm.as_str();
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let (_, last) = name.rsplit_once('.')?;
    let is_valid = name.len() <= 253
        && name.split('.').all(is_label)
        && last.bytes().any(|byte| byte.is_ascii_lowercase());
    is_valid.then(|| format!("https://{name}/.well-known/mx"))
}
