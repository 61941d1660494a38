use std::collections::BTreeMap;
use std::fmt;

/// The bcrypt hash that nats-server checks a password against.
///
/// The constructor validates the format, so a plain-text password cannot end up in a configuration.
#[derive(Clone, PartialEq, Eq)]
pub struct Verifier {
    text: Box<str>,
}

/// The error returned for an invalid [`Verifier`]. It omits the input, which may be a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VerifierError {
    /// The input is not `$2a$`, `$2b$` or `$2y$`, followed by a two-digit cost from 4 to 31, `$`,
    /// and 53 characters of bcrypt's base64 alphabet.
    #[error("not a bcrypt hash")]
    InvalidBcrypt,
}

/// A source of verifiers, such as a secret store.
pub trait Verifiers {
    /// Returns the verifier of `user`, or `None` if the user has none.
    fn verifier(&self, user: &str) -> Option<Verifier>;
}

impl Verifiers for BTreeMap<String, Verifier> {
    fn verifier(&self, user: &str) -> Option<Verifier> {
        self.get(user).cloned()
    }
}

impl Verifier {
    /// Creates a verifier from a bcrypt hash, such as `$2b$04$…`.
    ///
    /// # Errors
    /// Returns [`VerifierError::InvalidBcrypt`] if the hash is malformed.
    pub fn bcrypt(hash: &str) -> Result<Self, VerifierError> {
        if !is_bcrypt(hash.as_bytes()) {
            return Err(VerifierError::InvalidBcrypt);
        }
        Ok(Self { text: hash.into() })
    }

    /// Returns the text that is written to the server configuration.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

/// Redacts the hash, which would allow offline password guessing.
impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier").finish_non_exhaustive()
    }
}

fn is_bcrypt(hash: &[u8]) -> bool {
    let [b'$', b'2', b'a' | b'b' | b'y', b'$', tens, ones, b'$', rest @ ..] = hash else {
        return false;
    };
    let is_numeric = tens.is_ascii_digit() && ones.is_ascii_digit();
    let cost = || (tens - b'0') * 10 + (ones - b'0');
    let is_bcrypt_char = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'/');
    is_numeric && (4..=31).contains(&cost()) && rest.len() == 53 && rest.iter().all(is_bcrypt_char)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "$2b$04$EgcJGzFHQy0BvbkZVsYpHOFH8JqRTPu3ZGcJk7nRYG8/wqCYxyGsi";

    #[test]
    fn rejects_plain_passwords_and_malformed_hashes() {
        assert_eq!(Verifier::bcrypt(HASH).unwrap().as_str(), HASH);
        let low_cost = HASH.replace("$04$", "$03$");
        let short = &HASH[..59];
        let long = format!("{HASH}x");
        for text in [
            "",
            "secret",
            "$2a$x",
            "$2a$",
            low_cost.as_str(),
            short,
            long.as_str(),
            &HASH.replace("$2b$", "$2x$"),
            &HASH.replace('8', "\""),
            &HASH.replace('8', "\n"),
            "4e2x",
        ] {
            assert_eq!(Verifier::bcrypt(text), Err(VerifierError::InvalidBcrypt), "{text}");
        }
    }

    #[test]
    fn debug_redacts_hash() {
        let debug = format!("{:?}", Verifier::bcrypt(HASH));
        assert!(!debug.contains("EgcJ"), "{debug}");
    }
}
