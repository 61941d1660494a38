//! Durable consumers.
//!
//! The application's delivery stream polls lapin directly. A background [`task`] sends batched
//! acknowledgements and delayed naks, and opens a new channel when the current one is lost. The
//! broker then redelivers everything that was unsettled, and settling an old delivery fails with
//! `Disconnected`.
//!
//! Three modules handle special situations:
//!
//! - After repeated crashes, [isolation] fetches events one at a time, so that the event that causes
//!   the crashes does not take others to the delivery limit.
//! - When events that wait for a retry fill the prefetch, a [renewal] makes room for new ones.
//! - The subscribers of an ordered consumer hold an [election], so that only one receives events. The
//!   others are standbys, and have no channel.

mod acker;
mod acks;
mod backlog;
mod channel;
mod declare;
mod decode;
mod election;
mod isolation;
mod obstacle;
mod renewal;
mod task;

use std::collections::{HashSet, VecDeque};
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use acker::AmqpAcker;
use acks::AckCounter;
use channel::{ConsumerChannel, Delayed, Start, take_buffered};
use futures_util::Stream;
use lapin::options::{BasicCancelOptions, BasicConsumeOptions, BasicGetOptions, BasicQosOptions};
use mesh_core::event::DeliverySettings;
use mesh_core::port::{
    ConsumeOptions, Deliveries, Delivery, DeliveryInfo, ErrorKind, Incoming, Operation,
    ReceiveError, RefusalReason, SubscriberState, TransportError,
};
use mesh_core::subject::Filter;
use mesh_core::topology::{ConsumerConfig, ConsumerRef, StreamName};
use mesh_transport_util::{closed_error, deadline, runtime_shutdown_error};
use obstacle::Obstacles;
use parking_lot::Mutex;
use task::Task;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::client::{Client, Handle, StreamGuard, register};
use crate::sender::SenderPolicy;
use crate::session::{IsOpen as _, Session};

const CONSUME: Operation = Operation::Consume;

/// The durable consumers of a client.
#[derive(Default)]
pub(crate) struct Consumers(Mutex<Vec<Weak<Consumer>>>);

impl Consumers {
    /// Starts a consumer and waits until the broker has accepted it. If the future is dropped, the
    /// background task cancels the consumer.
    pub(crate) async fn consume(
        &self,
        handle: &Arc<Handle>,
        reference: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, TransportError> {
        let client = &handle.client;
        let deadline = deadline(options.timeout);
        let session = client.session(CONSUME, deadline).await?;
        let config = options.config.unwrap_or_else(|| ConsumerConfig::for_stream(reference.stream));
        let limit = match reference.stream {
            // A newer declaration must be delivered while an older one is still unsettled.
            StreamName::Nodes => options.prefetch.get(),
            _ => options.prefetch.get().min(config.max_ack_pending.max(1)),
        };
        let read_ahead = options.read_ahead.map_or(limit, NonZeroUsize::get).min(limit);
        let (prefetch, max_in_flight) = if config.ordered {
            (read_ahead, read_ahead)
        } else if session.consuming.is_lavinmq() {
            // Renewal is untested there, so the prefetch must have room for the waiting events.
            let fixed = read_ahead.max(DeliverySettings::FIXED_PREFETCH).min(limit);
            (fixed, fixed)
        } else {
            (read_ahead, limit)
        };
        // Only event queues have a delivery limit. The election cannot see a channel that fetches.
        let isolating = options.isolate_redeliveries
            && !config.ordered
            && reference.stream == StreamName::Events;
        client.requeued.lock().remove(&reference);
        let consumer = Arc::new(Consumer {
            client: Arc::clone(client),
            reference,
            config,
            patterns: options.patterns,
            prefetch: AtomicU16::new(prefetch.try_into().unwrap_or(u16::MAX)),
            max_in_flight,
            state: Mutex::new(State { isolating, ..State::default() }),
            subscribing: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        });
        {
            let mut all = self.0.lock();
            all.retain(|consumer| consumer.strong_count() > 0);
            all.push(Arc::downgrade(&consumer));
        }
        let (guard, registration) = register(handle, &session);
        let task = Task { consumer: Arc::clone(&consumer), registration };
        let (ready, started) = oneshot::channel();
        client.slot.runtime().spawn(task.run(session, deadline, ready));
        started.await.unwrap_or_else(|_| Err(runtime_shutdown_error(CONSUME)))?;
        Ok(Incoming::new(DeliveryStream { consumer, _guard: guard }))
    }

    pub(crate) fn active(&self) -> Vec<Arc<Consumer>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn state(&self, reference: &ConsumerRef) -> Option<SubscriberState> {
        let consumer = self.active().into_iter().rfind(|other| other.reference == *reference)?;
        let state = consumer.state.lock();
        let delayed = state.channel.as_ref().map_or(0, |current| current.delayed.len());
        Some(SubscriberState {
            ordered: consumer.config.ordered,
            standby: consumer.config.ordered && state.channel.is_none(),
            full: state.in_flight.len() + delayed >= consumer.max_in_flight,
            filters: None,
            error: state.obstacles.error(),
        })
    }
}

/// The state shared by a delivery stream, its deliveries and its background task.
pub(crate) struct Consumer {
    client: Arc<Client>,
    reference: ConsumerRef,
    config: ConsumerConfig,
    patterns: Vec<Filter>,
    /// The limit of unsettled deliveries for one AMQP consumer. On an older broker, a [renewal] can
    /// raise it.
    prefetch: AtomicU16,
    /// The number of unsettled deliveries at which renewals stop. If it equals the prefetch, there
    /// are none.
    max_in_flight: usize,
    state: Mutex<State>,
    /// Makes `close` wait for a fetch, renewal or cancellation that is already in progress.
    subscribing: tokio::sync::Mutex<()>,
    /// Wakes the background task.
    changed: Notify,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct DeliveryId {
    /// The value of [`State::generation`] when the delivery was received.
    generation: u64,
    tag: u64,
}

#[derive(Default)]
struct State {
    channel: Option<ConsumerChannel>,
    /// Incremented for each new channel.
    generation: u64,
    /// Notified when `generation` changes.
    replaced: Arc<Notify>,
    /// Whether the active subscriber of an ordered consumer is about to close its channel.
    resigning: bool,
    obstacles: Obstacles,
    /// Deliveries that the application holds, including those from lost channels.
    in_flight: HashSet<DeliveryId>,
    ack_counter: AckCounter,
    ignore_delivery_count: bool,
    /// Whether a new channel starts in isolation.
    isolating: bool,
    /// Whether the module declares or binds its own queue, which may then lack a dead-letter
    /// exchange.
    owns_queue: bool,
    /// Set when the stream has ended. Holds the error until the stream has yielded it.
    end: Option<Option<TransportError>>,
    /// Whether the application's latest poll found no message.
    is_awaited: bool,
    waker: Option<Waker>,
}

impl State {
    /// Replaces the channel. The broker redelivers the unsettled messages of the old one.
    fn set_channel(&mut self, channel: Option<ConsumerChannel>) {
        if let Some(mut old) = std::mem::replace(&mut self.channel, channel) {
            old.send_acks();
        }
        self.generation += 1;
        self.replaced.notify_waiters();
        self.ack_counter.channel_lost();
        self.wake();
    }

    /// Returns the channel on which `id` can be settled, if it is still open.
    fn channel_of(&mut self, id: DeliveryId) -> Option<&mut ConsumerChannel> {
        let is_current = id.generation == self.generation;
        self.channel.as_mut().filter(|current| is_current && current.channel.is_open())
    }

    /// Requeues `tags` and the delayed deliveries that end with the stream, and returns their number.
    /// If the channel of `generation` has been replaced, the broker has requeued them already.
    fn requeue_unreceived(&mut self, generation: u64, mut tags: Vec<u64>) -> u64 {
        if let Some(current) = &mut self.channel
            && self.generation == generation
        {
            let delayed = current.delayed.extract_if(.., |delayed| !delayed.outlives_stream);
            tags.extend(delayed.map(|delayed| delayed.tag));
            for tag in &tags {
                current.requeue(*tag);
            }
        }
        tags.len() as u64
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Consumer {
    fn prefetch(&self) -> u16 {
        self.prefetch.load(Ordering::Relaxed)
    }

    /// Opens the first channel. Later channels declare nothing, so deleting the queue ends the stream.
    async fn start(&self, session: Arc<Session>, deadline: Instant) -> Result<(), TransportError> {
        let declared = declare::own_queue(self, &session, deadline).await;
        self.state.lock().owns_queue =
            declared.map_err(|error| error.with_subject(self.reference.to_string()))?;
        if session.endpoint.standalone && !self.config.ordered {
            self.delete_old_lock(&session, deadline).await;
        }
        self.open(session, deadline).await
    }

    /// Returns the timeout of an [`open`](Self::open) that no caller waits for. An election takes over
    /// 30 round trips. It starts again after a timeout, so on a slow link it would never end.
    fn reopen_timeout(&self) -> Duration {
        self.client.default_timeout() * if self.config.ordered { 3 } else { 1 }
    }

    async fn open(&self, session: Arc<Session>, deadline: Instant) -> Result<(), TransportError> {
        let queues = self.reference.amqp_queues();
        let with_context = |error: TransportError| error.with_subject(self.reference.to_string());
        if self.config.ordered {
            return self.try_attach(session, &queues, deadline).await.map_err(with_context);
        }
        let start = if self.state.lock().isolating { Start::Isolated } else { Start::Consuming };
        let channel = ConsumerChannel::open(session, deadline, &queues, self.prefetch(), start);
        let channel = channel.await.map_err(with_context)?;
        self.state.lock().set_channel(Some(channel));
        // The first fetch reports a missing permission.
        self.fetch(deadline).await.map_err(with_context)
    }

    /// During isolation, fetches one message. Unless it is near the delivery limit, ends
    /// isolation and starts consuming with the full prefetch.
    async fn fetch(&self, deadline: Instant) -> Result<(), TransportError> {
        let _guard = self.subscribing.lock().await;
        let (session, channel, queue) = {
            let state = &mut *self.state.lock();
            let Some(current) = &mut state.channel else { return Ok(()) };
            let Some(isolation) = &current.isolation else { return Ok(()) };
            let queue = isolation.queue.clone();
            // The broker processes these before it replies to `basic.get`.
            current.send_acks();
            (Arc::clone(&current.session), current.channel.clone(), queue)
        };
        // A quorum queue counts each fetched message as a consumer until it is settled.
        let delivery = if self.may_add_consumer(&session, deadline).await? {
            let get = channel.basic_get(queue.as_str().into(), BasicGetOptions { no_ack: false });
            session.call(CONSUME, deadline, get).await?.map(|message| message.delivery)
        } else {
            None
        };
        let source = match &delivery {
            Some(delivery) if self.is_near_limit(delivery) => None,
            _ => {
                let consume = session.consume(&channel, &queue, BasicConsumeOptions::default());
                Some(session.call(CONSUME, deadline, consume).await?)
            }
        };
        let state = &mut *self.state.lock();
        state.isolating = source.is_none();
        state.wake();
        let Some(current) = &mut state.channel else { return Ok(()) };
        if let Some(source) = source {
            current.sources.push(source);
            current.isolation = None;
        }
        if let (Some(isolation), Some(delivery)) = (&mut current.isolation, &delivery) {
            isolation.fetched(delivery);
        }
        current.fetched.extend(delivery);
        Ok(())
    }

    /// Returns whether a message has used more than half of the delivery limit, which retries and
    /// ordinary restarts do not cause.
    fn is_near_limit(&self, delivery: &lapin::message::Delivery) -> bool {
        let count = decode::delivery_count(delivery, &mut self.state.lock().ignore_delivery_count);
        self.config.max_deliver.is_some_and(|limit| count - 1 > limit / 2)
    }

    /// Validates a delivery. Returns `Ok(None)` if it is not meant for this consumer.
    fn accept(
        self: &Arc<Self>,
        state: &mut State,
        delivery: lapin::message::Delivery,
    ) -> Result<Option<Delivery>, ReceiveError> {
        let id = DeliveryId { generation: state.generation, tag: delivery.delivery_tag };
        let received_at = Instant::now();
        if state.isolating {
            self.changed.notify_one();
        }
        let delivery_count = decode::delivery_count(&delivery, &mut state.ignore_delivery_count);
        let Some(channel) = &state.channel else { return Ok(None) };
        let is_standalone = channel.session.endpoint.standalone;
        let senders = SenderPolicy::of(&channel.session);
        let decoded = decode::message(&self.client, &self.reference, senders, delivery);
        let (message, verified) = match decoded {
            Ok(Some(decoded)) => decoded,
            Ok(None) => {
                self.send(state, id, Action::Ack);
                return Ok(None);
            }
            // A rejection could destroy the event of a legacy module that is not yet marked.
            Err(error @ ReceiveError::Refused { reason: RefusalReason::MissingUserId, .. })
                if state.owns_queue =>
            {
                // By default, the event's deliveries then last for 50 minutes.
                let due = received_at + self.config.ack_wait * 3;
                self.send(state, id, Action::RequeueAt { due, outlives_stream: false });
                return Err(error);
            }
            Err(error) => {
                self.send(state, id, Action::Reject);
                return Err(error);
            }
        };

        let info = DeliveryInfo {
            delivery_count,
            max_deliveries: self.config.max_deliver,
            ack_wait: None,
            sequence: None,
            ordered: self.config.ordered,
        };
        state.in_flight.insert(id);
        let writes_dead_letters = is_standalone && self.reference.stream == StreamName::Events;
        let event = writes_dead_letters.then(|| message.clone());
        let acker = AmqpAcker { consumer: Arc::clone(self), id, received_at, event };
        Ok(Some(Delivery::new(message, info, Box::new(acker)).with_sender_verified(verified)))
    }

    /// Settles a delivery on its channel. Returns `false` if that channel is lost.
    fn send(&self, state: &mut State, id: DeliveryId, action: Action) -> bool {
        let resigning = state.resigning;
        let Some(channel) = state.channel_of(id) else { return false };
        if let Some(isolation) = &mut channel.isolation {
            isolation.settled(id.tag);
        }
        match action {
            Action::Ack => {
                channel.acks.push(id.tag);
                if channel.acks.is_full() {
                    channel.send_acks();
                } else if channel.acks.start_timer() {
                    self.changed.notify_one();
                }
            }
            Action::Reject => channel.reject(id.tag),
            // Closing the channel returns all messages at once, which keeps their order.
            Action::Requeue | Action::RequeueAt { .. } if resigning => return true,
            // A lost nak has the same effect as a delivered one, so naks are not counted.
            Action::Requeue => return channel.requeue(id.tag),
            Action::RequeueAt { due, outlives_stream } => {
                channel.delayed.insert(Delayed { due, tag: id.tag, outlives_stream });
                self.changed.notify_one();
                return true;
            }
        }
        state.ack_counter.sent += 1;
        true
    }

    /// Stops deliveries, requeues those that the application has not received, and adds their number
    /// to [`Client::requeued`].
    async fn cancel(&self, deadline: Instant) {
        let Ok(_guard) = timeout_at(deadline, self.subscribing.lock()).await else { return };
        let mut unreceived = VecDeque::new();
        let (generation, session, channel, sources) = {
            let state = &mut *self.state.lock();
            let Some(current) = &mut state.channel else { return };
            current.send_acks();
            current.isolation = None;
            unreceived.append(&mut current.fetched);
            let sources = std::mem::take(&mut current.sources);
            (state.generation, Arc::clone(&current.session), current.channel.clone(), sources)
        };
        for mut source in sources {
            // If this fails, the broker requeues the deliveries when the channel closes.
            let cancel = channel.basic_cancel(source.tag(), BasicCancelOptions::default());
            let _ = session.call(CONSUME, deadline, cancel).await;
            take_buffered(&mut source, &mut unreceived);
        }
        let tags = unreceived.into_iter().map(|delivery| delivery.delivery_tag).collect();
        let count = self.state.lock().requeue_unreceived(generation, tags);
        *self.client.requeued.lock().entry(self.reference.clone()).or_default() += count;
        let _ = self.round_trip(&session, &channel, CONSUME, deadline).await;
    }

    /// Cancels the consumer, then requeues the deliveries that the application holds or has delayed.
    /// Returns their number.
    pub(crate) async fn release(&self, deadline: Instant) -> u64 {
        if self.client.slot.current_session().is_none() {
            return 0;
        }
        if self.config.ordered {
            return self.resign(deadline).await;
        }
        self.cancel(deadline).await;
        let state = &mut *self.state.lock();
        let mut unsettled = Vec::from_iter(state.in_flight.drain());
        let generation = state.generation;
        let delayed = state.channel.iter_mut().flat_map(|it| std::mem::take(&mut it.delayed));
        unsettled.extend(delayed.map(|delayed| DeliveryId { generation, tag: delayed.tag }));
        // The broker receives them back in the order in which it sent them.
        unsettled.sort_unstable_by_key(|id| id.tag);
        unsettled.into_iter().map(|id| u64::from(self.send(state, id, Action::Requeue))).sum()
    }

    /// Waits until the broker has processed all earlier acknowledgements.
    pub(crate) async fn flush(
        &self,
        operation: Operation,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let (session, channel, sent) = {
            let state = &mut *self.state.lock();
            // Only `flush` fails because of lost acknowledgements. `close` counts them in its
            // report instead.
            if operation == Operation::Flush && state.ack_counter.lost > 0 {
                let lost = std::mem::take(&mut state.ack_counter.lost);
                return Err(TransportError::new(ErrorKind::Disconnected, operation)
                    .with_subject(self.reference.to_string())
                    .with_detail(format!(
                        "{lost} acknowledgements may have been lost with their channel"
                    )));
            }
            let Some(current) = &mut state.channel else { return Ok(()) };
            if !current.session.is_open() && state.ack_counter.unconfirmed() == 0 {
                return Ok(());
            }
            current.send_acks();
            (Arc::clone(&current.session), current.channel.clone(), state.ack_counter.sent)
        };
        let result = self.round_trip(&session, &channel, operation, deadline).await;
        result.map_err(|error| error.with_subject(self.reference.to_string()))?;
        self.state.lock().ack_counter.confirm(sent);
        Ok(())
    }

    /// Returns the number of acknowledgements that may not have reached the broker.
    pub(crate) fn unconfirmed_acks(&self) -> u64 {
        self.state.lock().ack_counter.unconfirmed()
    }

    /// Waits until the broker has processed all earlier frames on `channel`.
    async fn round_trip(
        &self,
        session: &Session,
        channel: &lapin::Channel,
        operation: Operation,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let qos = channel.basic_qos(self.prefetch(), BasicQosOptions::default());
        session.call(operation, deadline, qos).await
    }

    fn channel_lost(&self, operation: Operation) -> TransportError {
        if self.client.slot.is_closing() {
            return closed_error(operation);
        }
        TransportError::new(ErrorKind::Disconnected, operation)
            .with_detail("the delivery's channel was lost; the message will be redelivered")
    }
}

/// How a delivery is settled on its channel.
#[derive(Clone, Copy)]
enum Action {
    Ack,
    Reject,
    Requeue,
    RequeueAt { due: Instant, outlives_stream: bool },
}

/// The application's end of a consumer.
struct DeliveryStream {
    consumer: Arc<Consumer>,
    _guard: StreamGuard,
}

impl Drop for DeliveryStream {
    fn drop(&mut self) {
        self.consumer.state.lock().resigning = self.consumer.config.ordered;
    }
}

impl Stream for DeliveryStream {
    type Item = Result<Delivery, ReceiveError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let consumer = &self.consumer;
        let state = &mut *consumer.state.lock();
        if let Some(end) = &mut state.end {
            return Poll::Ready(end.take().map(|error| Err(ReceiveError::Ended(error))));
        }
        state.is_awaited = false;
        while state.in_flight.len() < consumer.max_in_flight
            && let Some(delivery) =
                state.channel.as_mut().and_then(|current| current.poll_delivery(cx))
        {
            match consumer.accept(state, delivery) {
                Ok(Some(delivery)) => return Poll::Ready(Some(Ok(delivery))),
                Ok(None) => {}
                Err(error) => {
                    consumer.client.refused.increment();
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
        state.waker = Some(cx.waker().clone());
        state.is_awaited = true;
        if let Some(current) = &mut state.channel {
            // The application is idle, so the batch would not grow.
            current.send_acks();
            if current.cancelled || consumer.needs_renewal(state) {
                consumer.changed.notify_one();
            }
        }
        Poll::Pending
    }
}
