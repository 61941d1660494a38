//! `mesh perm`: query and compare permissions.

mod diff;
mod query;

use clap::{Args, Subcommand};

use crate::shell::{Exit, Failure, Shell};

/// Query and compare broker permissions.
#[derive(Debug, Args)]
pub(crate) struct Perm {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    CanI(query::CheckAccessArgs),
    Explain(query::Explain),
    Who(query::ListUsersArgs),
    Diff(diff::DiffArgs),
}

pub(crate) fn run(args: &Perm, shell: &mut Shell) -> Result<Exit, Failure> {
    match &args.command {
        Command::CanI(args) => query::check_access(args, shell),
        Command::Explain(args) => query::explain(args, shell),
        Command::Who(args) => query::list_users(args, shell),
        Command::Diff(args) => diff::run(args, shell),
    }
}
