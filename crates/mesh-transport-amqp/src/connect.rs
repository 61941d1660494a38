//! Connecting, the port implementations, and closing.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_core::identity::{Principal, Responder};
use mesh_core::message::Message;
use mesh_core::port::{
    AppendAck, AppendOptions, Backlog, Calls, Capabilities, Capability, CloseReport, Connection,
    ConnectionStates, ConsumeOptions, Deliveries, ErrorKind, Limits, Operation, PendingPublish,
    PublishOptions, Requests, ServeOptions, Streams, SubscribeOptions, SubscriberState,
    Subscription, Transport, TransportError,
};
use mesh_core::subject::Filter;
use mesh_core::topology::ConsumerRef;
use mesh_transport_util::{
    ConnectionSlot, InFlightCounts, SystemClock, deadline, flood_limit, supervise,
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use crate::admin::Admin;
use crate::client::{Client, Counter, Handle};
use crate::consumer::{Consumer, Consumers};
use crate::delegate::delegate;
use crate::error::timed_out;
use crate::options::AmqpOptions;
use crate::request::Requester;
use crate::session::Session;
use crate::subscribe::Subscriptions;
use crate::{CredentialProvider, publish, request};

/// RabbitMQ has no deduplication, sequence numbers or ack timeout, and cannot restrict a reply
/// address to one responder.
const CAPABILITIES: [Capability; 9] = [
    Capability::Wildcards,
    Capability::QueueGroups,
    Capability::ReceiverCheck,
    Capability::Requests,
    Capability::DurableConsumers,
    Capability::NewestPerSubject,
    Capability::DelayedNak,
    Capability::DeadLetters,
    Capability::Permissions,
];

/// The bytes that NATS adds to the headers of a message.
const NATS_FRAMING_BYTES: usize = "NATS/1.0\r\n\r\n".len();

/// How long `close` waits for failed publishes to be counted.
const CLOSE_GRACE: Duration = Duration::from_millis(200);

/// Connects to RabbitMQ with a URL, a comma-separated list of URLs, an [`Endpoint`](crate::Endpoint)
/// or a [`CredentialProvider`].
///
/// Each server is tried once. After one accepts the connection, the connection reconnects
/// automatically, to any of the servers, until it is closed.
///
/// Missing exchanges are declared on first use, unless the endpoint is
/// [scoped](crate::Endpoint::scoped).
///
/// Must be called in a tokio runtime with timers and I/O enabled, which then runs the background
/// tasks.
///
/// # Errors
/// `Denied` for an untrusted certificate or a refused login, `NotFound` for an unknown virtual host,
/// `Invalid` for invalid options or an endpoint that is not for AMQP, `TimedOut` or `Disconnected`.
pub async fn connect(
    provider: impl Into<CredentialProvider>,
    options: AmqpOptions,
) -> Result<Connection, TransportError> {
    open(provider.into(), options).await
}

fn open(
    provider: CredentialProvider,
    options: AmqpOptions,
) -> BoxFuture<'static, Result<Connection, TransportError>> {
    Box::pin(async move {
        let endpoint = provider.read()?;
        let principal = endpoint.principal.clone();
        let (slot, session) = match Session::open(1, &endpoint, &options).await {
            Ok(session) => (ConnectionSlot::new(Arc::clone(&session)), Some(session)),
            Err(error)
                if options.retry_on_initial_connect && error.kind() != ErrorKind::Invalid =>
            {
                (ConnectionSlot::disconnected(error), None)
            }
            Err(error) => return Err(error),
        };
        let mut limits = Limits::default();
        // A message must also fit on a default nats-server, where one limit covers all of it.
        limits.max_payload -= limits.max_header_bytes + NATS_FRAMING_BYTES;
        // All headers of a message must fit in one frame, together with its other properties.
        if let Some(session) = &session {
            limits.max_header_bytes =
                limits.max_header_bytes.min(session.publishing.frame_max() / 4);
        }
        let client = Arc::new(Client {
            slot,
            principal: principal.clone(),
            options,
            clock: Arc::new(SystemClock::new()),
            capabilities: Capabilities::new(limits, CAPABILITIES),
            late: Counter::default(),
            refused: Counter::default(),
            refusal_log: flood_limit(),
            resent: Counter::default(),
            requeued: Mutex::default(),
        });
        let broker = session.as_ref().and_then(|session| session.consuming.broker.clone());
        tokio::spawn(reconnect(Arc::clone(&client), provider, session));

        let clock = Arc::clone(&client.clock);
        let handle = Arc::new(Handle { client });
        let ports = Arc::new(Ports {
            handle: Arc::clone(&handle),
            subscriptions: Subscriptions::default(),
            consumers: Consumers::default(),
            requester: Requester::default(),
        });
        let mut connection = Connection::new(principal.clone(), clock, Arc::clone(&ports) as _)
            .with_system("rabbitmq")
            .with_streams(Arc::clone(&ports) as _)
            .with_requests(ports);
        if let Some(broker) = broker {
            connection = connection.with_broker(broker);
        }
        Ok(match principal {
            Principal::Controller { .. } => connection.with_administration(Arc::new(Admin(handle))),
            _ => connection,
        })
    })
}

/// Replaces lost sessions until the client is closed.
async fn reconnect(client: Arc<Client>, provider: CredentialProvider, first: Option<Arc<Session>>) {
    let client = &client;
    let provider = &provider;
    let open = |id| async move {
        Session::open(id, &provider.read_for(&client.principal)?, &client.options).await
    };
    supervise(Arc::clone(&client.slot), client.backoff(), first, open).await;
}

struct Ports {
    handle: Arc<Handle>,
    subscriptions: Subscriptions,
    consumers: Consumers,
    requester: Requester,
}

impl std::fmt::Debug for Ports {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.handle.client.fmt(f)
    }
}

impl Transport for Ports {
    delegate! {
        fn publish<'a>(self: &'a Ports, message: Message, options: PublishOptions)
            -> Result<(), TransportError>;
        fn publish_pipelined<'a>(self: &'a Ports, message: Message, options: PublishOptions)
            -> Result<PendingPublish, TransportError>;
        fn subscribe<'a>(self: &'a Ports, filter: Filter, options: SubscribeOptions)
            -> Result<Subscription, TransportError>;
        fn flush<'a>(self: &'a Ports, timeout: Duration) -> Result<(), TransportError>;
        fn close<'a>(self: &'a Ports, timeout: Duration) -> CloseReport;
    }

    fn capabilities(&self) -> &Capabilities {
        &self.handle.client.capabilities
    }

    fn states(&self) -> ConnectionStates {
        self.handle.client.slot.states()
    }

    fn session(&self) -> u64 {
        self.handle.client.slot.latest_session()
    }
}

impl Ports {
    async fn publish(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<(), TransportError> {
        publish::publish(&self.handle.client, &message, &options, None).await
    }

    async fn publish_pipelined(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<PendingPublish, TransportError> {
        publish::publish_pipelined(Arc::clone(&self.handle.client), message, options).await
    }

    async fn subscribe(
        &self,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<Subscription, TransportError> {
        self.subscriptions.subscribe(&self.handle, filter, options).await
    }

    /// Publishes are confirmed before they return, so only the receiving side needs flushing.
    async fn flush(&self, timeout: Duration) -> Result<(), TransportError> {
        let slot = &self.handle.client.slot;
        slot.check_open(Operation::Flush)?;
        let deadline = deadline(timeout);
        let subscriptions = async {
            slot.subscriptions().wait_for_unsubscribes().await;
            self.subscriptions.flush().await;
        };
        timeout_at(deadline, subscriptions).await.map_err(|_| timed_out(Operation::Flush))?;
        for consumer in self.consumers.active() {
            consumer.flush(Operation::Flush, deadline).await?;
        }
        if let Some(session) = slot.current_session() {
            session.flush_replies(Operation::Flush, deadline).await?;
        }
        Ok(())
    }

    async fn close(&self, timeout: Duration) -> CloseReport {
        let client = &self.handle.client;
        let closing = close(Arc::clone(client), self.consumers.active(), deadline(timeout));
        // Spawned so that it finishes even if the caller stops waiting. If the runtime has shut
        // down, the connection is closed already.
        client.slot.runtime().spawn(closing).await.unwrap_or_default()
    }
}

impl Streams for Ports {
    delegate! {
        fn append<'a>(self: &'a Ports, message: Message, options: AppendOptions)
            -> Result<AppendAck, TransportError>;
        fn consume<'a>(self: &'a Ports, consumer: ConsumerRef, options: ConsumeOptions)
            -> Result<Deliveries, TransportError>;
        fn backlog<'a, 'b>(self: &'a Ports, consumer: &'b ConsumerRef, timeout: Duration)
            -> Result<Backlog, TransportError>;
    }

    fn subscriber_state(&self, consumer: &ConsumerRef) -> Option<SubscriberState> {
        self.consumers.state(consumer)
    }
}

impl Ports {
    async fn append(
        &self,
        message: Message,
        options: AppendOptions,
    ) -> Result<AppendAck, TransportError> {
        publish::append(&self.handle.client, &message, &options).await
    }

    async fn consume(
        &self,
        consumer: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, TransportError> {
        self.consumers.consume(&self.handle, consumer, options).await
    }

    async fn backlog(
        &self,
        consumer: &ConsumerRef,
        timeout: Duration,
    ) -> Result<Backlog, TransportError> {
        self.consumers.backlog(consumer, deadline(timeout)).await
    }
}

impl Requests for Ports {
    delegate! {
        fn request<'a>(self: &'a Ports, responder: Responder, message: Message, timeout: Duration)
            -> Result<Message, TransportError>;
        fn serve<'a>(self: &'a Ports, filter: Filter, options: ServeOptions)
            -> Result<Calls, TransportError>;
        fn drain<'a>(self: &'a Ports, timeout: Duration) -> ();
    }
}

impl Ports {
    async fn request(
        &self,
        responder: Responder,
        message: Message,
        timeout: Duration,
    ) -> Result<Message, TransportError> {
        let client = &self.handle.client;
        let reply = self.requester.request(client, responder, &message, deadline(timeout)).await;
        reply.map_err(|error| error.with_subject(message.subject()))
    }

    async fn serve(&self, filter: Filter, options: ServeOptions) -> Result<Calls, TransportError> {
        request::serve(&self.handle, &self.subscriptions, filter, options).await
    }

    async fn drain(&self, timeout: Duration) {
        let _ = tokio::time::timeout(timeout, self.subscriptions.drain_calls()).await;
    }
}

/// Requeues unsettled deliveries, waits for outstanding confirms and acknowledgements, and closes
/// the session.
async fn close(
    client: Arc<Client>,
    consumers: Vec<Arc<Consumer>>,
    deadline: Instant,
) -> CloseReport {
    let slot = &client.slot;
    if !slot.begin_close(deadline).await {
        return CloseReport::default();
    }
    let before = slot.in_flight().finished_counts();
    let mut released = 0;
    for consumer in &consumers {
        released += consumer.release(deadline).await;
    }
    released += client.requeued.lock().values().sum::<u64>();
    let mut complete = timeout_at(deadline, slot.in_flight().wait_until_idle()).await.is_ok();
    let mut unconfirmed_acks = 0;
    for consumer in &consumers {
        complete &= consumer.flush(Operation::Close, deadline).await.is_ok();
        unconfirmed_acks += consumer.unconfirmed_acks();
    }
    if let Some(session) = slot.current_session() {
        complete &= session.flush_replies(Operation::Close, deadline).await.is_ok();
    }
    slot.drain(deadline).await;
    if let Some(session) = slot.close() {
        session.close(deadline).await;
    }
    // Remaining publishes have failed by now, but are counted only when their tasks run.
    let _ = timeout(CLOSE_GRACE, slot.in_flight().wait_until_idle()).await;
    let InFlightCounts { completed, lost } = slot.in_flight().counts().since(before);
    let lost = lost + unconfirmed_acks;
    if !complete || lost > 0 {
        tracing::warn!(lost, "connection closed with unconfirmed messages or acknowledgements");
    }
    slot.notify_closed();
    CloseReport { flushed: completed, released, lost }
}
