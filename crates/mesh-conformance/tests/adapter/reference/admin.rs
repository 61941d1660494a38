//! The administration port of the reference broker.

use std::collections::BTreeMap;

use async_trait::async_trait;
use mesh_core::port::{
    AckFloor, Administration, Capability, ConsumerState, Drift, ErrorKind, LogAdministration,
    Operation, Position, Resource, Setting, StoredMessage, StreamSettings, StreamState,
    TransportError,
};
use mesh_core::subject::Subject;
use mesh_core::topology::{ConsumerRef, Retention, StreamName, StreamSpec, Topology};

use super::client::Client;
use super::state::State;

impl State {
    /// Returns the drift from `topology`, and fixes the entries that `should_reconcile` selects.
    fn compare(
        &mut self,
        topology: &Topology,
        should_reconcile: impl Fn(&Drift) -> bool,
    ) -> Vec<Drift> {
        let skips_update = self.has_defect("only pretends to reconcile");
        let deletes_messages = self.has_defect("deletes messages when reconciling");
        let mut all = Vec::new();
        let mut record = |resource, setting, expected: String, found: String| {
            let drift = Drift { resource, setting, expected, found, reconciled: false };
            let reconciled = drift.expected != drift.found && should_reconcile(&drift);
            if drift.expected != drift.found {
                all.push(Drift { reconciled, ..drift });
            }
            reconciled
        };
        for spec in topology.streams() {
            let Some(store) = self.streams.get_mut(&spec.name) else {
                continue;
            };
            let expected = spec.max_bytes.to_string();
            let found = store.spec.max_bytes.to_string();
            let reconcile = record(Resource::Stream(spec.name), Setting::MaxBytes, expected, found);
            if reconcile && !skips_update {
                store.spec = spec.clone();
            }
        }
        for spec in topology.consumers() {
            let Some(consumer) = self.consumers.get_mut(&spec.reference) else {
                continue;
            };
            let expected = format!("{:?}", spec.config.max_deliver);
            let found = format!("{:?}", consumer.spec.config.max_deliver);
            let resource = Resource::Consumer(spec.reference.clone());
            let reconcile = record(resource, Setting::MaxDeliver, expected, found);
            if reconcile && !skips_update {
                consumer.spec = spec.clone();
            }
        }
        if deletes_messages && all.iter().any(|drift| drift.reconciled) {
            self.streams.values_mut().for_each(|store| store.messages.clear());
        }
        all
    }
}

#[async_trait]
impl Administration for Client {
    async fn assert(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError> {
        let mut state = self.broker.lock();
        if state.has_defect("recreates all resources on assert") {
            state.streams.clear();
            state.consumers.clear();
        }
        if state.has_defect("deletes unmanaged consumers") {
            let known = |consumer_ref: &ConsumerRef| topology.consumer(consumer_ref).is_some();
            state.consumers.retain(|consumer_ref, _| known(consumer_ref));
        }
        if !state.has_defect("does not create missing resources") {
            state.create(topology);
        }
        let reconcile = state.has_defect("reconciles in report mode");
        let mut drift = state.compare(topology, |_| reconcile);
        if state.has_defect("does not report drift") {
            drift.clear();
        }
        if state.has_defect("reports spurious drift") {
            let value = "same".to_owned();
            drift.push(Drift {
                resource: Resource::Stream(StreamName::Events),
                setting: Setting::MaxAge,
                expected: value.clone(),
                found: value,
                reconciled: false,
            });
        }
        Ok(drift)
    }

    async fn compare(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError> {
        let mut state = self.broker.lock();
        if state.has_defect("creates resources on compare") {
            state.create(topology);
        }
        Ok(state.compare(topology, |_| false))
    }

    async fn reconcile(
        &self,
        topology: &Topology,
        selected: &[Drift],
    ) -> Result<Vec<Drift>, TransportError> {
        let mut state = self.broker.lock();
        let supported = self.broker.implements(Capability::Reconcile);
        let everything = state.has_defect("reconciles unselected drift");
        let by_name = state.has_defect("reconciles stale drift");
        let is_selected = |drift: &Drift| {
            let same_field = |other: &Drift| other.is(&drift.resource, drift.setting);
            selected.iter().any(|other| other.is_same(drift) || (by_name && same_field(other)))
        };
        Ok(state.compare(topology, |drift| supported && (everything || is_selected(drift))))
    }

    async fn list(&self) -> Result<Vec<Resource>, TransportError> {
        self.broker.require(Capability::Reconcile, Operation::Inspect)?;
        let state = self.broker.lock();
        let omits_consumers = state.has_defect("omits consumers from the list");
        let streams = state.streams.keys().copied().map(Resource::Stream);
        let consumers = state.consumers.keys().cloned().map(Resource::Consumer);
        Ok(streams.chain(consumers.filter(|_| !omits_consumers)).collect())
    }

    async fn inspect(&self, stream: StreamName) -> Result<Option<StreamState>, TransportError> {
        let state = self.broker.lock();
        let is_log = |spec: &StreamSpec| spec.retention != Retention::WorkQueue;
        if state.streams.get(&stream).is_some_and(|store| is_log(&store.spec)) {
            self.broker.require(Capability::Sequences, Operation::Inspect)?;
        }
        let reports_zero = state.has_defect("reports empty streams");
        let consumers =
            state.consumers.keys().filter(|consumer_ref| consumer_ref.stream == stream).count();
        Ok(state.streams.get(&stream).map(|store| StreamState {
            messages: if reports_zero { 0 } else { store.messages.len() as u64 },
            bytes: Some(store.bytes()),
            max_bytes: Some(store.spec.max_bytes),
            max_messages_per_subject: store.spec.max_messages_per_subject,
            first_sequence: Some(match state.has_defect("reports first sequence zero") {
                true => 0,
                false => store.messages.keys().next().map_or(store.last + 1, |first| *first),
            }),
            last_sequence: Some(store.last),
            consumers: consumers as u64,
            created: (!state.has_defect("omits the stream creation time")).then_some(store.created),
        }))
    }

    async fn inspect_consumer(
        &self,
        consumer_ref: &ConsumerRef,
    ) -> Result<Option<ConsumerState>, TransportError> {
        let state = self.broker.lock();
        let Some((consumer, store)) =
            state.consumers.get(consumer_ref).zip(state.streams.get(&consumer_ref.stream))
        else {
            return Ok(None);
        };
        let undelivered = store.messages.range(consumer.cursor + 1..);
        let pending = undelivered.filter(|(_, stored)| consumer.selects(stored.message.subject()));
        let pending = pending.count() as u64;
        let in_flight = if state.has_defect("reports no in-flight deliveries") {
            0
        } else {
            consumer.unacked.len() as u64
        };
        let has_reader = state.readers.values().any(|other| other == consumer_ref);
        let has_subscriber = has_reader != state.has_defect("inverts the reader status");
        Ok(Some(ConsumerState {
            paused: consumer.paused,
            pending,
            in_flight: Some(in_flight),
            redelivered: None,
            deliveries: None,
            has_subscriber: Some(has_subscriber),
        }))
    }

    async fn retire(&self, consumer_ref: &ConsumerRef) -> Result<bool, TransportError> {
        let mut state = self.broker.lock();
        let existed = state.consumers.contains_key(consumer_ref);
        let deletes_all = state.has_defect("retires every consumer");
        let deletes_none = state.has_defect("ignores retire");
        state.consumers.retain(|other, _| !deletes_all && (deletes_none || other != consumer_ref));
        state.wake_all();
        Ok(existed || state.has_defect("reports retiring an unknown consumer"))
    }
}

#[async_trait]
impl LogAdministration for Client {
    async fn settings(&self, stream: StreamName) -> Result<Option<StreamSettings>, TransportError> {
        let state = self.broker.lock();
        let omits_subjects = state.has_defect("reports no subjects");
        Ok(state.streams.get(&stream).map(|store| StreamSettings {
            subjects: if omits_subjects { Vec::new() } else { store.spec.subjects.clone() },
            replicas: 1,
        }))
    }

    async fn read(
        &self,
        stream: StreamName,
        position: Position,
    ) -> Result<Option<StoredMessage>, TransportError> {
        let state = self.broker.lock();
        let Some(store) = state.streams.get(&stream) else {
            return Ok(None);
        };
        let sequence = match &position {
            Position::Sequence(sequence) if state.has_defect("reads the next sequence") => {
                Some(sequence + 1)
            }
            Position::Sequence(sequence) => Some(*sequence),
            Position::LastBySubject(subject)
                if state.has_defect("reads the first of a subject") =>
            {
                store.sequences_on(subject).next()
            }
            Position::LastBySubject(subject) => store.sequences_on(subject).next_back(),
            Position::Next { from, filter } => {
                let filter =
                    filter.as_ref().filter(|_| !state.has_defect("ignores the filter of a read"));
                let mut later = store.messages.range(from..).map(|(_, stored)| stored);
                let next = later.find(|stored| {
                    filter.is_none_or(|filter| filter.matches(stored.message.subject()))
                });
                next.map(|stored| stored.sequence)
            }
        };
        let found = sequence.and_then(|sequence| store.messages.get(&sequence)).cloned();
        if found.is_none() && state.has_defect("returns a message for an empty position") {
            return Ok(store.messages.values().next().cloned());
        }
        Ok(found)
    }

    async fn set_paused(&self, consumer: &ConsumerRef, paused: bool) -> Result<(), TransportError> {
        let mut state = self.broker.lock();
        let missing = TransportError::new(ErrorKind::NotFound, Operation::Pause);
        state.consumers.get_mut(consumer).ok_or(missing)?.paused = paused;
        state.wake_all();
        Ok(())
    }

    async fn delete(&self, stream: StreamName, sequence: u64) -> Result<bool, TransportError> {
        let mut state = self.broker.lock();
        let deletes_earlier = state.has_defect("also deletes earlier messages");
        let messages = &mut state.streams.get_mut(&stream).unwrap().messages;
        messages.retain(|other, _| !deletes_earlier || *other >= sequence);
        Ok(messages.remove(&sequence).is_some())
    }

    async fn purge(
        &self,
        stream: StreamName,
        subject: Option<&Subject>,
        through: u64,
    ) -> Result<u64, TransportError> {
        let mut state = self.broker.lock();
        let unlimited = through == 0 && state.has_defect("purges everything through sequence zero");
        let any_subject = state.has_defect("purges every subject");
        let messages = &mut state.streams.get_mut(&stream).unwrap().messages;
        let purged = messages.extract_if(.., |sequence, stored| {
            (unlimited || *sequence <= through)
                && (any_subject || subject.is_none_or(|it| it == stored.message.subject()))
        });
        Ok(purged.count() as u64)
    }

    async fn subjects(&self, stream: StreamName) -> Result<BTreeMap<Subject, u64>, TransportError> {
        let state = self.broker.lock();
        let mut counts = BTreeMap::new();
        for stored in state.streams[&stream].messages.values() {
            let count = counts.entry(stored.message.subject().clone()).or_insert(0);
            *count =
                if state.has_defect("counts one message per subject") { 1 } else { *count + 1 };
        }
        Ok(counts)
    }

    async fn evict(&self, name: &ConsumerRef, sequence: u64) -> Result<u64, TransportError> {
        let mut state = self.broker.lock();
        if state.has_defect("deletes an evicted message") {
            state.streams.get_mut(&name.stream).unwrap().messages.remove(&sequence);
        }
        let consumer = state.consumers.get_mut(name).unwrap();
        consumer.unacked.remove(&sequence);
        Ok(consumer.unacked.keys().next().map_or(consumer.cursor, |oldest| oldest - 1))
    }

    async fn ack_floors(&self, stream: StreamName) -> Result<Vec<AckFloor>, TransportError> {
        let state = self.broker.lock();
        let ignores_unacked = state.has_defect("reports the last delivery as the ack floor");
        let consumers = state.consumers.iter().filter(|(name, _)| name.stream == stream);
        let floors = consumers.map(|(name, consumer)| {
            let oldest = consumer.unacked.keys().next().filter(|_| !ignores_unacked);
            let undelivered = state.streams[&stream].messages.range(consumer.cursor + 1..);
            let pending = undelivered.filter(|(_, it)| consumer.selects(it.message.subject()));
            AckFloor {
                consumer: Resource::Consumer(name.clone()),
                filters: consumer.spec.filters.clone(),
                sequence: oldest.map_or(consumer.cursor, |sequence| sequence - 1),
                delivered: consumer.cursor,
                last_ack: None,
                backlog: (pending.count() + consumer.unacked.len()) as u64,
                in_flight: consumer.unacked.len() as u64,
                retrying: false,
                ordered: consumer.spec.config.ordered,
                max_ack_pending: Some(consumer.spec.config.max_ack_pending),
            }
        });
        Ok(floors.collect())
    }
}
