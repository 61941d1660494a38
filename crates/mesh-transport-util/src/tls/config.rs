use std::sync::Arc;

use mesh_core::credential::Fingerprints;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::version::{TLS12, TLS13};

use crate::tls::{LastHandshake, PinnedVerifier};

/// A TLS client configuration, and the result of its most recent handshake.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct PinnedConfig {
    /// The rustls configuration to pass to the client library.
    pub config: ClientConfig,
    /// Updated by each handshake that uses `config`.
    pub handshake: LastHandshake,
}

/// An error building a TLS configuration.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The crypto provider does not support TLS 1.2 and 1.3. This cannot happen with the built-in
    /// provider.
    #[error("the crypto provider does not support TLS 1.2 and 1.3: {0}")]
    Provider(#[source] rustls::Error),
}

/// Returns a client configuration that accepts only servers with a pinned certificate.
///
/// It supports TLS 1.2 and 1.3, always uses the `ring` provider, and sends no client certificate.
/// Session resumption is disabled, because a resumed session presents no certificate.
///
/// # Errors
/// Fails if the crypto provider does not support these TLS versions.
pub fn client_config(pinned: &Fingerprints) -> Result<PinnedConfig, TlsError> {
    #[allow(deprecated, reason = "newer rustls versions warn that ring is not post-quantum")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = PinnedVerifier::new(pinned.clone(), &provider);
    let handshake = verifier.last_handshake();
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(TlsError::Provider)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(PinnedConfig { config, handshake })
}
