//! The traits through which the suite starts and reaches a broker.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::port::{Capability, Connection, TransportError};
use mesh_core::topology::Topology;

use crate::faults::{Faults, Plan};

/// The error from starting a broker.
pub type StartError = Box<dyn std::error::Error + Send + Sync>;

/// The error from a [`Hook`].
pub type HookError = Box<dyn std::error::Error + Send + Sync>;

/// An optional harness feature. Cases that need a missing one are skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Hook {
    /// [`Bed::set_permissions`].
    SetPermissions,
    /// [`StateBed::open_small`](crate::state::StateBed::open_small).
    SmallBucket,
    /// [`StateBed::backlog`](crate::state::StateBed::backlog).
    Backlog,
    /// [`StateBed::take_away`](crate::state::StateBed::take_away).
    TakeAway,
}

/// Prints the reason for skipping a case.
impl fmt::Display for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SetPermissions => "the harness can't change permissions",
            Self::SmallBucket => "the harness can't bound a bucket",
            Self::Backlog => "the harness can't say how far behind a watcher may be",
            Self::TakeAway => "the harness can't take the store away",
        })
    }
}

/// Starts brokers for the suite. Each adapter implements it.
#[async_trait]
pub trait Harness: Send + Sync {
    /// Returns the adapter's capabilities. The suite fails if the transport declares a different set.
    fn promised(&self) -> Vec<Capability>;

    /// Starts an isolated broker with `topology`, which a transport without streams ignores. Several
    /// brokers may run at once.
    ///
    /// # Errors
    /// Any error fails the case.
    async fn start(&self, topology: &Topology) -> Result<Arc<dyn Bed>, StartError>;

    /// Returns whether the brokers support `hook`. Default: `false`.
    fn offers(&self, _hook: Hook) -> bool {
        false
    }

    /// Returns the duration that cases use for ack waits, delays and timeouts. With a real clock, it must be
    /// long enough for a busy machine. Default: 2 s.
    fn span(&self) -> Duration {
        Duration::from_secs(2)
    }

    /// Returns the real-time limit for one operation. Default: 10 s.
    fn patience(&self) -> Duration {
        Duration::from_secs(10)
    }

    /// Returns the real-time limit for one case. Default: six times [`patience`](Self::patience).
    fn deadline(&self) -> Duration {
        self.patience() * 6
    }
}

/// A running broker.
#[async_trait]
pub trait Bed: Send + Sync {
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

    /// Advances the broker's time by `span`. Default: sleeps.
    async fn pass(&self, span: Duration) {
        tokio::time::sleep(span).await;
    }

    /// Replaces the permissions of `principal`, including on open connections. Only called if the harness
    /// [offers](Harness::offers) it.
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
pub struct Faulty<H> {
    inner: H,
    plan: Plan,
}

impl<H: Harness> Faulty<H> {
    /// Applies `plan` separately to each broker of `inner`.
    pub const fn new(inner: H, plan: Plan) -> Self {
        Self { inner, plan }
    }
}

#[async_trait]
impl<H: Harness> Harness for Faulty<H> {
    fn promised(&self) -> Vec<Capability> {
        self.inner.promised()
    }

    async fn start(&self, topology: &Topology) -> Result<Arc<dyn Bed>, StartError> {
        let bed = self.inner.start(topology).await?;
        Ok(Arc::new(FaultyBed { bed, faults: Faults::new(self.plan.clone()) }))
    }

    fn offers(&self, hook: Hook) -> bool {
        self.inner.offers(hook)
    }

    fn span(&self) -> Duration {
        self.inner.span()
    }

    fn patience(&self) -> Duration {
        self.inner.patience()
    }

    fn deadline(&self) -> Duration {
        self.inner.deadline()
    }
}

struct FaultyBed {
    bed: Arc<dyn Bed>,
    faults: Faults,
}

#[async_trait]
impl Bed for FaultyBed {
    async fn connect(
        &self,
        principal: Principal,
        permissions: Option<Permissions>,
    ) -> Result<Connection, TransportError> {
        Ok(self.faults.wrap(self.bed.connect(principal, permissions).await?))
    }

    async fn pass(&self, span: Duration) {
        self.bed.pass(span).await;
    }

    async fn set_permissions(
        &self,
        principal: &Principal,
        permissions: &Permissions,
    ) -> Result<(), HookError> {
        self.bed.set_permissions(principal, permissions).await
    }

    async fn stop(&self) {
        self.bed.stop().await;
    }
}
