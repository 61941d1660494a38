use std::sync::Arc;

use mesh_core::credential::{Fingerprint, Fingerprints};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError, SignatureScheme};
use sha2::{Digest, Sha256};

use crate::tls::{LastHandshake, VerifyError};

/// A certificate verifier that accepts only a server with a pinned certificate and its private key.
///
/// The SHA-256 fingerprint of the leaf certificate's DER encoding must be pinned. The chain, host
/// name, validity period and OCSP response are ignored. The handshake signature is still verified
/// by rustls; otherwise anyone with a copy of the public certificate could impersonate the server.
#[derive(Debug)]
pub struct PinnedVerifier {
    pinned: Fingerprints,
    algorithms: WebPkiSupportedAlgorithms,
    handshake: LastHandshake,
}

impl PinnedVerifier {
    /// Creates a verifier that checks signatures with the algorithms of `provider`.
    #[must_use]
    pub fn new(pinned: Fingerprints, provider: &CryptoProvider) -> Self {
        Self {
            pinned,
            algorithms: provider.signature_verification_algorithms,
            handshake: LastHandshake::default(),
        }
    }

    /// Returns a handle to the result of the most recent handshake.
    #[must_use]
    pub fn last_handshake(&self) -> LastHandshake {
        self.handshake.clone()
    }

    /// Returns the error of the most recent handshake, or `None` if the server was accepted.
    #[must_use]
    pub fn last_error(&self) -> Option<VerifyError> {
        self.handshake.error()
    }

    fn record_signature_result(
        &self,
        cert: &CertificateDer<'_>,
        verified: Result<HandshakeSignatureValid, Error>,
    ) -> Result<HandshakeSignatureValid, Error> {
        verified.inspect_err(|reason| {
            let presented = fingerprint(cert);
            self.handshake
                .record_error(VerifyError::Signature { presented, reason: reason.clone() });
        })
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
        let presented = fingerprint(end_entity);
        self.handshake.record_certificate(presented);
        if self.pinned.contains(&presented) {
            return Ok(ServerCertVerified::assertion());
        }
        let error = VerifyError::Fingerprint { presented, pinned: self.pinned.clone() };
        self.handshake.record_error(error.clone());
        Err(Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error)))))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.record_signature_result(
            cert,
            verify_tls12_signature(message, cert, dss, &self.algorithms),
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.record_signature_result(
            cert,
            verify_tls13_signature(message, cert, dss, &self.algorithms),
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn fingerprint(certificate: &CertificateDer<'_>) -> Fingerprint {
    Fingerprint::from_bytes(Sha256::digest(certificate).into())
}
