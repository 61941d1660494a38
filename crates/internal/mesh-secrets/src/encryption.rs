//! Encryption of credential documents with age (X25519).

#![expect(deprecated, reason = "operators' keys and the stored documents use X25519")]

use std::fmt;
use std::io::{Read as _, Write as _};
use std::str::FromStr;

use age::armor::{ArmoredReader, ArmoredWriter, Format};
use age::secrecy::ExposeSecret as _;
use age::{DecryptError, Decryptor, Encryptor};
use mesh_core::credential::{MAX_DOCUMENT_BYTES, Secret};

use super::error::CryptoError;

/// An age public key, `age1…`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recipient(age::x25519::Recipient);

impl FromStr for Recipient {
    type Err = CryptoError;

    fn from_str(text: &str) -> Result<Self, CryptoError> {
        if text.to_ascii_uppercase().starts_with("AGE-SECRET-KEY-") {
            return Err(CryptoError::SecretKeyAsRecipient);
        }
        let key = text.parse().ok().filter(has_large_order);
        key.map(Self).ok_or(CryptoError::InvalidRecipient)
    }
}

impl serde::Serialize for Recipient {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for Recipient {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Returns `false` for a point whose shared secret is always zero, which makes age panic.
fn has_large_order(key: &age::x25519::Recipient) -> bool {
    let point = bech32::decode(&key.to_string()).ok().and_then(|(_, bytes)| bytes.try_into().ok());
    point.is_some_and(|point| x25519_dalek::x25519([1; 32], point) != [0; 32])
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An age secret key. `Debug` prints only the public key.
#[derive(Clone)]
pub struct Identity(age::x25519::Identity);

impl Identity {
    /// Generates a key with the system RNG.
    #[must_use]
    pub fn generate() -> Self {
        Self(age::x25519::Identity::generate())
    }

    /// Parses an identity file as written by [`to_file`](Self::to_file) or `age-keygen`.
    ///
    /// # Errors
    /// Fails unless the file contains exactly one key besides comments and blank lines.
    pub fn parse(file: &str) -> Result<Self, CryptoError> {
        let mut keys =
            file.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        match (keys.next().map(str::parse), keys.next()) {
            (Some(Ok(key)), None) => Ok(Self(key)),
            _ => Err(CryptoError::InvalidIdentity),
        }
    }

    /// Returns the public key.
    #[must_use]
    pub fn recipient(&self) -> Recipient {
        Recipient(self.0.to_public())
    }

    /// Returns an identity file: a comment with the public key, then the secret key.
    #[must_use]
    pub fn to_file(&self) -> Secret {
        let secret = self.0.to_string();
        Secret::new(format!("# public key: {}\n{}\n", self.recipient(), secret.expose_secret()))
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.recipient())
    }
}

/// Encrypts a document so that any one recipient can decrypt it. Returns ASCII-armored text.
///
/// # Errors
/// Fails if `recipients` is empty.
pub fn encrypt(document: &Secret, recipients: &[Recipient]) -> Result<String, CryptoError> {
    let armored = || -> Result<String, Box<dyn std::error::Error>> {
        let recipients = recipients.iter().map(|recipient| &recipient.0 as &dyn age::Recipient);
        let armor = ArmoredWriter::wrap_output(Vec::new(), Format::AsciiArmor)?;
        let mut output = Encryptor::with_recipients(recipients)?.wrap_output(armor)?;
        output.write_all(document.expose().as_bytes())?;
        Ok(String::from_utf8(output.finish()?.finish()?)?)
    };
    armored().map_err(|error| CryptoError::Encrypt(error.to_string()))
}

/// Decrypts an armored or binary age file that holds at most [`MAX_DOCUMENT_BYTES`] of text.
///
/// # Errors
/// Fails if the input is corrupt, is encrypted to other keys, or holds anything else.
pub fn decrypt(encrypted: &[u8], identity: &Identity) -> Result<Secret, CryptoError> {
    let encrypted = mesh_core::text::decode(encrypted).map_or(encrypted, str::as_bytes);
    let reader = Decryptor::new_buffered(ArmoredReader::new(encrypted.trim_ascii_start()))
        .and_then(|decryptor| decryptor.decrypt(std::iter::once(&identity.0 as &dyn age::Identity)))
        .map_err(|error| match error {
            DecryptError::NoMatchingKeys => CryptoError::WrongKey,
            _ => CryptoError::InvalidCiphertext,
        })?;
    let mut bytes = Vec::new();
    let mut reader = reader.take(MAX_DOCUMENT_BYTES as u64 + 1);
    reader.read_to_end(&mut bytes).map_err(|_| CryptoError::InvalidCiphertext)?;
    let text = String::from_utf8(bytes).ok().filter(|text| text.len() <= MAX_DOCUMENT_BYTES);
    text.map(Secret::new).ok_or(CryptoError::InvalidPlaintext)
}
