#![doc = include_str!("../README.md")]

mod args;
mod cli;
mod client;
mod commands;
mod console;
mod gateway_config;
mod log;
mod remote;
mod runtime;
mod scaffold;
mod select;
mod service;
mod shell;
mod standalone;
mod view;

use std::process::ExitCode;

use cli::Cli;
use shell::{Shell, usage};

fn main() -> ExitCode {
    if let Some(exit) = usage::reject_logins() {
        return exit;
    }
    let cli = match Cli::read() {
        Ok(cli) => cli,
        Err(error) => return usage::report(&error),
    };
    let mut shell = Shell::new(cli.output);
    let result = log::init().and_then(|()| cli.command.run(cli::definition, &mut shell));
    shell.finish(result)
}
