//! What can be typed: the program's commands, and what holds for all of them.

use clap::{Parser, Subcommand};

#[cfg(unix)]
use crate::credential;
use crate::shell::{EXIT_CODES, Output};
use crate::{bus, check, demo, explain, federation, graph, manual, perm, simulate};

/// Validate, inspect, simulate and operate a service mesh.
#[derive(Debug, Parser)]
#[command(name = "mesh", version, propagate_version = true, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Each has a file or a folder, with its arguments and what it does.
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
    Graph(graph::Draw),
    Simulate(simulate::Simulate),
    Completions(manual::Completions),
    Man(manual::Man),
}
