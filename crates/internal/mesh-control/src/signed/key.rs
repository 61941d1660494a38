//! Ed25519 keys and the `x-signature` header.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64URL;
use ed25519_dalek::{Signature, Signer as _};
use mesh_core::credential::ControllerKey;
use mesh_core::message::{HeaderValue, Message, names};

use super::{SignError, VerifyError};

/// An Ed25519 private key. `Debug` prints only the public key, and the key is zeroed on drop.
///
/// Use a separate key for each mesh, because signed data does not identify the mesh.
pub struct SigningKey(ed25519_dalek::SigningKey);

/// An Ed25519 public key. Its text form, 43 characters of unpadded base64url, is also its key ID.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct VerifyingKey(ed25519_dalek::VerifyingKey);

/// The error returned when parsing a [`VerifyingKey`]. It omits the input, which may be a private
/// key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid Ed25519 public key: expected 43 characters of base64url")]
#[non_exhaustive]
pub struct KeyError;

impl SigningKey {
    /// Generates a key from 256 random bits.
    #[must_use]
    pub fn generate() -> Self {
        Self::from_seed(&rand::random())
    }

    /// Creates a key from its seed, which is the private key as defined in RFC 8032.
    #[must_use]
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self(ed25519_dalek::SigningKey::from_bytes(seed))
    }

    /// Returns the secret seed, so that the key can be stored.
    #[must_use]
    pub fn expose_seed(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }

    /// Returns the public key to distribute to nodes.
    #[must_use]
    pub fn verifying_key(&self) -> VerifyingKey {
        VerifyingKey(self.0.verifying_key())
    }

    /// Signs the body of `message` as a message of this `kind`, and adds the signature header.
    pub(crate) fn sign(&self, kind: &str, message: Message) -> Result<Message, SignError> {
        let signature = BASE64URL.encode(self.0.sign(&signing_input(kind, &message)).to_bytes());
        let value = HeaderValue::new(format!("{}.{signature}", self.verifying_key()));
        Ok(message.with_header(names::SIGNATURE, value.map_err(SignError::new)?))
    }
}

/// Verifies that one of the `trusted` keys signed the body of `message` as a message of this
/// `kind`.
pub(crate) fn verify(
    kind: &str,
    message: &Message,
    trusted: &[VerifyingKey],
) -> Result<(), VerifyError> {
    let name = names::SIGNATURE;
    let mut values = message.headers().values(name.as_str());
    let value = values.next().ok_or(VerifyError::Unsigned)?;
    let parts = value.split_once('.').filter(|_| values.next().is_none());
    let (id, signature) = parts.ok_or(VerifyError::MalformedSignature)?;
    let signature = decode_base64url(signature).ok_or(VerifyError::MalformedSignature)?;
    let key = trusted.iter().find(|key| key.to_string() == id).ok_or(VerifyError::UnknownKey)?;
    let result =
        key.0.verify_strict(&signing_input(kind, message), &Signature::from_bytes(&signature));
    result.map_err(|_| VerifyError::BadSignature)
}

/// Returns the signed bytes. They include the kind, so a signature cannot be reused for another
/// kind of message.
fn signing_input(kind: &str, message: &Message) -> Vec<u8> {
    [format!("mesh/{kind}/1\n").as_bytes(), message.payload()].concat()
}

fn decode_base64url<const N: usize>(text: &str) -> Option<[u8; N]> {
    BASE64URL.decode(text).ok()?.try_into().ok()
}

impl FromStr for VerifyingKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let key = ed25519_dalek::VerifyingKey::from_bytes(&decode_base64url(text).ok_or(KeyError)?);
        key.ok().filter(|key| !key.is_weak()).map(Self).ok_or(KeyError)
    }
}

impl serde::Serialize for VerifyingKey {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for VerifyingKey {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

impl From<VerifyingKey> for ControllerKey {
    fn from(key: VerifyingKey) -> Self {
        Self::from_bytes(key.0.to_bytes())
    }
}

impl fmt::Display for VerifyingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&BASE64URL.encode(self.0))
    }
}

impl fmt::Debug for VerifyingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VerifyingKey({self})")
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SigningKey(public key {})", self.verifying_key())
    }
}
