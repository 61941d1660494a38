//! `mesh credential`.

use std::fmt;
use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use mesh_core::credential::{Credential, MAX_DOCUMENT_BYTES};
use mesh_core::name::NodeName;
use mesh_core::text::Printable;
use mesh_deploy::{CredentialInfo, CredentialList, Key, Users};
use mesh_secrets::{Overwrite, StoreError, decrypt, write_private};
use serde::Serialize;

use crate::args::{MeshArgs, RecipientArgs, TimeoutArgs};
use crate::runtime::until_interrupted;
use crate::shell::secret_file::read_identity;
use crate::shell::style::{FAINT, STRONG, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell, input};
use crate::view::changes::{CredentialChange, removal_exit};

/// List, rotate, revoke, restore and decrypt credentials.
#[derive(Debug, Args)]
pub(crate) struct CredentialArgs {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    wait: TimeoutArgs,
    #[command(flatten)]
    mesh: MeshArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the users and the state of their secrets. Exits with 1 if a record is corrupt.
    ///
    /// A state is "(unconfirmed)" unless every server shows it now. An old secret may then still work.
    List,
    /// Replace the secrets of users, and the files that they read.
    ///
    /// Clients that use an old secret are disconnected, and reconnect with the new file. Hosts pass
    /// it on to their modules. A revoked user who is named explicitly is reactivated. The old
    /// secrets may still work unless the exit code is 0, which needs every server's confirmation.
    #[command(mut_group("selection", |group| group.arg("key")))]
    Rotate {
        #[command(flatten)]
        users: UserArgs,
        /// Replace a leaked key instead, while `mesh up` is stopped. The other machines still trust
        /// the old one, so this exits with 1. See docs/guides/leaked-keys.md.
        #[arg(long, conflicts_with = "recipient")]
        key: Option<KeyArg>,
        #[command(flatten)]
        recipients: RecipientArgs,
    },
    /// Revoke credentials and close their connections.
    ///
    /// The users stay revoked until `restore` or `rotate` names them. --node also revokes the node's
    /// enrolment tokens. The exit code is 0 only if every server has confirmed the change.
    Revoke(UserArgs),
    /// Reactivate the old credentials of revoked users.
    ///
    /// --node skips users who were revoked individually rather than with their node. If a credential
    /// may have leaked, rotate it instead of restoring it.
    Restore(UserArgs),
    Open(Open),
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("selection").required(true).args(["users", "node"]))]
struct UserArgs {
    /// Users, such as n1.shop, host.n1, person.ada or controller. `shop` is enough if it has one node.
    #[arg(value_name = "USER")]
    users: Vec<String>,
    /// Select the host, the builder and the modules of this node. Once a controller has run, only
    /// `mesh node token --replace` or `mesh node add --replace` gives a host a new secret.
    #[arg(long, value_name = "NODE")]
    node: Option<NodeName>,
}

#[derive(Debug, Clone, Copy, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum KeyArg {
    /// The key with which the controller signs what hosts run.
    Signing,
    /// The keys of a cluster's routes and admin ports.
    Cluster,
}

impl UserArgs {
    fn select(&self) -> Users {
        self.node.clone().map_or_else(|| Users::Named(self.users.clone()), Users::OnNode)
    }
}

pub(crate) fn run(args: &CredentialArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    if let Command::Open(args) = &args.command {
        return open(args, shell);
    }
    // Ctrl-C cancels the operation, which lets a rotation restore the old secrets.
    until_interrupted(execute(args, shell))
}

async fn execute(args: &CredentialArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = match args.command {
        Command::List | Command::Open(_) => args.mesh.project(shell),
        Command::Rotate { .. } | Command::Revoke(_) | Command::Restore(_) => {
            args.mesh.project_to_change(shell)
        }
    };
    let project = project.map(|project| project.with_timeout(args.wait.timeout));
    let (action, report) = match &args.command {
        Command::Open(args) => return open(args, shell),
        Command::List => {
            let list = project?.credentials().await?;
            return shell.print(&List(&list)).map(|()| Exit::success_if(list.corrupt.is_empty()));
        }
        &Command::Rotate { key: Some(key), .. } => {
            let replaced = match key {
                KeyArg::Signing => Key::Signing,
                KeyArg::Cluster => Key::Cluster,
            };
            project?.replace_key(replaced).await?;
            return shell.print(&ReplacedKey { key }).map(|()| Exit::Failed);
        }
        Command::Rotate { users, recipients, key: None } => {
            ("rotated", project?.rotate(&users.select(), &recipients.keys()?).await?)
        }
        Command::Revoke(users) => ("revoked", project?.revoke(&users.select()).await?),
        Command::Restore(users) => ("restored", project?.restore(&users.select()).await?),
    };
    shell.print(&CredentialChange { action, report: &report })?;
    Ok(if let Command::Restore(_) = args.command {
        Exit::Success
    } else {
        removal_exit(&report.activation)
    })
}

#[derive(Debug, Serialize)]
struct ReplacedKey {
    key: KeyArg,
}

impl CommandOutput for ReplacedKey {
    const SCHEMA: &'static str = "mesh.credential.key/1";
}

impl fmt::Display for ReplacedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let remaining = match self.key {
            KeyArg::Signing => {
                "hosts on other machines trust the old signing key; start `mesh up`, and enrol each \
                 again with --replace"
            }
            KeyArg::Cluster => {
                "the members trust the old keys; stop all three, copy their directories from \
                 .mesh/bus/members again, and start them"
            }
        };
        writeln!(f, "{WARNING}replaced only here{WARNING:#}: {remaining}")
    }
}

#[derive(Debug, Serialize)]
struct List<'a>(&'a CredentialList);

impl CommandOutput for List<'_> {
    const SCHEMA: &'static str = "mesh.credential.list/1";
}

impl fmt::Display for List<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(list) = self;
        for info @ CredentialInfo { user, state, created, .. } in &list.users {
            let doubt = if info.confirmed { "" } else { " (unconfirmed)" };
            writeln!(f, "{STRONG}{user}{STRONG:#}: {state}{doubt}, created {created}")?;
            for key in &info.recipients {
                writeln!(f, "  {FAINT}encrypted to {key}{FAINT:#}")?;
            }
            let outdated = info.outdated.then_some("the bcrypt cost has changed");
            for warning in
                outdated.into_iter().chain(info.rotating.then_some("a rotation was interrupted"))
            {
                writeln!(f, "  {WARNING}warning{WARNING:#}: {warning}; rotate this user")?;
            }
        }
        for user in &list.without_credential {
            writeln!(f, "{STRONG}{user}{STRONG:#}: no credential")?;
        }
        list.corrupt
            .iter()
            .try_for_each(|file| writeln!(f, "{WARNING}corrupt{WARNING:#}: {}", Printable(file)))
    }
}

/// Decrypt a credential into a file of mode 600, for use as MESH_CREDENTIAL.
#[derive(Debug, Args)]
struct Open {
    /// The encrypted credential, or `-` for stdin.
    #[arg(value_name = "FILE")]
    encrypted: PathBuf,
    /// The key file from `mesh operator keygen`. Only its owner may have access to it.
    #[arg(long, value_name = "FILE")]
    identity: PathBuf,
    /// The file for the credential.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Replace an existing file.
    #[arg(long)]
    overwrite: bool,
}

fn open(args: &Open, shell: &mut Shell) -> Result<Exit, Failure> {
    let key = read_identity(&args.identity)?;
    let invalid = |error: &dyn fmt::Display| {
        Failure::new(
            error.to_string(),
            "check that the file is complete and that --identity is its key",
        )
        .with_location(input::display_name(&args.encrypted))
    };
    // An ASCII-armoured document with many recipients is larger than the unencrypted credential.
    let encrypted = input::read(&args.encrypted, 4 * MAX_DOCUMENT_BYTES)?;
    let document = decrypt(&encrypted, &key).map_err(|error| invalid(&error))?;
    let credential = Credential::parse(document.expose()).map_err(|error| invalid(&error))?;
    let overwrite = if args.overwrite { Overwrite::Replace } else { Overwrite::Never };
    let changed = write_private(&args.out, &document, overwrite).map_err(|error| match error {
        StoreError::FileExists(_) => {
            Failure::new(error.to_string(), "pass --overwrite to replace it")
        }
        error => error.into(),
    })?;
    let principal = credential.principal().to_string();
    let url = credential.url().to_string();
    shell.print(&OpenedCredential {
        file: args.out.display().to_string(),
        principal,
        url,
        changed,
    })?;
    Ok(Exit::Success)
}

#[derive(Debug, Serialize)]
struct OpenedCredential {
    file: String,
    principal: String,
    /// The broker's URL without the password.
    url: String,
    changed: bool,
}

impl CommandOutput for OpenedCredential {
    const SCHEMA: &'static str = "mesh.credential.opened/1";
}

impl fmt::Display for OpenedCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unchanged = if self.changed { "" } else { " (unchanged)" };
        writeln!(
            f,
            "{}: credential of {} for {}{unchanged}",
            Printable(&self.file),
            self.principal,
            Printable(&self.url)
        )
    }
}
