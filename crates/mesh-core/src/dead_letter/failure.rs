//! The messages in ADVISORIES: subscribers' failure records and the server's advisories.

use serde::{Deserialize, Serialize};

use super::{DeadLetter, DeadLetterReason};
use crate::message::Message;
use crate::name::ConsumerName;
use crate::port::Reason;
use crate::subject::Subject;
use crate::time::Timestamp;
use crate::topology::{Advisory, AdvisoryKind, ConsumerRef, StreamName};

/// A report that a consumer has ended the delivery of an event, which must now become a dead letter
/// (protocol §2).
///
/// Only the consumer is authentic, because it comes from the subject. A module can report any
/// sequence number, including that of an event that it may not read.
///
/// ```
/// use mesh_core::dead_letter::FailureRecord;
/// use mesh_core::port::Reason;
///
/// let reason = Some(Reason::max_attempts("no such account").with_attempts(10));
/// let record = FailureRecord { consumer: "n1_audit".parse()?, sequence: 7, deliveries: 12, reason };
/// let message = record.to_message();
/// assert_eq!(message.subject().as_str(), "mesh.failed.n1_audit");
/// assert_eq!(FailureRecord::parse(&message)?, record);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureRecord {
    /// The consumer of EVENTS that failed.
    pub consumer: ConsumerName,
    /// The event's sequence number in EVENTS.
    pub sequence: u64,
    /// The broker's delivery count.
    pub deliveries: u64,
    /// The subscriber's reason, or `None` if the broker's delivery limit was reached.
    pub reason: Option<Reason>,
}

/// The error returned by [`FailureRecord::parse`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FailureRecordError {
    /// The subject is not that of a failure record or of an advisory about EVENTS.
    #[error("not the subject of a failure record or advisory")]
    Subject,
    /// The payload is not a JSON object with the required fields.
    #[error("invalid payload")]
    Payload,
    /// The payload of an advisory names another consumer than its subject.
    #[error("the subject and the payload name different consumers")]
    ConsumerMismatch,
}

const SUBJECT_PREFIX: &str = "mesh.failed.";

#[derive(Serialize, Deserialize)]
struct RecordPayload {
    sequence: u64,
    deliveries: u64,
    reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempts: Option<u32>,
}

#[derive(Deserialize)]
struct AdvisoryPayload {
    stream: String,
    consumer: String,
    stream_seq: u64,
    deliveries: u64,
    reason: Option<String>,
}

impl FailureRecord {
    /// The filter for the failure records of all consumers.
    pub(crate) const SUBJECTS: &'static str = "mesh.failed.*";

    /// Returns the subject of a consumer's failure records, `mesh.failed.<consumer>`.
    #[must_use]
    pub fn subject(consumer: &ConsumerName) -> Subject {
        Subject::from_checked(format!("{SUBJECT_PREFIX}{consumer}"))
    }

    /// Encodes the record as a subscriber publishes it.
    #[must_use]
    pub fn to_message(&self) -> Message {
        let payload = RecordPayload {
            sequence: self.sequence,
            deliveries: self.deliveries,
            reason: self.reason.as_ref().map(Reason::to_string).unwrap_or_default(),
            attempts: self.reason.as_ref().and_then(Reason::attempts),
        };
        // Serializing numbers and strings cannot fail.
        Message::new(
            Self::subject(&self.consumer),
            serde_json::to_vec(&payload).unwrap_or_default(),
        )
    }

    /// Parses a subscriber's record, or the server's advisory about a terminated or exhausted
    /// delivery.
    ///
    /// # Errors
    /// Returns [`FailureRecordError`] for any other message.
    pub fn parse(message: &Message) -> Result<Self, FailureRecordError> {
        let Some(consumer) = message.subject().as_str().strip_prefix(SUBJECT_PREFIX) else {
            return Self::parse_advisory(message);
        };
        let consumer = ConsumerName::new(consumer).map_err(|_| FailureRecordError::Subject)?;
        let RecordPayload { sequence, deliveries, reason, attempts } =
            serde_json::from_slice(message.payload()).map_err(|_| FailureRecordError::Payload)?;
        let reason = attempts.into_iter().fold(Reason::new(reason), Reason::with_attempts);
        Ok(Self { consumer, sequence, deliveries, reason: Some(reason) })
    }

    fn parse_advisory(message: &Message) -> Result<Self, FailureRecordError> {
        let Ok(Advisory { kind, consumer: ConsumerRef { stream: StreamName::Events, consumer } }) =
            Advisory::parse(message.subject())
        else {
            return Err(FailureRecordError::Subject);
        };
        let body: AdvisoryPayload =
            serde_json::from_slice(message.payload()).map_err(|_| FailureRecordError::Payload)?;
        if body.stream != StreamName::Events.as_str() || body.consumer != consumer.as_str() {
            return Err(FailureRecordError::ConsumerMismatch);
        }
        let reason = match kind {
            AdvisoryKind::MaxDeliveries => None,
            AdvisoryKind::Terminated => Some(Reason::new(body.reason.unwrap_or_default())),
        };
        Ok(Self { consumer, sequence: body.stream_seq, deliveries: body.deliveries, reason })
    }

    /// Returns the metadata of the dead letter, without the event's subject.
    #[must_use]
    pub fn to_dead_letter(&self, time: Timestamp) -> DeadLetter {
        DeadLetter {
            subject: None,
            consumer: ConsumerRef::new(StreamName::Events, self.consumer.clone()),
            sequence: Some(self.sequence),
            deliveries: Some(self.deliveries),
            reason: self.reason.as_ref().map_or(DeadLetterReason::MaxDeliver, Reason::kind),
            error: self.reason.clone().filter(|reason| !reason.as_str().is_empty()),
            time,
        }
    }
}
