//! Makes the state directory private again after a container platform has opened it to a group.
//!
//! With `fsGroup`, Kubernetes gives the pod's group access to every file of a volume when it mounts
//! it. The secret stores refuse such modes, so the controller would never start a second time.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use rustix::fs::OFlags;
use rustix::process::{Gid, getegid, geteuid, getgroups};

use crate::error::{Error, Result};
use crate::project::{BrokerKind, Project};

/// The group's permissions, and the set-group-ID bit that Kubernetes adds to directories.
const GROUP_BITS: u32 = 0o2070;
const OTHER_BITS: u32 = 0o007;

impl Project {
    /// Removes the access of this process's own groups from the state directory, with a note, if
    /// they have gained access to the secret store. Operations that change the mesh call this.
    ///
    /// A file that is shared on purpose keeps its mode as long as the store is private. Links are not
    /// followed. Access for another group or for everyone is not repaired, and remains an error.
    ///
    /// # Errors
    /// Fails if a mode cannot be changed.
    pub fn remove_group_access(&self) -> Result<()> {
        let store = self.store_dir(BrokerKind::Nats);
        let mut groups = getgroups().unwrap_or_default();
        groups.push(getegid());
        let is_repairable =
            |store: Metadata| is_open_to(&groups, &store) && store.mode() & OTHER_BITS == 0;
        if !fs::symlink_metadata(&store).is_ok_and(is_repairable) {
            return Ok(());
        }
        // The store comes last, so that an interrupted run is repeated. `.` follows a linked `.mesh`.
        restrict_tree(&self.state_dir().join("."), &store, &groups)?;
        restrict(&store, &groups).map_err(Error::io(&store))?;
        self.note(format!(
            "{} was accessible to its group, as a pod's `fsGroup` makes it; it is private again",
            self.state_dir().display()
        ));
        Ok(())
    }
}

/// Returns whether this user owns a file, and shares it with one of `groups`.
fn is_open_to(groups: &[Gid], file: &Metadata) -> bool {
    file.uid() == geteuid().as_raw()
        && groups.iter().any(|group| group.as_raw() == file.gid())
        && file.mode() & 0o070 != 0
}

/// Closes each directory before it is read, so that the group cannot replace its entries with links.
fn restrict_tree(path: &Path, except: &Path, groups: &[Gid]) -> Result<()> {
    let entries = || -> io::Result<Vec<fs::DirEntry>> {
        let kind = fs::symlink_metadata(path)?.file_type();
        if path != except && (kind.is_file() || kind.is_dir()) {
            restrict(path, groups)?;
        }
        if kind.is_dir() { fs::read_dir(path)?.collect() } else { Ok(Vec::new()) }
    };
    match entries() {
        Ok(entries) => entries.iter().try_for_each(|it| restrict_tree(&it.path(), except, groups)),
        // A running server removes files, and another user's files are not ours to change.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
            ) =>
        {
            Ok(())
        }
        Err(error) => Err(Error::io(path)(error)),
    }
}

fn restrict(path: &Path, groups: &[Gid]) -> io::Result<()> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    let metadata = file.metadata()?;
    if is_open_to(groups, &metadata) {
        file.set_permissions(Permissions::from_mode(metadata.mode() & !GROUP_BITS))?;
    }
    Ok(())
}
