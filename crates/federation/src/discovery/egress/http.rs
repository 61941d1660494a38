//! An HTTPS client that enforces the egress rules.

use std::error::Error;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use reqwest::header::CONTENT_TYPE;
use rustls::{ClientConfig, RootCertStore};
use url::Url;

use super::{Egress, EgressError};

/// The maximum number of addresses tried for one name.
const MAX_ADDRESSES: usize = 32;

/// A DNS resolver.
#[async_trait]
pub trait Resolver: Send + Sync + fmt::Debug {
    /// Returns the addresses of `host`.
    ///
    /// # Errors
    /// Fails if the name does not exist or the lookup fails.
    async fn resolve(&self, host: &str) -> Result<Vec<IpAddr>, ResolveError>;
}

/// A failed DNS lookup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, thiserror::Error)]
#[error("DNS lookup failed")]
#[non_exhaustive]
pub struct ResolveError;

#[derive(Debug)]
pub(crate) struct SystemResolver;

#[async_trait]
impl Resolver for SystemResolver {
    async fn resolve(&self, host: &str) -> Result<Vec<IpAddr>, ResolveError> {
        let addresses = tokio::net::lookup_host((host, 0)).await.map_err(|_| ResolveError)?;
        Ok(addresses.map(|address| address.ip()).collect())
    }
}

/// Gives reqwest only addresses that passed the egress check, which prevents DNS rebinding.
#[derive(Clone)]
pub(super) struct CheckedResolver {
    pub(super) egress: Egress,
    pub(super) resolver: Arc<dyn Resolver>,
}

impl CheckedResolver {
    /// Resolves `host`. A single denied address rejects the whole name.
    pub(super) async fn addresses(&self, host: &str) -> Result<Vec<SocketAddr>, FetchError> {
        let addresses = self.resolver.resolve(host).await?;
        if addresses.is_empty() {
            return Err(ResolveError.into());
        }
        addresses.iter().try_for_each(|address| self.egress.check_address(host, *address))?;
        // reqwest replaces port 0 with the URL's port.
        Ok(addresses.into_iter().take(MAX_ADDRESSES).map(|ip| SocketAddr::new(ip, 0)).collect())
    }
}

impl reqwest::dns::Resolve for CheckedResolver {
    fn resolve(&self, name: reqwest::dns::Name) -> reqwest::dns::Resolving {
        let this = self.clone();
        Box::pin(async move {
            Ok(Box::new(this.addresses(name.as_str()).await?.into_iter()) as reqwest::dns::Addrs)
        })
    }
}

/// An error from an HTTPS request. It never contains text from the remote server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FetchError {
    /// The egress rules deny the destination.
    #[error("destination not allowed: {0}")]
    Egress(EgressError),
    /// The host name did not resolve.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// The connection failed before anything was sent.
    #[error("failed to connect")]
    Connect,
    /// The TLS handshake failed, for example because the certificate is untrusted.
    #[error("TLS handshake failed")]
    Tls,
    /// The request timed out and may have been received.
    #[error("request timed out")]
    Timeout,
    /// The connection broke or the response is not HTTP. The request may have been received.
    #[error("connection broken")]
    Broken,
    /// The response has an unexpected status. Redirects are not followed.
    #[error("unexpected HTTP status {0}")]
    Status(u16),
    /// The response exceeds this size in bytes.
    #[error("response larger than {0} bytes")]
    TooLarge(usize),
}

mesh_core::impl_from!(FetchError: Egress(EgressError));

#[derive(Debug, Clone, Copy)]
pub(crate) struct HttpLimits {
    pub(crate) connect: Duration,
    pub(crate) total: Duration,
    pub(crate) bytes: usize,
}

/// An HTTP/1.1 client without redirects, proxies, cookies or retries.
pub(crate) struct Http {
    client: reqwest::Client,
    pub(crate) egress: Egress,
    max_bytes: usize,
}

impl Http {
    /// Returns `None` if TLS cannot be configured.
    pub(crate) fn new(
        egress: Egress,
        resolver: Arc<dyn Resolver>,
        roots: RootCertStore,
        limits: HttpLimits,
    ) -> Option<Self> {
        let provider = crate::discovery::crypto_provider();
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .ok()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .dns_resolver(CheckedResolver { egress: egress.clone(), resolver })
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .https_only(true)
            .http1_only()
            .retry(reqwest::retry::never())
            .referer(false)
            .connect_timeout(limits.connect)
            .timeout(limits.total)
            .pool_max_idle_per_host(4)
            .pool_idle_timeout(Duration::from_secs(30))
            .build()
            .ok()?;
        Some(Self { client, egress, max_bytes: limits.bytes })
    }

    /// Returns the body at `url`. The status must be 200.
    pub(crate) async fn get(&self, url: &str) -> Result<Vec<u8>, FetchError> {
        let request = self.client.get(self.egress.parse_url(url)?);
        let mut response = request.send().await.map_err(|error| classify(&error))?;
        if response.status() != 200 {
            return Err(FetchError::Status(response.status().as_u16()));
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| classify(&error))? {
            if body.len() + chunk.len() > self.max_bytes {
                return Err(FetchError::TooLarge(self.max_bytes));
            }
            body.extend_from_slice(&chunk);
        }
        Ok(body)
    }

    /// Posts JSON to a URL from [`Egress::parse_url`]. Accepts any 2xx status and ignores the body.
    pub(crate) async fn post(&self, url: Url, body: Bytes) -> Result<(), FetchError> {
        let request = self.client.post(url).header(CONTENT_TYPE, "application/json").body(body);
        let status = request.send().await.map_err(|error| classify(&error))?.status();
        if status.is_success() { Ok(()) } else { Err(FetchError::Status(status.as_u16())) }
    }
}

fn classify(error: &reqwest::Error) -> FetchError {
    let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
    if let Some(from_resolver) = causes.clone().find_map(|cause| cause.downcast_ref::<FetchError>())
    {
        from_resolver.clone()
    } else if error.is_connect() {
        if causes.any(is_tls_error) { FetchError::Tls } else { FetchError::Connect }
    } else if error.is_timeout() {
        FetchError::Timeout
    } else {
        FetchError::Broken
    }
}

/// Looks inside I/O errors, which do not report the error that they wrap as their source.
fn is_tls_error(error: &(dyn Error + 'static)) -> bool {
    let wrapped = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    error.is::<rustls::Error>() || wrapped.is_some_and(|inner| is_tls_error(inner))
}
