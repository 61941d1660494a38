use std::sync::Arc;

use super::{
    Administration, Clock, ErrorKind, LogAdministration, Operation, Requests, Streams, Transport,
    TransportError,
};
use crate::identity::Principal;
use crate::store::DedupStore;

/// A broker connection: the authenticated principal and the ports that the transport implements.
///
/// Cloning is cheap, and all clones share the same connection.
#[derive(Debug, Clone)]
pub struct Connection {
    principal: Principal,
    clock: Arc<dyn Clock>,
    transport: Arc<dyn Transport>,
    streams: Option<Arc<dyn Streams>>,
    requests: Option<Arc<dyn Requests>>,
    administration: Option<Arc<dyn Administration>>,
    log: Option<Arc<dyn LogAdministration>>,
    dedup_store: Option<Arc<dyn DedupStore>>,
    broker: Option<Arc<str>>,
    account: Option<Arc<str>>,
    system: &'static str,
}

impl Connection {
    /// Creates a connection that has only the [`Transport`] port.
    #[must_use]
    pub fn new(principal: Principal, clock: Arc<dyn Clock>, transport: Arc<dyn Transport>) -> Self {
        Self {
            principal,
            clock,
            transport,
            streams: None,
            requests: None,
            administration: None,
            log: None,
            dedup_store: None,
            broker: None,
            account: None,
            system: "mesh",
        }
    }

    /// Adds the [`Streams`] port.
    #[must_use]
    pub fn with_streams(mut self, streams: Arc<dyn Streams>) -> Self {
        self.streams = Some(streams);
        self
    }

    /// Adds the [`Requests`] port.
    #[must_use]
    pub fn with_requests(mut self, requests: Arc<dyn Requests>) -> Self {
        self.requests = Some(requests);
        self
    }

    /// Sets the [`Administration`] port of a broker without a [log](Self::log).
    #[must_use]
    pub fn with_administration(mut self, administration: Arc<dyn Administration>) -> Self {
        self.administration = Some(administration);
        self.log = None;
        self
    }

    /// Sets the [`LogAdministration`] port, which also serves as the [`Administration`] port.
    #[must_use]
    pub fn with_log(mut self, log: Arc<dyn LogAdministration>) -> Self {
        self.administration = Some(Arc::clone(&log) as _);
        self.log = Some(log);
        self
    }

    /// Sets the store in which the principal records its handled events by default.
    #[must_use]
    pub fn with_dedup_store(mut self, store: Arc<dyn DedupStore>) -> Self {
        self.dedup_store = Some(store);
        self
    }

    /// Returns the store that was set with [`with_dedup_store`](Self::with_dedup_store).
    #[must_use]
    pub fn dedup_store(&self) -> Option<&Arc<dyn DedupStore>> {
        self.dedup_store.as_ref()
    }

    /// Sets the broker's product name and version, such as `nats-server 2.15.1`.
    #[must_use]
    pub fn with_broker(mut self, broker: impl Into<Arc<str>>) -> Self {
        self.broker = Some(broker.into());
        self
    }

    /// Sets the [account](Self::account).
    #[must_use]
    pub fn with_account(mut self, account: Option<&str>) -> Self {
        self.account = account.map(Arc::from);
        self
    }

    /// Sets the name of the [messaging system](Self::system).
    #[must_use]
    pub fn with_system(mut self, system: &'static str) -> Self {
        self.system = system;
        self
    }

    /// Returns the principal named by the connection's credential.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Returns the product name and version that the broker reported on the first connect.
    ///
    /// The text is unverified and intended for display. It is `None` for an in-process broker, and
    /// if the broker does not announce it.
    #[must_use]
    pub fn broker(&self) -> Option<&str> {
        self.broker.as_deref()
    }

    /// Returns the NATS account that the server has named for the login. It has its own streams,
    /// although it shares the server's address with other accounts.
    #[must_use]
    pub fn account(&self) -> Option<&str> {
        self.account.as_deref()
    }

    /// Returns the value for OpenTelemetry's `messaging.system`: `nats`, `rabbitmq`, or
    /// `mesh_memory` for the in-process broker. Default: `mesh`.
    #[must_use]
    pub fn system(&self) -> &'static str {
        self.system
    }

    /// Returns the transport's clock.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Returns the port for at-most-once publish/subscribe.
    #[must_use]
    pub fn transport(&self) -> &Arc<dyn Transport> {
        &self.transport
    }

    /// Returns the port for durable streams.
    ///
    /// # Errors
    /// Returns `Unsupported` if the transport does not implement it.
    pub fn streams(&self) -> Result<&Arc<dyn Streams>, TransportError> {
        self.streams.as_ref().ok_or_else(|| unsupported(Operation::Consume))
    }

    /// Returns the port for request/reply.
    ///
    /// # Errors
    /// Returns `Unsupported` if the transport does not implement it.
    pub fn requests(&self) -> Result<&Arc<dyn Requests>, TransportError> {
        self.requests.as_ref().ok_or_else(|| unsupported(Operation::Request))
    }

    /// Returns the port for managing streams and consumers.
    ///
    /// # Errors
    /// Returns `Unsupported` if the transport does not implement it, or if the principal is not the
    /// controller.
    pub fn administration(&self) -> Result<&Arc<dyn Administration>, TransportError> {
        self.administration.as_ref().ok_or_else(|| {
            let error = unsupported(Operation::Assert);
            match &self.principal {
                Principal::Controller { .. } => error,
                other => error.with_detail(format!(
                    "administration requires a controller credential, connected as {other}"
                )),
            }
        })
    }

    /// Returns the port for reading and trimming streams. It is `None` on a broker of queues, such as
    /// RabbitMQ, and for any principal but the controller.
    #[must_use]
    pub fn log(&self) -> Option<&Arc<dyn LogAdministration>> {
        self.log.as_ref()
    }

    /// Like [`log`](Self::log), for a caller that cannot work without it.
    ///
    /// # Errors
    /// Fails like [`administration`](Self::administration), and with `Unsupported` on a broker of queues.
    pub fn require_log(&self) -> Result<&Arc<dyn LogAdministration>, TransportError> {
        self.administration()?;
        let detail = "this broker has no sequence numbers";
        self.log().ok_or_else(|| unsupported(Operation::Read).with_detail(detail))
    }
}

fn unsupported(operation: Operation) -> TransportError {
    TransportError::new(ErrorKind::Unsupported, operation)
}
