//! Progress reports.

use std::path::PathBuf;

use mesh_control::controller::ReleaseStatus;
use mesh_core::name::{InstanceName, NodeName};
use serde::Serialize;

/// What an operation reports to the [observer](crate::Project::with_observer) while it runs.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Event {
    /// `apply` begins a step.
    Step(Step),
    /// Something that the operator should know or do, such as reloading an adopted server.
    Note(String),
    /// A module's rollout has made progress.
    Release(ReleaseStatus),
    /// A module's rollout has been halted. The status has the failure.
    ReleaseFailed(ReleaseStatus),
    /// The rollout has ended on a node.
    Node(NodeOutcome),
    /// The operator must start members of the cluster, for `up` or after `apply` has added them.
    WaitingForMembers {
        /// How many members must be running.
        needed: usize,
        /// The members that may need to be started.
        members: Vec<MemberDir>,
    },
    /// A cutover has completed a step.
    Cutover(mesh_cutover::Progress),
}

/// The steps of `apply`, in order. Those that the mesh's brokers do not need are skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Updating the users, queues and bindings on the AMQP broker.
    UpdateAmqp,
    /// Creating and updating the NATS consumers.
    UpdateConsumers,
    /// Updating the NATS accounts, and waiting for the server to load them.
    UpdateAccounts,
    /// Updating the NATS streams, and reading back their settings.
    UpdateStreams,
    /// Deleting the consumers that the mesh files do not define.
    Prune,
    /// Waiting for the hosts. The earlier steps then run again if there is anything to remove.
    RollOut,
}

/// How a rollout has ended on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct NodeOutcome {
    /// The node.
    pub node: NodeName,
    /// `complete`, `not enrolled`, `quiet`, `failed` or `timed out`.
    pub state: &'static str,
    /// Whether the rollout can succeed with this outcome.
    pub ok: bool,
    /// The cause or the next step.
    pub detail: Option<String>,
    /// The last lines of the module that has failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub output: String,
}

/// The directory from which a member of a cluster runs.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct MemberDir {
    /// The member.
    pub name: InstanceName,
    /// The machine that needs a copy of the directory.
    pub host: String,
    /// The directory, which contains secrets.
    pub dir: PathBuf,
}
