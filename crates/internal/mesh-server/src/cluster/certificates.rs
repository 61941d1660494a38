//! The certificates for routes and admin endpoints. None of them expires.
//!
//! A root signs one certificate per member, which the member presents on routes and on its admin
//! endpoint. The operator's certificate is self-signed, and is the only trust anchor of the admin
//! endpoints. So a member cannot reconfigure another, and the operator's key opens no route.

use mesh_manifest::ClusterMember;
use mesh_transport_util::tls::{Tls, Trust, crypto_provider};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};

use crate::dir::{BusDir, FileError, create_dir, read_required, write_private};

// Paths in the bus directory and in members' directories. A member gets only its own key.
const DIRECTORY: &str = "cluster";
pub(super) const ROOT: &str = "cluster/root.pem";
const ROOT_KEY: &str = "cluster/root-key.pem";
const OPERATOR: &str = "cluster/operator.pem";
const OPERATOR_KEY: &str = "cluster/operator-key.pem";
pub(super) const MEMBER: &str = "cluster/member.pem";
pub(super) const MEMBER_KEY: &str = "cluster/member-key.pem";

fn params(common_name: &str, hosts: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, common_name);
    Ok(params)
}

fn root_params() -> Result<CertificateParams, rcgen::Error> {
    let mut params = params("mesh route root", Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    Ok(params)
}

/// A certificate and its key, in PEM.
struct Identity {
    certificate: String,
    key: String,
}

impl Identity {
    /// Generates a key and a certificate, which is self-signed unless `root_key` is given.
    fn generate(params: &CertificateParams, root_key: Option<&str>) -> Result<Self, rcgen::Error> {
        let key = KeyPair::generate()?;
        let certificate = match root_key {
            Some(pem) => {
                params.signed_by(&key, &Issuer::new(root_params()?, KeyPair::from_pem(pem)?))?
            }
            None => params.self_signed(&key)?,
        };
        Ok(Self { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    fn write(&self, dir: &BusDir, certificate: &str, key: &str) -> Result<(), FileError> {
        create_dir(&dir.path().join(DIRECTORY))?;
        write_private(&dir.path().join(certificate), self.certificate.as_bytes())?;
        write_private(&dir.path().join(key), self.key.as_bytes())
    }
}

/// Creates the root and the operator's certificate unless they exist, and returns whether it did.
pub(super) fn create_authorities(dir: &BusDir) -> Result<bool, FileError> {
    // This key is written last.
    if dir.path().join(OPERATOR_KEY).exists() {
        return Ok(false);
    }
    for (params, certificate, key) in [
        (root_params(), ROOT, ROOT_KEY),
        (params("mesh operator", Vec::new()), OPERATOR, OPERATOR_KEY),
    ] {
        let identity = params.and_then(|params| Identity::generate(&params, None));
        identity.map_err(|error| invalid(dir, error))?.write(dir, certificate, key)?;
    }
    Ok(true)
}

/// Makes the next [`create_authorities`] replace the root and the operator's certificate.
pub(super) fn discard_authorities(dir: &BusDir) -> Result<(), FileError> {
    let path = dir.path().join(OPERATOR_KEY);
    if path.exists() {
        std::fs::remove_file(&path).map_err(FileError::with_path(&path))
    } else {
        Ok(())
    }
}

/// Writes a new certificate and key for `member`, and the certificates that it trusts.
pub(super) fn issue(
    dir: &BusDir,
    member: &ClusterMember,
    member_dir: &BusDir,
) -> Result<(), FileError> {
    let root_key = read_required(&dir.path().join(ROOT_KEY))?;
    let hosts = [&member.route.host, &member.admin.host]
        .map(|host| host.address().map_or_else(|| host.to_string(), |ip| ip.to_string()));
    let identity = params(member.name.as_str(), hosts.into())
        .and_then(|params| Identity::generate(&params, Some(&String::from_utf8_lossy(&root_key))));
    identity.map_err(|error| invalid(dir, error))?.write(member_dir, MEMBER, MEMBER_KEY)?;
    for name in [ROOT, OPERATOR] {
        write_private(&member_dir.path().join(name), &read_required(&dir.path().join(name))?)?;
    }
    Ok(())
}

/// Returns the operator's TLS settings for admin endpoints.
pub(super) fn client_tls(dir: &BusDir) -> Tls {
    let [root, certificate, key] = [ROOT, OPERATOR, OPERATOR_KEY].map(|it| dir.path().join(it));
    Tls::new(Trust::Roots(root)).with_client_certificate(certificate, key)
}

/// Returns the TLS settings of a member's admin endpoint.
pub(super) fn server_config(dir: &BusDir) -> Result<ServerConfig, FileError> {
    let mut operator = RootCertStore::empty();
    let provider = crypto_provider();
    operator.add(read_pem(dir, OPERATOR)?).map_err(|error| invalid(dir, error))?;
    let verifier = WebPkiClientVerifier::builder_with_provider(operator.into(), provider.clone());
    ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| invalid(dir, error))?
        .with_client_cert_verifier(verifier.build().map_err(|error| invalid(dir, error))?)
        .with_single_cert(vec![read_pem(dir, MEMBER)?], read_pem(dir, MEMBER_KEY)?)
        .map_err(|error| invalid(dir, error))
}

fn read_pem<T: PemObject>(dir: &BusDir, name: &str) -> Result<T, FileError> {
    let path = dir.path().join(name);
    // The parser's error may quote a line of a key.
    T::from_pem_slice(&read_required(&path)?).map_err(|_| FileError::invalid(&path, "invalid PEM"))
}

fn invalid(dir: &BusDir, error: impl std::fmt::Display) -> FileError {
    FileError::invalid(&dir.path().join(DIRECTORY), error)
}
