//! The entry point and the port implementations.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::identity::Responder;
use mesh_core::message::Message;
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    AppendAck, AppendOptions, Backlog, Calls, Capabilities, CloseReport, Connection,
    ConnectionStates, ConsumeOptions, Deliveries, ErrorKind, Operation, PendingPublish,
    PublishOptions, Requests, ServeOptions, Streams, SubscribeOptions, SubscriberState,
    Subscription, Transport, TransportError,
};
use mesh_core::subject::Filter;
use mesh_core::topology::ConsumerRef;
use mesh_transport_util::deadline;
use tokio::time::timeout_at;

use crate::client::Handle;
use crate::consumer::Consumers;
use crate::options::NatsOptions;
use crate::{CredentialProvider, close, consumer, publish, request, subscribe};

/// Connects to a NATS server, given a URL, an [`Endpoint`](crate::Endpoint) or a
/// [`CredentialProvider`].
///
/// ```no_run
/// # async fn run() -> Result<(), mesh_core::port::TransportError> {
/// use mesh_transport_nats::{CredentialProvider, NatsOptions, connect};
///
/// let local = connect("nats://localhost:4222", NatsOptions::default()).await?;
/// let credential = CredentialProvider::from_file("/etc/mesh/mail.json");
/// let mail = connect(credential, NatsOptions::default()).await?;
/// # Ok(())
/// # }
/// ```
///
/// An attempt that is refused or dropped is repeated once after 250 ms, because the server can reject
/// a valid login while it reloads. Once established, the connection reconnects automatically until
/// it is closed or dropped, to any listed server or announced member of the cluster.
/// It runs on the current tokio runtime, which must have I/O and time enabled.
///
/// # Errors
/// - `Denied` if the certificate is not trusted or authentication fails.
/// - `TimedOut` or `Disconnected` if the server is unreachable.
/// - `Unsupported` if a controller connects to a nats-server older than 2.12.8.
/// - `Invalid` if the options or the endpoint are invalid.
pub async fn connect(
    provider: impl Into<CredentialProvider>,
    options: NatsOptions,
) -> Result<Connection, TransportError> {
    let provider = provider.into();
    let handle = Handle::connect(provider.clone(), options).await?;
    let ports = Arc::new(Ports { handle: handle.clone(), consumers: Arc::default(), provider });
    let connection = Connection::new(
        handle.principal.clone(),
        Arc::clone(&handle.clock),
        Arc::clone(&ports) as _,
    )
    .with_system("nats")
    .with_broker(format!("nats-server {}", handle.server_version))
    .with_account(handle.account.as_deref())
    .with_streams(Arc::clone(&ports) as _)
    .with_requests(ports);
    #[cfg(feature = "admin")]
    if matches!(handle.principal, mesh_core::identity::Principal::Controller { .. }) {
        let admin = crate::admin::Admin::new(handle);
        return Ok(connection.with_log(Arc::new(admin)));
    }
    Ok(connection)
}

#[derive(Debug)]
struct Ports {
    handle: Handle,
    consumers: Arc<Consumers>,
    provider: CredentialProvider,
}

#[async_trait]
impl Transport for Ports {
    fn capabilities(&self) -> &Capabilities {
        &self.handle.capabilities
    }

    fn states(&self) -> ConnectionStates {
        self.handle.slot.states()
    }

    fn session(&self) -> u64 {
        self.handle.slot.latest_session()
    }

    fn is_clustered(&self) -> bool {
        self.handle.is_clustered
    }

    async fn publish(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<(), TransportError> {
        publish::publish(&self.handle, &message, &options).await
    }

    async fn publish_pipelined(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<PendingPublish, TransportError> {
        publish::publish_pipelined(&self.handle, &message, &options).await
    }

    async fn subscribe(
        &self,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<Subscription, TransportError> {
        subscribe::subscribe(&self.handle, &filter, &options).await
    }

    async fn flush(&self, timeout: Duration) -> Result<(), TransportError> {
        let slot = &self.handle.slot;
        let deadline = deadline(timeout);
        slot.check_open(Operation::Flush)?;
        // Dropped subscriptions must be unsubscribed before the barrier, the round trip that
        // confirms that the server has processed everything sent so far.
        if timeout_at(deadline, slot.subscriptions().wait_for_unsubscribes()).await.is_err() {
            return Err(TransportError::new(ErrorKind::TimedOut, Operation::Flush));
        }
        let session = slot.session(Operation::Flush, deadline).await?;
        session.barrier(Operation::Flush, deadline).await?;
        for consumer in self.consumers.list() {
            consumer.confirm(&session, Operation::Flush, deadline).await?;
        }
        Ok(())
    }

    async fn close(&self, timeout: Duration) -> CloseReport {
        close::close(&self.handle, Arc::clone(&self.consumers), timeout).await
    }
}

#[async_trait]
impl Streams for Ports {
    async fn append(
        &self,
        message: Message,
        options: AppendOptions,
    ) -> Result<AppendAck, TransportError> {
        self.handle.validate(&message, Operation::Append)?;
        publish::append(&self.handle, &message, &options).await
    }

    async fn consume(
        &self,
        consumer: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, TransportError> {
        consumer::consume(&self.handle, &self.consumers, consumer, options).await
    }

    async fn backlog(
        &self,
        consumer: &ConsumerRef,
        timeout: Duration,
    ) -> Result<Backlog, TransportError> {
        self.consumers.backlog(&self.handle, consumer, deadline(timeout)).await
    }

    fn subscriber_state(&self, consumer: &ConsumerRef) -> Option<SubscriberState> {
        self.consumers.state(consumer)
    }

    fn event_consumer(&self) -> Option<ConsumerName> {
        let current = self.provider.read_for(&self.handle.principal);
        current.map_or_else(|_| self.handle.consumer.clone(), |endpoint| endpoint.consumer)
    }
}

#[async_trait]
impl Requests for Ports {
    async fn request(
        &self,
        responder: Responder,
        message: Message,
        timeout: Duration,
    ) -> Result<Message, TransportError> {
        request::request(&self.handle, &responder, &message, timeout).await
    }

    async fn serve(&self, filter: Filter, options: ServeOptions) -> Result<Calls, TransportError> {
        request::serve(&self.handle, &filter, &options).await
    }

    async fn drain(&self, timeout: Duration) {
        self.handle.drain_calls.send_replace(true);
        let _ = timeout_at(deadline(timeout), self.handle.drain_calls.closed()).await;
    }
}
