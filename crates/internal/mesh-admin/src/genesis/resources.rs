//! The observed state of streams, consumers and dead letters.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use mesh_core::dead_letter::DeadLetter;
use mesh_core::event::EVENT_ID;
use mesh_core::port::{
    AckFloor, Administration, Connection, ErrorKind, Position, StoredMessage, TransportError,
};
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, StreamName, StreamSpec};
use serde::{Deserialize, Serialize};

use super::floors::oldest_unsettled;
use super::reading::Reading;
use super::serde_text;

pub(super) const CONCURRENT_REQUESTS: usize = 32;
const MAX_DEAD_LETTERS: u64 = 10_000;

pub(super) fn percent(part: u64, limit: u64) -> u64 {
    part.saturating_mul(100) / limit.max(1)
}

/// The state of a stream. A value is `None` if the broker does not report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StreamStatus {
    /// The stream.
    #[serde(with = "serde_text")]
    pub stream: StreamName,
    /// Whether the stream exists.
    pub exists: bool,
    /// The number of stored messages.
    pub messages: Option<u64>,
    /// The number of messages that it has accepted so far. Two readings give a rate.
    pub published: Option<u64>,
    /// The number of stored bytes.
    pub bytes: Option<u64>,
    /// The stored bytes as a percentage of the limit.
    pub bytes_percent: Option<u64>,
    /// The number of consumers.
    pub consumers: Option<u64>,
    /// The consumers as a percentage of the limit, unless the limit is one.
    pub consumers_percent: Option<u64>,
    #[serde(skip)]
    pub(super) is_unanswered: bool,
}

impl StreamStatus {
    pub(super) async fn inspect(
        admin: &dyn Administration,
        spec: &StreamSpec,
        exists: bool,
    ) -> Result<Self, TransportError> {
        let reading = Reading::of(admin.inspect(spec.name).await)?;
        let state = reading.found();
        let consumers = state.map(|state| state.consumers);
        Ok(Self {
            stream: spec.name,
            exists,
            messages: state.map(|state| state.messages),
            published: state.and_then(|state| state.last_sequence),
            bytes: state.and_then(|state| state.bytes),
            bytes_percent: state.and_then(|state| Some(percent(state.bytes?, state.max_bytes?))),
            consumers,
            consumers_percent: consumers
                .filter(|_| spec.max_consumers > 1)
                .map(|count| percent(count, spec.max_consumers.into())),
            is_unanswered: matches!(reading, Reading::Unanswered),
        })
    }
}

/// The state of a consumer. A value is `None` if the broker does not report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumerStatus {
    /// The consumer.
    #[serde(with = "serde_text")]
    pub consumer: ConsumerRef,
    /// Whether the consumer exists or is not needed on this broker.
    pub exists: bool,
    /// The number of undelivered or unacknowledged messages.
    pub pending: Option<u64>,
    /// The number of delivered but unacknowledged messages.
    pub in_flight: Option<u64>,
    /// The number of messages that were delivered more than once.
    pub redelivered: Option<u64>,
    /// The number of deliveries so far, including redeliveries. Two readings give a rate.
    pub deliveries: Option<u64>,
    /// Whether the consumer has a subscriber and is not paused.
    pub has_subscriber: Option<bool>,
    /// Whether the consumer is paused.
    pub paused: bool,
    /// Whether its module has only retried events for 30 s, and finished none. Only NATS shows that,
    /// and only for a module that is not ordered.
    #[serde(default)]
    pub failing: bool,
    /// For an event consumer, the number of its dead letters among those that were read.
    pub dead_letters: Option<u64>,
    /// For an event consumer with a backlog, the age in seconds of its oldest unsettled event.
    pub oldest_unsettled_seconds: Option<u64>,
    /// The subject and ID of that event, if it has been delivered. The ID is untrusted, so escape it
    /// for display.
    pub oldest_event: Option<String>,
    #[serde(skip)]
    pub(super) is_unanswered: bool,
}

impl ConsumerStatus {
    pub(super) async fn inspect(
        controller: &Connection,
        consumer: &ConsumerRef,
        exists: bool,
        floor: Option<&AckFloor>,
        now: Timestamp,
    ) -> Result<Self, TransportError> {
        let reading = if exists {
            Reading::of(controller.administration()?.inspect_consumer(consumer).await)?
        } else {
            Reading::Missing
        };
        let state = reading.found();
        let mut oldest = None;
        let mut oldest_event = None;
        if let (Some(log), Some(floor), Some(state)) = (controller.log(), floor, state)
            && state.backlog() > 0
        {
            oldest = oldest_unsettled(&**log, floor).await?;
            if let Some(event) = oldest.filter(|_| state.in_flight > Some(0)) {
                oldest_event =
                    log.read(StreamName::Events, Position::Sequence(event.sequence)).await?;
            }
        }
        Ok(Self {
            oldest_event: oldest_event.map(|StoredMessage { message, .. }| {
                let id = message.headers().value(EVENT_ID).unwrap_or("unknown");
                format!("{} with ID {id:.100}", message.subject())
            }),
            consumer: consumer.clone(),
            exists,
            pending: state.map(|state| state.backlog()),
            in_flight: state.and_then(|state| state.in_flight),
            redelivered: state.and_then(|state| state.redelivered),
            deliveries: state.and_then(|state| state.deliveries),
            has_subscriber: state.and_then(|state| state.has_subscriber),
            paused: state.is_some_and(|state| state.paused),
            failing: false,
            dead_letters: None,
            oldest_unsettled_seconds: oldest
                .map(|event| now.saturating_since(event.time).as_secs()),
            is_unanswered: matches!(reading, Reading::Unanswered),
        })
    }
}

/// A summary of the newest 10,000 dead letters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeadLetters {
    /// The total number of dead letters, if the broker reports it.
    pub count: Option<u64>,
    /// The number that were read, if the broker can read messages back.
    pub read: Option<u64>,
    /// The number that could not be parsed.
    pub unreadable: u64,
    /// The number that raise an alarm: all except those that are old enough to be ignored.
    pub new: u64,
    /// The dead letters that were read, by consumer and reason.
    pub groups: Vec<DeadLetterGroup>,
}

/// Dead letters with the same consumer and reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeadLetterGroup {
    /// The consumer's name.
    pub consumer: String,
    /// The reason, such as `max-deliver`.
    pub reason: String,
    /// The number of dead letters.
    pub count: u64,
    /// The number that are not old enough to be ignored.
    pub new: u64,
    /// The time of the oldest one.
    pub oldest: Timestamp,
}

impl DeadLetters {
    pub(super) fn count_for(&self, consumer: &ConsumerRef) -> Option<u64> {
        let groups =
            self.groups.iter().filter(|group| group.consumer == consumer.consumer.as_str());
        let is_known = self.read.is_some() && consumer.stream == StreamName::Events;
        is_known.then(|| groups.map(|group| group.count).sum())
    }

    pub(super) async fn inspect(
        controller: &Connection,
        ignore_before: Option<Timestamp>,
    ) -> Result<Self, TransportError> {
        let admin = &**controller.administration()?;
        let state = Reading::of(admin.inspect(StreamName::EventsDead).await)?.found();
        let Some(state) = state else { return Ok(Self::default()) };
        let mut summary = Self { count: Some(state.messages), ..Self::default() };
        let (Some(log), Some(first), Some(last)) =
            (controller.log(), state.first_sequence, state.last_sequence)
        else {
            let count = state.messages.max(queued_dead_letters(admin).await?);
            return Ok(Self { count: Some(count), new: count, ..summary });
        };
        let mut messages =
            stream::iter(first.max((last + 1).saturating_sub(MAX_DEAD_LETTERS))..=last)
                .map(|sequence| log.read(StreamName::EventsDead, Position::Sequence(sequence)))
                .buffered(CONCURRENT_REQUESTS);
        let mut groups = BTreeMap::new();
        let mut read = 0;
        while let Some(message) = messages.next().await {
            let letter = match message {
                Ok(None) => continue,
                Ok(Some(stored)) => DeadLetter::parse(&stored.message).ok(),
                // The message exists but is not a valid mesh message.
                Err(error) if error.kind() == ErrorKind::Broker => None,
                Err(error) => return Err(error),
            };
            read += 1;
            let Some(DeadLetter { consumer, reason, time, .. }) = letter else {
                summary.unreadable += 1;
                summary.new += 1;
                continue;
            };
            let new = u64::from(ignore_before.is_none_or(|limit| time >= limit));
            summary.new += new;
            let consumer = consumer.consumer.to_string();
            let reason = reason.as_str();
            let group = groups.entry((consumer.clone(), reason));
            let group = group.or_insert(DeadLetterGroup {
                consumer,
                reason: reason.to_owned(),
                count: 0,
                new: 0,
                oldest: time,
            });
            group.count += 1;
            group.new += new;
            group.oldest = group.oldest.min(time);
        }
        if ignore_before.is_none() {
            summary.new += state.messages.saturating_sub(read);
        }
        Ok(Self { read: Some(read), groups: groups.into_values().collect(), ..summary })
    }
}

/// Returns a lower bound for the dead letters on AMQP. A queue's length omits what a reader holds,
/// but a reader subscribes only if there is something to read.
async fn queued_dead_letters(admin: &dyn Administration) -> Result<u64, TransportError> {
    let Ok(reader) = "controller".parse() else { return Ok(0) };
    let queue = admin.inspect_consumer(&ConsumerRef::new(StreamName::EventsDead, reader)).await;
    let queue = Reading::of(queue)?.found();
    Ok(queue.map_or(0, |queue| queue.pending.max((queue.has_subscriber == Some(true)).into())))
}
