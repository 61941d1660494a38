//! TLS settings and the client handshake.

mod verifier;

#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_core::credential::{Fingerprints, Host, ServerTrust, redact_url};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::text::Printable;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
pub use tokio_rustls::client::TlsStream;

use self::verifier::PinnedVerifier;

/// Returns the algorithms of ring. Pass them to rustls explicitly: the default provider is
/// process-wide, and belongs to the application.
#[must_use]
#[allow(deprecated, reason = "newer rustls versions warn that ring is not post-quantum")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The TLS settings of an [`Endpoint`](crate::Endpoint). TLS 1.2 and 1.3 are supported.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Tls {
    /// The accepted server certificates.
    pub trust: Trust,
    /// The PEM files of the client's certificate chain and private key. Default: none.
    pub client_certificate: Option<(PathBuf, PathBuf)>,
    /// On NATS, whether the handshake precedes the server's `INFO`. This must match the server's
    /// `handshake_first` setting. Default: `false`.
    pub handshake_first: bool,
}

/// The way in which a server's certificate is verified.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Trust {
    /// The certificate must be valid for the host and issued under one of the system's roots.
    SystemRoots,
    /// The certificate must be valid for the host and issued under a root in this PEM file.
    Roots(PathBuf),
    /// The certificate must be valid for the host and issued under a root in this PEM text.
    RootsPem(String),
    /// The certificate must have one of these SHA-256 fingerprints. Its issuer, host names and
    /// validity period are ignored.
    Pinned(Fingerprints),
    /// The caller's own configuration, which also determines the client certificate.
    Custom(Arc<ClientConfig>),
}

impl From<&ServerTrust> for Trust {
    fn from(trust: &ServerTrust) -> Self {
        match trust {
            ServerTrust::Pinned(pins) => Self::Pinned(pins.clone()),
            ServerTrust::Authorities(pem) => Self::RootsPem(pem.clone()),
            ServerTrust::SystemRoots => Self::SystemRoots,
        }
    }
}

impl Tls {
    /// Creates settings without a client certificate.
    #[must_use]
    pub fn new(trust: Trust) -> Self {
        Self { trust, client_certificate: None, handshake_first: false }
    }

    /// Sets [`handshake_first`](Self::handshake_first).
    #[must_use]
    pub fn with_handshake_first(self, handshake_first: bool) -> Self {
        Self { handshake_first, ..self }
    }

    /// Presents the certificate chain and the private key in these PEM files to the server.
    #[must_use]
    pub fn with_client_certificate(
        self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        Self { client_certificate: Some((certificate.into(), key.into())), ..self }
    }

    /// Reads the files and returns the rustls configuration.
    ///
    /// # Errors
    /// `Invalid` if a file cannot be read or has no usable certificate or key.
    pub fn client_config(&self) -> Result<Arc<ClientConfig>, TransportError> {
        let provider = crypto_provider();
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(invalid)?;
        let builder = match &self.trust {
            Trust::Custom(_) if self.client_certificate.is_some() => {
                return Err(invalid("set the client certificate in the custom TLS configuration"));
            }
            Trust::Custom(config) => return Ok(Arc::clone(config)),
            Trust::SystemRoots => {
                let certificates = rustls_native_certs::load_native_certs().certs;
                builder.with_root_certificates(root_store(certificates, "the system")?)
            }
            Trust::Roots(path) => {
                builder.with_root_certificates(root_store(certificates(path)?, path.display())?)
            }
            Trust::RootsPem(pem) => {
                let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten();
                builder.with_root_certificates(root_store(certificates.collect(), "`ca`")?)
            }
            Trust::Pinned(pins) => {
                let verifier = Arc::new(PinnedVerifier::new(pins.clone(), &provider));
                builder.dangerous().with_custom_certificate_verifier(verifier)
            }
        };
        let mut config = match &self.client_certificate {
            None => builder.with_no_client_auth(),
            Some((chain, key)) => builder
                .with_client_auth_cert(certificates(chain)?, private_key(key)?)
                .map_err(|error| file_error(key, error))?,
        };
        // A resumed session presents no certificate, so a pin would not be checked.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    /// Performs the handshake with `host`. Intended for adapters, which must add a timeout.
    ///
    /// # Errors
    /// `Denied` if the server is not trusted or does not use TLS, `Disconnected` if the connection
    /// is lost, and the errors of [`client_config`](Self::client_config).
    pub async fn handshake(
        &self,
        host: &Host,
        stream: TcpStream,
    ) -> Result<TlsStream<TcpStream>, TransportError> {
        let name = match host.address() {
            Some(address) => ServerName::from(address),
            None => ServerName::try_from(host.to_string()).map_err(invalid)?,
        };
        let connector = TlsConnector::from(self.client_config()?);
        connector.connect(name, stream).await.map_err(stream_error)
    }
}

/// Converts an I/O error that occurs while connecting: `Denied` for a TLS error, and otherwise
/// `Disconnected`. Intended for adapters. With TLS 1.3, a rejected client certificate is reported by
/// the first read after the handshake.
#[must_use]
pub fn stream_error(error: io::Error) -> TransportError {
    let (kind, detail) = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        None => (ErrorKind::Disconnected, error.to_string()),
        Some(rustls::Error::InvalidMessage(_)) => {
            (ErrorKind::Denied, "the server did not start a TLS handshake".to_owned())
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(cause))) => {
            // `openssl req -x509` makes such a certificate by default, and Go's clients accept it.
            let cause = cause.to_string().replace(
                "CaUsedAsEndEntity",
                "the server's certificate is marked as an authority; issue it with CA:FALSE",
            );
            // `error` is not a source here, because it only repeats the cause in its `Debug` form.
            return TransportError::new(ErrorKind::Denied, Operation::Connect)
                .with_detail(Printable(&cause).to_string());
        }
        Some(cause @ rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            let hint = "name the authority that has issued it; see docs/reference/brokers.md";
            (ErrorKind::Denied, format!("TLS handshake failed: {cause}; {hint}"))
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::BadSignature)) => {
            let detail =
                "invalid signature: the certificate is forged, or the server lacks its key";
            (ErrorKind::Denied, detail.to_owned())
        }
        Some(other) => (ErrorKind::Denied, format!("TLS handshake failed: {other}")),
    };
    TransportError::new(kind, Operation::Connect)
        .with_detail(Printable(&detail).to_string())
        .with_source(error)
}

/// Returns whether a handshake has failed because the server answered in plain text.
#[must_use]
pub fn is_plain_text_answer(error: &TransportError) -> bool {
    let cause = error.downcast_source::<io::Error>().and_then(io::Error::get_ref);
    matches!(cause.and_then(|cause| cause.downcast_ref()), Some(rustls::Error::InvalidMessage(_)))
}

fn root_store(
    certificates: Vec<CertificateDer<'_>>,
    origin: impl Display,
) -> Result<RootCertStore, TransportError> {
    let mut roots = RootCertStore::empty();
    match roots.add_parsable_certificates(certificates) {
        (0, _) => Err(invalid(format!("{origin} has no usable root certificates"))),
        _ => Ok(roots),
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TransportError> {
    let pem = read_pem(path)?;
    let certificates =
        CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let certificates = certificates.ok().filter(|certificates| !certificates.is_empty());
    certificates.ok_or_else(|| file_error(path, "expected certificates in PEM format"))
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TransportError> {
    let pem = read_pem(path)?;
    // The parser's error could quote the key.
    PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|_| file_error(path, "expected an unencrypted private key in PEM format"))
}

fn read_pem(path: &Path) -> Result<String, TransportError> {
    let bytes = std::fs::read(path).map_err(|error| file_error(path, error))?;
    mesh_core::text::decode(&bytes).map(str::to_owned).map_err(|error| file_error(path, error))
}

fn file_error(path: &Path, cause: impl Display) -> TransportError {
    invalid(format!("cannot use {}: {cause}", redact_url(&path.to_string_lossy())))
}

fn invalid(detail: impl Display) -> TransportError {
    TransportError::new(ErrorKind::Invalid, Operation::Connect).with_detail(detail.to_string())
}
