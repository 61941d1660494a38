//! Size-limited reading that does not block on a named pipe.
//!
//! The functions return up to `max_bytes + 1` bytes, so that the caller can detect oversized input.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

/// Reads the start of a file. Pipes and devices are rejected, so use this for a path that comes
/// from another file.
///
/// # Errors
/// Fails if the path is not a readable regular file.
pub fn regular(path: &Path, max_bytes: usize) -> io::Result<Vec<u8>> {
    let file = open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    at_most(file, max_bytes)
}

/// Reads the start of any input.
///
/// # Errors
/// The reader's error.
pub fn at_most(reader: impl Read, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take((max_bytes as u64).saturating_add(1)).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Opens a file for reading. Opening a named pipe does not wait for a writer.
///
/// # Errors
/// The operating system's error.
pub fn open(path: &Path) -> io::Result<File> {
    let non_blocking = OFlags::NONBLOCK.bits().cast_signed();
    let file = File::options().read(true).custom_flags(non_blocking).open(path)?;
    // Restore blocking mode, so that reads wait for data from an existing writer.
    fcntl_setfl(&file, fcntl_getfl(&file)? - OFlags::NONBLOCK)?;
    Ok(file)
}

/// Reads a user's text file of at most `max_bytes`.
pub(crate) fn text(path: &Path, max_bytes: usize) -> io::Result<String> {
    let bytes = regular(path, max_bytes)?;
    if bytes.len() > max_bytes {
        return Err(io::Error::other(format!("file is larger than {max_bytes} bytes")));
    }
    Ok(mesh_core::text::decode(&bytes)?.to_owned())
}
