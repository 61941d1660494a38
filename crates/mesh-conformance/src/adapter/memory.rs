//! Conformance harnesses for the in-memory brokers, which run on a manual clock.
//!
//! They test those brokers and provide a reference for differential tests of other adapters.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::port::{Capability, Connection, ErrorKind, Operation, TransportError};
use mesh_core::topology::Topology;
use mesh_testkit::clock::ManualClock;
use mesh_testkit::fixtures::controller;
use mesh_transport_mem::{InMemoryDurableBroker, InMemoryExactBroker, InMemoryFilterBroker};

use crate::adapter::suite::{Harness, Hook, HookError, StartError, TestBroker};

/// A harness that starts a new [`InMemoryExactBroker`] for each case.
#[derive(Debug, Clone, Copy)]
pub struct ExactHarness;
/// A harness that starts a new [`InMemoryFilterBroker`] for each case.
#[derive(Debug, Clone, Copy)]
pub struct FilterHarness;
/// A harness that starts a new [`InMemoryDurableBroker`] for each case. That broker has every
/// capability, so it can be compared with any adapter.
#[derive(Debug, Clone, Copy)]
pub struct DurableHarness;

#[async_trait]
impl Harness for ExactHarness {
    fn capabilities(&self) -> Vec<Capability> {
        vec![Capability::ReceiverCheck]
    }

    async fn start(&self, _: &Topology) -> Result<Arc<dyn TestBroker>, StartError> {
        let clock = ManualClock::new();
        let broker = InMemoryExactBroker::new(Arc::new(clock.clone()));
        Ok(Arc::new(CoreBroker {
            clock,
            connect: Box::new(move |principal| broker.connect(principal)),
        }))
    }
}

#[async_trait]
impl Harness for FilterHarness {
    fn capabilities(&self) -> Vec<Capability> {
        use Capability::{QueueGroups, ReceiverCheck, Requests, ScopedReplies, Wildcards};
        vec![Wildcards, QueueGroups, ReceiverCheck, Requests, ScopedReplies]
    }

    async fn start(&self, _: &Topology) -> Result<Arc<dyn TestBroker>, StartError> {
        let clock = ManualClock::new();
        let broker = InMemoryFilterBroker::seeded(Arc::new(clock.clone()), 1);
        Ok(Arc::new(CoreBroker {
            clock,
            connect: Box::new(move |principal| broker.connect(principal)),
        }))
    }
}

#[async_trait]
impl Harness for DurableHarness {
    fn capabilities(&self) -> Vec<Capability> {
        Capability::ALL.into()
    }

    fn supports(&self, hook: Hook) -> bool {
        hook == Hook::SetPermissions
    }

    async fn start(&self, topology: &Topology) -> Result<Arc<dyn TestBroker>, StartError> {
        let clock = ManualClock::new();
        let broker = InMemoryDurableBroker::builder(Arc::new(clock.clone())).seed(1).build();
        let admin = broker.connect(controller(), Permissions::allow_all())?;
        admin.administration()?.assert(topology).await?;
        admin.transport().close(Duration::ZERO).await;
        Ok(Arc::new(DurableBroker { clock, broker }))
    }
}

/// A broker without streams or permissions.
struct CoreBroker {
    clock: ManualClock,
    connect: Box<dyn Fn(Principal) -> Connection + Send + Sync>,
}

#[async_trait]
impl TestBroker for CoreBroker {
    async fn connect(
        &self,
        principal: Principal,
        permissions: Option<Permissions>,
    ) -> Result<Connection, TransportError> {
        match permissions {
            None => Ok((self.connect)(principal)),
            Some(_) => Err(TransportError::new(ErrorKind::Unsupported, Operation::Connect)),
        }
    }

    async fn advance_time(&self, duration: Duration) {
        self.clock.advance(duration).await;
    }
}

struct DurableBroker {
    clock: ManualClock,
    broker: InMemoryDurableBroker,
}

#[async_trait]
impl TestBroker for DurableBroker {
    async fn connect(
        &self,
        principal: Principal,
        permissions: Option<Permissions>,
    ) -> Result<Connection, TransportError> {
        self.broker.connect(principal, permissions.unwrap_or_else(Permissions::allow_all))
    }

    async fn set_permissions(
        &self,
        principal: &Principal,
        permissions: &Permissions,
    ) -> Result<(), HookError> {
        self.broker.set_permissions(principal, permissions);
        Ok(())
    }

    async fn advance_time(&self, duration: Duration) {
        self.clock.advance(duration).await;
    }
}
