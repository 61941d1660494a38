use std::collections::BTreeMap;
use std::fmt;

use mesh_core::manifest::SecretKind;

/// The value that nats-server authenticates a user against: a bcrypt hash or a public NKey.
///
/// The constructors validate the format, so a plain-text password cannot end up in a configuration.
#[derive(Clone, PartialEq, Eq)]
pub struct Verifier {
    kind: SecretKind,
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
    /// The input is not a public user key: 56 characters that start with `U` and end in a valid
    /// checksum.
    #[error("not a public user NKey")]
    InvalidNKey,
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
        Ok(Self { kind: SecretKind::Bcrypt, text: hash.into() })
    }

    /// Creates a verifier from a public user NKey, `U…`.
    ///
    /// # Errors
    /// Returns [`VerifierError::InvalidNKey`] for any other input, including seeds and other key
    /// types.
    pub fn nkey(public: &str) -> Result<Self, VerifierError> {
        if !is_user_key(public.as_bytes()) {
            return Err(VerifierError::InvalidNKey);
        }
        Ok(Self { kind: SecretKind::NKey, text: public.into() })
    }

    /// Returns the kind of secret that this verifier checks.
    #[must_use]
    pub fn kind(&self) -> SecretKind {
        self.kind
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
        f.debug_struct("Verifier").field("kind", &self.kind).finish_non_exhaustive()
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

/// Validates a public user NKey: 35 bytes in base32 that hold the key type, the key and a checksum.
fn is_user_key(text: &[u8]) -> bool {
    if text.len() != 56 || text[0] != b'U' {
        return false;
    }
    let (mut bytes, mut buffer, mut bits) = (Vec::with_capacity(35), 0_u32, 0);
    for symbol in text {
        let value = match symbol {
            b'A'..=b'Z' => symbol - b'A',
            b'2'..=b'7' => symbol - b'2' + 26,
            _ => return false,
        };
        buffer = (buffer << 5 | u32::from(value)) & 0xffff;
        bits += 5;
        if bits >= 8 {
            bits -= 8;
            bytes.push((buffer >> bits) as u8);
        }
    }
    let Some((key, checksum)) = bytes.split_last_chunk::<2>() else {
        return false;
    };
    crc16(key) == u16::from_le_bytes(*checksum)
}

/// Computes the NKey checksum, CRC-16/XMODEM.
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc, byte| {
        (0..8).fold(crc ^ u16::from(*byte) << 8, |crc, _| {
            if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 }
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "$2b$04$EgcJGzFHQy0BvbkZVsYpHOFH8JqRTPu3ZGcJk7nRYG8/wqCYxyGsi";

    #[test]
    fn rejects_plain_passwords_and_malformed_hashes() {
        assert_eq!(Verifier::bcrypt(HASH).unwrap().as_str(), HASH);
        let low_cost = HASH.replace("$04$", "$03$");
        let (short, long) = (&HASH[..59], format!("{HASH}x"));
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
            assert_eq!(Verifier::nkey(text), Err(VerifierError::InvalidNKey), "{text}");
        }
    }

    #[test]
    fn nkey_must_be_public_user_key_with_valid_checksum() {
        const KEY: &str = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4";
        assert_eq!(Verifier::nkey(KEY).unwrap().kind(), SecretKind::NKey);
        let corrupted = KEY.replacen('X', "Y", 1);
        let seed = "SUAGMJH5XLGZKQQWAWKRZJIGMOU4HPFUYLXJMXOO5NLFEO2OOQJ5LPRDPM";
        for text in [corrupted.as_str(), seed, &KEY[1..], &KEY.to_lowercase(), HASH] {
            assert_eq!(Verifier::nkey(text), Err(VerifierError::InvalidNKey), "{text}");
        }
    }

    #[test]
    fn debug_redacts_hash() {
        let debug = format!("{:?}", Verifier::bcrypt(HASH));
        assert!(!debug.contains("EgcJ"), "{debug}");
    }
}
