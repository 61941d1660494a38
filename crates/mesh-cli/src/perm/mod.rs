//! `mesh perm`: compose, query and compare permissions.

pub(crate) mod diff;
pub(crate) mod files;
mod query;

use clap::{Args, Subcommand};

#[cfg(unix)]
use crate::credential::compose;
use crate::shell::{Exit, Failure, Shell};

/// Compose, query and compare broker permissions.
#[derive(Debug, Args)]
pub(crate) struct Perm {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[cfg(unix)]
    Compose(Box<compose::Compose>),
    CanI(query::CheckAccessArgs),
    Explain(query::Explain),
    Who(query::ListUsersArgs),
    Diff(diff::DiffArgs),
}

pub(crate) fn run(args: &Perm, shell: &mut Shell) -> Result<Exit, Failure> {
    match &args.command {
        #[cfg(unix)]
        Command::Compose(args) => compose::run(args, shell),
        Command::CanI(args) => query::check_access(args, shell),
        Command::Explain(args) => query::explain(args, shell),
        Command::Who(args) => query::list_users(args, shell),
        Command::Diff(args) => diff::run(args, shell),
    }
}
