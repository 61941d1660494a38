//! Copies the state directory.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use mesh_bus::cluster::term_file;
use mesh_bus::dir::BusDir;
use mesh_bus::secrets::prepare_dir;
use mesh_control::controller::SqliteStore;

use crate::accounts::Stores;
use crate::controller::DATABASE;
use crate::error::{Error, ErrorKind, Result, error_chain};
use crate::project::{Project, never_applied};

/// The paths in the state directory that are not copied: the live database, the file that describes
/// the streams, and the modules' programs and data.
const EXCLUDED: [&str; 4] = ["controller", "floors.json", "host/artefacts", "host/modules"];

impl Project {
    /// Copies the state directory to the new directory `dir`, also while the mesh runs. The copy has
    /// the secrets, but neither the streams nor the modules' data. Once the copy is restored and has
    /// reached a cluster's members, they refuse this directory.
    ///
    /// # Errors
    /// Fails if `dir` exists, or a file cannot be copied.
    pub async fn backup(&self, dir: &Path) -> Result<()> {
        let applied = self.applied()?.ok_or_else(never_applied)?;
        if dir.exists() {
            return Err(
                Error::invalid("already exists", "give each backup a new directory").at(dir)
            );
        }
        let _stores = Stores::lock(self, "mesh controller backup").await?;

        // An interrupted copy must not look like a backup.
        let partial = dir.with_added_extension(format!("partial-{}", std::process::id()));
        let mut excluded = EXCLUDED.map(|path| self.state_dir().join(path)).to_vec();
        excluded.push(partial.clone());
        // Without a term, the restored copy supersedes this controller on a cluster's members.
        excluded.push(term_file(&self.bus_dir()));
        // A cluster's members may run in place.
        let bus = self.bus_dir().path().to_owned();
        let members = fs::read_dir(bus.join("members")).into_iter().flatten().flatten();
        for server in members.map(|member| member.path()).chain([bus]) {
            let streams = server.join(applied.file().bus.store_dir.as_str());
            excluded.extend([streams, BusDir::new(server).report_file()]);
        }
        if let Some(credentials) = &applied.file().credentials {
            self.note(format!("the backup does not include the credentials in {credentials}"));
        }
        copy_state(self, &partial, &excluded)
            .and_then(|()| fs::rename(&partial, dir).map_err(Error::io(dir)))
            .inspect_err(|_| drop(fs::remove_dir_all(&partial)))
    }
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
    })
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

fn is_same_file(first: &Path, second: &Path) -> bool {
    first.canonicalize().is_ok_and(|first| second.canonicalize().is_ok_and(|other| first == other))
}
