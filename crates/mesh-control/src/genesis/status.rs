//! A read-only health report of a mesh's streams and consumers.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mesh_core::dead_letter::DeadLetter;
use mesh_core::port::{
    AckFloor, Administration, Connection, ErrorKind, Position, Resource, TransportError,
};
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, StreamName, StreamSpec};
use serde::Serialize;

use super::alarms::{self, ALARM_PERCENT, Progress, percent};
use super::floors::oldest_unsettled;
use super::replication::Replication;
use super::run::{Genesis, GenesisError, Mode, Report, if_supported};
use crate::serde_text;

const CONCURRENT_REQUESTS: usize = 32;
const MAX_DEAD_LETTERS: u64 = 10_000;

/// The state of a bus. It is gathered by separate requests and is not an atomic snapshot.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Status {
    /// The product and version that the broker reports.
    pub broker: Option<String>,
    /// The streams, in topology order.
    pub streams: Vec<StreamStatus>,
    /// The consumers, in topology order.
    pub consumers: Vec<ConsumerStatus>,
    /// The leaders and lagging replicas, if the broker is a cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<Replication>,
    /// A summary of the dead letters.
    pub dead_letters: DeadLetters,
    /// The result of a genesis dry run.
    pub genesis: Report,
    /// The conditions that need an operator. Empty if the bus is healthy.
    pub alarms: Vec<Alarm>,
}

/// A condition that needs an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Alarm {
    /// The condition.
    pub message: String,
    /// The operator's next step.
    pub hint: String,
}

impl Alarm {
    /// Creates an alarm.
    #[must_use]
    pub fn new(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { message: message.into(), hint: hint.into() }
    }
}

impl Status {
    /// Inspects the bus on the controller's connection. Dead letters from before
    /// `ignore_dead_letters_before` raise no alarm.
    ///
    /// # Errors
    /// Fails if a request to the broker fails.
    pub async fn inspect(
        genesis: &Genesis<'_>,
        connection: &Connection,
        ignore_dead_letters_before: Option<Timestamp>,
    ) -> Result<Self, GenesisError> {
        let mut report = genesis.run(connection, Mode::DryRun).await;
        if let Some(error) = report.error {
            return Err(error);
        }
        let admin = &**connection.administration()?;
        let missing: BTreeSet<&Resource> = report.missing.iter().collect();
        let mut streams = Vec::new();
        for spec in genesis.topology.streams() {
            let exists = !missing.contains(&Resource::Stream(spec.name));
            streams.push(StreamStatus::inspect(admin, spec, exists).await?);
        }
        let dead_letters = DeadLetters::inspect(admin, ignore_dead_letters_before).await?;
        let has_events =
            streams.iter().any(|stream| stream.stream == StreamName::Events && stream.exists);
        let listed = if has_events {
            if_supported(admin.ack_floors(StreamName::Events).await)?
        } else {
            None
        };
        let floors: BTreeMap<&Resource, &AckFloor> =
            listed.iter().flatten().map(|floor| (&floor.consumer, floor)).collect();
        let now = connection.clock().now();
        let mut requests = Vec::new();
        for spec in genesis.topology.consumers() {
            let resource = Resource::Consumer(spec.reference.clone());
            let (exists, floor) = (!missing.contains(&resource), floors.get(&resource).copied());
            requests.push(ConsumerStatus::inspect(admin, &spec.reference, exists, floor, now));
        }
        let mut consumers: Vec<ConsumerStatus> =
            stream::iter(requests).buffered(CONCURRENT_REQUESTS).try_collect().await?;
        for status in &mut consumers {
            status.dead_letters = dead_letters.count_for(&status.consumer);
        }

        let missing_alarm =
            |resource| Alarm::new(format!("{resource} is missing"), "run `mesh apply`");
        let mut alarms: Vec<Alarm> = report.missing.iter().map(missing_alarm).collect();
        let replication = Replication::inspect(admin, genesis.topology).await?;
        alarms.extend(replication.iter().flat_map(Replication::alarms));
        alarms.extend(streams.iter().filter_map(StreamStatus::alarm));
        let max_age = genesis.topology.stream(StreamName::Events).and_then(|spec| spec.max_age);
        for (status, spec) in consumers.iter().zip(genesis.topology.consumers()) {
            let floor = floors.get(&Resource::Consumer(spec.reference.clone()));
            let since_ack = floor.and_then(|floor| Some(now.saturating_since(floor.last_ack?)));
            alarms.extend(Progress { status, config: spec.config, since_ack }.alarm());
            alarms.extend(alarms::expiry(status, max_age));
        }
        if let Some(listed) = listed {
            alarms.extend(alarms::trimming(genesis, connection, listed).await?);
        }
        alarms.extend(alarms::waiting_records(admin, &dead_letters, now).await?);
        alarms.extend(alarms::dead_letters(&dead_letters));
        alarms.extend(alarms::dead_letter_exchanges(admin, genesis.topology, &mut report).await?);
        for drift in &report.drift {
            let message = format!(
                "{}: {} is {}, expected {}",
                drift.object, drift.field, drift.found, drift.expected
            );
            alarms.push(Alarm::new(message, drift.hint.clone().unwrap_or_default()));
        }
        let broker = connection.broker().map(str::to_owned);
        Ok(Self { broker, streams, consumers, replication, dead_letters, genesis: report, alarms })
    }
}

/// The state of a stream. A value is `None` if the broker does not report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct StreamStatus {
    /// The stream.
    #[serde(serialize_with = "serde_text::serialize")]
    pub stream: StreamName,
    /// Whether the stream exists.
    pub exists: bool,
    /// The number of stored messages.
    pub messages: Option<u64>,
    /// The number of stored bytes.
    pub bytes: Option<u64>,
    /// The stored bytes as a percentage of the limit.
    pub bytes_percent: Option<u64>,
    /// The number of consumers.
    pub consumers: Option<u64>,
    /// The consumers as a percentage of the limit, unless the limit is one.
    pub consumers_percent: Option<u64>,
}

impl StreamStatus {
    async fn inspect(
        admin: &dyn Administration,
        spec: &StreamSpec,
        exists: bool,
    ) -> Result<Self, TransportError> {
        let state = if_supported(admin.inspect(spec.name).await)?.flatten();
        let consumers = state.map(|state| state.consumers);
        Ok(Self {
            stream: spec.name,
            exists,
            messages: state.map(|state| state.messages),
            bytes: state.and_then(|state| state.bytes),
            bytes_percent: state.and_then(|state| Some(percent(state.bytes?, state.max_bytes?))),
            consumers,
            consumers_percent: consumers
                .filter(|_| spec.max_consumers > 1)
                .map(|count| percent(count, spec.max_consumers.into())),
        })
    }

    fn alarm(&self) -> Option<Alarm> {
        let stream = self.stream;
        if let Some(percent) = self.bytes_percent.filter(|percent| *percent >= ALARM_PERCENT) {
            let hint = match stream {
                StreamName::Events => {
                    "check that `mesh up` or `mesh bus maintain` is running, or raise `max_bytes` \
                     in `[bus.events]`"
                }
                StreamName::EventsDead => "run `mesh dlq list`, then replay or drop dead letters",
                StreamName::Advisories => "check that `mesh up` or `mesh bus maintain` is running",
                _ => "check that the stream's consumers are running",
            };
            let message = format!("{stream} is {percent}% full; a full stream rejects publishers");
            return Some(Alarm::new(message, hint));
        }
        let percent = self.consumers_percent.filter(|percent| *percent >= ALARM_PERCENT)?;
        let message = format!("{stream} is at {percent}% of its consumer limit");
        Some(Alarm::new(message, "delete undeclared consumers with `mesh apply --prune`"))
    }
}

/// The state of a consumer. A value is `None` if the broker does not report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ConsumerStatus {
    /// The consumer.
    #[serde(serialize_with = "serde_text::serialize")]
    pub consumer: ConsumerRef,
    /// Whether the consumer exists or is not needed on this broker.
    pub exists: bool,
    /// The number of undelivered or unacknowledged messages.
    pub pending: Option<u64>,
    /// The number of delivered but unacknowledged messages.
    pub in_flight: Option<u64>,
    /// The number of messages that were delivered more than once.
    pub redelivered: Option<u64>,
    /// Whether the consumer has a subscriber and is not paused.
    pub has_subscriber: Option<bool>,
    /// Whether the consumer is paused, as it is during a cutover until its handover.
    pub paused: bool,
    /// For an event consumer, the number of its dead letters among those that were read.
    pub dead_letters: Option<u64>,
    /// For an event consumer with a backlog, the age in seconds of its oldest unsettled event.
    pub oldest_unsettled_seconds: Option<u64>,
}

impl ConsumerStatus {
    async fn inspect(
        admin: &dyn Administration,
        consumer: &ConsumerRef,
        exists: bool,
        floor: Option<&AckFloor>,
        now: Timestamp,
    ) -> Result<Self, TransportError> {
        let state = if exists {
            if_supported(admin.inspect_consumer(consumer).await)?.flatten()
        } else {
            None
        };
        let oldest = match floor.filter(|_| state.is_some_and(|state| state.backlog() > 0)) {
            Some(floor) => oldest_unsettled(admin, floor).await?,
            None => None,
        };
        Ok(Self {
            consumer: consumer.clone(),
            exists,
            pending: state.map(|state| state.backlog()),
            in_flight: state.and_then(|state| state.in_flight),
            redelivered: state.and_then(|state| state.redelivered),
            has_subscriber: state.and_then(|state| state.has_subscriber),
            paused: state.is_some_and(|state| state.paused),
            dead_letters: None,
            oldest_unsettled_seconds: oldest
                .map(|event| now.saturating_since(event.time).as_secs()),
        })
    }
}

/// A summary of the newest 10,000 dead letters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct DeadLetterGroup {
    /// The consumer's name.
    pub consumer: String,
    /// The reason, such as `max-deliver`.
    pub reason: &'static str,
    /// The number of dead letters.
    pub count: u64,
    /// The number that are not old enough to be ignored.
    pub new: u64,
    /// The time of the oldest one.
    #[serde(serialize_with = "serde_text::serialize")]
    pub oldest: Timestamp,
}

impl DeadLetters {
    fn count_for(&self, consumer: &ConsumerRef) -> Option<u64> {
        let groups =
            self.groups.iter().filter(|group| group.consumer == consumer.consumer.as_str());
        let is_known = self.read.is_some() && consumer.stream == StreamName::Events;
        is_known.then(|| groups.map(|group| group.count).sum())
    }

    async fn inspect(
        admin: &dyn Administration,
        ignore_before: Option<Timestamp>,
    ) -> Result<Self, TransportError> {
        let state = if_supported(admin.inspect(StreamName::EventsDead).await)?.flatten();
        let Some(state) = state else { return Ok(Self::default()) };
        let mut summary = Self { count: Some(state.messages), ..Self::default() };
        let (Some(first), Some(last)) = (state.first_sequence, state.last_sequence) else {
            return Ok(Self { new: state.messages, ..summary });
        };
        let mut messages =
            stream::iter(first.max((last + 1).saturating_sub(MAX_DEAD_LETTERS))..=last)
                .map(|sequence| admin.read(StreamName::EventsDead, Position::Sequence(sequence)))
                .buffered(CONCURRENT_REQUESTS);
        let (mut groups, mut read) = (BTreeMap::new(), 0);
        while let Some(message) = messages.next().await {
            let letter = match if_supported(message) {
                Ok(None) => return Ok(summary),
                Ok(Some(None)) => continue,
                Ok(Some(Some(stored))) => DeadLetter::parse(&stored.message).ok(),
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
            let (consumer, reason) = (consumer.consumer.to_string(), reason.as_str());
            let group = groups.entry((consumer.clone(), reason));
            let group = group.or_insert(DeadLetterGroup {
                consumer,
                reason,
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
