//! The `cluster` field of stream and consumer info.

use mesh_core::port::{ReplicaGroup, Resource};
use serde::Deserialize;

/// The longest silence of a current follower, in nanoseconds. It sends a reply every second.
const MAX_SILENCE: u64 = 3_000_000_000;
/// The number of log entries by which a follower may trail under load. An entry is a batch of
/// messages. After a partition, a former leader can respond for minutes without storing any.
const MAX_LAG: u64 = 8;

#[derive(Deserialize)]
pub(super) struct ClusterInfo {
    pub(super) leader: Option<String>,
    #[serde(default)]
    replicas: Vec<Follower>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Follower {
    name: String,
    current: bool,
    offline: bool,
    /// The nanoseconds since its last reply, or 0 if it has not replied to this leader.
    active: u64,
    lag: u64,
}

impl Follower {
    fn is_current(&self) -> bool {
        let is_responding = !self.offline && (1..MAX_SILENCE).contains(&self.active);
        is_responding && (self.current || self.lag <= MAX_LAG)
    }
}

impl ClusterInfo {
    pub(super) fn into_group(self, resource: Resource) -> ReplicaGroup {
        let lagging = self.replicas.into_iter().filter(|follower| !follower.is_current());
        let lagging = lagging.map(|follower| follower.name).collect();
        ReplicaGroup { resource, leader: self.leader, lagging }
    }
}
