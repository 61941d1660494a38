//! The alarms about dead letters, and about failed events that may not become one.

use std::time::Duration;

use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::port::{
    Administration, Drift, LogAdministration, Position, Resource, Setting, TransportError,
};
use mesh_core::time::Timestamp;
use mesh_core::topology::{AmqpArgument, StreamName, Topology};

use crate::genesis::alarm::{Alarm, AlarmKind as Kind, Cause};
use crate::genesis::floors::event_consumers;
use crate::genesis::plan::streams_only;
use crate::genesis::reading::Reading;
use crate::genesis::resources::DeadLetters;
use crate::genesis::run::{Report, SkippedCheck};

/// The time within which maintenance normally forwards a failure record.
const FORWARDING_TIME: Duration = Duration::from_secs(5);
const DAY_MILLIS: u64 = 24 * 60 * 60 * 1000;

/// Returns an alarm if failure records are overdue, or if no dead letter shows that events failed.
pub(crate) async fn waiting_records(
    admin: &dyn LogAdministration,
    letters: &DeadLetters,
    now: Timestamp,
) -> Result<Option<Alarm>, TransportError> {
    let state = admin.inspect(StreamName::Advisories).await?;
    let Some(state) = state.filter(|state| state.messages > 0) else { return Ok(None) };
    let oldest = admin.read(StreamName::Advisories, Position::Next { from: 1, filter: None });
    let Some(oldest) = oldest.await? else { return Ok(None) };
    let age = now.saturating_since(oldest.time);
    if age < FORWARDING_TIME && letters.count != Some(0) {
        return Ok(None);
    }
    let count = state.messages;
    let seconds = age.as_secs();
    Ok(Some(
        Alarm::new(
            Kind::DeadLetters,
            format!(
                "{count} failure records are waiting to become dead letters, for up to {seconds} s"
            ),
            "if maintenance is not running, start `mesh up`; if EVENTS_DEAD is \
         over half full, run `mesh dlq list`, then replay or drop dead letters",
        )
        .caused_by(Cause::Maintenance),
    ))
}

/// On AMQP, returns an alarm for each event queue that has no dead-letter exchange as an argument.
/// The queues of legacy modules never have one, so `report` lists them as not checked.
pub(crate) async fn exchanges(
    admin: &dyn Administration,
    topology: &Topology,
    report: &mut Report,
) -> Result<Vec<Alarm>, TransportError> {
    if !report.unsupported.contains(&SkippedCheck::Drift) {
        return Ok(Vec::new());
    }
    let (legacy, others): (Vec<_>, Vec<_>) =
        event_consumers(topology).cloned().partition(|spec| spec.legacy);
    if !legacy.is_empty() {
        report.unsupported.push(SkippedCheck::Policies);
    }
    let queues = streams_only(topology.stream(StreamName::Events)).with_consumers(others);
    let mut drift = admin.compare(&queues).await?;
    drift.retain(|drift| {
        drift.setting == Setting::DeadLetterExchange && drift.found == Drift::UNSET
    });
    Ok(drift
        .iter()
        .map(|drift| Alarm::no_dead_letter_argument(&drift.resource.to_string()))
        .collect())
}

/// Returns whether `drift` is a limit of RabbitMQ's dead-letter queue. The queue works with any.
pub(crate) fn is_queue_limit(drift: &Drift) -> bool {
    let is = |name| drift.is(&Resource::Stream(StreamName::EventsDead), Setting::Declared(name));
    is(AmqpArgument::TTL) || is(AmqpArgument::MAX_BYTES)
}

/// On AMQP, returns a notice if the dead-letter queue was created with other limits.
pub(crate) async fn queue_limits(
    admin: &dyn Administration,
    topology: &Topology,
) -> Result<Option<Alarm>, TransportError> {
    let drift = admin.compare(&streams_only(topology.stream(StreamName::EventsDead))).await;
    let limits = Reading::of(drift.map(Some))?.found().into_iter().flatten().filter(is_queue_limit);
    let describe = |Drift { setting, found, expected, .. }| match found.parse::<u64>() {
        Ok(millis) if setting == Setting::Declared(AmqpArgument::TTL) => {
            format!("deletes dead letters after {} days", millis / DAY_MILLIS)
        }
        _ => format!("has the size limit {found}, not {expected}"),
    };
    let limits = Vec::from_iter(limits.map(describe));
    let hint = "a queue keeps its limits: stop the modules, empty it with `mesh dlq`, delete it, \
                and run `mesh apply`; with a URL, start a service instead";
    let message = format!("mesh.events.dead {}", limits.join(", and "));
    Ok((!limits.is_empty()).then(|| Alarm::new(Kind::Notice, message, hint)))
}

/// Returns the alarms about new dead letters, and about the aged-out events that they report.
pub(crate) fn new_letters(letters: &DeadLetters) -> Vec<Alarm> {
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
