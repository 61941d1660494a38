//! Asks the running controller about its builds and nodes.

use async_trait::async_trait;
use mesh_control::controller::{NodeStatus, Rollout};
use mesh_core::name::NodeName;
use mesh_cutover::{Hosts, StorageError};
use tokio::task::spawn_blocking;

use crate::controller::admin::{AdminError, Client};

#[async_trait]
impl Hosts for Client {
    async fn outstanding_builds(&self) -> Result<usize, StorageError> {
        let client = self.clone();
        let builds = spawn_blocking(move || client.builds()).await?.map_err(describe)?;
        Ok(builds.iter().filter(|build| build.outcome.is_none()).count())
    }

    async fn lagging_nodes(&self) -> Result<Vec<NodeName>, StorageError> {
        let client = self.clone();
        let status = spawn_blocking(move || client.status()).await?.map_err(describe)?;
        let is_done = |node: &NodeStatus| {
            node.rollout == Rollout::NotEnrolled
                || node.is_current && node.broker.as_deref() == Some("nats")
        };
        Ok(status.nodes.into_iter().filter(|node| !is_done(node)).map(|node| node.name).collect())
    }
}

fn describe(error: AdminError) -> String {
    match error {
        AdminError::NotRunning => "not running; see the log of `mesh up`".into(),
        AdminError::Refused(reason) | AdminError::Unavailable(reason) => reason,
    }
}
