//! One module per command, with its arguments and its output. No command imports another.

#[cfg(unix)]
mod apply;
#[cfg(unix)]
mod build;
#[cfg(unix)]
mod bus;
mod check;
#[cfg(unix)]
mod conformance;
#[cfg(unix)]
mod console;
#[cfg(unix)]
mod consumer;
#[cfg(unix)]
mod context;
#[cfg(unix)]
mod controller;
#[cfg(unix)]
mod credential;
#[cfg(unix)]
mod cutover;
mod demo;
#[cfg(unix)]
mod dlq;
#[cfg(unix)]
mod event;
mod explain;
mod federation;
mod graph;
mod init;
#[cfg(unix)]
mod logs;
mod manual;
#[cfg(unix)]
mod mcp;
#[cfg(unix)]
mod node;
#[cfg(unix)]
mod operator;
mod perm;
mod runtime;
#[cfg(unix)]
mod status;
#[cfg(unix)]
mod tool;
#[cfg(unix)]
mod up;

use clap::Subcommand;

use crate::shell::{Exit, Failure, Shell};

// Each subcommand takes its help text from the doc comment of its argument type.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[cfg(unix)]
    Apply(apply::Apply),
    #[cfg(unix)]
    Build(build::BuildArgs),
    #[cfg(unix)]
    Bus(bus::Bus),
    Check(check::Check),
    #[cfg(unix)]
    Conformance(conformance::ConformanceArgs),
    #[cfg(unix)]
    Console(console::ConsoleArgs),
    #[cfg(unix)]
    Consumer(consumer::ConsumerArgs),
    #[cfg(unix)]
    Context(context::ContextArgs),
    #[cfg(unix)]
    Controller(controller::Controller),
    #[cfg(unix)]
    Credential(credential::CredentialArgs),
    #[cfg(unix)]
    Cutover(cutover::CutoverArgs),
    Demo(demo::Demo),
    #[cfg(unix)]
    Dlq(dlq::Dlq),
    #[cfg(unix)]
    Event(event::EventArgs),
    Explain(explain::Explain),
    Federation(federation::Federation),
    Graph(graph::GraphArgs),
    Init(init::Init),
    #[cfg(unix)]
    Logs(logs::LogsArgs),
    #[cfg(unix)]
    Mcp(mcp::McpArgs),
    #[cfg(unix)]
    Node(node::NodeArgs),
    #[cfg(unix)]
    Operator(operator::Operator),
    Perm(perm::Perm),
    Runtime(runtime::RuntimeArgs),
    #[cfg(unix)]
    Status(status::StatusArgs),
    #[cfg(unix)]
    Tool(tool::ToolArgs),
    #[cfg(unix)]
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
            #[cfg(unix)]
            Self::Apply(args) => apply::run(args, shell),
            #[cfg(unix)]
            Self::Build(args) => build::run(args, shell),
            #[cfg(unix)]
            Self::Bus(args) => bus::run(args, shell),
            Self::Check(args) => check::run(args, shell),
            #[cfg(unix)]
            Self::Conformance(args) => conformance::run(args, shell),
            #[cfg(unix)]
            Self::Console(args) => console::run(args, shell),
            #[cfg(unix)]
            Self::Consumer(args) => consumer::run(args, shell),
            #[cfg(unix)]
            Self::Context(args) => context::run(args, shell),
            #[cfg(unix)]
            Self::Controller(args) => controller::run(args, shell),
            #[cfg(unix)]
            Self::Credential(args) => credential::run(args, shell),
            #[cfg(unix)]
            Self::Cutover(args) => cutover::run(args, shell),
            Self::Demo(args) => demo::run(args, shell),
            #[cfg(unix)]
            Self::Dlq(args) => dlq::run(args, shell),
            #[cfg(unix)]
            Self::Event(args) => event::run(args, shell),
            Self::Explain(args) => explain::run(args, shell),
            Self::Federation(args) => federation::run(args, shell),
            Self::Graph(args) => graph::run(args, shell),
            Self::Init(args) => init::run(args, shell),
            #[cfg(unix)]
            Self::Logs(args) => logs::run(args, shell),
            #[cfg(unix)]
            Self::Mcp(args) => mcp::run(args, shell),
            #[cfg(unix)]
            Self::Node(args) => node::run(args, shell),
            #[cfg(unix)]
            Self::Operator(args) => operator::run(args, shell),
            Self::Perm(args) => perm::run(args, shell),
            Self::Runtime(args) => runtime::run(args),
            #[cfg(unix)]
            Self::Status(args) => status::run(args, shell),
            #[cfg(unix)]
            Self::Tool(args) => tool::run(args, shell),
            #[cfg(unix)]
            Self::Up(args) => up::run(args, shell),
            Self::Completions(args) => manual::completions(args, cli(), shell),
            Self::Man(args) => manual::man(args, cli(), shell),
        }
    }
}
