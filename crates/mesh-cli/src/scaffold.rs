//! Creates the first files of a new project.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use mesh_core::text::Printable;

use crate::shell::Failure;
use crate::shell::style::GOOD;

const GITIGNORE: &str = ".gitignore";

/// Writes `files` into `dir`, and a `.gitignore` with the text `ignored` unless there is one. If one
/// of `files` exists, it fails with `hint` and writes nothing.
pub(crate) fn create(
    dir: &Path,
    files: &[(&str, &str)],
    ignored: &str,
    hint: &'static str,
) -> Result<Vec<PathBuf>, Failure> {
    let exists = |name: &str| dir.join(name).symlink_metadata().is_ok();
    if let Some((name, _)) = files.iter().find(|(name, _)| exists(name)) {
        return Err(Failure::new("already exists", hint).with_location(dir.join(name).display()));
    }
    let gitignore = (!exists(GITIGNORE)).then_some((GITIGNORE, ignored));
    let mut created = Vec::new();
    for (name, text) in files.iter().copied().chain(gitignore) {
        let path = dir.join(name);
        create_file(&path, text).map_err(|error| {
            Failure::new(format!("cannot write: {error}"), "check that the directory is writable")
                .with_location(path.display())
        })?;
        created.push(path);
    }
    Ok(created)
}

fn create_file(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::create_new(path)?.write_all(text.as_bytes())
}

pub(crate) fn write_created(f: &mut fmt::Formatter<'_>, created: &[PathBuf]) -> fmt::Result {
    created.iter().try_for_each(|path| {
        writeln!(f, "{GOOD}created{GOOD:#} {}", Printable(&path.to_string_lossy()))
    })
}
