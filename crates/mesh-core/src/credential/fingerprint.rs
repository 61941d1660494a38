//! Certificate fingerprints.

use std::fmt;
use std::str::FromStr;

/// The SHA-256 hash of a broker's DER-encoded leaf certificate.
///
/// Parsed from 64 hexadecimal digits in either case, with an optional `sha256:` prefix and optional
/// colons between bytes. Displayed in lowercase.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint([u8; 32]);

/// The error returned for an invalid [`Fingerprint`]. Each variant holds a byte offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FingerprintError {
    /// A character is neither a hexadecimal digit nor a colon between two bytes.
    #[error(
        "expected a SHA-256 hash of 64 hexadecimal digits, but found another character at offset {0}"
    )]
    Character(usize),
    /// The text has fewer than 64 digits.
    #[error("expected a SHA-256 hash of 64 hexadecimal digits, but the text ends at offset {0}")]
    TooShort(usize),
    /// The text continues after the 64th digit.
    #[error(
        "expected a SHA-256 hash of 64 hexadecimal digits, but the text continues at offset {0}"
    )]
    TooLong(usize),
}

impl Fingerprint {
    /// Wraps a raw hash.
    #[must_use]
    pub const fn from_bytes(hash: [u8; 32]) -> Self {
        Self(hash)
    }

    /// Returns the raw hash.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl FromStr for Fingerprint {
    type Err = FingerprintError;

    fn from_str(text: &str) -> Result<Self, FingerprintError> {
        const PREFIX: &str = "sha256:";
        let bytes = text.as_bytes();
        let mut offset = match text.get(..PREFIX.len()) {
            Some(prefix) if prefix.eq_ignore_ascii_case(PREFIX) => PREFIX.len(),
            _ => 0,
        };
        let mut hash = [0; 32];
        for (index, byte) in hash.iter_mut().enumerate() {
            if index > 0 && bytes.get(offset) == Some(&b':') {
                offset += 1;
            }
            for _ in 0..2 {
                let found = *bytes.get(offset).ok_or(FingerprintError::TooShort(offset))?;
                let digit =
                    char::from(found).to_digit(16).ok_or(FingerprintError::Character(offset))?;
                *byte = *byte << 4 | digit as u8;
                offset += 1;
            }
        }
        if offset < bytes.len() {
            return Err(FingerprintError::TooLong(offset));
        }
        Ok(Self(hash))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

/// The 1 to 8 pinned certificates of a broker. During a rotation, both the current and the next
/// certificate are pinned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fingerprints(Vec<Fingerprint>);

impl Fingerprints {
    /// The maximum number of fingerprints.
    pub const MAX: usize = 8;

    /// Returns `None` if the list is empty or longer than [`MAX`](Self::MAX).
    #[must_use]
    pub fn new(fingerprints: Vec<Fingerprint>) -> Option<Self> {
        (1..=Self::MAX).contains(&fingerprints.len()).then_some(Self(fingerprints))
    }

    /// Returns `true` if a certificate with this hash is accepted.
    #[must_use]
    pub fn contains(&self, presented: &Fingerprint) -> bool {
        self.0.contains(presented)
    }

    /// Iterates over the fingerprints.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Fingerprint> {
        self.0.iter()
    }
}

impl From<Fingerprint> for Fingerprints {
    fn from(fingerprint: Fingerprint) -> Self {
        Self(vec![fingerprint])
    }
}
