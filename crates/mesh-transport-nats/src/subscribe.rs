//! Core NATS subscriptions. A task moves messages into a bounded queue and resubscribes after a
//! reconnect.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_nats::StatusCode;
use futures_util::future::OptionFuture;
use futures_util::{FutureExt, Stream, StreamExt};
use mesh_core::message::{Message, MessageParts};
use mesh_core::port::{
    ErrorKind, Incoming, Operation, QueueGroup, ReceiveError, SubscribeOptions, TransportError,
};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::Inbox;
use mesh_transport_util::{CloseStage, Queue, deadline, runtime_shutdown_error};
use tokio::sync::watch;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use crate::client::{Handle, Shared};
use crate::convert::Decoder;
use crate::relay::outgoing::DRAIN_LIMIT;
use crate::session::{Session, Subscription};

pub(crate) async fn subscribe(
    handle: &Handle,
    filter: &Filter,
    options: &SubscribeOptions,
) -> Result<Incoming<Message>, TransportError> {
    let mut decoder = Decoder::for_filter(filter);
    let decode = move |message: async_nats::Message| {
        // The server sends this status to the reply subject of a message that had no subscriber.
        let is_status =
            message.status == Some(StatusCode::NO_RESPONDERS) && message.payload.is_empty();
        (!is_status).then(|| decoder.decode(message).map(strip_internal_reply))
    };
    let interest = Interest::new(Operation::Subscribe, filter, options.group.as_ref());
    let queue = Arc::new(Queue::new(options.buffer.get()));
    start(handle, interest, queue, options.timeout, decode).await
}

/// Removes a reply subject that the application did not set: one that the publisher's adapter
/// added, or one that the server substituted when the message crossed between accounts.
fn strip_internal_reply(message: Message) -> Message {
    let internal =
        |reply: &Subject| Inbox::is_transport_address(reply) || reply.as_str().starts_with("_R_.");
    if !message.reply().is_some_and(internal) {
        return message;
    }
    MessageParts { reply: None, ..message.into_parts() }.into()
}

/// The filter and queue group of a subscription.
pub(crate) struct Interest {
    operation: Operation,
    filter: Filter,
    group: Option<QueueGroup>,
}

impl Interest {
    pub(crate) fn new(operation: Operation, filter: &Filter, group: Option<&QueueGroup>) -> Self {
        Self { operation, filter: filter.clone(), group: group.cloned() }
    }

    async fn subscribe(
        &self,
        session: Arc<Session>,
        deadline: Instant,
    ) -> Result<Active, TransportError> {
        let overflows = session.overflows();
        let filter = self.filter.as_str();
        let group = self.group.as_ref().map(QueueGroup::as_str);
        let subscription = session.subscribe(self.operation, filter, group, deadline).await?;
        Ok(Active { session, subscription, overflows })
    }
}

/// A subscription in one session.
struct Active {
    session: Arc<Session>,
    subscription: Subscription,
    overflows: watch::Receiver<()>,
}

/// Subscribes and starts the task that fills `queue`. `decode` returns `None` to skip a message.
pub(crate) async fn start<T: Send + 'static>(
    handle: &Handle,
    interest: Interest,
    queue: Arc<Queue<T>>,
    timeout: Duration,
    decode: impl FnMut(async_nats::Message) -> Option<Result<T, ReceiveError>> + Send + 'static,
) -> Result<Incoming<T>, TransportError> {
    let operation = interest.operation;
    let deadline = deadline(timeout);
    let attempt = |session| interest.subscribe(session, deadline);
    let active = handle.retry_on_disconnect(operation, interest.filter.as_str(), deadline, attempt);
    let active = active.await?;
    let id = handle.slot.next_id();
    handle.slot.register_subscription(id, &active.session);
    let (stop, stopped) = watch::channel(());
    let task = Task {
        shared: Arc::clone(handle),
        id,
        interest,
        queue: Arc::clone(&queue),
        decode: Box::new(decode),
        stopped,
        drain_request: (operation == Operation::Serve).then(|| handle.drain_calls.subscribe()),
        error: Some(runtime_shutdown_error(operation)),
    };
    handle.slot.runtime().spawn(task.run(active));
    let receiver = Receiver { queue, id, handle: handle.clone(), stop };
    Ok(Incoming::with_drain(receiver, |receiver| {
        receiver.stop.send_replace(());
        receiver
    }))
}

/// The receiving end of a subscription. Dropping it unsubscribes.
struct Receiver<T> {
    queue: Arc<Queue<T>>,
    id: u64,
    handle: Handle,
    stop: watch::Sender<()>,
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.handle.slot.subscriptions().mark_dropped(self.id);
    }
}

impl<T> Stream for Receiver<T> {
    type Item = Result<T, ReceiveError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.queue.poll(context)
    }
}

type Decode<T> = dyn FnMut(async_nats::Message) -> Option<Result<T, ReceiveError>> + Send;

struct Task<T> {
    shared: Arc<Shared>,
    id: u64,
    interest: Interest,
    queue: Arc<Queue<T>>,
    decode: Box<Decode<T>>,
    /// Changes when the receiver is drained, and closes when it is dropped.
    stopped: watch::Receiver<()>,
    /// Present while this task serves requests and has not drained them.
    drain_request: Option<watch::Receiver<bool>>,
    /// The error that the subscriber receives when this task is dropped. The initial value is the
    /// error for a runtime that has shut down.
    error: Option<TransportError>,
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.shared.slot.remove_subscription(self.id);
        self.queue.end(self.error.take());
    }
}

impl<T: Send + 'static> Task<T> {
    async fn run(mut self, mut active: Active) {
        self.error = loop {
            match self.forward(&mut active).await {
                Ok(()) => break None,
                Err(error) if error.kind() == ErrorKind::Denied => break Some(error),
                Err(_) if self.shared.slot.is_closing() => break None,
                Err(_) => self.queue.interrupt(),
            }
            match self.resubscribe(active.session.id).await {
                Ok(Some(next)) => active = next,
                result => break result.err(),
            }
        };
    }

    /// Forwards messages until the receiver stops or the connection closes. Fails if the session
    /// ends or the server revokes the subscription.
    async fn forward(&mut self, active: &mut Active) -> Result<(), TransportError> {
        let Subscription { messages, ended } = &mut active.subscription;
        let shared = Arc::clone(&self.shared);
        let mut draining = pin!(shared.slot.wait_for_stage(CloseStage::Draining));
        loop {
            let drain_request = self.drain_request.as_mut().map(watch::Receiver::changed);
            tokio::select! {
                biased;
                // The client reads more messages in one poll than tokio's budget would let through.
                Some(message) = unconstrained(messages.next()) => self.push(message),
                Err(error) = &mut *ended => return Err(error),
                changed = self.stopped.changed() => {
                    if changed.is_ok() {
                        self.drain(&active.session, messages).await;
                    }
                    break;
                }
                () = &mut draining => {
                    self.push_arrived(messages);
                    break;
                }
                Some(_) = OptionFuture::from(drain_request) => {
                    self.drain(&active.session, messages).await;
                    self.drain_request = None;
                }
                // The client does not report how many messages it dropped.
                Ok(()) = active.overflows.changed() => self.queue.interrupt(),
            }
        }
        // This fails only if the session has ended, which also removes the subscription.
        let _ = messages.unsubscribe().await;
        Ok(())
    }

    /// Unsubscribes on the server, and forwards the messages that it had already sent.
    async fn drain(&mut self, session: &Session, messages: &mut async_nats::Subscriber) {
        // Both fail only if the session has ended, and then nothing is in transit.
        let _ = messages.unsubscribe_after(DRAIN_LIMIT).await;
        let deadline = deadline(self.shared.options.connect_timeout);
        let _ = session.barrier(self.interest.operation, deadline).await;
        self.push_arrived(messages);
    }

    fn push_arrived(&mut self, messages: &mut async_nats::Subscriber) {
        while let Some(Some(message)) = unconstrained(messages.next()).now_or_never() {
            self.push(message);
        }
    }

    fn push(&mut self, message: async_nats::Message) {
        match (self.decode)(message) {
            Some(Ok(item)) => self.queue.push(item),
            Some(Err(error)) => self.queue.push_error(error),
            None => {}
        }
    }

    /// Subscribes in the next session. Returns `None` if the connection or the receiver is gone.
    async fn resubscribe(&mut self, mut last: u64) -> Result<Option<Active>, TransportError> {
        loop {
            let session = tokio::select! {
                session = self.shared.slot.session_after(last) => session,
                _ = self.stopped.changed() => None,
            };
            let Some(session) = session else { return Ok(None) };
            last = session.id;
            let deadline = deadline(self.shared.options.connect_timeout);
            match self.interest.subscribe(Arc::clone(&session), deadline).await {
                Ok(active) => {
                    self.shared.slot.register_subscription(self.id, &session);
                    return Ok(Some(active));
                }
                Err(error) if error.kind() == ErrorKind::Denied => return Err(error),
                Err(error) => session.disconnect(&format!("failed to resubscribe: {error}")),
            }
        }
    }
}
