//! One module per command, with its arguments and its output. No command imports another.

mod apply;
mod bridge;
mod build;
mod bus;
mod check;
mod conformance;
mod console;
mod consumer;
mod context;
mod controller;
mod credential;
mod cutover;
mod demo;
mod dlq;
mod event;
mod explain;
mod federation;
mod graph;
mod init;
mod logs;
mod manual;
mod mcp;
mod node;
mod operator;
mod perm;
mod runtime;
mod status;
mod tool;
mod up;

use clap::Subcommand;

use crate::shell::{Exit, Failure, Shell};

// Each subcommand takes its help text from the doc comment of its argument type.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Apply(apply::Apply),
    Bridge(bridge::BridgeArgs),
    Build(build::BuildArgs),
    Bus(bus::Bus),
    Check(check::Check),
    Conformance(conformance::ConformanceArgs),
    Console(console::ConsoleArgs),
    Consumer(consumer::ConsumerArgs),
    Context(context::ContextArgs),
    Controller(controller::Controller),
    Credential(credential::CredentialArgs),
    Cutover(cutover::CutoverArgs),
    Demo(demo::Demo),
    Dlq(dlq::Dlq),
    Event(event::EventArgs),
    Explain(explain::Explain),
    Federation(federation::Federation),
    Graph(graph::GraphArgs),
    Init(init::Init),
    Logs(logs::LogsArgs),
    Mcp(mcp::McpArgs),
    Node(node::NodeArgs),
    Operator(operator::Operator),
    Perm(perm::Perm),
    Runtime(runtime::RuntimeArgs),
    Status(status::StatusArgs),
    Tool(tool::ToolArgs),
    Up(up::Up),
    Completions(manual::Completions),
    Man(manual::Man),
}

impl Command {
    /// Runs the command. `cli` describes all commands, for completions and manual pages.
    pub(crate) fn run(
        &self,
        cli: fn() -> clap::Command,
        shell: &mut Shell,
    ) -> Result<Exit, Failure> {
        match self {
            Self::Apply(args) => apply::run(args, shell),
            Self::Bridge(args) => bridge::run(args, shell),
            Self::Build(args) => build::run(args, shell),
            Self::Bus(args) => bus::run(args, shell),
            Self::Check(args) => check::run(args, shell),
            Self::Conformance(args) => conformance::run(args, shell),
            Self::Console(args) => console::run(args, shell),
            Self::Consumer(args) => consumer::run(args, shell),
            Self::Context(args) => context::run(args, shell),
            Self::Controller(args) => controller::run(args, shell),
            Self::Credential(args) => credential::run(args, shell),
            Self::Cutover(args) => cutover::run(args, shell),
            Self::Demo(args) => demo::run(args, shell),
            Self::Dlq(args) => dlq::run(args, shell),
            Self::Event(args) => event::run(args, shell),
            Self::Explain(args) => explain::run(args, shell),
            Self::Federation(args) => federation::run(args, shell),
            Self::Graph(args) => graph::run(args, shell),
            Self::Init(args) => init::run(args, shell),
            Self::Logs(args) => logs::run(args, shell),
            Self::Mcp(args) => mcp::run(args, shell),
            Self::Node(args) => node::run(args, shell),
            Self::Operator(args) => operator::run(args, shell),
            Self::Perm(args) => perm::run(args, shell),
            Self::Runtime(args) => runtime::run(args),
            Self::Status(args) => status::run(args, shell),
            Self::Tool(args) => tool::run(args, shell),
            Self::Up(args) => up::run(args, shell),
            Self::Completions(args) => manual::completions(args, cli(), shell),
            Self::Man(args) => manual::man(args, cli(), shell),
        }
    }
}
