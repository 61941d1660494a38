//! The state machine of a durable consumer: delivery, acknowledgement and redelivery.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::task::Waker;
use std::time::Duration;

use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::message::Message;
use mesh_core::port::{
    AckKind, Backlog, ConsumeOptions, ConsumerState, DeliveryInfo, Reason, SubscriberState,
    TransportError,
};
use mesh_core::subject::Subject;
use mesh_core::topology::{ConsumerRef, ConsumerSpec, DeliverFrom, StreamName};

use super::log::Log;

/// The minimum delay before storing a dead letter is retried, since `ack_wait` can be zero.
const MIN_DEAD_LETTER_RETRY: Duration = Duration::from_secs(1);

/// Work that results from a change to a stream and must be done after its lock is released.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    pub(crate) wakers: Vec<Waker>,
    /// When to call [`Consumer::process_deadlines`].
    pub(crate) deadlines: Vec<(Duration, ConsumerRef)>,
    pub(crate) terminated: Vec<Terminated>,
}

/// An event that must be stored as a dead letter.
#[derive(Debug)]
pub(crate) struct Terminated {
    pub(crate) consumer: ConsumerRef,
    pub(crate) instance: u64,
    pub(crate) sequence: u64,
    pub(crate) deliveries: u32,
    /// `None` if the stream no longer has the message.
    pub(crate) message: Option<Message>,
    pub(crate) reason: DeadLetterReason,
    pub(crate) error: Option<Reason>,
}

/// The part of a reader that is shared with its connection.
#[derive(Debug)]
pub(crate) struct ReaderHandle {
    pub(crate) id: u64,
    pub(crate) consumer: ConsumerRef,
    /// Whether the consumer allowed several readers when this one joined.
    pub(crate) shared: bool,
    /// Set when the reader ends: to an error, or to `None` if its owner closed it.
    pub(crate) end: OnceLock<Option<TransportError>>,
}

impl ReaderHandle {
    pub(crate) fn new(id: u64, consumer: ConsumerRef, shared: bool) -> Self {
        Self { id, consumer, shared, end: OnceLock::new() }
    }
}

/// Identifies one delivery.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeliveryTag {
    instance: u64,
    sequence: u64,
    delivery_count: u32,
}

/// The result of [`Consumer::next`].
#[derive(Debug)]
pub(crate) enum Next {
    Message(Message, DeliveryInfo, DeliveryTag),
    /// Nothing can be delivered now. The reader will be woken when it should poll again.
    Pending,
}

#[derive(Debug)]
pub(crate) struct Consumer {
    pub(crate) spec: ConsumerSpec,
    pub(crate) paused: bool,
    /// Distinguishes this consumer from earlier ones of the same name.
    instance: u64,
    /// The next sequence number to consider.
    cursor: u64,
    /// Messages from before the consumer was created that it has yet to deliver.
    backlog: BTreeSet<u64>,
    unacked: BTreeMap<u64, Unacked>,
    /// The unacknowledged messages that can be redelivered now.
    ready: BTreeSet<u64>,
    /// The number of deliveries so far.
    deliveries: u64,
    readers: BTreeMap<u64, Reader>,
    last_reader: Option<u64>,
    /// The earliest deadline that is registered with the timer.
    scheduled: Option<Duration>,
}

#[derive(Debug)]
struct Reader {
    prefetch: usize,
    in_flight: usize,
    waker: Option<Waker>,
    /// Whether the last poll returned nothing.
    waiting: bool,
    /// Whether the reader has yielded to other readers since its last delivery.
    yielded: bool,
    /// Whether the reader's client is reconnecting.
    suspended: bool,
}

/// A message that was delivered and is not settled.
#[derive(Debug, Default)]
struct Unacked {
    deliveries: u32,
    state: State,
    /// The end of the ack wait, nak delay or dead-letter retry delay.
    deadline: Option<Duration>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Ready,
    Delivered {
        reader: u64,
    },
    Delayed,
    /// The dead letter has not been stored yet.
    Terminated {
        reason: DeadLetterReason,
        error: Option<Reason>,
    },
}

impl Unacked {
    /// Returns whether `tag` identifies the current delivery.
    fn is_current(&self, tag: DeliveryTag) -> bool {
        matches!(self.state, State::Delivered { .. }) && self.deliveries == tag.delivery_count
    }
}

impl Consumer {
    pub(super) fn new(spec: ConsumerSpec, instance: u64, log: &Log) -> Self {
        let (cursor, backlog) = match spec.deliver_from {
            DeliverFrom::All => (0, BTreeSet::new()),
            DeliverFrom::New => (log.last() + 1, BTreeSet::new()),
            DeliverFrom::After(sequence) => (sequence.saturating_add(1), BTreeSet::new()),
            DeliverFrom::LastPerSubject => (log.last() + 1, log.last_per_subject()),
        };
        Self {
            spec,
            paused: false,
            instance,
            cursor,
            backlog,
            unacked: BTreeMap::new(),
            ready: BTreeSet::new(),
            deliveries: 0,
            readers: BTreeMap::new(),
            last_reader: None,
            scheduled: None,
        }
    }

    pub(super) fn matches(&self, subject: &Subject) -> bool {
        self.spec.filters.iter().any(|filter| filter.matches(subject))
    }

    /// Returns the sequence number before the first message that the consumer may still need.
    pub(crate) fn ack_floor(&self) -> u64 {
        let oldest = self.unacked.keys().next().into_iter().chain(self.backlog.first());
        oldest.copied().fold(self.cursor, u64::min).saturating_sub(1)
    }

    pub(crate) fn last_delivered(&self) -> u64 {
        self.cursor.saturating_sub(1)
    }

    pub(crate) fn state(&self, log: &Log) -> ConsumerState {
        let backlog = self.backlog.iter().filter_map(|sequence| log.get(*sequence));
        let undelivered = backlog.chain(log.iter_from(self.cursor).map(|(_, message)| message));
        let redelivered = self.unacked.values().filter(|unacked| unacked.deliveries > 1);
        ConsumerState {
            paused: self.paused,
            pending: undelivered.filter(|message| self.matches(message.subject())).count() as u64,
            in_flight: Some(self.unacked.len() as u64),
            redelivered: Some(redelivered.count() as u64),
            deliveries: Some(self.deliveries),
            has_subscriber: Some(
                !self.paused && self.readers.values().any(|reader| !reader.suspended),
            ),
        }
    }

    /// Returns the number of unsettled messages that readers hold.
    pub(crate) fn delivered(&self) -> u64 {
        self.select(|unacked| matches!(unacked.state, State::Delivered { .. })).len() as u64
    }

    /// Returns the backlog of the connection that has these readers.
    pub(crate) fn backlog_of(&self, readers: &[u64], log: &Log) -> Backlog {
        let held = self.select(|unacked| {
            matches!(&unacked.state, State::Delivered { reader } if readers.contains(reader))
        });
        Backlog { caught_up: self.state(log).backlog() == held.len() as u64, unsettled: held.len() }
    }

    pub(crate) fn wake(&mut self, effects: &mut Effects) {
        effects.wakers.extend(self.readers.values_mut().filter_map(|reader| reader.waker.take()));
    }

    /// Adds a reader. Returns `false` if the consumer is exclusive and already has one.
    pub(crate) fn add_reader(&mut self, id: u64, options: &ConsumeOptions) -> bool {
        if !self.spec.config.shared && !self.readers.is_empty() {
            return false;
        }
        let reader = Reader {
            prefetch: options.prefetch.get(),
            in_flight: 0,
            waker: None,
            waiting: false,
            yielded: false,
            suspended: false,
        };
        self.readers.insert(id, reader);
        true
    }

    /// Removes a reader and returns the number of requeued messages.
    ///
    /// Unless `requeue_all` is set, the deliveries that the application holds can still be settled.
    pub(crate) fn remove_reader(
        &mut self,
        id: u64,
        requeue_all: bool,
        log: &mut Log,
        effects: &mut Effects,
    ) -> u64 {
        if let Some(reader) = self.readers.remove(&id) {
            effects.wakers.extend(reader.waker);
            self.wake(effects);
        }
        if requeue_all { self.requeue_deliveries(id, log, effects) } else { 0 }
    }

    /// Requeues a reader's deliveries, and sends it no more until it is resumed.
    pub(crate) fn suspend_reader(&mut self, id: u64, log: &mut Log, effects: &mut Effects) {
        if let Some(reader) = self.readers.get_mut(&id) {
            (reader.suspended, reader.in_flight) = (true, 0);
        }
        self.requeue_deliveries(id, log, effects);
        self.wake(effects);
    }

    pub(crate) fn resume_reader(&mut self, id: u64, effects: &mut Effects) {
        self.readers.entry(id).and_modify(|reader| reader.suspended = false);
        self.wake(effects);
    }

    fn requeue_deliveries(&mut self, id: u64, log: &mut Log, effects: &mut Effects) -> u64 {
        let sequences = self.select(|unacked| match unacked.state {
            State::Delivered { reader } => reader == id,
            _ => false,
        });
        for sequence in &sequences {
            self.requeue(*sequence, None, log, effects);
        }
        sequences.len() as u64
    }

    pub(crate) fn has_unacked(&self, id: u64) -> bool {
        let mut states = self.unacked.values().map(|unacked| &unacked.state);
        states.any(|state| matches!(state, State::Delivered { reader } if *reader == id))
    }

    /// Returns whether a reader of an ordered consumer must wait. The reader that was served last
    /// stays active until it has left and all of its messages are settled or requeued.
    fn is_standby(&self, id: u64) -> bool {
        let other = self.last_reader.filter(|last| self.spec.config.ordered && *last != id);
        other.is_some_and(|other| {
            let mut states = self.unacked.values().map(|unacked| &unacked.state);
            self.readers.get(&other).is_some_and(|reader| !reader.suspended)
                || states.any(|state| matches!(state, State::Delivered { .. } | State::Delayed))
        })
    }

    pub(crate) fn subscriber_state(&self, id: u64) -> Option<SubscriberState> {
        let reader = self.readers.get(&id)?;
        Some(SubscriberState {
            ordered: self.spec.config.ordered,
            standby: self.is_standby(id),
            full: self.unacked.len() >= self.spec.config.max_ack_pending
                || reader.in_flight >= reader.prefetch,
            filters: Some(self.spec.filters.clone()),
            error: None,
        })
    }

    /// Returns the next delivery for a reader, or `None` if the reader was removed.
    pub(crate) fn next(
        &mut self,
        id: u64,
        log: &mut Log,
        now: Duration,
        waker: &Waker,
        effects: &mut Effects,
    ) -> Option<Next> {
        if self.scheduled.is_some_and(|deadline| deadline <= now) {
            self.process_deadlines(log, now, effects);
        }
        let others_waiting = self.readers.iter().any(|(other, reader)| {
            *other != id && reader.waiting && reader.in_flight < reader.prefetch
        });
        let is_standby = self.is_standby(id);
        let reader = self.readers.get_mut(&id)?;
        reader.waker = None;
        if others_waiting && self.last_reader == Some(id) && !reader.yielded {
            // For fairness, the reader that was served last yields once.
            reader.yielded = true;
            reader.waiting = true;
            effects.wakers.push(waker.clone());
            return Some(Next::Pending);
        }
        let is_ready =
            !self.paused && !is_standby && !reader.suspended && reader.in_flight < reader.prefetch;
        let next = if is_ready { self.take(log, effects) } else { None };
        let reader = self.readers.get_mut(&id)?;
        reader.waiting = next.is_none();
        let Some((sequence, message)) = next else {
            reader.waker = Some(waker.clone());
            return Some(Next::Pending);
        };
        reader.yielded = false;
        reader.in_flight += 1;
        self.last_reader = Some(id);
        self.deliveries += 1;
        let unacked = self.unacked.entry(sequence).or_default();
        unacked.deliveries += 1;
        let delivery_count = unacked.deliveries;
        let config = self.spec.config;
        let deadline = now.saturating_add(config.ack_wait);
        self.set(sequence, State::Delivered { reader: id }, Some(deadline), effects);
        let info = DeliveryInfo {
            delivery_count,
            max_deliveries: config.max_deliver,
            ack_wait: Some(config.ack_wait),
            sequence: Some(sequence),
            ordered: config.ordered,
        };
        let tag = DeliveryTag { instance: self.instance, sequence, delivery_count };
        Some(Next::Message(message, info, tag))
    }

    /// Takes the oldest redelivery, or else a new message if `max_ack_pending` allows it.
    fn take(&mut self, log: &mut Log, effects: &mut Effects) -> Option<(u64, Message)> {
        while let Some(sequence) = self.ready.pop_first() {
            if let Some(message) = log.get(sequence) {
                return Some((sequence, message.clone()));
            }
            self.message_removed(sequence, log, effects);
        }
        if self.unacked.len() >= self.spec.config.max_ack_pending {
            return None;
        }
        while let Some(sequence) = self.backlog.pop_first() {
            if let Some(message) =
                log.get(sequence).filter(|message| self.matches(message.subject()))
            {
                return Some((sequence, message.clone()));
            }
        }
        let next = log.iter_from(self.cursor).find(|(_, message)| self.matches(message.subject()));
        self.cursor = self.cursor.max(next.map_or(log.last(), |(sequence, _)| sequence) + 1);
        next.map(|(sequence, message)| (sequence, message.clone()))
    }

    /// Settles a delivery.
    ///
    /// After the ack wait, an ack or terminate still applies unless the message is already settled.
    /// A late nak has no effect.
    pub(crate) fn settle(
        &mut self,
        reader: u64,
        tag: DeliveryTag,
        kind: AckKind,
        log: &mut Log,
        now: Duration,
        effects: &mut Effects,
    ) {
        if let Some(unacked) = self.unacked.get(&tag.sequence)
            && tag.instance == self.instance
            && !matches!(unacked.state, State::Terminated { .. })
        {
            match kind {
                AckKind::Ack => {
                    self.remove(tag.sequence, effects);
                    log.settle(tag.sequence);
                }
                AckKind::Terminate(reason) => {
                    self.terminate(tag.sequence, reason.kind(), Some(reason), log, effects);
                }
                AckKind::Nak { delay } if unacked.is_current(tag) => {
                    let delay = delay.filter(|delay| !delay.is_zero());
                    let not_before = delay.map(|delay| now.saturating_add(delay));
                    self.requeue(tag.sequence, not_before, log, effects);
                }
                AckKind::Nak { .. } => {}
            }
        }
        if let Some(reader) = self.readers.get_mut(&reader) {
            reader.in_flight = reader.in_flight.saturating_sub(1);
            effects.wakers.extend(reader.waker.take());
        }
    }

    /// Restarts the ack wait of a delivery.
    pub(crate) fn progress(&mut self, tag: DeliveryTag, now: Duration) {
        if let Some(unacked) = self.unacked.get_mut(&tag.sequence)
            && tag.instance == self.instance
            && unacked.is_current(tag)
        {
            unacked.deadline = Some(now.saturating_add(self.spec.config.ack_wait));
        }
    }

    /// Handles the deadlines that have passed and schedules the next one.
    pub(crate) fn process_deadlines(
        &mut self,
        log: &mut Log,
        now: Duration,
        effects: &mut Effects,
    ) {
        self.scheduled = None;
        for sequence in self.select(|unacked| unacked.deadline.is_some_and(|due| due <= now)) {
            match self.unacked.get(&sequence).map(|unacked| &unacked.state) {
                Some(State::Delayed) => self.set(sequence, State::Ready, None, effects),
                Some(State::Terminated { reason, error }) => {
                    self.terminate(sequence, *reason, error.clone(), log, effects);
                }
                _ => self.requeue(sequence, None, log, effects),
            }
        }
        if let Some(next) = self.unacked.values().filter_map(|unacked| unacked.deadline).min() {
            self.schedule(next, effects);
        }
    }

    /// Stops waiting for the acknowledgement of a message that the stream has removed.
    pub(super) fn message_removed(&mut self, sequence: u64, log: &mut Log, effects: &mut Effects) {
        if self.unacked.contains_key(&sequence) {
            self.terminate(sequence, DeadLetterReason::AgedOut, None, log, effects);
        }
    }

    /// Completes a [`Terminated`] event if its dead letter was `stored`, or else schedules a retry.
    pub(crate) fn dead_lettered(
        &mut self,
        (instance, sequence): (u64, u64),
        stored: bool,
        log: &mut Log,
        now: Duration,
        effects: &mut Effects,
    ) {
        if instance != self.instance {
            return;
        }
        if stored {
            self.remove(sequence, effects);
            log.settle(sequence);
        } else if let Some(unacked) = self.unacked.get_mut(&sequence) {
            let retry = now.saturating_add(self.spec.config.ack_wait.max(MIN_DEAD_LETTER_RETRY));
            unacked.deadline = Some(retry);
            self.schedule(retry, effects);
        }
    }

    /// Makes a message available for redelivery, or terminates it after its last delivery.
    fn requeue(
        &mut self,
        sequence: u64,
        not_before: Option<Duration>,
        log: &mut Log,
        effects: &mut Effects,
    ) {
        let Some(unacked) = self.unacked.get(&sequence) else { return };
        if self.spec.config.max_deliver.is_some_and(|max| unacked.deliveries >= max) {
            return self.terminate(sequence, DeadLetterReason::MaxDeliver, None, log, effects);
        }
        let state = if not_before.is_some() { State::Delayed } else { State::Ready };
        self.set(sequence, state, not_before, effects);
    }

    /// Ends redelivery of a message. Only events become dead letters (protocol §2).
    fn terminate(
        &mut self,
        sequence: u64,
        reason: DeadLetterReason,
        error: Option<Reason>,
        log: &mut Log,
        effects: &mut Effects,
    ) {
        if self.spec.reference.stream != StreamName::Events {
            self.remove(sequence, effects);
            // A work queue retains a message that has reached its delivery limit.
            if reason != DeadLetterReason::MaxDeliver {
                log.settle(sequence);
            }
        } else if let Some(unacked) = self.unacked.get(&sequence) {
            let message = log.get(sequence).cloned();
            effects.terminated.push(Terminated {
                consumer: self.spec.reference.clone(),
                instance: self.instance,
                sequence,
                deliveries: unacked.deliveries,
                reason: if message.is_some() { reason } else { DeadLetterReason::AgedOut },
                message,
                error: error.clone(),
            });
            self.set(sequence, State::Terminated { reason, error }, None, effects);
        }
    }

    /// Changes the state of an unacknowledged message.
    fn set(
        &mut self,
        sequence: u64,
        state: State,
        deadline: Option<Duration>,
        effects: &mut Effects,
    ) {
        let Some(unacked) = self.unacked.get_mut(&sequence) else { return };
        (unacked.state, unacked.deadline) = (state, deadline);
        if matches!(unacked.state, State::Ready) {
            self.ready.insert(sequence);
            self.wake(effects);
        } else {
            self.ready.remove(&sequence);
        }
        if let Some(deadline) = deadline {
            self.schedule(deadline, effects);
        }
    }

    pub(crate) fn remove(&mut self, sequence: u64, effects: &mut Effects) {
        if self.spec.config.ordered || self.unacked.len() >= self.spec.config.max_ack_pending {
            self.wake(effects);
        }
        self.unacked.remove(&sequence);
        self.ready.remove(&sequence);
    }

    fn schedule(&mut self, deadline: Duration, effects: &mut Effects) {
        if self.scheduled.is_none_or(|scheduled| deadline < scheduled) {
            self.scheduled = Some(deadline);
            effects.deadlines.push((deadline, self.spec.reference.clone()));
        }
    }

    fn select(&self, predicate: impl Fn(&Unacked) -> bool) -> Vec<u64> {
        let selected = self.unacked.iter().filter(|(_, unacked)| predicate(unacked));
        selected.map(|(sequence, _)| *sequence).collect()
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::subject::Filter;
    use mesh_core::topology::ConsumerConfig;

    use super::*;

    #[test]
    fn dead_letter_of_retired_consumer_does_not_affect_its_successor() {
        let spec = ConsumerSpec {
            reference: ConsumerRef::new(StreamName::Events, "n1_audit".parse().unwrap()),
            filters: vec![Filter::new("mesh.events.mail.>").unwrap()],
            config: ConsumerConfig::for_stream(StreamName::Events),
            deliver_from: DeliverFrom::All,
            legacy: false,
        };
        let mut log = Log::default();
        let now = Duration::ZERO;
        let effects = &mut Effects::default();
        let event = Message::new(Subject::new("mesh.events.mail.sent").unwrap(), "a");
        let sequence = log.push(event, mesh_core::time::Timestamp::from_millis(0), now);
        let mut successor = Consumer::new(spec, 2, &log);
        successor.add_reader(1, &ConsumeOptions::default());
        successor.next(1, &mut log, now, Waker::noop(), effects);
        for (instance, stored, in_flight) in [(1, true, 1), (1, false, 1), (2, true, 0)] {
            successor.dead_lettered((instance, sequence), stored, &mut log, now, effects);
            assert_eq!(successor.state(&log).in_flight, Some(in_flight));
        }
    }
}
