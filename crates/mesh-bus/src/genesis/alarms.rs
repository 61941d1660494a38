//! The alarms of [`Status`](super::Status) about delivery, trimming and dead letters.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::manifest::EventLimits;
use mesh_core::port::{AckFloor, Administration, Connection, Position, Resource, TransportError};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::topology::{AmqpArgument, ConsumerConfig, ConsumerRef, StreamName, Topology};
use serde::Serialize;

use super::drift::DriftReport;
use super::floors::{Floors, Log, event_consumers, oldest_unsettled};
use super::plan::streams_only;
use super::resources::{ConsumerStatus, DeadLetters, StreamStatus, percent};
use super::run::{Genesis, Report, if_supported};

/// The share of a limit, in percent, at which an alarm is raised.
const ALARM_PERCENT: u64 = 80;
/// The time within which maintenance normally forwards a failure record.
const FORWARDING_TIME: Duration = Duration::from_secs(5);
/// How long a consumer with a backlog may go without an acknowledgement.
const STALL_TIME: Duration = Duration::from_secs(30);
/// The number of stored events from which their average size is trusted.
const MIN_SAMPLE: u64 = 1000;
const PAUSED: &str = "paused";
const PAUSED_HINT: &str = "mesh pauses no consumer; resume it with `nats consumer resume`";

/// A condition that needs an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Alarm {
    /// The condition.
    pub message: String,
    /// The operator's next step.
    pub hint: String,
}

impl Alarm {
    /// The alarm about a consumer's queue that depends on a policy, which AMQP cannot read.
    #[must_use]
    pub fn no_dead_letter_argument(consumer: &str) -> Self {
        let hint = "unless `rabbitmqctl list_queues name effective_policy_definition` shows one, \
                    rejected events are lost: import the composed policies";
        Self::new(format!("the queue of {consumer} has no dead-letter exchange argument"), hint)
    }

    pub(crate) fn drift(drift: &DriftReport) -> Self {
        let DriftReport { object, field, found, expected, .. } = drift;
        let message = format!("{object}: {field} is {found}, expected {expected}");
        Self::new(message, drift.hint.clone().unwrap_or_default())
    }

    /// Replaces a hint that needs a mesh file.
    pub(crate) fn adapt_to_standalone(&mut self) {
        let replacements = [
            (
                "[bus.events]",
                "check that the services are running and keeping up, or change the limits with `nats stream edit EVENTS`",
            ),
            (
                "`mesh up`",
                "at least one service must be running; if EVENTS_DEAD is over half full, make room with `mesh dlq`",
            ),
            ("--prune", "delete unused consumers with `mesh consumer remove`"),
            ("`mesh apply`", "start a service with this URL in MESH_URL, and check its log"),
        ];
        if let Some((_, hint)) = replacements.iter().find(|(term, _)| self.hint.contains(term)) {
            self.hint = (*hint).to_owned();
        }
    }

    /// Creates an alarm.
    #[must_use]
    pub fn new(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { message: message.into(), hint: hint.into() }
    }
}

/// Returns an alarm if a stream is near its limit of bytes or consumers.
pub(super) fn stream_usage(status: &StreamStatus) -> Option<Alarm> {
    let stream = status.stream;
    if let Some(percent) = status.bytes_percent.filter(|percent| *percent >= ALARM_PERCENT) {
        let hint = match stream {
            StreamName::Events => {
                "check that `mesh up` is running; if a backlog cannot drain, stop its publisher, \
                 then raise `max_bytes` in `[bus.events]`"
            }
            StreamName::EventsDead => "run `mesh dlq list`, then replay or drop dead letters",
            StreamName::Advisories => "check that `mesh up` is running",
            _ => "check that the stream's consumers are running",
        };
        let message = format!("{stream} is {percent}% full; a full stream rejects publishers");
        return Some(Alarm::new(message, hint));
    }
    let percent = status.consumers_percent.filter(|percent| *percent >= ALARM_PERCENT)?;
    let message = format!("{stream} is at {percent}% of its consumer limit");
    Some(Alarm::new(message, "delete undeclared consumers with `mesh apply --prune`"))
}

/// Describes the process that receives from a consumer.
fn subscriber(ConsumerRef { stream, consumer }: &ConsumerRef) -> String {
    match stream {
        // The name of an event consumer need not be that of its current module or node.
        StreamName::Events => format!("the module that reads {consumer}"),
        StreamName::Nodes => format!("the host of {consumer}"),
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
        Some(alarm)
    }

    fn condition(&self) -> Option<Alarm> {
        let Self { status, config, since_ack } = self;
        let consumer = &status.consumer;
        let subscriber = subscriber(&status.consumer);
        let pending = status.pending.filter(|pending| *pending > 0)?;
        if status.paused {
            return Some(Alarm::new(
                format!("consumer {consumer} has {pending} pending messages and is {PAUSED}"),
                PAUSED_HINT,
            ));
        }
        let in_flight = status.in_flight.unwrap_or(0);
        let acked_within = |limit| since_ack.is_some_and(|elapsed| elapsed < limit);
        // A host may still be starting. If it stays away, the controller reports a quiet node.
        if status.has_subscriber == Some(false) && consumer.stream != StreamName::Nodes {
            return Some(Alarm::new(
                format!("consumer {consumer} has {pending} pending messages and no subscriber"),
                format!(
                    "check that {subscriber} is running and connected, and not paused by a slow broker"
                ),
            ));
        }
        let seconds = status.oldest_unsettled_seconds?;
        let age = Duration::from_secs(seconds);
        let hint = format!(
            "check the log of {subscriber} for failing, hung or crashing handlers, and that it runs the \
             current manifest"
        );
        let redelivered = status.redelivered.unwrap_or(0);
        let is_stalled = age >= STALL_TIME && !acked_within(STALL_TIME);
        // The redeliveries of an ordered consumer come from a takeover, not from retries.
        let is_mostly_retries = !config.ordered && age >= STALL_TIME && redelivered * 2 > in_flight;
        let is_full = in_flight >= config.max_ack_pending as u64;
        // While events are undelivered, an old one may only be the head of a long backlog.
        let is_left_behind = in_flight == pending && age >= STALL_TIME * 2;
        let condition = if is_full && (is_stalled || is_mostly_retries) {
            format!(
                "is making no progress: {in_flight} unacknowledged events fill its `max_in_flight` window"
            )
        } else if is_stalled && (1..pending).contains(&in_flight) {
            // A process also stops pulling when its handlers are busy, or when it holds 64 MiB.
            let waiting = pending - in_flight;
            format!(
                "is making no progress: {waiting} events wait behind {in_flight} unacknowledged ones"
            )
        } else if is_stalled && config.ordered && in_flight > 1 {
            format!(
                "is making no progress: {in_flight} events wait for a handler, a retry or a takeover"
            )
        } else if is_left_behind && acked_within(age) {
            format!(
                "has not acknowledged an event from {seconds} s ago, while later events proceed"
            )
        } else if is_left_behind && redelivered > 0 {
            format!("keeps redelivering {redelivered} events")
        } else {
            return None;
        };
        Some(Alarm::new(format!("consumer {consumer} {condition}"), hint))
    }
}

/// Returns an alarm if the backlog on one subject could fill EVENTS, and so block all publishers.
/// A stream that has never been busy raises none, because a few events give no useful average.
fn subject_share(events: &Log) -> Option<Alarm> {
    let average = events.bytes.checked_div(events.messages).filter(|average| *average > 0)?;
    let safe_limit = events.max_bytes / 2 / average;
    (events.messages >= MIN_SAMPLE && events.max_per_subject > safe_limit).then(|| {
        Alarm::new(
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
        let consumer = &status.consumer;
        let left = limit.saturating_sub(age);
        let mut hint = format!("let {} catch up", subscriber(consumer));
        if limit < EventLimits::MAX_AGE.as_secs() {
            hint += ", or raise `max_age` in `[bus.events]` and run `mesh apply`";
        }
        Alarm::new(
            format!("unacknowledged events of consumer {consumer} start to age out in {left} s"),
            hint,
        )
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
                alarms.push(Alarm::new(error.to_string(), hint));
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
                    _ => format!("check that {} is running and keeping up", subscriber(consumer)),
                };
                (state.map_or(stored, |state| state.backlog().min(stored)), hint)
            }
            _ => (stored, "the consumer is not part of the mesh: drain or delete it".to_owned()),
        };
        if backlog > threshold {
            let message = format!("consumer {} prevents EVENTS from being trimmed", floor.consumer);
            (threshold, alarm) = (backlog, Some(Alarm::new(message, hint)));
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
    if !report.unsupported.contains(&Report::DRIFT_UNSUPPORTED) {
        return Ok(Vec::new());
    }
    let (legacy, others): (Vec<_>, Vec<_>) =
        event_consumers(topology).cloned().partition(|spec| spec.legacy);
    if !legacy.is_empty() {
        report.unsupported.push(Report::POLICIES_UNSUPPORTED);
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
        alarms.push(Alarm::new(format!("{} new dead letters", letters.new), hint));
    }
    for group in &letters.groups {
        if group.reason == DeadLetterReason::AgedOut.as_str() && group.new > 0 {
            alarms.push(Alarm::new(
                format!("events aged out before consumer EVENTS/{} handled them", group.consumer),
                "the events are lost; `mesh dlq list --reason aged-out` shows how many",
            ));
        }
    }
    alarms
}

#[cfg(test)]
mod tests {
    use mesh_testkit::fixtures::consumer;

    use super::*;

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
            subject_share(&events).map(|alarm| alarm.hint)
        };
        assert_eq!([hint(1000, 2048), hint(10, 8192), hint(0, 0)], [None, None, None]);
        assert!(hint(1000, 8192).unwrap().contains("to 65536"));
    }

    #[test]
    fn progress_alarm_distinguishes_stalled_from_busy_consumers() {
        // Pending, in flight, redelivered, subscribed, oldest event's age, seconds since the last ack.
        for (pending, in_flight, redelivered, has_subscriber, age, since_ack, expected) in [
            (900, 0, 0, false, 5, Some(1), Some("no subscriber")),
            (9000, 4096, 0, true, 500, Some(29), None),
            (9000, 4096, 4000, true, 500, Some(1), Some("`max_in_flight`")),
            (9000, 4096, 0, true, 30, None, Some("`max_in_flight`")),
            (9000, 4096, 0, true, 29, None, None),
            (9000, 4095, 4000, true, 500, Some(1), None),
            (900, 70, 0, true, 500, Some(30), Some("830 events wait behind 70")),
            (3, 3, 0, true, 60, Some(40), Some("later events proceed")),
            (3, 3, 0, true, 59, Some(40), None),
            (1, 1, 0, true, 60, Some(600), None),
            (2, 2, 2, true, 60, None, Some("keeps redelivering 2 events; the oldest is e1")),
        ] {
            let status = ConsumerStatus {
                consumer: consumer(StreamName::Events, "n1_mail"),
                exists: true,
                pending: Some(pending),
                in_flight: Some(in_flight),
                redelivered: Some(redelivered),
                deliveries: None,
                oldest_event: Some("e1".to_owned()),
                has_subscriber: Some(has_subscriber),
                paused: false,
                dead_letters: None,
                oldest_unsettled_seconds: Some(age),
            };
            let config = ConsumerConfig::for_stream(StreamName::Events);
            let since_ack = since_ack.map(Duration::from_secs);
            let alarm = Progress { status: &status, config, since_ack }.alarm();
            let message = alarm.map(|alarm| alarm.message).unwrap_or_default();
            let matches = expected.map_or(message.is_empty(), |part| message.contains(part));
            assert!(matches, "{status:?}, {since_ack:?}: {message:?}");
        }
    }
}
