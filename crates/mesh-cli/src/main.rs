#![doc = include_str!("../README.md")]

mod bus;
mod check;
mod cli;
#[cfg(unix)]
mod credential;
mod demo;
mod explain;
mod federation;
mod graph;
mod log;
mod manual;
mod mesh_files;
mod perm;
mod runtime;
mod shell;
mod simulate;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser as _};

use cli::{Cli, Command};
use shell::{Shell, usage};

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return usage::report(&error),
    };
    let mut shell = Shell::new(cli.output);
    let done = log::init().and_then(|()| match cli.command {
        Command::Bus(asked) => bus::run(&asked, &mut shell),
        Command::Check(asked) => check::run(&asked, &mut shell),
        Command::Demo(asked) => demo::run(&asked, &mut shell),
        Command::Uri(asked) => explain::uri::run(&asked, &mut shell),
        Command::Envelope(asked) => explain::envelope::run(&asked, &mut shell),
        Command::Topic(asked) => explain::topic::run(&asked, &mut shell),
        Command::Federation(asked) => federation::run(&asked, &mut shell),
        #[cfg(unix)]
        Command::Operator(asked) => credential::run_operator(&asked, &mut shell),
        #[cfg(unix)]
        Command::Credential(asked) => credential::run(&asked, &mut shell),
        Command::Perm(asked) => perm::run(&asked, &mut shell),
        Command::Graph(asked) => graph::run(&asked, &mut shell),
        Command::Simulate(asked) => simulate::run(&asked, &mut shell),
        Command::Completions(args) => manual::completions(&args, Cli::command(), &mut shell),
        Command::Man(args) => manual::man(&args, Cli::command(), &mut shell),
    });
    shell.end(done)
}
