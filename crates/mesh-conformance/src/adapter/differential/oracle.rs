//! The model of a durable broker, as a state machine without I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::message::Message;
use mesh_core::port::{AckKind, Delivery, Reason};
use mesh_core::topology::{ConsumerSpec, StreamName};

use crate::adapter::context::{CaseResult, ensure, ensure_eq, payload_text};

/// The deduplication window. It is not a whole number of seconds, so no operation falls on its boundary.
pub(super) const DEDUP_WINDOW: Duration = Duration::from_millis(60_500);

#[derive(Debug, Default)]
pub(super) struct Model {
    pub(super) now: Duration,
    /// The expected dead letters, in the format of [`describe_dead_letter`].
    pub(super) dead_letters: Vec<String>,
    streams: BTreeMap<StreamName, Stream>,
    /// Keyed by the session's consumer index. Retired consumers are removed.
    consumers: BTreeMap<usize, Consumer>,
}

#[derive(Debug, Default)]
struct Stream {
    last_sequence: u64,
    messages: BTreeMap<u64, Message>,
    /// The sequence and time at which each publish ID was stored.
    ids: BTreeMap<u8, (u64, Duration)>,
}

#[derive(Debug)]
struct Consumer {
    spec: ConsumerSpec,
    /// The highest sequence delivered so far.
    cursor: u64,
    unacked: BTreeMap<u64, Unacked>,
}

#[derive(Debug)]
struct Unacked {
    deliveries: u32,
    /// If `true`, a reader holds the message until `deadline`. If `false`, the message becomes due
    /// for redelivery at `deadline`.
    in_flight: bool,
    deadline: Duration,
}

impl Model {
    pub(super) fn new(specs: impl Iterator<Item = ConsumerSpec>) -> Self {
        let consumers = specs.map(|spec| Consumer { spec, cursor: 0, unacked: BTreeMap::new() });
        Self { consumers: consumers.enumerate().collect(), ..Self::default() }
    }

    /// Returns the expected sequence and whether the append is a duplicate.
    pub(super) fn append(
        &mut self,
        name: StreamName,
        message: Message,
        id: Option<u8>,
    ) -> (u64, bool) {
        let stream = self.streams.entry(name).or_default();
        let known = id.and_then(|id| stream.ids.get(&id));
        if let Some((sequence, _)) = known.filter(|(_, at)| self.now < *at + DEDUP_WINDOW) {
            return (*sequence, true);
        }
        stream.last_sequence += 1;
        stream.messages.insert(stream.last_sequence, message);
        stream.ids.extend(id.map(|id| (id, (stream.last_sequence, self.now))));
        (stream.last_sequence, false)
    }

    pub(super) fn stored(&self, name: StreamName) -> u64 {
        self.streams.get(&name).map_or(0, |stream| stream.messages.len() as u64)
    }

    /// Returns the sequences that match the consumer's filters and were never delivered.
    fn undelivered<'a>(&'a self, consumer: &'a Consumer) -> impl Iterator<Item = u64> + 'a {
        let stream = self.streams.get(&consumer.spec.reference.stream).into_iter();
        stream
            .flat_map(|stream| stream.messages.range(consumer.cursor + 1..))
            .filter(|(_, message)| {
                consumer.spec.filters.iter().any(|f| f.matches(message.subject()))
            })
            .map(|(sequence, _)| *sequence)
    }

    /// Returns the number of unsettled messages, or `None` for a retired consumer.
    pub(super) fn pending(&self, index: usize) -> Option<u64> {
        let consumer = self.consumers.get(&index)?;
        Some((self.undelivered(consumer).count() + consumer.unacked.len()) as u64)
    }

    /// Returns each sequence and delivery count that the consumer may deliver next.
    pub(super) fn due(&self, index: usize) -> Vec<(u64, u32)> {
        let Some(consumer) = self.consumers.get(&index) else { return Vec::new() };
        let unacked = consumer.unacked.iter();
        let redeliveries =
            unacked.filter(|(_, entry)| !entry.in_flight && entry.deadline <= self.now);
        let has_capacity = consumer.unacked.len() < consumer.spec.config.max_ack_pending;
        let next = self.undelivered(consumer).next().filter(|_| has_capacity);
        let redeliveries = redeliveries.map(|(sequence, entry)| (*sequence, entry.deliveries + 1));
        redeliveries.chain(next.map(|sequence| (sequence, 1))).collect()
    }

    /// Validates and records a delivery.
    pub(super) fn deliver(&mut self, index: usize, delivery: &Delivery) -> CaseResult {
        let info = delivery.info();
        let due = self.due(index);
        let sequence = info.sequence.unwrap_or(0);
        let deliveries = info.delivery_count;
        let found = (sequence, deliveries);
        ensure!(
            due.contains(&found),
            "got sequence and delivery count {found:?}, expected one of {due:?}"
        );
        let Some(consumer) = self.consumers.get_mut(&index) else { return Ok(()) };
        let config = consumer.spec.config;
        ensure_eq!(
            (info.ack_wait, info.max_deliveries),
            (Some(config.ack_wait), config.max_deliver),
            "limits"
        );
        let stream = self.streams.entry(consumer.spec.reference.stream).or_default();
        let content = |message: &Message| (message.subject().clone(), payload_text(message));
        let expected = stream.messages.get(&sequence).map(content);
        ensure_eq!(Some(content(delivery.message())), expected, "message");
        consumer.cursor = consumer.cursor.max(sequence);
        let deadline = self.now + config.ack_wait;
        consumer.unacked.insert(sequence, Unacked { deliveries, in_flight: true, deadline });
        Ok(())
    }

    /// Restarts the ack wait of a delivery.
    pub(super) fn extend(&mut self, index: usize, sequence: u64) {
        if let Some(consumer) = self.consumers.get_mut(&index)
            && let Some(unacked) = consumer.unacked.get_mut(&sequence)
        {
            unacked.deadline = self.now + consumer.spec.config.ack_wait;
        }
    }

    pub(super) fn settle(&mut self, index: usize, sequence: u64, ack_kind: &AckKind) {
        let Some(Consumer { spec, unacked, .. }) = self.consumers.get_mut(&index) else { return };
        let Some(Unacked { deliveries, .. }) = unacked.remove(&sequence) else { return };
        let (reason, error) = match ack_kind {
            AckKind::Nak { delay }
                if spec.config.max_deliver.is_none_or(|max| deliveries < max) =>
            {
                let deadline = self.now + delay.unwrap_or_default();
                unacked.insert(sequence, Unacked { deliveries, in_flight: false, deadline });
                return;
            }
            AckKind::Nak { .. } => (Some(DeadLetterReason::MaxDeliver), None),
            AckKind::Terminate(reason) => (Some(reason.kind()), Some(reason)),
            AckKind::Ack => (None, None),
        };
        let messages = &mut self.streams.entry(spec.reference.stream).or_default().messages;
        // Only events are dead-lettered. The other stream is a work queue.
        if spec.reference.stream != StreamName::Events {
            messages.remove(&sequence);
        } else if let (Some(reason), Some(message)) = (reason, messages.get(&sequence)) {
            let consumer = spec.reference.consumer.as_str();
            let deliveries = Some(deliveries.into());
            self.dead_letters
                .push(describe_dead_letter(consumer, message, deliveries, reason, error));
        }
    }

    /// Returns whether the consumer existed.
    pub(super) fn retire(&mut self, index: usize) -> bool {
        self.consumers.remove(&index).is_some()
    }

    /// Returns the next time at which an ack wait or nak delay ends.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let unacked = self.consumers.values().flat_map(|consumer| consumer.unacked.values());
        unacked.map(|entry| entry.deadline).filter(|deadline| *deadline > self.now).min()
    }

    /// Sets the time. Returns the consumer and sequence of each delivery whose ack wait expired.
    pub(super) fn advance_to(&mut self, now: Duration) -> Vec<(usize, u64)> {
        self.now = now;
        let mut expired = Vec::new();
        for (index, consumer) in &self.consumers {
            let late = consumer
                .unacked
                .iter()
                .filter(|(_, entry)| entry.in_flight && entry.deadline <= now);
            expired.extend(late.map(|(sequence, _)| (*index, *sequence)));
        }
        for (index, sequence) in &expired {
            self.settle(*index, *sequence, &AckKind::Nak { delay: None });
        }
        expired
    }
}

pub(super) fn describe_dead_letter(
    consumer: &str,
    message: &Message,
    deliveries: Option<u64>,
    reason: DeadLetterReason,
    error: Option<&Reason>,
) -> String {
    let body = payload_text(message);
    let error = error.map_or("", Reason::as_str);
    format!("{consumer} {body:?} after {deliveries:?} deliveries, {reason} {error:?}")
}
