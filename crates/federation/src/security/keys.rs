//! Signature algorithms and public keys.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse};
use ring::signature::{ECDSA_P256_SHA256_FIXED, ED25519, UnparsedPublicKey, VerificationAlgorithm};
use serde::Deserialize;
use serde_json::Value;

/// A signature algorithm. Unsigned tokens and symmetric algorithms are deliberately unsupported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Algorithm {
    /// `EdDSA` with Ed25519 (RFC 8037).
    EdDsa,
    /// `ES256`: ECDSA with P-256 and SHA-256 (RFC 7518).
    Es256,
}

impl Algorithm {
    /// Returns the value of `alg`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::EdDsa => "EdDSA",
            Self::Es256 => "ES256",
        }
    }

    pub(super) fn from_name(name: &str) -> Option<Self> {
        [Self::EdDsa, Self::Es256].into_iter().find(|algorithm| algorithm.as_str() == name)
    }

    /// Returns whether `signature` over `message` is valid for the public key `point`.
    pub(super) fn verify(self, point: &[u8], message: &[u8], signature: &[u8]) -> bool {
        let algorithm: &'static dyn VerificationAlgorithm = match self {
            Self::EdDsa => &ED25519,
            Self::Es256 => &ECDSA_P256_SHA256_FIXED,
        };
        UnparsedPublicKey::new(algorithm, point).verify(message, signature).is_ok()
    }
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

const MAX_KEYS: usize = 32;
pub(super) const MAX_KID_BYTES: usize = 128;

/// A realm's public keys: the usable part of its JWKS (RFC 7517).
///
/// A key is usable if it is an Ed25519 or P-256 key, has a `kid` of 1–128 bytes, and its `use`,
/// `key_ops` and `alg` allow verifying signatures. Other keys are ignored.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Keys(Vec<Key>);

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Key {
    kid: String,
    pub(super) algorithm: Algorithm,
    /// The key in ring's format: 32 bytes for Ed25519, or `04 ‖ x ‖ y`.
    pub(super) point: Vec<u8>,
}

/// An invalid JWKS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeysError {
    /// The text is not `{"keys": […]}`.
    #[error("invalid JWKS: expected an object with a `keys` array")]
    Malformed,
    /// The set has more than 32 keys.
    #[error("invalid JWKS: more than {MAX_KEYS} keys")]
    TooMany,
    /// Two usable keys have the same ID.
    #[error("invalid JWKS: two keys have the same `kid`")]
    Duplicate,
    /// The set contains a private or symmetric key, which its owner must now replace.
    #[error("invalid JWKS: it contains a private or symmetric key, which must be replaced")]
    Secret,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

impl Keys {
    /// Parses a JWKS.
    ///
    /// # Errors
    /// See [`KeysError`].
    pub fn from_jwks(text: &str) -> Result<Self, KeysError> {
        let set: KeySet =
            mesh_core::json::from_slice(text.as_bytes()).map_err(|_| KeysError::Malformed)?;
        if set.keys.len() > MAX_KEYS {
            return Err(KeysError::TooMany);
        }
        let mut keys: Vec<Key> = Vec::with_capacity(set.keys.len());
        for mut value in set.keys {
            // Private keys have `d`, and symmetric keys have `k`.
            if value.get("d").is_some() || value.get("k").is_some() {
                return Err(KeysError::Secret);
            }
            // RFC 9864 gives `EdDSA` on this curve its own name, which the parser does not know.
            if value["alg"] == "Ed25519" {
                value["alg"] = Algorithm::EdDsa.as_str().into();
            }
            // Unsupported keys may be intended for other consumers.
            let Some(key) = serde_json::from_value(value).ok().and_then(|jwk| Key::from_jwk(&jwk))
            else {
                continue;
            };
            if keys.iter().any(|other| other.kid == key.kid) {
                return Err(KeysError::Duplicate);
            }
            keys.push(key);
        }
        Ok(Self(keys))
    }

    /// Returns the IDs of the usable keys.
    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|key| key.kid.as_str())
    }

    pub(super) fn find(&self, kid: &str) -> Option<&Key> {
        self.0.iter().find(|key| key.kid == kid)
    }
}

impl Key {
    fn from_jwk(jwk: &Jwk) -> Option<Self> {
        let common = &jwk.common;
        let kid = common.key_id.clone().filter(|kid| (1..=MAX_KID_BYTES).contains(&kid.len()))?;
        if common.public_key_use.as_ref().is_some_and(|value| *value != PublicKeyUse::Signature) {
            return None;
        }
        let allows_verify = |value: &Vec<KeyOperations>| value.contains(&KeyOperations::Verify);
        if !common.key_operations.as_ref().is_none_or(allows_verify) {
            return None;
        }
        let coordinate =
            |text: &str| URL_SAFE_NO_PAD.decode(text).ok().filter(|bytes| bytes.len() == 32);
        let (algorithm, point) = match &jwk.algorithm {
            AlgorithmParameters::OctetKeyPair(pair) if pair.curve == EllipticCurve::Ed25519 => {
                (Algorithm::EdDsa, coordinate(&pair.x)?)
            }
            AlgorithmParameters::EllipticCurve(curve) if curve.curve == EllipticCurve::P256 => {
                let uncompressed = [vec![4], coordinate(&curve.x)?, coordinate(&curve.y)?];
                (Algorithm::Es256, uncompressed.concat())
            }
            _ => return None,
        };
        if common.key_algorithm.is_some_and(|value| value.to_string() != algorithm.as_str()) {
            return None;
        }
        Some(Self { kid, algorithm, point })
    }
}

/// Shows IDs and algorithms only.
impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.0.iter().map(|key| (&key.kid, key.algorithm))).finish()
    }
}
