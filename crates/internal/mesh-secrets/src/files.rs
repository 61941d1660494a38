//! Files that only their owner may access.

use std::fs::{DirBuilder, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;

use mesh_core::credential::{Credential, InsecureFileMode, MAX_DOCUMENT_BYTES, Secret};
use mesh_core::name::UserName;
use rustix::io::Errno;

use super::error::{ReadError, StoreError};
use crate::atomic_write::{self, Symlinks};

pub(super) const PRIVATE_MODE: u32 = 0o600;

/// Whether an existing file may be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overwrite {
    /// Keep the file and fail.
    Never,
    /// Replace the file.
    Replace,
}

/// The result of [`read_private`].
#[derive(Debug)]
pub(super) enum Entry {
    Missing,
    /// A symbolic link, directory, pipe or socket.
    NotAFile,
    File(Vec<u8>),
    /// A file that other users can access.
    Insecure(InsecureFileMode),
}

/// Reads at most `limit + 1` bytes of a private file without following symbolic links.
pub(super) fn read_private(path: &Path, limit: usize) -> io::Result<Entry> {
    let file = match atomic_write::open(path, File::options().read(true), Symlinks::Reject) {
        Ok(file) => file,
        Err(error) => {
            return match Errno::from_io_error(&error) {
                Some(Errno::NOENT) => Ok(Entry::Missing),
                Some(Errno::LOOP | Errno::NXIO) => Ok(Entry::NotAFile),
                _ => Err(error),
            };
        }
    };
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Ok(Entry::NotAFile);
    }
    if let Some(mode) = InsecureFileMode::from_mode(metadata.mode()) {
        return Ok(Entry::Insecure(mode));
    }
    let mut bytes = Vec::new();
    file.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    Ok(Entry::File(bytes))
}

/// Reads an unencrypted credential file, whatever its owner and mode.
///
/// # Errors
/// Fails if the file is unreadable, encrypted or invalid.
pub fn read_credential(path: &Path) -> Result<Credential, ReadError> {
    match read_document(path) {
        Ok(bytes) => {
            Credential::parse(bytes).map_err(|error| ReadError::Invalid(path.into(), error))
        }
        Err(_) if path.with_added_extension("age").exists() => {
            Err(ReadError::Encrypted(path.into()))
        }
        Err(error) => Err(ReadError::Io(path.into(), error)),
    }
}

fn read_document(path: &Path) -> io::Result<Vec<u8>> {
    let file = atomic_write::open(path, File::options().read(true), Symlinks::Follow)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    // The extra byte lets the parser detect an oversized document.
    let mut bytes = Vec::new();
    file.take(MAX_DOCUMENT_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Checks that [`write_private`] can write to `path`. Call it before generating a secret, to avoid
/// generating one that cannot be saved.
///
/// # Errors
/// The errors of [`write_private`].
pub fn check_writable(path: &Path, overwrite: Overwrite) -> Result<(), StoreError> {
    match read_private(path, 0).map_err(StoreError::io(path))? {
        Entry::NotAFile => Err(StoreError::NotAFile(path.to_owned())),
        Entry::File(_) | Entry::Insecure(_) if overwrite == Overwrite::Never => {
            Err(StoreError::FileExists(path.to_owned()))
        }
        _ => atomic_write::check_writable(atomic_write::parent_dir(path))
            .map_err(StoreError::io(path)),
    }
}

/// Atomically writes a file with mode 600. Returns `false` if it already had this content.
///
/// # Errors
/// [`StoreError::NotAFile`], [`StoreError::FileExists`] or [`StoreError::Io`]. Nothing is written.
pub fn write_private(
    path: &Path,
    document: &Secret,
    overwrite: Overwrite,
) -> Result<bool, StoreError> {
    let bytes = document.expose().as_bytes();
    let existing = read_private(path, bytes.len().max(MAX_DOCUMENT_BYTES));
    let written = match existing.map_err(StoreError::io(path))? {
        Entry::NotAFile => return Err(StoreError::NotAFile(path.to_owned())),
        Entry::File(existing) if existing == bytes => return Ok(false),
        _ if overwrite == Overwrite::Replace => atomic_write::write(path, bytes, PRIVATE_MODE),
        _ => atomic_write::write_new(path, bytes, PRIVATE_MODE),
    };
    written.map(|()| true).map_err(|error| write_error(path, error))
}

pub(super) fn write_error(path: &Path, error: io::Error) -> StoreError {
    match error.kind() {
        io::ErrorKind::AlreadyExists => StoreError::FileExists(path.to_owned()),
        _ => StoreError::Io(path.to_owned(), error),
    }
}

/// Creates a directory of mode 700 if it is missing, and removes stale temporary files from it.
///
/// # Errors
/// [`StoreError::Io`] if the directory cannot be created. Its parent must exist.
pub fn prepare_dir(dir: &Path) -> Result<(), StoreError> {
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(StoreError::Io(dir.to_owned(), error))
        }
        _ => {
            remove_stale_files(dir);
            Ok(())
        }
    }
}

/// Removes the temporary credential files that killed processes left in `dir`.
pub fn remove_stale_files(dir: &Path) {
    atomic_write::remove_stale(dir, |name| {
        let name = name.strip_suffix(".next").unwrap_or(name);
        let name = name.strip_suffix(".age").unwrap_or(name);
        name.strip_suffix(".json").is_some_and(|user| UserName::new(user).is_ok())
    });
}
