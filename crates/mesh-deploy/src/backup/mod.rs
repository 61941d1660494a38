//! Copies the state directory, and [restores](restore) a copy.

pub(crate) mod restore;
mod secrets;
mod warnings;

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use mesh_control::controller::SqliteStore;
use mesh_manifest::Bus;
use mesh_secrets::prepare_dir;
use mesh_server::dir::BusDir;

use crate::access::accounts::Stores;
use crate::broker::issued;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result, error_chain};
use crate::project::{DATABASE, Project, RESTORED, remove};

/// Where a backup keeps the files of a `credentials` directory that the mesh file names.
const EXTERNAL: &str = "external-credentials";
/// Where a restore keeps the state that it replaces. A backup leaves it out.
const REPLACED: &str = "replaced";

impl Project {
    /// Copies the state directory to the new directory `dir`, also while the mesh runs. The copy has
    /// the secrets, but neither the streams nor the modules' data. It is on the disk when this
    /// returns. See [`restore_backup`](Self::restore_backup).
    ///
    /// # Errors
    /// Fails if `dir` exists, or a file cannot be copied.
    pub async fn backup(&self, dir: &Path) -> Result<()> {
        let applied = self.applied_deployment()?;
        if dir.exists() {
            return Err(
                Error::invalid("already exists", "give each backup a new directory").at(dir)
            );
        }
        let _stores = Stores::lock(self, "mesh controller backup").await?;

        // An interrupted copy must not look like a backup.
        let partial = dir.with_added_extension(format!("partial-{}", std::process::id()));
        let mut excluded = excluded_paths(&self.state_dir(), applied.bus());
        // The live database is copied by SQLite.
        excluded.extend([self.controller_dir(), partial.clone()]);
        copy_state(self, &partial, &excluded)
            .and_then(|()| save_credentials(&applied, &partial))
            .and_then(|()| fs::rename(&partial, dir).map_err(Error::io(dir)))
            .inspect_err(|_| drop(fs::remove_dir_all(&partial)))?;
        sync(&dir.join(".."))
    }
}

/// Returns each file that the mesh may have outside the state directory, with its path in `backup`.
fn external_files(deployment: &Deployment, backup: &Path) -> Vec<(PathBuf, PathBuf)> {
    let mut files = Vec::new();
    for account in deployment.accounts() {
        let staged = account.file.with_added_extension("move");
        files.extend([account.encrypted_file(), staged, account.file]);
    }
    files.retain(|file| !file.starts_with(deployment.project.state_dir()));
    let copy_of = |file: &Path| backup.join(EXTERNAL).join(file.file_name().unwrap_or_default());
    files.iter().map(|file| (file.clone(), copy_of(file))).collect()
}

/// Adds the credentials outside the state directory to a backup. Its hashes match no others.
fn save_credentials(deployment: &Deployment, backup: &Path) -> Result<()> {
    prepare_dir(&backup.join(EXTERNAL))?;
    for (file, copy) in external_files(deployment, backup) {
        copy_file(&file, &copy).map_err(Error::io(&file))?;
    }
    backup.join(EXTERNAL).ancestors().take(2).try_for_each(sync)
}

/// Puts back what [`save_credentials`] has saved. A plain copy of a state directory has none.
fn restore_credentials(deployment: &Deployment, backup: &Path) -> Result<()> {
    if !backup.join(EXTERNAL).exists() {
        return Ok(());
    }
    issued::prepare_dirs(deployment.brokers.primary().context())?;
    for (file, copy) in external_files(deployment, backup) {
        if copy.exists() {
            issued::write(&file, &issued::read_text(&copy)?)?;
        } else {
            remove(&file)?;
        }
    }
    Ok(())
}

/// Returns the paths in a state directory that belong to its machine: the streams, the file that
/// describes them, and the modules' programs and data.
fn data_paths(state_dir: &Path, bus: &Bus) -> Vec<PathBuf> {
    let paths = ["floors.json", "host/artefacts", "host/modules", REPLACED];
    let streams = server_dirs(state_dir).map(|server| server.join(bus.store_dir.as_str()));
    paths.map(|path| state_dir.join(path)).into_iter().chain(streams).collect()
}

/// Returns the paths in a state directory that a backup does not have.
fn excluded_paths(state_dir: &Path, bus: &Bus) -> Vec<PathBuf> {
    let mut paths = data_paths(state_dir, bus);
    paths.extend(server_dirs(state_dir).map(|server| BusDir::new(server).report_file()));
    paths.extend([RESTORED, EXTERNAL].map(|name| state_dir.join(name)));
    paths
}

/// Returns the bus directory, and those of a cluster's members, which may run in place.
fn server_dirs(state_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let members = fs::read_dir(state_dir.join("bus/members")).into_iter().flatten().flatten();
    members.map(|member| member.path()).chain([state_dir.join("bus")])
}

/// Waits until a file, or the entries of a directory, are on the disk.
fn sync(path: &Path) -> Result<()> {
    File::open(path).and_then(|file| file.sync_all()).map_err(Error::io(path))
}

fn copy_state(project: &Project, to: &Path, excluded: &[PathBuf]) -> Result<()> {
    copy_dir(&project.state_dir(), to, excluded)?;
    // A mesh on RabbitMQ may never have had a controller.
    if !project.controller_dir().exists() {
        return Ok(());
    }
    prepare_dir(&to.join("controller"))?;
    let database = project.controller_dir().join(DATABASE);
    SqliteStore::backup(&database, &to.join("controller").join(DATABASE)).map_err(|error| {
        let hint = "check the free disk space, and that `mesh up` has run";
        Error::new(ErrorKind::Storage, error_chain(&*error), hint).at(&database)
    })?;
    to.join("controller").join(DATABASE).ancestors().take(3).try_for_each(sync)
}

/// Copies a directory with private modes, without its locks.
fn copy_dir(from: &Path, to: &Path, excluded: &[PathBuf]) -> Result<()> {
    DirBuilder::new().mode(0o700).create(to).map_err(Error::io(to))?;
    for entry in fs::read_dir(from).map_err(Error::io(from))? {
        let name = entry.map_err(Error::io(from))?.file_name();
        let from = from.join(&name);
        let to = to.join(&name);
        let name = name.to_string_lossy();
        let is_lock = ["lock", "floors.json.lock"].contains(&&*name)
            || (name.starts_with('.') && name.ends_with(".lock"));
        if is_lock || excluded.iter().any(|path| is_same_file(path, &from)) {
            continue;
        }
        if from.is_dir() {
            copy_dir(&from, &to, excluded)?;
        } else if from.is_file() {
            copy_file(&from, &to).map_err(Error::io(&from))?;
        }
    }
    sync(to)
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = match File::open(from) {
        // For example, the temporary file of an atomic write has been renamed.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        source => source?,
    };
    let mut copy = File::options().write(true).create_new(true).mode(0o600).open(to)?;
    io::copy(&mut source, &mut copy)?;
    copy.sync_all()
}

fn is_same_file(first: &Path, second: &Path) -> bool {
    first.canonicalize().is_ok_and(|first| second.canonicalize().is_ok_and(|other| first == other))
}
