//! `mesh controller backup`.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use clap::Args;
use mesh_bus::dir::BusDir;
use mesh_bus::secrets::prepare_dir;
use mesh_control::controller::SqliteStore;
use mesh_core::text::Printable;
use serde::Serialize;

use super::{DATABASE, file_failure, never_started};
use crate::credential::local;
use crate::mesh_files::MeshArgs;
use crate::project::{Project, is_same_file};
use crate::runtime::error_chain;
use crate::shell::{CommandOutput, Exit, Failure, Shell};

/// The paths in the state directory that are not copied: the live database, the file that describes
/// the streams, and the modules' programs and data.
const EXCLUDED: [&str; 4] = ["controller", "floors.json", "host/artefacts", "host/modules"];

/// Copy the controller's state, the credentials and the certificate, also while the mesh runs.
///
/// The copy contains secrets, but neither the streams nor the modules' data. To restore it, put it
/// beside the mesh files as .mesh, and run `mesh up`. Do not delete an existing .mesh: rename it, and
/// move its bus/jetstream, floors.json and host/modules into the restored directory first.
#[derive(Debug, Args)]
pub(super) struct Backup {
    /// The directory to create.
    dir: PathBuf,
    #[command(flatten)]
    mesh: MeshArgs,
}

pub(super) fn run(args: &Backup, shell: &mut Shell) -> Result<Exit, Failure> {
    let (project, dir) = (args.mesh.project()?, args.dir.clone());
    let applied = project.applied()?.ok_or_else(never_started)?;
    if dir.exists() {
        let failure = Failure::new("already exists", "give each backup a new directory");
        return Err(failure.with_location(dir.display()));
    }
    // The lock excludes the commands that change accounts, credentials and the applied files.
    let _store = local::lock_store(&project, "mesh controller backup", shell)?;
    // An interrupted copy must not look like a backup.
    let partial = dir.with_added_extension(format!("partial-{}", std::process::id()));
    let mut excluded = EXCLUDED.map(|path| project.state_dir().join(path)).to_vec();
    excluded.push(partial.clone());
    // A cluster's members may run in place.
    let members = fs::read_dir(project.bus_dir().join("members")).into_iter().flatten().flatten();
    for server in members.map(|member| member.path()).chain([project.bus_dir()]) {
        let streams = server.join(applied.file.bus.store_dir.as_str());
        excluded.extend([streams, BusDir::new(server).report_file()]);
    }
    copy_state(&project, &partial, &excluded)
        .and_then(|()| fs::rename(&partial, &dir).map_err(|error| file_failure(&dir, &error)))
        .inspect_err(|_| drop(fs::remove_dir_all(&partial)))?;
    shell.print(&Saved { dir }).map(|()| Exit::Success)
}

fn copy_state(project: &Project, to: &Path, excluded: &[PathBuf]) -> Result<(), Failure> {
    copy_dir(&project.state_dir(), to, excluded)?;
    prepare_dir(&to.join("controller"))?;
    let database = project.controller_dir().join(DATABASE);
    SqliteStore::backup(&database, &to.join("controller").join(DATABASE)).map_err(|error| {
        let hint = "check the free disk space, and that `mesh up` has run";
        Failure::new(error_chain(&*error), hint).with_location(database.display())
    })
}

/// Copies a directory with private modes, without its locks.
fn copy_dir(from: &Path, to: &Path, excluded: &[PathBuf]) -> Result<(), Failure> {
    DirBuilder::new().mode(0o700).create(to).map_err(|error| file_failure(to, &error))?;
    for entry in fs::read_dir(from).map_err(|error| file_failure(from, &error))? {
        let name = entry.map_err(|error| file_failure(from, &error))?.file_name();
        let (from, to, name) = (from.join(&name), to.join(&name), name.to_string_lossy());
        let is_lock = ["lock", "floors.json.lock"].contains(&&*name)
            || (name.starts_with('.') && name.ends_with(".lock"));
        if is_lock || excluded.iter().any(|path| is_same_file(path, &from)) {
            continue;
        }
        if from.is_dir() {
            copy_dir(&from, &to, excluded)?;
        } else if from.is_file() {
            copy_file(&from, &to).map_err(|error| file_failure(&from, &error))?;
        }
    }
    Ok(())
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = match File::open(from) {
        // The temporary file of an atomic write has been renamed.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        source => source?,
    };
    let mut copy = File::options().write(true).create_new(true).mode(0o600).open(to)?;
    io::copy(&mut source, &mut copy)?;
    copy.sync_all()
}

#[derive(Debug, Serialize)]
struct Saved {
    dir: PathBuf,
}

impl CommandOutput for Saved {
    const SCHEMA: &'static str = "mesh.controller.backup/1";
}

impl fmt::Display for Saved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dir = self.dir.to_string_lossy();
        writeln!(f, "saved a backup in {}; it contains secrets", Printable(&dir))
    }
}
