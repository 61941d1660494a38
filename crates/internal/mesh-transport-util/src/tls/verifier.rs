use std::sync::Arc;

use mesh_core::credential::{Fingerprint, Fingerprints};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError, SignatureScheme};
use sha2::{Digest, Sha256};

#[derive(Debug, thiserror::Error)]
#[error("the server's certificate has fingerprint {presented}, expected {}", pinned.join(" or "))]
struct NotPinned {
    presented: Fingerprint,
    pinned: Vec<String>,
}

/// A certificate verifier that accepts only a server with a pinned certificate and its private key.
///
/// The SHA-256 fingerprint of the leaf certificate's DER encoding must be pinned. The chain, host
/// name, validity period and OCSP response are ignored. The handshake signature is still verified
/// by rustls; otherwise anyone with a copy of the public certificate could impersonate the server.
#[derive(Debug)]
pub(super) struct PinnedVerifier {
    pinned: Fingerprints,
    algorithms: WebPkiSupportedAlgorithms,
}

impl PinnedVerifier {
    /// Creates a verifier that checks signatures with the algorithms of `provider`.
    pub(super) fn new(pinned: Fingerprints, provider: &CryptoProvider) -> Self {
        Self { pinned, algorithms: provider.signature_verification_algorithms }
    }
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let presented = Fingerprint::from_bytes(Sha256::digest(end_entity).into());
        if self.pinned.contains(&presented) {
            return Ok(ServerCertVerified::assertion());
        }
        let pinned = self.pinned.iter().map(ToString::to_string).collect();
        let error = NotPinned { presented, pinned };
        Err(Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error)))))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
