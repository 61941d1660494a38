//! `mesh credential`, `mesh operator` and `mesh perm compose`: the commands that use the secret store.

mod accounts;
pub(crate) mod certificate;
mod change;
pub(crate) mod compose;
mod deploy;
pub(crate) mod issued;
mod keys;
mod list;
pub(crate) mod local;
mod rabbit;

pub(crate) use change::Report;
use clap::{Args, Subcommand};
pub(crate) use deploy::{ApplyStatus, compose_failure, now, rabbitmq_commands, write_deactivated};
pub(crate) use keys::read_identity;

use crate::shell::{Exit, Failure, Shell};

/// Decrypt, list, rotate, revoke and restore credentials.
#[derive(Debug, Args)]
pub(crate) struct Credential {
    #[command(subcommand)]
    command: CredentialCommand,
}

#[derive(Debug, Subcommand)]
enum CredentialCommand {
    Open(keys::Open),
    Rotate(change::Rotate),
    Revoke(change::Revoke),
    Restore(change::Restore),
    List(list::List),
}

pub(crate) fn run(args: &Credential, shell: &mut Shell) -> Result<Exit, Failure> {
    match &args.command {
        CredentialCommand::Open(args) => keys::open(args, shell),
        CredentialCommand::Rotate(args) => change::rotate(args, shell),
        CredentialCommand::Revoke(args) => change::revoke(args, shell),
        CredentialCommand::Restore(args) => change::restore(args, shell),
        CredentialCommand::List(args) => list::run(args, shell),
    }
}

/// Issue credentials to people.
#[derive(Debug, Args)]
pub(crate) struct Operator {
    #[command(subcommand)]
    command: OperatorCommand,
}

#[derive(Debug, Subcommand)]
enum OperatorCommand {
    Issue(Box<change::Issue>),
    Keygen(keys::Keygen),
}

pub(crate) fn run_operator(args: &Operator, shell: &mut Shell) -> Result<Exit, Failure> {
    match &args.command {
        OperatorCommand::Issue(args) => change::issue(args, shell),
        OperatorCommand::Keygen(args) => keys::keygen(args, shell),
    }
}
