//! Sends dead letters back to the consumers that failed.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::dead_letter::{DeadLetter, DeadLetterReason, ReplayError};
use mesh_core::message::{Message, PublishId};
use mesh_core::name::ConsumerName;
use mesh_core::port::{AppendOptions, Connection, Resource, TransportError};
use mesh_core::subject::Subject;
use mesh_core::topology::{ConsumerSpec, StreamName, Topology};

use super::{Cursor, Entry, ScanError, Selection};

/// A way in which a replay can do harm, so that the operator must accept it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Risk {
    /// The consumer is ordered.
    #[error("the module is ordered, and may have handled later events with this key")]
    OutOfOrder,
    /// The dead letter is older than [`DeadLetter::SAFE_REPLAY_AGE`].
    #[error("it is over 30 days old, so the module's other handlers may run again")]
    Repeat,
}

/// The reason why a dead letter was kept instead of replayed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The sender failed verification, and a replay would vouch for it.
    #[error("the event may be forged, because its sender could not be verified")]
    Unverifiable,
    /// The event's ID belongs to another event.
    #[error("it would conflict again; publish the event under a new ID, and drop this dead letter")]
    Conflict,
    /// The replay has these risks, which were not accepted.
    #[error("{}", Vec::from_iter(.0.iter().map(Risk::to_string)).join("; "))]
    Risky(Vec<Risk>),
    /// The dead letter is unreadable, or does not contain an event.
    #[error(transparent)]
    NoEvent(#[from] ReplayError),
    /// The topology has no such consumer.
    #[error("{} is not in this mesh; add it again, or drop the dead letter", .0.display_name())]
    Undeclared(ConsumerName),
    /// The consumer may not read the event. A module can report a failure for any event.
    #[error("{} does not consume {subject}; add its handler again, or drop the dead letter", consumer.display_name())]
    NotConsumed {
        /// The consumer that failed.
        consumer: ConsumerName,
        /// The subject of the event.
        subject: Subject,
    },
    /// On AMQP, the consumer's module is marked as legacy.
    #[error("{} is a legacy module, which cannot receive replays", .0.display_name())]
    Legacy(ConsumerName),
    /// The broker would not deliver the replay.
    #[error("the consumer of {} is missing on the broker or has no filter for replays", .0.display_name())]
    Unreachable(ConsumerName),
}

/// Sends each selected dead letter to the consumer that failed, and calls `visit` with the result.
///
/// A dead letter is deleted only after the broker has confirmed its replay. A refused one is kept.
///
/// # Errors
/// Returns [`ScanError`] if selected dead letters may remain. The last one may have been replayed.
pub async fn replay(
    controller: &Connection,
    topology: &Topology,
    selection: &Selection,
    accepted: &[Risk],
    mut visit: impl FnMut(Entry, Result<(), Refusal>) + Send,
) -> Result<(), ScanError> {
    let mut cursor = Cursor::open(controller, selection).await?;
    let mut routed = BTreeSet::new();
    let mut ordered = BTreeMap::new();
    while let Some(entry) = cursor.next().await? {
        let replay_id = rand::random();
        let (spec, message) = match prepare(&entry, topology, replay_id) {
            Ok(replay) => replay,
            Err(refusal) => {
                visit(entry, Err(refusal));
                continue;
            }
        };
        let consumer = &spec.reference.consumer;
        if spec.legacy && controller.log().is_none() {
            visit(entry, Err(Refusal::Legacy(consumer.clone())));
            continue;
        }
        if !ordered.contains_key(consumer) {
            ordered.insert(consumer, is_ordered(controller, spec).await?);
        }
        let oldest_safe = controller.clock().now().saturating_sub(DeadLetter::SAFE_REPLAY_AGE);
        let is_old = entry.letter.as_ref().is_ok_and(|letter| letter.time < oldest_safe);
        let risks = [ordered[consumer].then_some(Risk::OutOfOrder), is_old.then_some(Risk::Repeat)];
        let risks = Vec::from_iter(risks.into_iter().flatten().filter(|it| !accepted.contains(it)));
        if !risks.is_empty() {
            visit(entry, Err(Refusal::Risky(risks)));
            continue;
        }
        if !routed.contains(consumer) && !route(controller, topology, spec, &message).await? {
            visit(entry, Err(Refusal::Unreachable(consumer.clone())));
            continue;
        }
        routed.insert(consumer);
        let id = PublishId::new(format!("replay.{replay_id}")).ok();
        controller.streams()?.append(message, AppendOptions { id, ..Default::default() }).await?;
        cursor.remove().await?;
        visit(entry, Ok(()));
    }
    cursor.close().await
}

async fn is_ordered(controller: &Connection, spec: &ConsumerSpec) -> Result<bool, TransportError> {
    Ok(spec.config.ordered || controller.administration()?.has_order_lock(&spec.reference).await?)
}

/// Returns the consumer that failed and the message that replays the event to it.
fn prepare<'a>(
    entry: &Entry,
    topology: &'a Topology,
    replay_id: u64,
) -> Result<(&'a ConsumerSpec, Message), Refusal> {
    let message = DeadLetter::replay(&entry.message, replay_id)?;
    let DeadLetter { consumer, subject, reason, .. } =
        entry.letter.clone().map_err(ReplayError::from)?;
    match reason {
        DeadLetterReason::Unverifiable => return Err(Refusal::Unverifiable),
        DeadLetterReason::Conflict => return Err(Refusal::Conflict),
        _ => {}
    }
    let subject = subject.ok_or(ReplayError::Reference)?;
    let Some(spec) = topology.consumer(&consumer) else {
        return Err(Refusal::Undeclared(consumer.consumer));
    };
    if !spec.filters.iter().any(|filter| filter.matches(&subject)) {
        return Err(Refusal::NotConsumed { consumer: consumer.consumer, subject });
    }
    Ok((spec, message))
}

/// Returns whether the broker delivers `replay` to the consumer. A confirmed append does not prove
/// this: NATS stores a message without consumers, and RabbitMQ may route it to a wildcard binding.
async fn route(
    controller: &Connection,
    topology: &Topology,
    spec: &ConsumerSpec,
    replay: &Message,
) -> Result<bool, TransportError> {
    let admin = controller.administration()?;
    let subject = replay.subject();
    if admin.inspect_consumer(&spec.reference).await?.is_none() {
        return Ok(false);
    }
    if let Some(log) = controller.log() {
        let floors = log.ack_floors(StreamName::Events).await?;
        let consumer = Resource::Consumer(spec.reference.clone());
        let floor = floors.iter().find(|floor| floor.consumer == consumer);
        return Ok(floor.is_some_and(|floor| floor.filters.iter().any(|f| f.matches(subject))));
    }
    // AMQP cannot list bindings, so declare the one for replays again, and nothing else.
    let mut spec = spec.clone();
    spec.filters.retain(|filter| filter.matches(subject));
    let Some(events) = topology.stream(StreamName::Events).filter(|_| !spec.filters.is_empty())
    else {
        return Ok(false);
    };
    let empty = StreamName::ALL.into_iter().fold(Topology::new(), Topology::without_stream);
    admin.assert(&empty.with_stream(events.clone()).with_consumer(spec)).await?;
    Ok(true)
}
