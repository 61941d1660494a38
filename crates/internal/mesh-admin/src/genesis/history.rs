//! Finds the new consumers that ask for more history than EVENTS still has.

use std::fmt;

use mesh_core::port::{Connection, Position, Resource, TransportError};
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, StreamName};

use super::Genesis;
use super::floors::{Log, event_consumers};

/// A new consumer whose start time may precede events that have been trimmed or have aged out.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrimmedHistory {
    /// The consumer.
    pub consumer: ConsumerRef,
    /// The time of the oldest stored event, or `None` if the stream is empty.
    pub begins: Option<Timestamp>,
    /// Whether later events are missing too, as after trimming behind a stopped consumer.
    pub has_gaps: bool,
}

impl fmt::Display for TrimmedHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.consumer.display_name();
        write!(f, "{name} may not receive every event since its `start_from`: ")?;
        let Some(time) = self.begins else { return f.write_str("all events have been trimmed") };
        let gaps = if self.has_gaps { ", or later for some subjects" } else { "" };
        write!(f, "the stored history has been trimmed, and begins at {time}{gaps}")
    }
}

/// Compares the start times of the `missing` consumers with the stored events.
pub(super) async fn find_trimmed(
    genesis: &Genesis<'_>,
    connection: &Connection,
    missing: &[Resource],
) -> Result<Vec<TrimmedHistory>, TransportError> {
    let Some(file) = genesis.floor_file(connection) else { return Ok(Vec::new()) };
    let starts: Vec<_> = event_consumers(genesis.topology)
        .map(|spec| &spec.reference)
        .filter_map(|it| genesis.topology.start_time(&it.consumer).map(|time| (it.clone(), time)))
        .filter(|(consumer, _)| missing.contains(&Resource::Consumer(consumer.clone())))
        .collect();
    if starts.is_empty() || missing.contains(&Resource::Stream(StreamName::Events)) {
        return Ok(Vec::new());
    }
    let admin = &**connection.administration()?;
    let events = Log::inspect(admin, StreamName::Events).await?;
    if events.messages == events.last {
        return Ok(Vec::new());
    }
    let floors = file.read(admin, &events).await?;
    let oldest = admin.read(StreamName::Events, Position::Next { from: 1, filter: None }).await?;
    let begins = oldest.map(|event| event.time);
    let has_gaps = events.first.saturating_add(events.messages) <= events.last;
    // The broker keeps no times of removed events, so a gap could be of any age.
    let complete_from = begins.filter(|_| !has_gaps).unwrap_or_else(|| connection.clock().now());
    Ok(starts
        .into_iter()
        // A recorded consumer resumes after its floor, whatever its start time.
        .filter(|(it, start)| {
            *start < complete_from && !floors.consumers.contains_key(&it.consumer)
        })
        .map(|(consumer, _)| TrimmedHistory { consumer, begins, has_gaps })
        .collect())
}
