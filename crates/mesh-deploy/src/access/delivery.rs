//! Waits until the nodes have received their credentials.
//!
//! A node receives its credentials over the bus. Before the bus changes its certificate or its
//! address, every node must therefore have them, or it could never connect again.

use std::time::{Duration, Instant};

use mesh_control::controller::{NodeState, NodeStatus};
use mesh_secrets::State;

use crate::deployment::Deployment;
use crate::error::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of nodes that an error names.
const LISTED: usize = 10;

impl Deployment {
    /// Waits until each enrolled node has applied the current credential files, which contain
    /// `change`. Fails at once if such a node is quiet, and otherwise after the project's timeout.
    pub(crate) async fn wait_for_nodes(&self, change: &str) -> Result<()> {
        // No node can have enrolled without a controller.
        if !self.project.controller_dir().exists() {
            return Ok(());
        }
        let deadline = Instant::now() + self.project.timeout;
        let mut note = Some(format!("waiting until every node has received {change}"));
        loop {
            let status = self.project.controller().status().await.map_err(|error| Error {
                message: format!("cannot check that the nodes have {change}: {}", error.message),
                ..error
            })?;
            let mut behind = status.nodes;
            behind.retain(|node| !node.is_current && self.can_connect(node));
            if behind.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(not_received(change, &behind));
            }
            // The other nodes are probably about to report.
            behind.retain(|node| node.is_quiet);
            if !behind.is_empty() {
                return Err(not_received(change, &behind));
            }
            if let Some(note) = note.take() {
                self.project.note(note);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn can_connect(&self, node: &NodeStatus) -> bool {
        let secret =
            self.brokers.primary().context().secret(&format!("host.{}", node.name)).ok().flatten();
        let is_revoked = secret.is_some_and(|record| record.state == State::Revoked);
        node.state != NodeState::NotEnrolled && !is_revoked
    }
}

fn not_received(change: &str, nodes: &[NodeStatus]) -> Error {
    let describe = |node: &NodeStatus| {
        let detail = if node.is_quiet { Some("offline") } else { node.detail.as_deref() };
        format!("{} ({})", node.name, detail.unwrap_or("no report"))
    };
    let listed: Vec<_> = nodes.iter().take(LISTED).map(describe).collect();
    let message =
        format!("nodes that have not received {change} would be locked out: {}", listed.join(", "));
    let hint = "start their hosts and run this command again; to go on without a node, run \
                `mesh node token NODE --replace`, and enrol it again afterwards";
    Error::refused(message, hint)
}
