//! TLS configuration for the raw client and the fake servers.

use std::io;
use std::sync::Arc;

use mesh_core::credential::Fingerprint;
use mesh_transport_util::tls::crypto_provider;
use mesh_transport_util::tls::{Tls, Trust};
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::Certificate;

/// Returns a connector that accepts only the certificate with the `pinned` fingerprint.
pub(crate) fn connector(pinned: &str) -> io::Result<TlsConnector> {
    let pin: Fingerprint = pinned.parse().map_err(io::Error::other)?;
    let config = Tls::new(Trust::Pinned(pin.into())).client_config();
    config.map(TlsConnector::from).map_err(io::Error::other)
}

/// Returns an acceptor that uses the certificate and key without checking that they match.
pub fn acceptor(pair: &Certificate) -> io::Result<TlsAcceptor> {
    let provider = crypto_provider();
    let key = PrivateKeyDer::from_pem_slice(pair.key_pem().as_bytes()).map_err(io::Error::other)?;
    let key = provider.key_provider.load_private_key(key).map_err(io::Error::other)?;
    let certified_key = CertifiedKey::new(vec![pair.der().to_vec().into()], key);
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)));
    Ok(TlsAcceptor::from(Arc::new(config)))
}
