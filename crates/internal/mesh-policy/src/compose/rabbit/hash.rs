use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// A RabbitMQ password hash in the `rabbit_password_hashing_sha256` format.
///
/// It is the base64 encoding of a 4-byte salt followed by the SHA-256 digest of the salt and the
/// password. The format is validated, so a plain-text password is accepted only if it happens to be
/// 48 base64 characters.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct PasswordHash(String);

/// The error returned for an invalid [`PasswordHash`]. It omits the input, which may be a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HashError {
    /// The input is not the base64 encoding of 36 bytes.
    #[error("invalid password hash: expected a 4-byte salt and a SHA-256 digest in base64")]
    InvalidFormat,
}

impl PasswordHash {
    /// The length of the salt in bytes.
    pub const SALT_LEN: usize = 4;
    /// The value of `hashing_algorithm` in definitions.
    pub(super) const ALGORITHM: &'static str = "rabbit_password_hashing_sha256";

    /// Parses an encoded hash.
    ///
    /// # Errors
    /// Fails if `text` is not the base64 encoding of 36 bytes.
    pub fn new(text: impl Into<String>) -> Result<Self, HashError> {
        const BYTES: usize = PasswordHash::SALT_LEN + 32;
        let text = text.into();
        match STANDARD.decode(&text) {
            Ok(bytes) if bytes.len() == BYTES => Ok(Self(text)),
            _ => Err(HashError::InvalidFormat),
        }
    }

    /// Encodes a salt and the SHA-256 digest of the salt and the password.
    #[must_use]
    pub fn from_parts(salt: [u8; Self::SALT_LEN], digest: [u8; 32]) -> Self {
        Self(STANDARD.encode([salt.as_slice(), &digest].concat()))
    }

    /// Returns the value of `password_hash` in definitions.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Redacts the hash, which would allow offline password guessing.
impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_hashes_and_never_prints_input() {
        // "test12" with the salt 908D C60A, from RabbitMQ's manual.
        let text = "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR";
        let hash = PasswordHash::new(text).unwrap();
        assert_eq!(hash.as_str(), text);
        let bytes = STANDARD.decode(text).unwrap();
        let (salt, digest) = bytes.split_first_chunk().unwrap();
        assert_eq!(PasswordHash::from_parts(*salt, digest.try_into().unwrap()), hash);
        assert!(!format!("{hash:?}").contains("kI3"));
        for invalid in ["", "secret", "$2a$04$abcdefghijklmnopqrstuv", &text[..44]] {
            let message = PasswordHash::new(invalid).unwrap_err().to_string();
            assert!(invalid.is_empty() || !message.contains(invalid), "{message}");
        }
    }
}
