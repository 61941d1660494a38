//! Operations on streams and durable consumers, and the session that performs them.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::identity::Principal;
use mesh_core::message::{Message, PublishId};
use mesh_core::port::{
    AckKind, AppendAck, AppendOptions, Capability, Connection, ConsumeOptions, Deliveries,
    Delivery, ErrorKind, Position, Reason, ReceiveError, Subscription,
};
use mesh_core::subject::Subject;
use mesh_core::topology::{ConsumerConfig, ConsumerSpec, StreamName, Topology};
use mesh_testkit::clock::run_ready_tasks;
use mesh_testkit::fixtures::{
    consumer, consumer_spec, controller, header, host, module, permissions, subject, with_stream,
};
use tokio::time::Instant;

use super::driver::{
    Output, Session, Snapshot, describe, describe_message, describe_receive_error, drain, pick,
    status,
};
use super::oracle::{DEDUP_WINDOW, Model, describe_dead_letter};
use crate::adapter::context::{
    CaseResult, Context, Failure, Fixture, ensure, ensure_eq, payload_text,
};

/// An operation on streams and durable consumers.
///
/// `consumer` is an index into the consumers, and `held` is an index into the unsettled deliveries.
/// Both wrap around if they are out of range. If there is nothing to select, the operation does
/// nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Operation {
    /// Appends a message, optionally with a publish ID and an expected last sequence. A `restricted`
    /// publisher may only append to [`Target::Sold`].
    Append { to: Target, id: Option<u8>, last: Option<ExpectedLast>, restricted: bool },
    /// Appends a message that is one byte too large.
    AppendOversized,
    /// Appends a message with a header that is reserved for the broker.
    AppendForged,
    /// Publishes without a confirmation to a subject that a stream captures.
    Publish { to: Target },
    /// Reads a stored message by sequence, or the last one on the subject.
    Read { from: Target, sequence: Option<u8> },
    /// Adds a reader on a new connection.
    Attach { consumer: u8 },
    /// Tries to read a consumer without permission.
    AttachForeign { consumer: u8 },
    /// Drops a reader. Its deliveries are dropped too, unless `keep` is set.
    Detach { consumer: u8, keep: bool },
    /// Closes a reader's connection while it holds deliveries.
    Close { consumer: u8 },
    /// Acknowledges a delivery.
    Ack { held: u8 },
    /// Naks a delivery. When testing against the model, `delay` is in seconds. When comparing two
    /// brokers, every delay is replaced with 300 ms.
    Nak { held: u8, delay: Option<u8> },
    /// Terminates a delivery.
    Terminate { held: u8, reason: DeadLetterReason },
    /// Extends the ack wait of a delivery.
    Progress { held: u8 },
    /// Drops a delivery without settling it.
    Drop { held: u8 },
    /// Waits until every message that was nacked with a delay is redelivered. Only applies when
    /// comparing two brokers.
    Wait,
    /// Lets the ack wait of all deliveries expire. Only applies when comparing two brokers. A run
    /// that contains this operation uses an ack wait of two seconds and never detaches or closes a
    /// reader.
    Expire,
    /// Advances time. Only applies when testing against the model.
    Advance { seconds: u8 },
    /// Deletes a consumer.
    Retire { consumer: u8 },
    /// Asserts the topology again, which recreates retired consumers.
    Assert,
}

/// The subject of a message, which determines its stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// An event with two consumers.
    Sold,
    /// An event with one consumer.
    Left,
    /// An event replayed to one consumer.
    Replay,
    /// A node report, on a work queue.
    Report,
    /// A node declaration, of which only the newest is stored.
    Declare,
    /// A subject that no stream captures.
    Unbound,
}

impl Target {
    fn route(self) -> (Subject, Option<StreamName>) {
        let (text, stream) = match self {
            Self::Sold => ("mesh.events.shop.sold", Some(StreamName::Events)),
            Self::Left => ("mesh.events.shop.left", Some(StreamName::Events)),
            Self::Replay => ("mesh.replay.n1_mail.shop.sold", Some(StreamName::Events)),
            Self::Report => ("mesh.control.n1.report", Some(StreamName::Control)),
            Self::Declare => ("mesh.node.n1.declare", Some(StreamName::Nodes)),
            Self::Unbound => ("mesh.nowhere.n1.note", None),
        };
        (subject(text), stream)
    }
}

/// The last sequence that an append expects on its subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpectedLast {
    /// The sequence of the previous append.
    Current,
    /// Zero, meaning that the subject is empty.
    Zero,
    /// A sequence that was never assigned.
    Wrong,
}

/// What a run compares the broker with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// The model. Where the contract allows several outcomes, the model adopts the one that the
    /// broker chose.
    Model,
    /// A second broker. The session avoids situations in which two correct brokers could behave
    /// differently.
    Differential { expires: bool },
}

/// The delay of every delayed nak when comparing two brokers.
const NAK_DELAY: Duration = Duration::from_millis(300);
/// The prefetch of each reader when testing against the model. A comparison of two brokers instead
/// uses a prefetch that exceeds every consumer's `max_ack_pending`.
const MODEL_PREFETCH: usize = 3;
/// The prefix of the headers that NATS adds to stored messages.
const BROKER_HEADERS: Option<&str> = Some("nats-");

struct Reader {
    id: u64,
    connection: Connection,
    deliveries: Deliveries,
    /// The highest sequence that arrived as a first delivery.
    newest: u64,
}

/// A delivery and the ID of the reader that received it.
type HeldDelivery = (Delivery, u64);

/// A consumer, its readers and their deliveries. Maps are keyed by sequence.
struct Consumer {
    spec: ConsumerSpec,
    owner: Principal,
    retired: bool,
    readers: Vec<Reader>,
    held: BTreeMap<u64, HeldDelivery>,
    /// Messages that were nacked with a delay: the time of the nak, and the redelivery once it has
    /// arrived. [`Operation::Wait`] moves the redelivery to `held`.
    delayed: BTreeMap<u64, (Duration, Option<HeldDelivery>)>,
    /// Deliveries that can no longer be settled. They are kept because dropping one acts as a nak.
    stale: Vec<HeldDelivery>,
    /// Messages that used their last delivery while the consumer had no reader. The broker may or
    /// may not have dead-lettered them yet.
    exhausted: BTreeSet<u64>,
    /// Messages that were in `exhausted` when the consumer was retired.
    undecided: BTreeSet<u64>,
    /// Subscription errors and unexpected deliveries.
    errors: Vec<String>,
}

impl Consumer {
    fn new(owner: Principal, spec: ConsumerSpec) -> Self {
        let (readers, held, delayed, stale, exhausted, undecided, errors) = Default::default();
        Self {
            spec,
            owner,
            retired: false,
            readers,
            held,
            delayed,
            stale,
            exhausted,
            undecided,
            errors,
        }
    }

    /// Returns the ready deliveries of all readers, ordered by sequence.
    fn drain(&mut self) -> Vec<HeldDelivery> {
        let mut all = Vec::new();
        self.readers.retain_mut(|reader| {
            let (deliveries, open) = drain(&mut reader.deliveries, &mut self.errors);
            for delivery in deliveries {
                let sequence = sequence_of(&delivery);
                if delivery.info().delivery_count == 1
                    && std::mem::replace(&mut reader.newest, sequence) >= sequence
                {
                    self.errors.push(format!("{sequence} arrived out of order"));
                }
                all.push((delivery, reader.id));
            }
            open
        });
        all.sort_by_key(|(delivery, _)| sequence_of(delivery));
        all
    }

    fn accept(&mut self, held: HeldDelivery, now: Duration) {
        let sequence = sequence_of(&held.0);
        if let Some((since, redelivery)) = self.delayed.get_mut(&sequence) {
            if now < *since + NAK_DELAY || redelivery.is_some() {
                self.errors.push(format!("{sequence} was redelivered early or twice"));
            }
            *redelivery = Some(held);
        } else if let Some(previous) = self.held.insert(sequence, held) {
            self.errors.push(format!("{sequence} was redelivered while in flight"));
            self.stale.push(previous);
        }
    }

    /// Returns whether a reader that has left still holds a delivery.
    fn has_orphans(&self) -> bool {
        self.held.values().any(|(_, id)| self.readers.iter().all(|reader| reader.id != *id))
    }

    fn mark_all_stale(&mut self) {
        self.stale.extend(std::mem::take(&mut self.held).into_values());
        self.stale
            .extend(std::mem::take(&mut self.delayed).into_values().filter_map(|(_, held)| held));
    }
}

fn sequence_of(delivery: &Delivery) -> u64 {
    delivery.info().sequence.unwrap_or(0)
}

fn count_of<'a>(reader: u64, deliveries: impl IntoIterator<Item = &'a HeldDelivery>) -> usize {
    deliveries.into_iter().filter(|(_, id)| *id == reader).count()
}

/// Returns whether the model can follow `operation`. Other operations are skipped in a model check.
fn is_modelled(operation: Operation) -> bool {
    match operation {
        Operation::Append { to, last, restricted, .. } => {
            let is_plain = last.is_none() && !restricted;
            is_plain && matches!(to, Target::Sold | Target::Left | Target::Report)
        }
        Operation::Publish { .. } | Operation::Assert => false,
        _ => true,
    }
}

/// Returns the consumers of a run, with small limits so that operations reach them.
fn consumers(ack_wait: Duration, with_nodes: bool) -> Vec<Consumer> {
    let spec = |stream, name, filters: &[&str], max_deliver, max_ack_pending| {
        let mut spec = consumer_spec(consumer(stream, name), filters, ack_wait);
        spec.config = ConsumerConfig { max_deliver, max_ack_pending, ..spec.config };
        spec
    };
    let mail = ["mesh.events.shop.>", "mesh.replay.n1_mail.>"];
    let mut nodes = spec(StreamName::Nodes, "n1", &["mesh.node.n1.declare"], None, 0);
    nodes.config = ConsumerConfig { ack_wait, ..ConsumerConfig::for_stream(StreamName::Nodes) };
    let all = [
        (module("n1", "mail"), spec(StreamName::Events, "n1_mail", &mail, Some(2), 4)),
        (
            module("n1", "crm"),
            spec(StreamName::Events, "n1_crm", &["mesh.events.shop.sold"], None, 2),
        ),
        (
            controller(),
            spec(StreamName::Control, "controller", &["mesh.control.n1.report"], None, 1),
        ),
    ];
    let all = all.into_iter().chain(with_nodes.then(|| (host("n1"), nodes)));
    all.map(|(owner, spec)| Consumer::new(owner, spec)).collect()
}

pub(super) struct DurableSession {
    fixture: Fixture,
    shared: Vec<Capability>,
    topology: Topology,
    model: Option<Model>,
    /// Whether the run contains [`Operation::Expire`].
    expires: bool,
    ack_wait: Duration,
    controller: Connection,
    restricted: Option<Connection>,
    consumers: Vec<Consumer>,
    /// The connections of detached readers, which may still hold deliveries.
    detached: Vec<Connection>,
    /// An at-most-once subscription to the events, and the first copy of each message that it received.
    subscription: Subscription,
    received: Vec<Message>,
    /// The bodies of the messages that a stream stored. Only these are compared, because
    /// `subscription` may or may not receive messages that were not stored.
    stored: BTreeSet<String>,
    last_sequences: BTreeMap<Target, u64>,
    publish_ids: BTreeSet<(Option<StreamName>, u8)>,
    dead_letters: Vec<(DeadLetter, Message)>,
    /// The last number given to a message or a reader.
    counter: u64,
    /// When all ack waits were last restarted.
    extended_at: Duration,
    /// The earliest time at which a delivery that has not been taken can have arrived.
    unread_since: Duration,
    too_slow: Option<String>,
}

#[async_trait]
impl Session for DurableSession {
    type Config = Mode;
    type Operation = Operation;

    async fn open(
        context: &Context<'_>,
        shared: &[Capability],
        mode: Mode,
    ) -> Result<Self, Failure> {
        let has = |capability| shared.contains(&capability);
        let is_model = mode == Mode::Model;
        let expires = mode == Mode::Differential { expires: true } && has(Capability::AckWait);
        let ack_wait = Duration::from_secs(match mode {
            Mode::Model => 30,
            Mode::Differential { .. } if expires => 2,
            Mode::Differential { .. } => 600,
        });
        let consumers = consumers(ack_wait, has(Capability::NewestPerSubject) && !is_model);
        let specs = || consumers.iter().map(|consumer| consumer.spec.clone());
        let mut topology = specs().fold(Topology::new(), Topology::with_consumer);
        for (name, limit) in [(StreamName::Events, 8), (StreamName::Control, 4)] {
            topology = with_stream(topology, name, |stream| match mode {
                Mode::Model => stream.deduplication_window = DEDUP_WINDOW,
                Mode::Differential { .. } => stream.max_messages_per_subject = Some(limit),
            });
        }
        let fixture = context.start_admin_with(topology.clone()).await?;
        let controller = fixture.controller().await?;
        let mut restricted = None;
        if has(Capability::Permissions) {
            let clerk = module("n1", "clerk");
            let permissions = permissions(&clerk, &["mesh.events.shop.sold"], &[]);
            restricted = Some(fixture.connect(clerk, Some(permissions)).await?);
        }
        let events =
            if has(Capability::Wildcards) { "mesh.events.shop.>" } else { "mesh.events.shop.sold" };
        Ok(Self {
            subscription: fixture.subscribe(&controller, events).await?,
            model: is_model.then(|| Model::new(specs())),
            extended_at: controller.clock().monotonic(),
            unread_since: controller.clock().monotonic(),
            shared: shared.to_vec(),
            fixture,
            topology,
            expires,
            ack_wait,
            controller,
            restricted,
            consumers,
            detached: Vec::new(),
            received: Vec::new(),
            stored: BTreeSet::new(),
            last_sequences: BTreeMap::new(),
            publish_ids: BTreeSet::new(),
            dead_letters: Vec::new(),
            counter: 0,
            too_slow: None,
        })
    }

    async fn apply(&mut self, operation: Operation) -> Output {
        self.keep_alive().await?;
        let count = self.consumers.len();
        let index = |consumer: u8| usize::from(consumer) % count;
        if self.model.is_some() && !is_modelled(operation) {
            return Ok(String::new());
        }
        match operation {
            Operation::Append { to, id, last, restricted } => {
                self.append(to, id, last, restricted).await
            }
            Operation::AppendOversized => {
                let max = self.controller.transport().capabilities().limits().max_payload;
                let message = Message::new(Target::Sold.route().0, vec![b'x'; max + 1]);
                self.fixture.try_append(self.fixture.shop(), message).await.map(status)
            }
            Operation::AppendForged => {
                let (name, value) = header("Nats-Msg-Id", "forged");
                let message = self.next_message(Target::Sold).with_header(name, value);
                self.fixture.try_append(self.fixture.shop(), message).await.map(status)
            }
            Operation::Publish { to } => {
                let message = self.next_message(to);
                let result = self.fixture.try_publish(self.publisher(to), message.clone()).await?;
                self.stored.extend(result.is_ok().then(|| payload_text(&message)));
                Ok(status(result))
            }
            Operation::Read { from, sequence } => self.read(from, sequence).await,
            Operation::Attach { consumer } => self.attach(index(consumer)).await,
            Operation::AttachForeign { consumer } => {
                let Some(restricted) = &self.restricted else { return Ok(String::new()) };
                let name = &self.consumers[index(consumer)].spec.reference;
                self.fixture
                    .try_consume(restricted, name, ConsumeOptions::default())
                    .await
                    .map(status)
            }
            Operation::Detach { consumer, keep } => self.detach(index(consumer), keep).await,
            Operation::Close { consumer } => self.close(index(consumer)).await,
            Operation::Ack { held } => self.settle(held, Some(AckKind::Ack)).await,
            Operation::Nak { held, delay } => {
                let delay = delay.map(|seconds| Duration::from_secs(seconds.into()));
                self.settle(held, Some(AckKind::Nak { delay })).await
            }
            Operation::Terminate { held, reason } => {
                let reason = match reason {
                    DeadLetterReason::Undecodable => Reason::undecodable("invalid JSON"),
                    DeadLetterReason::Unverifiable => Reason::unverifiable("wrong source"),
                    _ => Reason::new("rejected"),
                };
                self.settle(held, Some(AckKind::Terminate(reason))).await
            }
            Operation::Drop { held } => self.settle(held, None).await,
            Operation::Progress { held } => self.progress(held).await,
            Operation::Wait => self.wait_for_delayed().await.map(|()| String::new()),
            Operation::Expire => self.expire().await.map(|()| String::new()),
            Operation::Advance { seconds } => self.advance(seconds).await.map(|()| String::new()),
            Operation::Retire { consumer } => self.retire(index(consumer)).await,
            Operation::Assert => {
                self.consumers.iter_mut().for_each(|consumer| consumer.retired = false);
                let drift = self.fixture.assert_topology(&self.topology).await?;
                Ok(format!("drift {drift:?}"))
            }
        }
    }

    async fn snapshot(&mut self) -> Result<Snapshot, Failure> {
        self.keep_alive().await?;
        if self.shared.contains(&Capability::DeadLetters) {
            self.read_dead_letters().await?;
        }
        if self.model.is_some() {
            run_ready_tasks().await;
            self.receive()?;
            let waiting_for = self.check_model().await.err().map(|failure| failure.to_string());
            return Ok(Snapshot { waiting_for, ..Snapshot::default() });
        }

        let mut snapshot = Snapshot::default();
        snapshot.list("received at most once", &self.describe_received()?);
        self.snapshot_streams(&mut snapshot).await?;
        for index in 0..self.consumers.len() {
            self.snapshot_consumer(index, &mut snapshot).await?;
        }
        snapshot.list("dead letters", &self.describe_dead_letters());
        Ok(snapshot)
    }

    async fn finish(&mut self) -> Output {
        let mut outputs = Vec::new();
        if self.model.is_none() {
            self.wait_for_delayed().await?;
            for index in 0..self.consumers.len() {
                if !self.consumers[index].retired && self.consumers[index].readers.is_empty() {
                    outputs.push(self.attach(index).await?);
                }
                outputs.push(self.ack_all(index).await?);
            }
        }
        Ok(outputs.join(", "))
    }

    fn too_slow(&self) -> Option<String> {
        self.too_slow.clone()
    }
}

fn describe_letter(letter: &DeadLetter, message: &Message) -> String {
    let DeadLetter { consumer, deliveries, reason, error, .. } = letter;
    describe_dead_letter(consumer.consumer.as_str(), message, *deliveries, *reason, error.as_ref())
}

impl DurableSession {
    fn now(&self) -> Duration {
        self.controller.clock().monotonic()
    }

    fn publisher(&self, to: Target) -> &Connection {
        match to {
            Target::Sold | Target::Left | Target::Unbound => self.fixture.shop(),
            Target::Report => self.fixture.host(),
            Target::Replay | Target::Declare => &self.controller,
        }
    }

    fn next_message(&mut self, to: Target) -> Message {
        self.counter += 1;
        let (name, value) = header("x-event-id", &format!("e-{}", self.counter));
        Message::new(to.route().0, format!("message {}", self.counter)).with_header(name, value)
    }

    fn describe(&self, delivery: &Delivery) -> String {
        let info = delivery.info();
        let message = describe_message(delivery.message(), BROKER_HEADERS);
        let count = info.delivery_count;
        let max = info.max_deliveries;
        let ack_wait = info.ack_wait.filter(|_| self.shared.contains(&Capability::AckWait));
        format!("{} delivery {count} of {max:?}, {ack_wait:?}: {message}", sequence_of(delivery))
    }

    /// Returns the consumer's number of unsettled messages, or `None` if it does not exist.
    async fn pending(&self, index: usize) -> Result<Option<u64>, Failure> {
        let inspect = self.fixture.admin().inspect_consumer(&self.consumers[index].spec.reference);
        Ok(self.fixture.with_timeout("inspect", inspect).await??.map(|state| state.backlog()))
    }

    /// Takes all deliveries that have arrived.
    fn receive(&mut self) -> CaseResult {
        // An adapter may requeue a delivery that waits in its buffer, which raises the delivery count.
        let unread = self.now().saturating_sub(self.unread_since);
        if self.expires && unread >= self.ack_wait / 4 {
            self.too_slow.get_or_insert(format!("the test took no deliveries for {unread:?}"));
        }
        self.unread_since = self.now();

        for (index, consumer) in self.consumers.iter_mut().enumerate() {
            for held in consumer.drain() {
                if let Some(model) = &mut self.model {
                    let in_flight = count_of(held.1, consumer.held.values());
                    ensure!(
                        in_flight < MODEL_PREFETCH,
                        "a reader with a full prefetch got a delivery"
                    );
                    model.deliver(index, &held.0)?;
                }
                consumer.accept(held, self.controller.clock().monotonic());
            }
        }
        Ok(())
    }

    /// Takes deliveries until `missing` returns `None`.
    async fn receive_until(&mut self, missing: fn(&Self) -> Option<String>) -> CaseResult {
        let deadline = Instant::now() + self.fixture.timeout;
        loop {
            run_ready_tasks().await;
            self.receive()?;
            let Some(missing) = missing(self) else { return Ok(()) };
            ensure!(Instant::now() < deadline, "{missing}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Describes a delivery that the model expects and for which a reader has spare prefetch
    /// capacity.
    fn missing_delivery(&self) -> Option<String> {
        self.consumers.iter().enumerate().find_map(
            |(index, Consumer { spec, readers, held, stale, .. })| {
                // The contract leaves open whether a stale delivery still counts towards the prefetch.
                let has_capacity = |reader: &Reader| {
                    count_of(reader.id, held.values().chain(stale)) < MODEL_PREFETCH
                };
                let due = self.model.as_ref()?.due(index);
                (!due.is_empty() && readers.iter().any(has_capacity))
                    .then(|| format!("{} did not deliver any of {due:?}", spec.reference))
            },
        )
    }

    /// Compares deliveries, counts and dead letters with the model.
    async fn check_model(&mut self) -> CaseResult {
        ensure_eq!(self.missing_delivery(), None, "missing delivery");
        for index in 0..self.consumers.len() {
            let pending = self.pending(index).await?;
            let consumer = &self.consumers[index];
            let expected = self.model.as_ref().and_then(|model| model.pending(index));
            ensure_eq!(pending, expected, consumer.spec.reference);
            ensure!(
                consumer.errors.is_empty(),
                "{}: {:?}",
                consumer.spec.reference,
                consumer.errors
            );
        }
        let Some(model) = &mut self.model else { return Ok(()) };
        for stream in [StreamName::Events, StreamName::Control] {
            ensure_eq!(
                self.fixture.message_count(stream).await?,
                Some(model.stored(stream)),
                stream
            );
        }
        if self.shared.contains(&Capability::DeadLetters) {
            let mut found: Vec<_> =
                self.dead_letters.iter().map(|(l, m)| describe_letter(l, m)).collect();
            found.sort_unstable();
            model.dead_letters.sort_unstable();
            ensure_eq!(found, model.dead_letters, "dead letters");
        }
        Ok(())
    }

    async fn read_dead_letters(&mut self) -> CaseResult {
        loop {
            let position = Position::Sequence(self.dead_letters.len() as u64 + 1);
            let read = self.fixture.log()?.read(StreamName::EventsDead, position);
            let Some(stored) = self.fixture.with_timeout("read", read).await?? else {
                return Ok(());
            };
            self.dead_letters.push((DeadLetter::parse(&stored.message)?, stored.message));
        }
    }

    /// Extends short ack waits, so that they only expire through [`Operation::Expire`].
    async fn keep_alive(&mut self) -> CaseResult {
        let elapsed = self.now().saturating_sub(self.extended_at);
        if self.expires && elapsed >= self.ack_wait / 4 {
            self.restart_ack_waits().await?;
        }
        Ok(())
    }

    async fn restart_ack_waits(&mut self) -> CaseResult {
        let elapsed = self.now().saturating_sub(self.extended_at);
        if elapsed > self.ack_wait * 3 / 4 {
            self.too_slow.get_or_insert(format!("the test stalled for {elapsed:?}"));
        }
        self.extended_at = self.now();
        self.receive()?;
        for consumer in &self.consumers {
            let redelivered = consumer.delayed.values().filter_map(|(_, held)| held.as_ref());
            let deliveries: Vec<_> = consumer.held.values().chain(redelivered).collect();
            for (delivery, _) in deliveries {
                self.fixture.with_timeout("progress", delivery.progress()).await??;
            }
        }
        Ok(())
    }

    /// Describes the stored messages that the at-most-once subscription has received.
    fn describe_received(&mut self) -> Result<Vec<String>, Failure> {
        let mut errors = Vec::new();
        for message in drain(&mut self.subscription, &mut errors).0 {
            if self.received.iter().all(|known| known.payload() != message.payload()) {
                self.received.push(message);
            }
        }
        ensure!(errors.is_empty(), "the subscription failed: {errors:?}");
        let stored =
            self.received.iter().filter(|message| self.stored.contains(&payload_text(message)));
        Ok(stored.map(|message| describe_message(message, BROKER_HEADERS)).collect())
    }

    async fn snapshot_streams(&mut self, snapshot: &mut Snapshot) -> Result<(), Failure> {
        for stream in [StreamName::Events, StreamName::Control, StreamName::Nodes] {
            let state = self
                .fixture
                .with_timeout("inspect", self.fixture.admin().inspect(stream))
                .await??;
            let state = state.map(|state| (state.messages, state.last_sequence, state.consumers));
            snapshot.insert(stream, format_args!("(messages, last sequence, consumers) {state:?}"));
        }
        Ok(())
    }

    async fn snapshot_consumer(
        &mut self,
        index: usize,
        snapshot: &mut Snapshot,
    ) -> Result<(), Failure> {
        let pending = self.pending(index).await?;
        self.receive()?;
        let Consumer { spec, readers, held, delayed, exhausted, errors, .. } =
            &self.consumers[index];
        let name = &spec.reference;
        if exhausted.is_empty() {
            snapshot.insert(format_args!("pending on {name}"), format_args!("{pending:?}"));
        }
        let deliveries: Vec<_> =
            held.values().map(|(delivery, _)| self.describe(delivery)).collect();
        snapshot.list(format_args!("deliveries of {name}"), &deliveries);
        snapshot.list(format_args!("errors of {name}"), errors);
        let expected = pending.unwrap_or(0).min(spec.config.max_ack_pending as u64);
        let found = (held.len() + delayed.len()) as u64;
        if !readers.is_empty() && found != expected {
            snapshot.waiting_for =
                Some(format!("{name} delivered {found} messages, expected {expected}"));
        }
        Ok(())
    }

    /// Describes the dead letters in sorted order, except those that a broker may not have written yet.
    fn describe_dead_letters(&self) -> Vec<String> {
        let mut letters = Vec::new();
        for (letter, message) in &self.dead_letters {
            let DeadLetter { consumer, sequence, subject, .. } = letter;
            let consumer =
                self.consumers.iter().find(|candidate| candidate.spec.reference == *consumer);
            let mut uncertain = consumer
                .iter()
                .flat_map(|consumer| consumer.exhausted.iter().chain(&consumer.undecided));
            if !uncertain.any(|other| Some(*other) == *sequence) {
                letters
                    .push(format!("{sequence:?} {subject:?} {}", describe_letter(letter, message)));
            }
        }
        letters.sort_unstable();
        letters
    }

    async fn append(
        &mut self,
        to: Target,
        id: Option<u8>,
        last: Option<ExpectedLast>,
        restricted: bool,
    ) -> Output {
        if to == Target::Declare && !self.shared.contains(&Capability::NewestPerSubject) {
            return Ok(String::new());
        }
        let message = self.next_message(to);
        let current = self.last_sequences.get(&to).copied().unwrap_or(0);
        let stream_id = id.map(|id| (to.route().1, id));
        // If an append has both a duplicate publish ID and a wrong expected sequence, the broker
        // may report either problem, so do not combine them.
        let last = last.filter(|_| stream_id.is_none_or(|id| !self.publish_ids.contains(&id)));
        let options = AppendOptions {
            id: id.map(|id| PublishId::new(format!("id-{id}"))).transpose()?,
            expected_last: last.map(|last| match last {
                ExpectedLast::Current => current,
                ExpectedLast::Zero => 0,
                ExpectedLast::Wrong => current + 1000,
            }),
            ..AppendOptions::default()
        };
        let connection =
            if restricted { self.restricted.as_ref() } else { Some(self.publisher(to)) };
        let Some(connection) = connection else { return Ok(String::new()) };
        let append = connection.streams()?.append(message.clone(), options);
        let result = self.fixture.with_timeout("append", append).await?;
        if let Ok(AppendAck { sequence, duplicate: false, .. }) = result {
            self.last_sequences.insert(to, sequence.unwrap_or(0));
            self.stored.insert(payload_text(&message));
            self.publish_ids.extend(stream_id);
            // A new declaration replaces the one already delivered. The consumer of declarations is
            // the last in `self.consumers`.
            if let (Target::Declare, Some(consumer)) = (to, self.consumers.last_mut()) {
                consumer.mark_all_stale();
            }
        }
        if let (Some(model), Some(stream)) = (&mut self.model, to.route().1) {
            let (sequence, duplicate) = model.append(stream, message, id);
            ensure_eq!(
                result.clone()?,
                AppendAck { stream, sequence: Some(sequence), duplicate },
                "append"
            );
        }
        Ok(describe(result, |appended| format!("{appended:?}")))
    }

    async fn read(&mut self, from: Target, sequence: Option<u8>) -> Output {
        let (subject, Some(stream)) = from.route() else { return Ok(String::new()) };
        let position = sequence
            .map_or(Position::LastBySubject(subject), |n| Position::Sequence((n % 10).into()));
        let stored =
            self.fixture.with_timeout("read", self.fixture.log()?.read(stream, position)).await?;
        Ok(describe(stored, |stored| {
            format!(
                "{:?}",
                stored.map(|entry| (
                    entry.sequence,
                    describe_message(&entry.message, BROKER_HEADERS)
                ))
            )
        }))
    }

    async fn attach(&mut self, index: usize) -> Output {
        let consumer = &mut self.consumers[index];
        let (max_readers, prefetch) =
            if self.model.is_some() { (4, MODEL_PREFETCH) } else { (2, 256) };
        if consumer.readers.len() >= if consumer.spec.config.shared { max_readers } else { 1 } {
            return Ok(String::new());
        }
        let connection = self.fixture.connect(consumer.owner.clone(), None).await?;
        let prefetch = NonZeroUsize::MIN.saturating_add(prefetch - 1);
        let options = ConsumeOptions { prefetch, ..ConsumeOptions::default() };
        let result =
            self.fixture.try_consume(&connection, &consumer.spec.reference, options).await?;
        if self.model.is_some() {
            let expected = consumer.retired.then_some(ErrorKind::NotFound);
            ensure_eq!(result.as_ref().err().map(|error| error.kind()), expected, "consume error");
        }
        self.counter += 1;
        Ok(describe(result, |deliveries| {
            consumer.exhausted.clear();
            consumer.readers.push(Reader { id: self.counter, connection, deliveries, newest: 0 });
            "attached".to_owned()
        }))
    }

    /// Takes a held delivery that is about to be settled with `ack_kind` and updates the
    /// bookkeeping.
    fn take(&mut self, index: usize, sequence: u64, ack_kind: &AckKind) -> Option<HeldDelivery> {
        let consumer = &mut self.consumers[index];
        let held = consumer.held.remove(&sequence)?;
        if let Some(model) = &mut self.model {
            model.settle(index, sequence, ack_kind);
        }
        if matches!(ack_kind, AckKind::Nak { .. })
            && held.0.is_last_delivery()
            && consumer.readers.is_empty()
        {
            consumer.exhausted.insert(sequence);
        }
        Some(held)
    }

    /// Takes the deliveries of one reader, or of all, which the broker is about to requeue.
    fn take_requeued(&mut self, index: usize, reader: Option<u64>) -> Vec<HeldDelivery> {
        let held = self.consumers[index].held.iter();
        let selected = held.filter(|(_, (_, id))| reader.is_none_or(|reader| reader == *id));
        let sequences: Vec<_> = selected.map(|(sequence, _)| *sequence).collect();
        sequences
            .into_iter()
            .filter_map(|n| self.take(index, n, &AckKind::Nak { delay: None }))
            .collect()
    }

    async fn detach(&mut self, index: usize, keep: bool) -> Output {
        if self.expires || self.consumers[index].readers.is_empty() {
            return Ok(String::new());
        }
        self.wait_for_delayed().await?;
        // The broker chooses which of two readers gets a message, so neither may hold any when one leaves.
        let is_ambiguous = self.model.is_none() && self.consumers[index].readers.len() > 1;
        let acked = if is_ambiguous { self.ack_all(index).await? } else { String::new() };
        let had_orphans = self.consumers[index].has_orphans();
        let Some(reader) = self.consumers[index].readers.pop() else { return Ok(acked) };
        drop(reader.deliveries);
        if had_orphans {
            // Wait until the broker has processed the unsubscribe. Otherwise it could send this
            // reader a message that another connection requeues.
            self.fixture.flush(&reader.connection).await?;
        }
        if !keep {
            let is_last = self.consumers[index].readers.is_empty();
            drop(self.take_requeued(index, (!is_last).then_some(reader.id)));
        }
        // Unsubscribing takes time. Until it ends, a message that the next operation makes available
        // can still reach this reader and be requeued, which raises its delivery count.
        self.fixture.flush(&reader.connection).await?;
        self.detached.push(reader.connection);
        Ok(acked)
    }

    async fn close(&mut self, index: usize) -> Output {
        let consumer = &self.consumers[index];
        let is_ambiguous =
            self.model.is_none() && (consumer.readers.len() > 1 || consumer.has_orphans());
        if self.expires || consumer.readers.is_empty() || is_ambiguous {
            return Ok(String::new());
        }
        self.wait_for_delayed().await?;
        let Some(reader) = self.consumers[index].readers.pop() else { return Ok(String::new()) };
        let report = self.fixture.close(&reader.connection).await?;
        let mut requeued = self.take_requeued(index, Some(reader.id));
        ensure!(
            self.model.is_none() || report.released == requeued.len() as u64,
            "wrong count in {report:?}"
        );
        let late_ack = match requeued.pop() {
            Some((delivery, _)) => {
                status(self.fixture.with_timeout("a late ack", delivery.ack()).await?)
            }
            None => String::new(),
        };
        self.consumers[index].stale.extend(requeued);
        // The contract leaves open whether replaced declarations count as released.
        let released = self.consumers[index].spec.config.shared.then_some(report.released);
        Ok(format!("released {released:?}, lost {}; {late_ack}", report.lost))
    }

    /// Returns the consumer index and sequence of the selected delivery.
    fn select(&self, held: u8) -> Option<(usize, u64)> {
        let consumers = self.consumers.iter().enumerate();
        let all = consumers.flat_map(|(index, consumer)| {
            consumer.held.keys().map(move |sequence| (index, *sequence))
        });
        pick(&all.collect::<Vec<_>>(), held)
    }

    /// Settles a delivery, or drops it if `ack_kind` is `None`.
    async fn settle(&mut self, held: u8, mut ack_kind: Option<AckKind>) -> Output {
        let Some((index, sequence)) = self.select(held) else { return Ok(String::new()) };
        let now = self.now();
        let consumer = &mut self.consumers[index];
        if let (Some(AckKind::Nak { delay: delay @ Some(_) }), None) = (&mut ack_kind, &self.model)
        {
            // After the last delivery, the broker may dead-letter before or after the delay.
            *delay = (!consumer.held[&sequence].0.is_last_delivery()).then_some(NAK_DELAY);
            consumer.delayed.extend(delay.map(|_| (sequence, (now, None))));
        }
        let effect = ack_kind.clone().unwrap_or(AckKind::Nak { delay: None });
        let (Some((delivery, _)), Some(ack_kind)) = (self.take(index, sequence, &effect), ack_kind)
        else {
            return Ok(String::new());
        };
        let result = self.fixture.with_timeout("settle", delivery.settle(ack_kind)).await?;
        ensure!(self.model.is_none() || result.is_ok(), "settle failed: {result:?}");
        Ok(status(result))
    }

    async fn progress(&mut self, held: u8) -> Output {
        let Some((index, sequence)) = self.select(held) else { return Ok(String::new()) };
        let (delivery, _) = &self.consumers[index].held[&sequence];
        let result = self.fixture.with_timeout("progress", delivery.progress()).await?;
        if let Some(model) = &mut self.model {
            result.clone()?;
            model.extend(index, sequence);
        }
        Ok(status(result))
    }

    /// Waits for the redelivery of delayed naks. On a consumer without readers they just stay pending.
    async fn wait_for_delayed(&mut self) -> CaseResult {
        if self.consumers.iter().all(|consumer| consumer.delayed.is_empty()) {
            return Ok(());
        }
        self.fixture.advance_time(NAK_DELAY).await;
        self.receive_until(|session| {
            session.consumers.iter().filter(|consumer| !consumer.readers.is_empty()).find_map(
                |consumer| {
                    let (sequence, _) =
                        consumer.delayed.iter().find(|(_, (_, held))| held.is_none())?;
                    Some(format!("{} never redelivered {sequence}", consumer.spec.reference))
                },
            )
        })
        .await?;
        for consumer in &mut self.consumers {
            let delayed = std::mem::take(&mut consumer.delayed).into_iter();
            consumer
                .held
                .extend(delayed.filter_map(|(sequence, (_, held))| Some((sequence, held?))));
        }
        Ok(())
    }

    async fn expire(&mut self) -> CaseResult {
        if self.expires {
            self.wait_for_delayed().await?;
            // A partly used ack wait would end early, while nothing takes the redelivery.
            self.restart_ack_waits().await?;
            for index in 0..self.consumers.len() {
                let expired = self.take_requeued(index, None);
                self.consumers[index].stale.extend(expired);
            }
            self.fixture.advance_time(self.ack_wait).await;
            self.extended_at += self.ack_wait;
            self.unread_since = self.extended_at;
        }
        Ok(())
    }

    /// Advances time in steps, stopping whenever an ack wait or nak delay ends, so that push-based
    /// and poll-based brokers behave alike.
    async fn advance(&mut self, seconds: u8) -> CaseResult {
        let mut remaining = Duration::from_secs(seconds.into());
        while let Some(model) = self.model.as_mut().filter(|_| !remaining.is_zero()) {
            let step = model.next_deadline().map_or(remaining, |at| remaining.min(at - model.now));
            remaining -= step;
            self.fixture.advance_time(step).await;
            for (index, sequence) in model.advance_to(model.now + step) {
                let consumer = &mut self.consumers[index];
                consumer.stale.extend(consumer.held.remove(&sequence));
            }
            self.receive_until(Self::missing_delivery).await?;
        }
        Ok(())
    }

    async fn retire(&mut self, index: usize) -> Output {
        let consumer = &mut self.consumers[index];
        let retire = self.fixture.admin().retire(&consumer.spec.reference);
        let result = self.fixture.with_timeout("retire", retire).await?;
        consumer.retired = true;
        consumer.undecided.append(&mut consumer.exhausted);
        consumer.mark_all_stale();
        let mut outputs = Vec::new();
        for mut reader in std::mem::take(&mut consumer.readers) {
            let error = self.fixture.receive_error(&mut reader.deliveries).await?;
            let not_found =
                matches!(&error, ReceiveError::Ended(e) if e.kind() == ErrorKind::NotFound);
            ensure!(not_found, "expected the reader to end with NotFound, got {error:?}");
            outputs.push(describe_receive_error(&error));
        }
        if let Some(model) = &mut self.model {
            ensure_eq!(result.clone()?, model.retire(index), "whether the consumer existed");
        }
        Ok(describe(result, |existed| format!("{existed} {outputs:?}")))
    }

    /// Acknowledges all pending messages of a consumer and describes them in order.
    async fn ack_all(&mut self, index: usize) -> Output {
        let mut acked = BTreeSet::new();
        let deadline = Instant::now() + self.fixture.timeout;
        loop {
            self.receive()?;
            while let Some((sequence, (delivery, _))) = self.consumers[index].held.pop_first() {
                ensure!(
                    acked.insert((sequence, self.describe(&delivery))),
                    "{sequence} was delivered twice"
                );
                self.fixture.ack(delivery).await?;
            }
            let Some(pending @ 1..) = self.pending(index).await? else {
                return Ok(format!("{acked:?}"));
            };
            let name = &self.consumers[index].spec.reference;
            ensure!(Instant::now() < deadline, "{name} never delivered {pending} pending messages");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
