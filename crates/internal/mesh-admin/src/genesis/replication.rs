//! The leaders and lagging replicas of a cluster.

use std::collections::BTreeMap;

use mesh_core::port::{LogAdministration, ReplicaGroup, Resource, TransportError};
use mesh_core::topology::Topology;
use serde::{Deserialize, Serialize};

use super::alarm::{Alarm, AlarmKind as Kind};

/// The state of the replicas of all streams and consumers. Server names are untrusted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Replication {
    /// The streams that each server leads.
    pub leaders: BTreeMap<String, Vec<String>>,
    /// The streams and consumers for which each server is offline or behind the leader.
    pub lagging: BTreeMap<String, Vec<String>>,
    /// The streams and consumers that have no leader.
    pub leaderless: Vec<String>,
    /// The streams with fewer than three replicas, which stop when one of their servers does.
    pub unprotected: Vec<String>,
}

impl Replication {
    /// Returns `true` if every replica is current, and one server can be restarted.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.lagging.is_empty() && self.leaderless.is_empty() && self.unprotected.is_empty()
    }

    /// Returns `None` if the broker is not a cluster or has no streams.
    pub(super) async fn inspect(
        admin: &dyn LogAdministration,
        topology: &Topology,
    ) -> Result<Option<Self>, TransportError> {
        let mut replication = None::<Self>;
        for stream in topology.streams() {
            for group in admin.replica_groups(stream.name).await? {
                replication.get_or_insert_default().add(group);
            }
            let Some(replication) = &mut replication else { continue };
            let settings = admin.settings(stream.name).await?;
            if settings.map_or(stream.replicas, |settings| settings.replicas) < 3 {
                replication.unprotected.push(stream.name.to_string());
            }
        }
        Ok(replication)
    }

    fn add(&mut self, ReplicaGroup { resource, leader, lagging }: ReplicaGroup) {
        let name = resource.to_string();
        let Some(leader) = leader else { return self.leaderless.push(name) };
        for server in lagging {
            self.lagging.entry(server).or_default().push(name.clone());
        }
        if matches!(resource, Resource::Stream(_)) {
            self.leaders.entry(leader).or_default().push(name);
        }
    }

    pub(super) fn alarms(&self) -> impl Iterator<Item = Alarm> {
        let lagging = self.lagging.iter().map(|(server, replicas)| {
            Alarm::new(
                Kind::Server,
                format!("{} replicas on member {server} are offline or behind", replicas.len()),
                "check that the member is running; do not stop another one until it has caught up",
            )
            .about(server)
        });
        let leaderless = self.leaderless.first().map(|first| {
            let count = self.leaderless.len();
            let message = format!("{count} streams or consumers have no leader, including {first}");
            Alarm::new(
                Kind::Server,
                message,
                "check that at least two members are running and connected",
            )
        });
        lagging.chain(leaderless)
    }
}
