//! The conformance harness. It starts a broker and declares the transport's capabilities.

use std::sync::Arc;

use async_trait::async_trait;
use mesh_conformance::adapter::suite::{Harness, StartError, TestBroker};
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::port::{Capability, Connection, ErrorKind, Operation, TransportError};
use mesh_core::topology::Topology;

use super::broker::TinyBroker;
use super::transport::connect;

pub(crate) struct TinyHarness;

#[async_trait]
impl Harness for TinyHarness {
    fn capabilities(&self) -> Vec<Capability> {
        Vec::new()
    }

    async fn start(&self, _: &Topology) -> Result<Arc<dyn TestBroker>, StartError> {
        Ok(Arc::new(TinyBackend(TinyBroker::start().await?)))
    }
}

struct TinyBackend(TinyBroker);

#[async_trait]
impl TestBroker for TinyBackend {
    async fn connect(
        &self,
        principal: Principal,
        permissions: Option<Permissions>,
    ) -> Result<Connection, TransportError> {
        match permissions {
            None => connect(self.0.address(), principal).await,
            Some(_) => Err(TransportError::new(ErrorKind::Unsupported, Operation::Connect)),
        }
    }
}
