//! `mesh federation`: runs a realm's gateway and administers it.

mod admin;
mod broker;
mod serve;

use std::fmt;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use mesh_core::guard::{GuardChain, GuardConfig, Mode};
use mesh_core::manifest::MAX_FILE_BYTES;
use mesh_core::name::RealmName;
use mesh_federation::edge::InternalPathGuard;
use mesh_federation::security::{Algorithm, generate};
use mesh_federation::service::GatewayConfig;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::explain::envelope::{self, CaptureArgs, OFFLINE_SECRET};
use crate::shell::snippet::Diagnostic;
use crate::shell::{CommandOutput, Exit, Failure, Shell, input};

/// Run and administer a gateway, which connects one tenant's bus (a realm) to other realms.
#[derive(Debug, Args)]
pub(crate) struct Federation {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Serve(serve::Serve),
    #[command(flatten)]
    Admin(admin::Command),
    Explain(Explain),
    Keygen(Keygen),
}

/// Show which of a gateway's checks (guards) would reject captured messages from other realms.
///
/// Accepts the same input as `mesh envelope explain`. Authentication (MXSEC) and the shared replay
/// store are not evaluated.
#[derive(Debug, Args)]
struct Explain {
    #[command(flatten)]
    capture: CaptureArgs,
    /// The gateway's configuration file, with its policy and rate limits.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Use the default checks for this realm instead of those in --config.
    #[arg(
        long,
        value_name = "REALM",
        required_unless_present = "config",
        conflicts_with = "config"
    )]
    realm: Option<RealmName>,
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
        Command::Serve(args) => serve::run(args, shell),
        Command::Admin(command) => admin::run(command, shell),
        Command::Explain(args) => explain(args, shell),
        Command::Keygen(args) => keygen(args, shell),
    }
}

/// The errors in a configuration file.
#[derive(Debug, Serialize)]
struct ConfigErrors {
    ok: bool,
    file: String,
    diagnostics: Vec<Diagnostic>,
}

impl CommandOutput for ConfigErrors {
    const SCHEMA: &'static str = "mesh.federation.config/1";
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.diagnostics.iter().try_for_each(|diagnostic| writeln!(f, "{diagnostic}\n"))
    }
}

/// Text that marks a line which may contain a secret, even if the line is malformed.
const SECRET_MARKERS: [&str; 4] = ["@", "password", "token", "nkey"];

/// Parses the contents of a configuration file. Prints its errors and returns `None` if it is invalid.
fn parse_config(
    path: &Path,
    bytes: &[u8],
    shell: &mut Shell,
) -> Result<Option<GatewayConfig>, Failure> {
    let file = input::display_name(path);
    let text = std::str::from_utf8(bytes)
        .map_err(|_| Failure::new("not UTF-8", "save the file as UTF-8").with_location(&file))?;
    let errors = match GatewayConfig::parse(text, path.parent().unwrap_or(Path::new(""))) {
        Ok(config) => return Ok(Some(config)),
        Err(errors) => errors.into_iter(),
    };
    let diagnostics = errors
        .map(|error| {
            let start = text.floor_char_boundary(error.span.start);
            let line = text.split('\n').nth(text[..start].matches('\n').count());
            let has = |marker: &&str| line.is_some_and(|line| line.contains(*marker));
            let diagnostic = Diagnostic::new(error.code, error.message, error.hint)
                .with_source(&file, 1, text, error.span);
            if SECRET_MARKERS.iter().any(has) { diagnostic.without_source() } else { diagnostic }
        })
        .collect();
    shell.print(&ConfigErrors { ok: false, file, diagnostics })?;
    Ok(None)
}

/// Reads the file of a `--config` option.
fn load_config(path: &Path, shell: &mut Shell) -> Result<GatewayConfig, Failure> {
    parse_config(path, &input::read(path, MAX_FILE_BYTES)?, shell)?.ok_or_else(|| {
        Failure::new("invalid gateway configuration", "fix the file, or use --realm instead")
            .with_location(path.display())
    })
}

fn missing_realm() -> Failure {
    Failure::new("no realm specified", "use --realm or --config")
}

fn explain(args: &Explain, shell: &mut Shell) -> Result<Exit, Failure> {
    let (realm, guards) = match (&args.config, &args.realm) {
        (Some(path), _) => {
            let config = load_config(path, shell)?;
            (config.realm().clone(), config.guards(OFFLINE_SECRET))
        }
        (None, Some(realm)) => (realm.clone(), GuardConfig::new(realm.clone(), OFFLINE_SECRET)),
        (None, None) => return Err(missing_realm()),
    };
    // A gateway rejects envelopes for its realm's internal paths, whatever the policy allows.
    let chain = GuardChain::standard(guards).guard(Mode::Enforce, InternalPathGuard).build();
    envelope::explain_capture(&args.capture, Some((realm, chain)), shell)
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
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.open(path)?;
    file.write_all(contents.as_bytes())?;
    file.sync_all()
}
