//! Dead letters: messages that a consumer failed to process, stored for replay (protocol §2).
//!
//! ```
//! use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
//! use mesh_core::message::Message;
//! use mesh_core::name::ConsumerName;
//! use mesh_core::port::Limits;
//! use mesh_core::subject::Subject;
//! use mesh_core::time::Timestamp;
//! use mesh_core::topology::{ConsumerRef, StreamName};
//!
//! let event = Message::new(Subject::new("mesh.events.mail.sent")?, "{}")
//!     .with_header("x-event-id".parse()?, "e-1".parse()?);
//! let letter = DeadLetter {
//!     subject: Some(event.subject().clone()),
//!     consumer: ConsumerRef::new(StreamName::Events, ConsumerName::new("n1_audit")?),
//!     sequence: Some(7),
//!     deliveries: Some(5),
//!     reason: DeadLetterReason::MaxDeliver,
//!     error: None,
//!     time: Timestamp::from_millis(0),
//! };
//! let id = letter.publish_id(Timestamp::from_millis(12));
//! assert_eq!(id.as_ref().map(|id| id.as_str()), Some("12.n1_audit.7"));
//!
//! let message = letter.to_message(Some(&event), &Limits::default());
//! assert_eq!(message.subject().as_str(), "mesh.events.dead");
//! assert_eq!(DeadLetter::parse(&message)?, letter);
//!
//! let replay = DeadLetter::replay(&message, 42)?;
//! assert_eq!(replay.subject().as_str(), "mesh.replay.n1_audit.mail.sent");
//! assert_eq!(replay.headers().value("x-event-id"), Some("e-1"));
//! assert_eq!(replay.headers().value("x-dead-reason"), None);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod failure;

#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::time::Duration;

use crate::event::encode_header;
use crate::message::{
    HeaderName, HeaderValue, Headers, Message, MessageParts, PublishId, is_control_header, names,
};
use crate::name::ConsumerName;
use crate::percent;
use crate::port::{Limits, Reason};
use crate::subject::{Subject, SubjectError};
use crate::text::impl_display;
use crate::time::Timestamp;
use crate::topology::{ConsumerRef, MeshSubject, StreamName};

pub use failure::{FailureRecord, FailureRecordError};

/// The metadata of a dead-lettered delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetter {
    /// The original subject, or `None` if the stream no longer has the message. For a replayed
    /// message, this is the event's own subject.
    pub subject: Option<Subject>,
    /// The consumer that failed.
    pub consumer: ConsumerRef,
    /// The stream sequence, if the broker assigns one.
    pub sequence: Option<u64>,
    /// The delivery count, if the broker reports one.
    pub deliveries: Option<u64>,
    /// The reason for dead-lettering.
    pub reason: DeadLetterReason,
    /// The handler's error message.
    pub error: Option<Reason>,
    /// The time of dead-lettering.
    pub time: Timestamp,
}

/// The reason for dead-lettering.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum DeadLetterReason {
    /// The broker's delivery limit was reached.
    MaxDeliver,
    /// The handler failed on each of its `max_attempts` runs.
    MaxAttempts,
    /// The process died twice while it handled the event, the second time with no other event.
    Crashed,
    /// The handler rejected the event. On RabbitMQ, the SDK ended delivery for any reason.
    Rejected,
    /// The message could not be decoded.
    Undecodable,
    /// The subscriber could not verify the sender.
    Unverifiable,
    /// The stream removed the message before it could be read.
    AgedOut,
    /// The unsettled event kept a nearly full stream from being trimmed.
    Evicted,
    /// The consumer has already handled a different event with the same name and ID.
    Conflict,
}

impl DeadLetterReason {
    /// All reasons.
    pub const ALL: [Self; 9] = [
        Self::MaxDeliver,
        Self::MaxAttempts,
        Self::Crashed,
        Self::Rejected,
        Self::Undecodable,
        Self::Unverifiable,
        Self::AgedOut,
        Self::Evicted,
        Self::Conflict,
    ];

    /// Returns the value of the `x-dead-reason` header.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::MaxDeliver => "max-deliver",
            Self::MaxAttempts => "max-attempts",
            Self::Crashed => "crashed",
            Self::Rejected => "rejected",
            Self::Undecodable => "undecodable",
            Self::Unverifiable => "unverifiable",
            Self::AgedOut => "aged-out",
            Self::Evicted => "evicted",
            Self::Conflict => "conflict",
        }
    }
}

impl_display!(DeadLetterReason);

impl DeadLetter {
    /// The age up to which stores are expected to remember an event's other handlers, so that a replay
    /// runs only the one that failed: 30 days.
    pub const SAFE_REPLAY_AGE: Duration = Duration::from_hours(30 * 24);

    /// Returns the deduplication ID `<epoch in ms>.<consumer>.<sequence>`, if there is a sequence.
    #[must_use]
    pub fn publish_id(&self, epoch: Timestamp) -> Option<PublishId> {
        let epoch = epoch.as_millis();
        let consumer = &self.consumer.consumer;
        let sequence = self.sequence?;
        PublishId::new(format!("{epoch}.{consumer}.{sequence}")).ok()
    }

    /// Builds the dead-letter message: the body and application headers of `original` plus
    /// `x-dead-*`.
    ///
    /// If the result exceeds `limits`, optional headers are dropped. If it is still too large, or
    /// `original` is `None`, the result has no body and only the `x-dead-*` headers. Such a dead
    /// letter is called a *reference* and cannot be replayed.
    #[must_use]
    pub fn to_message(&self, original: Option<&Message>, limits: &Limits) -> Message {
        let error = self.error.as_ref();
        let reference = || self.assemble(Headers::default(), bytes::Bytes::new(), error);
        let Some(original) = original else {
            return reference();
        };
        let body = original.payload();
        let complete = self.assemble(application_headers(original), body.clone(), error);
        if complete.check(limits).is_ok() {
            return complete;
        }
        let required = self.assemble(required_headers(original), body.clone(), None);
        if required.check(limits).is_ok() {
            return required;
        }
        reference()
    }

    fn assemble(
        &self,
        mut headers: Headers,
        payload: bytes::Bytes,
        error: Option<&Reason>,
    ) -> Message {
        self.write_headers(&mut headers, error);
        MessageParts {
            subject: Subject::from_checked("mesh.events.dead".to_owned()),
            reply: None,
            headers,
            payload,
        }
        .into()
    }
}

/// The headers that every event has (protocol §3).
const REQUIRED: [HeaderName; 5] =
    [names::EVENT_ID, names::SOURCE, names::NODE, names::TIME, names::CONTENT_TYPE];

/// Returns the headers without duplicates, broker headers and earlier `x-dead-*` headers.
fn application_headers(message: &Message) -> Headers {
    filter_headers(message, |_| true)
}

/// Returns only the headers in [`REQUIRED`].
fn required_headers(message: &Message) -> Headers {
    filter_headers(message, |name| {
        REQUIRED.iter().any(|required| name.eq_ignore_ascii_case(required.as_str()))
    })
}

fn filter_headers(message: &Message, keep: impl Fn(&str) -> bool) -> Headers {
    let mut headers = message.headers().clone();
    let mut seen = HashSet::new();
    headers
        .retain(|name, _| seen.insert(name.to_owned()) && keep(name) && !is_control_header(name));
    headers
}

impl DeadLetter {
    /// Sets the `x-dead-*` headers. Those that describe the error are omitted without `error`.
    fn write_headers(&self, headers: &mut Headers, error: Option<&Reason>) {
        let subject = self.subject.as_ref().map(original_subject);
        if let Some(subject) = subject {
            set_encoded(headers, names::DEAD_SUBJECT, subject.as_str());
        }
        set_encoded(headers, names::DEAD_CONSUMER, self.consumer.consumer.as_str());
        let attempts = error.and_then(Reason::attempts);
        let numbers = [
            (names::DEAD_SEQUENCE, self.sequence),
            (names::DEAD_DELIVERIES, self.deliveries),
            (names::DEAD_ATTEMPTS, attempts.map(u64::from)),
        ];
        for (name, number) in numbers {
            if let Some(number) = number {
                headers.set(name, number.into());
            }
        }
        set_encoded(headers, names::DEAD_REASON, self.reason.as_str());
        if let Some(error) = error {
            set_encoded(headers, names::DEAD_ERROR, error.as_str());
        }
        set_encoded(headers, names::DEAD_TIME, &self.time.to_string());
    }
}

/// Maps a replay subject back to the event's subject.
fn original_subject(subject: &Subject) -> Subject {
    let event = match MeshSubject::parse(subject) {
        Ok(MeshSubject::Replay { module, event, .. }) => {
            MeshSubject::Event { module, event }.to_subject().ok()
        }
        _ => None,
    };
    event.unwrap_or_else(|| subject.clone())
}

/// Sets a percent-encoded header. The encoded text is always a valid value.
fn set_encoded(headers: &mut Headers, name: HeaderName, text: &str) {
    let value = encode_header(text);
    if let Ok(value) = HeaderValue::new(value) {
        headers.set(name, value);
    }
}

/// The error returned by [`DeadLetter::parse`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeadLetterError {
    /// A required header is missing.
    #[error("header {0} is missing")]
    Missing(HeaderName),
    /// A header has an invalid value.
    #[error("header {0} is invalid")]
    Invalid(HeaderName),
}

impl DeadLetter {
    /// Parses the `x-dead-*` headers. Only events are dead-lettered, so the stream is always
    /// EVENTS.
    ///
    /// # Errors
    /// Returns [`DeadLetterError`] for the first missing or invalid header.
    pub fn parse(message: &Message) -> Result<Self, DeadLetterError> {
        let subject =
            optional_header(message, names::DEAD_SUBJECT, |text| Subject::new(text).ok())?;
        let consumer =
            required_header(message, names::DEAD_CONSUMER, |text| ConsumerName::new(text).ok())?;
        let reason = required_header(message, names::DEAD_REASON, |text| {
            DeadLetterReason::ALL.into_iter().find(|known| known.as_str() == text)
        })?;
        let time = required_header(message, names::DEAD_TIME, |text| text.parse().ok())?;

        let number = |name| optional_header(message, name, |text| text.parse::<u64>().ok());
        let attempts = number(names::DEAD_ATTEMPTS)?.and_then(|count| u32::try_from(count).ok());
        let mut error =
            optional_header(message, names::DEAD_ERROR, |text| Some(Reason::new(text)))?;
        if let Some(attempts) = attempts {
            error = error.map(|error| error.with_attempts(attempts));
        }
        Ok(Self {
            subject,
            consumer: ConsumerRef::new(StreamName::Events, consumer),
            sequence: number(names::DEAD_SEQUENCE)?,
            deliveries: number(names::DEAD_DELIVERIES)?,
            reason,
            error,
            time,
        })
    }
}

/// Decodes and parses a percent-encoded header, if it is present.
fn optional_header<T>(
    message: &Message,
    name: HeaderName,
    parse: impl FnOnce(String) -> Option<T>,
) -> Result<Option<T>, DeadLetterError> {
    let Some(value) = message.headers().value(name.as_str()) else {
        return Ok(None);
    };
    let parsed = percent::decode(value).ok().and_then(|text| parse(text.into_owned()));
    parsed.map(Some).ok_or(DeadLetterError::Invalid(name))
}

fn required_header<T>(
    message: &Message,
    name: HeaderName,
    parse: impl FnOnce(String) -> Option<T>,
) -> Result<T, DeadLetterError> {
    optional_header(message, name.clone(), parse)?.ok_or(DeadLetterError::Missing(name))
}

/// The error returned by [`DeadLetter::replay`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// The message is not a dead letter.
    #[error(transparent)]
    NotADeadLetter(#[from] DeadLetterError),
    /// The original message is not an event.
    #[error("{0} is not an event subject")]
    NotAnEvent(Subject),
    /// The dead letter is only a reference, without the event's body and headers.
    #[error("the dead letter does not contain the original event")]
    Reference,
    /// The replay subject would be too long.
    #[error(transparent)]
    Subject(#[from] SubjectError),
}

impl DeadLetter {
    /// Builds a message that redelivers the event to the failed consumer only, on
    /// `mesh.replay.<consumer>.<module>.<event>`. The event's ID, body and headers are unchanged.
    ///
    /// `replay_id` becomes the `x-replay-id` header. Subscribers count attempts per replay ID, so
    /// each replay needs a new one.
    ///
    /// # Errors
    /// Returns [`ReplayError`] if `dead` does not contain a complete event.
    pub fn replay(dead: &Message, replay_id: u64) -> Result<Message, ReplayError> {
        let letter = Self::parse(dead)?;
        let Some(subject) = letter.subject else {
            return Err(ReplayError::Reference);
        };
        let Ok(MeshSubject::Event { module, event }) = MeshSubject::parse(&subject) else {
            return Err(ReplayError::NotAnEvent(subject));
        };
        let id = names::EVENT_ID;
        let has_id = |(name, _): (&str, &str)| name.eq_ignore_ascii_case(id.as_str());
        if !dead.headers().iter().any(has_id) {
            return Err(ReplayError::Reference);
        }
        let replay = MeshSubject::Replay { consumer: letter.consumer.consumer, module, event };
        let replay_header = names::REPLAY_ID;
        let mut headers =
            filter_headers(dead, |name| !name.eq_ignore_ascii_case(replay_header.as_str()));
        headers.set(replay_header, replay_id.into());
        Ok(Message::new(replay.to_subject()?, dead.payload().clone()).with_headers(headers))
    }
}
