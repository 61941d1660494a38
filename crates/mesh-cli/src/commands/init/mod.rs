//! `mesh init`.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_core::credential::{BrokerUrl, Fingerprint};
use mesh_core::text::Printable;
use mesh_deploy::MESH_FILE;
use serde::Serialize;

use crate::shell::style::{GOOD, HINT, STRONG};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const TEMPLATES: [(&str, &str); 3] = [
    (MESH_FILE, include_str!("mesh.toml")),
    ("modules/shop.toml", include_str!("modules/shop.toml")),
    ("modules/stock.toml", include_str!("modules/stock.toml")),
];
const GITIGNORE: (&str, &str) = (".gitignore", "# Credentials, keys and stored events.\n.mesh/\n");

/// Create a small mesh with two modules.
///
/// Writes mesh.toml, two manifests and a .gitignore. Existing files are never changed.
#[derive(Debug, Args)]
pub(crate) struct Init {
    /// The directory, which is created if necessary. Default: the current directory.
    #[arg(value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Put the mesh on RabbitMQ instead of NATS, at a URL such as amqps://HOST/VHOST.
    #[arg(long, value_name = "URL", requires = "fingerprint", value_parser = parse_amqp)]
    amqp: Option<BrokerUrl>,
    /// The SHA-256 of RabbitMQ's certificate, from `openssl x509 -in FILE -noout -fingerprint -sha256`.
    #[arg(long, value_name = "SHA256", requires = "amqp")]
    fingerprint: Option<Fingerprint>,
}

fn parse_amqp(text: &str) -> Result<BrokerUrl, &'static str> {
    let url = text.parse().ok().filter(|url| matches!(url, BrokerUrl::Amqps { .. }));
    url.ok_or("expected amqps://HOST/VHOST")
}

impl Init {
    /// Adapts the mesh file's template to the broker.
    fn mesh_file(&self, template: &str) -> String {
        let Some((url, pin)) = self.amqp.as_ref().zip(self.fingerprint) else {
            return template.to_owned();
        };
        let without_nats = template
            .replace("listen = ", "# To prepare a cutover, name the NATS server:\n# listen = ");
        format!("{without_nats}\n[bus.amqp]\nurl = \"{url}\"\nfingerprint = \"{pin}\"\n")
    }
}

pub(crate) fn run(args: &Init, shell: &mut Shell) -> Result<Exit, Failure> {
    let dir = args.dir.clone().unwrap_or_default();
    let exists = |name: &str| dir.join(name).symlink_metadata().is_ok();
    if let Some((name, _)) = TEMPLATES.iter().find(|(name, _)| exists(name)) {
        let hint = "pass another directory, or start the existing mesh with `mesh up`";
        return Err(Failure::new("already exists", hint).with_location(dir.join(name).display()));
    }
    let gitignore = (!exists(GITIGNORE.0)).then_some(GITIGNORE);
    let mut created = Vec::new();
    for (name, text) in TEMPLATES.into_iter().chain(gitignore) {
        let path = dir.join(name);
        let text = if name == MESH_FILE { args.mesh_file(text) } else { text.to_owned() };
        create(&path, &text).map_err(|error| {
            Failure::new(format!("cannot write: {error}"), "check that the directory is writable")
                .with_location(path.display())
        })?;
        created.push(path);
    }
    // The administrator's login goes into the state directory, which hides itself from Git.
    #[cfg(unix)]
    if args.amqp.is_some() {
        mesh_deploy::Project::open(dir.join(MESH_FILE))?.create_state_dir()?;
    }
    shell
        .print(&Output { dir: args.dir.as_deref(), needs_login: args.amqp.is_some(), created })
        .map(|()| Exit::Success)
}

fn create(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::create_new(path)?.write_all(text.as_bytes())
}

#[derive(Debug, Serialize)]
struct Output<'a> {
    #[serde(skip)]
    dir: Option<&'a Path>,
    #[serde(skip)]
    needs_login: bool,
    created: Vec<PathBuf>,
}

impl CommandOutput for Output<'_> {
    const SCHEMA: &'static str = "mesh.init/1";
}

impl fmt::Display for Output<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for path in &self.created {
            writeln!(f, "{GOOD}created{GOOD:#} {}", Printable(&path.to_string_lossy()))?;
        }
        write!(f, "{HINT}next{HINT:#}: ")?;
        if self.needs_login {
            let example = r#"{"url": "https://USER:PASSWORD@HOST:15671", "fingerprint": "…"}"#;
            write!(
                f,
                "put the administrator's login in .mesh/management.json, as\n  {example}\nand "
            )?;
        }
        let command = if self.needs_login { "mesh apply" } else { "mesh up" };
        write!(f, "run {STRONG}{command}{STRONG:#}")?;
        match self.dir {
            Some(dir) => writeln!(f, " in {}", Printable(&dir.to_string_lossy())),
            None => writeln!(f),
        }
    }
}
