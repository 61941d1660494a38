//! The top-level arguments and subcommands.

use clap::{Parser, Subcommand};

#[cfg(unix)]
use crate::credential;
use crate::shell::{EXIT_CODES, OutputOptions};
use crate::{bus, check, demo, explain, federation, graph, manual, perm, simulate};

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
    Bus(bus::Bus),
    Check(check::Check),
    Demo(demo::Demo),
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
    Completions(manual::Completions),
    Man(manual::Man),
}
