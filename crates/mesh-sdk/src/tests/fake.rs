//! A transport wrapper that hides capabilities, injects faults and records calls.

use std::collections::VecDeque;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt as _;
use mesh_core::message::Headers;
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    self, AckKind, Acker, AppendAck, Call, Calls, Capabilities, CloseReport, ConnectionStates,
    ConsumeOptions, Deliveries, Delivery, Incoming, PublishOptions, ReceiveError, RefusalReason,
    Replier, Requests, ServeOptions, Streams, SubscribeOptions, Transport, TransportError,
};
use mesh_core::topology::ConsumerRef;
use tokio::sync::Notify;

use super::*;

#[derive(Debug, Clone)]
pub(super) struct FakeTransport {
    inner: Connection,
    capabilities: Capabilities,
    pub(super) faults: Arc<Mutex<Faults>>,
    /// A log of appends, settlements, progress reports, and the opening and dropping of consumers.
    pub(super) calls: Recorder,
    /// Revokes the deliveries that are waiting.
    pub(super) channel_lost: Arc<Notify>,
}

#[derive(Debug, Default)]
pub(super) struct Faults {
    /// This operation never returns.
    pub(super) hang: Option<Operation>,
    pub(super) panic_on_delivery: bool,
    /// The consumer that the credential names.
    pub(super) consumer: Option<ConsumerName>,
    pub(super) revoked: bool,
    /// How often the connection has been replaced.
    pub(super) reconnections: u64,
    /// Errors for the next appends. With `TimedOut` the message is stored first.
    pub(super) append_errors: VecDeque<ErrorKind>,
    /// Requests for this consumer's backlog time out.
    pub(super) unanswered_backlog: Option<ConsumerRef>,
    pub(super) refuse_failure_records: bool,
    /// Whether deliveries and calls are refused, as AMQP messages without `user_id` are.
    pub(super) refuse_messages: bool,
}

impl FakeTransport {
    pub(super) fn new(inner: Connection) -> Self {
        let capabilities = inner.transport().capabilities().clone();
        let (faults, calls, channel_lost) = Default::default();
        Self { inner, capabilities, faults, calls, channel_lost }
    }

    pub(super) fn without(mut self, hidden: &[Capability]) -> Self {
        let others = self.capabilities.iter().filter(|other| !hidden.contains(other));
        self.capabilities = Capabilities::new(*self.capabilities.limits(), others);
        self
    }

    pub(super) fn builder(&self) -> BrokerBuilder {
        Broker::builder(self.connection()).consumes([filter("mail.>")])
    }

    pub(super) fn connection(&self) -> Connection {
        let fake = Arc::new(self.clone());
        let principal = self.inner.principal().clone();
        let clock = Arc::clone(self.inner.clock());
        Connection::new(principal, clock, Arc::clone(&fake) as _)
            .with_streams(Arc::clone(&fake) as _)
            .with_requests(fake)
    }

    fn validate(&self, message: &Message) -> Result<(), ReceiveError> {
        let subject = message.subject().clone();
        let reason = RefusalReason::MissingUserId;
        let refuse = self.faults.lock().refuse_messages;
        if refuse { Err(ReceiveError::Refused { subject, reason }) } else { Ok(()) }
    }

    async fn begin(&self, operation: Operation) {
        if self.faults.lock().hang == Some(operation) {
            pending::<()>().await;
        }
    }
}

#[async_trait]
impl Transport for FakeTransport {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn states(&self) -> ConnectionStates {
        self.inner.transport().states()
    }

    fn session(&self) -> u64 {
        1 + self.faults.lock().reconnections
    }

    async fn publish(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<(), TransportError> {
        self.inner.transport().publish(message, options).await
    }

    async fn subscribe(
        &self,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<port::Subscription, TransportError> {
        self.inner.transport().subscribe(filter, options).await
    }

    async fn flush(&self, timeout: Duration) -> Result<(), TransportError> {
        self.calls.push("flush");
        self.inner.transport().flush(timeout).await
    }

    async fn close(&self, timeout: Duration) -> CloseReport {
        self.begin(Operation::Close).await;
        self.inner.transport().close(timeout).await
    }
}

#[async_trait]
impl Streams for FakeTransport {
    async fn append(
        &self,
        message: Message,
        options: AppendOptions,
    ) -> Result<AppendAck, TransportError> {
        self.calls.push(format!("append {:?}", options.id));
        self.begin(Operation::Append).await;
        let error = self.faults.lock().append_errors.pop_front();
        let Some(kind) = error else { return self.inner.streams()?.append(message, options).await };
        if kind == ErrorKind::TimedOut {
            self.inner.streams()?.append(message, options).await?;
        }
        Err(TransportError::new(kind, Operation::Append))
    }

    async fn consume(
        &self,
        consumer: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, TransportError> {
        self.calls.push("consume");
        self.begin(Operation::Consume).await;
        let deliveries = self.inner.streams()?.consume(consumer, options).await?;
        let guard = ConsumerGuard(self.clone());
        Ok(Incoming::new(deliveries.map(move |delivery| {
            let inner = delivery?;
            let guard = &guard;
            let fake = &guard.0;
            assert!(!fake.faults.lock().panic_on_delivery, "injected panic");
            fake.validate(inner.message())?;
            let message = inner.message().clone();
            let mut info = *inner.info();
            info.ack_wait = info.ack_wait.filter(|_| fake.capabilities.has(Capability::AckWait));
            Ok(Delivery::new(message, info, Box::new(Wrapped(inner, fake.clone()))))
        })))
    }

    async fn backlog(
        &self,
        consumer: &ConsumerRef,
        timeout: Duration,
    ) -> Result<port::Backlog, TransportError> {
        if self.faults.lock().unanswered_backlog.as_ref() == Some(consumer) {
            return Err(TransportError::new(ErrorKind::TimedOut, Operation::Inspect));
        }
        self.inner.streams()?.backlog(consumer, timeout).await
    }

    fn event_consumer(&self) -> Option<ConsumerName> {
        self.faults.lock().consumer.clone()
    }

    fn subscriber_state(&self, consumer: &ConsumerRef) -> Option<port::SubscriberState> {
        self.inner.streams().ok()?.subscriber_state(consumer)
    }
}

#[async_trait]
impl Requests for FakeTransport {
    async fn request(
        &self,
        responder: Responder,
        message: Message,
        timeout: Duration,
    ) -> Result<Message, TransportError> {
        self.begin(Operation::Request).await;
        self.inner.requests()?.request(responder, message, timeout).await
    }

    /// The returned calls have no arrival time. They identify their caller only if the transport
    /// declares `ScopedReplies`.
    async fn serve(&self, filter: Filter, options: ServeOptions) -> Result<Calls, TransportError> {
        self.begin(Operation::Serve).await;
        let calls = self.inner.requests()?.serve(filter, options).await?;
        let fake = self.clone();
        let scoped = self.capabilities.has(Capability::ScopedReplies);
        Ok(Incoming::new(calls.map(move |call| {
            let call = call?;
            fake.validate(call.message())?;
            let message = call.message().clone();
            let caller = call.caller().filter(|_| scoped).cloned();
            Ok(Call::new(message, caller, Box::new(Wrapped(call, fake.clone()))))
        })))
    }
}

struct ConsumerGuard(FakeTransport);

impl Drop for ConsumerGuard {
    fn drop(&mut self) {
        self.0.calls.push("dropped");
    }
}

struct Wrapped<T>(T, FakeTransport);

#[async_trait]
impl Acker for Wrapped<Delivery> {
    async fn settle(self: Box<Self>, kind: AckKind) -> Result<(), TransportError> {
        self.1.calls.push(match &kind {
            AckKind::Ack => "ack",
            AckKind::Nak { delay: None } => "nak",
            AckKind::Nak { delay: Some(_) } => "delayed nak",
            AckKind::Terminate(_) => "terminate",
        });
        self.1.begin(Operation::Settle).await;
        self.0.settle(kind).await
    }

    async fn progress(&self) -> Result<(), TransportError> {
        self.1.calls.push("progress");
        self.1.begin(Operation::Progress).await;
        self.0.progress().await
    }

    async fn record_failure(&self, _: &port::Reason) -> Result<(), TransportError> {
        if self.1.faults.lock().refuse_failure_records {
            return Err(TransportError::new(ErrorKind::Full, Operation::Append));
        }
        Ok(())
    }

    async fn revoked(&self) {
        if !self.1.faults.lock().revoked {
            tokio::select! {
                () = self.0.revoked() => {}
                () = self.1.channel_lost.notified() => {}
            }
        }
    }

    fn release(self: Box<Self>) {
        self.1.calls.push("release");
    }
}

#[async_trait]
impl Replier for Wrapped<Call> {
    async fn send(self: Box<Self>, headers: Headers, payload: Bytes) -> Result<(), TransportError> {
        self.1.begin(Operation::Reply).await;
        self.0.reply(headers, payload).await
    }
}
