//! Size-limited reading of files and stdin.

use std::io::{self};
use std::path::Path;

use mesh_deploy::read::{at_most, open};

use super::Failure;

/// The path that selects stdin.
pub(crate) const STDIN: &str = "-";

/// Returns the name of a file for use in messages.
pub(crate) fn display_name(path: &Path) -> String {
    if path.as_os_str() == STDIN { "(stdin)".to_owned() } else { path.display().to_string() }
}

/// Reads a file, or stdin for `-`. Fails as soon as the input exceeds `max_bytes`, even if it is
/// endless.
pub(crate) fn read(path: &Path, max_bytes: usize) -> Result<Vec<u8>, Failure> {
    let bytes = if path.as_os_str() == STDIN {
        at_most(io::stdin().lock(), max_bytes)
    } else {
        read_truncated(path, max_bytes)
    };
    check_size(bytes, &display_name(path), max_bytes)
}

/// Like [`read`], for text.
pub(crate) fn read_text(path: &Path, max_bytes: usize) -> Result<String, Failure> {
    decode(path, &read(path, max_bytes)?).map(str::to_owned)
}

/// Returns the text of the file `path`, which contains `bytes`.
pub(crate) fn decode<'a>(path: &Path, bytes: &'a [u8]) -> Result<&'a str, Failure> {
    mesh_core::text::decode(bytes).map_err(|_| {
        Failure::new("not UTF-8", "save the file as UTF-8").with_location(display_name(path))
    })
}

/// Returns the bytes that were read, or an error if reading failed or they exceed `max_bytes`.
pub(super) fn check_size(
    result: io::Result<Vec<u8>>,
    name: &str,
    max_bytes: usize,
) -> Result<Vec<u8>, Failure> {
    let bytes = result.map_err(|error| read_error(name, &error))?;
    if bytes.len() > max_bytes {
        let hint = "check that this is the correct file";
        return Err(Failure::new(format!("file is larger than {max_bytes} bytes"), hint)
            .with_location(name));
    }
    Ok(bytes)
}

/// Reads up to `max_bytes + 1` bytes of a file, so that the caller can detect an oversized file.
pub(crate) fn read_truncated(path: &Path, max_bytes: usize) -> io::Result<Vec<u8>> {
    at_most(open(path)?, max_bytes)
}

/// Converts a read error into a [`Failure`] with a hint for its kind.
pub(crate) fn read_error(name: &str, error: &io::Error) -> Failure {
    let hint = match error.kind() {
        io::ErrorKind::NotFound => "check the path, or use `-` to read stdin",
        io::ErrorKind::PermissionDenied => "check the file's permissions",
        io::ErrorKind::IsADirectory => "pass a file instead of a directory",
        _ => "check that the path is a readable file",
    };
    Failure::new(format!("cannot read: {error}"), hint).with_location(name)
}
