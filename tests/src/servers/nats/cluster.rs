use std::time::Instant;

use futures_util::future::try_join_all;
use serde_json::Value;

use super::paths::Reservation;
use super::server::TIMEOUT;
use super::{NatsConfig, NatsServer};
use crate::schedule::{self, Weight};
use crate::servers::ServerError;

/// A three-server JetStream cluster that tolerates the loss of one server.
#[derive(Debug)]
pub struct Cluster {
    pub(crate) members: Vec<NatsServer>,
}

impl Cluster {
    /// Starts three servers with JetStream and waits until a stream with three replicas can be
    /// created.
    ///
    /// A configuration created with [`NatsConfig::composed`] must use
    /// [`ServerPaths::name`](super::ServerPaths::name),
    /// [`ServerPaths::cluster`](super::ServerPaths::cluster) and
    /// [`ServerPaths::routes`](super::ServerPaths::routes).
    ///
    /// # Errors
    /// See [`NatsServer::launch`].
    pub async fn launch(config: NatsConfig) -> Result<Self, ServerError> {
        schedule::declare(Weight::Normal);
        let config = config.jetstream();
        let mut reservations = ["n1", "n2", "n3"]
            .into_iter()
            .map(Reservation::reserve)
            .collect::<Result<Vec<_>, _>>()?;
        let routes: Vec<_> = reservations.iter().map(Reservation::cluster).collect();
        for reservation in &mut reservations {
            reservation.set_routes(routes.clone());
        }
        let members = reservations
            .into_iter()
            .map(|reservation| NatsServer::prepare(reservation, &config))
            .collect::<Result<Vec<_>, _>>()?;
        // A server is not ready until it has a peer, so spawn all of them before waiting.
        for member in &members {
            member.spawn()?;
        }
        try_join_all(members.iter().map(NatsServer::wait_until_ready)).await?;
        let cluster = Self { members };
        cluster.wait_until_synced().await?;
        Ok(cluster)
    }

    /// Returns the servers `n1`, `n2` and `n3`, in that order.
    #[must_use]
    pub fn members(&self) -> &[NatsServer] {
        &self.members
    }

    /// Returns the client URLs of all servers.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.members.iter().map(NatsServer::url).collect()
    }

    /// Waits until all servers are running and have caught up with the JetStream meta leader.
    ///
    /// # Errors
    /// Returns [`ServerError::Failed`] after 30 s.
    pub async fn wait_until_synced(&self) -> Result<(), ServerError> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            for member in &self.members {
                let jsz = member.jsz().await.unwrap_or_default();
                if is_synced(&jsz["meta_cluster"], self.members.len()) {
                    return Ok(());
                }
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        Err(self.timeout_error("three current servers"))
    }

    fn timeout_error(&self, expected: &str) -> ServerError {
        let logs =
            self.members.iter().map(|member| format!("{}:\n{}", member.name(), member.log()));
        ServerError::Failed {
            message: format!("timed out after {TIMEOUT:?} waiting for {expected}"),
            log: logs.collect(),
        }
    }
}

/// Returns whether `meta` is the leader's view of a cluster of `members` servers that are all
/// online and current.
fn is_synced(meta: &Value, members: usize) -> bool {
    let replicas = meta["replicas"].as_array().map(Vec::as_slice).unwrap_or_default();
    meta["cluster_size"] == members
        && replicas.len() + 1 == members
        && replicas.iter().all(|replica| replica["current"] == true && replica["offline"] != true)
}
