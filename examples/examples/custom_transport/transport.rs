//! Implements `Transport`, the only required port. It declares no optional capabilities.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream;
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::port::{
    Capabilities, CloseReport, Connection, ConnectionState, ConnectionStates, ErrorKind, Incoming,
    Limits, Operation, PublishOptions, SubscribeOptions, Subscription, Transport, TransportError,
};
use mesh_core::subject::Filter;
use mesh_sdk::transport::SystemClock;
use tokio::net::TcpStream;

use super::link::{Link, SubscriptionGuard};
use super::wire::{Frame, Head, Metadata};

/// Connects to the broker. The toy broker has no authentication; a real transport would take
/// `principal` from a credential.
pub(crate) async fn connect(
    broker: SocketAddr,
    principal: Principal,
) -> Result<Connection, TransportError> {
    let stream = TcpStream::connect(broker).await.map_err(|error| {
        let disconnected = TransportError::new(ErrorKind::Disconnected, Operation::Connect);
        disconnected.with_subject(broker.to_string()).with_source(error)
    })?;
    let transport = TinyTransport {
        capabilities: Capabilities::new(Limits::default(), []),
        link: Link::new(stream),
    };
    Ok(Connection::new(principal, Arc::new(SystemClock::new()), Arc::new(transport)))
}

#[derive(Debug)]
struct TinyTransport {
    capabilities: Capabilities,
    link: Arc<Link>,
}

#[async_trait]
impl Transport for TinyTransport {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn states(&self) -> ConnectionStates {
        let mut states = self.link.states.subscribe();
        states.mark_changed(); // yield the current state first
        ConnectionStates::new(stream::unfold(states, |mut states| async move {
            states.changed().await.ok()?;
            let state = states.borrow_and_update().clone();
            Some((state, states))
        }))
    }

    async fn publish(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<(), TransportError> {
        let operation = Operation::Publish;
        let subject = message.subject().as_str();
        self.link.check_open(operation)?;
        message
            .check(self.capabilities.limits())
            .map_err(|error| TransportError::from_message_error(error, operation, subject))?;
        if options.require_receiver {
            return Err(
                TransportError::new(ErrorKind::Unsupported, operation).with_subject(subject)
            );
        }
        let head = Head::Publish(Metadata::from_message(&message));
        let frame = Frame { head, payload: message.payload().clone() };
        self.link.call(frame, operation, options.timeout).await.map_err(|e| e.with_subject(subject))
    }

    async fn subscribe(
        &self,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<Subscription, TransportError> {
        let operation = Operation::Subscribe;
        self.link.check_open(operation)?;
        let Some(subject) = filter.as_subject().filter(|_| options.group.is_none()) else {
            let error =
                TransportError::new(ErrorKind::Unsupported, operation).with_subject(&filter);
            return Err(error.with_detail("wildcards and queue groups are not supported"));
        };
        // The guard unsubscribes when dropped, including when this call is cancelled.
        let guard = SubscriptionGuard::register(&self.link, subject, options.buffer.get());
        let head = Head::Subscribe { sid: guard.sid(), subject: filter.to_string() };
        let result = self.link.call(head.into(), operation, options.timeout).await;
        result.map_err(|error| error.with_subject(&filter))?;
        Ok(Incoming::new(stream::poll_fn(move |context| guard.poll(context))))
    }

    async fn flush(&self, timeout: Duration) -> Result<(), TransportError> {
        self.link.check_open(Operation::Flush)?;
        self.link.call(Head::Flush.into(), Operation::Flush, timeout).await
    }

    async fn close(&self, timeout: Duration) -> CloseReport {
        if !self.link.begin_close() {
            // Another call is already closing the connection and will return the report.
            let mut states = self.link.states.subscribe();
            let closed = states.wait_for(|state| matches!(state, ConnectionState::Closed));
            let _ = tokio::time::timeout(timeout, closed).await;
            return CloseReport::default();
        }
        // Completed publishes have reached the broker. The flush waits for those still in flight.
        let _ = self.link.call(Head::Flush.into(), Operation::Close, timeout).await;
        self.link.end(ConnectionState::Closed);
        CloseReport::default()
    }
}
