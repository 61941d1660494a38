//! Message headers.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;

use crate::text::impl_display;

/// Message headers in insertion order. Received messages may repeat a name, but sent ones may not.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Headers(Vec<(HeaderName, HeaderValue)>);

impl Headers {
    /// Sets a header, replacing all values with exactly this name.
    pub fn set(&mut self, name: HeaderName, value: HeaderValue) {
        match self.0.iter().position(|(n, _)| *n == name) {
            None => self.0.push((name, value)),
            Some(first) => {
                self.0[first].1 = value;
                let mut index = 0;
                self.0.retain(|(n, _)| {
                    index += 1;
                    index - 1 <= first || *n != name
                });
            }
        }
    }

    /// Appends a header, even if the name is already present.
    pub fn append(&mut self, name: HeaderName, value: HeaderValue) {
        self.0.push((name, value));
    }

    /// Returns the first value of `name`, which is case-sensitive.
    #[must_use]
    pub fn value(&self, name: &str) -> Option<&str> {
        self.iter().find(|(n, _)| *n == name).map(|(_, value)| value)
    }

    /// Iterates over the values of `name`, which is case-sensitive.
    pub fn values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.iter().filter(move |(n, _)| *n == name).map(|(_, value)| value)
    }

    /// Iterates over the typed names and values.
    pub fn entries(
        &self,
    ) -> impl DoubleEndedIterator<Item = &(HeaderName, HeaderValue)> + ExactSizeIterator {
        self.0.iter()
    }

    /// Iterates over the names and values as strings.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&str, &str)> + ExactSizeIterator {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Keeps only the headers for which `keep` returns `true`.
    pub fn retain(&mut self, mut keep: impl FnMut(&str, &str) -> bool) {
        self.0.retain(|(name, value)| keep(name.as_str(), value.as_str()));
    }

    /// Returns the number of headers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the size in bytes when encoded as `name: value\r\n` lines. Broker limits apply to
    /// this size.
    #[must_use]
    pub fn wire_bytes(&self) -> usize {
        self.iter().map(|(name, value)| name.len() + value.len() + 4).sum()
    }

    /// Creates an empty list with capacity for `count` headers.
    #[must_use]
    pub fn with_capacity(count: usize) -> Self {
        Self(Vec::with_capacity(count))
    }

    /// Returns the first repeated name.
    #[must_use]
    pub fn first_duplicate(&self) -> Option<&HeaderName> {
        let mut seen = HashSet::with_capacity(self.0.len());
        self.0.iter().map(|(name, _)| name).find(|name| !seen.insert(*name))
    }
}

impl FromIterator<(HeaderName, HeaderValue)> for Headers {
    fn from_iter<I: IntoIterator<Item = (HeaderName, HeaderValue)>>(headers: I) -> Self {
        Self(headers.into_iter().collect())
    }
}

impl IntoIterator for Headers {
    type Item = (HeaderName, HeaderValue);
    type IntoIter = std::vec::IntoIter<Self::Item>;
    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// Prints only the names, since values may be confidential.
impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter().map(|(name, _)| name)).finish()
    }
}

/// The names of the headers that the mesh uses.
pub mod names {
    use super::HeaderName;

    macro_rules! header_names {
        ($($(#[$doc:meta])* $constant:ident = $text:expr;)*) => {
            $($(#[$doc])* pub const $constant: HeaderName = HeaderName::from_static($text);)*

            #[cfg(test)]
            pub(crate) const ALL: &[HeaderName] = &[$($constant),*];

            /// Returns the constant with exactly this text.
            pub(crate) fn find(text: &str) -> Option<HeaderName> {
                $(if text == $text {
                    return Some($constant);
                })*
                None
            }
        };
    }

    header_names! {
        /// The ID of an event, unique among the events of one name (protocol §3).
        EVENT_ID = "x-event-id";
        /// The module, context or node that the emitter names as the source of the event.
        SOURCE = "x-source";
        /// The node on which the event was emitted.
        NODE = "x-node";
        /// The emission time, in RFC 3339 format.
        TIME = "x-time";
        /// The media type of the body.
        CONTENT_TYPE = "content-type";
        /// The ID of the event or command that caused this event.
        CAUSATION_ID = "x-causation-id";
        /// The schema version of the body.
        SCHEMA = "x-schema";
        /// W3C trace context.
        TRACEPARENT = "traceparent";
        /// W3C trace state.
        TRACESTATE = "tracestate";
        /// W3C baggage.
        BAGGAGE = "baggage";
        /// The caller's timeout in milliseconds, counted from sending.
        TIMEOUT_MS = "x-timeout-ms";
        /// The signature of the body: `<key id>.<base64url>` (protocol §6).
        SIGNATURE = "x-signature";
        /// The epoch of a declaration, as an unauthenticated hint (protocol §2).
        EPOCH = "x-epoch";
        /// The error message of a failed tool call (protocol §6).
        SERVICE_ERROR = "Nats-Service-Error";
        /// The error code of a failed tool call (protocol §6).
        SERVICE_ERROR_CODE = "Nats-Service-Error-Code";
        /// The subject that a dead letter was first published to.
        DEAD_SUBJECT = "x-dead-subject";
        /// The consumer that failed.
        DEAD_CONSUMER = "x-dead-consumer";
        /// The dead letter's original stream sequence.
        DEAD_SEQUENCE = "x-dead-sequence";
        /// The broker's delivery count.
        DEAD_DELIVERIES = "x-dead-deliveries";
        /// The number of times that the handler ran.
        DEAD_ATTEMPTS = "x-dead-attempts";
        /// Distinguishes the replays of a dead letter (protocol §2).
        REPLAY_ID = "x-replay-id";
        /// A [`DeadLetterReason`](crate::dead_letter::DeadLetterReason), such as `max-attempts`.
        DEAD_REASON = "x-dead-reason";
        /// The handler's error message, truncated.
        DEAD_ERROR = "x-dead-error";
        /// The time of dead-lettering, RFC 3339.
        DEAD_TIME = "x-dead-time";
    }
}

/// A case-sensitive header name: 1 to 128 bytes of U+0021–U+007E except `:`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HeaderName(Cow<'static, str>);

/// A header value: up to 16 KiB of UTF-8 without control characters or surrounding whitespace.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HeaderValue(Cow<'static, str>);

/// The error returned for an invalid header name or value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("header {part}: {kind}")]
#[non_exhaustive]
pub struct HeaderError {
    /// `"name"` or `"value"`.
    pub part: &'static str,
    /// The kind of error.
    pub kind: HeaderErrorKind,
}

/// The kinds of [`HeaderError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HeaderErrorKind {
    /// The name is empty.
    #[error("empty")]
    Empty,
    /// The text is too long.
    #[error("{found} bytes long, at most {max} are allowed")]
    TooLong {
        /// The limit in bytes.
        max: usize,
        /// The actual length in bytes.
        found: usize,
    },
    /// A character is not allowed at this position.
    #[error("character {found:?} at offset {offset} is not allowed")]
    Character {
        /// The character.
        found: char,
        /// The byte offset of the error.
        offset: usize,
    },
}

impl HeaderName {
    pub(crate) const MAX: usize = 128;

    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`HeaderError`] with the byte offset of the error.
    pub fn new(text: impl Into<Cow<'static, str>>) -> Result<Self, HeaderError> {
        let text = text.into();
        let invalid = |kind| Err(HeaderError { part: "name", kind });

        if text.is_empty() {
            return invalid(HeaderErrorKind::Empty);
        }
        if let Some((offset, found)) =
            text.char_indices().find(|(_, c)| !matches!(c, '!'..='~') || *c == ':')
        {
            return invalid(HeaderErrorKind::Character { found, offset });
        }
        if text.len() > Self::MAX {
            return invalid(HeaderErrorKind::TooLong { max: Self::MAX, found: text.len() });
        }
        Ok(Self(text))
    }

    /// Returns the matching constant from [`names`] without allocating.
    #[must_use]
    pub fn known(text: &str) -> Option<Self> {
        names::find(text)
    }

    /// Returns the text if it is `'static`, as for the constants in [`names`].
    #[must_use]
    pub fn as_static(&self) -> Option<&'static str> {
        match self.0 {
            Cow::Borrowed(text) => Some(text),
            Cow::Owned(_) => None,
        }
    }

    /// Wraps a literal from [`names`], which a test validates.
    const fn from_static(text: &'static str) -> Self {
        Self(Cow::Borrowed(text))
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl HeaderValue {
    const MAX: usize = 16 * 1024;

    /// Returns `application/json`.
    #[must_use]
    pub const fn json() -> Self {
        Self(Cow::Borrowed("application/json"))
    }

    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`HeaderError`] with the byte offset of the error.
    pub fn new(text: impl Into<Cow<'static, str>>) -> Result<Self, HeaderError> {
        let text = text.into();
        match Self::check(&text) {
            Ok(()) => Ok(Self(text)),
            Err(kind) => Err(HeaderError { part: "value", kind }),
        }
    }

    /// Validates a received value of the header `name`.
    ///
    /// An event's ID, source and node are required and may be any text. In those headers, a
    /// character that is not allowed is therefore replaced by its escape, such as `\u{a}`.
    ///
    /// # Errors
    /// Returns [`HeaderError`] with the byte offset of the error.
    pub fn received(name: &HeaderName, text: String) -> Result<Self, HeaderError> {
        let is_free_text = [names::EVENT_ID, names::SOURCE, names::NODE].contains(name);
        Self::new(if is_free_text { Self::escape(text.into()) } else { text.into() })
    }

    /// Escapes the characters that a value cannot contain.
    pub(crate) fn escape(text: Cow<'_, str>) -> Cow<'_, str> {
        if Self::check(&text).is_ok() {
            return text;
        }
        let escape = |(offset, c): (usize, char)| match Self::allows(&text, offset, c) {
            true => c.to_string(),
            false => c.escape_unicode().to_string(),
        };
        text.char_indices().map(escape).collect()
    }

    fn allows(text: &str, offset: usize, c: char) -> bool {
        let is_outermost = offset == 0 || offset + c.len_utf8() == text.len();
        !(c.is_control() || (is_outermost && c.is_whitespace()))
    }

    /// Validates a header value.
    pub(crate) fn check(text: &str) -> Result<(), HeaderErrorKind> {
        let is_invalid = |&(offset, c): &(usize, char)| !Self::allows(text, offset, c);
        if let Some((offset, found)) = text.char_indices().find(is_invalid) {
            return Err(HeaderErrorKind::Character { found, offset });
        }
        if text.len() > Self::MAX {
            return Err(HeaderErrorKind::TooLong { max: Self::MAX, found: text.len() });
        }
        Ok(())
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<u64> for HeaderValue {
    fn from(number: u64) -> Self {
        Self(Cow::Owned(number.to_string()))
    }
}

macro_rules! header_impls {
    ($name:ident) => {
        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }
        impl std::str::FromStr for $name {
            type Err = HeaderError;
            fn from_str(text: &str) -> Result<Self, HeaderError> {
                Self::new(text.to_owned())
            }
        }
        impl TryFrom<String> for $name {
            type Error = HeaderError;
            fn try_from(text: String) -> Result<Self, HeaderError> {
                Self::new(text)
            }
        }
    };
}

impl_display!(HeaderName, HeaderValue);
header_impls!(HeaderName);
header_impls!(HeaderValue);

impl fmt::Debug for HeaderName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HeaderName({:?})", &*self.0)
    }
}

/// Prints only the length, since the contents may be confidential.
impl fmt::Debug for HeaderValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HeaderValue({} bytes)", self.0.len())
    }
}
