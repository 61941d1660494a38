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

#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) name: StreamName,
    created: Timestamp,
    /// Whether the content of a message is discarded once all consumers have settled it.
    discard_settled: bool,
    state: Mutex<State>,
}

#[derive(Debug)]
pub(crate) struct State {
    spec: StreamSpec,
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
            discard_settled: discard_settled && spec.retention == Retention::Log,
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
        let State { spec, log, consumers, ids, id_times, .. } = &mut *self.lock(now);
        let subject = message.subject();
        let error = |kind, detail: String| {
            Err(TransportError::new(kind, append.operation)
                .with_subject(subject)
                .with_detail(detail))
        };
        let replaces = spec.retention == Retention::NewestPerSubject;
        if replaces && append.operation == Operation::Publish {
            return error(
                ErrorKind::Invalid,
                "this stream accepts only appends, not plain publishes".to_owned(),
            );
        }
        if let Some(sequence) = append.id.and_then(|id| ids.get(id)) {
            return Ok(AppendAck { stream: self.name, sequence: Some(*sequence), duplicate: true });
        }
        let found = log.sequences(subject).last().copied().unwrap_or(0);
        if let Some(expected) = append.expected_last.filter(|expected| *expected != found) {
            return error(ErrorKind::Conflict, format!("expected {expected}, found {found}"));
        }
        let size = log::size(message);
        if let Some(max) = spec.max_message_bytes.filter(|max| size > *max) {
            return error(
                ErrorKind::TooLarge,
                format!(
                    "the message is {size} bytes including headers; the stream's maximum is {max}"
                ),
            );
        }
        let count = log.sequences(subject).len() as u64;
        if !replaces && spec.max_messages_per_subject.is_some_and(|max| count >= max) {
            return error(
                ErrorKind::Full,
                format!("{}: message limit of the subject reached", self.name),
            );
        }
        let replaced_bytes = if replaces { log.subject_bytes(subject) } else { 0 };
        if log.bytes() - replaced_bytes + size as u64 > spec.max_bytes {
            return error(ErrorKind::Full, format!("{}: byte limit reached", self.name));
        }
        while replaces && let Some(&replaced) = log.sequences(subject).first() {
            log.remove(replaced);
            for consumer in consumers.values_mut() {
                consumer.message_removed(replaced, log, effects);
            }
        }
        let mut interested = 0;
        for consumer in consumers.values_mut().filter(|consumer| consumer.matches(message)) {
            consumer.wake(effects);
            interested += 1;
        }
        let interested = self.discard_settled.then_some(interested);
        let sequence = log.push(without_reply(message), time, now, interested);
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
            first_sequence: Some(log.first()),
            last_sequence: Some(log.last()),
            consumers: consumers.len() as u64,
            created: Some(self.created),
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
