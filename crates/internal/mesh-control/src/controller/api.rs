//! The arguments and results of an operator's requests.

use std::collections::BTreeMap;

use mesh_core::declaration::DeclarationRevision;
use mesh_core::name::{ModuleName, NodeName, TokenId};
use mesh_core::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::PortError;
use crate::messages::{BuildOutcome, BuildRequest, Digest, MachineUser, ModuleState, SdkUsage};

/// The reason why a request failed. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ControllerError {
    /// The request is invalid, or not allowed in the current state.
    #[error("{0}")]
    Refused(String),
    /// The store or the desired state is unavailable. The request can be repeated.
    #[error("the controller's state is unavailable: {0}")]
    Unavailable(PortError),
}

/// An enrolment token to record. It replaces the node's earlier tokens.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NewToken {
    /// The token's ID.
    pub id: TokenId,
    /// The node, which must be in the mesh and not enrolled.
    pub node: NodeName,
    /// The digest of the token's secret.
    pub proof: Digest,
    /// The time at which an unused token expires.
    pub expires: Timestamp,
}

/// What happens to the grants of a removed node's modules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GrantDisposal {
    /// The providers withdraw them.
    Withdraw,
    /// They stay, for a machine that replaces the node.
    Keep,
}

/// A build to submit.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NewBuild {
    /// See [`BuildRequest::source`].
    pub source: String,
    /// See [`BuildRequest::revision`].
    pub revision: String,
    /// See [`BuildRequest::reason`].
    pub reason: String,
    /// The basis of [`BuildRequest::check`].
    pub usage: Option<SdkUsage>,
}

/// A submitted build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Build {
    /// The request.
    pub request: BuildRequest,
    /// The time of submission.
    pub submitted: Timestamp,
    /// The first valid outcome, or `None` while the build is outstanding.
    pub outcome: Option<BuildOutcome>,
}

/// The nodes, compared with the desired state at the time of the request. Text that comes from a
/// node is untrusted, so escape it for display.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Every node in the mesh, in file order.
    pub nodes: Vec<NodeStatus>,
    /// The releases that are being rolled out, or have failed.
    pub releases: Vec<ReleaseStatus>,
    /// Current problems, such as an unavailable store or a grant that cannot be withdrawn.
    pub warnings: Vec<String>,
    /// The most recently refused messages and the reasons, oldest first.
    pub refusals: Vec<String>,
}

/// The progress of a module's rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseStatus {
    /// The module.
    pub module: ModuleName,
    /// The version that the nodes are moving to. After a failure, it is the previous one.
    pub version: String,
    /// The number of online nodes on which that version has started and passed its checks.
    pub updated: usize,
    /// The number of the module's nodes that are online.
    pub online: usize,
    /// Whether the controller has more nodes to update or to wait for.
    pub is_active: bool,
    /// Why the rollout was halted.
    pub failure: Option<ReleaseFailure>,
}

/// The failure that has halted a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseFailure {
    /// The version that has failed.
    pub version: String,
    /// The node on which it has failed.
    pub node: NodeName,
    /// The cause.
    pub reason: String,
    /// The last lines that the process wrote.
    pub output: String,
}

/// The recent output of a module.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Logs {
    /// The last lines from each node that has answered, up to
    /// [`MAX_OUTPUT_BYTES`](crate::messages::MAX_OUTPUT_BYTES). They are untrusted.
    pub nodes: BTreeMap<NodeName, String>,
    /// The nodes that are offline or have not answered in time.
    pub unreachable: Vec<NodeName>,
    /// The number of further nodes, which were not asked.
    pub omitted: usize,
}

/// The state of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's name.
    pub name: NodeName,
    /// The progress towards the desired state.
    #[serde(rename = "rollout")]
    pub state: NodeState,
    /// Whether the node has applied a declaration that matches the desired state. Its modules may
    /// still be starting or failing.
    pub is_current: bool,
    /// What the node is waiting for, or why it has failed.
    pub detail: Option<String>,
    /// Whether the node has failed only because some of its `modules` have.
    #[serde(default)]
    pub has_failed_modules: bool,
    /// Whether the node is enrolled and has been silent for 30 s while the controller was running.
    pub is_quiet: bool,
    /// The seconds since the last heartbeat or report, if there was one since the controller started.
    pub last_seen_secs: Option<u64>,
    /// The [messaging system](mesh_core::port::Connection::system) that carried the last report.
    pub broker: Option<String>,
    /// The version of the host's `mesh`, from its last report.
    pub version: Option<String>,
    /// The operating system's user that runs the host, from its last report.
    pub user: Option<MachineUser>,
    /// The revision in the last report.
    pub applied: Option<DeclarationRevision>,
    /// The opaque text from the node's enrolment.
    pub tunnel: Option<String>,
    /// The modules that are assigned to the node, in name order.
    pub modules: Vec<ModuleStatus>,
}

/// A node's progress towards the desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeState {
    /// The node has no host.
    NotEnrolled,
    /// A grant, the node's report, its turn in a rollout or a module's start is outstanding.
    Pending,
    /// The node has applied the declaration, and all its modules are ready.
    Complete,
    /// The node cannot apply the declaration, has two hosts, or has a module that has failed.
    Failed,
}

/// The state of one module on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleStatus {
    /// The module's name.
    pub name: ModuleName,
    /// The version in the applied manifest, or the previous one if its rollout has failed.
    pub desired_version: String,
    /// The version in the declaration that the node last reported as applied.
    pub version: Option<String>,
    /// Whether the manifest has a `[run]` table.
    pub is_managed: bool,
    /// The reported state of the process.
    pub state: Option<ModuleState>,
    /// Whether the process has been ready for its `stable_for`.
    pub is_stable: bool,
    /// The reported number of restarts.
    pub restarts: u32,
    /// The reported failure.
    pub error: Option<String>,
    /// The last lines of a process that has failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub output: String,
}
