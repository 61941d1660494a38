//! The fence that stops EVENTS from accepting new events until a cutover switches to it.

use std::collections::BTreeSet;

use mesh_core::port::{
    Drift, ErrorKind, LogAdministration, Operation, Resource, Setting, TransportError,
};
use mesh_core::topology::{StreamName, Topology};

use super::plan::streams_only;

/// The subjects that the fence removes from EVENTS. The replay subjects stay.
const EVENT_SUBJECTS: &str = "mesh.events.*.>";

/// Removes the event subjects from EVENTS, or restores them. Appending an event to the fenced stream
/// fails, but its stored events are still delivered.
///
/// # Errors
/// `NotFound` if EVENTS does not exist, and `Broker` if the broker rejects the update.
pub async fn set_events_fenced(
    admin: &dyn LogAdministration,
    topology: &Topology,
    fenced: bool,
) -> Result<(), TransportError> {
    let events = events_stream(topology, fenced);
    admin.inspect(StreamName::Events).await?.ok_or_else(|| error(ErrorKind::NotFound))?;
    let drift = admin.compare(&events).await?.into_iter().find(is_events_subjects);
    let Some(drift) = drift else { return Ok(()) };
    let after = admin.reconcile(&events, &[drift]).await?;
    match after.iter().find(|drift| is_events_subjects(drift) && !drift.reconciled) {
        None => Ok(()),
        Some(drift) => Err(error(ErrorKind::Broker)
            .with_detail(format!("subjects are {}, expected {}", drift.found, drift.expected))),
    }
}

/// Returns whether EVENTS is [fenced](set_events_fenced).
///
/// # Errors
/// `NotFound` if EVENTS does not exist.
pub async fn events_fenced(
    admin: &dyn LogAdministration,
    topology: &Topology,
) -> Result<bool, TransportError> {
    let settings = admin.settings(StreamName::Events).await?;
    let found = settings.ok_or_else(|| error(ErrorKind::NotFound))?.subjects;
    let fenced = events_stream(topology, true);
    let expected = fenced.streams().iter().flat_map(|events| &events.subjects);
    Ok(BTreeSet::from_iter(&found) == expected.collect())
}

pub(super) fn is_events_subjects(drift: &Drift) -> bool {
    drift.is(&Resource::Stream(StreamName::Events), Setting::Subjects)
}

/// Returns a topology that has only EVENTS.
fn events_stream(topology: &Topology, fenced: bool) -> Topology {
    let mut events = topology.stream(StreamName::Events).cloned();
    if fenced && let Some(events) = &mut events {
        events.subjects.retain(|filter| filter.as_str() != EVENT_SUBJECTS);
    }
    streams_only(&events)
}

fn error(kind: ErrorKind) -> TransportError {
    TransportError::new(kind, Operation::Assert).with_subject(StreamName::Events.as_str())
}
