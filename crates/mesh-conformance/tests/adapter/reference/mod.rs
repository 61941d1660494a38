//! A minimal reference broker, with one lock and one list of subscriptions.
//!
//! It can be configured with one defect, identified by a short description. The tests use this to
//! check that the conformance suite detects each defect.

mod admin;
mod client;
mod consumer;
mod permissions;
mod pubsub;
mod requests;
mod state;
mod store;
mod streams;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use client::Client;
use mesh_conformance::adapter::suite::{Harness, Hook, HookError, StartError, TestBroker};
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::port::{
    Capabilities, Capability, Clock, Connection, ErrorKind, Limits, Operation, TransportError,
};
use mesh_core::topology::Topology;
use mesh_testkit::clock::ManualClock;
use parking_lot::{Mutex, MutexGuard};
use state::State;

/// The harness of the reference broker.
#[derive(Debug, Clone)]
pub struct ReferenceHarness {
    capabilities: Vec<Capability>,
    defect: Option<&'static str>,
    hooks: bool,
}

impl ReferenceHarness {
    /// Returns a harness with every capability and no defect.
    pub fn conforming() -> Self {
        Self::with_capabilities(&Capability::ALL)
    }

    pub fn with_capabilities(capabilities: &[Capability]) -> Self {
        Self { capabilities: capabilities.into(), defect: None, hooks: true }
    }

    pub fn without(mut self, capability: Capability) -> Self {
        self.capabilities.retain(|other| *other != capability);
        self
    }

    /// Disables the optional harness features.
    pub fn without_hooks(mut self) -> Self {
        self.hooks = false;
        self
    }

    /// Injects a defect.
    pub fn with_defect(mut self, defect: &'static str) -> Self {
        self.defect = Some(defect);
        self
    }
}

#[async_trait]
impl Harness for ReferenceHarness {
    fn capabilities(&self) -> Vec<Capability> {
        self.capabilities.clone()
    }

    fn supports(&self, hook: Hook) -> bool {
        hook == Hook::SetPermissions && self.hooks
    }

    fn time_unit(&self) -> Duration {
        Duration::from_secs(20)
    }

    async fn start(&self, topology: &Topology) -> Result<Arc<dyn TestBroker>, StartError> {
        if self.defect == Some("does not start") {
            return Err("address in use".into());
        }
        let manual_clock = ManualClock::new();
        let mut declared = self.capabilities.clone();
        if self.defect == Some("declares fewer capabilities than its harness") {
            declared.pop();
        }
        let limits = Limits { max_payload: 64 * 1024, max_header_bytes: 8 * 1024 };
        let broker = Arc::new(Broker {
            capabilities: Capabilities::new(limits, declared),
            no_capabilities: Capabilities::new(limits, []),
            flushed: AtomicBool::new(false),
            defect: self.defect,
            clock: Arc::new(manual_clock.clone()),
            manual_clock,
            state: Mutex::new(State::new(self.defect)),
        });
        broker.lock().create(topology);
        Ok(Arc::new(RunningBroker(broker)))
    }
}

#[derive(Debug)]
pub struct Broker {
    capabilities: Capabilities,
    /// The capabilities that a defective broker reports after its first flush.
    no_capabilities: Capabilities,
    flushed: AtomicBool,
    defect: Option<&'static str>,
    clock: Arc<dyn Clock>,
    manual_clock: ManualClock,
    state: Mutex<State>,
}

impl Broker {
    fn has_defect(&self, defect: &str) -> bool {
        self.defect == Some(defect)
    }

    /// Locks the state, after expiring the deliveries whose ack wait has ended.
    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.dead_letters = self.implements(Capability::DeadLetters);
        state.has_ack_wait = self.implements(Capability::AckWait);
        state.expire(self.clock.monotonic(), self.clock.now());
        state
    }

    /// Returns whether the broker implements the capability, whether or not it is declared.
    fn implements(&self, capability: Capability) -> bool {
        self.capabilities.has(capability) || self.has_defect("implements undeclared capabilities")
    }

    fn require(&self, capability: Capability, operation: Operation) -> Result<(), TransportError> {
        if self.implements(capability) {
            Ok(())
        } else {
            Err(TransportError::new(ErrorKind::Unsupported, operation))
        }
    }

    fn declared_capabilities(&self) -> &Capabilities {
        let flushed = self.flushed.load(Ordering::Relaxed);
        if flushed && self.has_defect("changes its capabilities") {
            &self.no_capabilities
        } else {
            &self.capabilities
        }
    }
}

struct RunningBroker(Arc<Broker>);

#[async_trait]
impl TestBroker for RunningBroker {
    async fn connect(
        &self,
        principal: Principal,
        permissions: Option<Permissions>,
    ) -> Result<Connection, TransportError> {
        if permissions.is_some() {
            self.0.require(Capability::Permissions, Operation::Connect)?;
        }
        let is_controller = matches!(principal, Principal::Controller { .. });
        let grants = permissions.unwrap_or_else(Permissions::allow_all);
        let client = Arc::new(Client::new(Arc::clone(&self.0), principal.clone(), grants));
        let clock = Arc::clone(&self.0.clock);
        let mut connection = Connection::new(principal, clock, Arc::clone(&client) as _);
        if self.0.implements(Capability::DurableConsumers) {
            connection = connection.with_streams(Arc::clone(&client) as _);
            let has_log = self.0.implements(Capability::Sequences)
                && !self.0.lock().has_defect("offers no log");
            if is_controller && has_log {
                connection = connection.with_log(Arc::clone(&client) as _);
            } else if is_controller {
                connection = connection.with_administration(Arc::clone(&client) as _);
            }
        }
        if self.0.implements(Capability::Requests) {
            connection = connection.with_requests(client);
        }
        Ok(connection)
    }

    async fn set_permissions(
        &self,
        principal: &Principal,
        permissions: &Permissions,
    ) -> Result<(), HookError> {
        self.0.lock().set_permissions(principal, permissions);
        Ok(())
    }

    async fn advance_time(&self, duration: Duration) {
        if self.0.has_defect("never advances time") {
            std::future::pending::<()>().await;
        }
        self.0.manual_clock.advance(duration).await;
    }
}
