//! The traits through which the conformance suite starts a broker and connects to it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::port::{Capability, Connection, TransportError};
use mesh_core::topology::Topology;
use mesh_testkit::faults::{Faults, Plan};

/// The error from starting a broker.
pub type StartError = Box<dyn std::error::Error + Send + Sync>;

/// The error from a [`Hook`].
pub type HookError = Box<dyn std::error::Error + Send + Sync>;

/// An optional harness feature. A case is skipped if it needs a feature that the harness lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Hook {
    /// [`TestBroker::set_permissions`].
    SetPermissions,
    /// [`TestStore::open_small`](crate::adapter::kv::TestStore::open_small).
    SmallBucket,
    /// [`TestStore::watch_capacity`](crate::adapter::kv::TestStore::watch_capacity).
    WatchCapacity,
    /// [`TestStore::make_unavailable`](crate::adapter::kv::TestStore::make_unavailable).
    Outage,
}

/// Prints the reason for skipping a case.
impl fmt::Display for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SetPermissions => "the harness cannot change permissions",
            Self::SmallBucket => "the harness cannot limit the size of a bucket",
            Self::WatchCapacity => "the harness does not report the buffer size of a watcher",
            Self::Outage => "the harness cannot simulate a store outage",
        })
    }
}

/// Starts brokers for the suite. Each adapter implements it.
#[async_trait]
pub trait Harness: Send + Sync {
    /// Returns the adapter's capabilities. The suite fails if the transport declares a different set.
    fn capabilities(&self) -> Vec<Capability>;

    /// Starts an isolated broker with `topology`. A transport without streams ignores the topology.
    /// Several brokers may run at once.
    ///
    /// # Errors
    /// Any error fails the case.
    async fn start(&self, topology: &Topology) -> Result<Arc<dyn TestBroker>, StartError>;

    /// Returns whether the brokers support `hook`. Default: `false`.
    fn supports(&self, _hook: Hook) -> bool {
        false
    }

    /// Returns the duration that cases use for ack waits, delays and timeouts. With a real clock, it must be
    /// long enough for a busy machine. Default: 2 s.
    fn time_unit(&self) -> Duration {
        Duration::from_secs(2)
    }

    /// Returns the real-time limit for one operation. Default: 10 s.
    fn operation_timeout(&self) -> Duration {
        Duration::from_secs(10)
    }

    /// Returns the real-time limit for one case. Default: six times the [operation
    /// timeout](Self::operation_timeout).
    fn case_timeout(&self) -> Duration {
        self.operation_timeout() * 6
    }
}

/// A running broker under test.
#[async_trait]
pub trait TestBroker: Send + Sync {
    /// Connects as `principal`, without restrictions if `permissions` is `None`. The controller's
    /// connection includes the administration port, if the transport has one.
    ///
    /// # Errors
    /// Returns the transport's error, or `Unsupported` if the broker cannot enforce `permissions`.
    async fn connect(
        &self,
        principal: Principal,
        permissions: Option<Permissions>,
    ) -> Result<Connection, TransportError>;

    /// Advances the broker's time by `duration`. Default: sleeps.
    async fn advance_time(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    /// Replaces the permissions of `principal`, including on open connections. Only called if the harness
    /// [supports](Harness::supports) it.
    ///
    /// # Errors
    /// Any error fails the case.
    async fn set_permissions(
        &self,
        _principal: &Principal,
        _permissions: &Permissions,
    ) -> Result<(), HookError> {
        Err(Hook::SetPermissions.to_string().into())
    }

    /// Stops the broker.
    async fn stop(&self) {}
}

/// A harness that wraps every connection of another harness with a fault plan.
#[derive(Debug, Clone)]
pub struct FaultyHarness<H> {
    inner: H,
    plan: Plan,
}

impl<H: Harness> FaultyHarness<H> {
    /// Applies `plan` separately to each broker of `inner`.
    pub const fn new(inner: H, plan: Plan) -> Self {
        Self { inner, plan }
    }
}

#[async_trait]
impl<H: Harness> Harness for FaultyHarness<H> {
    fn capabilities(&self) -> Vec<Capability> {
        self.inner.capabilities()
    }

    async fn start(&self, topology: &Topology) -> Result<Arc<dyn TestBroker>, StartError> {
        let broker = self.inner.start(topology).await?;
        Ok(Arc::new(FaultyBroker { broker, faults: Faults::new(self.plan.clone()) }))
    }

    fn supports(&self, hook: Hook) -> bool {
        self.inner.supports(hook)
    }

    fn time_unit(&self) -> Duration {
        self.inner.time_unit()
    }

    fn operation_timeout(&self) -> Duration {
        self.inner.operation_timeout()
    }

    fn case_timeout(&self) -> Duration {
        self.inner.case_timeout()
    }
}

struct FaultyBroker {
    broker: Arc<dyn TestBroker>,
    faults: Faults,
}

#[async_trait]
impl TestBroker for FaultyBroker {
    async fn connect(
        &self,
        principal: Principal,
        permissions: Option<Permissions>,
    ) -> Result<Connection, TransportError> {
        Ok(self.faults.wrap(self.broker.connect(principal, permissions).await?))
    }

    async fn advance_time(&self, duration: Duration) {
        self.broker.advance_time(duration).await;
    }

    async fn set_permissions(
        &self,
        principal: &Principal,
        permissions: &Permissions,
    ) -> Result<(), HookError> {
        self.broker.set_permissions(principal, permissions).await
    }

    async fn stop(&self) {
        self.broker.stop().await;
    }
}
