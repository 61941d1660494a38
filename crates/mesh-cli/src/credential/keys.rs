//! `mesh operator keygen` and `mesh credential open`.

use std::fmt;
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_bus::secrets::{Identity, Overwrite, decrypt, write_private};
use mesh_core::credential::{Credential, MAX_DOCUMENT_BYTES};
use mesh_core::text::Printable;
use serde::Serialize;

use super::deploy::{overwrite, suggest_replace};
use crate::shell::{CommandOutput, Exit, Failure, Shell, input, secret_file};

/// Generate an age key for receiving credentials, and print its public key.
///
/// The recipient keeps the file and gives the printed key to the operator.
#[derive(Debug, Args)]
pub(super) struct Keygen {
    /// The file for the secret key. An existing file is not replaced.
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

pub(super) fn keygen(args: &Keygen, shell: &mut Shell) -> Result<Exit, Failure> {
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

/// Decrypt a credential into a file of mode 600, for use as MESH_CREDENTIAL.
#[derive(Debug, Args)]
pub(super) struct Open {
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
    replace: bool,
}

/// Reads a key file, which only its owner may have access to.
pub(crate) fn read_identity(path: &Path) -> Result<Identity, Failure> {
    let key = secret_file::read(path, MAX_DOCUMENT_BYTES)?;
    Identity::parse(&String::from_utf8_lossy(&key)).map_err(|error| {
        Failure::new(error.to_string(), "use the file from `mesh operator keygen`")
            .with_location(input::display_name(path))
    })
}

pub(super) fn open(args: &Open, shell: &mut Shell) -> Result<Exit, Failure> {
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
    let changed =
        write_private(&args.out, &document, overwrite(args.replace)).map_err(suggest_replace)?;
    let (principal, url) = (credential.principal().to_string(), credential.url().to_string());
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
