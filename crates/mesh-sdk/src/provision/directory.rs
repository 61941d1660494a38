//! Writes and removes the files in a module's provisions directory.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use mesh_core::name::ProvisionName;
use mesh_core::provision::{Handover, MAX_HANDOVER_BYTES};

/// Returns the path of a provision's credential file.
pub(super) fn credential_path(dir: &Path, provision: &ProvisionName) -> PathBuf {
    dir.join(format!("{provision}.json"))
}

/// Writes a credential to a consumer's provisions directory, replacing any earlier one. Only the
/// node's host should write to this directory.
///
/// The file is replaced atomically and synced to disk. On Unix it is owned by the calling user and
/// has mode 0600.
///
/// # Errors
/// Returns file system errors, or `InvalidInput` if the document is larger than
/// [`MAX_HANDOVER_BYTES`]. A failed write leaves the earlier credential in place.
pub fn write_credential(dir: &Path, handover: &Handover) -> io::Result<()> {
    let provision = &handover.key().provision;
    let document = handover.encode();
    let (size, max) = (document.as_bytes().len(), MAX_HANDOVER_BYTES);
    if size > max {
        let message = format!("credential {provision}: {size} bytes exceed the limit of {max}");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    let temp = temp_path(dir, provision);
    remove_if_exists(&temp)?;
    let result = write_new(&temp, document.as_bytes());
    if let Err(error) = result.and_then(|()| fs::rename(&temp, credential_path(dir, provision))) {
        // The partial file may contain secrets. Remove it, but report the original error.
        let _ = remove_if_exists(&temp);
        return Err(error);
    }
    sync_dir(dir)
}

/// Returns the temporary path for a write. Provision names cannot start with a dot, so it never
/// collides with a credential file.
fn temp_path(dir: &Path, provision: &ProvisionName) -> PathBuf {
    dir.join(format!(".{provision}.json.new"))
}

fn write_new(temp: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.open(temp)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Removes a credential from a consumer's provisions directory, together with any temporary file
/// left by an interrupted [`write_credential`]. Succeeds if neither exists.
///
/// # Errors
/// Returns file system errors.
pub fn remove_credential(dir: &Path, provision: &ProvisionName) -> io::Result<()> {
    remove_if_exists(&credential_path(dir, provision))?;
    remove_if_exists(&temp_path(dir, provision))?;
    sync_dir(dir)
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Syncs the directory entries to disk. Only Unix allows opening a directory for this.
fn sync_dir(dir: &Path) -> io::Result<()> {
    if cfg!(unix) { File::open(dir)?.sync_all() } else { Ok(()) }
}
