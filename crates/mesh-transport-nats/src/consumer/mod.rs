//! JetStream push consumers.
//!
//! The application polls the subscription directly. A background task extends the ack wait of buffered
//! deliveries, checks that the consumer still exists, and resubscribes after a reconnect.
//!
//! Acknowledgements are repeated only on a cluster. If one is lost, the server redelivers the message.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use async_nats::message::OutboundMessage;
use async_nats::{Message, Subject, Subscriber};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt};
use mesh_core::dead_letter::FailureRecord;
use mesh_core::port::{
    AckKind, Acker, AppendOptions, ConsumeOptions, Deliveries, Delivery, DeliveryInfo, ErrorKind,
    Incoming, Operation, Reason, ReceiveError, RefusalReason, TransportError,
};
use mesh_core::subject::Filter;
use mesh_core::topology::{
    AckMetadata, AckPrefix, ConsumerConfig, ConsumerRef, DeliverySubject, Inbox, StreamName,
};
use mesh_transport_util::{CloseStage, closed_error, deadline, runtime_shutdown_error};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use tokio::sync::watch;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, MissedTickBehavior};

use crate::client::{Handle, Shared};
use crate::convert::{Decoder, refused};
use crate::error::error;
use crate::failover::RecentAcks;
use crate::jetstream::NotFoundTimer;
use crate::pending::Registration;
use crate::publish;
use crate::session::{Session, Subscription};

const CONSUME: Operation = Operation::Consume;
const ACK: Bytes = Bytes::from_static(b"+ACK");
const NAK: Bytes = Bytes::from_static(b"-NAK");
const IN_PROGRESS: Bytes = Bytes::from_static(b"+WPI");
const TERM_INVALID_SUBJECT: Bytes = Bytes::from_static(b"+TERM undecodable: invalid subject");
/// The server stores the end of a delay as 63 bits of nanoseconds. An overflow redelivers immediately.
const MAX_NAK_DELAY: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// Maximum time that an acknowledgement waits for a session or for buffer space.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum interval between checks that the consumer still exists.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a failed existence check is repeated.
const PING_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of buffered errors about messages that are not deliveries.
const MAX_ERRORS: usize = 256;
/// Maximum size of a termination reason after JSON escaping. ADVISORIES accepts 2,048 bytes, and the
/// other fields of the server's advisory take less than 512.
const MAX_ESCAPED_REASON: usize = 1536;

/// Subscribes to a durable consumer.
pub(crate) async fn consume(
    handle: &Handle,
    consumers: &Consumers,
    reference: ConsumerRef,
    options: ConsumeOptions,
) -> Result<Deliveries, TransportError> {
    let (name, deadline) = (reference.to_string(), deadline(options.timeout));
    let consumer = Arc::new(Consumer {
        id: handle.slot.next_id(),
        shared: Arc::clone(handle),
        config: options.config.unwrap_or_else(|| ConsumerConfig::for_stream(reference.stream)),
        patterns: options.patterns,
        prefetch: options.prefetch.get(),
        ack_prefix: AckPrefix::new(&reference),
        reference,
        state: Mutex::default(),
        unsubscribing: tokio::sync::Mutex::default(),
    });
    let attempt = |session: Arc<Session>| {
        let consumer = &consumer;
        async move { Ok((consumer.subscribe(&session, deadline).await?, session)) }
    };
    let (ended, session) = handle.retry_on_disconnect(CONSUME, &name, deadline, attempt).await?;
    consumers.add(&consumer);
    let (alive, stream_dropped) = watch::channel(());
    let task = Task {
        consumer: Arc::clone(&consumer),
        session,
        ended,
        subscribed: true,
        not_found: NotFoundTimer::default(),
        error: Some(runtime_shutdown_error(CONSUME)),
    };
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
    config: ConsumerConfig,
    patterns: Vec<Filter>,
    /// Maximum number of unacknowledged deliveries passed to the application.
    prefetch: usize,
    ack_prefix: AckPrefix,
    state: Mutex<State>,
    /// Serializes [`Consumer::unsubscribe`].
    unsubscribing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    subscriber: Option<Subscriber>,
    /// Deliveries that wait for the application, with the time of their last ack wait extension.
    buffered: VecDeque<(Message, Instant)>,
    errors: VecDeque<ReceiveError>,
    decoder: Decoder,
    /// The ack subjects of the deliveries passed to the application.
    unacked: FxHashMap<u64, Subject>,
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
    waker: Option<Waker>,
}

impl State {
    fn poll_subscriber(&mut self, context: &mut Context<'_>) -> Poll<Message> {
        match self.subscriber.as_mut().map(|subscriber| subscriber.poll_next_unpin(context)) {
            Some(Poll::Ready(Some(message))) => Poll::Ready(message),
            // If the session has ended, the background task resubscribes and wakes the application.
            _ => Poll::Pending,
        }
    }

    fn start_unsubscribing(&mut self) {
        if !self.unsubscribed {
            self.deferred_naks.get_or_insert_default();
        }
    }
}

fn wake(mut state: MutexGuard<'_, State>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl Consumer {
    /// Checks that the consumer exists and subscribes to its deliveries. The returned future completes
    /// when the subscription ends.
    async fn subscribe(
        &self,
        session: &Session,
        deadline: Instant,
    ) -> Result<Registration, TransportError> {
        session.require_reliable_consumers(CONSUME)?;
        self.state.lock().recent_acks.assume_lost(self.config.max_ack_pending);
        self.confirm(session, CONSUME, deadline).await?;
        let subject = DeliverySubject::new(self.reference.clone()).to_subject();
        let group = self.config.shared.then_some(self.reference.consumer.as_str());
        let Subscription { messages, ended } =
            session.subscribe(CONSUME, subject.as_str(), group, deadline).await?;
        // Deliveries from the previous session can still be acknowledged.
        self.buffer_received();
        let mut state = self.state.lock();
        state.subscriber = Some(messages);
        wake(state);
        self.shared.slot.register_subscription(self.id, session);
        Ok(ended)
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
            // A ping is lost if the consumer's leader fails.
            let retry_at = Instant::now() + 2 * PING_INTERVAL;
            let limit = if self.shared.is_clustered { deadline.min(retry_at) } else { deadline };
            match self.ping(session, operation, limit).await {
                Err(error) if error.kind() == ErrorKind::TimedOut && limit < deadline => {}
                Err(error)
                    if error.kind() == ErrorKind::NotFound
                        && !timer.expired(session, NotFoundTimer::CALL)
                        && Instant::now() + PING_RETRY_DELAY < deadline => {}
                result => return result,
            }
            tokio::time::sleep(PING_RETRY_DELAY).await;
        }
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
        let ping = ack_message(self.ack_prefix.probe_address().as_str().into(), IN_PROGRESS);
        let response = session.request(operation, ping, Inbox::confirmation, deadline).await;
        session.record_outcome(CONSUME, &response);
        if let Err(cause) = response {
            self.state.lock().recent_acks.assume_lost(self.config.max_ack_pending);
            let name = self.reference.to_string();
            return Err(match cause.kind() {
                ErrorKind::NoResponders => error(ErrorKind::NotFound, operation, &name)
                    .with_retryable(session.info.cluster.is_some()),
                _ => cause.with_subject(name),
            });
        }
        let lost = self.state.lock().recent_acks.take_lost(self.config.ack_wait);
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

    /// Moves received messages into the buffer, where their ack wait can be extended.
    fn buffer_received(&self) {
        let mut state = self.state.lock();
        let waker = state.waker.clone().unwrap_or_else(|| Waker::noop().clone());
        let mut context = Context::from_waker(&waker);
        let now = Instant::now();
        let mut discarded = 0_u64;
        loop {
            // tokio's budget would stop this loop after 128 messages.
            let next =
                pin!(unconstrained(poll_fn(|c| state.poll_subscriber(c)))).poll(&mut context);
            let Poll::Ready(message) = next else { break };
            if self.ack_metadata(&message).is_some() {
                state.buffered.push_back((message, now));
            } else if state.errors.len() < MAX_ERRORS {
                state.errors.push_back(refused(&message.subject, RefusalReason::ForeignAck));
            } else {
                discarded += 1;
            }
        }
        if discarded > 0 {
            tracing::warn!(consumer = %self.reference, discarded, "discarded messages that are not deliveries of this consumer");
        }
        if !state.buffered.is_empty() || !state.errors.is_empty() {
            wake(state);
        }
    }

    /// Sends a progress ack for each buffered delivery that has used a quarter of its ack wait.
    async fn extend_ack_waits(&self, session: &Session, deadline: Instant) {
        self.buffer_received();
        let now = Instant::now();
        let mut subjects = Vec::new();
        for (message, extended) in &mut self.state.lock().buffered {
            if now.duration_since(*extended) >= self.config.ack_wait / 4 {
                *extended = now;
                subjects.extend(message.reply.clone());
            }
        }
        for subject in subjects {
            // A failure means that the session is ending, which the background task handles.
            let _ = session
                .send(Operation::Progress, ack_message(subject, IN_PROGRESS), deadline)
                .await;
        }
    }

    fn poll_next(
        self: &Arc<Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Delivery, ReceiveError>>> {
        let mut state = self.state.lock();
        if let Some(error) = state.errors.pop_front() {
            return Poll::Ready(Some(Err(error)));
        }
        if state.stopped {
            return Poll::Ready(state.error.take().map(|error| Err(ReceiveError::Ended(error))));
        }
        if state.unacked.len() < self.prefetch {
            let buffered = state.buffered.pop_front().map(|(message, _)| Poll::Ready(message));
            if let Poll::Ready(message) = buffered.unwrap_or_else(|| state.poll_subscriber(context))
            {
                return Poll::Ready(Some(self.deliver(message, &mut state)));
            }
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }

    fn deliver(
        self: &Arc<Self>,
        mut message: Message,
        state: &mut State,
    ) -> Result<Delivery, ReceiveError> {
        let (Some(metadata), Some(ack_subject)) =
            (self.ack_metadata(&message), message.reply.take())
        else {
            return Err(refused(&message.subject, RefusalReason::ForeignAck));
        };
        // Only an invalid subject fails here. Every redelivery would too, and block a work queue.
        let message = state.decoder.decode(message).inspect_err(|_| {
            tracing::warn!(consumer = %self.reference, sequence = metadata.stream_sequence, "terminated a message with an invalid subject");
            state.acks_sent += 1;
            self.send_detached(ack_message(ack_subject.clone(), TERM_INVALID_SUBJECT));
        })?;
        if !self.patterns.is_empty() && !self.patterns.iter().any(|p| p.matches(message.subject()))
        {
            let (subject, reason) = (message.subject().clone(), RefusalReason::UnexpectedSubject);
            return Err(ReceiveError::Refused { subject, reason });
        }
        if metadata.stream_sequence > state.highest_sequence {
            state.highest_sequence = metadata.stream_sequence;
        } else {
            // A recreated stream reuses sequence numbers. An ack for the old message with this number
            // would acknowledge the new one.
            let is_stale = |old: AckMetadata| {
                old.stream_sequence == metadata.stream_sequence && old.time != metadata.time
            };
            state
                .unacked
                .retain(|_, subject| !self.ack_prefix.parse(subject).is_some_and(is_stale));
        }
        let info = DeliveryInfo {
            delivery_count: u32::try_from(metadata.delivered).unwrap_or(u32::MAX),
            max_deliveries: self.config.max_deliver,
            ack_wait: Some(self.config.ack_wait),
            sequence: Some(metadata.stream_sequence),
        };
        state.next_delivery += 1;
        let id = state.next_delivery;
        state.unacked.insert(id, ack_subject);
        let acker = NatsAcker { consumer: Arc::clone(self), id, recorded: AtomicBool::new(false) };
        Ok(Delivery::new(message, info, Box::new(acker)))
    }

    /// Marks a delivery as settled and returns the message to send, or `None` for a deferred nak.
    fn settle(&self, id: u64, payload: Bytes) -> Result<Option<OutboundMessage>, TransportError> {
        let mut state = self.state.lock();
        let was_full = state.unacked.len() >= self.prefetch;
        let subject = state.unacked.remove(&id).ok_or_else(|| closed_error(Operation::Settle))?;
        if let Some(deferred) = state.deferred_naks.as_mut().filter(|_| payload.starts_with(&NAK)) {
            deferred.push((subject, payload));
            return Ok(None);
        }
        state.acks_sent += 1;
        if self.shared.is_clustered && payload == ACK {
            state.recent_acks.record(subject.clone(), self.config.max_ack_pending);
        }
        if was_full {
            wake(state);
        }
        Ok(Some(ack_message(subject, payload)))
    }

    async fn send(&self, operation: Operation, ack: OutboundMessage) -> Result<(), TransportError> {
        let deadline = deadline(ACK_TIMEOUT.min(self.config.ack_wait));
        self.shared.slot.session(operation, deadline).await?.send(operation, ack, deadline).await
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
        self.requeue(unacked.into_values().map(|subject| (subject, NAK)).collect())
    }

    /// Unsubscribes, requeues the buffered deliveries and returns their number.
    pub(crate) async fn unsubscribe(self: &Arc<Self>) -> u64 {
        let _guard = self.unsubscribing.lock().await;
        self.state.lock().start_unsubscribing();
        self.buffer_received();
        let mut messages = Vec::new();
        let subscriber = self.state.lock().subscriber.take();
        if let Some(mut subscriber) = subscriber
            && subscriber.drain().await.is_ok()
        {
            messages = subscriber.collect().await;
        }
        messages.retain(|message| self.ack_metadata(message).is_some());
        messages.extend(self.state.lock().buffered.drain(..).map(|(message, _)| message));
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
        state.unsubscribed = true;
        let deferred = state.deferred_naks.take();
        drop(state);
        self.requeue(deferred.unwrap_or_default());
    }
}

/// Returns the longest prefix of `reason` that fits into the server's advisory.
fn advisory_reason(reason: &Reason) -> &str {
    let (text, mut escaped) = (reason.as_str(), 0);
    for (offset, character) in text.char_indices() {
        // Go's JSON encoder also escapes characters that are special in HTML and JavaScript.
        escaped += match character {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => 6,
            '"' | '\\' => 2,
            _ => character.len_utf8(),
        };
        if escaped > MAX_ESCAPED_REASON {
            return &text[..offset];
        }
    }
    text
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

struct NatsAcker {
    consumer: Arc<Consumer>,
    id: u64,
    /// Whether a failure record has been stored for this delivery.
    recorded: AtomicBool,
}

impl NatsAcker {
    /// Returns the ack subject, or `Closed` if the delivery can no longer be settled.
    fn ack_subject(&self, operation: Operation) -> Result<Subject, TransportError> {
        let subject = self.consumer.state.lock().unacked.get(&self.id).cloned();
        subject.ok_or_else(|| closed_error(operation))
    }
}

#[async_trait]
impl Acker for NatsAcker {
    async fn settle(self: Box<Self>, kind: AckKind) -> Result<(), TransportError> {
        let payload = match kind {
            AckKind::Ack => ACK,
            AckKind::Nak { delay: None } => NAK,
            AckKind::Nak { delay: Some(delay) } => {
                format!("-NAK {{\"delay\": {}}}", delay.min(MAX_NAK_DELAY).as_nanos()).into()
            }
            // The advisory for a `+TERM` would report the failure a second time.
            AckKind::Terminate(_) if self.recorded.load(Ordering::Relaxed) => ACK,
            AckKind::Terminate(reason) => format!("+TERM {}", advisory_reason(&reason)).into(),
        };
        let Some(ack) = self.consumer.settle(self.id, payload)? else { return Ok(()) };
        self.consumer.send(Operation::Settle, ack).await
    }

    async fn progress(&self) -> Result<(), TransportError> {
        let subject = self.ack_subject(Operation::Progress)?;
        self.consumer.send(Operation::Progress, ack_message(subject, IN_PROGRESS)).await
    }

    async fn record_failure(&self, reason: &Reason) -> Result<(), TransportError> {
        let Consumer { reference, shared, ack_prefix, .. } = &*self.consumer;
        if reference.stream != StreamName::Events || self.recorded.load(Ordering::Relaxed) {
            return Ok(());
        }
        let metadata = ack_prefix.parse(&self.ack_subject(Operation::Settle)?);
        let metadata = metadata.ok_or_else(|| closed_error(Operation::Settle))?;
        let record = FailureRecord {
            consumer: reference.consumer.clone(),
            sequence: metadata.stream_sequence,
            deliveries: metadata.delivered,
            reason: Some(reason.clone()),
        };
        let message = record.to_message();
        shared.validate(&message, Operation::Append)?;
        publish::append(shared, &message, &AppendOptions::default()).await?;
        self.recorded.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn release(self: Box<Self>) {
        if let Ok(Some(nak)) = self.consumer.settle(self.id, NAK) {
            self.consumer.send_detached(nak);
        }
    }
}

/// The background task of a consumer. After the application drops its `DeliveryStream`, the task
/// runs until all deliveries are settled and the server has confirmed the acknowledgements, so that
/// `flush` and `close` still cover them.
struct Task {
    consumer: Arc<Consumer>,
    session: Arc<Session>,
    /// Completes when the current subscription ends.
    ended: Registration,
    subscribed: bool,
    not_found: NotFoundTimer,
    /// The error that the application receives when this task is dropped. The initial value is the
    /// error for a runtime that has shut down.
    error: Option<TransportError>,
}

impl Drop for Task {
    fn drop(&mut self) {
        self.consumer.finish_unsubscribing();
        let mut state = self.consumer.state.lock();
        state.stopped = true;
        state.error = self.error.take();
        wake(state);
        self.consumer.shared.slot.remove_subscription(self.consumer.id);
    }
}

impl Task {
    async fn run(mut self, stream_dropped: watch::Receiver<()>) {
        self.error = self.maintain(stream_dropped).await.err();
    }

    async fn maintain(
        &mut self,
        mut stream_dropped: watch::Receiver<()>,
    ) -> Result<(), TransportError> {
        let consumer = Arc::clone(&self.consumer);
        let slot = &consumer.shared.slot;
        let period = (consumer.config.ack_wait / 3).clamp(Duration::from_millis(10), PING_INTERVAL);
        let mut interval = tokio::time::interval(period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let session = Arc::clone(&self.session);
            tokio::select! {
                _ = interval.tick() => {
                    let deadline = deadline(ACK_TIMEOUT);
                    if self.subscribed {
                        consumer.extend_ack_waits(&session, deadline).await;
                    } else if consumer.state.lock().unacked.is_empty() && consumer.unconfirmed() == 0 {
                        return Ok(());
                    }
                    self.check(consumer.ping(&session, CONSUME, deadline).await)?;
                }
                _ = session.pending.ended() => {
                    if !self.resubscribe().await? {
                        return Ok(());
                    }
                }
                _ = stream_dropped.changed(), if self.subscribed => {
                    self.subscribed = false;
                    consumer.unsubscribe().await;
                    slot.remove_subscription(consumer.id);
                }
                Err(error) = &mut self.ended, if self.subscribed => self.check(Err(error))?,
                () = slot.wait_for_stage(CloseStage::Draining) => return Ok(()),
            }
        }
    }

    /// Fails if `result` shows that the consumer was deleted or its permission was revoked.
    fn check(&mut self, result: Result<(), TransportError>) -> Result<(), TransportError> {
        let Err(error) = result else {
            self.not_found = NotFoundTimer::default();
            return Ok(());
        };
        let deleted = error.kind() == ErrorKind::NotFound
            && self.not_found.expired(&self.session, NotFoundTimer::CONSUMER);
        if deleted || error.kind() == ErrorKind::Denied {
            return Err(error);
        }
        tracing::debug!(%error, "the consumer is unavailable");
        Ok(())
    }

    /// Moves to the next session. Returns `false` if the connection is closed.
    async fn resubscribe(&mut self) -> Result<bool, TransportError> {
        let consumer = Arc::clone(&self.consumer);
        let slot = &consumer.shared.slot;
        // Session IDs start at 1, and `session_after` skips sessions that have ended.
        while let Some(session) = slot.session_after(0).await {
            self.session = session;
            if !self.subscribed || slot.is_closing() {
                return Ok(true);
            }
            let deadline = deadline(consumer.shared.options.connect_timeout);
            match consumer.subscribe(&self.session, deadline).await {
                Ok(ended) => {
                    self.ended = ended;
                    self.not_found = NotFoundTimer::default();
                    return Ok(true);
                }
                Err(error) => {
                    self.check(Err(error.clone()))?;
                    if error.kind() != ErrorKind::NotFound {
                        self.session.disconnect(&format!("failed to resubscribe: {error}"));
                    }
                }
            }
        }
        Ok(false)
    }
}
