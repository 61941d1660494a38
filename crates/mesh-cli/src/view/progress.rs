//! The progress of a project's operations.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};

use mesh_control::controller::{ReleaseFailure, ReleaseStatus};
use mesh_core::name::{ModuleName, NodeName};
use mesh_core::text::Printable;
use mesh_cutover::Progress;
use mesh_deploy::{Event, MemberDir, NodeOutcome};
use serde::Serialize;

use crate::shell::style::{ERROR, GOOD, HINT, STRONG};
use crate::shell::{CommandOutput, OutputOptions, Shell};

/// The number of successful nodes that the text form lists.
const LISTED_NODES: usize = 20;

/// Returns an observer that prints events. A broken stdout does not interrupt the operation.
pub(crate) fn printer(options: OutputOptions) -> impl Fn(Event) + Send + Sync {
    let successful_nodes = AtomicUsize::new(0);
    move |event| {
        let mut shell = Shell::new(options);
        match event {
            Event::Note(note) => shell.print_note(&note),
            Event::Release(release) => drop(shell.print(&ReleaseProgress(&release))),
            Event::ReleaseFailed(ReleaseStatus { module, failure: Some(failure), .. }) => {
                drop(shell.print(&FailedRelease { module, failure }));
            }
            Event::Node(node) if node.state != "complete" || shell.is_json() => {
                drop(shell.print(&Node(node)));
            }
            Event::Node(node) => match successful_nodes.fetch_add(1, Ordering::Relaxed) {
                ..LISTED_NODES => drop(shell.print(&Node(node))),
                LISTED_NODES => {
                    shell.print_note(
                        "listing only incomplete nodes from here; see `mesh node list`",
                    );
                }
                _ => {}
            },
            Event::WaitingForMembers { needed, members } => {
                drop(shell.print(&Waiting { needed, members }));
            }
            Event::Cutover(step) => drop(shell.print(&CutoverStep(step))),
            other => tracing::debug!("{other:?}"),
        }
    }
}

#[derive(Debug, Serialize)]
struct Node(NodeOutcome);

impl CommandOutput for Node {
    const SCHEMA: &'static str = "mesh.apply.node/1";
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NodeOutcome { node, state, detail, output, .. } = &self.0;
        let detail = detail.as_ref().map(|detail| format!(": {}", Printable(detail)));
        writeln!(f, "node {node}: {state}{}", detail.unwrap_or_default())?;
        write_output(f, node, output)
    }
}

/// Writes a module's output, with the node before each line.
pub(crate) fn write_output(
    f: &mut fmt::Formatter<'_>,
    node: &NodeName,
    output: &str,
) -> fmt::Result {
    output.lines().try_for_each(|line| writeln!(f, "{HINT}{node} |{HINT:#} {}", Printable(line)))
}

#[derive(Debug, Serialize)]
pub(crate) struct ReleaseProgress<'a>(pub(crate) &'a ReleaseStatus);

impl CommandOutput for ReleaseProgress<'_> {
    const SCHEMA: &'static str = "mesh.apply.release/1";
}

impl fmt::Display for ReleaseProgress<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReleaseStatus { module, version, updated, online, failure, .. } = &self.0;
        let action = if failure.is_some() { "restoring" } else { "rolling out" };
        writeln!(f, "{action} {module} {}: {updated} of {online} nodes", Printable(version))
    }
}

#[derive(Debug, Serialize)]
struct FailedRelease {
    module: ModuleName,
    #[serde(flatten)]
    failure: ReleaseFailure,
}

impl CommandOutput for FailedRelease {
    const SCHEMA: &'static str = "mesh.apply.failure/1";
}

impl fmt::Display for FailedRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReleaseFailure { version, node, reason, output } = &self.failure;
        let failure = format!("{} {version} on {node}: {reason}", self.module);
        writeln!(f, "{ERROR}failed{ERROR:#}: {}", Printable(&failure))?;
        write_output(f, node, output)
    }
}

#[derive(Debug, Serialize)]
struct CutoverStep(Progress);

impl CommandOutput for CutoverStep {
    const SCHEMA: &'static str = "mesh.cutover.progress/1";
}

impl fmt::Display for CutoverStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Progress { step, user, message, .. } = &self.0;
        let user = user.as_ref().map(|user| format!("{user} ")).unwrap_or_default();
        writeln!(f, "{GOOD}{step}{GOOD:#}: {user}{}", Printable(message))
    }
}

#[derive(Debug, Serialize)]
struct Waiting {
    needed: usize,
    members: Vec<MemberDir>,
}

impl CommandOutput for Waiting {
    const SCHEMA: &'static str = "mesh.up.waiting/1";
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HINT}waiting{HINT:#}: {} members must be running\n", self.needed)?;
        writeln!(f, "Before a member's first start, copy its directory, which contains secrets:")?;
        for MemberDir { name, host, dir, .. } in &self.members {
            let dir = dir.to_string_lossy();
            let command = format!("mesh bus run --dir {name}");
            writeln!(
                f,
                "  {} to {host}, and there run {STRONG}{command}{STRONG:#}",
                Printable(&dir)
            )?;
        }
        writeln!(f)
    }
}
