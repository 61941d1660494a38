//! Durable consumers of the reference broker: delivery, redelivery and dead letters.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::message::{HeaderValue, Headers, Message, PublishId, names};
use mesh_core::port::{AppendOptions, DeliveryInfo, Reason};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::topology::{
    ConsumerConfig, ConsumerRef, ConsumerSpec, DeliverFrom, MeshSubject, Retention, StreamName,
};

use super::state::State;

/// A durable consumer.
#[derive(Debug)]
pub struct Consumer {
    pub spec: ConsumerSpec,
    /// The highest sequence delivered so far.
    pub cursor: u64,
    /// The messages that were delivered at least once and are not settled, by sequence.
    pub unacked: BTreeMap<u64, Unacked>,
    pub paused: bool,
}

#[derive(Debug)]
pub struct Unacked {
    deliveries: u32,
    not_before: Duration,
    in_flight: Option<InFlight>,
}

/// The reader that holds a delivery, and the end of its ack wait.
#[derive(Debug, Clone, Copy)]
pub struct InFlight {
    pub token: u64,
    pub connection: u64,
    pub reader: u64,
    /// `false` if the reader refused the message instead of yielding it to the application.
    pub yielded: bool,
    expires: Duration,
}

/// A reader of a consumer.
#[derive(Debug, Clone, Copy)]
pub struct Reader {
    pub id: u64,
    pub connection: u64,
    pub prefetch: usize,
    /// The consumer configuration from the reader's options.
    pub config: ConsumerConfig,
}

/// A message that was assigned to a reader.
pub struct PendingDelivery {
    pub message: Message,
    pub info: DeliveryInfo,
    pub sequence: u64,
    pub token: u64,
}

impl Consumer {
    pub fn new(spec: ConsumerSpec, last: u64) -> Self {
        let cursor = match spec.deliver_from {
            DeliverFrom::New => last,
            DeliverFrom::After(sequence) => sequence,
            DeliverFrom::All | DeliverFrom::LastPerSubject => 0,
        };
        Self { spec, cursor, unacked: BTreeMap::new(), paused: false }
    }

    pub fn selects(&self, subject: &Subject) -> bool {
        self.spec.filters.iter().any(|filter| filter.matches(subject))
    }
}

impl State {
    /// Assigns the next message to this reader, if there is one.
    pub fn next_delivery(
        &mut self,
        consumer_ref: &ConsumerRef,
        reader: Reader,
    ) -> Option<PendingDelivery> {
        let token = self.allocate_id();
        let starts_at_newest = self.has_defect("starts at the newest message");
        let ignores_filters = self.has_defect("ignores consumer filters");
        let unbounded = self.has_defect("ignores the prefetch limit");
        let ignores_max_ack_pending = self.has_defect("reorders work queues");
        let delivers_twice = self.has_defect("delivers everything twice");
        let fixed_count = self.has_defect("never increments the delivery count");
        let expires_early = self.has_defect("expires the ack wait early");
        let never_expires = self.never_expires();
        let counts_wait = self.has_defect("counts time in the backlog as deliveries");
        let omits_ack_wait = self.has_defect("does not report the ack wait");
        let strips_replay_prefix = self.has_defect("strips the prefix of a replay");
        let replays_to_all = self.has_defect("delivers replays to every consumer");
        let keeps_replaced = self.has_defect("blocks on a replaced in-flight message");
        let blocks_on_delay = self.has_defect("blocks the consumer during a nak delay");
        let ignores_pause = self.has_defect("delivers while paused");
        let now = self.now;
        let wall = self.wall;
        let consumer = self.consumers.get_mut(consumer_ref)?;
        if consumer.paused && !ignores_pause {
            return None;
        }
        let store = self.streams.get(&consumer_ref.stream)?;
        let deliveries = consumer.unacked.values().filter_map(|unacked| unacked.in_flight);
        if deliveries.filter(|in_flight| in_flight.reader == reader.id).count() >= reader.prefetch
            && !unbounded
        {
            return None;
        }
        if blocks_on_delay && consumer.unacked.values().any(|unacked| unacked.not_before > now) {
            return None;
        }
        consumer
            .unacked
            .retain(|sequence, _| keeps_replaced || store.messages.contains_key(sequence));
        let mut due = consumer.unacked.iter();
        let due = due.find(|(_, unacked)| unacked.in_flight.is_none() && unacked.not_before <= now);
        let due = due.map(|(sequence, _)| *sequence);
        let has_capacity = consumer.unacked.len() < consumer.spec.config.max_ack_pending
            || ignores_max_ack_pending;
        let new = || {
            let mut later = store.messages.range(consumer.cursor + 1..);
            let matches = |message: &Message| {
                let replay = message.subject().as_str().starts_with("mesh.replay.");
                ignores_filters || replays_to_all && replay || consumer.selects(message.subject())
            };
            let next = later.find(|(_, stored)| matches(&stored.message));
            let next = if starts_at_newest { store.messages.last_key_value() } else { next };
            next.map(|(sequence, _)| *sequence).filter(|_| has_capacity)
        };
        let sequence = due.or_else(new)?;
        let advance_cursor = !delivers_twice || consumer.unacked.contains_key(&sequence);
        if sequence > consumer.cursor && advance_cursor {
            consumer.cursor = sequence;
        }
        let expires = if expires_early {
            now + consumer.spec.config.ack_wait / 4
        } else if never_expires {
            Duration::MAX
        } else {
            now + consumer.spec.config.ack_wait
        };
        let unacked = consumer.unacked.entry(sequence).or_insert(Unacked {
            deliveries: 0,
            not_before: now,
            in_flight: None,
        });
        unacked.deliveries += 1;
        if counts_wait && let Some(stored) = store.messages.get(&sequence) {
            let elapsed = wall.as_millis().abs_diff(stored.time.as_millis());
            let ack_wait = consumer.spec.config.ack_wait.as_millis();
            unacked.deliveries += u32::try_from(u128::from(elapsed) / ack_wait).unwrap();
        }
        unacked.in_flight = Some(InFlight {
            token,
            connection: reader.connection,
            reader: reader.id,
            yielded: true,
            expires,
        });
        let info = DeliveryInfo {
            delivery_count: if fixed_count { 1 } else { unacked.deliveries },
            max_deliveries: reader.config.max_deliver,
            ack_wait: (!omits_ack_wait && self.has_ack_wait).then_some(reader.config.ack_wait),
            sequence: Some(sequence),
            ordered: reader.config.ordered,
        };
        let mut message = store.messages.get(&sequence)?.message.clone();
        if strips_replay_prefix {
            message = without_prefix(message);
        }
        Some(PendingDelivery { message, info, sequence, token })
    }

    /// Returns the in-flight record with this token, unless the delivery was settled or has
    /// expired.
    pub fn in_flight_mut(
        &mut self,
        consumer_ref: &ConsumerRef,
        sequence: u64,
        token: u64,
    ) -> Option<&mut InFlight> {
        let unacked = self.consumers.get_mut(consumer_ref)?.unacked.get_mut(&sequence)?;
        unacked.in_flight.as_mut().filter(|in_flight| in_flight.token == token)
    }

    pub fn extend(&mut self, consumer_ref: &ConsumerRef, sequence: u64, token: u64) {
        let wait = self.consumers.get(consumer_ref).map(|consumer| consumer.spec.config.ack_wait);
        let expires = match self.never_expires() {
            true => Duration::MAX,
            false => self.now + wait.unwrap_or_default(),
        };
        if let Some(in_flight) = self.in_flight_mut(consumer_ref, sequence, token) {
            in_flight.expires = expires;
        }
    }

    fn never_expires(&self) -> bool {
        self.has_defect("never redelivers after the ack wait") || !self.has_ack_wait
    }

    /// Requeues a delivery, or dead-letters it after its last delivery.
    pub fn requeue(&mut self, consumer_ref: &ConsumerRef, sequence: u64, delay: Duration) {
        let unlimited = self.has_defect("ignores the delivery limit");
        let now = self.now;
        let Some(consumer) = self.consumers.get_mut(consumer_ref) else {
            return;
        };
        let max = consumer.spec.config.max_deliver.filter(|_| !unlimited);
        let Some(unacked) = consumer.unacked.get_mut(&sequence) else {
            return;
        };
        if max.is_some_and(|max| unacked.deliveries >= max) {
            self.dead_letter(consumer_ref, sequence, "max-deliver", None);
        } else {
            unacked.in_flight = None;
            unacked.not_before = now.saturating_add(delay);
        }
        self.wake_all();
    }

    /// Requeues the in-flight deliveries that match `predicate` and returns their number.
    pub fn release_all(&mut self, predicate: impl Fn(&InFlight) -> bool) -> u64 {
        let mut found = Vec::new();
        for (consumer_ref, consumer) in &self.consumers {
            for (sequence, unacked) in &consumer.unacked {
                if unacked.in_flight.as_ref().is_some_and(&predicate) {
                    found.push((consumer_ref.clone(), *sequence));
                }
            }
        }
        for (consumer_ref, sequence) in &found {
            self.requeue(consumer_ref, *sequence, Duration::ZERO);
        }
        found.len() as u64
    }

    /// Returns the number of deliveries in flight on a connection.
    pub fn in_flight_count(&self, connection: u64) -> u64 {
        let unacked = self.consumers.values().flat_map(|consumer| consumer.unacked.values());
        let own = unacked.filter(|unacked| {
            unacked.in_flight.is_some_and(|delivery| delivery.connection == connection)
        });
        own.count() as u64
    }

    /// Sets the time and requeues the deliveries whose ack wait has expired.
    pub fn expire(&mut self, now: Duration, wall: Timestamp) {
        (self.now, self.wall) = (now, wall);
        self.release_all(|in_flight| in_flight.expires <= now);
    }

    /// Returns the next time at which an ack wait or nak delay ends.
    pub fn next_due(&self) -> Option<Duration> {
        let unacked = self.consumers.values().flat_map(|consumer| consumer.unacked.values());
        let due = unacked.map(|unacked| {
            unacked.in_flight.map_or(unacked.not_before, |in_flight| in_flight.expires)
        });
        due.filter(|due| *due > self.now).min()
    }

    /// Removes an acknowledged delivery, and also its message if the stream is a work queue.
    pub fn remove_acked(&mut self, consumer_ref: &ConsumerRef, sequence: u64) {
        let keeps_work = self.has_defect("keeps acked work queue messages");
        let for_all = self.has_defect("deletes a message on any consumer's ack");
        if let Some(consumer) = self.consumers.get_mut(consumer_ref) {
            consumer.unacked.remove(&sequence);
        }
        if let Some(store) = self.streams.get_mut(&consumer_ref.stream) {
            let work = store.spec.retention == Retention::WorkQueue;
            if work && !keeps_work || for_all {
                store.messages.remove(&sequence);
            }
        }
        self.wake_all();
    }

    /// Ends redelivery, and writes a dead letter if the broker supports them.
    pub fn dead_letter(
        &mut self,
        consumer_ref: &ConsumerRef,
        sequence: u64,
        reason: &'static str,
        error: Option<&Reason>,
    ) {
        let store = self.streams.get(&consumer_ref.stream);
        let stored = store.and_then(|store| store.messages.get(&sequence));
        let original = stored.map(|stored| stored.message.clone());
        let consumer = self.consumers.get_mut(consumer_ref);
        let unacked = consumer.and_then(|consumer| consumer.unacked.remove(&sequence));
        let Some((original, unacked)) = original.zip(unacked) else {
            return;
        };
        if !self.dead_letters
            || consumer_ref.stream != StreamName::Events
            || self.has_defect("writes no dead letters")
        {
            return;
        }
        let subject = match self.has_defect("records the replay subject in dead letters") {
            true => original.subject().clone(),
            false => without_prefix(original.clone()).subject().clone(),
        };
        let mut headers = Headers::default();
        let wall = jiff::Timestamp::from_millisecond(self.wall.as_millis()).unwrap();
        let metadata = [
            (names::DEAD_SUBJECT, subject.to_string()),
            (names::DEAD_CONSUMER, consumer_ref.consumer.to_string()),
            (names::DEAD_SEQUENCE, sequence.to_string()),
            (names::DEAD_DELIVERIES, unacked.deliveries.to_string()),
            (names::DEAD_REASON, reason.to_owned()),
            (names::DEAD_TIME, wall.to_string()),
        ];
        if !self.has_defect("drops headers from dead letters") {
            headers = original.headers().clone();
        }
        if !self.has_defect("keeps forged dead-letter headers") {
            headers.retain(|name, _| {
                let name = name.to_ascii_lowercase();
                !name.starts_with("x-dead-") && !name.starts_with("nats-")
            });
        }
        for (name, value) in metadata {
            headers.set(name, HeaderValue::new(value).unwrap());
        }
        if let Some(error) = error.filter(|_| !self.has_defect("omits the error from dead letters"))
        {
            headers.set(names::DEAD_ERROR, HeaderValue::new(error.to_string()).unwrap());
        }
        if let Some(attempts) = error.and_then(Reason::attempts)
            && !self.has_defect("omits the attempts from dead letters")
        {
            headers.set(names::DEAD_ATTEMPTS, u64::from(attempts).into());
        }
        let subject = Subject::new("mesh.events.dead").unwrap();
        let letter = Message::new(subject, original.payload().clone()).with_headers(headers);
        let copies = if self.has_defect("writes dead letters twice") { 2 } else { 1 };
        for _ in 0..copies {
            let deduplicate = self.has_defect("deduplicates dead letters across consumers");
            let id = deduplicate.then(|| PublishId::new(format!("dead.{sequence}")).unwrap());
            let options = AppendOptions { id, ..AppendOptions::default() };
            self.append(letter.clone(), &options).unwrap();
        }
    }
}

/// Replaces a replay subject with the subject of the original event.
fn without_prefix(message: Message) -> Message {
    let Ok(MeshSubject::Replay { module, event, .. }) = MeshSubject::parse(message.subject())
    else {
        return message;
    };
    let mut parts = message.into_parts();
    parts.subject = MeshSubject::Event { module, event }.to_subject().unwrap();
    parts.into()
}
