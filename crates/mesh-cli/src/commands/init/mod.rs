//! `mesh init`.

use std::fmt;
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_core::credential::{BrokerUrl, Fingerprint};
use mesh_core::text::Printable;
use mesh_deploy::MESH_FILE;
use serde::Serialize;

use crate::args::open_project;
use crate::scaffold;
use crate::shell::style::{HINT, STRONG};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const MESH_TEMPLATE: &str = include_str!("mesh.toml");
/// On RabbitMQ, the size would apply to each queue, so these are written only for NATS.
const EVENT_LIMITS: &str = "[bus.events]
max_bytes = 4294967296             # 4 GiB of disk for stored events
max_messages_per_subject = 262144  # max_bytes / 16 KiB, so that one backlog leaves room for others
";
const MANIFESTS: [(&str, &str); 2] = [
    ("modules/shop.toml", include_str!("modules/shop.toml")),
    ("modules/stock.toml", include_str!("modules/stock.toml")),
];
const IGNORED: &str = "# Credentials, keys and stored events.\n.mesh/\n";

/// Create a small mesh with two modules.
///
/// Writes mesh.toml, two manifests and a .gitignore. Existing files are never changed.
#[derive(Debug, Args)]
pub(crate) struct Init {
    /// The directory, which is created if necessary. Default: the current directory.
    #[arg(value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Put the mesh on RabbitMQ instead of NATS, at a URL such as amqps://HOST/VHOST.
    // A string, because clap would echo an invalid value with its password.
    #[arg(long, value_name = "URL")]
    amqp: Option<String>,
    /// The SHA-256 of RabbitMQ's certificate: the text after `=` in the output of
    /// `openssl x509 -in FILE -noout -fingerprint -sha256`. Default: the system's roots are trusted.
    #[arg(long, value_name = "SHA256", requires = "amqp")]
    fingerprint: Option<Fingerprint>,
}

fn parse_amqp(text: &str) -> Result<BrokerUrl, Failure> {
    match text.parse() {
        Ok(BrokerUrl::Amqps { server, vhost }) if server.login().is_none() => {
            Ok(BrokerUrl::Amqps { server, vhost })
        }
        _ if text.starts_with("amqp://") => {
            let hint = "add a TLS listener to the broker, as in docs/guides/rabbitmq.md, and pass \
                amqps://HOST/VHOST; the plain listener can stay";
            Err(Failure::new("a mesh on RabbitMQ requires TLS", hint))
        }
        _ => {
            let hint = "pass a URL such as amqps://HOST/VHOST, without a user or password";
            Err(Failure::new("invalid --amqp", hint))
        }
    }
}

impl Init {
    /// Returns the text of the mesh file, adapted to the broker.
    fn mesh_file(&self) -> Result<String, Failure> {
        let Some(url) = &self.amqp else {
            return Ok(MESH_TEMPLATE.replace("[bus]\n", &format!("{EVENT_LIMITS}\n[bus]\n")));
        };
        let url = parse_amqp(url)?;
        let trust = match self.fingerprint {
            Some(pin) => format!("fingerprint = \"{pin}\""),
            None => "ca = \"system\"  # or the PEM file of the broker's authority".to_owned(),
        };
        let without_nats = MESH_TEMPLATE
            .replace("listen = ", "# To prepare a cutover, name the NATS server:\n# listen = ");
        Ok(format!("{without_nats}\n[bus.amqp]\nurl = \"{url}\"\n{trust}\n"))
    }
}

pub(crate) fn run(args: &Init, shell: &mut Shell) -> Result<Exit, Failure> {
    let dir = args.dir.clone().unwrap_or_default();
    let mesh_file = args.mesh_file()?;
    let mut files = vec![(MESH_FILE, mesh_file.as_str())];
    files.extend(MANIFESTS);
    let hint = "pass another directory; if this one holds a mesh, start it with `mesh up`";
    let created = scaffold::create(&dir, &files, IGNORED, hint)?;
    // The administrator's login goes into the state directory, which hides itself from Git.
    let mut login_file = None;
    if args.amqp.is_some() {
        let project = open_project(args.dir.clone().unwrap_or_default().join(MESH_FILE))?;
        project.create_state_dir()?;
        login_file = Some(project.management_file());
    }
    shell.print(&Output { dir: args.dir.as_deref(), login_file, created }).map(|()| Exit::Success)
}

#[derive(Debug, Serialize)]
struct Output<'a> {
    #[serde(skip)]
    dir: Option<&'a Path>,
    #[serde(skip)]
    login_file: Option<PathBuf>,
    created: Vec<PathBuf>,
}

impl CommandOutput for Output<'_> {
    const SCHEMA: &'static str = "mesh.init/1";
}

impl fmt::Display for Output<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        scaffold::write_created(f, &self.created)?;
        write!(f, "{HINT}next{HINT:#}: ")?;
        if let Some(file) = &self.login_file {
            let example = r#"{"url": "https://USER:PASSWORD@HOST:15671", "fingerprint": "…"}"#;
            let file = file.to_string_lossy();
            let file = Printable(&file);
            write!(f, "put the administrator's login in {file}, as\n  {example}\nand ")?;
        }
        let command =
            if self.login_file.is_some() { "mesh apply --first-install" } else { "mesh up" };
        write!(f, "run {STRONG}{command}{STRONG:#}")?;
        match self.dir {
            Some(dir) => writeln!(f, " in {}", Printable(&dir.to_string_lossy())),
            None => writeln!(f),
        }
    }
}
