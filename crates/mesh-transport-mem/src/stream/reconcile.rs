//! Creating streams and consumers from a topology, and detecting drift.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use mesh_core::port::{Drift, ErrorKind, Operation, Resource, Setting, TransportError};
use mesh_core::subject::Filter;
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerSpec, DeliverFrom, Retention, StreamSpec, Topology};

use super::{Consumer, Effects, State, Stream};

type Validation = Result<(), TransportError>;

/// Rejects a topology that a real server would reject.
fn validate(topology: &Topology, existing: &[Arc<Stream>]) -> Validation {
    validate_subjects(topology, existing)?;
    for consumer in topology.consumers() {
        validate_consumer(consumer, topology, existing)?;
    }
    for stream in topology.streams() {
        validate_consumer_count(stream, topology, existing)?;
    }
    Ok(())
}

/// Checks that no two streams, old or new, would store the same subject.
fn validate_subjects(topology: &Topology, existing: &[Arc<Stream>]) -> Validation {
    let mut claimed: Vec<Filter> = Vec::new();
    for stream in existing.iter().filter(|stream| topology.stream(stream.name).is_none()) {
        claimed.extend_from_slice(&stream.state.lock().spec.subjects);
    }
    for stream in topology.streams() {
        let is_claimed = |filter: &Filter| claimed.iter().any(|other| other.overlaps(filter));
        if stream.subjects.iter().any(is_claimed) {
            let detail = "subjects overlap with another stream";
            return reject(ErrorKind::Invalid, &stream.name, detail);
        }
        claimed.extend_from_slice(&stream.subjects);
    }
    Ok(())
}

fn validate_consumer(
    consumer: &ConsumerSpec,
    topology: &Topology,
    existing: &[Arc<Stream>],
) -> Validation {
    let ConsumerSpec { reference, filters, .. } = consumer;
    let known = existing.iter().any(|stream| stream.name == reference.stream);
    if !known && topology.stream(reference.stream).is_none() {
        return reject(ErrorKind::NotFound, reference, "the stream does not exist");
    }
    let nested = filters.iter().enumerate().any(|(index, filter)| {
        let others = filters.iter().enumerate();
        others.filter(|(other, _)| *other != index).any(|(_, other)| other.contains(filter))
    });
    if filters.is_empty() || nested {
        let detail = "the consumer has no filters, or one of its filters contains another";
        return reject(ErrorKind::Invalid, reference, detail);
    }
    Ok(())
}

/// Counts the stream's existing consumers together with those of the topology.
fn validate_consumer_count(
    stream: &StreamSpec,
    topology: &Topology,
    existing: &[Arc<Stream>],
) -> Validation {
    let references = topology.consumers().iter().map(|consumer| &consumer.reference);
    let own = references.filter(|reference| reference.stream == stream.name);
    let mut names = BTreeSet::from_iter(own.map(|reference| reference.consumer.clone()));
    if let Some(existing) = existing.iter().find(|known| known.name == stream.name) {
        names.extend(existing.state.lock().consumers.keys().cloned());
    }
    if names.len() > stream.max_consumers as usize {
        return reject(ErrorKind::Invalid, &stream.name, "consumer limit reached");
    }
    if stream.retention == Retention::WorkQueue && names.len() > 1 {
        return reject(ErrorKind::Invalid, &stream.name, "a work queue can have only one consumer");
    }
    Ok(())
}

fn reject(kind: ErrorKind, object: &dyn fmt::Display, detail: &'static str) -> Validation {
    let error = TransportError::new(kind, Operation::Assert);
    Err(error.with_subject(object.to_string()).with_detail(detail))
}

/// The changes that [`reconcile`] may make.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Mode<'a> {
    /// Creates missing resources, and reports drift.
    Create,
    /// Creates nothing and fixes only the given drift.
    Fix(&'a [Drift]),
}

/// Compares `streams` and their consumers with `topology`, changes them as `mode` allows, and
/// returns the drift.
pub(crate) fn reconcile(
    streams: &mut Vec<Arc<Stream>>,
    topology: &Topology,
    mode: Mode<'_>,
    time: Timestamp,
    discard_settled: bool,
    effects: &mut Effects,
) -> Result<Vec<Drift>, TransportError> {
    validate(topology, streams)?;
    let creates = matches!(mode, Mode::Create);
    for spec in topology.streams() {
        if creates && !streams.iter().any(|stream| stream.name == spec.name) {
            streams.push(Arc::new(Stream::new(spec.clone(), time, discard_settled)));
        }
    }
    let mut found = Vec::new();
    for stream in streams {
        let State { spec, log, consumers, consumer_instances, .. } = &mut *stream.state.lock();
        if let Some(desired) = topology.stream(stream.name) {
            let resource = Resource::Stream(stream.name);
            DriftCollector { mode, resource, found: &mut found }.stream(spec, desired);
        }
        for desired in topology.consumers().iter().filter(|c| c.reference.stream == stream.name) {
            if let Some(consumer) = consumers.get_mut(&desired.reference.consumer) {
                let resource = Resource::Consumer(desired.reference.clone());
                DriftCollector { mode, resource, found: &mut found }
                    .consumer(&mut consumer.spec, desired);
                consumer.wake(effects);
            } else if creates {
                *consumer_instances += 1;
                let consumer = Consumer::new(desired.clone(), *consumer_instances, log);
                consumers.insert(desired.reference.consumer.clone(), consumer);
            }
        }
    }
    Ok(found)
}

struct DriftCollector<'a> {
    mode: Mode<'a>,
    resource: Resource,
    found: &'a mut Vec<Drift>,
}

impl DriftCollector<'_> {
    fn stream(&mut self, actual: &mut StreamSpec, desired: &StreamSpec) {
        self.mutable(Setting::Subjects, &mut actual.subjects, &desired.subjects);
        self.immutable(Setting::Retention, &actual.retention, &desired.retention);
        self.mutable(Setting::MaxAge, &mut actual.max_age, &desired.max_age);
        self.mutable(Setting::MaxBytes, &mut actual.max_bytes, &desired.max_bytes);
        self.mutable(
            Setting::MaxMessagesPerSubject,
            &mut actual.max_messages_per_subject,
            &desired.max_messages_per_subject,
        );
        self.mutable(
            Setting::MaxMessageBytes,
            &mut actual.max_message_bytes,
            &desired.max_message_bytes,
        );
        self.mutable(Setting::MaxConsumers, &mut actual.max_consumers, &desired.max_consumers);
        self.mutable(
            Setting::DeduplicationWindow,
            &mut actual.deduplication_window,
            &desired.deduplication_window,
        );
    }

    fn consumer(&mut self, actual: &mut ConsumerSpec, desired: &ConsumerSpec) {
        self.mutable(Setting::Filters, &mut actual.filters, &desired.filters);
        self.mutable(Setting::AckWait, &mut actual.config.ack_wait, &desired.config.ack_wait);
        self.mutable(
            Setting::MaxDeliver,
            &mut actual.config.max_deliver,
            &desired.config.max_deliver,
        );
        self.mutable(
            Setting::MaxAckPending,
            &mut actual.config.max_ack_pending,
            &desired.config.max_ack_pending,
        );
        let start = |spec: &ConsumerSpec| match spec.deliver_from {
            DeliverFrom::After(_) => DeliverFrom::New,
            other => other,
        };
        self.immutable(Setting::DeliverFrom, &start(actual), &start(desired));
        self.mutable(Setting::Shared, &mut actual.config.shared, &desired.config.shared);
        self.mutable(Setting::Ordered, &mut actual.config.ordered, &desired.config.ordered);
    }

    /// Compares a setting that can be updated in place.
    fn mutable<T: PartialEq + Clone + fmt::Debug>(
        &mut self,
        setting: Setting,
        actual: &mut T,
        desired: &T,
    ) {
        if actual != desired {
            let drift = self.drift(setting, actual, desired);
            let reconciled = match self.mode {
                Mode::Create => false,
                Mode::Fix(selected) => selected.iter().any(|other| other.is_same(&drift)),
            };
            if reconciled {
                actual.clone_from(desired);
            }
            self.found.push(Drift { reconciled, ..drift });
        }
    }

    /// Compares a setting that a real server cannot update.
    fn immutable<T: PartialEq + fmt::Debug>(&mut self, setting: Setting, actual: &T, desired: &T) {
        if actual != desired {
            let drift = self.drift(setting, actual, desired);
            self.found.push(drift);
        }
    }

    fn drift(
        &self,
        setting: Setting,
        actual: &impl fmt::Debug,
        desired: &impl fmt::Debug,
    ) -> Drift {
        Drift {
            resource: self.resource.clone(),
            setting,
            expected: format!("{desired:?}"),
            found: format!("{actual:?}"),
            reconciled: false,
        }
    }
}
