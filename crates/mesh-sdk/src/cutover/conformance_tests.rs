//! The transport conformance suite, run through the connection decorator.

use std::sync::Arc;
use std::time::Duration;

use mesh_conformance::adapter::memory::DurableHarness;
use mesh_conformance::adapter::suite::{self, Harness, StartError, TestBroker};
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::port::{Capability, Connection, TransportError};
use mesh_core::topology::Topology;

use crate::CutoverConnection;

struct Decorated<T>(T);

#[async_trait::async_trait]
impl Harness for Decorated<DurableHarness> {
    fn capabilities(&self) -> Vec<Capability> {
        Capability::ALL.into_iter().filter(|it| *it != Capability::ScopedReplies).collect()
    }

    async fn start(&self, topology: &Topology) -> Result<Arc<dyn TestBroker>, StartError> {
        Ok(Arc::new(Decorated(self.0.start(topology).await?)))
    }
}

#[async_trait::async_trait]
impl TestBroker for Decorated<Arc<dyn TestBroker>> {
    async fn connect(
        &self,
        principal: Principal,
        permissions: Option<Permissions>,
    ) -> Result<Connection, TransportError> {
        let source = self.0.connect(principal, permissions).await?;
        let admin = source.log().cloned().into_iter();
        Ok(admin.fold(CutoverConnection::new(source).connection(), Connection::with_log))
    }

    async fn advance_time(&self, duration: Duration) {
        self.0.advance_time(duration).await;
    }
}

#[tokio::test]
async fn unarmed_decorator_conforms() {
    suite::run(&Decorated(DurableHarness)).await.assert_passed();
}
