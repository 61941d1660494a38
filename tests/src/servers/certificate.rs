use std::path::Path;
use std::{fmt, fs};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair,
    PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use ring::digest::{SHA256, digest};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use super::ServerError;

/// The validity period of a certificate, relative to today.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Validity {
    /// Valid from 2001 to 2121.
    Current,
    /// Expired in 2002.
    Expired,
    /// Not valid until 2120.
    NotYetValid,
}

/// A certificate authority.
#[derive(Debug)]
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    /// Generates an authority.
    ///
    /// # Errors
    /// Returns [`ServerError::Certificate`] if key generation fails.
    pub fn new() -> Result<Self, ServerError> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "test authority");
        CertifiedIssuer::self_signed(params, new_key()?).map(Self).map_err(certificate_error)
    }

    /// Returns the authority's certificate.
    #[must_use]
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate for a host name or an IP address.
    ///
    /// # Errors
    /// Returns [`ServerError::Certificate`] if the name is invalid.
    pub fn issue(&self, name: &str) -> Result<Certificate, ServerError> {
        let params = CertificateParams::new([name.to_owned()]).map_err(certificate_error)?;
        let key = new_key()?;
        let certificate = params.signed_by(&key, &self.0).map_err(certificate_error)?;
        let der = certificate.der().to_vec();
        Ok(Certificate { cert_pem: certificate.pem(), key_pem: key.serialize_pem(), der })
    }
}

/// A certificate with its key, by default a self-signed one. `Debug` shows the fingerprint only.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    cert_pem: String,
    key_pem: String,
    der: Vec<u8>,
}

impl Certificate {
    /// Generates a currently valid certificate for `localhost` and `127.0.0.1`.
    ///
    /// # Errors
    /// Returns [`ServerError::Certificate`] if key generation fails.
    pub fn local() -> Result<Self, ServerError> {
        Self::new(&["localhost", "127.0.0.1"], Validity::Current)
    }

    /// Generates a certificate for the given host names or IP addresses.
    ///
    /// # Errors
    /// Returns [`ServerError::Certificate`] if a name is invalid.
    pub fn new(names: &[&str], validity: Validity) -> Result<Self, ServerError> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).map_err(certificate_error)?;
        let (from, until) = match validity {
            Validity::Current => (2001, 2121),
            Validity::Expired => (2001, 2002),
            Validity::NotYetValid => (2120, 2121),
        };
        params.not_before = date_time_ymd(from, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        let key = new_key()?;
        let certificate = params.self_signed(&key).map_err(certificate_error)?;
        Ok(Self {
            cert_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
            der: certificate.der().to_vec(),
        })
    }

    /// Reads a certificate and its key from PEM files.
    pub(crate) fn read(certificate: &Path, key: &Path) -> Result<Self, ServerError> {
        let read = |path| fs::read_to_string(path).map_err(ServerError::io("reading a PEM file"));
        let cert_pem = read(certificate)?;
        let der = CertificateDer::from_pem_slice(cert_pem.as_bytes())
            .map_err(|error| ServerError::Certificate(error.to_string()))?;
        Ok(Self { cert_pem, key_pem: read(key)?, der: der.to_vec() })
    }

    /// Returns the same certificate with a different key, as an attacker who copied the certificate
    /// would have. A real server refuses to start with it, so use
    /// [`FakeNats`](super::nats::FakeNats).
    ///
    /// # Errors
    /// Returns [`ServerError::Certificate`] if key generation fails.
    pub fn with_wrong_key(&self) -> Result<Self, ServerError> {
        Ok(Self { key_pem: new_key()?.serialize_pem(), ..self.clone() })
    }

    /// Returns the certificate in PEM format.
    #[must_use]
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Returns the private key in PKCS #8 PEM format.
    #[must_use]
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Returns the certificate in DER format.
    #[must_use]
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Returns the fingerprint that a credential pins (protocol §5).
    #[must_use]
    pub fn fingerprint(&self) -> String {
        fingerprint(&self.der)
    }
}

/// Returns the SHA-256 digest of a DER certificate as 64 lowercase hex digits.
pub(crate) fn fingerprint(der: &[u8]) -> String {
    digest(&SHA256, der).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn new_key() -> Result<KeyPair, ServerError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(certificate_error)
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn certificate_error(error: rcgen::Error) -> ServerError {
    ServerError::Certificate(error.to_string())
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Certificate").field(&self.fingerprint()).finish()
    }
}
