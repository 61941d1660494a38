//! Validated JSON values that keep their exact text.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::scan::{unescape, write_string};
use super::typed::check_finite;
use super::{JsonError, MAX_DEPTH, Scanner, SerializeError};

/// A validated JSON value as its exact text, borrowed where possible.
///
/// Equality compares the text. `Debug` omits the text, which may be confidential.
#[derive(Clone, PartialEq, Eq)]
pub struct RawJson<'a>(Cow<'a, str>);

/// The type of a JSON value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JsonKind {
    /// `null`
    Null,
    /// `true` or `false`
    Bool,
    /// A number of any size.
    Number,
    /// A string.
    String,
    /// An array.
    Array,
    /// An object.
    Object,
}

impl<'a> RawJson<'a> {
    /// The JSON `null`.
    pub const NULL: RawJson<'static> = RawJson(Cow::Borrowed("null"));

    /// Validates a single JSON value and trims surrounding whitespace.
    ///
    /// # Errors
    /// Returns [`JsonError`] with the byte offset of the error.
    pub fn new(text: impl Into<Cow<'a, str>>) -> Result<Self, JsonError> {
        fn validate(text: &str) -> Result<&str, JsonError> {
            let mut scanner = Scanner::new(text.as_bytes(), usize::MAX)?;
            let value = scanner.value()?;
            scanner.end()?;
            Ok(value.text)
        }
        match text.into() {
            Cow::Borrowed(text) => Ok(Self(Cow::Borrowed(validate(text)?))),
            Cow::Owned(text) => {
                let value = validate(&text)?;
                Ok(if value.len() == text.len() {
                    Self(Cow::Owned(text))
                } else {
                    Self(Cow::Owned(value.to_owned()))
                })
            }
        }
    }

    /// Validates at most `max_bytes` of untrusted input.
    ///
    /// # Errors
    /// Returns [`JsonError`] with the byte offset of the error.
    pub fn from_slice(bytes: &'a [u8], max_bytes: usize) -> Result<Self, JsonError> {
        let mut scanner = Scanner::new(bytes, max_bytes)?;
        let value = scanner.value()?;
        scanner.end()?;
        Ok(value.raw())
    }

    /// Serializes `value`.
    ///
    /// # Errors
    /// Returns [`SerializeError`] for a non-finite float, excessive nesting or a failing `Serialize`.
    pub fn from_serialize<T: Serialize + ?Sized>(
        value: &T,
    ) -> Result<RawJson<'static>, SerializeError> {
        check_finite(value)?;
        let text = serde_json::to_string(value).map_err(SerializeError::Serialize)?;
        Ok(RawJson::new(text)?)
    }

    /// Creates a JSON string.
    #[must_use]
    pub fn string(text: &str) -> RawJson<'static> {
        let mut token = Vec::with_capacity(text.len() + 2);
        write_string(&mut token, text);
        RawJson(Cow::Owned(String::from_utf8(token).unwrap_or_default()))
    }

    pub(crate) fn from_checked(text: Cow<'a, str>) -> Self {
        Self(text)
    }

    /// Returns `true` if the value stays within the depth limit inside `levels` containers.
    #[must_use]
    pub fn fits_inside(&self, levels: usize) -> bool {
        Scanner::nested(self.0.as_bytes(), levels).is_ok_and(|mut scanner| scanner.value().is_ok())
    }

    /// Returns the exact text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the type of the value.
    #[must_use]
    pub fn kind(&self) -> JsonKind {
        match self.0.as_bytes().first() {
            Some(b'{') => JsonKind::Object,
            Some(b'[') => JsonKind::Array,
            Some(b'"') => JsonKind::String,
            Some(b't' | b'f') => JsonKind::Bool,
            Some(b'n') | None => JsonKind::Null,
            Some(_) => JsonKind::Number,
        }
    }

    /// Returns the unescaped text if the value is a string.
    #[must_use]
    pub fn as_string(&self) -> Option<Cow<'_, str>> {
        (self.kind() == JsonKind::String).then(|| unescape(&self.0))
    }

    /// Deserializes the value.
    ///
    /// # Errors
    /// Returns the errors of [`from_slice`](super::from_slice).
    pub fn decode<'de, T: Deserialize<'de>>(&'de self) -> Result<T, serde_json::Error> {
        super::from_slice(self.0.as_bytes())
    }

    /// Returns a borrowed copy.
    #[must_use]
    pub fn borrowed(&self) -> RawJson<'_> {
        RawJson(Cow::Borrowed(&self.0))
    }

    /// Converts to an owned value.
    #[must_use]
    pub fn into_owned(self) -> RawJson<'static> {
        RawJson(Cow::Owned(self.0.into_owned()))
    }
}

impl AsRef<str> for RawJson<'_> {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for RawJson<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for RawJson<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RawJson({:?}, {} bytes)", self.kind(), self.0.len())
    }
}

/// An owned, validated JSON value that keeps its exact bytes. Its depth is at most 126, so that it
/// can be embedded in an envelope. Cheap to clone.
///
/// ```
/// use mesh_core::json::JsonText;
///
/// let body = JsonText::new(r#"{"b": 1.0, "a": 12345678901234567890123}"#)?;
/// assert_eq!(body.as_str(), r#"{"b": 1.0, "a": 12345678901234567890123}"#);
/// assert!(JsonText::from_value(&f64::NAN).is_err());
/// assert_eq!(JsonText::new("{} x").unwrap_err().offset, 3);
/// # Ok::<(), mesh_core::json::JsonError>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct JsonText(Bytes);

impl JsonText {
    /// The nesting levels reserved for a message that embeds the value, such as
    /// `{"credential": {"field": …}}`.
    const ENVELOPE_DEPTH: usize = 2;

    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`JsonError`] with the byte offset of the error.
    pub fn new(text: impl Into<Bytes>) -> Result<Self, JsonError> {
        let text = text.into();
        let mut scanner = Scanner::nested(&text, Self::ENVELOPE_DEPTH)?;
        scanner.value()?;
        scanner.end()?;
        Ok(Self(text))
    }

    /// Serializes `value`.
    ///
    /// # Errors
    /// Returns [`SerializeError`] for a non-finite float, excessive nesting or a failing `Serialize`.
    pub fn from_value<T: Serialize + ?Sized>(value: &T) -> Result<Self, SerializeError> {
        check_finite(value)?;
        let text = serde_json::to_vec(value).map_err(SerializeError::Serialize)?;
        // A receiver refuses serde_json's output only if it is too deep, if a wrong length hint has
        // closed a container twice, or if a raw value escapes a lone surrogate. Ruling those out is
        // much faster than a scan.
        let count = |byte| memchr::memchr_iter(byte, &text).count();
        let containers = count(b'{') + count(b'[');
        let is_shallow = containers <= MAX_DEPTH - Self::ENVELOPE_DEPTH;
        if is_shallow && count(b'}') + count(b']') == containers && count(b'\\') == 0 {
            return Ok(Self(text.into()));
        }
        Ok(Self::new(text)?)
    }

    /// Wraps the output of [`ObjectWriter`](super::ObjectWriter).
    pub(crate) fn from_checked(text: Vec<u8>) -> Self {
        debug_assert!(RawJson::from_slice(&text, usize::MAX).is_ok());
        Self(text.into())
    }

    /// Deserializes the value.
    ///
    /// # Errors
    /// Returns the errors of [`from_slice`](super::from_slice).
    pub fn decode<'de, T: Deserialize<'de>>(&'de self) -> Result<T, serde_json::Error> {
        super::from_slice(&self.0)
    }

    /// Returns the value without surrounding whitespace.
    #[must_use]
    pub fn raw(&self) -> RawJson<'_> {
        let value = self.as_str().trim_matches([' ', '\n', '\r', '\t']);
        RawJson::from_checked(value.into())
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        // Validated at construction.
        std::str::from_utf8(&self.0).unwrap_or_default()
    }

    /// Returns the bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Converts to the bytes.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.0
    }
}

impl fmt::Debug for JsonText {
    /// Prints only the length, since the contents may be confidential.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JsonText({} bytes)", self.0.len())
    }
}
