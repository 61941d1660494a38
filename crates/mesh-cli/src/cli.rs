//! The top-level arguments and subcommands.

use clap::{Parser, Subcommand};

use crate::shell::{EXIT_CODES, OutputOptions};
#[cfg(unix)]
use crate::{
    apply, build, conformance, context, controller, credential, cutover, event, mcp, node, status,
    tool, up,
};
use crate::{bus, check, demo, dlq, explain, federation, graph, init, manual, perm, simulate};

/// Validate, inspect, simulate and operate a mesh: modules that exchange messages over NATS or
/// RabbitMQ.
#[derive(Debug, Parser)]
#[command(name = "mesh", version, propagate_version = true, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) output: OutputOptions,
    #[command(subcommand)]
    pub(crate) command: Command,
}

// Each subcommand takes its help text from the doc comment of its argument type.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Init(init::Init),
    #[cfg(unix)]
    Up(up::Up),
    #[cfg(unix)]
    Apply(apply::Apply),
    #[cfg(unix)]
    Status(status::StatusArgs),
    #[cfg(unix)]
    Tool(tool::ToolArgs),
    #[cfg(unix)]
    Event(event::EventArgs),
    #[cfg(unix)]
    Context(context::ContextArgs),
    #[cfg(unix)]
    Mcp(mcp::McpArgs),
    #[cfg(unix)]
    Node(node::NodeArgs),
    #[cfg(unix)]
    Build(build::BuildArgs),
    Dlq(dlq::Dlq),
    #[cfg(unix)]
    Controller(controller::ControllerCommand),
    #[cfg(unix)]
    Cutover(cutover::CutoverArgs),
    Check(check::Check),
    Demo(demo::Demo),
    Bus(bus::Bus),
    Uri(explain::uri::Uri),
    Envelope(explain::envelope::Envelope),
    Topic(explain::topic::Topic),
    Federation(federation::Federation),
    #[cfg(unix)]
    Operator(credential::Operator),
    #[cfg(unix)]
    Credential(credential::Credential),
    Perm(perm::Perm),
    Graph(graph::GraphArgs),
    Simulate(simulate::Simulate),
    #[cfg(unix)]
    Conformance(conformance::ConformanceArgs),
    Completions(manual::Completions),
    Man(manual::Man),
}
