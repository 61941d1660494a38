//! The alarms of [`Status`](super::Status) about delivery, trimming and dead letters.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::manifest::EventLimits;
use mesh_core::port::{AckFloor, Administration, Connection, Position, Resource, TransportError};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::topology::{AmqpArgument, ConsumerConfig, ConsumerRef, StreamName, Topology};

use super::alarm::{Alarm, AlarmKind as Kind};
use super::floors::{Floors, Log, event_consumers, oldest_unsettled};
use super::plan::streams_only;
use super::resources::{ConsumerStatus, DeadLetters, StreamStatus, percent};
use super::run::{Genesis, Report, if_supported};

/// The share of a limit, in percent, at which an alarm is raised.
const ALARM_PERCENT: u64 = 80;
/// The time within which maintenance normally forwards a failure record.
const FORWARDING_TIME: Duration = Duration::from_secs(5);
/// How long an event may wait before its consumer is examined.
const STALL_TIME: Duration = Duration::from_secs(30);
/// The broker cannot tell a long job from a hung one. These are the times after which it counts as
/// hung: if other events wait for it, and otherwise.
const BLOCKING_TIME: Duration = Duration::from_secs(5 * 60);
const OVERDUE_TIME: Duration = Duration::from_secs(15 * 60);
/// The number of stored events from which their average size is trusted.
const MIN_SAMPLE: u64 = 1000;
const PAUSED: &str = "paused";
const PAUSED_HINT: &str = "mesh pauses no consumer; resume it with `nats consumer resume`";

/// Returns an alarm if a stream is near its limit of bytes or consumers.
pub(super) fn stream_usage(status: &StreamStatus) -> Option<Alarm> {
    let stream = status.stream;
    if let Some(percent) = status.bytes_percent.filter(|percent| *percent >= ALARM_PERCENT) {
        let hint = match stream {
            StreamName::Events => {
                "check that `mesh up` is running; if a backlog cannot drain, stop its publisher, \
                 then raise `max_bytes` in `[bus.events]` and run `mesh apply`"
            }
            StreamName::EventsDead => "run `mesh dlq list`, then replay or drop dead letters",
            StreamName::Advisories => "check that `mesh up` is running",
            _ => "check that the stream's consumers are running",
        };
        let message = format!("{stream} is {percent}% full; a full stream rejects publishers");
        return Some(Alarm::new(Kind::StreamFull, message, hint).about(stream));
    }
    let percent = status.consumers_percent.filter(|percent| *percent >= ALARM_PERCENT)?;
    let message = format!("{stream} is at {percent}% of its consumer limit");
    Some(
        Alarm::new(
            Kind::Configuration,
            message,
            "delete undeclared consumers with `mesh apply --prune`",
        )
        .about(stream),
    )
}

pub(super) fn missing(resource: &Resource) -> Alarm {
    let name = display_name(resource);
    let noun = if matches!(resource, Resource::Stream(_)) { "stream" } else { "consumer" };
    Alarm::new(Kind::Missing, format!("{noun} {name} is missing"), "run `mesh apply`").about(name)
}

fn display_name(resource: &Resource) -> String {
    match resource {
        Resource::Consumer(consumer) => consumer.display_name(),
        other => other.to_string(),
    }
}

/// Describes the process that receives from a consumer.
fn subscriber(reference: &ConsumerRef) -> String {
    match reference.stream {
        // The name of an event consumer need not be that of its current module or node.
        StreamName::Events => format!("the module that reads {}", reference.display_name()),
        StreamName::Nodes => format!("the host of {}", reference.consumer),
        StreamName::Builds => "a builder".to_owned(),
        _ => "the controller".to_owned(),
    }
}

/// The inputs for deciding whether a consumer is making progress.
pub(super) struct Progress<'a> {
    pub(super) status: &'a ConsumerStatus,
    pub(super) config: ConsumerConfig,
    /// The time since the latest acknowledgement, if the broker reports one.
    pub(super) since_ack: Option<Duration>,
}

impl Progress<'_> {
    pub(super) fn alarm(&self) -> Option<Alarm> {
        let mut alarm = self.condition()?;
        if let Some(event) = &self.status.oldest_event {
            alarm.message += &format!("; the oldest is {event}");
        }
        Some(alarm.about(self.status.consumer.display_name()))
    }

    fn condition(&self) -> Option<Alarm> {
        let status = self.status;
        let consumer = status.consumer.display_name();
        let subscriber = subscriber(&status.consumer);
        let pending = status.pending.filter(|pending| *pending > 0)?;
        if status.paused {
            return Some(Alarm::new(
                Kind::NoSubscriber,
                format!("consumer {consumer} has {pending} pending messages and is {PAUSED}"),
                PAUSED_HINT,
            ));
        }
        // A host may still be starting. If it stays away, the controller reports a quiet node.
        if status.has_subscriber == Some(false) && status.consumer.stream != StreamName::Nodes {
            return Some(Alarm::new(
                Kind::NoSubscriber,
                format!("consumer {consumer} has {pending} pending messages and no subscriber"),
                format!(
                    "check that {subscriber} is running and connected, and not paused by a slow broker"
                ),
            ));
        }
        let (kind, condition) = self.delay(pending)?;
        let hint = match kind {
            Kind::SlowEvent => {
                format!("unless its jobs take that long, check the log of {subscriber}")
            }
            _ if self.config.ordered => format!(
                "check the log of {subscriber} for a slow or failing key; a larger `max_in_flight` \
                 lets other keys pass a longer burst"
            ),
            _ => format!(
                "check the log of {subscriber} for slow, failing or crashing handlers, and that it runs the \
                 current manifest"
            ),
        };
        Some(Alarm::new(kind, format!("consumer {consumer} {condition}"), hint))
    }

    /// Describes why a consumer that has a subscriber is late.
    fn delay(&self, pending: u64) -> Option<(Kind, String)> {
        let Self { status, config, since_ack } = self;
        let seconds = status.oldest_unsettled_seconds?;
        let age = Duration::from_secs(seconds);
        if age < STALL_TIME {
            return None;
        }
        let in_flight = status.in_flight.unwrap_or(0);
        let waiting = pending.saturating_sub(in_flight);
        let stalled_for = since_ack.map_or(age, |elapsed| elapsed.min(age));
        // This alone proves no failure, because a busy process hands back events that it cannot start.
        let redelivered = status.redelivered.unwrap_or(0);
        // A process refills its window in batches, so a full one is rarely at its limit.
        let is_full = waiting > 0 && percent(in_flight, config.max_ack_pending as u64) >= 50;
        let full =
            format!("has a full `max_in_flight` window: {waiting} events wait behind {in_flight}");
        // Events in flight can be waiting too: for their key, for a handler or for a retry.
        let is_blocking = waiting > 0 || in_flight > 1 && (config.ordered || redelivered > 0);

        Some(if is_full && config.ordered && stalled_for < STALL_TIME {
            (Kind::Backlog, format!("{full}, so one busy key can delay all others"))
        } else if is_full && (config.ordered || redelivered * 2 > in_flight) {
            (Kind::Backlog, full)
        } else if is_blocking && stalled_for >= STALL_TIME {
            let kind = if stalled_for < BLOCKING_TIME { Kind::SlowEvent } else { Kind::Backlog };
            (
                kind,
                format!(
                    "has finished none of its {pending} events for {} s",
                    stalled_for.as_secs()
                ),
            )
        } else if age < STALL_TIME * 2 {
            return None;
        } else {
            let kind = if age < OVERDUE_TIME { Kind::SlowEvent } else { Kind::Backlog };
            (kind, format!("has not finished an event from {seconds} s ago"))
        })
    }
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
    })
}

/// Returns an alarm if the consumer's oldest unsettled event is about to age out.
pub(super) fn expiry(status: &ConsumerStatus, max_age: Option<Duration>) -> Option<Alarm> {
    let age = status.oldest_unsettled_seconds?;
    let limit = max_age?.as_secs();
    (percent(age, limit) >= ALARM_PERCENT).then(|| {
        let consumer = status.consumer.display_name();
        let left = limit.saturating_sub(age);
        let mut hint = format!("let {} catch up", subscriber(&status.consumer));
        if limit < EventLimits::MAX_AGE.as_secs() {
            hint += ", or raise `max_age` in `[bus.events]` and run `mesh apply`";
        }
        Alarm::new(
            Kind::DataLoss,
            format!("unacknowledged events of consumer {consumer} start to age out in {left} s"),
            hint,
        )
        .about(consumer)
    })
}

/// Returns the alarms about subjects near their limit, and about whatever prevents trimming.
pub(super) async fn trimming(
    genesis: &Genesis<'_>,
    connection: &Connection,
    listed: Vec<AckFloor>,
) -> Result<Vec<Alarm>, TransportError> {
    let admin = &**connection.administration()?;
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
    full.retain(|subject, count| {
        let percent = percent(*count, events.max_per_subject);
        if percent >= ALARM_PERCENT {
            alarms.push(Alarm::new(
                Kind::StreamFull,
                format!("{subject} is at {percent}% of its message limit"),
                "check that `mesh up` is running; if a backlog cannot drain, stop its publisher, \
                 then raise `max_messages_per_subject` in `[bus.events]`",
            ));
        }
        is_stream_full || percent >= ALARM_PERCENT
    });
    let consumers = floors.with_missing(listed, genesis.topology);
    alarms.extend(largest_backlog(admin, genesis.topology, &consumers, &full).await?);
    Ok(alarms)
}

/// Names the consumer with the largest backlog on the `full` subjects, unless it is negligible.
async fn largest_backlog(
    admin: &dyn Administration,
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
        let (backlog, hint) = match &floor.consumer {
            Resource::Consumer(consumer) => {
                let state = admin.inspect_consumer(consumer).await?;
                let hint = match (state, topology.consumer(consumer)) {
                    (None, _) => "the consumer is missing: run `mesh apply`".to_owned(),
                    (_, None) => "delete the undeclared consumer with `mesh apply --prune`".into(),
                    (Some(state), _) if state.paused => format!("it is {PAUSED}: {PAUSED_HINT}"),
                    _ => format!(
                        "check that {} is running and keeping up; if it is revoked or retired, delete it from \
                         the mesh file, and discard its backlog with `mesh apply --prune`",
                        subscriber(consumer)
                    ),
                };
                (state.map_or(stored, |state| state.backlog().min(stored)), hint)
            }
            _ => (stored, "the consumer is not part of the mesh: drain or delete it".to_owned()),
        };
        if backlog > threshold {
            let name = display_name(&floor.consumer);
            let message = format!("consumer {name} prevents EVENTS from being trimmed");
            (threshold, alarm) =
                (backlog, Some(Alarm::new(Kind::Backlog, message, hint).about(name)));
        }
    }
    Ok(alarm)
}

/// Returns an alarm if failure records are overdue, or if no dead letter shows that events failed.
pub(super) async fn waiting_records(
    admin: &dyn Administration,
    letters: &DeadLetters,
    now: Timestamp,
) -> Result<Option<Alarm>, TransportError> {
    let state = if_supported(admin.inspect(StreamName::Advisories).await)?.flatten();
    let Some(state) = state.filter(|state| state.messages > 0) else { return Ok(None) };
    let oldest = admin.read(StreamName::Advisories, Position::Next { from: 1, filter: None });
    let Some(oldest) = if_supported(oldest.await)?.flatten() else { return Ok(None) };
    let age = now.saturating_since(oldest.time);
    if age < FORWARDING_TIME && letters.count != Some(0) {
        return Ok(None);
    }
    let count = state.messages;
    let seconds = age.as_secs();
    Ok(Some(Alarm::new(
        Kind::DeadLetters,
        format!(
            "{count} failure records are waiting to become dead letters, for up to {seconds} s"
        ),
        "if maintenance is not running, start `mesh up`; if EVENTS_DEAD is \
         over half full, run `mesh dlq list`, then replay or drop dead letters",
    )))
}

/// On AMQP, returns an alarm for each event queue that has no dead-letter exchange as an argument.
/// The queues of legacy modules never have one, so `report` lists them as not checked.
pub(super) async fn dead_letter_exchanges(
    admin: &dyn Administration,
    topology: &Topology,
    report: &mut Report,
) -> Result<Vec<Alarm>, TransportError> {
    if !report.unsupported.iter().any(|check| check == Report::DRIFT_UNSUPPORTED) {
        return Ok(Vec::new());
    }
    let (legacy, others): (Vec<_>, Vec<_>) =
        event_consumers(topology).cloned().partition(|spec| spec.legacy);
    if !legacy.is_empty() {
        report.unsupported.push(Report::POLICIES_UNSUPPORTED.to_owned());
    }
    let queues = streams_only(topology.stream(StreamName::Events)).with_consumers(others);
    let mut drift = admin.reconcile(&queues, &[]).await?;
    drift
        .retain(|drift| drift.field == AmqpArgument::DEAD_LETTER_EXCHANGE && drift.found == "none");
    Ok(drift.iter().map(|drift| Alarm::no_dead_letter_argument(&drift.object)).collect())
}

/// Returns the alarms about new dead letters, and about the aged-out events that they report.
pub(super) fn dead_letters(letters: &DeadLetters) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    if letters.new > 0 {
        let hint = "run `mesh dlq list`, fix the cause, then replay or drop them";
        alarms.push(Alarm::new(
            Kind::DeadLetters,
            format!("{} new dead letters", letters.new),
            hint,
        ));
    }
    for group in &letters.groups {
        if group.reason == DeadLetterReason::AgedOut.as_str() && group.new > 0 {
            let consumer = group.consumer.replace('_', ".");
            alarms.push(
                Alarm::new(
                    Kind::DataLoss,
                    format!("events aged out before consumer {consumer} handled them"),
                    "the events are lost; `mesh dlq list --reason aged-out` shows how many",
                )
                .about(consumer),
            );
        }
    }
    alarms
}

#[cfg(test)]
mod tests {
    use mesh_testkit::fixtures::consumer;

    use super::*;
    use crate::genesis::Severity::{Critical, Info, Warning};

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

    #[test]
    fn progress_alarm_distinguishes_stalled_from_busy_consumers() {
        // Ordered, pending, in flight, redelivered, oldest event's age, seconds since the last ack.
        for (ordered, pending, in_flight, redelivered, age, since_ack, expected) in [
            (false, 900, 0, 0, 5, Some(1), Some((Critical, "no subscriber"))),
            (false, 9000, 4096, 0, 59, Some(1), None),
            (false, 9000, 4096, 0, 29, None, None),
            (false, 9000, 4096, 4000, 30, Some(1), Some((Warning, "`max_in_flight`"))),
            (true, 9000, 4000, 0, 30, Some(0), Some((Warning, "one busy key"))),
            (true, 9000, 4096, 0, 30, None, Some((Warning, "4904 events wait behind 4096"))),
            (false, 900, 70, 0, 500, Some(150), Some((Info, "none of its 900 events for 150 s"))),
            (false, 900, 70, 0, 500, Some(300), Some((Warning, "none of its 900"))),
            (true, 2, 2, 2, 300, None, Some((Warning, "none of its 2"))),
            (false, 1, 1, 0, 150, Some(1), Some((Info, "from 150 s ago"))),
            (false, 1, 1, 0, 900, None, Some((Warning, "from 900 s ago"))),
            (false, 18, 18, 14, 400, Some(100), Some((Info, "none of its 18"))),
            (false, 2, 2, 2, 300, None, Some((Warning, "for 300 s; the oldest is e1"))),
        ] {
            let status = ConsumerStatus {
                consumer: consumer(StreamName::Events, "n1_mail"),
                exists: true,
                pending: Some(pending),
                in_flight: Some(in_flight),
                redelivered: Some(redelivered),
                deliveries: None,
                oldest_event: Some("e1".to_owned()),
                has_subscriber: Some(in_flight > 0),
                paused: false,
                dead_letters: None,
                oldest_unsettled_seconds: Some(age),
            };
            let config =
                ConsumerConfig { ordered, ..ConsumerConfig::for_stream(StreamName::Events) };
            let since_ack = since_ack.map(Duration::from_secs);
            let alarm = Progress { status: &status, config, since_ack }.alarm();
            assert_eq!(alarm.as_ref().map(|it| it.severity), expected.map(|it| it.0), "{status:?}");
            if let Some((alarm, (_, part))) = alarm.zip(expected) {
                assert!(alarm.message.contains(part), "{alarm:?}");
            }
        }
    }
}
