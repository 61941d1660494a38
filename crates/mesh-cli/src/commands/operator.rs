//! `mesh operator`.

use std::fmt;
use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use mesh_core::name::PersonName;
use mesh_secrets::{Identity, Overwrite, write_private};
use serde::Serialize;

use crate::args::{MeshArgs, RecipientArgs, TimeoutArgs};
use crate::runtime::block_on;
use crate::shell::{CommandOutput, Exit, Failure, Shell};
use crate::view::changes::CredentialChange;

/// Issue credentials to people.
#[derive(Debug, Args)]
pub(crate) struct Operator {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Issue(Issue),
    Keygen(Keygen),
}

pub(crate) fn run(args: &Operator, shell: &mut Shell) -> Result<Exit, Failure> {
    match &args.command {
        Command::Issue(args) => issue(args, shell),
        Command::Keygen(args) => keygen(args, shell),
    }
}

/// Issue a credential to a person in the mesh file, and print the path of its file.
///
/// It is encrypted to the person's key from `mesh operator keygen`, unless --plain is given. To
/// replace it later, use `mesh credential rotate`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("form").required(true).args(["recipient", "plain"]))]
struct Issue {
    /// The person's name in the mesh file.
    #[arg(value_name = "PERSON")]
    person: PersonName,
    #[command(flatten)]
    recipients: RecipientArgs,
    /// Write an unencrypted file of mode 600.
    #[arg(long)]
    plain: bool,
    #[command(flatten)]
    wait: TimeoutArgs,
    #[command(flatten)]
    mesh: MeshArgs,
}

fn issue(args: &Issue, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = args.mesh.project_to_change(shell)?.with_timeout(args.wait.timeout);
    let report = block_on(project.issue(&args.person, &args.recipients.keys()?))?;
    shell.print(&CredentialChange { action: "issued", report: &report }).map(|()| Exit::Success)
}

/// Generate an age key for receiving credentials, and print its public key.
///
/// The recipient keeps the file and gives the printed key to the operator.
#[derive(Debug, Args)]
struct Keygen {
    /// The file for the secret key. An existing file is not replaced.
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

fn keygen(args: &Keygen, shell: &mut Shell) -> Result<Exit, Failure> {
    let key = Identity::generate();
    write_private(&args.file, &key.to_file(), Overwrite::Never)?;
    shell
        .print(&GeneratedKey { file: args.file.clone(), recipient: key.recipient().to_string() })?;
    Ok(Exit::Success)
}

#[derive(Debug, Serialize)]
struct GeneratedKey {
    file: PathBuf,
    recipient: String,
}

impl CommandOutput for GeneratedKey {
    const SCHEMA: &'static str = "mesh.operator.key/1";
}

impl fmt::Display for GeneratedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.recipient)
    }
}
