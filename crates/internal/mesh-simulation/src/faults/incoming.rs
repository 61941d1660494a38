//! Faults on incoming messages and on their acks and replies.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::Stream as _;
use futures_util::stream::unfold;
use mesh_core::message::{Headers, Message};
use mesh_core::port::{
    AckKind, Acker, Call, Delivery, ErrorKind, Incoming, Operation, Reason, ReceiveError, Replier,
    TransportError,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::injector::{Link, Revoke};
use super::plan::InjectionPoint;
use crate::trace::{self, Observer, TraceEvent, TraceKind};

/// The most messages that a delayed subscriber buffers. The rest stay in the wrapped transport.
const MAX_BUFFERED: usize = 1024;

/// The simulated state of a connection, and the observer of its operations, if there is one.
#[derive(Debug, Clone)]
pub(super) struct Context {
    pub(super) link: Arc<Link>,
    pub(super) observer: Option<Arc<dyn Observer>>,
}

impl Context {
    pub(super) fn record(&self, message: Option<&Message>, kind: TraceKind) {
        if let Some(observer) = &self.observer {
            let event = TraceEvent::new(self.link.clock.monotonic(), &self.link.principal, kind);
            observer.record(match message {
                Some(message) => TraceEvent {
                    payload: Some(message.payload().clone()),
                    ..event.with_message(message.subject(), message.headers())
                },
                None => event,
            });
        }
    }

    /// Simulates the network between client and broker, in one direction.
    pub(super) async fn transit(&self) {
        if let Some(observer) = &self.observer {
            observer.transit().await;
        }
    }

    /// Applies faults to `send`, which sends an ack or a reply. If a fault drops the ack or reply,
    /// returns `Ok` without running `send`.
    async fn respond(
        &self,
        point: InjectionPoint,
        operation: Operation,
        message: &Message,
        send: impl Future<Output = Result<(), TransportError>> + Send,
    ) -> Result<(), TransportError> {
        let link = &self.link;
        let subject = message.subject().as_str();
        if link.downtime().is_some() {
            return Err(link.error(operation).with_subject(subject));
        }
        let effects = link.inject(point, message.subject());
        if effects.crash {
            link.crash();
        }
        if effects.crash || effects.disconnected {
            return Err(link.error(operation).with_subject(subject));
        }
        if !effects.delay.is_zero() {
            link.while_connected(operation, subject, link.clock.sleep(effects.delay)).await?;
        }
        if effects.dropped {
            return Ok(());
        }
        link.while_connected(operation, subject, send).await??;
        if effects.unconfirmed {
            let error = TransportError::new(ErrorKind::TimedOut, operation).with_subject(subject);
            return Err(error.with_detail("injected loss of the confirmation"));
        }
        Ok(())
    }
}

/// An at-most-once message, a durable delivery or a request.
pub(super) trait Inbound: Sized + Send + 'static {
    const POINT: InjectionPoint;
    const OPERATION: Operation;

    fn message(&self) -> &Message;
    fn trace_kind(&self) -> TraceKind;

    /// Intercepts the ack or reply.
    fn intercept(self, _: &Context, _: &Arc<Abandoned>) -> Self {
        self
    }

    fn duplicate(&self, _: &Context, _: &Arc<Abandoned>) -> Option<Self> {
        None
    }

    /// Disposes of an item that never reaches the subscriber.
    fn lose(self, _: &Abandoned) {}
}

impl Inbound for Message {
    const POINT: InjectionPoint = InjectionPoint::Message;
    const OPERATION: Operation = Operation::Subscribe;

    fn message(&self) -> &Message {
        self
    }

    fn trace_kind(&self) -> TraceKind {
        TraceKind::Received
    }

    fn duplicate(&self, _: &Context, _: &Arc<Abandoned>) -> Option<Self> {
        Some(self.clone())
    }
}

impl Inbound for Delivery {
    const POINT: InjectionPoint = InjectionPoint::Delivery;
    const OPERATION: Operation = Operation::Consume;

    fn message(&self) -> &Message {
        self.message()
    }

    fn trace_kind(&self) -> TraceKind {
        TraceKind::Delivered { delivery_count: self.info().delivery_count }
    }

    fn intercept(self, context: &Context, abandoned: &Arc<Abandoned>) -> Self {
        let acker = FaultyAcker::new(&self, context, abandoned);
        let message = self.message().clone();
        let info = *self.info();
        let original = Arc::new(Mutex::new(Some(Arc::new(self))));
        context.link.unacked.add(&original);
        Self::new(message, info, Box::new(FaultyAcker { original: Some(original), ..acker }))
    }

    fn duplicate(&self, context: &Context, abandoned: &Arc<Abandoned>) -> Option<Self> {
        let acker = FaultyAcker::new(self, context, abandoned);
        Some(Self::new(self.message().clone(), *self.info(), Box::new(acker)))
    }

    fn lose(self, abandoned: &Abandoned) {
        abandoned.add(self);
    }
}

impl Inbound for Call {
    const POINT: InjectionPoint = InjectionPoint::Call;
    const OPERATION: Operation = Operation::Serve;

    fn message(&self) -> &Message {
        self.message()
    }

    fn trace_kind(&self) -> TraceKind {
        TraceKind::RequestReceived { id: trace::request_id(self.message().headers()) }
    }

    fn intercept(self, context: &Context, _: &Arc<Abandoned>) -> Self {
        let message = self.message().clone();
        let caller = self.caller().cloned();
        let arrived = self.received_at();
        let is_scoped = self.has_scoped_reply();
        let replier = FaultyReplier { context: context.clone(), call: self };
        let call = Self::new(message, caller, Box::new(replier)).with_scoped_reply(is_scoped);
        match arrived {
            Some(at) => call.with_received_at(at),
            None => call,
        }
    }
}

struct FaultyReplier {
    context: Context,
    call: Call,
}

#[async_trait]
impl Replier for FaultyReplier {
    async fn send(
        self: Box<Self>,
        mut headers: Headers,
        payload: Bytes,
    ) -> Result<(), TransportError> {
        let Self { context, call } = *self;
        let request = call.message().clone();
        if let Some(id) = trace::request_id(request.headers()) {
            trace::set_request_id(&mut headers, id);
        }
        context.transit().await;
        let send = call.reply(headers, payload);
        context.respond(InjectionPoint::Reply, Operation::Reply, &request, send).await
    }
}

struct FaultyAcker {
    context: Context,
    abandoned: Arc<Abandoned>,
    message: Message,
    /// `None` for a duplicate. The slot is empty once an outage has requeued the delivery.
    original: Option<Arc<Mutex<Option<Arc<Delivery>>>>>,
}

impl FaultyAcker {
    fn new(delivery: &Delivery, context: &Context, abandoned: &Arc<Abandoned>) -> Self {
        Self {
            context: context.clone(),
            abandoned: Arc::clone(abandoned),
            message: delivery.message().clone(),
            original: None,
        }
    }

    fn take(&self) -> Option<Delivery> {
        self.original.as_ref()?.lock().take().and_then(Arc::into_inner)
    }

    /// Leaves the delivery unacknowledged, unless it has been settled or requeued.
    fn abandon(&self) {
        if let Some(delivery) = self.take() {
            self.abandoned.add(delivery);
        }
    }

    fn requeued(&self, operation: Operation) -> TransportError {
        self.context.link.error(operation).with_subject(self.message.subject())
    }
}

#[async_trait]
impl Acker for FaultyAcker {
    async fn settle(self: Box<Self>, ack_kind: AckKind) -> Result<(), TransportError> {
        let Self { context, message, .. } = &*self;
        if let Some(observer) = context.observer.as_ref().filter(|_| !context.link.is_crashed()) {
            observer.before_settle(&context.link.principal, message);
        }
        context.transit().await;
        let send = async {
            let delivery = self.take().ok_or_else(|| self.requeued(Operation::Settle))?;
            delivery.settle(ack_kind.clone()).await
        };
        let result = match self.original {
            Some(_) => {
                context.respond(InjectionPoint::Settle, Operation::Settle, message, send).await
            }
            None => Ok(()),
        };
        self.abandon();
        let ack_kind = ack_kind.clone();
        let error = result.clone().err();
        context.record(Some(message), TraceKind::Settled { ack_kind, error });
        context.transit().await;
        result
    }

    async fn progress(&self) -> Result<(), TransportError> {
        let Some(original) = &self.original else { return Ok(()) };
        self.context.transit().await;
        let delivery = original.lock().clone().ok_or_else(|| self.requeued(Operation::Progress))?;
        let subject = self.message.subject().as_str();
        self.context.link.while_connected(Operation::Progress, subject, delivery.progress()).await?
    }

    async fn record_failure(&self, reason: &Reason) -> Result<(), TransportError> {
        let Some(original) = &self.original else { return Ok(()) };
        self.context.transit().await;
        let delivery = original.lock().clone().ok_or_else(|| self.requeued(Operation::Settle))?;
        let link = &self.context.link;
        let subject = self.message.subject().as_str();
        link.while_connected(Operation::Settle, subject, delivery.record_failure(reason)).await?
    }

    fn release(self: Box<Self>) {
        self.context.record(Some(&self.message), TraceKind::Released);
        // A disconnected client cannot requeue.
        if self.context.link.downtime().is_some() {
            self.abandon();
        }
    }
}

/// Deliveries whose ack was lost. They are held until their ack wait expires.
pub(super) struct Abandoned {
    link: Arc<Link>,
    deliveries: Mutex<Vec<(Duration, Delivery)>>,
    added: Notify,
}

impl Abandoned {
    fn add(&self, delivery: Delivery) {
        // Without an ack wait, an ack can only be lost when the connection is lost, and the broker
        // then requeues the delivery immediately.
        let Some(ack_wait) = delivery.info().ack_wait else { return };
        let deadline = self.link.clock.monotonic().saturating_add(ack_wait);
        self.deliveries.lock().push((deadline, delivery));
        self.added.notify_one();
    }

    /// Drops expired deliveries and returns the next deadline.
    fn expire(&self, now: Duration) -> Option<Duration> {
        // Dropped after the lock is released.
        let _expired: Vec<_> =
            self.deliveries.lock().extract_if(.., |(at, _)| *at <= now).collect();
        self.deliveries.lock().iter().map(|(deadline, _)| *deadline).min()
    }
}

impl Revoke for Abandoned {
    fn revoke(&self) {
        self.deliveries.revoke();
    }
}

/// Applies faults to a subscription.
pub(super) fn wrap<T: Inbound>(context: &Context, incoming: Incoming<T>) -> Incoming<T> {
    let link = &context.link;
    let inner = Arc::new(Mutex::new(Some(incoming)));
    let abandoned = Arc::new(Abandoned {
        link: Arc::clone(link),
        deliveries: Mutex::default(),
        added: Notify::new(),
    });
    link.subscriptions.add(&inner);
    link.unacked.add(&abandoned);
    if link.is_crashed() {
        inner.revoke();
    }
    let subscriber = Subscriber {
        context: context.clone(),
        inner,
        abandoned,
        last_outage: link.outage().number,
        delayed: VecDeque::new(),
        reordered: VecDeque::new(),
        paused_until: Duration::ZERO,
        state: State::Open,
    };
    Incoming::new(unfold(subscriber, |mut subscriber| async move {
        let item = subscriber.next().await?;
        if let Ok(inbound) = &item {
            subscriber.context.record(Some(inbound.message()), inbound.trace_kind());
        }
        Some((item, subscriber))
    }))
}

type Item<T> = Result<T, ReceiveError>;

/// A subscription with faults.
///
/// Each item of the wrapped subscription is lost, or enters one of two buffers. `delayed` keeps the
/// order of arrival, and also holds the items without a fault. An item in `reordered` waits for later
/// ones to overtake it. An outage empties both buffers.
struct Subscriber<T> {
    context: Context,
    /// Empty after a crash.
    inner: Arc<Mutex<Option<Incoming<T>>>>,
    abandoned: Arc<Abandoned>,
    /// The number of the newest outage that this subscriber has seen.
    last_outage: u64,
    /// Delayed items in arrival order, each with its release time.
    delayed: VecDeque<(Duration, Item<T>)>,
    reordered: VecDeque<Reordered<T>>,
    /// A `slow` fault stops reading until this time.
    paused_until: Duration,
    state: State,
}

/// An item that is held back.
struct Reordered<T> {
    inbound: T,
    /// The number of items that must still overtake it.
    behind: u8,
    /// The time at which it is released in any case.
    deadline: Duration,
}

enum State {
    Open,
    /// The wrapped subscription has ended. Buffered items come before the error, if there is one.
    Draining(Option<ReceiveError>),
    Finished,
}

impl<T: Inbound> Subscriber<T> {
    fn is_open(&self) -> bool {
        matches!(self.state, State::Open)
    }

    async fn next(&mut self) -> Option<Item<T>> {
        let link = Arc::clone(&self.context.link);
        while !matches!(self.state, State::Finished) {
            let outage = link.outage();
            if outage.crashed || outage.number != self.last_outage {
                self.wait_for_reconnect().await;
                if link.is_crashed() {
                    self.state = State::Finished;
                    return Some(Err(ReceiveError::Ended(link.error(T::OPERATION))));
                } else if self.is_open() {
                    return Some(Err(ReceiveError::Interrupted));
                }
            }

            let now = link.clock.monotonic();
            let next_expiry = self.abandoned.expire(now);
            if let Some(item) = self.pop_ready(now) {
                return Some(item);
            }
            if self.delayed.is_empty()
                && let State::Draining(error) = &mut self.state
            {
                let error = error.take();
                self.state = State::Finished;
                return error.map(Err);
            }

            let has_capacity = self.delayed.len() + self.reordered.len() < MAX_BUFFERED;
            let should_read = self.is_open() && has_capacity && self.paused_until <= now;
            let wake = self.next_release(now).into_iter().chain(next_expiry).min();
            let timeout = wake.map(|at| at.saturating_sub(now));
            if let Some(item) = self.wait(timeout, should_read).await {
                self.accept(item);
            }
        }
        None
    }

    /// Returns the time at which a buffered item becomes due or the pause ends.
    fn next_release(&self, now: Duration) -> Option<Duration> {
        let delayed = self.delayed.front().map(|(at, _)| *at);
        let reordered = self.reordered.iter().map(|held| held.deadline).min();
        let paused = Some(self.paused_until).filter(|until| *until > now);
        [delayed, reordered, paused].into_iter().flatten().min()
    }

    fn pop_ready(&mut self, now: Duration) -> Option<Item<T>> {
        let nothing_can_overtake = !self.is_open() && self.delayed.is_empty();
        let is_ready =
            |held: &Reordered<T>| nothing_can_overtake || held.behind == 0 || held.deadline <= now;
        if let Some(index) = self.reordered.iter().position(is_ready) {
            return self.reordered.remove(index).map(|held| Ok(held.inbound));
        }
        let (_, item) = self.delayed.pop_front_if(|(at, _)| *at <= now)?;
        for held in &mut self.reordered {
            held.behind = held.behind.saturating_sub(1);
        }
        Some(item)
    }

    /// Waits for a state change, the timeout or, if `should_read`, an item of the wrapped
    /// subscription.
    async fn wait(&mut self, timeout: Option<Duration>, should_read: bool) -> Option<Item<T>> {
        let next = std::future::poll_fn(|cx| match &mut *self.inner.lock() {
            Some(incoming) => Pin::new(incoming).poll_next(cx),
            None => Poll::Ready(None),
        });
        tokio::select! {
            biased;
            () = self.context.link.outage_after(self.last_outage) => {}
            () = self.abandoned.added.notified() => {}
            () = self.context.link.sleep(timeout) => {}
            item = next, if should_read => match item {
                None => self.state = State::Draining(None),
                Some(Err(error)) if error.is_terminal() => self.state = State::Draining(Some(error)),
                item => return item,
            },
        }
        None
    }

    /// Injects faults into an item of the wrapped subscription and buffers it.
    fn accept(&mut self, item: Item<T>) {
        let Self { context, abandoned, delayed, .. } = self;
        let last = delayed.back().map_or(Duration::ZERO, |(at, _)| *at);
        let inbound = match item {
            Ok(inbound) => inbound,
            Err(error) => return delayed.push_back((last, Err(error))),
        };
        let effects = context.link.inject(T::POINT, inbound.message().subject());
        if effects.crash {
            return context.link.crash();
        }
        if effects.restarted {
            return;
        }
        if effects.disconnected || effects.dropped {
            return inbound.lose(abandoned);
        }

        let now = context.link.clock.monotonic();
        let release = now.saturating_add(effects.delay).max(last);
        let copies: Vec<_> =
            (0..effects.copies).filter_map(|_| inbound.duplicate(context, abandoned)).collect();
        let inbound = inbound.intercept(context, abandoned);
        match effects.reorder {
            Some((behind, within)) => {
                let deadline = now.saturating_add(within);
                self.reordered.push_back(Reordered { inbound, behind, deadline });
            }
            None => delayed.push_back((release, Ok(inbound))),
        }
        delayed.extend(copies.into_iter().map(|copy| (release, Ok(copy))));
        self.paused_until = self.paused_until.max(now.saturating_add(effects.slow));
    }

    /// Waits for the outage to end or become a crash. Buffered items are lost, and so are messages and
    /// requests that arrive meanwhile. Durable deliveries stay with the broker.
    async fn wait_for_reconnect(&mut self) {
        self.delayed.clear();
        self.reordered.clear();
        let link = Arc::clone(&self.context.link);
        loop {
            self.last_outage = link.outage().number;
            let Some(downtime) = link.downtime().filter(|_| !link.is_crashed()) else { return };
            let now = link.clock.monotonic();
            let expiry = self.abandoned.expire(now).map_or(downtime, |at| at.saturating_sub(now));
            let should_discard = T::POINT != InjectionPoint::Delivery && self.is_open();
            self.wait(Some(downtime.min(expiry)), should_discard).await;
        }
    }
}
