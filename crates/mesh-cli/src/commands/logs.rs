//! `mesh logs`.

use std::fmt;

use clap::Args;
use mesh_control::controller::Logs;
use mesh_core::name::{ModuleName, NodeName};
use serde::Serialize;

use crate::args::MeshArgs;
use crate::runtime::block_on;
use crate::shell::{CommandOutput, Exit, Failure, Shell};
use crate::view::progress::write_output;

const AFTER_HELP: &str = "\
Exit codes:
  0  every node that was asked has answered
  1  a node is offline or did not answer
  2  the controller is not running, or hosts do not run the module";

/// Show a module's recent output on its nodes.
///
/// Each host keeps the last 16 KiB that a module has written since the host started, across restarts
/// and releases. Up to 10 nodes are shown, starting with those on which the module has failed.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct LogsArgs {
    /// The module's name.
    module: ModuleName,
    /// Show only this node.
    #[arg(long)]
    node: Option<NodeName>,
    #[command(flatten)]
    mesh: MeshArgs,
}

pub(crate) fn run(args: &LogsArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let controller = args.mesh.project(shell)?.controller();
    let logs = block_on(controller.logs(args.module.clone(), args.node.clone()))?;
    shell.print(&Output(&logs))?;
    for node in &logs.unreachable {
        shell.print_note(&format!(
            "node {node} is offline or did not answer; `mesh status` shows whether the bus is up"
        ));
    }
    if logs.omitted > 0 {
        shell.print_note(&format!("{} more nodes are not shown; use --node", logs.omitted));
    }
    Ok(Exit::success_if(logs.unreachable.is_empty()))
}

#[derive(Debug, Serialize)]
struct Output<'a>(&'a Logs);

impl CommandOutput for Output<'_> {
    const SCHEMA: &'static str = "mesh.logs/1";
}

impl fmt::Display for Output<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.nodes.iter().try_for_each(|(node, output)| write_output(f, node, output))
    }
}
