//! The controller's view of the nodes, for `mesh node list` and `mesh status`.

use std::fmt;

use mesh_bus::genesis::Alarm;
use mesh_control::controller::{ModuleStatus, NodeStatus, Rollout, Status};
use mesh_core::text::Printable;
use serde::Serialize;

use crate::controller::admin::AdminError;
use crate::shell::style::HINT;
use crate::shell::{CommandOutput, table};
use crate::status::cell;

const LISTED_REFUSALS: usize = 5;

#[derive(Debug, Serialize)]
pub(crate) struct Nodes(pub(crate) Status);

impl CommandOutput for Nodes {
    const SCHEMA: &'static str = "mesh.node.list/1";
}

impl fmt::Display for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        table::write(f, ["NODE", "STATE", "LAST SEEN", "MODULES"], self.0.nodes.iter().map(row))?;
        self.0.refusals.iter().rev().take(LISTED_REFUSALS).rev().try_for_each(|refusal| {
            writeln!(f, "{HINT}note{HINT:#}: refused a message on {}", Printable(refusal))
        })
    }
}

fn row(node: &NodeStatus) -> [String; 4] {
    let state = if node.is_quiet { "quiet".to_owned() } else { label(node.rollout) };
    let last_seen = cell(node.last_seen_secs.map(|seconds| format!("{seconds}s ago")));
    let prefix = if node.is_quiet { "last reported: " } else { "" };
    let modules = Vec::from_iter(node.modules.iter().map(describe)).join(", ");
    let modules = format!("{prefix}{modules}");
    [node.name.to_string(), state, last_seen, Printable(&modules).to_string()]
}

fn describe(module: &ModuleStatus) -> String {
    let ModuleStatus { name, desired_version, version, restarts, .. } = module;
    let fallback = if module.is_managed { "not started" } else { "no [run]" };
    let state = module.state.map_or_else(|| fallback.to_owned(), label);
    let old = version.as_ref().filter(|version| *version != desired_version);
    let old = old.map(|version| format!("{version} -> ")).unwrap_or_default();
    let restarts = if *restarts > 0 { format!(", restarts: {restarts}") } else { String::new() };
    format!("{name} {old}{desired_version} ({state}{restarts})")
}

/// Returns the name of a state, as in the JSON form but with spaces.
fn label(state: impl Serialize) -> String {
    serde_json::json!(state).as_str().unwrap_or_default().replace('-', " ")
}

/// Returns the warnings about the controller and the nodes. A rollout in progress is not one.
pub(crate) fn alarms(status: &Result<Status, AdminError>) -> Vec<Alarm> {
    let hint = "check the log of `mesh up`, which runs the controller";
    match status {
        Ok(Status { nodes, warnings, .. }) => {
            let own = warnings.iter().map(|warning| Alarm::new(warning, hint));
            own.chain(nodes.iter().filter_map(alarm)).collect()
        }
        Err(AdminError::NotRunning) => vec![Alarm::new("the controller is not running", hint)],
        Err(AdminError::Refused(cause) | AdminError::Unavailable(cause)) => {
            vec![Alarm::new(cause, hint)]
        }
    }
}

/// Returns whether the node has a host, or modules that only a host starts.
pub(super) fn needs_host(node: &NodeStatus) -> bool {
    node.rollout != Rollout::NotEnrolled || node.modules.iter().any(|module| module.is_managed)
}

fn alarm(node: &NodeStatus) -> Option<Alarm> {
    let (name, detail) = (&node.name, node.detail.as_deref().unwrap_or("no reason was reported"));
    Some(match node.rollout {
        Rollout::NotEnrolled if needs_host(node) => Alarm::new(
            format!("node {name} is not enrolled, so its modules are not started"),
            format!("enrol it with `mesh node token {name}`, or delete it from the mesh file"),
        ),
        _ if node.is_quiet => Alarm::new(
            format!("node {name} is quiet: its host sends no heartbeats"),
            format!("start `mesh up --join` there, or use `mesh node token {name} --replace`"),
        ),
        Rollout::Failed => Alarm::new(
            format!("node {name} has failed: {detail}"),
            "check the log of its host; correct the manifest and run `mesh apply`",
        ),
        _ => return None,
    })
}
