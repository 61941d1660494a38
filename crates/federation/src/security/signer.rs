//! Private keys: generation and signing.

use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jsonwebtoken::Header;
use mesh_core::json::RawJson;
use mesh_core::mx::Envelope;
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;
use ring::digest::{SHA256, digest};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _,
};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;

use super::keys::{Algorithm, MAX_KID_BYTES};
use super::token::{Claims, EnvelopeClaims, TYPE};
use crate::{Sign, SignError};

/// Signs a realm's outgoing envelopes (MXSEC/1, protocol §8). `Debug` never shows the private key.
///
/// ```
/// use mesh_federation::security::{Algorithm, Signer, generate};
///
/// let key = generate(Algorithm::EdDsa)?;
/// let signer = Signer::eddsa_pem("shop".parse()?, key.kid(), key.pem())?;
/// println!(r#"JWKS: {{"keys":[{}]}}"#, key.jwk());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Signer {
    realm: RealmName,
    kid: String,
    key: PrivateKey,
    random: SystemRandom,
    lifetime: u64,
}

enum PrivateKey {
    EdDsa(Ed25519KeyPair),
    Es256(EcdsaKeyPair),
}

/// An error from creating a [`Signer`]. It never contains key material.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SignerError {
    /// The PEM text has no PKCS#8 `PRIVATE KEY` section.
    #[error("no PKCS#8 private key in the PEM")]
    Pem,
    /// The key is corrupt or not for this algorithm.
    #[error("not a private key for {0}")]
    Key(Algorithm),
    /// The key ID is empty or longer than 128 bytes.
    #[error("the key ID must be 1 to {MAX_KID_BYTES} bytes long")]
    KeyId,
}

impl Signer {
    /// Creates a signer from an Ed25519 key in PKCS#8 PEM format.
    ///
    /// # Errors
    /// See [`SignerError`].
    pub fn eddsa_pem(
        realm: RealmName,
        kid: impl Into<String>,
        pem: &str,
    ) -> Result<Self, SignerError> {
        let der = pkcs8(pem)?;
        let key = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der.secret_pkcs8_der())
            .map_err(|_| SignerError::Key(Algorithm::EdDsa))?;
        Self::new(realm, kid.into(), PrivateKey::EdDsa(key))
    }

    /// Creates a signer from a P-256 key in PKCS#8 PEM format.
    ///
    /// # Errors
    /// See [`SignerError`].
    pub fn es256_pem(
        realm: RealmName,
        kid: impl Into<String>,
        pem: &str,
    ) -> Result<Self, SignerError> {
        let der = pkcs8(pem)?;
        let key = EcdsaKeyPair::from_pkcs8(
            &ECDSA_P256_SHA256_FIXED_SIGNING,
            der.secret_pkcs8_der(),
            &SystemRandom::new(),
        )
        .map_err(|_| SignerError::Key(Algorithm::Es256))?;
        Self::new(realm, kid.into(), PrivateKey::Es256(key))
    }

    fn new(realm: RealmName, kid: String, key: PrivateKey) -> Result<Self, SignerError> {
        if !(1..=MAX_KID_BYTES).contains(&kid.len()) {
            return Err(SignerError::KeyId);
        }
        Ok(Self { realm, kid, key, random: SystemRandom::new(), lifetime: 60 })
    }

    /// Sets the token lifetime, in whole seconds from 1 s to 4 min. Default: 1 min.
    #[must_use]
    pub fn with_lifetime(mut self, lifetime: Duration) -> Self {
        self.lifetime = lifetime.as_secs().clamp(1, 240);
        self
    }

    /// Returns the signature algorithm.
    pub(crate) const fn algorithm(&self) -> Algorithm {
        match self.key {
            PrivateKey::EdDsa(_) => Algorithm::EdDsa,
            PrivateKey::Es256(_) => Algorithm::Es256,
        }
    }

    /// Sets the envelope's `auth` field. Changing the type, paths, `replyTo`, `msgId`,
    /// `correlationId`, `principal`, body or error afterwards invalidates the token.
    ///
    /// # Errors
    /// Fails if the envelope is from another realm or has no `msgId`.
    pub fn sign_in_place(
        &self,
        envelope: &mut Envelope<'_>,
        now: Timestamp,
    ) -> Result<(), SignError> {
        envelope.auth = Some(self.sign(envelope, now)?);
        Ok(())
    }

    fn header(&self) -> Header {
        let mut header = Header::new(match self.algorithm() {
            Algorithm::EdDsa => jsonwebtoken::Algorithm::EdDSA,
            Algorithm::Es256 => jsonwebtoken::Algorithm::ES256,
        });
        header.typ = Some(TYPE.to_owned());
        header.kid = Some(self.kid.clone());
        header
    }

    /// Signs a header and claims, and returns the JWS compact serialization.
    pub(super) fn compact(
        &self,
        header: &impl serde::Serialize,
        claims: &impl serde::Serialize,
    ) -> Result<String, SignError> {
        let part = |bytes: Result<Vec<u8>, _>| {
            bytes.map(|bytes| URL_SAFE_NO_PAD.encode(bytes)).map_err(SignError::new)
        };
        let header = part(serde_json::to_vec(header))?;
        let claims = part(serde_json::to_vec(claims))?;
        let message = format!("{header}.{claims}");
        let signature = match &self.key {
            PrivateKey::EdDsa(key) => URL_SAFE_NO_PAD.encode(key.sign(message.as_bytes())),
            PrivateKey::Es256(key) => {
                let signature = key.sign(&self.random, message.as_bytes());
                URL_SAFE_NO_PAD
                    .encode(signature.map_err(|_| SignError::new("ECDSA signing failed"))?)
            }
        };
        Ok(format!("{message}.{signature}"))
    }
}

impl Sign for Signer {
    fn sign(&self, envelope: &Envelope<'_>, now: Timestamp) -> Result<RawJson<'static>, SignError> {
        if envelope.from.realm != self.realm {
            return Err(SignError::new("the envelope is not from the signer's realm"));
        }
        let iat = u64::try_from(now.as_millis()).unwrap_or(0) / 1000;
        let claims = Claims {
            iss: self.realm.as_str().into(),
            aud: envelope.to.realm.as_str().into(),
            jti: envelope.msg_id.as_deref().ok_or_else(|| SignError::new("missing msgId"))?.into(),
            iat,
            nbf: None,
            exp: iat.saturating_add(self.lifetime),
            mx: EnvelopeClaims::from_envelope(envelope),
        };
        Ok(RawJson::string(&self.compact(&self.header(), &claims)?))
    }
}

fn pkcs8(pem: &str) -> Result<PrivatePkcs8KeyDer<'static>, SignerError> {
    PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| SignerError::Pem)
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signer")
            .field("realm", &self.realm)
            .field("kid", &self.kid)
            .field("algorithm", &self.algorithm())
            .finish_non_exhaustive()
    }
}

/// A new key pair. `Debug` shows only the key ID.
pub struct GeneratedKey {
    pem: String,
    jwk: String,
    kid: String,
}

/// Key generation failed, usually because the system's random source is unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("failed to generate a key")]
#[non_exhaustive]
pub struct GenerateError;

impl From<ring::error::Unspecified> for GenerateError {
    fn from(_: ring::error::Unspecified) -> Self {
        Self
    }
}

impl From<ring::error::KeyRejected> for GenerateError {
    fn from(_: ring::error::KeyRejected) -> Self {
        Self
    }
}

/// Generates a key pair.
///
/// # Errors
/// See [`GenerateError`].
pub fn generate(algorithm: Algorithm) -> Result<GeneratedKey, GenerateError> {
    let random = SystemRandom::new();
    let encoded = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    // The public members, in the order that RFC 7638 requires for the thumbprint.
    let (document, public) = match algorithm {
        Algorithm::EdDsa => {
            let document = Ed25519KeyPair::generate_pkcs8(&random)?;
            let pair = Ed25519KeyPair::from_pkcs8(document.as_ref())?;
            let x = encoded(pair.public_key().as_ref());
            (document, format!(r#""crv":"Ed25519","kty":"OKP","x":"{x}""#))
        }
        Algorithm::Es256 => {
            let kind = &ECDSA_P256_SHA256_FIXED_SIGNING;
            let document = EcdsaKeyPair::generate_pkcs8(kind, &random)?;
            let pair = EcdsaKeyPair::from_pkcs8(kind, document.as_ref(), &random)?;
            // `04 ‖ x ‖ y`
            let point = pair.public_key().as_ref();
            let coordinate =
                |from: usize| point.get(from..from + 32).map(encoded).ok_or(GenerateError);
            let x = coordinate(1)?;
            let y = coordinate(33)?;
            (document, format!(r#""crv":"P-256","kty":"EC","x":"{x}","y":"{y}""#))
        }
    };
    let kid = encoded(digest(&SHA256, format!("{{{public}}}").as_bytes()).as_ref());
    let jwk = format!(r#"{{{public},"alg":"{algorithm}","use":"sig","kid":"{kid}"}}"#);
    Ok(GeneratedKey { pem: pem(document.as_ref()), jwk, kid })
}

impl GeneratedKey {
    /// Returns the private key in PKCS#8 PEM format. Only the gateway should be able to read it.
    #[must_use]
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns the public key as a JWK, for the `keys` array of a JWKS.
    #[must_use]
    pub fn jwk(&self) -> &str {
        &self.jwk
    }

    /// Returns the key ID, which is the public key's thumbprint (RFC 7638).
    #[must_use]
    pub fn kid(&self) -> &str {
        &self.kid
    }
}

impl fmt::Debug for GeneratedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GeneratedKey").field("kid", &self.kid).finish_non_exhaustive()
    }
}

fn pem(der: &[u8]) -> String {
    // 48 bytes encode to one line of 64 characters.
    let lines: String = der.chunks(48).map(|chunk| STANDARD.encode(chunk) + "\n").collect();
    format!("-----BEGIN PRIVATE KEY-----\n{lines}-----END PRIVATE KEY-----\n")
}
