//! `mesh federation`: runs a realm's gateway and administers it.

mod admin;
mod broker;
mod init;
mod serve;

use std::fmt;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use mesh_federation::security::{Algorithm, generate};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::shell::{CommandOutput, Exit, Failure, Shell};

/// How long a command waits at its exit for a broker to confirm the last messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Run and administer a gateway, which connects one tenant's bus (a realm) to other realms.
#[derive(Debug, Args)]
pub(crate) struct Federation {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Init(init::Init),
    Serve(serve::Serve),
    #[command(flatten)]
    Admin(admin::Command),
    Keygen(Keygen),
}

/// Generate a signing key for a realm (MXSEC/1) and print its public JWKS.
#[derive(Debug, Args)]
struct Keygen {
    /// The file for the private key. It must not exist.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The signature algorithm.
    #[arg(long, value_enum, default_value_t = KeyAlgorithm::EdDsa)]
    algorithm: KeyAlgorithm,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum KeyAlgorithm {
    /// Ed25519
    #[value(name = "EdDSA")]
    EdDsa,
    /// ECDSA with P-256
    #[value(name = "ES256")]
    Es256,
}

pub(crate) fn run(args: &Federation, shell: &mut Shell) -> Result<Exit, Failure> {
    match &args.command {
        Command::Init(args) => init::run(args, shell),
        Command::Serve(args) => serve::run(args, shell),
        Command::Admin(command) => admin::run(command, shell),
        Command::Keygen(args) => keygen(args, shell),
    }
}

fn missing_realm() -> Failure {
    Failure::new("no realm specified", "use --realm or --config")
}

#[derive(Debug, Serialize)]
struct GeneratedKey {
    file: String,
    kid: String,
    jwks: Box<RawValue>,
}

impl CommandOutput for GeneratedKey {
    const SCHEMA: &'static str = "mesh.federation.key/1";
}

/// Prints only the JWKS, so that the output can be redirected to a file.
impl fmt::Display for GeneratedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.jwks)
    }
}

fn keygen(args: &Keygen, shell: &mut Shell) -> Result<Exit, Failure> {
    let algorithm = match args.algorithm {
        KeyAlgorithm::EdDsa => Algorithm::EdDsa,
        KeyAlgorithm::Es256 => Algorithm::Es256,
    };
    let key = generate(algorithm).map_err(|error| Failure::new(error.to_string(), "try again"))?;
    let jwks = RawValue::from_string(format!("{{\"keys\":[{}]}}", key.jwk()))
        .map_err(|error| Failure::new(error.to_string(), "this is a bug; please report it"))?;
    let file = args.file.display().to_string();
    create_private(&args.file, key.pem()).map_err(|error| {
        let hint = "name a new file in a writable directory; existing keys are never overwritten";
        Failure::new(format!("cannot write the key: {error}"), hint).with_location(&file)
    })?;
    shell.print(&GeneratedKey { file, kid: key.kid().to_owned(), jwks })?;
    Ok(Exit::Success)
}

/// Creates a file that only its owner can read.
fn create_private(path: &Path, contents: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(contents.as_bytes())?;
    file.sync_all()
}
