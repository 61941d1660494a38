//! Stream storage of the reference broker.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::message::{Headers, Message};
use mesh_core::port::{AppendAck, AppendOptions, ErrorKind, StoredMessage};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::topology::{Retention, StreamName, StreamSpec, Topology};

use super::consumer::Consumer;
use super::state::State;

/// The contents of one stream.
#[derive(Debug)]
pub struct Store {
    pub spec: StreamSpec,
    pub messages: BTreeMap<u64, StoredMessage>,
    pub last: u64,
    pub created: Timestamp,
    /// The sequence and time at which each publish ID was stored.
    ids: BTreeMap<String, (u64, Duration)>,
}

fn size(message: &Message) -> u64 {
    let bytes = message.payload().len() + message.headers().wire_bytes();
    (bytes + message.subject().as_str().len()) as u64
}

impl Store {
    pub fn new(spec: StreamSpec, created: Timestamp) -> Self {
        Self { spec, messages: BTreeMap::new(), last: 0, created, ids: BTreeMap::new() }
    }

    pub fn captures(&self, subject: &Subject) -> bool {
        self.spec.subjects.iter().any(|filter| filter.matches(subject))
    }

    pub fn bytes(&self) -> u64 {
        self.messages.values().map(|stored| size(&stored.message)).sum()
    }

    pub fn sequences_on(&self, subject: &Subject) -> impl DoubleEndedIterator<Item = u64> {
        let all = self.messages.iter();
        let same = all.filter(move |(_, stored)| stored.message.subject() == subject);
        same.map(|(sequence, _)| *sequence)
    }

    fn is_full(&self, message: &Message, ignored: IgnoredLimits) -> bool {
        let limit = self.spec.max_messages_per_subject;
        let subject_full =
            limit.is_some_and(|max| self.sequences_on(message.subject()).count() as u64 >= max);
        let bytes = self.bytes() + size(message) > self.spec.max_bytes;
        subject_full && !ignored.per_subject || bytes && !ignored.bytes
    }
}

/// The limits that a defective broker ignores.
#[derive(Clone, Copy)]
struct IgnoredLimits {
    per_subject: bool,
    bytes: bool,
}

impl State {
    /// Creates the missing streams and consumers.
    pub fn create(&mut self, topology: &Topology) {
        for spec in topology.streams() {
            let missing = Store::new(spec.clone(), self.wall);
            self.streams.entry(spec.name).or_insert(missing);
        }
        for spec in topology.consumers() {
            if let Some(store) = self.streams.get(&spec.reference.stream) {
                let mut missing = Consumer::new(spec.clone(), store.last);
                if self.has_defect("ignores the start sequence") {
                    missing.cursor = store.last;
                }
                self.consumers.entry(spec.reference.clone()).or_insert(missing);
            }
        }
    }

    pub fn append(
        &mut self,
        message: Message,
        options: &AppendOptions,
    ) -> Result<AppendAck, ErrorKind> {
        let found = self.streams.values().find(|store| store.captures(message.subject()));
        let Some(name) = found.map(|store| store.spec.name) else {
            if self.has_defect("accepts appends without a stream") {
                return Ok(appended(StreamName::Events, 0, false));
            }
            return Err(ErrorKind::NotFound);
        };
        if let Some(sequence) = self.duplicate_of(name, options) {
            if self.has_defect("extends the deduplication window on duplicates") {
                self.record_id(name, options, sequence);
            }
            let reported = if self.has_defect("reports a new sequence for a duplicate") {
                sequence + 1
            } else {
                sequence
            };
            return Ok(appended(name, reported, true));
        }
        let last = self.last_expected(name, message.subject());
        let conflicts = options.expected_last.is_some_and(|expected| expected != last);
        if conflicts && !self.has_defect("ignores the expected sequence") {
            return Err(ErrorKind::Conflict);
        }
        self.enforce_limits(name, &message)?;
        Ok(self.store(name, message, options))
    }

    /// Returns the sequence of an earlier append with this ID within the deduplication window.
    fn duplicate_of(&self, name: StreamName, options: &AppendOptions) -> Option<u64> {
        if self.has_defect("stores duplicates") {
            return None;
        }
        let id = options.id.as_ref()?.as_str();
        let early = self.has_defect("expires publish IDs early");
        let never_expires = self.has_defect("never expires publish IDs");
        let all_streams = self.has_defect("shares publish IDs between streams");
        let stores = self.streams.values();
        let known = stores.filter(|store| store.spec.name == name || all_streams);
        let mut known = known.filter_map(|store| {
            let (sequence, time) = store.ids.get(id)?;
            let window = store.spec.deduplication_window;
            let window = if early { window / 4 } else { window };
            let in_window = *time + window > self.now;
            (in_window || never_expires).then_some(*sequence)
        });
        known.next()
    }

    fn record_id(&mut self, name: StreamName, options: &AppendOptions, sequence: u64) {
        let now = self.now;
        if let Some((store, id)) = self.streams.get_mut(&name).zip(options.id.as_ref()) {
            store.ids.insert(id.to_string(), (sequence, now));
        }
    }

    fn last_expected(&self, name: StreamName, subject: &Subject) -> u64 {
        let store = &self.streams[&name];
        if self.has_defect("compares the expected sequence per stream") {
            return store.last;
        }
        store.sequences_on(subject).next_back().unwrap_or(0)
    }

    fn enforce_limits(&mut self, name: StreamName, message: &Message) -> Result<(), ErrorKind> {
        let ignored = IgnoredLimits {
            per_subject: self.has_defect("ignores the per-subject limit"),
            bytes: self.has_defect("ignores the stream size limit"),
        };
        let keeps_old = self.has_defect("keeps replaced messages");
        let drops_old = self.has_defect("evicts messages from a full stream");
        let Some(store) = self.streams.get_mut(&name) else {
            return Err(ErrorKind::NotFound);
        };
        let too_large = |max: usize| size(message) > max as u64;
        if store.spec.max_message_bytes.is_some_and(too_large) {
            return Err(ErrorKind::TooLarge);
        }
        if store.spec.retention == Retention::NewestPerSubject {
            let old: Vec<_> = store.sequences_on(message.subject()).collect();
            store.messages.retain(|sequence, _| keeps_old || !old.contains(sequence));
            return Ok(());
        }
        while store.is_full(message, ignored) {
            if !drops_old {
                return Err(ErrorKind::Full);
            }
            store.messages.pop_first();
        }
        Ok(())
    }

    fn store(&mut self, name: StreamName, message: Message, options: &AppendOptions) -> AppendAck {
        let global_sequence = self.has_defect("shares sequences between streams");
        let total = self.streams.values().map(|store| store.last).sum::<u64>() + 1;
        let loses_first = self.has_defect("loses the first append");
        let message = if self.has_defect("stores no headers") {
            message.with_headers(Headers::default())
        } else {
            message
        };
        let silent = self.has_defect("hides appends from subscribers");
        let wall = self.wall;
        if !silent {
            let internal_reply = || Subject::new("_INBOX.shop.n1.ack.1").unwrap();
            let leaks_reply = self.has_defect("leaks its internal reply subject");
            let with_reply = leaks_reply.then(|| message.clone().with_reply(internal_reply()));
            self.deliver(with_reply.as_ref().unwrap_or(&message), 0);
        }
        let Some(store) = self.streams.get_mut(&name) else {
            return appended(name, 0, false);
        };
        let sequence = if global_sequence { total } else { store.last + 1 };
        store.last = sequence;
        let stored = StoredMessage { sequence, time: wall, message, malformed: false };
        if !(loses_first && sequence == 1) {
            store.messages.insert(sequence, stored);
        }
        self.record_id(name, options, sequence);
        self.wake_all();
        appended(name, sequence, false)
    }
}

fn appended(stream: StreamName, sequence: u64, duplicate: bool) -> AppendAck {
    AppendAck { stream, sequence: Some(sequence), duplicate }
}
