#![doc = include_str!("../README.md")]

#[cfg(unix)]
mod apply;
#[cfg(unix)]
mod build;
mod bus;
mod check;
mod cli;
#[cfg(unix)]
mod client;
#[cfg(unix)]
mod conformance;
#[cfg(unix)]
mod context;
#[cfg(unix)]
mod controller;
#[cfg(unix)]
mod credential;
#[cfg(unix)]
mod cutover;
mod demo;
mod dlq;
#[cfg(unix)]
mod event;
mod explain;
mod federation;
mod graph;
mod init;
mod log;
mod manual;
#[cfg(unix)]
mod mcp;
mod mesh_files;
#[cfg(unix)]
mod node;
mod perm;
mod project;
#[cfg(unix)]
mod rabbitmq;
mod runtime;
mod service;
mod shell;
#[cfg(unix)]
mod status;
#[cfg(unix)]
mod tool;
#[cfg(unix)]
mod up;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser as _};

use cli::{Cli, Command};
use shell::{Shell, usage};

fn main() -> ExitCode {
    if let Some(exit) = usage::reject_logins() {
        return exit;
    }
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return usage::report(&error),
    };
    let mut shell = Shell::new(cli.output);
    let result = log::init().and_then(|()| match cli.command {
        Command::Init(args) => init::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Up(args) => up::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Apply(args) => apply::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Status(args) => status::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Controller(args) => controller::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Cutover(args) => cutover::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Node(args) => node::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Build(args) => build::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Tool(args) => tool::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Event(args) => event::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Context(args) => context::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Mcp(args) => mcp::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Conformance(args) => conformance::run(&args, &mut shell),
        Command::Bus(args) => bus::run(&args, &mut shell),
        Command::Check(args) => check::run(&args, &mut shell),
        Command::Demo(args) => demo::run(&args, &mut shell),
        Command::Dlq(args) => dlq::run(&args, &mut shell),
        Command::Uri(args) => explain::uri::run(&args, &mut shell),
        Command::Envelope(args) => explain::envelope::run(&args, &mut shell),
        Command::Topic(args) => explain::topic::run(&args, &mut shell),
        Command::Federation(args) => federation::run(&args, &mut shell),
        #[cfg(unix)]
        Command::Operator(args) => credential::run_operator(&args, &mut shell),
        #[cfg(unix)]
        Command::Credential(args) => credential::run(&args, &mut shell),
        Command::Perm(args) => perm::run(&args, &mut shell),
        Command::Graph(args) => graph::run(&args, &mut shell),
        Command::Completions(args) => manual::completions(&args, Cli::command(), &mut shell),
        Command::Man(args) => manual::man(&args, Cli::command(), &mut shell),
    });
    shell.finish(result)
}
