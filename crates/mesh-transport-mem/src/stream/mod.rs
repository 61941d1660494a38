//! Streams and their durable consumers.

mod consumer;
mod log;
mod reconcile;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use mesh_core::message::{Message, PublishId};
use mesh_core::name::ConsumerName;
use mesh_core::port::{AppendAck, ErrorKind, Operation, StreamState, TransportError};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::topology::{Retention, StreamName, StreamSpec};
use parking_lot::{Mutex, MutexGuard};

pub(crate) use consumer::{Consumer, DeliveryTag, Effects, Next, ReaderHandle, Terminated};
pub(crate) use log::Log;
pub(crate) use reconcile::{Mode, reconcile};

/// The number of appends after which settled events are discarded, even if no limit is reached.
const DISCARD_INTERVAL: u64 = 10_000;

#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) name: StreamName,
    created: Timestamp,
    /// Whether messages that all consumers have settled are removed to make room.
    discard_settled: bool,
    state: Mutex<State>,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) spec: StreamSpec,
    pub(crate) log: Log,
    pub(crate) consumers: BTreeMap<ConsumerName, Consumer>,
    /// The number of consumers ever created.
    consumer_instances: u64,
    /// The sequence number of each publish ID in the deduplication window.
    ids: HashMap<PublishId, u64>,
    /// The same IDs with their append times, oldest first.
    id_times: VecDeque<(Duration, PublishId)>,
}

/// The options of an append.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Append<'a> {
    pub(crate) id: Option<&'a PublishId>,
    pub(crate) expected_last: Option<u64>,
    pub(crate) operation: Operation,
}

impl Append<'_> {
    /// The options for storing a plain publish.
    pub(crate) const PLAIN: Self =
        Self { id: None, expected_last: None, operation: Operation::Publish };
}

impl Stream {
    fn new(spec: StreamSpec, created: Timestamp, discard_settled: bool) -> Self {
        Self {
            name: spec.name,
            created,
            discard_settled: discard_settled && spec.name == StreamName::Events,
            state: Mutex::new(State {
                log: Log::new(spec.retention == Retention::WorkQueue),
                spec,
                consumers: BTreeMap::new(),
                consumer_instances: 0,
                ids: HashMap::new(),
                id_times: VecDeque::new(),
            }),
        }
    }

    /// Returns whether the stream stores messages on `subject`.
    pub(crate) fn matches(&self, subject: &Subject) -> bool {
        self.state.lock().spec.subjects.iter().any(|filter| filter.matches(subject))
    }

    /// Locks the stream and removes the messages and publish IDs that have expired.
    pub(crate) fn lock(&self, now: Duration) -> MutexGuard<'_, State> {
        let mut guard = self.state.lock();
        let State { spec, log, ids, id_times, .. } = &mut *guard;
        if let Some(max_age) = spec.max_age {
            log.expire(max_age, now);
        }
        while let Some((appended, id)) = id_times.front()
            && now.saturating_sub(*appended) >= spec.deduplication_window
        {
            ids.remove(id);
            id_times.pop_front();
        }
        guard
    }

    pub(crate) fn append(
        &self,
        message: &Message,
        append: Append<'_>,
        time: Timestamp,
        now: Duration,
        effects: &mut Effects,
    ) -> Result<AppendAck, TransportError> {
        let state = &mut *self.lock(now);
        let is_trim_due = (state.log.last() + 1).is_multiple_of(DISCARD_INTERVAL);
        if self.discard_settled && (is_trim_due || state.exceeded_limit(message).is_some()) {
            state.discard_settled(effects);
        }
        let subject = message.subject();
        let error = |kind, detail: String| {
            Err(TransportError::new(kind, append.operation)
                .with_subject(subject)
                .with_detail(detail))
        };
        let replaces = state.spec.retention == Retention::NewestPerSubject;
        if replaces && append.operation == Operation::Publish {
            let detail = "this stream accepts only appends, not plain publishes";
            return error(ErrorKind::Invalid, detail.to_owned());
        }
        if let Some(sequence) = append.id.and_then(|id| state.ids.get(id)) {
            return Ok(AppendAck { stream: self.name, sequence: Some(*sequence), duplicate: true });
        }
        let found = state.log.sequences(subject).last().copied().unwrap_or(0);
        if let Some(expected) = append.expected_last.filter(|expected| *expected != found) {
            return error(ErrorKind::Conflict, format!("expected {expected}, found {found}"));
        }
        let size = log::size(message);
        if let Some(max) = state.spec.max_message_bytes.filter(|max| size > *max) {
            let detail = format!(
                "the message is {size} bytes including headers; the stream's maximum is {max}"
            );
            return error(ErrorKind::TooLarge, detail);
        }
        if let Some(limit) = state.exceeded_limit(message) {
            return error(ErrorKind::Full, format!("{}: {limit} reached", self.name));
        }

        if replaces {
            state.purge(Some(subject), u64::MAX, effects);
        }
        let State { log, consumers, ids, id_times, .. } = state;
        for consumer in consumers.values_mut().filter(|consumer| consumer.matches(subject)) {
            consumer.wake(effects);
        }
        let sequence = log.push(without_reply(message), time, now);
        if let Some(id) = append.id {
            ids.insert(id.clone(), sequence);
            id_times.push_back((now, id.clone()));
        }
        Ok(AppendAck { stream: self.name, sequence: Some(sequence), duplicate: false })
    }

    pub(crate) fn state(&self, now: Duration) -> StreamState {
        let State { spec, log, consumers, .. } = &*self.lock(now);
        StreamState {
            messages: log.len(),
            bytes: Some(log.bytes()),
            max_bytes: Some(spec.max_bytes),
            max_messages_per_subject: spec.max_messages_per_subject,
            first_sequence: Some(log.first()),
            last_sequence: Some(log.last()),
            consumers: consumers.len() as u64,
            created: Some(self.created),
        }
    }
}

impl State {
    /// Returns the limit that prevents storing `message`, if any.
    fn exceeded_limit(&self, message: &Message) -> Option<&'static str> {
        let Self { spec, log, .. } = self;
        let subject = message.subject();
        let replaces = spec.retention == Retention::NewestPerSubject;
        let count = log.sequences(subject).len() as u64;
        if !replaces && spec.max_messages_per_subject.is_some_and(|max| count >= max) {
            return Some("message limit of the subject");
        }
        let replaced_bytes = if replaces { log.subject_bytes(subject) } else { 0 };
        let bytes = log.bytes() - replaced_bytes + log::size(message) as u64;
        (bytes > spec.max_bytes).then_some("byte limit")
    }

    /// Removes a message. Returns `true` if it existed.
    pub(crate) fn delete(&mut self, sequence: u64, effects: &mut Effects) -> bool {
        let existed = self.log.get(sequence).is_some();
        self.log.remove(sequence);
        for consumer in self.consumers.values_mut() {
            consumer.message_removed(sequence, &mut self.log, effects);
        }
        existed
    }

    /// Removes the messages on `subject`, or on all, through `through`, and returns their number.
    pub(crate) fn purge(
        &mut self,
        subject: Option<&Subject>,
        through: u64,
        effects: &mut Effects,
    ) -> u64 {
        let sequences: Vec<u64> = match subject {
            Some(subject) => self.log.sequences(subject).range(..=through).copied().collect(),
            None => (self.log.iter_from(0).map(|(sequence, _)| sequence))
                .take_while(|sequence| *sequence <= through)
                .collect(),
        };
        for sequence in &sequences {
            self.delete(*sequence, effects);
        }
        sequences.len() as u64
    }

    /// Purges each subject through the lowest ack floor of its consumers, as maintenance does.
    fn discard_settled(&mut self, effects: &mut Effects) {
        for subject in self.log.subjects().keys() {
            let consumers = self.consumers.values().filter(|consumer| consumer.matches(subject));
            let floor = consumers.map(Consumer::ack_floor).min();
            self.purge(Some(subject), floor.unwrap_or(u64::MAX), effects);
        }
    }
}

/// Streams do not store reply addresses.
fn without_reply(message: &Message) -> Message {
    if message.reply().is_none() {
        return message.clone();
    }
    let mut parts = message.clone().into_parts();
    parts.reply = None;
    parts.into()
}
