//! JetStream consumers: pull consumers for events, and push consumers for the other streams.
//!
//! A background [`task`] receives deliveries into a buffer, sends the [`requests`] of a pull consumer,
//! checks that the consumer still exists, and resubscribes after a reconnect. A delivery moves from
//! [`State::buffered`] to [`State::unacked`] when the application takes it, and leaves through its
//! [`acker`].
//!
//! | Stage | Begins when | Meanwhile |
//! |---|---|---|
//! | Subscribed | `consume` returns | Deliveries are buffered and passed on |
//! | Unsubscribing | The stream is dropped, or the connection closes | No pull is sent. Naks are deferred, because the server would redeliver to this subscription |
//! | Unsubscribed | The subscription has ended | The buffer is requeued. The application can still settle what it holds |
//! | Stopped | All acknowledgements are confirmed, the connection is closed, or the consumer is lost | The stream yields the error, if any, and ends |
//!
//! If an acknowledgement is lost, the server redelivers the message. On a cluster, a change of leader can
//! lose acknowledgements, so an unordered subscriber repeats its recent ones afterwards.

mod acker;
mod pull;
mod requests;
mod task;

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use async_nats::message::OutboundMessage;
use async_nats::{Message, Subject, Subscriber};
use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt};
use mesh_core::port::{
    ConsumeOptions, Deliveries, Delivery, DeliveryInfo, ErrorKind, Incoming, Operation,
    ReceiveError, RefusalReason, SubscriberState, TransportError,
};
use mesh_core::subject::Filter;
use mesh_core::topology::{
    AckMetadata, AckPrefix, ConsumerConfig, ConsumerRef, DeliverySubject, Inbox, PullSubjects,
};
use mesh_transport_util::{closed_error, deadline};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, watch};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use self::acker::NatsAcker;
pub(crate) use self::pull::PIN_TIMEOUT;
use self::pull::{Held, Puller};
use self::requests::Info;
use self::task::Task;
use crate::client::{Handle, Shared};
use crate::convert::{Decoder, refused};
use crate::error::error;
use crate::failover::RecentAcks;
use crate::jetstream::NotFoundTimer;
use crate::pending::Registration;
use crate::session::{RESEND_INTERVAL, Session, Subscription};

const CONSUME: Operation = Operation::Consume;
const ACK: Bytes = Bytes::from_static(b"+ACK");
const NAK: Bytes = Bytes::from_static(b"-NAK");
const IN_PROGRESS: Bytes = Bytes::from_static(b"+WPI");
const TERM_INVALID_SUBJECT: Bytes = Bytes::from_static(b"+TERM undecodable: invalid subject");
/// Maximum time that an acknowledgement waits for a session or for buffer space.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between pings, while they are [needed](Consumer::needs_ping).
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a failed existence check is repeated.
const PING_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of buffered errors about messages that are not deliveries.
const MAX_ERRORS: usize = 256;

/// Subscribes to a durable consumer.
pub(crate) async fn consume(
    handle: &Handle,
    consumers: &Consumers,
    reference: ConsumerRef,
    options: ConsumeOptions,
) -> Result<Deliveries, TransportError> {
    let name = reference.to_string();
    let deadline = deadline(options.timeout);
    let consumer = Arc::new(Consumer::new(handle, reference, &options));
    let attempt = |session: Arc<Session>| {
        let consumer = &consumer;
        async move {
            let ended = consumer.subscribe(&session, deadline).await?;
            if consumer.reference.stream.is_pulled() {
                consumer.load_settings(&session, deadline).await?;
            }
            consumer.start_pulling(&session, deadline).await?;
            Ok((ended, session))
        }
    };
    let (ended, session) = handle.retry_on_disconnect(CONSUME, &name, deadline, attempt).await?;
    handle.slot.register_subscription(consumer.id, &session);
    consumers.add(&consumer);
    let (alive, stream_dropped) = watch::channel(());
    let task = Task::new(Arc::clone(&consumer), session, ended);
    handle.slot.runtime().spawn(task.run(stream_dropped));
    Ok(Incoming::new(DeliveryStream { consumer, _handle: handle.clone(), _alive: alive }))
}

/// The consumers of a connection, for `flush` and `close`.
#[derive(Default)]
pub(crate) struct Consumers(Mutex<Vec<Weak<Consumer>>>);

impl Consumers {
    fn add(&self, consumer: &Arc<Consumer>) {
        let mut consumers = self.0.lock();
        consumers.retain(|other| other.strong_count() > 0);
        consumers.push(Arc::downgrade(consumer));
    }

    /// Returns the consumers whose background task is running.
    pub(crate) fn list(&self) -> Vec<Arc<Consumer>> {
        let mut consumers: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        consumers.retain(|consumer| !consumer.state.lock().stopped);
        consumers
    }

    pub(crate) fn state(&self, reference: &ConsumerRef) -> Option<SubscriberState> {
        let latest = self.list().into_iter().rfind(|consumer| consumer.reference == *reference);
        latest.map(|consumer| consumer.subscriber_state())
    }
}

impl fmt::Debug for Consumers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.list().len().fmt(f)
    }
}

pub(crate) struct Consumer {
    id: u64,
    shared: Arc<Shared>,
    reference: ConsumerRef,
    /// Maximum number of unacknowledged deliveries passed to the application.
    prefetch: usize,
    ack_prefix: AckPrefix,
    state: Mutex<State>,
    /// Serializes [`Consumer::unsubscribe`].
    unsubscribing: tokio::sync::Mutex<()>,

    // The remaining fields are used only by pull consumers.
    pull_subjects: PullSubjects,
    /// What the application expects of the consumer's settings.
    patterns: Vec<Filter>,
    expects_order: bool,
    /// The start of each pull's reply address. An address in the inbox would reach every replica.
    reply_prefix: String,
    pull_due: Notify,
    info_due: Notify,
    /// Incremented to revoke the deliveries that the application holds.
    turn: watch::Sender<u64>,
}

/// A delivery that waits for the application.
struct Buffered {
    message: Message,
    metadata: AckMetadata,
    received_at: Instant,
    /// The start of the current ack wait.
    extended_at: Instant,
}

struct State {
    config: ConsumerConfig,
    subscriber: Option<Subscriber>,
    buffered: VecDeque<Buffered>,
    errors: VecDeque<ReceiveError>,
    decoder: Decoder,
    /// The ack subjects of the deliveries passed to the application.
    unacked: FxHashMap<u64, (Subject, AckMetadata)>,
    next_delivery: u64,
    highest_sequence: u64,
    /// Number of acknowledgements sent, and how many of them preceded a successful ping.
    acks_sent: u64,
    acks_confirmed: u64,
    /// Empty on a single server.
    recent_acks: RecentAcks,
    /// `Some` while unsubscribing. A nak sent before the unsubscribe would be redelivered to this
    /// subscription and count as another delivery.
    deferred_naks: Option<Vec<(Subject, Bytes)>>,
    unsubscribed: bool,
    /// The number of buffered deliveries that were requeued by unsubscribing.
    requeued: u64,
    /// Whether the background task has stopped. `error` holds the task's error until the
    /// application has read it.
    stopped: bool,
    error: Option<TransportError>,
    /// Set while the application waits for a delivery.
    waker: Option<Waker>,

    /// The session in which to pull. `None` for a push consumer, and once unsubscribing has begun.
    session: Option<Arc<Session>>,
    puller: Puller,
    info: Info,
    /// Whether the application has requeued a delivery since `info` was read.
    has_requeued: bool,
    /// The status of the latest pull, if the server refused it.
    refusal: Option<String>,
    /// When unsubscribing stops waiting for the last pull.
    stop_at: Option<Instant>,
}

impl State {
    fn new(config: ConsumerConfig) -> Self {
        Self {
            config,
            subscriber: None,
            buffered: VecDeque::new(),
            errors: VecDeque::new(),
            decoder: Decoder::default(),
            unacked: FxHashMap::default(),
            next_delivery: 0,
            highest_sequence: 0,
            acks_sent: 0,
            acks_confirmed: 0,
            recent_acks: RecentAcks::default(),
            deferred_naks: None,
            unsubscribed: false,
            requeued: 0,
            stopped: false,
            error: None,
            waker: None,
            session: None,
            puller: Puller::new(Instant::now()),
            info: Info::default(),
            has_requeued: false,
            refusal: None,
            stop_at: None,
        }
    }

    /// Returns whether an earlier delivery of this message is buffered or with the application.
    fn holds(&self, metadata: AckMetadata) -> bool {
        let buffered = self.buffered.iter().map(|next| &next.metadata);
        let mut held = buffered.chain(self.unacked.values().map(|(_, held)| held));
        held.any(|held| {
            held.stream_sequence == metadata.stream_sequence && held.time == metadata.time
        })
    }

    fn assume_acks_lost(&mut self) {
        self.recent_acks.assume_lost(self.config.max_ack_pending);
    }

    fn start_unsubscribing(&mut self) {
        self.session = None;
        if !self.unsubscribed {
            self.deferred_naks.get_or_insert_default();
        }
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Consumer {
    fn new(handle: &Handle, reference: ConsumerRef, options: &ConsumeOptions) -> Self {
        let config = options.config.unwrap_or_else(|| ConsumerConfig::for_stream(reference.stream));
        let delivery_subject = DeliverySubject::new(reference.clone()).to_subject();
        Self {
            id: handle.slot.next_id(),
            shared: Arc::clone(handle),
            prefetch: options.prefetch.get(),
            ack_prefix: AckPrefix::new(&reference),
            state: Mutex::new(State::new(config)),
            unsubscribing: tokio::sync::Mutex::default(),
            pull_subjects: PullSubjects::new(&reference.consumer),
            patterns: options.patterns.clone(),
            expects_order: config.ordered,
            reply_prefix: format!("{delivery_subject}.{:032x}.", rand::random::<u128>()),
            pull_due: Notify::new(),
            info_due: Notify::new(),
            turn: watch::Sender::new(0),
            reference,
        }
    }

    /// Checks that the consumer exists and subscribes to its deliveries. The returned future completes
    /// when the subscription ends.
    async fn subscribe(
        &self,
        session: &Session,
        deadline: Instant,
    ) -> Result<Registration, TransportError> {
        session.require_reliable_consumers(CONSUME)?;
        self.state.lock().assume_acks_lost();
        self.confirm(session, CONSUME, deadline).await?;
        let Subscription { messages, ended } = if self.reference.stream.is_pulled() {
            session.subscribe(CONSUME, &format!("{}*", self.reply_prefix), None, deadline).await?
        } else {
            let subject = DeliverySubject::new(self.reference.clone()).to_subject();
            let group = self.config().shared.then_some(self.reference.consumer.as_str());
            session.subscribe(CONSUME, subject.as_str(), group, deadline).await?
        };
        self.state.lock().subscriber = Some(messages);
        Ok(ended)
    }

    /// Sends the first pull of a session, which reveals a missing permission.
    async fn start_pulling(
        &self,
        session: &Arc<Session>,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let pull = {
            let mut state = self.state.lock();
            let is_stopping = state.unsubscribed || state.deferred_naks.is_some();
            if is_stopping || !self.reference.stream.is_pulled() {
                return Ok(());
            }
            state.session = Some(Arc::clone(session));
            state.puller.restart(Instant::now())
        };
        self.pull_due.notify_one();
        session.publish_confirmed(self.pull_message(&pull), deadline).await
    }

    fn config(&self) -> ConsumerConfig {
        self.state.lock().config
    }

    fn held(&self, state: &State) -> Held {
        let by_application = state.unacked.len();
        let room = self.prefetch.saturating_sub(by_application);
        let wanted = if state.waker.is_some() { room } else { 0 };
        Held { buffered: state.buffered.len(), by_application, wanted }
    }

    fn revoke(&self) {
        self.turn.send_modify(|turn| *turn += 1);
    }

    /// Waits until the server has processed the acknowledgements sent in this session. Fails with
    /// `NotFound` if the consumer does not exist.
    pub(crate) async fn confirm(
        &self,
        session: &Session,
        operation: Operation,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let mut timer = NotFoundTimer::default();
        loop {
            let Err(error) = self.ping(session, operation, deadline).await else { return Ok(()) };
            let is_worth_retrying = error.kind() == ErrorKind::NotFound
                && !timer.expired(session, NotFoundTimer::CALL)
                && Instant::now() + PING_RETRY_DELAY < deadline;
            if !is_worth_retrying {
                return Err(error);
            }
            tokio::time::sleep(PING_RETRY_DELAY).await;
        }
    }

    /// Returns whether a ping has a purpose: to confirm or repeat acknowledgements, to measure an
    /// ordered consumer's latency, or to find a consumer that serves no pulls.
    fn needs_ping(&self) -> bool {
        let state = self.state.lock();
        let has_acks = state.acks_confirmed < state.acks_sent || !state.recent_acks.is_empty();
        has_acks || state.config.ordered || state.session.is_none() || !state.puller.is_served()
    }

    /// Makes a round trip to the consumer without using the JetStream API.
    ///
    /// A progress ack for a delivery that does not exist has no effect, but the consumer replies to it
    /// after processing all earlier acks.
    async fn ping(
        &self,
        session: &Session,
        operation: Operation,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let sent = self.state.lock().acks_sent;
        let ping = || ack_message(self.ack_prefix.probe_address().as_str().into(), IN_PROGRESS);
        let started = Instant::now();
        let response =
            session.request_with_resends(operation, ping, RESEND_INTERVAL, deadline).await;
        session.record_outcome(operation, &response);
        self.state.lock().puller.pinged(started.elapsed());
        if response.is_err() || started.elapsed() >= RESEND_INTERVAL {
            self.state.lock().assume_acks_lost();
        }
        if let Err(cause) = response {
            let name = self.reference.to_string();
            return Err(match cause.kind() {
                ErrorKind::NoResponders => error(ErrorKind::NotFound, operation, &name)
                    .with_retryable(session.info.cluster.is_some()),
                _ => cause.with_subject(name),
            });
        }
        // The consumer answers, so the acknowledgements that a failover may have lost are repeated.
        let ack_wait = self.config().ack_wait;
        let lost = self.state.lock().recent_acks.take_lost(ack_wait);
        for subject in lost {
            session.send(operation, ack_message(subject, ACK), deadline).await?;
        }
        let mut state = self.state.lock();
        state.acks_confirmed = state.acks_confirmed.max(sent);
        Ok(())
    }

    /// Returns the number of acknowledgements sent since the last successful ping.
    pub(crate) fn unconfirmed(&self) -> u64 {
        let state = self.state.lock();
        state.acks_sent - state.acks_confirmed
    }

    /// Parses the reply subject if it is an ack subject of this consumer. No other reply subject is
    /// ever published to (protocol §4).
    fn ack_metadata(&self, message: &Message) -> Option<AckMetadata> {
        self.ack_prefix.parse(message.reply.as_ref()?)
    }

    /// Moves the subscription's messages into the buffer. If the session has ended, the background
    /// task replaces the subscription.
    fn poll_receive(self: &Arc<Self>, context: &mut Context<'_>) -> Poll<!> {
        let state = &mut *self.state.lock();
        let mut has_received = false;
        while let Some(subscriber) = &mut state.subscriber
            && let Poll::Ready(Some(message)) = subscriber.poll_next_unpin(context)
        {
            has_received = true;
            if let Some(metadata) = self.ack_metadata(&message) {
                self.buffer(message, metadata, state);
            } else if self.receive_status(&message, state).is_none() {
                self.refuse(&message, state);
            }
        }
        if has_received && state.puller.is_active() && !state.buffered.is_empty() {
            state.wake();
        }
        if has_received && !state.puller.is_outstanding() {
            self.pull_due.notify_one();
        }
        Poll::Pending
    }

    fn buffer(self: &Arc<Self>, message: Message, metadata: AckMetadata, state: &mut State) {
        let now = Instant::now();
        // The server appends its header to any that the publisher has set.
        let headers = message.headers.as_ref().filter(|_| state.config.ordered);
        let pin = headers.and_then(|headers| headers.get_last("Nats-Pin-Id"));
        self.perform(state.puller.delivered(metadata, pin.map(|pin| pin.as_str()), now), state);
        if !state.puller.is_active() {
            self.info_due.notify_one();
        }
        // An ordered event keeps its position. Settling either delivery settles the message.
        let may_be_copy = metadata.delivered > 1 || !state.puller.is_active();
        if state.config.ordered && may_be_copy && state.holds(metadata) {
            return;
        }
        state.buffered.push_back(Buffered {
            message,
            metadata,
            received_at: now,
            extended_at: now,
        });
    }

    fn refuse(&self, message: &Message, state: &mut State) {
        if state.errors.len() < MAX_ERRORS {
            state.errors.push_back(refused(&message.subject, RefusalReason::ForeignAck));
            state.wake();
        } else {
            tracing::debug!(consumer = %self.reference.display_name(),
                "discarded a message that is not a delivery");
        }
    }

    /// Extends the ack wait of each buffered delivery that has used a quarter of it. Unordered events
    /// are requeued instead, because they were read ahead and a replica may be free.
    async fn extend_ack_waits(&self, session: &Session, deadline: Instant) {
        let config = self.config();
        let requeues = self.reference.stream.is_pulled() && !config.ordered;
        let now = Instant::now();
        let mut subjects = Vec::new();
        {
            let State { buffered, puller, .. } = &mut *self.state.lock();
            buffered.retain_mut(|next| {
                let is_due = now.duration_since(next.extended_at) >= config.ack_wait / 4;
                if is_due {
                    puller.taken(now.duration_since(next.received_at));
                    next.extended_at = now;
                    subjects.extend(next.message.reply.clone());
                }
                !(is_due && requeues)
            });
        }
        for subject in subjects {
            let ack = ack_message(subject, if requeues { NAK } else { IN_PROGRESS });
            // A failure means that the session is ending, which the background task handles.
            let _ = session.send(Operation::Progress, ack, deadline).await;
        }
    }

    fn poll_next(
        self: &Arc<Self>,
        context: &Context<'_>,
    ) -> Poll<Option<Result<Delivery, ReceiveError>>> {
        let mut state = self.state.lock();
        if let Some(error) = state.errors.pop_front() {
            return Poll::Ready(Some(Err(error)));
        }
        if state.stopped {
            return Poll::Ready(state.error.take().map(|error| Err(ReceiveError::Ended(error))));
        }
        if state.puller.is_active()
            && state.unacked.len() < self.prefetch
            && let Some(next) = state.buffered.pop_front()
        {
            return Poll::Ready(Some(self.deliver(next, &mut state)));
        }
        // A waiting application is what makes the next pull ask for events.
        state.waker = Some(context.waker().clone());
        if !state.puller.is_outstanding() {
            self.pull_due.notify_one();
        }
        Poll::Pending
    }

    /// Passes a buffered message to the application, and remembers how to settle it.
    fn deliver(
        self: &Arc<Self>,
        next: Buffered,
        state: &mut State,
    ) -> Result<Delivery, ReceiveError> {
        let Buffered { mut message, metadata, received_at, .. } = next;
        state.puller.taken(received_at.elapsed());
        let Some(ack_subject) = message.reply.take() else {
            return Err(refused(&message.subject, RefusalReason::ForeignAck));
        };
        // Only an invalid subject fails here. Every redelivery would too, and block a work queue.
        let message = state.decoder.decode(message).inspect_err(|_| {
            tracing::warn!(consumer = %self.reference.display_name(),
                sequence = metadata.stream_sequence,
                "terminated a message with an invalid subject");
            state.acks_sent += 1;
            self.send_detached(ack_message(ack_subject.clone(), TERM_INVALID_SUBJECT));
        })?;
        if metadata.stream_sequence > state.highest_sequence {
            state.highest_sequence = metadata.stream_sequence;
        } else {
            // A recreated stream reuses sequence numbers. An ack for the old message with this number
            // would acknowledge the new one.
            state.unacked.retain(|_, (_, old)| {
                old.stream_sequence != metadata.stream_sequence || old.time == metadata.time
            });
        }
        let info = DeliveryInfo {
            delivery_count: u32::try_from(metadata.delivered).unwrap_or(u32::MAX),
            max_deliveries: state.config.max_deliver,
            ack_wait: Some(state.config.ack_wait),
            ordered: state.config.ordered,
            sequence: Some(metadata.stream_sequence),
        };
        state.next_delivery += 1;
        let id = state.next_delivery;
        state.unacked.insert(id, (ack_subject, metadata));
        let acker = NatsAcker::new(Arc::clone(self), id);
        Ok(Delivery::new(message, info, Box::new(acker)))
    }

    /// Marks a delivery as settled and returns the message to send, or `None` for a deferred nak.
    fn settle(&self, id: u64, payload: Bytes) -> Result<Option<OutboundMessage>, TransportError> {
        let state = &mut *self.state.lock();
        let was_full = state.unacked.len() >= self.prefetch;
        let (subject, _) =
            state.unacked.remove(&id).ok_or_else(|| closed_error(Operation::Settle))?;
        if let Some(deferred) = &mut state.deferred_naks
            && payload.starts_with(&NAK)
        {
            deferred.push((subject, payload));
            return Ok(None);
        }
        state.acks_sent += 1;
        state.has_requeued |= payload.starts_with(&NAK);
        // A change of leader can lose an acknowledgement. Those of ordered events are confirmed.
        if self.shared.is_clustered && !state.config.ordered && payload == ACK {
            state.recent_acks.record(subject.clone(), state.config.max_ack_pending);
        }
        if was_full || !state.puller.is_active() {
            state.wake();
        }
        Ok(Some(ack_message(subject, payload)))
    }

    async fn send(&self, operation: Operation, ack: OutboundMessage) -> Result<(), TransportError> {
        let deadline = deadline(ACK_TIMEOUT.min(self.config().ack_wait));
        self.shared.slot.session(operation, deadline).await?.send(operation, ack, deadline).await
    }

    /// Settles an ordered event and waits for the server, so that the event cannot be redelivered
    /// after its successor has started.
    async fn send_confirmed(self: &Arc<Self>, ack: OutboundMessage) -> Result<(), TransportError> {
        let deadline = deadline(PIN_TIMEOUT);
        let attempt = |session: Arc<Session>| {
            let ack = ack.clone();
            async move { session.request(Operation::Settle, ack, Inbox::confirmation, deadline).await }
        };
        let result = self
            .shared
            .retry_on_disconnect(Operation::Settle, &ack.subject, deadline, attempt)
            .await;
        // The event may be redelivered, so its successors must not start.
        if result.is_err() {
            let state = &mut *self.state.lock();
            self.perform(state.puller.stand_by(), state);
        }
        result.map(drop)
    }

    /// Sends a nak or termination without blocking. Can be called outside a runtime.
    fn send_detached(self: &Arc<Self>, ack: OutboundMessage) {
        if let Some(session) = self.shared.slot.current_session() {
            let sending = session.client.publish(ack.subject.clone(), ack.payload.clone());
            if let Some(Ok(())) = unconstrained(sending).now_or_never() {
                return;
            }
        }
        let consumer = Arc::clone(self);
        self.shared.slot.runtime().spawn(async move {
            if let Err(error) = consumer.send(Operation::Settle, ack).await {
                tracing::debug!(%error, "not settled; redelivery waits for the ack wait");
            }
        });
    }

    /// Sends naks and returns their number.
    fn requeue(self: &Arc<Self>, naks: Vec<(Subject, Bytes)>) -> u64 {
        let count = naks.len() as u64;
        self.state.lock().acks_sent += count;
        for (subject, payload) in naks {
            self.send_detached(ack_message(subject, payload));
        }
        count
    }

    /// Requeues the deliveries that the application still holds and returns their number.
    pub(crate) fn release_unacked(self: &Arc<Self>) -> u64 {
        let unacked = std::mem::take(&mut self.state.lock().unacked);
        self.requeue(unacked.into_values().map(|(subject, _)| (subject, NAK)).collect())
    }

    /// Lets the last pull end. A pull cannot be cancelled, and an event that arrives after the
    /// unsubscribe would be delayed by a whole ack wait.
    async fn wait_for_last_pull(&self) {
        let is_waiting = || {
            let state = self.state.lock();
            // A single server drops a pull without a subscriber, unless it was sent just before the
            // unsubscribe. That is rare, so the main risk is events in transit. On an ordered
            // consumer, one such event would delay all the others.
            let is_at_risk = self.shared.is_clustered
                || state.puller.pin().is_some()
                || state.puller.is_receiving(Instant::now());
            is_at_risk && state.puller.is_outstanding() && state.stop_at > Some(Instant::now())
        };
        while is_waiting() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Unsubscribes, requeues the buffered deliveries and returns their number. Waits for the last
    /// pull for at most `max_wait`.
    pub(crate) async fn unsubscribe(self: &Arc<Self>, max_wait: Duration) -> u64 {
        {
            let mut state = self.state.lock();
            state.start_unsubscribing();
            let limit = deadline(max_wait.min(state.puller.expiry() + pull::PACE));
            state.stop_at = Some(state.stop_at.map_or(limit, |earlier| earlier.min(limit)));
        }
        let _guard = self.unsubscribing.lock().await;
        self.wait_for_last_pull().await;

        // Collect the deliveries that are in transit or buffered.
        let mut messages = Vec::new();
        let subscriber = self.state.lock().subscriber.take();
        if let Some(mut subscriber) = subscriber
            && subscriber.drain().await.is_ok()
        {
            messages = subscriber.collect().await;
        }
        messages.retain(|message| self.ack_metadata(message).is_some());
        messages.extend(self.state.lock().buffered.drain(..).map(|next| next.message));

        // The naks follow the unsubscribe, so that the server redelivers to another subscriber.
        self.finish_unsubscribing();
        let naks = messages.into_iter().filter_map(|message| Some((message.reply?, NAK)));
        let count = self.requeue(naks.collect());
        self.state.lock().requeued += count;
        count
    }

    /// Returns the total of [`unsubscribe`](Self::unsubscribe), which also runs when the application
    /// drops the stream.
    pub(crate) fn requeued(&self) -> u64 {
        self.state.lock().requeued
    }

    fn finish_unsubscribing(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.subscriber = None;
        state.session = None;
        state.unsubscribed = true;
        let deferred = state.deferred_naks.take();
        drop(state);
        self.requeue(deferred.unwrap_or_default());
    }
}

fn ack_message(subject: Subject, payload: Bytes) -> OutboundMessage {
    OutboundMessage { subject, reply: None, payload, headers: None }
}

/// The application's end of a consumer. Dropping it unsubscribes.
struct DeliveryStream {
    consumer: Arc<Consumer>,
    _handle: Handle,
    _alive: watch::Sender<()>,
}

impl Stream for DeliveryStream {
    type Item = Result<Delivery, ReceiveError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.consumer.poll_next(context)
    }
}

impl Drop for DeliveryStream {
    fn drop(&mut self) {
        self.consumer.state.lock().start_unsubscribing();
        self.consumer.shared.slot.subscriptions().mark_dropped(self.consumer.id);
    }
}
