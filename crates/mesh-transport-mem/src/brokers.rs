//! The three public brokers.

use std::sync::Arc;

use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::port::{
    Capabilities, Capability, Clock, Connection, ErrorKind, Limits, Operation, TransportError,
};
use mesh_core::topology::Account;
use mesh_transport_util::SystemClock;
use tokio::runtime::Handle;

use crate::access::Access;
use crate::broker::{Broker, Statistics};
use crate::connect::connection;
use crate::users::Login;

#[expect(clippy::expect_used, reason = "the name is a valid literal")]
fn anonymous() -> Principal {
    Principal::Gateway { name: "anonymous".parse().expect("a valid name") }
}

/// The minimal transport: at-most-once publish/subscribe on exact subjects.
///
/// Wildcards and queue groups fail with `Unsupported`, and the only port is
/// [`Transport`](mesh_core::port::Transport). Clones share the same broker.
#[derive(Debug, Clone)]
pub struct InMemoryExactBroker(Arc<Broker>);

impl Default for InMemoryExactBroker {
    /// Creates a broker that uses the system clock.
    fn default() -> Self {
        Self::new(Arc::new(SystemClock::new()))
    }
}

impl InMemoryExactBroker {
    /// Creates a broker that uses `clock`.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let capabilities = Capabilities::new(Limits::default(), [Capability::ReceiverCheck]);
        Self(Arc::new(Broker::new(capabilities, clock, None)))
    }

    /// Connects as `principal`, without permission checks.
    #[must_use]
    pub fn connect(&self, principal: Principal) -> Connection {
        connection(self.0.connect(principal, Account::Single, None, Access::default()))
    }

    /// Connects as the gateway `anonymous`, for code that does not depend on its principal.
    #[must_use]
    pub fn connect_anonymous(&self) -> Connection {
        self.connect(anonymous())
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        self.0.statistics()
    }
}

/// A broker with wildcards, queue groups and request/reply, but no streams or permissions.
///
/// Clones share the same broker.
#[derive(Debug, Clone)]
pub struct InMemoryFilterBroker(Arc<Broker>);

impl Default for InMemoryFilterBroker {
    /// Creates a broker that uses the system clock.
    fn default() -> Self {
        Self::new(Arc::new(SystemClock::new()))
    }
}

impl InMemoryFilterBroker {
    /// Creates a broker that uses `clock`.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self::with_seed(clock, None)
    }

    /// Creates a broker that derives reply addresses from `seed`, for reproducible runs.
    #[must_use]
    pub fn seeded(clock: Arc<dyn Clock>, seed: u64) -> Self {
        Self::with_seed(clock, Some(seed))
    }

    fn with_seed(clock: Arc<dyn Clock>, seed: Option<u64>) -> Self {
        let capabilities = [
            Capability::Wildcards,
            Capability::QueueGroups,
            Capability::ReceiverCheck,
            Capability::Requests,
            Capability::ScopedReplies,
        ];
        Self(Arc::new(Broker::new(Capabilities::new(Limits::default(), capabilities), clock, seed)))
    }

    /// Connects as `principal`, without permission checks.
    #[must_use]
    pub fn connect(&self, principal: Principal) -> Connection {
        connection(self.0.connect(principal, Account::Single, None, Access::default()))
    }

    /// Connects as the gateway `anonymous`, for code that does not depend on its principal.
    #[must_use]
    pub fn connect_anonymous(&self) -> Connection {
        self.connect(anonymous())
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        self.0.statistics()
    }
}

/// A broker with all ports: streams, durable consumers, request/reply, dead letters and
/// permissions (protocol §2–4).
///
/// Clones share the same broker, which lives as long as any clone or connection. Its timer runs on
/// the tokio runtime of the first connection.
#[derive(Debug, Clone)]
pub struct InMemoryDurableBroker(pub(crate) Arc<Broker>);

impl Default for InMemoryDurableBroker {
    /// Creates a broker that uses the system clock.
    fn default() -> Self {
        Self::new(Arc::new(SystemClock::new()))
    }
}

impl InMemoryDurableBroker {
    /// Creates a broker that uses `clock` and the default options.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self::builder(clock).build()
    }

    /// Returns a builder for a broker that uses `clock`.
    #[must_use]
    pub fn builder(clock: Arc<dyn Clock>) -> InMemoryDurableBrokerBuilder {
        InMemoryDurableBrokerBuilder {
            clock,
            limits: Limits::default(),
            seed: None,
            discard_settled: false,
            like_rabbitmq: false,
        }
    }

    /// Connects as `principal`. A controller's connection has the administration port.
    ///
    /// # Errors
    /// Fails with `Broker` outside a tokio runtime.
    pub fn connect(
        &self,
        principal: Principal,
        permissions: Permissions,
    ) -> Result<Connection, TransportError> {
        self.connect_in(Account::Single, principal, permissions)
    }

    /// Connects to `account`, in a mesh that is split into a BUS and an EDGE account (protocol §4).
    ///
    /// Messages cross between the accounts only where a server's exports and imports allow it. The
    /// streams are in the BUS account.
    ///
    /// # Errors
    /// Fails with `Broker` outside a tokio runtime.
    pub fn connect_in(
        &self,
        account: Account,
        principal: Principal,
        permissions: Permissions,
    ) -> Result<Connection, TransportError> {
        self.connect_as(principal, account, None, Access::new(permissions, None))
    }

    pub(crate) fn connect_as(
        &self,
        principal: Principal,
        account: Account,
        login: Option<Login>,
        access: Access,
    ) -> Result<Connection, TransportError> {
        let runtime = Handle::try_current().map_err(|error| {
            TransportError::new(ErrorKind::Broker, Operation::Connect)
                .with_detail("not in a tokio runtime")
                .with_source(error)
        })?;
        self.0.start_timer(&runtime);
        Ok(connection(self.0.connect(principal, account, login, access)))
    }

    /// Replaces the permissions of every connection of `principal` and returns the number of those
    /// connections.
    ///
    /// Subscriptions that are no longer allowed end with `Denied`. As after a server reload, all
    /// connections lose their temporary permissions to reply to requests that they have already
    /// received (protocol §4).
    pub fn set_permissions(&self, principal: &Principal, permissions: &Permissions) -> usize {
        self.0.reload(|client| (*client.principal == *principal).then(|| permissions.clone()))
    }

    /// Disconnects the connections of `principal` and returns their number.
    ///
    /// Their subscriptions end with `Disconnected`, and unacknowledged deliveries are requeued.
    pub fn disconnect(&self, principal: &Principal) -> usize {
        self.0.disconnect(|client| *client.principal == *principal)
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        self.0.statistics()
    }
}

/// A builder for an [`InMemoryDurableBroker`].
#[derive(Debug)]
pub struct InMemoryDurableBrokerBuilder {
    clock: Arc<dyn Clock>,
    limits: Limits,
    seed: Option<u64>,
    discard_settled: bool,
    like_rabbitmq: bool,
}

impl InMemoryDurableBrokerBuilder {
    /// Sets the message size limits.
    #[must_use]
    pub fn limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// Derives reply addresses from `seed`, for reproducible runs. By default they are unguessable.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Removes the events that every consumer has settled, whenever EVENTS reaches a limit and after
    /// every 10,000 events. The limits then apply only to the backlog, as on a NATS server with
    /// maintenance. By default, events stay until they expire or are purged.
    #[must_use]
    pub fn discard_settled(mut self) -> Self {
        self.discard_settled = true;
        self
    }

    /// Imitates two limitations of RabbitMQ that matter in a cutover. Appends are not deduplicated,
    /// and a consumer's state counts only the ready messages, including requeued ones.
    #[must_use]
    pub fn like_rabbitmq(mut self) -> Self {
        self.like_rabbitmq = true;
        self
    }

    /// Creates the broker.
    #[must_use]
    pub fn build(self) -> InMemoryDurableBroker {
        let supported = Capability::ALL
            .into_iter()
            .filter(|capability| !self.like_rabbitmq || *capability != Capability::Deduplication);
        let capabilities = Capabilities::new(self.limits, supported);
        let mut broker = Broker::new(capabilities, self.clock, self.seed);
        broker.discard_settled = self.discard_settled;
        broker.like_rabbitmq = self.like_rabbitmq;
        InMemoryDurableBroker(Arc::new(broker))
    }
}
