//! The shared state of the reference broker, and the routing of core messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Waker;
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::permissions::{Permissions, Rules};
use mesh_core::port::{QueueGroup, ReceiveError};
use mesh_core::subject::{Filter, Subject};
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, StreamName};

use super::consumer::Consumer;
use super::store::Store;
use super::streams::PendingAck;

/// The state of the broker.
#[derive(Debug)]
pub struct State {
    defect: Option<&'static str>,
    pub now: Duration,
    pub wall: Timestamp,
    pub dead_letters: bool,
    pub has_ack_wait: bool,
    /// An acknowledgement that a defective transport has accepted but not sent.
    pub pending_ack: Option<PendingAck>,
    next_id: u64,
    pub subscriptions: Vec<Subscriber>,
    pub streams: BTreeMap<StreamName, Store>,
    pub consumers: BTreeMap<ConsumerRef, Consumer>,
    /// The consumer of each reader.
    pub readers: BTreeMap<u64, ConsumerRef>,
    pub principals: BTreeMap<u64, Principal>,
    /// The permissions of each connection.
    pub permissions: BTreeMap<u64, Permissions>,
    pub closed: BTreeSet<u64>,
    /// The tasks that are waiting for any state change.
    pub wakers: Vec<Waker>,
    /// The number of published messages. It selects queue group members in rotation.
    published: usize,
}

/// A core subscription.
#[derive(Debug)]
pub struct Subscriber {
    pub id: u64,
    pub connection: u64,
    pub filter: Filter,
    pub group: Option<QueueGroup>,
    pub buffer: usize,
    pub queue: VecDeque<Queued>,
    /// The subscribe permissions, which may exclude subjects within the filter.
    pub rules: Rules,
    /// The number of messages that the subscription misses because a defect delays its start.
    pub messages_to_miss: usize,
    pub is_responder: bool,
    pub ended: bool,
    /// Whether its permission was revoked and the error has not been reported yet.
    pub denied: bool,
}

#[derive(Debug)]
pub enum Queued {
    /// A message, its publisher's connection ID and its arrival time.
    Message(Message, u64, Duration),
    Lost(u64),
    /// An error for the subscriber.
    Error(ReceiveError),
}

impl Subscriber {
    fn is_full(&self) -> bool {
        let messages = self.queue.iter();
        let messages = messages.filter(|queued| matches!(queued, Queued::Message(..)));
        messages.count() >= self.buffer
    }
}

impl State {
    pub fn new(defect: Option<&'static str>) -> Self {
        Self {
            defect,
            now: Duration::ZERO,
            wall: Timestamp::from_millis(0),
            dead_letters: false,
            has_ack_wait: false,
            pending_ack: None,
            next_id: 0,
            subscriptions: Vec::new(),
            streams: BTreeMap::new(),
            consumers: BTreeMap::new(),
            readers: BTreeMap::new(),
            principals: BTreeMap::new(),
            permissions: BTreeMap::new(),
            closed: BTreeSet::new(),
            wakers: Vec::new(),
            published: 0,
        }
    }

    pub fn has_defect(&self, defect: &str) -> bool {
        self.defect == Some(defect)
    }

    pub fn allocate_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Wakes all waiting tasks.
    pub fn wake_all(&mut self) {
        for waker in self.wakers.drain(..) {
            waker.wake();
        }
    }

    /// Queues an error for the responder of `subject` on this connection.
    pub fn report_to_responder(&mut self, connection: u64, subject: &Subject, error: ReceiveError) {
        let serves = |other: &&mut Subscriber| {
            other.connection == connection && other.filter.matches(subject)
        };
        if let Some(subscriber) = self.subscriptions.iter_mut().find(serves) {
            subscriber.queue.push_back(Queued::Error(error));
        }
        self.wake_all();
    }

    fn matches(&self, subscriber: &Subscriber, subject: &Subject) -> bool {
        let filter = &subscriber.filter;
        let text = filter.as_str();
        if self.has_defect("matches subjects by prefix") {
            return subject.as_str().starts_with(text);
        }
        if self.has_defect("matches several tokens with a star")
            && let Some((before, after)) = text.split_once('*')
        {
            return subject.as_str().starts_with(before) && subject.as_str().ends_with(after);
        }
        if self.has_defect("matches zero tokens with a tail wildcard")
            && text == format!("{subject}.>")
        {
            return true;
        }
        filter.matches(subject) && !subscriber.rules.denies(subject)
    }

    /// Delivers a message to the matching subscribers and returns their number.
    pub fn deliver(&mut self, message: &Message, publisher: u64) -> usize {
        self.published += 1;
        if self.has_defect("drops every third message") && self.published.is_multiple_of(3) {
            return 1;
        }
        let subject = message.subject();
        let matching: Vec<usize> = (0..self.subscriptions.len())
            .filter(|index| {
                let subscriber = &self.subscriptions[*index];
                let own = subscriber.connection == publisher;
                let suppress_echo =
                    own && self.has_defect("does not echo to the publishing connection");
                let ended = subscriber.ended
                    && !self.has_defect("keeps subscriptions of closed connections");
                !ended && !suppress_echo && self.matches(subscriber, subject)
            })
            .collect();
        let mut receivers = Vec::new();
        let mut groups: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for index in matching {
            let subscriber = &self.subscriptions[index];
            let ignores_group = self.has_defect("delivers to every group member")
                || subscriber.is_responder
                    && self.has_defect("delivers requests to every group member");
            match &subscriber.group {
                Some(_) if ignores_group => receivers.push(index),
                None => receivers.push(index),
                Some(_) if self.has_defect("merges all queue groups") => {
                    groups.entry(String::new()).or_default().push(index);
                }
                Some(group) => groups.entry(group.to_string()).or_default().push(index),
            }
        }
        receivers.extend(groups.values().map(|members| members[self.published % members.len()]));
        let full = |index: &usize| self.subscriptions[*index].is_full();
        if self.has_defect("lets a slow subscriber block others") && receivers.iter().any(full) {
            return receivers.len();
        }
        for index in &receivers {
            self.push(*index, message, publisher);
        }
        self.wake_all();
        receivers.len()
    }

    fn push(&mut self, index: usize, message: &Message, publisher: u64) {
        let silent = self.has_defect("does not report lag");
        let oldest = self.has_defect("drops the oldest buffered message");
        let now = self.now;
        let subscriber = &mut self.subscriptions[index];
        if subscriber.messages_to_miss > 0 {
            subscriber.messages_to_miss -= 1;
        } else if !subscriber.is_full() {
            let queued = Queued::Message(message.clone(), publisher, now);
            subscriber.queue.push_back(queued);
        } else if oldest {
            subscriber.queue.pop_front();
            let queued = Queued::Message(message.clone(), publisher, now);
            subscriber.queue.push_back(queued);
        } else if let Some(Queued::Lost(lost)) = subscriber.queue.back_mut() {
            *lost += 1;
        } else if !silent {
            subscriber.queue.push_back(Queued::Lost(1));
        }
    }

    pub fn unsubscribe(&mut self, id: u64) {
        if !self.has_defect("keeps dropped subscriptions") {
            self.subscriptions.retain(|subscriber| subscriber.id != id);
        }
    }
}
