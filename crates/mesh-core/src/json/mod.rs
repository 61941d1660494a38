//! A strict JSON parser that preserves the exact text of values (protocol §8).
//!
//! The parser enforces RFC 8259 and a depth of [`MAX_DEPTH`], and rejects lone surrogates, byte
//! order marks and trailing text. A [`RawJson`] keeps big numbers, key order and whitespace.
//!
//! ```
//! use mesh_core::json::{JsonErrorKind, RawJson};
//!
//! let body = RawJson::new(r#"{"big": 1e400, "a": 1}"#)?;
//! assert_eq!(body.as_str(), r#"{"big": 1e400, "a": 1}"#);
//!
//! let error = RawJson::new(r#"["\ud800"]"#).unwrap_err();
//! assert_eq!((error.kind, error.offset), (JsonErrorKind::LoneSurrogate, 2));
//! # Ok::<(), mesh_core::json::JsonError>(())
//! ```

mod object;
mod scan;
mod typed;
mod value;

#[cfg(test)]
mod tests;

pub use object::UnknownFields;
pub(crate) use object::{Fields, Members, ObjectWriter, Value, ValueError, expect_string};
pub(crate) use scan::{Scanner, token_offset};
pub use typed::{RESERVED_KEY_PREFIX, from_slice};
pub use value::{JsonKind, JsonText, RawJson};

/// The maximum nesting depth of arrays and objects.
pub const MAX_DEPTH: usize = 128;

/// The maximum number of unknown fields retained per envelope object.
pub const MAX_UNKNOWN_FIELDS: usize = 128;

/// The error returned for invalid JSON. Never contains the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("JSON: {kind} at offset {offset}")]
#[non_exhaustive]
pub struct JsonError {
    /// The kind of error.
    pub kind: JsonErrorKind,
    /// The byte offset of the error in the document.
    pub offset: usize,
}

impl JsonError {
    pub(crate) fn new(kind: JsonErrorKind, offset: usize) -> Self {
        Self { kind, offset }
    }
}

/// The kinds of [`JsonError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JsonErrorKind {
    /// The document exceeds the size limit.
    #[error("too large ({found} bytes, at most {max})")]
    TooLarge {
        /// The limit in bytes.
        max: usize,
        /// The actual length in bytes.
        found: usize,
    },
    /// The input is not UTF-8.
    #[error("not UTF-8")]
    NotUtf8,
    /// A byte-order mark before the document.
    #[error("unexpected byte-order mark")]
    ByteOrderMark,
    /// The document ends inside a value, or before one.
    #[error("unexpected end of input")]
    UnexpectedEnd,
    /// An unexpected character.
    #[error("unexpected character")]
    Unexpected,
    /// Text after the value.
    #[error("trailing characters")]
    TrailingText,
    /// Containers are nested deeper than [`MAX_DEPTH`].
    #[error("nested deeper than {MAX_DEPTH}")]
    TooDeep,
    /// A control character inside a string.
    #[error("control character in a string")]
    ControlCharacter,
    /// An invalid escape sequence.
    #[error("invalid escape")]
    BadEscape,
    /// Half of a surrogate pair.
    #[error("lone surrogate")]
    LoneSurrogate,
    /// Digits that are not a JSON number: `01`, `1.`, `.5`, `1e`.
    #[error("invalid number")]
    BadNumber,
    /// `NaN` or an infinity, which JSON does not have.
    #[error("non-finite number")]
    NotFinite,
    /// The value is not an object.
    #[error("expected an object")]
    NotAnObject,
    /// A duplicate key.
    #[error("duplicate key")]
    DuplicateKey,
    /// More than [`MAX_UNKNOWN_FIELDS`] unknown fields.
    #[error("more than {MAX_UNKNOWN_FIELDS} unknown fields")]
    TooManyFields,
}

/// The error returned when a value cannot be serialized as JSON.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SerializeError {
    /// A float is NaN or infinite. Writing `null` instead would change the value.
    #[error("cannot serialise a non-finite float as JSON")]
    NotFinite,
    /// The output fails strict validation, for example because it is nested too deeply.
    #[error(transparent)]
    Invalid(#[from] JsonError),
    /// The type's own `Serialize` failed.
    #[error("cannot serialise the value as JSON")]
    Serialize(#[source] serde_json::Error),
}
