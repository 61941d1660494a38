//! Messages: a subject, a reply address, headers and a payload.

mod headers;

#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::port::Limits;
use crate::subject::Subject;
use crate::text::impl_text;

pub use headers::{HeaderError, HeaderErrorKind, HeaderName, HeaderValue, Headers, names};

/// A reference-counted message. Cloning shares the subject, headers and payload.
///
/// ```
/// use mesh_core::message::{HeaderName, HeaderValue, Message};
/// use mesh_core::subject::Subject;
///
/// let message = Message::new(Subject::new("mesh.events.mail.sent")?, "{}")
///     .with_header(HeaderName::new("x-event-id")?, HeaderValue::new("1")?);
/// assert_eq!(message.headers().value("x-event-id"), Some("1"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Message(Arc<MessageParts>);

/// The parts of a [`Message`].
#[derive(Clone, PartialEq, Eq)]
pub struct MessageParts {
    /// The destination.
    pub subject: Subject,
    /// The reply address, if any. It does not identify the sender.
    pub reply: Option<Subject>,
    /// The headers in insertion order.
    pub headers: Headers,
    /// The body.
    pub payload: Bytes,
}

impl Message {
    /// Creates a message without headers or a reply address.
    #[must_use]
    pub fn new(subject: Subject, payload: impl Into<Bytes>) -> Self {
        MessageParts { subject, reply: None, headers: Headers::default(), payload: payload.into() }
            .into()
    }

    /// Sets the reply address.
    #[must_use]
    pub fn with_reply(mut self, reply: Subject) -> Self {
        Arc::make_mut(&mut self.0).reply = Some(reply);
        self
    }

    /// Sets a header, replacing any with exactly this name.
    #[must_use]
    pub fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        Arc::make_mut(&mut self.0).headers.set(name, value);
        self
    }

    /// Replaces all headers.
    #[must_use]
    pub fn with_headers(mut self, headers: Headers) -> Self {
        Arc::make_mut(&mut self.0).headers = headers;
        self
    }

    /// Returns the subject.
    #[must_use]
    pub fn subject(&self) -> &Subject {
        &self.0.subject
    }

    /// Returns the reply address.
    #[must_use]
    pub fn reply(&self) -> Option<&Subject> {
        self.0.reply.as_ref()
    }

    /// Returns the headers.
    #[must_use]
    pub fn headers(&self) -> &Headers {
        &self.0.headers
    }

    /// Returns the payload.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.0.payload
    }

    /// Converts to the parts, cloning them only if the message is shared.
    #[must_use]
    pub fn into_parts(self) -> MessageParts {
        Arc::unwrap_or_clone(self.0)
    }
}

impl From<MessageParts> for Message {
    fn from(parts: MessageParts) -> Self {
        Self(Arc::new(parts))
    }
}

/// Omits header values and the payload, which may be confidential.
impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for MessageParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("subject", &self.subject.as_str())
            .field("reply", &self.reply.as_ref().map(Subject::as_str))
            .field("headers", &self.headers)
            .field("payload_bytes", &self.payload.len())
            .finish()
    }
}

/// The error returned by [`Message::check`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MessageError {
    /// The payload exceeds the broker's limit.
    #[error("payload of {found} bytes, at most {max} are allowed")]
    PayloadTooLarge {
        /// The limit in bytes.
        max: usize,
        /// The actual length in bytes.
        found: usize,
    },
    /// The headers together exceed the broker's limit.
    #[error("headers of {found} bytes, at most {max} are allowed")]
    HeadersTooLarge {
        /// The limit in bytes.
        max: usize,
        /// The actual length in bytes.
        found: usize,
    },
    /// A header name is repeated, which AMQP cannot represent.
    #[error("duplicate header {name:?}")]
    DuplicateHeader {
        /// The header's name.
        name: String,
    },
    /// A message published with `require_receiver` has a reply address.
    #[error("a message published with `require_receiver` must not have a reply address")]
    ReplyAddress,
    /// A header is reserved for the broker.
    #[error("header {name:?} is reserved for the broker")]
    BrokerHeader {
        /// The header's name.
        name: String,
    },
}

impl MessageError {
    /// Returns `true` for a size error, which maps to `TooLarge` rather than `Invalid`.
    #[must_use]
    pub fn is_too_large(&self) -> bool {
        matches!(self, Self::PayloadTooLarge { .. } | Self::HeadersTooLarge { .. })
    }
}

/// Returns `true` for headers that JetStream or RabbitMQ set or interpret, ignoring case.
pub(crate) fn is_broker_header(name: &str) -> bool {
    let has_prefix = |prefix: &str| {
        name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    };
    let equals = |other: &str| name.eq_ignore_ascii_case(other);
    ["status", "cc", "bcc", "x-death", "x-delivery-count", "x-acquired-count"]
        .into_iter()
        .any(equals)
        || ["nats-", "x-first-death-", "x-last-death-"].into_iter().any(has_prefix)
}

/// Returns `true` for `x-dead-*` and broker headers, ignoring case.
pub(crate) fn is_control_header(name: &str) -> bool {
    let is_dead_letter = name.get(..7).is_some_and(|start| start.eq_ignore_ascii_case("x-dead-"));
    is_dead_letter || is_broker_header(name)
}

/// Returns `true` for the two headers that report a tool failure (protocol §6).
fn is_service_error(name: &str) -> bool {
    let equals = |other: &HeaderName| name.eq_ignore_ascii_case(other.as_str());
    equals(&names::SERVICE_ERROR) || equals(&names::SERVICE_ERROR_CODE)
}

/// Returns `true` if senders may not set this header. The tool failure headers are allowed.
#[must_use]
pub fn is_reserved(name: &str) -> bool {
    is_broker_header(name) && !is_service_error(name)
}

impl Message {
    /// Checks the rules that all transports enforce before sending.
    ///
    /// # Errors
    /// Returns the first [`MessageError`] found.
    pub fn check(&self, limits: &Limits) -> Result<(), MessageError> {
        let found = self.payload().len();
        if found > limits.max_payload {
            return Err(MessageError::PayloadTooLarge { max: limits.max_payload, found });
        }

        let found = self.headers().wire_bytes();
        if found > limits.max_header_bytes {
            return Err(MessageError::HeadersTooLarge { max: limits.max_header_bytes, found });
        }
        if let Some(name) = self.headers().first_duplicate() {
            return Err(MessageError::DuplicateHeader { name: name.to_string() });
        }
        match self.headers().iter().find(|(name, _)| is_reserved(name)) {
            Some((name, _)) => Err(MessageError::BrokerHeader { name: name.to_owned() }),
            None => Ok(()),
        }
    }
}

/// A deduplication ID (`Nats-Msg-Id`, AMQP `message-id`): 1 to 255 bytes of U+0021–U+007E.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PublishId(Arc<str>);

/// The error returned for an invalid [`PublishId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PublishIdError {
    /// The text is empty or longer than 255 bytes.
    #[error("publish id: {found} bytes long, 1 to 255 are allowed")]
    Length {
        /// The actual length in bytes.
        found: usize,
    },
    /// A character is outside U+0021–U+007E.
    #[error("publish id: character {found:?} at offset {offset} is not allowed")]
    Character {
        /// The character.
        found: char,
        /// The byte offset of the error.
        offset: usize,
    },
}

impl PublishId {
    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`PublishIdError`] for an invalid length or character.
    pub fn new(text: impl AsRef<str>) -> Result<Self, PublishIdError> {
        let text = text.as_ref();
        if text.is_empty() || text.len() > 255 {
            return Err(PublishIdError::Length { found: text.len() });
        }
        match text.char_indices().find(|(_, c)| !matches!(c, '!'..='~')) {
            Some((offset, found)) => Err(PublishIdError::Character { found, offset }),
            None => Ok(Self(Arc::from(text))),
        }
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl_text!(PublishId);
