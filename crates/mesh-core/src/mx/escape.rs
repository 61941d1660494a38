//! mxesc1, which encodes any text as one subject token (protocol §8). Every UTF-8 byte except `A–Z
//! a–z 0–9 - _ ~` becomes `%HH`.
//!
//! ```
//! use mesh_core::mx::escape;
//!
//! assert_eq!(escape::encode("acme.com"), "acme%2Ecom");
//! assert_eq!(escape::decode("acme%2ecom")?, "acme.com");
//! assert!(escape::decode_canonical("acme%2ecom").is_err());
//! # Ok::<(), escape::EscapeError>(())
//! ```

use std::borrow::Cow;

use crate::percent::{self, PercentError};

/// The error returned for invalid mxesc1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EscapeError {
    /// The text is empty.
    #[error("mxesc1: empty")]
    Empty,
    /// A `%` is not followed by two hexadecimal digits.
    #[error("mxesc1: bad escape at offset {offset}")]
    BadEscape {
        /// Byte offset of the `%`.
        offset: usize,
    },
    /// The decoded bytes are not UTF-8.
    #[error("mxesc1: not UTF-8 at offset {offset}")]
    NotUtf8 {
        /// Byte offset of the first invalid byte in the encoded text.
        offset: usize,
    },
    /// The text is valid but differs from the output of [`encode`].
    #[error("mxesc1: not canonical at offset {offset}")]
    NotCanonical {
        /// Byte offset of the first difference.
        offset: usize,
    },
}

impl EscapeError {
    /// Returns the byte offset of the error.
    #[must_use]
    pub fn offset(&self) -> usize {
        match self {
            Self::Empty => 0,
            Self::BadEscape { offset }
            | Self::NotUtf8 { offset }
            | Self::NotCanonical { offset } => *offset,
        }
    }
}

/// Encodes `text`, borrowing it if nothing needs escaping.
#[must_use]
pub fn encode(text: &str) -> Cow<'_, str> {
    percent::encode(text, percent::is_mxesc1_literal)
}

/// Decodes mxesc1 with hexadecimal digits in either case.
///
/// # Errors
/// Returns [`EscapeError`] for empty text, an invalid escape or invalid UTF-8.
pub fn decode(text: &str) -> Result<Cow<'_, str>, EscapeError> {
    if text.is_empty() {
        return Err(EscapeError::Empty);
    }
    percent::decode(text).map_err(|error| match error {
        PercentError::BadEscape { offset } => EscapeError::BadEscape { offset },
        PercentError::NotUtf8 { offset } => EscapeError::NotUtf8 { offset },
    })
}

/// Decodes only the canonical form, so that each name has one spelling.
///
/// # Errors
/// Returns the errors of [`decode`], or [`EscapeError::NotCanonical`].
pub fn decode_canonical(text: &str) -> Result<Cow<'_, str>, EscapeError> {
    let decoded = decode(text)?;
    let canonical = encode(&decoded);
    if *canonical == *text {
        return Ok(decoded);
    }
    let same = |(a, b): &(u8, u8)| a == b;
    let offset = text.bytes().zip(canonical.bytes()).take_while(same).count();
    Err(EscapeError::NotCanonical { offset })
}
