//! `mesh init`.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_core::text::Printable;
use serde::Serialize;

use crate::mesh_files::MESH_FILE;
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
        create(&path, text).map_err(|error| {
            Failure::new(format!("cannot write: {error}"), "check that the directory is writable")
                .with_location(path.display())
        })?;
        created.push(path);
    }
    if gitignore.is_none() {
        shell.print_note("add `.mesh/` to the existing .gitignore: it will contain secrets");
    }
    shell.print(&Output { dir: args.dir.as_deref(), created }).map(|()| Exit::Success)
}

fn create(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::create_new(path)?.write_all(text.as_bytes())
}

#[derive(Debug, Serialize)]
struct Output<'a> {
    #[serde(skip)]
    dir: Option<&'a Path>,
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
        write!(f, "{HINT}next{HINT:#}: run {STRONG}mesh up{STRONG:#}")?;
        match self.dir {
            Some(dir) => writeln!(f, " in {}", Printable(&dir.to_string_lossy())),
            None => writeln!(f),
        }
    }
}
