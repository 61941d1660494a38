//! Finds the new consumers that ask for more history than EVENTS still has.

use std::fmt;

use mesh_core::port::{Connection, Position, Resource, TransportError};
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, StreamName};

use super::Genesis;
use super::floors::{Log, event_consumers, first_match};

/// A new consumer whose start time may precede events that have been trimmed or have aged out.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrimmedHistory {
    /// The consumer.
    pub consumer: ConsumerRef,
    /// The time of the oldest stored event that it consumes, or `None` if there is none.
    pub begins: Option<Timestamp>,
    /// Whether later events are missing too, as after trimming behind a stopped consumer.
    pub has_gaps: bool,
}

impl fmt::Display for TrimmedHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.consumer.display_name();
        write!(f, "{name} may not receive every event since its `start_from`: ")?;
        let Some(time) = self.begins else {
            return f.write_str("the stored history has been trimmed, and has none of its events");
        };
        let gaps = if self.has_gaps { ", or later for some subjects" } else { "" };
        write!(f, "the stored history has been trimmed, and its events begin at {time}{gaps}")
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
        .filter(|spec| missing.contains(&Resource::Consumer(spec.reference.clone())))
        .filter_map(|spec| Some((spec, genesis.topology.start_time(&spec.reference.consumer)?)))
        .collect();
    if starts.is_empty() || missing.contains(&Resource::Stream(StreamName::Events)) {
        return Ok(Vec::new());
    }
    let admin = &**connection.require_log()?;
    let events = Log::inspect(admin, StreamName::Events).await?;
    if events.messages == events.last {
        return Ok(Vec::new());
    }
    let floors = file.read(admin, &events).await?;
    let oldest = admin.read(StreamName::Events, Position::Next { from: 1, filter: None }).await?;
    let has_gaps = events.first.saturating_add(events.messages) <= events.last;
    // The broker keeps no times of removed events, so a gap could be of any age.
    let complete_from =
        oldest.filter(|_| !has_gaps).map_or_else(|| connection.clock().now(), |event| event.time);
    let mut trimmed = Vec::new();
    for (spec, start) in starts {
        let consumer = spec.reference.clone();
        // A recorded consumer resumes after its floor, whatever its start time.
        if start < complete_from && !floors.consumers.contains_key(&consumer.consumer) {
            // The stream's oldest event may have waited for another consumer for weeks.
            let begins = first_match(admin, &spec.filters, 1).await?.map(|event| event.time);
            trimmed.push(TrimmedHistory { consumer, begins, has_gaps });
        }
    }
    Ok(trimmed)
}
