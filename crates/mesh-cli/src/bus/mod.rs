//! `mesh bus`: run and administer the mesh's broker.

#[cfg(unix)]
mod adopt;
#[cfg(unix)]
mod certificate;
mod genesis;
#[cfg(unix)]
mod run;
#[cfg(unix)]
mod status;

use clap::{Args, Subcommand};

use crate::shell::{Exit, Failure, Shell};

/// Run, provision and inspect the mesh's broker.
#[derive(Debug, Args)]
pub(crate) struct Bus {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[cfg(unix)]
    Adopt(adopt::Adopt),
    #[cfg(unix)]
    Certificate(certificate::Certificate),
    #[cfg(unix)]
    Run(run::Run),
    Genesis(genesis::GenesisArgs),
    #[cfg(unix)]
    Status(status::StatusArgs),
}

pub(crate) fn run(args: &Bus, shell: &mut Shell) -> Result<Exit, Failure> {
    match &args.command {
        #[cfg(unix)]
        Command::Adopt(args) => adopt::run(args, shell),
        #[cfg(unix)]
        Command::Certificate(args) => certificate::run(args, shell),
        #[cfg(unix)]
        Command::Run(args) => run::run(args, shell),
        Command::Genesis(args) => genesis::run(args, shell),
        #[cfg(unix)]
        Command::Status(args) => status::run(args, shell),
    }
}
