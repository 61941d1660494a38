//! `mesh bus`: run and administer the mesh's broker.

#[cfg(unix)]
mod adopt;
#[cfg(unix)]
pub(crate) mod certificate;
#[cfg(unix)]
pub(crate) mod cluster;
pub(crate) mod genesis;
pub(crate) mod maintain;
#[cfg(unix)]
pub(crate) mod run;

use clap::{Args, Subcommand};

use crate::shell::{Exit, Failure, Shell};

/// Run the steps of `mesh up` separately, for a cluster, RabbitMQ or an adopted server.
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
    Maintain(maintain::Maintain),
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
        Command::Maintain(args) => maintain::run(args, shell),
    }
}
