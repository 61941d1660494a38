//! The benchmarks that `cargo xtask bench` runs. docs/reference/benchmarks.md describes the results.
//!
//! The `mesh` binary must be in the same directory. Measurements come from `/proc`, so the program
//! runs only on Linux.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line program")]

mod bridge;
mod capacity;
mod clients;
mod endurance;
mod flow;
mod gateways;
mod hosts;
mod load;
mod plot;
mod project;
mod protocol;
mod rows;
mod table;
mod usage;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum as _};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::project::Bus;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Compares the SDK with hand-written clients and RustStream.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask bench", args_conflicts_with_subcommands = true)]
struct Arguments {
    /// Measure only the rows that contain all of these words, such as `NATS 'hand-written|SQLite'`.
    filters: Vec<String>,
    /// The number of samples for each row.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Plot the throughput in this SVG file.
    #[arg(long)]
    plot: Option<PathBuf>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Compare `mesh bridge` with a hand-written forwarder.
    Bridge,
    /// Measure meshes with these numbers of modules.
    Capacity {
        #[arg(default_values_t = [10, 100, 1000], value_parser = clap::value_parser!(u16).range(1..))]
        modules: Vec<u16>,
        /// Measure only this kind of bus.
        #[arg(long, value_enum, default_values_t = Bus::value_variants().to_vec())]
        bus: Vec<Bus>,
    },
    /// Compare the parsers, codecs and guards of `mesh-core` with `url`, serde and governor.
    Core,
    /// Check a mesh of three languages through a cutover, deployments and kills.
    Endurance {
        /// The least number of events. The default takes about 25 minutes.
        #[arg(default_value_t = 1_000_000)]
        events: usize,
        /// The shortest time between two events of a key. The default offers about 1,000 events a
        /// second, which can saturate two cores.
        #[arg(long, default_value_t = 90)]
        interval_ms: u64,
        /// Plot the timeline in this SVG file.
        #[arg(long)]
        plot: Option<PathBuf>,
    },
    /// Run a Rust module for `endurance`.
    #[command(hide = true)]
    EnduranceModule,
    /// Compare calls and watches through two gateways with a minimal forwarder.
    Gateways,
    /// Measure a rollout and the controller's memory.
    Hosts {
        #[arg(default_value_t = 1000)]
        count: usize,
    },
    /// Measure how long healthy events wait beside failing ones, and after `kill -9`.
    Flow,
    /// Run a replica for `flow`.
    #[command(hide = true)]
    Consume { project: PathBuf },
    /// Take one sample for the table, in a process of its own.
    #[command(hide = true)]
    Sample { job: String },
}

fn main() -> ExitCode {
    let Err(error) = run(Arguments::parse()) else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

fn run(Arguments { filters, rounds, plot, command }: Arguments) -> Result {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let runtime = tokio::runtime::Runtime::new()?;
    match command {
        None => runtime.block_on(table::run(&filters, rounds, plot.as_deref())),
        Some(Command::Bridge) => runtime.block_on(bridge::run()),
        Some(Command::Capacity { modules, bus }) => runtime.block_on(capacity::run(&bus, &modules)),
        Some(Command::Core) => protocol::run(),
        Some(Command::Endurance { events, interval_ms, plot }) => {
            endurance::run(&runtime, events, interval_ms, plot.as_deref())
        }
        Some(Command::EnduranceModule) => runtime.block_on(endurance::run_module()),
        Some(Command::Gateways) => runtime.block_on(gateways::run()),
        Some(Command::Hosts { count }) => hosts::run(&runtime, count),
        Some(Command::Flow) => runtime.block_on(flow::run()),
        Some(Command::Consume { project }) => runtime.block_on(flow::consume(&project)),
        Some(Command::Sample { job }) => {
            runtime.block_on(table::sample(serde_json::from_str(&job)?))
        }
    }
}
