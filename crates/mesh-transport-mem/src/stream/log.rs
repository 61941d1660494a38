//! The stored messages of a stream.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use mesh_core::message::Message;
use mesh_core::port::{Position, StoredMessage};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;

/// Messages by sequence number.
#[derive(Debug, Default)]
pub(crate) struct Log {
    entries: BTreeMap<u64, Entry>,
    by_subject: HashMap<Subject, BTreeSet<u64>>,
    bytes: u64,
    last: u64,
    /// Whether a settled message is removed.
    is_work_queue: bool,
}

#[derive(Debug)]
struct Entry {
    message: Message,
    time: Timestamp,
    /// The append time on the monotonic clock.
    appended: Duration,
    bytes: u64,
}

/// Returns the size of a message for the purpose of stream limits.
pub(super) fn size(message: &Message) -> usize {
    message.payload().len() + message.headers().wire_bytes() + message.subject().as_str().len()
}

impl Log {
    pub(super) fn new(is_work_queue: bool) -> Self {
        Self { is_work_queue, ..Self::default() }
    }

    /// Stores a message and returns its sequence number.
    pub(super) fn push(&mut self, message: Message, time: Timestamp, appended: Duration) -> u64 {
        self.last += 1;
        let bytes = size(&message) as u64;
        self.bytes += bytes;
        self.by_subject.entry(message.subject().clone()).or_default().insert(self.last);
        self.entries.insert(self.last, Entry { message, time, appended, bytes });
        self.last
    }

    /// Records that a consumer has acknowledged or terminated a message.
    pub(crate) fn settle(&mut self, sequence: u64) {
        if self.is_work_queue {
            self.remove(sequence);
        }
    }

    pub(super) fn remove(&mut self, sequence: u64) {
        let Some(entry) = self.entries.remove(&sequence) else { return };
        self.bytes -= entry.bytes;
        if let Some(sequences) = self.by_subject.get_mut(entry.message.subject()) {
            sequences.remove(&sequence);
            if sequences.is_empty() {
                self.by_subject.remove(entry.message.subject());
            }
        }
    }

    /// Removes the messages that have reached `max_age`.
    pub(super) fn expire(&mut self, max_age: Duration, now: Duration) {
        while let Some((&sequence, entry)) = self.entries.first_key_value()
            && now.saturating_sub(entry.appended) >= max_age
        {
            self.remove(sequence);
        }
    }

    pub(crate) fn read(&self, position: &Position) -> Option<StoredMessage> {
        let sequence = match position {
            Position::Sequence(sequence) => *sequence,
            Position::LastBySubject(subject) => *self.sequences(subject).last()?,
            Position::Next { from, filter } => {
                let matches =
                    |subject| filter.as_ref().is_none_or(|filter| filter.matches(subject));
                self.iter_from(*from).find(|(_, message)| matches(message.subject()))?.0
            }
        };
        let Entry { time, message, .. } = self.entries.get(&sequence)?;
        Some(StoredMessage { sequence, time: *time, message: message.clone(), malformed: false })
    }

    pub(super) fn get(&self, sequence: u64) -> Option<&Message> {
        self.entries.get(&sequence).map(|entry| &entry.message)
    }

    /// Iterates over the messages from `sequence` onwards.
    pub(super) fn iter_from(&self, sequence: u64) -> impl Iterator<Item = (u64, &Message)> {
        self.entries.range(sequence..).map(|(sequence, entry)| (*sequence, &entry.message))
    }

    /// Returns the sequence numbers of the messages on `subject`.
    pub(super) fn sequences(&self, subject: &Subject) -> &BTreeSet<u64> {
        static EMPTY: BTreeSet<u64> = BTreeSet::new();
        self.by_subject.get(subject).unwrap_or(&EMPTY)
    }

    /// Returns the number of messages on each subject.
    pub(crate) fn subjects(&self) -> BTreeMap<Subject, u64> {
        let subjects = self.by_subject.iter();
        subjects.map(|(subject, sequences)| (subject.clone(), sequences.len() as u64)).collect()
    }

    /// Returns the sequence number of the last message on each subject.
    pub(super) fn last_per_subject(&self) -> BTreeSet<u64> {
        self.by_subject.values().filter_map(|sequences| sequences.last().copied()).collect()
    }

    /// Returns the total size of the messages on `subject`.
    pub(super) fn subject_bytes(&self, subject: &Subject) -> u64 {
        let entries = self.sequences(subject).iter().filter_map(|number| self.entries.get(number));
        entries.map(|entry| entry.bytes).sum()
    }

    /// Returns the oldest sequence number, or the next one to be assigned if the log is empty.
    pub(super) fn first(&self) -> u64 {
        self.entries.first_key_value().map_or(self.last + 1, |(sequence, _)| *sequence)
    }

    /// Returns the last assigned sequence number.
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    pub(super) fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}
