//! The order of creation, chosen so that a partly created mesh loses no message.
//!
//! - Dead-letter and advisory streams come before the consumers that feed them.
//! - Work queues and NODES keep their messages until a consumer exists.
//! - A new event consumer starts at the end of its stream, so it would miss earlier events. EVENTS
//!   is therefore created "closed", with a [one-byte limit](CLOSED_MAX_BYTES) that rejects every
//!   publish with a retryable error. It is "opened" by raising the limit once all its consumers
//!   exist.

use std::collections::BTreeSet;

use mesh_core::port::Resource;
use mesh_core::topology::{StreamName, StreamSpec, Topology};

pub(super) const CLOSED_MAX_BYTES: u64 = 1;
/// The maximum number of consumers to create in one step. Small steps make it possible to report
/// which consumers were created before a failure.
const BATCH_SIZE: usize = 64;
const ORDER: [StreamName; StreamName::ALL.len()] = [
    StreamName::EventsDead,
    StreamName::Advisories,
    StreamName::Control,
    StreamName::Builds,
    StreamName::Nodes,
    StreamName::Events,
];

/// Returns the streams of a topology, then its consumers.
pub(super) fn resources(topology: &Topology) -> impl Iterator<Item = Resource> + '_ {
    let streams = topology.streams().iter().map(|spec| Resource::Stream(spec.name));
    streams
        .chain(topology.consumers().iter().map(|spec| Resource::Consumer(spec.reference.clone())))
}

/// Returns a topology of these streams and no consumers.
pub(super) fn streams_only<'a>(streams: impl IntoIterator<Item = &'a StreamSpec>) -> Topology {
    let empty = StreamName::ALL.into_iter().fold(Topology::new(), Topology::without_stream);
    streams.into_iter().cloned().fold(empty, Topology::with_stream)
}

/// Returns the part of a topology that already exists on the broker.
pub(super) fn existing_part(topology: &Topology, existing: &BTreeSet<Resource>) -> Topology {
    let has_stream = |name| existing.contains(&Resource::Stream(name));
    let consumers = topology.consumers().iter().filter(|spec| {
        has_stream(spec.reference.stream)
            && existing.contains(&Resource::Consumer(spec.reference.clone()))
    });
    streams_only(topology.streams().iter().filter(|spec| has_stream(spec.name)))
        .with_consumers(consumers.cloned())
}

/// Returns the topologies to assert, in order, to create everything that does not exist.
pub(super) fn steps(
    topology: &Topology,
    existing: &BTreeSet<Resource>,
    close_events: bool,
) -> Vec<Topology> {
    let mut steps = Vec::new();
    for mut stream in ORDER.into_iter().filter_map(|name| topology.stream(name).cloned()) {
        if close_events && stream.name == StreamName::Events {
            stream.max_bytes = CLOSED_MAX_BYTES;
        }
        if !existing.contains(&Resource::Stream(stream.name)) {
            steps.push(streams_only([&stream]));
        }
        let missing = topology.consumers().iter().filter(|spec| {
            spec.reference.stream == stream.name
                && !existing.contains(&Resource::Consumer(spec.reference.clone()))
        });
        for batch in missing.cloned().collect::<Vec<_>>().chunks(BATCH_SIZE) {
            steps.push(streams_only([&stream]).with_consumers(batch.iter().cloned()));
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use mesh_core::name::ModuleName;
    use mesh_core::subject::Filter;

    use super::*;

    fn topology(modules: usize) -> Topology {
        let node = "n1".parse().unwrap();
        let consumes = [Filter::new("shop.>").unwrap()];
        (0..modules).fold(Topology::new().with_node(&node), |topology, number| {
            let module = ModuleName::new(format!("m{number}")).unwrap();
            topology.with_module(&node, &module, &consumes).unwrap()
        })
    }

    #[test]
    fn steps_create_everything_in_batches_with_events_closed_and_last() {
        let topology = topology(200);
        let steps = steps(&topology, &BTreeSet::new(), true);
        let created: BTreeSet<_> = steps.iter().flat_map(resources).collect();
        assert_eq!(created, resources(&topology).collect());
        let mut streams: Vec<_> = steps.iter().map(|step| step.streams()[0].name).collect();
        streams.dedup();
        assert_eq!(streams, ORDER);
        let events = steps.iter().filter_map(|step| {
            Some((step.stream(StreamName::Events)?.max_bytes, step.consumers().len()))
        });
        assert_eq!(events.collect::<Vec<_>>(), [(1, 0), (1, 64), (1, 64), (1, 64), (1, 8)]);
    }

    #[test]
    fn existing_resources_need_no_step() {
        let topology = topology(3);
        let mut existing = resources(&topology).collect();
        assert!(steps(&topology, &existing, false).is_empty());
        let missing = topology.consumers().last().unwrap();
        existing.remove(&Resource::Consumer(missing.reference.clone()));
        let [step] = &steps(&topology, &existing, false)[..] else { panic!("expected one step") };
        assert_eq!(step.consumers(), std::slice::from_ref(missing));
    }
}
