//! The publish/subscribe port of the reference broker.

use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream;
use mesh_core::message::Message;
use mesh_core::port::{
    Capabilities, Capability, CloseReport, ConnectionState, ConnectionStates, ErrorKind, Incoming,
    Operation, PublishOptions, QueueGroup, ReceiveError, SubscribeOptions, Subscription, Transport,
    TransportError,
};
use mesh_core::subject::Filter;
use mesh_core::topology::Inbox;

use super::Broker;
use super::client::Client;
use super::state::{Queued, Subscriber};

/// Ends the subscription when its stream is dropped.
struct Unsubscribe(Arc<Broker>, u64);

impl Drop for Unsubscribe {
    fn drop(&mut self) {
        self.0.lock().unsubscribe(self.1);
    }
}

impl Client {
    /// Adds a subscription. `convert` turns a message, its publisher's connection ID and its
    /// arrival time into an item.
    pub fn add_subscription<T: Send + 'static>(
        &self,
        filter: Filter,
        group: Option<QueueGroup>,
        buffer: usize,
        is_responder: bool,
        convert: impl Fn(Message, u64, Duration) -> Result<T, ReceiveError> + Send + 'static,
    ) -> Incoming<T> {
        let rules = self.permissions().subscribe;
        let mut state = self.broker.lock();
        let id = state.allocate_id();
        if state.has_defect("keeps one subscription for a filter") {
            let same = |other: &Subscriber| other.connection == self.id && other.filter == filter;
            state.subscriptions.retain(|other| !same(other));
        }
        let messages_to_miss =
            usize::from(state.has_defect("misses the first message of a subscription"));
        state.subscriptions.push(Subscriber {
            id,
            connection: self.id,
            filter,
            group,
            buffer,
            queue: Default::default(),
            rules,
            messages_to_miss,
            is_responder,
            ended: false,
            denied: false,
        });
        drop(state);
        let guard = Unsubscribe(Arc::clone(&self.broker), id);
        Incoming::new(stream::poll_fn(move |context| {
            let mut state = guard.0.lock();
            let stays_open = state.has_defect("leaves subscriptions open");
            let ends_with_error = state.has_defect("ends subscriptions with an error");
            let found = state.subscriptions.iter_mut().find(|other| other.id == guard.1);
            let Some(subscriber) = found else {
                return Poll::Ready(None);
            };
            match subscriber.queue.pop_front() {
                Some(Queued::Message(message, from, arrived_at)) => {
                    drop(state);
                    return Poll::Ready(Some(convert(message, from, arrived_at)));
                }
                Some(Queued::Lost(lost)) => {
                    return Poll::Ready(Some(Err(ReceiveError::Lagged { lost })));
                }
                Some(Queued::Error(error)) => return Poll::Ready(Some(Err(error))),
                None if subscriber.denied => {
                    subscriber.denied = false;
                    let error = TransportError::new(ErrorKind::Denied, Operation::Subscribe);
                    return Poll::Ready(Some(Err(ReceiveError::Ended(error))));
                }
                None if subscriber.ended && ends_with_error => {
                    let error = TransportError::new(ErrorKind::Closed, Operation::Subscribe);
                    return Poll::Ready(Some(Err(ReceiveError::Ended(error))));
                }
                None if subscriber.ended && !stays_open => return Poll::Ready(None),
                None => {}
            }
            state.wakers.push(context.waker().clone());
            Poll::Pending
        }))
    }

    /// Holds a temporary subscription for the duration of one round trip to the broker. If the call
    /// is cancelled in that time, the subscription is leaked.
    pub async fn leak_subscription_if_cancelled(
        &self,
        filter: Filter,
        group: Option<QueueGroup>,
        is_responder: bool,
    ) {
        let subscription =
            self.add_subscription(filter, group, 1, is_responder, |message, _, _| Ok(message));
        let subscription = ManuallyDrop::new(subscription);
        self.round_trip().await;
        drop(ManuallyDrop::into_inner(subscription));
    }

    /// Sends the message that a defect has held back, if there is one.
    pub fn send_unsent(&self) {
        if let Some(message) = self.unsent.lock().take() {
            self.broker.lock().deliver(&message, self.id);
        }
    }

    fn with_internal_reply(&self, message: Message) -> Message {
        message.with_reply(Inbox::for_principal(&self.principal).echo(1))
    }

    /// Passes a message to the broker and returns the number of receivers.
    fn send(&self, message: Message) -> usize {
        let buffering_defects = ["does not flush publishes", "drops unsent messages on close"];
        if buffering_defects.iter().any(|defect| self.has_defect(defect)) {
            self.send_unsent();
            *self.unsent.lock() = Some(message);
            return 1;
        }
        if self.has_defect("reorders publishes") && self.unsent.lock().is_none() {
            *self.unsent.lock() = Some(message);
            return 1;
        }
        let receivers = self.broker.lock().deliver(&message, self.id);
        self.send_unsent();
        receivers
    }
}

#[async_trait]
impl Transport for Client {
    fn capabilities(&self) -> &Capabilities {
        self.broker.declared_capabilities()
    }

    fn states(&self) -> ConnectionStates {
        let broker = Arc::clone(&self.broker);
        let id = self.id;
        let mut phase = 0;
        let skips_initial = self.has_defect("omits the initial state");
        let never_closes = self.has_defect("never reports the closed state");
        ConnectionStates::new(stream::poll_fn(move |context| {
            let mut state = broker.lock();
            let closed = state.closed.contains(&id) && !never_closes;
            let next = match (phase, closed) {
                (0, false) if skips_initial => Some(ConnectionState::Connecting),
                (0, false) => Some(ConnectionState::Connected),
                (0 | 1, true) => Some(ConnectionState::Closed),
                (2, _) => None,
                _ => {
                    state.wakers.push(context.waker().clone());
                    return Poll::Pending;
                }
            };
            phase = if closed { 2 } else { 1 };
            Poll::Ready(next)
        }))
    }

    async fn publish(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<(), TransportError> {
        self.ensure_open(Operation::Publish, "publishes after close")?;
        if options.require_receiver {
            self.broker.require(Capability::ReceiverCheck, Operation::Publish)?;
        }
        if let Err(error) = options.check(&message)
            && !self.has_defect("accepts a reply address with require_receiver")
        {
            if self.has_defect("delivers rejected messages") {
                self.send(message.clone());
            }
            let subject = message.subject().as_str();
            return Err(TransportError::from_message_error(error, Operation::Publish, subject));
        }
        let message = self.validate(message, Operation::Publish)?;
        if self.deferred_denial.lock().is_some() {
            return Ok(());
        }
        let always_required = self.has_defect("always requires a receiver");
        let message = match self.has_defect("leaks its internal reply subject") {
            true if options.require_receiver => self.with_internal_reply(message),
            _ => message,
        };
        let reply = message.reply().cloned();
        if self.send(message) == 0 {
            if always_required || options.require_receiver && self.reports_no_responders() {
                return Err(TransportError::new(ErrorKind::NoResponders, Operation::Publish));
            }
            if let Some(reply) =
                reply.filter(|_| self.has_defect("sends a status message to the reply address"))
            {
                self.send(Message::new(reply, ""));
            }
        }
        Ok(())
    }

    async fn subscribe(
        &self,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<Subscription, TransportError> {
        self.ensure_open(Operation::Subscribe, "subscribes after close")?;
        if filter.has_wildcard() {
            self.broker.require(Capability::Wildcards, Operation::Subscribe)?;
        }
        if options.group.is_some() {
            self.broker.require(Capability::QueueGroups, Operation::Subscribe)?;
        }
        self.check_subscribe(&filter, options.group.as_ref(), Operation::Subscribe)?;
        if self.has_defect("leaks cancelled subscriptions") {
            self.leak_subscription_if_cancelled(filter.clone(), options.group.clone(), false).await;
        } else {
            self.round_trip().await;
        }
        let buffer = options.buffer.get();
        Ok(self.add_subscription(filter, options.group, buffer, false, |message, _, _| Ok(message)))
    }

    async fn flush(&self, _timeout: Duration) -> Result<(), TransportError> {
        self.ensure_open(Operation::Flush, "flushes after close")?;
        self.broker.flushed.store(true, Ordering::Relaxed);
        if !self.has_defect("does not flush acks") {
            self.broker.lock().apply_pending_ack();
        }
        if !self.has_defect("does not flush publishes") && !self.has_defect("reorders publishes") {
            self.send_unsent();
        }
        Ok(())
    }

    async fn close(&self, _timeout: Duration) -> CloseReport {
        if !self.has_defect("drops unsent messages on close") {
            self.send_unsent();
        }
        if self.has_defect("double-counts concurrent closes") {
            let released = self.broker.lock().in_flight_count(self.id);
            self.round_trip().await;
            let mut state = self.broker.lock();
            state.closed.insert(self.id);
            state.release_all(|delivery| delivery.connection == self.id);
            return CloseReport { released, ..CloseReport::default() };
        }
        if self.has_defect("hangs on a concurrent close") && self.is_closed() {
            std::future::pending::<()>().await;
        }
        let mut state = self.broker.lock();
        if !state.closed.insert(self.id) {
            let flushed = u64::from(state.has_defect("reports work on a second close"));
            return CloseReport { flushed, ..CloseReport::default() };
        }
        for subscriber in &mut state.subscriptions {
            subscriber.ended |= subscriber.connection == self.id;
        }
        let released = if state.has_defect("does not requeue on close") {
            0
        } else {
            state.release_all(|delivery| delivery.connection == self.id)
        };
        state.wake_all();
        CloseReport { released, ..CloseReport::default() }
    }
}
