//! The alarms about streams that are near a limit, and about whatever prevents trimming.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mesh_core::name::EventName;
use mesh_core::port::{
    AckFloor, Connection, LogAdministration, Position, Resource, TransportError,
};
use mesh_core::subject::Subject;
use mesh_core::topology::MeshSubject;
use mesh_core::topology::{EventLimits, StreamName, Topology};

use super::progress::{PAUSED_HINT, subscriber};
use crate::genesis::alarm::{Alarm, AlarmKind as Kind, Cause, display_name};
use crate::genesis::floors::{Floors, Log, oldest_unsettled};
use crate::genesis::resources::{CONCURRENT_REQUESTS, ConsumerStatus, StreamStatus, percent};
use crate::genesis::run::Genesis;

/// The share of a limit, in percent, at which an alarm is raised.
pub(crate) const ALARM_PERCENT: u64 = 80;
/// The number of stored events from which their average size is trusted.
const MIN_SAMPLE: u64 = 1000;
/// The number of subjects of a full stream from which an event is read, starting with the longest.
const MAX_SAMPLED_SUBJECTS: usize = 256;

/// Returns an alarm if a stream is near its limit of bytes or consumers.
pub(crate) fn stream_usage(status: &StreamStatus) -> Option<Alarm> {
    let stream = status.stream;
    if stream == StreamName::EventsDead {
        return Alarm::dead_letter_usage(status.bytes_percent?);
    }
    if let Some(percent) = status.bytes_percent.filter(|percent| *percent >= ALARM_PERCENT) {
        let hint = match stream {
            StreamName::Events => {
                "check that `mesh up` is running; if a backlog cannot drain, stop its publisher, \
                 then raise `max_bytes` in `[bus.events]` and run `mesh apply --yes`"
            }
            StreamName::Advisories => "check that `mesh up` is running",
            _ => "check that the stream's consumers are running",
        };
        let cause = match stream {
            StreamName::Events => Some(Cause::EventLimit),
            StreamName::Advisories => Some(Cause::Maintenance),
            _ => None,
        };
        let message = format!("{stream} is {percent}% full; a full stream rejects publishers");
        return Some(Alarm::new(Kind::StreamFull, message, hint).about(stream).caused_by(cause));
    }
    let percent = status.consumers_percent.filter(|percent| *percent >= ALARM_PERCENT)?;
    let message = format!("{stream} is at {percent}% of its consumer limit");
    let hint = "delete undeclared consumers with `mesh apply --prune`";
    Some(
        Alarm::new(Kind::Configuration, message, hint)
            .about(stream)
            .caused_by(Cause::UnusedConsumer),
    )
}

/// Returns an alarm if the backlog on one subject could fill EVENTS, and so block all publishers.
/// A stream that has never been busy raises none, because a few events give no useful average.
fn subject_share(events: &Log) -> Option<Alarm> {
    let average = events.bytes.checked_div(events.messages).filter(|average| *average > 0)?;
    let safe_limit = events.max_bytes / 2 / average;
    (events.messages >= MIN_SAMPLE && events.max_per_subject > safe_limit).then(|| {
        Alarm::new(
            Kind::Notice,
            format!("events average {average} bytes, so a stopped consumer's backlog on one subject can take over half of EVENTS"),
            format!("lower `max_messages_per_subject` to {safe_limit} or raise `max_bytes` in `[bus.events]`"),
        )
        .caused_by(Cause::EventLimit)
    })
}

/// Returns an alarm if the consumer's oldest unsettled event is about to age out.
pub(crate) fn expiry(status: &ConsumerStatus, max_age: Option<Duration>) -> Option<Alarm> {
    let age = status.oldest_unsettled_seconds?;
    let limit = max_age?.as_secs();
    (percent(age, limit) >= ALARM_PERCENT).then(|| {
        let consumer = status.consumer.display_name();
        let left = limit.saturating_sub(age);
        let mut hint = format!("let {} catch up", subscriber(&status.consumer));
        let can_raise = limit < EventLimits::MAX_AGE.as_secs();
        if can_raise {
            hint += ", or raise `max_age` in `[bus.events]` and run `mesh apply`";
        }
        Alarm::new(
            Kind::DataLoss,
            format!("unacknowledged events of consumer {consumer} start to age out in {left} s"),
            hint,
        )
        .about(consumer)
        .caused_by(can_raise.then_some(Cause::EventLimit))
    })
}

/// Returns the alarms about subjects near their limit, and about whatever prevents trimming.
pub(crate) async fn trimming(
    genesis: &Genesis<'_>,
    connection: &Connection,
    listed: Vec<AckFloor>,
) -> Result<Vec<Alarm>, TransportError> {
    let admin = &**connection.require_log()?;
    let events = Log::inspect(admin, StreamName::Events).await?;
    let mut alarms = Vec::new();
    let mut floors = Floors::new(events.created);
    if let Some(file) = genesis.floor_file(connection) {
        match file.read(admin, &events).await {
            Ok(recorded) => floors = recorded,
            Err(error) => {
                let hint = "EVENTS is not trimmed until the floor file can be read";
                alarms.push(Alarm::new(Kind::Controller, error.to_string(), hint));
            }
        }
    }
    alarms.extend(subject_share(&events));
    let is_stream_full = percent(events.bytes, events.max_bytes) >= ALARM_PERCENT;
    if !is_stream_full && percent(events.messages, events.max_per_subject) < ALARM_PERCENT {
        return Ok(alarms);
    }
    let mut full = admin.subjects(StreamName::Events).await?;
    if is_stream_full {
        alarms.extend(largest_publisher(admin, &full).await?);
    }
    full.retain(|subject, count| {
        let percent = percent(*count, events.max_per_subject);
        if percent >= ALARM_PERCENT {
            let message = format!("{subject} is at {percent}% of its message limit");
            let hint = "check that `mesh up` is running; if a backlog cannot drain, stop its \
                        publisher, then raise `max_messages_per_subject` in `[bus.events]`";
            alarms.push(Alarm::new(Kind::StreamFull, message, hint).caused_by(Cause::EventLimit));
        }
        is_stream_full || percent >= ALARM_PERCENT
    });
    let consumers = floors.with_missing(listed, genesis.topology);
    alarms.extend(largest_backlog(admin, genesis.topology, &consumers, &full).await?);
    Ok(alarms)
}

/// The stored events of one name, and the size of the latest.
struct Share {
    event: EventName,
    count: u64,
    size: u64,
}

impl Share {
    fn bytes(&self) -> u64 {
        self.count.saturating_mul(self.size)
    }
}

/// Names the module whose events take the most space. The broker counts only the messages on each
/// subject, so their size is taken to be that of the latest.
async fn largest_publisher(
    admin: &dyn LogAdministration,
    counts: &BTreeMap<Subject, u64>,
) -> Result<Option<Alarm>, TransportError> {
    let mut subjects = Vec::from_iter(counts);
    subjects.sort_by_key(|(_, count)| Reverse(**count));
    let mut samples = Vec::new();
    for (subject, count) in subjects.into_iter().take(MAX_SAMPLED_SUBJECTS) {
        let Ok(MeshSubject::Event { module, event }) = MeshSubject::parse(subject) else {
            continue;
        };
        samples.push(async move {
            let last =
                admin.read(StreamName::Events, Position::LastBySubject(subject.clone())).await?;
            let size = last.map_or(0, |last| last.message.payload().len() as u64);
            Ok::<_, TransportError>((module, Share { event, count: *count, size }))
        });
    }
    let samples: Vec<_> = stream::iter(samples).buffered(CONCURRENT_REQUESTS).try_collect().await?;
    let mut by_module = BTreeMap::<_, Vec<_>>::new();
    for (module, sample) in samples {
        by_module.entry(module).or_default().push(sample);
    }
    let total = |shares: &[Share]| shares.iter().map(Share::bytes).sum::<u64>();
    let largest = by_module.into_iter().max_by_key(|(_, shares)| total(shares));
    Ok(largest.and_then(|(module, samples)| {
        let Share { event, count, size } = samples.into_iter().max_by_key(Share::bytes)?;
        let message = format!(
            "{module} takes the most space in EVENTS, with {count} events {module}.{event}, the \
             latest of {size} bytes"
        );
        let alarm =
            Alarm::new(Kind::Backlog, message, format!("if that is a fault, stop {module}"));
        Some(alarm.about(&module).caused_by(Cause::Publisher(module)))
    }))
}

/// Names the consumer with the largest backlog on the `full` subjects, unless it is negligible.
async fn largest_backlog(
    admin: &dyn LogAdministration,
    topology: &Topology,
    consumers: &[AckFloor],
    full: &BTreeMap<Subject, u64>,
) -> Result<Option<Alarm>, TransportError> {
    let mut threshold = full.values().sum::<u64>() / 10;
    let mut alarm = None;
    for floor in consumers {
        let matches = |subject| floor.filters.iter().any(|filter| filter.matches(subject));
        let stored: u64 =
            full.iter().filter(|(subject, _)| matches(subject)).map(|(_, count)| count).sum();
        if stored <= threshold || oldest_unsettled(admin, floor).await?.is_none() {
            continue;
        }
        let (backlog, cause, hint) = match &floor.consumer {
            Resource::Consumer(consumer) => {
                let state = admin.inspect_consumer(consumer).await?;
                let (cause, hint) = match (state, topology.consumer(consumer)) {
                    (None, _) => (
                        Some(Cause::Missing),
                        "the consumer is missing: run `mesh apply`".to_owned(),
                    ),
                    (_, None) => (
                        Some(Cause::UnusedConsumer),
                        "delete the undeclared consumer with `mesh apply --prune`".into(),
                    ),
                    (Some(state), _) if state.paused => {
                        (None, format!("it is paused: {PAUSED_HINT}"))
                    }
                    _ => (
                        Some(Cause::UnusedConsumer),
                        format!(
                            "check that {} is running and keeping up; to discard its backlog \
                             instead, remove the patterns from its `consumes`, and run \
                             `mesh apply --prune`",
                            subscriber(consumer)
                        ),
                    ),
                };
                (state.map_or(stored, |state| state.backlog().min(stored)), cause, hint)
            }
            _ => (
                stored,
                None,
                "the consumer is not part of the mesh: drain or delete it".to_owned(),
            ),
        };
        if backlog > threshold {
            let name = display_name(&floor.consumer);
            let message = format!("consumer {name} prevents EVENTS from being trimmed");
            threshold = backlog;
            alarm = Some(Alarm::new(Kind::Backlog, message, hint).about(name).caused_by(cause));
        }
    }
    Ok(alarm)
}

#[cfg(test)]
mod tests {
    use mesh_core::time::Timestamp;

    use super::*;
    use crate::genesis::Severity::Info;

    #[test]
    fn large_events_need_a_lower_limit_per_subject() {
        let hint = |messages: u64, size: u64| {
            let events = Log {
                created: Timestamp::from_millis(0),
                first: 1,
                last: messages,
                messages,
                bytes: messages * size,
                max_bytes: 1 << 30,
                max_per_subject: 250_000,
            };
            subject_share(&events).filter(|alarm| alarm.severity == Info).map(|alarm| alarm.hint)
        };
        assert_eq!([hint(1000, 2048), hint(10, 8192), hint(0, 0)], [None, None, None]);
        assert!(hint(1000, 8192).unwrap().contains("to 65536"));
    }
}
