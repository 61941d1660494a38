//! `mesh context`.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};

use crate::client::{Contexts, CredentialFiles};
use crate::shell::{Exit, Failure, Shell};

/// Save credentials under a name, so that other commands need no flags.
///
/// A context holds the paths of a credential and its key, never their contents. Contexts are saved
/// in $XDG_CONFIG_HOME/mesh (default: ~/.config/mesh). Every command prints the resulting list.
#[derive(Debug, Args)]
pub(crate) struct ContextArgs {
    #[command(subcommand)]
    command: ContextCommand,
}

#[derive(Debug, Subcommand)]
enum ContextCommand {
    Add(Add),
    /// List the contexts. `*` marks the current one.
    List,
    /// Make a context the current one.
    Use {
        /// The context's name.
        name: String,
    },
    /// Remove a context. Its credential and key are not deleted.
    Remove {
        /// The context's name.
        name: String,
    },
}

/// Add or replace a context. It becomes the current one if there is none.
#[derive(Debug, Args)]
struct Add {
    /// The context's name.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// A sealed or plain credential file.
    #[arg(long, value_name = "FILE")]
    credential: PathBuf,
    /// The key file from `mesh operator keygen`, for a sealed credential.
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
}

pub(crate) fn run(args: &ContextArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let contexts = match &args.command {
        ContextCommand::Add(args) => {
            let files = CredentialFiles::absolute(&args.credential, args.identity.as_deref())?;
            Contexts::update(|contexts| contexts.add(&args.name, files))
        }
        ContextCommand::List => Contexts::load(),
        ContextCommand::Use { name } => Contexts::update(|contexts| contexts.select(name)),
        ContextCommand::Remove { name } => Contexts::update(|contexts| contexts.remove(name)),
    };
    shell.print(&contexts?)?;
    Ok(Exit::Success)
}
