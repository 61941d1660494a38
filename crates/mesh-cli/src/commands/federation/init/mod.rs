//! `mesh federation init`.

use std::fmt;
use std::path::PathBuf;

use clap::Args;
use mesh_deploy::MESH_FILE;
use serde::Serialize;

use crate::scaffold;
use crate::shell::style::{HINT, STRONG};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const FILES: [(&str, &str); 4] = [
    (MESH_FILE, include_str!("mesh.toml")),
    ("acme.toml", include_str!("acme.toml")),
    ("shop.toml", include_str!("shop.toml")),
    ("stock.py", include_str!("stock.py")),
];

/// Create the files of two secured realms.
///
/// Writes mesh.toml with their accounts, a gateway's file for each, a component in Python and a
/// .gitignore. Existing files are never changed.
#[derive(Debug, Args)]
pub(super) struct Init {
    /// The directory, which is created if necessary. Default: the current directory.
    #[arg(value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(super) fn run(args: &Init, shell: &mut Shell) -> Result<Exit, Failure> {
    let dir = args.dir.clone().unwrap_or_default();
    let ignored = "# Credentials, keys and password hashes.\n.mesh/\n*.pem\nserver.conf\n";
    let created = scaffold::create(&dir, &FILES, ignored, "pass another directory")?;
    shell.print(&Output { created }).map(|()| Exit::Success)
}

#[derive(Debug, Serialize)]
struct Output {
    created: Vec<PathBuf>,
}

impl CommandOutput for Output {
    const SCHEMA: &'static str = "mesh.init/1";
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        scaffold::write_created(f, &self.created)?;
        writeln!(f, "{HINT}next{HINT:#}: run {STRONG}mesh bus export server.conf{STRONG:#} there")
    }
}
