//! Creating streams and consumers from a topology, and detecting drift.

use std::fmt;
use std::sync::Arc;

use mesh_core::port::{Drift, DriftMode, ErrorKind, Operation, TransportError};
use mesh_core::subject::Filter;
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerSpec, Retention, StreamSpec, Topology};

use super::{Consumer, Effects, State, Stream};

/// Rejects a topology that a real server would reject.
fn validate(topology: &Topology, existing: &[Arc<Stream>]) -> Result<(), TransportError> {
    let refused = |kind, object: &dyn fmt::Display, detail: &'static str| {
        Err(TransportError::new(kind, Operation::Assert).about(object.to_string()).detail(detail))
    };
    let mut taken: Vec<(_, Filter)> = Vec::new();
    for stream in existing {
        if topology.stream(stream.name).is_none() {
            let subjects = &stream.state.lock().spec.subjects;
            taken.extend(subjects.iter().map(|filter| (stream.name, filter.clone())));
        }
    }
    for stream in topology.streams() {
        for filter in &stream.subjects {
            if taken.iter().any(|(_, other)| other.overlaps(filter)) {
                return refused(
                    ErrorKind::Invalid,
                    &stream.name,
                    "subjects overlap with another stream",
                );
            }
        }
        let own = stream.subjects.iter();
        taken.extend(own.map(|filter| (stream.name, filter.clone())));
    }
    for consumer in topology.consumers() {
        let ConsumerSpec { reference, filters, .. } = consumer;
        let known = existing.iter().any(|stream| stream.name == reference.stream);
        if !known && topology.stream(reference.stream).is_none() {
            return refused(ErrorKind::NotFound, reference, "the stream does not exist");
        }
        let nested = filters.iter().enumerate().any(|(index, filter)| {
            let others = filters.iter().enumerate();
            others.filter(|(other, _)| *other != index).any(|(_, other)| other.contains(filter))
        });
        if filters.is_empty() || nested {
            return refused(ErrorKind::Invalid, reference, "filters are empty or nested");
        }
    }
    for stream in topology.streams() {
        let mut names: Vec<_> = topology
            .consumers()
            .iter()
            .filter(|consumer| consumer.reference.stream == stream.name)
            .map(|consumer| consumer.reference.consumer.clone())
            .collect();
        if let Some(existing) = existing.iter().find(|known| known.name == stream.name) {
            names.extend(existing.state.lock().consumers.keys().cloned());
        }
        names.sort();
        names.dedup();
        if names.len() > stream.max_consumers as usize {
            return refused(ErrorKind::Invalid, &stream.name, "consumer limit reached");
        }
        if stream.retention == Retention::WorkQueue && names.len() > 1 {
            return refused(ErrorKind::Invalid, &stream.name, "a work queue has one consumer");
        }
    }
    Ok(())
}

/// What [`reconcile`] may change.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Mode<'a> {
    /// Creates missing resources, and reports or fixes drift.
    Assert(DriftMode),
    /// Creates nothing and fixes only the given drift.
    Fix(&'a [Drift]),
}

/// Brings `streams` and their consumers in line with `topology`, and returns the drift.
pub(crate) fn reconcile(
    streams: &mut Vec<Arc<Stream>>,
    topology: &Topology,
    mode: Mode<'_>,
    time: Timestamp,
    forgets_settled: bool,
    effects: &mut Effects,
) -> Result<Vec<Drift>, TransportError> {
    validate(topology, streams)?;
    let creates = matches!(mode, Mode::Assert(_));
    for spec in topology.streams() {
        if creates && !streams.iter().any(|stream| stream.name == spec.name) {
            streams.push(Arc::new(Stream::new(spec.clone(), time, forgets_settled)));
        }
    }
    let mut diff = Differences { mode, object: String::new(), found: Vec::new() };
    for stream in streams {
        let State { spec, log, consumers, consumer_instances, .. } = &mut *stream.state.lock();
        if let Some(wanted) = topology.stream(stream.name) {
            diff.object = stream.name.to_string();
            diff.stream(spec, wanted);
        }
        for wanted in topology.consumers().iter().filter(|c| c.reference.stream == stream.name) {
            if let Some(consumer) = consumers.get_mut(&wanted.reference.consumer) {
                diff.object = wanted.reference.to_string();
                diff.consumer(&mut consumer.spec, wanted);
                consumer.wake(effects);
            } else if creates {
                *consumer_instances += 1;
                let consumer = Consumer::new(wanted.clone(), *consumer_instances, log);
                consumers.insert(wanted.reference.consumer.clone(), consumer);
            }
        }
    }
    Ok(diff.found)
}

struct Differences<'a> {
    mode: Mode<'a>,
    object: String,
    found: Vec<Drift>,
}

impl Differences<'_> {
    fn stream(&mut self, actual: &mut StreamSpec, wanted: &StreamSpec) {
        self.field("subjects", &mut actual.subjects, &wanted.subjects);
        self.fixed("retention", &actual.retention, &wanted.retention);
        self.field("max_age", &mut actual.max_age, &wanted.max_age);
        self.field("max_bytes", &mut actual.max_bytes, &wanted.max_bytes);
        self.field(
            "max_messages_per_subject",
            &mut actual.max_messages_per_subject,
            &wanted.max_messages_per_subject,
        );
        self.field("max_message_bytes", &mut actual.max_message_bytes, &wanted.max_message_bytes);
        self.field("max_consumers", &mut actual.max_consumers, &wanted.max_consumers);
        self.field(
            "deduplication_window",
            &mut actual.deduplication_window,
            &wanted.deduplication_window,
        );
    }

    fn consumer(&mut self, actual: &mut ConsumerSpec, wanted: &ConsumerSpec) {
        self.field("filters", &mut actual.filters, &wanted.filters);
        self.field("ack_wait", &mut actual.rules.ack_wait, &wanted.rules.ack_wait);
        self.field("max_deliver", &mut actual.rules.max_deliver, &wanted.rules.max_deliver);
        self.field(
            "max_ack_pending",
            &mut actual.rules.max_ack_pending,
            &wanted.rules.max_ack_pending,
        );
        self.fixed("deliver_from", &actual.deliver_from, &wanted.deliver_from);
        self.field("shared", &mut actual.rules.shared, &wanted.rules.shared);
    }

    /// Compares a setting that can be updated in place.
    fn field<T: PartialEq + Clone + fmt::Debug>(
        &mut self,
        field: &'static str,
        actual: &mut T,
        wanted: &T,
    ) {
        if actual != wanted {
            let drift = self.drift(field, actual, wanted);
            let mended = match self.mode {
                Mode::Assert(mode) => mode == DriftMode::Mend,
                Mode::Fix(chosen) => chosen.iter().any(|chosen| chosen.is_same(&drift)),
            };
            if mended {
                actual.clone_from(wanted);
            }
            self.found.push(Drift { mended, ..drift });
        }
    }

    /// Compares a setting that a real server cannot update.
    fn fixed<T: PartialEq + fmt::Debug>(&mut self, field: &'static str, actual: &T, wanted: &T) {
        if actual != wanted {
            let drift = self.drift(field, actual, wanted);
            self.found.push(drift);
        }
    }

    fn drift(
        &self,
        field: &'static str,
        actual: &impl fmt::Debug,
        wanted: &impl fmt::Debug,
    ) -> Drift {
        Drift {
            object: self.object.clone(),
            field,
            expected: format!("{wanted:?}"),
            found: format!("{actual:?}"),
            mended: false,
        }
    }
}
