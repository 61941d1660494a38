//! At-most-once subscriptions. Each has a task that moves deliveries into a bounded buffer.

mod queue;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::{Fuse, FusedFuture as _, OptionFuture, join_all};
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use lapin::Channel;
use lapin::message::Delivery;
use lapin::types::ShortString;
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::port::{
    ErrorKind, Incoming, Operation, ReceiveError, RefusalReason, SubscribeOptions, Subscription,
    TransportError,
};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{AmqpExchange, AmqpRoute};
use mesh_transport_util::{CloseStage, Queue, deadline, runtime_shutdown_error};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::client::{Handle, Registration, register};
use crate::convert;
use crate::sender::{SenderPolicy, user_of};
use crate::session::{Binding, IsOpen as _, Session, declare_passive};

pub(crate) use queue::{ActiveQueue, QueueKind};

/// Completed when a subscription has buffered everything that the broker held for it.
type FlushRequest = oneshot::Sender<()>;

/// Converts a validated message to a stream item. `Ok(None)` discards it during shutdown.
type Decode<T> = Box<dyn Fn(Received) -> Result<Option<T>, RefusalReason> + Send + Sync>;

/// A message that matches its subscription's filter.
pub(crate) struct Received {
    pub(crate) message: Message,
    /// The sender's login name, verified by the broker. A legacy module may omit it.
    pub(crate) user: Option<String>,
    /// The sender, if it is a member of the mesh.
    pub(crate) sender: Option<Principal>,
    pub(crate) is_legacy_caller: bool,
    /// The name of the reply queue, which need not be a valid subject if the caller is legacy.
    pub(crate) reply_to: Option<ShortString>,
    pub(crate) correlation_id: Option<ShortString>,
}

/// The parameters of a subscription.
pub(crate) struct Config {
    pub(crate) operation: Operation,
    pub(crate) filter: Filter,
    pub(crate) queue: QueueKind,
    pub(crate) buffer: usize,
    pub(crate) deadline: Instant,
}

/// The subscriptions of a client.
#[derive(Default)]
pub(crate) struct Subscriptions {
    flushes: Mutex<Vec<mpsc::Sender<FlushRequest>>>,
    /// Changes to drain the served requests. Each has a receiver until it has done so.
    drain_calls: watch::Sender<()>,
}

impl Subscriptions {
    pub(crate) async fn subscribe(
        &self,
        handle: &Arc<Handle>,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<Subscription, TransportError> {
        let queue = match &options.group {
            Some(group) => QueueKind::group(group, &filter),
            None => QueueKind::Subscriber(filter.clone()),
        };
        let buffer = options.buffer.get();
        let deadline = deadline(options.timeout);
        let config = Config { operation: Operation::Subscribe, filter, queue, buffer, deadline };
        self.start(handle, config, Box::new(|received| Ok(Some(received.message)))).await
    }

    /// Starts a subscription and waits until the broker has accepted it. If the future is dropped,
    /// the background task unsubscribes.
    pub(crate) async fn start<T: Send + 'static>(
        &self,
        handle: &Arc<Handle>,
        config: Config,
        decode: Decode<T>,
    ) -> Result<Incoming<T>, TransportError> {
        let operation = config.operation;
        let bindings = AmqpExchange::bindings(&config.filter);
        if bindings.is_empty() {
            return Err(TransportError::new(ErrorKind::Unsupported, operation)
                .with_subject(&config.filter)
                .with_detail(
                    "this subject is routed directly to a queue and cannot be subscribed to",
                ));
        }
        let session = handle.client.session(operation, config.deadline).await?;
        let (guard, registration) = register(handle, &session);
        let (flush, flush_requests) = mpsc::channel(1);
        {
            let mut all = self.flushes.lock();
            all.retain(|flush| !flush.is_closed());
            all.push(flush);
        }
        let buffer = Arc::new(Queue::new(config.buffer));
        let task = Task {
            router: Router { config, bindings, decode, buffer: Arc::clone(&buffer) },
            registration,
            flush_requests,
            pending_flush: None,
            drain_request: (operation == Operation::Serve).then(|| self.drain_calls.subscribe()),
        };
        let (ready, subscribed) = oneshot::channel();
        handle.client.slot.runtime().spawn(task.run(session, ready));
        subscribed.await.unwrap_or_else(|_| Err(runtime_shutdown_error(operation)))?;
        let subscriber = Subscriber { buffer, _handle: Arc::clone(handle) };
        Ok(Incoming::with_drain(subscriber, move |subscriber| {
            // The task cancels the consumer, buffers its last deliveries and ends the stream.
            drop(guard);
            subscriber
        }))
    }

    /// Cancels the consumers of served requests, and waits until their last calls are buffered.
    pub(crate) async fn drain_calls(&self) {
        self.drain_calls.send_replace(());
        self.drain_calls.closed().await;
    }

    /// Waits until every subscription has either buffered the messages now in its queue or ended.
    pub(crate) async fn flush(&self) {
        let all = self.flushes.lock().clone();
        let flush_one = |flush: mpsc::Sender<_>| async move {
            let (request, done) = oneshot::channel();
            let _ = flush.send(request).await;
            let _ = done.await;
        };
        join_all(all.into_iter().map(flush_one)).await;
    }
}

struct Subscriber<T> {
    buffer: Arc<Queue<T>>,
    /// Keeps the connection open.
    _handle: Arc<Handle>,
}

impl<T> Stream for Subscriber<T> {
    type Item = Result<T, ReceiveError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.buffer.poll(cx)
    }
}

/// Routes the deliveries of one subscription to its buffer.
struct Router<T> {
    config: Config,
    bindings: Vec<Binding>,
    decode: Decode<T>,
    buffer: Arc<Queue<T>>,
}

impl<T: Send> Router<T> {
    async fn open(
        &self,
        session: Arc<Session>,
        deadline: Instant,
    ) -> Result<ActiveQueue, TransportError> {
        let Config { operation, filter, queue, .. } = &self.config;
        let opened = ActiveQueue::open(session, *operation, deadline, queue, &self.bindings).await;
        opened.map_err(|error| error.with_subject(filter))
    }

    /// Validates a delivery. Returns `Ok(None)` if a binding matches it but the filter does not.
    fn validate(
        &self,
        senders: SenderPolicy<'_>,
        key: &Subject,
        delivery: Delivery,
    ) -> Result<Option<T>, ReceiveError> {
        let Delivery { exchange, properties, data, .. } = delivery;
        let refuse =
            |subject: &Subject, reason| ReceiveError::Refused { subject: subject.clone(), reason };
        let unexpected = || refuse(key, RefusalReason::UnexpectedSubject);
        let user = user_of(&properties);
        let sender = senders.identify(user);
        let exchange =
            AmqpExchange::NAMED.into_iter().find(|named| named.as_str() == exchange.as_str());
        let exchange = exchange.ok_or_else(unexpected)?;
        let subject = AmqpRoute::subject(exchange, key, sender.as_ref()).ok_or_else(unexpected)?;
        if !self.config.filter.matches(&subject) {
            // A binding can be wider than the filter. A key that no binding matches has bypassed
            // the broker's permission check through a CC or BCC header.
            let matches = |(bound, pattern): &Binding| *bound == exchange && pattern.matches(key);
            return if self.bindings.iter().any(matches) { Ok(None) } else { Err(unexpected()) };
        }
        senders.check(&subject, user).map_err(|reason| refuse(key, reason))?;
        let is_legacy_caller = senders.is_legacy_caller(user);
        let reply_to = properties.reply_to().clone();
        let with_reply = !is_legacy_caller
            || reply_to.as_ref().is_some_and(|queue| Subject::new(queue.as_str()).is_ok());
        let message = convert::decode_message(subject.clone(), &properties, data, with_reply);
        let message = message.ok_or_else(|| refuse(&subject, RefusalReason::Malformed))?;
        let user = user.map(str::to_owned);
        let correlation_id = properties.correlation_id().clone();
        let received =
            Received { message, user, sender, is_legacy_caller, reply_to, correlation_id };
        (self.decode)(received).map_err(|reason| refuse(&subject, reason))
    }
}

impl<T> Drop for Router<T> {
    /// Ends the stream if the runtime shuts down. Has no effect if the stream has already ended.
    fn drop(&mut self) {
        self.buffer.end(Some(runtime_shutdown_error(self.config.operation)));
    }
}

/// The background task of a subscription.
struct Task<T> {
    router: Router<T>,
    registration: Registration,
    flush_requests: mpsc::Receiver<FlushRequest>,
    /// Stays pending across a resubscribe.
    pending_flush: Option<FlushRequest>,
    /// Present while this task serves requests and has not drained them.
    drain_request: Option<watch::Receiver<()>>,
}

/// Why a task stopped reading its queue.
enum Exit {
    /// The stream was dropped or drained, or the client is closing.
    Stopped,
    /// The session ended or the broker cancelled the consumer.
    Lost,
}

impl<T: Send> Task<T> {
    async fn run(
        mut self,
        session: Arc<Session>,
        ready: oneshot::Sender<Result<(), TransportError>>,
    ) {
        let first = self.router.open(Arc::clone(&session), self.router.config.deadline).await;
        let is_tool = matches!(self.router.config.queue, QueueKind::Tool(_));
        // The open queue, or the session in which to open it. A lost session must not be kept,
        // because its sockets stay open until it is dropped.
        let mut current = match first {
            Ok(queue) => {
                drop(session);
                Ok(queue)
            }
            // No request can arrive meanwhile, and the rest of the module must be able to start.
            Err(error) if is_tool && error.kind() == ErrorKind::Unavailable => {
                tracing::warn!(%error, "cannot serve the tool yet; retrying");
                Err(session)
            }
            Err(error) => {
                self.registration.unregister();
                let _ = ready.send(Err(error));
                return;
            }
        };
        let _ = ready.send(Ok(()));
        let error = loop {
            let session = match current {
                Ok(mut queue) => {
                    if let Exit::Stopped = self.read(&mut queue).await {
                        break None;
                    }
                    self.router.buffer.interrupt();
                    Arc::clone(&queue.session)
                }
                Err(session) => session,
            };
            let router = &self.router;
            let open = |session: Arc<Session>, deadline| async move {
                let opened = router.open(Arc::clone(&session), deadline).await;
                // The broker may be left with a half-configured exclusive queue.
                if opened.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut) {
                    session.abort("the broker did not respond to a subscription");
                }
                opened
            };
            let is_fatal = |error: &TransportError| !error.is_retryable();
            let timeout = self.registration.client.default_timeout();
            let reopening = self.registration.resubscribe(session, timeout, open, is_fatal);
            let drain_request = self.drain_request.as_mut().map(watch::Receiver::changed);
            let reopened = tokio::select! {
                biased;
                // There is no consumer to cancel, and the queue's node may stay down.
                Some(Ok(())) = OptionFuture::from(drain_request) => None,
                reopened = reopening => Some(reopened),
            };
            match reopened {
                Some(Ok(Some(queue))) => current = Ok(queue),
                Some(ended) => break ended.err(),
                None => {
                    self.finish_draining().await;
                    break None;
                }
            }
        };
        self.router.buffer.end(error);
    }

    /// Reports that the last call is buffered, and keeps the stream open until it is dropped or the
    /// client closes.
    async fn finish_draining(&mut self) {
        self.drain_request = None;
        // A flush has nothing left to wait for.
        self.flush_requests.close();
        while self.flush_requests.try_recv().is_ok() {}
        self.pending_flush = None;
        tokio::select! {
            () = self.registration.stream_dropped() => {}
            () = self.registration.client.slot.wait_for_stage(CloseStage::Draining) => {}
        }
    }

    /// Buffers the queue's messages and serves flushes, until the subscription stops or is lost.
    async fn read(&mut self, queue: &mut ActiveQueue) -> Exit {
        let operation = self.router.config.operation;
        let client = Arc::clone(&self.registration.client);
        let session = Arc::clone(&queue.session);
        let mut draining = pin!(client.slot.wait_for_stage(CloseStage::Draining));
        let mut closed = pin!(session.status.closed());
        // Completes when the queue is empty. It runs only while a flush is pending.
        let mut barrier = pin!(Fuse::terminated());
        loop {
            if self.pending_flush.is_some() && barrier.is_terminated() {
                let empty = wait_until_empty(queue.channel.clone(), queue.name.clone());
                barrier.set(session.call(operation, client.default_deadline(), empty).fuse());
            }
            let drain_request = self.drain_request.as_mut().map(watch::Receiver::changed);
            tokio::select! {
                biased;
                next = queue.deliveries.next() => match next {
                    Some(Ok(delivery)) => self.push(&session, delivery),
                    _ if client.slot.is_closing() => return Exit::Stopped,
                    ended => {
                        if session.is_open() {
                            let error = ended.and_then(Result::err).map(tracing::field::display);
                            tracing::warn!(error, queue = %queue.name, "subscription lost");
                        }
                        return Exit::Lost;
                    }
                },
                () = self.registration.stream_dropped() => break,
                () = &mut draining => break,
                Some(Ok(())) = OptionFuture::from(drain_request) => {
                    queue.cancel(operation, client.default_deadline()).await;
                    self.drain(queue);
                    self.finish_draining().await;
                    return Exit::Stopped;
                }
                _ = &mut closed => {
                    self.drain(queue);
                    return Exit::Lost;
                }
                result = &mut barrier => {
                    if !self.drain(queue) || !queue.channel.is_open() {
                        return Exit::Lost;
                    }
                    // After a timeout, wait again for the queue to empty if the caller of `flush`
                    // is still waiting.
                    let finished = self.pending_flush.take_if(|done| result.is_ok() || done.is_closed());
                    let _ = finished.map(|done| done.send(()));
                }
                Some(request) = self.flush_requests.recv(), if self.pending_flush.is_none() => {
                    self.pending_flush = Some(request);
                }
            }
        }
        queue.cancel(operation, client.default_deadline()).await;
        self.drain(queue);
        Exit::Stopped
    }

    /// Buffers the deliveries that have already arrived. Returns `false` if the consumer has ended.
    fn drain(&self, queue: &mut ActiveQueue) -> bool {
        while let Some(next) = queue.deliveries.next().now_or_never() {
            let Some(Ok(delivery)) = next else { return false };
            self.push(&queue.session, delivery);
        }
        true
    }

    fn push(&self, session: &Session, delivery: Delivery) {
        let refused = &self.registration.client.refused;
        let Ok(key) = Subject::new(delivery.routing_key.as_str()) else {
            let client = &self.registration.client;
            if client.refusal_log.admit(client.clock.monotonic()) {
                tracing::warn!("refused a message whose routing key is not a valid subject");
            }
            return refused.increment();
        };
        match self.router.validate(SenderPolicy::of(session), &key, delivery) {
            Ok(Some(item)) => self.router.buffer.push(item),
            Ok(None) => {}
            Err(error) => {
                refused.increment();
                self.router.buffer.push_error(error);
            }
        }
    }
}

/// Waits until everything that the queue holds now has been delivered on `channel`.
async fn wait_until_empty(channel: Channel, queue: ShortString) -> lapin::Result<()> {
    while declare_passive(&channel, queue.as_str()).await?.message_count() > 0 {}
    // The queue has handed its messages to the channel, which sends them before its next reply.
    declare_passive(&channel, queue.as_str()).await.map(drop)
}
