//! Tests with real handshakes between an in-process client and server.

use std::sync::Arc;

use mesh_core::credential::{Fingerprint, Fingerprints};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, IsCa, KeyPair, date_time_ymd,
};
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, HandshakeKind, OtherError, ProtocolVersion,
    ServerConfig, ServerConnection, SupportedProtocolVersion,
};
use sha2::{Digest, Sha256};

use crate::tls::{Tls, Trust};

const VERSIONS: [&SupportedProtocolVersion; 2] = [&TLS12, &TLS13];

struct Identity {
    certificate: Certificate,
    key: KeyPair,
}

/// Returns a self-signed certificate that names another host and expired in 2001.
fn identity() -> Identity {
    let mut params = CertificateParams::new(vec!["elsewhere.example".into()]).unwrap();
    params.not_before = date_time_ymd(2000, 1, 1);
    params.not_after = date_time_ymd(2001, 1, 1);
    let key = KeyPair::generate().unwrap();
    Identity { certificate: params.self_signed(&key).unwrap(), key }
}

fn pin(certificate: &Certificate) -> Fingerprint {
    Fingerprint::from_bytes(Sha256::digest(certificate.der()).into())
}

fn pinned(certificates: &[&Certificate]) -> Arc<ClientConfig> {
    let pins = certificates.iter().map(|certificate| pin(certificate)).collect();
    Tls::new(Trust::Pinned(Fingerprints::new(pins).unwrap())).client_config().unwrap()
}

/// Presents a certificate with any key. The rustls builder would reject a mismatched key.
#[derive(Debug)]
struct FixedCertificate(Arc<CertifiedKey>);

impl ResolvesServerCert for FixedCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }
}

fn server(
    certificate: CertificateDer<'static>,
    key: &KeyPair,
    version: &'static SupportedProtocolVersion,
) -> Arc<ServerConfig> {
    let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
    let presented = CertifiedKey::new(vec![certificate], any_supported_type(&key).unwrap());
    let config = ServerConfig::builder_with_provider(super::crypto_provider())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(FixedCertificate(Arc::new(presented))));
    Arc::new(config)
}

fn server_for(
    identity: &Identity,
    version: &'static SupportedProtocolVersion,
) -> Arc<ServerConfig> {
    server(identity.certificate.der().clone(), &identity.key, version)
}

type Peers = (ClientConnection, ServerConnection);

/// Exchanges bytes until the handshake is complete and any session tickets are delivered.
fn handshake(client: &ClientConfig, server: &Arc<ServerConfig>) -> Result<Peers, rustls::Error> {
    let name = ServerName::try_from("bus.example").unwrap();
    let mut client = ClientConnection::new(Arc::new(client.clone()), name)?;
    let mut server = ServerConnection::new(Arc::clone(server))?;
    while client.is_handshaking() || server.is_handshaking() || server.wants_write() {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        let mut read = wire.as_slice();
        while !read.is_empty() {
            server.read_tls(&mut read).unwrap();
            server.process_new_packets()?;
        }
        wire.clear();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        let mut read = wire.as_slice();
        while !read.is_empty() {
            client.read_tls(&mut read).unwrap();
            client.process_new_packets()?;
        }
    }
    Ok((client, server))
}

#[test]
fn accepts_pinned_certificate_despite_name_expiry_and_issuer() {
    let identity = identity();
    for version in VERSIONS {
        let pinned = pinned(&[&identity.certificate]);
        let (client, _) = handshake(&pinned, &server_for(&identity, version)).unwrap();
        assert_eq!(client.protocol_version(), Some(version.version));
    }
}

#[test]
fn rejects_pinned_certificate_without_its_key() {
    let real = identity();
    let attacker = identity();
    for version in VERSIONS {
        let pinned = pinned(&[&real.certificate]);
        let impostor = server(real.certificate.der().clone(), &attacker.key, version);
        let error = handshake(&pinned, &impostor).unwrap_err();
        let bad = rustls::Error::InvalidCertificate(CertificateError::BadSignature);
        assert_eq!(error, bad, "{version:?}");
    }
}

#[test]
fn rejects_unpinned_certificate_and_reports_both_fingerprints() {
    let real = identity();
    let other = identity();
    for version in VERSIONS {
        let pinned = pinned(&[&real.certificate]);
        let error = handshake(&pinned, &server_for(&other, version)).unwrap_err();
        let converted = super::stream_error(std::io::Error::other(error.clone()));
        assert!(std::error::Error::source(&converted).is_none(), "the cause is repeated");
        let rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) = error
        else {
            panic!("{error:?}");
        };
        let presented = pin(&other.certificate);
        let expected = pin(&real.certificate);
        assert_eq!(
            cause.to_string(),
            format!("the server's certificate has fingerprint {presented}, expected {expected}")
        );
    }
}

#[test]
fn accepts_either_of_two_pins() {
    let current = identity();
    let next = identity();
    let other = identity();
    let pinned = pinned(&[&current.certificate, &next.certificate]);
    for version in VERSIONS {
        handshake(&pinned, &server_for(&next, version)).unwrap();
        handshake(&pinned, &server_for(&current, version)).unwrap();
        handshake(&pinned, &server_for(&other, version)).unwrap_err();
    }
}

#[test]
fn session_resumption_cannot_bypass_verification() {
    let real = identity();
    let other = identity();
    for version in VERSIONS {
        let pinned = pinned(&[&real.certificate]);
        // This server shares the first one's session cache but presents another certificate.
        let before = server_for(&real, version);
        let mut after = ServerConfig::clone(&server_for(&other, version));
        after.session_storage = Arc::clone(&before.session_storage);
        after.ticketer = Arc::clone(&before.ticketer);
        for _ in 0..2 {
            let (client, _) = handshake(&pinned, &before).unwrap();
            assert_eq!(client.handshake_kind(), Some(HandshakeKind::Full), "{version:?}");
        }
        handshake(&pinned, &Arc::new(after)).unwrap_err();
    }
}

#[test]
fn roots_verify_the_issuer_and_the_host_name() {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let issue = |name: &str| {
        let params = CertificateParams::new([name.into()]);
        let key = KeyPair::generate().unwrap();
        Identity { certificate: params.unwrap().signed_by(&key, &ca).unwrap(), key }
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    let tls = Tls::new(Trust::Roots(file.path().into()));
    let error = tls.client_config().unwrap_err().to_string();
    assert!(error.contains("expected certificates in PEM format"), "{error}");

    std::fs::write(&file, ca.pem()).unwrap();
    let config = tls.client_config().unwrap();
    handshake(&config, &server_for(&issue("bus.example"), &TLS13)).unwrap();
    handshake(&config, &server_for(&issue("other.example"), &TLS13)).unwrap_err();
    handshake(&config, &server_for(&identity(), &TLS13)).unwrap_err();
}

#[test]
fn rejects_malformed_certificate_even_if_pinned() {
    let malformed = CertificateDer::from(b"not a certificate".to_vec());
    let pin = Fingerprint::from_bytes(Sha256::digest(&malformed).into());
    for version in VERSIONS {
        let pinned = Tls::new(Trust::Pinned(pin.into())).client_config().unwrap();
        let server = server(malformed.clone(), &identity().key, version);
        handshake(&pinned, &server).unwrap_err();
    }
}

#[test]
fn prefers_tls_1_3() {
    let identity = identity();
    let key = PrivatePkcs8KeyDer::from(identity.key.serialize_der()).into();
    let server = ServerConfig::builder_with_provider(super::crypto_provider())
        .with_protocol_versions(&VERSIONS)
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![identity.certificate.der().clone()], key)
        .unwrap();
    let pinned = pinned(&[&identity.certificate]);
    let (client, _) = handshake(&pinned, &Arc::new(server)).unwrap();
    assert_eq!(client.protocol_version(), Some(ProtocolVersion::TLSv1_3));
}
