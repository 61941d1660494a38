//! Event header names, lookup and encoding.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::{EventError, EventErrorKind};
use crate::message::{HeaderErrorKind, HeaderName, HeaderValue, is_control_header, names};
use crate::percent;

/// The event ID; required.
pub const EVENT_ID: &str = "x-event-id";
/// The claimed module, context or node; required.
pub const SOURCE: &str = "x-source";
/// The claimed machine; required.
pub const NODE: &str = "x-node";
/// The emission time; required.
pub const TIME: &str = "x-time";
/// The content type; required. On AMQP, this is a basic property.
pub const CONTENT_TYPE: &str = "content-type";
/// The ID of the event or command that caused the event.
pub const CAUSATION_ID: &str = "x-causation-id";
/// The schema version of the data.
pub const SCHEMA: &str = "x-schema";
/// The W3C trace ID and parent span ID.
pub const TRACEPARENT: &str = "traceparent";
/// The W3C vendor-specific trace state.
pub const TRACESTATE: &str = "tracestate";
/// W3C baggage.
pub const BAGGAGE: &str = "baggage";

/// The content type of header mode.
pub const JSON: &str = "application/json";
/// The content type of structured mode.
pub const STRUCTURED: &str = "application/vnd.mesh.event+json";

/// The headers that map to fields of an event.
pub(super) const KNOWN: [&str; 10] = [
    EVENT_ID,
    SOURCE,
    NODE,
    TIME,
    CONTENT_TYPE,
    CAUSATION_ID,
    SCHEMA,
    TRACEPARENT,
    TRACESTATE,
    BAGGAGE,
];

/// Returns whether the protocol or a broker gives a header its meaning. All others are
/// [`ExtraHeaders`].
fn is_predefined(name: &str) -> bool {
    let (timeout, replay) = (names::TIMEOUT_MS, names::REPLAY_ID);
    let mut defined = KNOWN.into_iter().chain([timeout.as_str(), replay.as_str()]);
    is_control_header(name) || defined.any(|it| it.eq_ignore_ascii_case(name))
}

/// The headers of a received message.
pub(super) struct Headers<'a>(pub(super) Vec<(&'a str, &'a str)>);

impl<'a> Headers<'a> {
    /// Returns the values of `name`. Lowercase spellings take precedence over all others.
    fn values(&self, name: &str) -> impl Iterator<Item = &'a str> {
        let exact = self.0.iter().any(|(found, _)| *found == name);
        self.0.iter().filter_map(move |(found, value)| {
            let is_match = *found == name || (!exact && found.eq_ignore_ascii_case(name));
            is_match.then_some(*value)
        })
    }

    /// Returns the value of `name`. Conflicting values are an error, since readers could disagree.
    pub(super) fn single(&self, name: &'static str) -> Result<Option<&'a str>, EventError> {
        let mut values = self.values(name);
        let first = values.next();
        if values.any(|value| Some(value) != first) {
            return Err(EventError::new(name, EventErrorKind::Conflict));
        }
        Ok(first)
    }

    /// Joins all values of `name` with commas, as HTTP does.
    pub(super) fn joined(&self, name: &str) -> Option<String> {
        let values: Vec<&str> = self.values(name).collect();
        (!values.is_empty()).then(|| values.join(","))
    }
}

/// The ASCII bytes that are always percent-encoded. Non-ASCII bytes are encoded too, without being
/// listed.
const WIRE: &AsciiSet = &CONTROLS.add(b' ').add(b'"');
const TEXT: &AsciiSet = &WIRE.add(b'%');

/// Returns `true` for `x-` headers, whose values are percent-encoded.
fn is_encoded(name: &str) -> bool {
    name.get(..2).is_some_and(|prefix| prefix.eq_ignore_ascii_case("x-"))
}

/// Percent-encodes `"`, `%` and everything outside U+0021–U+007E for an `x-` header (protocol §3).
#[must_use]
pub fn encode_header(text: &str) -> String {
    Cow::from(utf8_percent_encode(text, TEXT)).into_owned()
}

/// Decodes the value of an `x-` header. An invalid value is returned unchanged.
#[must_use]
pub fn decode_header(value: &str) -> Cow<'_, str> {
    percent::decode(value).unwrap_or(Cow::Borrowed(value))
}

/// Percent-encodes the bytes that the sender should have encoded but did not, keeping existing
/// escapes.
fn encode_unsafe_bytes(value: &str) -> String {
    Cow::from(utf8_percent_encode(value, WIRE)).into_owned()
}

/// Returns the offset of the first CR, LF or NUL.
pub(super) fn line_break(value: &str) -> Option<usize> {
    value.bytes().position(|b| matches!(b, b'\r' | b'\n' | 0))
}

/// Rejects a value that contains CR, LF or NUL.
pub(super) fn check_line(name: &str, value: &str) -> Result<(), EventError> {
    match line_break(value) {
        None => Ok(()),
        Some(offset) => Err(EventError::new(name.to_owned(), EventErrorKind::LineBreak { offset })),
    }
}

/// The headers of an event or a call that the protocol does not define. They are forwarded in order,
/// in wire form.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExtraHeaders(Vec<(String, String)>);

/// The error returned by [`ExtraHeaders::insert`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ExtraHeaderError {
    /// The name is empty, too long or not an RFC 9110 token.
    #[error("invalid header name at offset {offset}: expected 1 to 128 HTTP token characters")]
    Name {
        /// The byte offset of the error.
        offset: usize,
    },
    /// The name is reserved for the protocol or for the broker.
    #[error("the header name is reserved for the protocol or for the broker")]
    Reserved,
    /// An unencoded value contains CR, LF or NUL.
    #[error("header value: line break or NUL at offset {offset}")]
    LineBreak {
        /// The byte offset of the error.
        offset: usize,
    },
    /// The encoded value is not a valid [`HeaderValue`].
    #[error("header value: {0}")]
    Value(HeaderErrorKind),
}

impl ExtraHeaders {
    /// Extracts the extra headers of a received message, and omits any that cannot be forwarded.
    #[must_use]
    pub fn read<'a>(headers: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut extra = Self::default();
        for (name, value) in headers.into_iter().filter(|(name, _)| !is_predefined(name)) {
            let _ = extra.insert_received(name, value);
        }
        extra
    }

    /// Adds a header. The value is percent-encoded if the name starts with `x-`.
    ///
    /// # Errors
    /// Returns [`ExtraHeaderError`] if the name or the value is invalid.
    pub fn insert(&mut self, name: &str, text: &str) -> Result<(), ExtraHeaderError> {
        check_name(name)?;
        if is_predefined(name) {
            return Err(ExtraHeaderError::Reserved);
        }
        self.push(name, text, encode_header)?;
        let validation = self.0.last().map_or(Ok(()), |(_, value)| HeaderValue::check(value));
        validation.map_err(|kind| {
            self.0.pop();
            ExtraHeaderError::Value(kind)
        })
    }

    /// Stores a received header. Any valid message header name is accepted.
    pub(super) fn insert_received(
        &mut self,
        name: &str,
        value: &str,
    ) -> Result<(), ExtraHeaderError> {
        check_bytes(name, |b| b.is_ascii_graphic() && b != b':')?;
        self.push(name, value, encode_unsafe_bytes)
    }

    fn push(
        &mut self,
        name: &str,
        value: &str,
        encode: fn(&str) -> String,
    ) -> Result<(), ExtraHeaderError> {
        let value = if is_encoded(name) { encode(value) } else { value.to_owned() };
        if let Some(offset) = line_break(&value) {
            return Err(ExtraHeaderError::LineBreak { offset });
        }
        self.0.push((name.to_owned(), value));
        Ok(())
    }

    /// Returns the first value of `name`, ignoring case. The value is decoded if its escapes are
    /// valid.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<Cow<'_, str>> {
        let (found, value) = self.iter().find(|(found, _)| found.eq_ignore_ascii_case(name))?;
        if !is_encoded(found) {
            return Some(value.into());
        }
        Some(percent::decode(value).unwrap_or(value.into()))
    }

    /// Iterates over the names and values in wire form.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (&**name, &**value))
    }
}

/// Checks that `name` is an RFC 9110 token.
fn check_name(name: &str) -> Result<(), ExtraHeaderError> {
    check_bytes(name, |b| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b))
}

/// Checks the length of `name` and that every byte is `allowed`.
fn check_bytes(name: &str, allowed: impl Fn(u8) -> bool) -> Result<(), ExtraHeaderError> {
    match name.bytes().position(|b| !allowed(b)) {
        Some(offset) => Err(ExtraHeaderError::Name { offset }),
        None if name.is_empty() => Err(ExtraHeaderError::Name { offset: 0 }),
        None if name.len() > HeaderName::MAX => {
            Err(ExtraHeaderError::Name { offset: HeaderName::MAX })
        }
        None => Ok(()),
    }
}
