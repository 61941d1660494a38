//! The controller's view of the nodes, for `mesh node list` and `mesh status`.

use std::fmt;

use mesh_control::controller::{ModuleStatus, NodeStatus, Status};
use mesh_core::text::Printable;
use serde::Serialize;

use crate::shell::style::HINT;
use crate::shell::table::cell;
use crate::shell::{CommandOutput, table};
use crate::view::progress::ReleaseProgress;

const LISTED_REFUSALS: usize = 5;

#[derive(Debug, Serialize)]
pub(crate) struct Nodes<'a>(pub(crate) &'a Status);

impl CommandOutput for Nodes<'_> {
    const SCHEMA: &'static str = "mesh.node.list/1";
}

impl fmt::Display for Nodes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        table::write(
            f,
            ["NODE", "STATE", "LAST SEEN", "VERSION", "MODULES"],
            self.0.nodes.iter().map(row),
        )?;
        let mut rollouts = self.0.releases.iter().filter(|release| release.is_active);
        rollouts.try_for_each(|release| write!(f, "{}", ReleaseProgress(release)))?;
        self.0.refusals.iter().rev().take(LISTED_REFUSALS).rev().try_for_each(|refusal| {
            writeln!(f, "{HINT}note{HINT:#}: refused a message on {}", Printable(refusal))
        })
    }
}

fn row(node: &NodeStatus) -> [String; 5] {
    let state = if node.is_quiet { "quiet".to_owned() } else { label(node.state) };
    let last_seen = cell(node.last_seen_secs.map(|seconds| format!("{seconds}s ago")));
    let prefix = if node.is_quiet { "last reported: " } else { "" };
    let modules = Vec::from_iter(node.modules.iter().map(describe)).join(", ");
    let modules = format!("{prefix}{modules}");
    let version = cell(node.version.as_deref().map(Printable));
    [node.name.to_string(), state, last_seen, version, Printable(&modules).to_string()]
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
