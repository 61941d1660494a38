//! Ed25519 keys, and the header `x-signature` that they make and check.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64URL;
use ed25519_dalek::{Signature, Signer as _};
use mesh_core::message::{HeaderValue, Message, names};

use super::{SignError, Unverifiable};

/// The secret half of an Ed25519 key. `Debug` shows the public half; dropped, it is overwritten.
///
/// Each mesh needs one of its own: what is signed does not name the mesh.
pub struct SigningKey(ed25519_dalek::SigningKey);

/// The public half. As text it is 43 characters of base64url without padding, which are also its key id.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct VerifyingKey(ed25519_dalek::VerifyingKey);

/// A text is no [`VerifyingKey`]. It is not repeated: it may be the other half.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no usable Ed25519 public key in 43 characters of base64url")]
#[non_exhaustive]
pub struct KeyError;

impl SigningKey {
    /// A new one, of 256 random bits.
    #[must_use]
    pub fn generate() -> Self {
        Self::from_seed(&rand::random())
    }

    /// The one with this seed (the private key of RFC 8032).
    #[must_use]
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self(ed25519_dalek::SigningKey::from_bytes(seed))
    }

    /// The secret, for whoever keeps it.
    #[must_use]
    pub fn expose_seed(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }

    /// What nodes are given.
    #[must_use]
    pub fn verifying_key(&self) -> VerifyingKey {
        VerifyingKey(self.0.verifying_key())
    }

    /// `message` with the signature of its body, as one of this kind.
    pub(super) fn sign(&self, kind: &str, message: Message) -> Result<Message, SignError> {
        let signature = BASE64URL.encode(self.0.sign(&covered(kind, &message)).to_bytes());
        let value = HeaderValue::new(format!("{}.{signature}", self.verifying_key()));
        Ok(message.with_header(names::SIGNATURE, value.map_err(SignError::of)?))
    }
}

/// Whether one of `trusted` has signed the body of `message` as one of this kind.
pub(super) fn verify(
    kind: &str,
    message: &Message,
    trusted: &[VerifyingKey],
) -> Result<(), Unverifiable> {
    let name = names::SIGNATURE;
    let mut values = message.headers().values(name.as_str());
    let value = values.next().ok_or(Unverifiable::Unsigned)?;
    let parts = value.split_once('.').filter(|_| values.next().is_none());
    let (id, signature) = parts.ok_or(Unverifiable::MalformedSignature)?;
    let signature = decoded(signature).ok_or(Unverifiable::MalformedSignature)?;
    let key = trusted.iter().find(|key| key.to_string() == id).ok_or(Unverifiable::UnknownKey)?;
    let holds = key.0.verify_strict(&covered(kind, message), &Signature::from_bytes(&signature));
    holds.map_err(|_| Unverifiable::BadSignature)
}

/// The kind is a part of it, so that nothing else which the key signs can pass for this.
fn covered(kind: &str, message: &Message) -> Vec<u8> {
    [format!("mesh/{kind}/1\n").as_bytes(), message.payload()].concat()
}

fn decoded<const N: usize>(text: &str) -> Option<[u8; N]> {
    BASE64URL.decode(text).ok()?.try_into().ok()
}

impl FromStr for VerifyingKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let key = ed25519_dalek::VerifyingKey::from_bytes(&decoded(text).ok_or(KeyError)?);
        key.ok().filter(|key| !key.is_weak()).map(Self).ok_or(KeyError)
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
        write!(f, "SigningKey(of {})", self.verifying_key())
    }
}
