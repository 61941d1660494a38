//! The top-level arguments and subcommands.

use clap::{Parser, Subcommand};

use crate::shell::{EXIT_CODES, OutputOptions};
#[cfg(unix)]
use crate::{
    apply, build, conformance, context, controller, credential, cutover, event, mcp, node, status,
    tool, up,
};
use crate::{bus, check, demo, dlq, explain, federation, graph, init, manual, perm};

/// Validate, inspect and operate a mesh: modules that exchange messages over NATS or
/// RabbitMQ.
#[derive(Debug, Parser)]
#[command(name = "mesh", version, propagate_version = true, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) output: OutputOptions,
    #[command(subcommand)]
    pub(crate) command: Command,
}

// Each subcommand takes its help text from the doc comment of its argument type. The help lists
// them in this order, with the everyday commands first.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Init(init::Init),
    #[cfg(unix)]
    Up(up::Up),
    Check(check::Check),
    #[cfg(unix)]
    Apply(apply::Apply),
    #[cfg(unix)]
    Status(status::StatusArgs),
    #[cfg(unix)]
    Tool(tool::ToolArgs),
    #[cfg(unix)]
    Event(event::EventArgs),
    Dlq(dlq::Dlq),
    #[cfg(unix)]
    Node(node::NodeArgs),
    #[cfg(unix)]
    Cutover(cutover::CutoverArgs),
    Demo(demo::Demo),
    #[cfg(unix)]
    Context(context::ContextArgs),
    #[cfg(unix)]
    Mcp(mcp::McpArgs),
    #[cfg(unix)]
    Build(build::BuildArgs),
    #[cfg(unix)]
    Operator(credential::Operator),
    #[cfg(unix)]
    Credential(credential::Credential),
    Perm(perm::Perm),
    Graph(graph::GraphArgs),
    Federation(federation::Federation),
    Bus(bus::Bus),
    #[cfg(unix)]
    Controller(controller::ControllerCommand),
    #[cfg(unix)]
    Conformance(conformance::ConformanceArgs),
    Uri(explain::uri::Uri),
    Topic(explain::topic::Topic),
    Envelope(explain::envelope::Envelope),
    Completions(manual::Completions),
    Man(manual::Man),
}
