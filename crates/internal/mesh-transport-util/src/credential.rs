//! Reading credential files.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use mesh_core::credential::{InsecureFileMode, MAX_DOCUMENT_BYTES, redact_url};
use mesh_core::port::{ErrorKind, Operation, TransportError};

/// Reads the credential file at `path`.
///
/// An oversized file is truncated to one byte more than the limit, so that the parser rejects it.
///
/// # Errors
/// `Invalid` if the file cannot be read or is not a regular file (reading a pipe could block). The
/// error names the path, without the password if the path is a URL.
pub fn read_credential_file(path: &Path) -> Result<Vec<u8>, TransportError> {
    let name = path.to_string_lossy();
    let mut bytes = Vec::new();
    let limit = u64::try_from(MAX_DOCUMENT_BYTES).unwrap_or(u64::MAX).saturating_add(1);
    let mut read_file = || {
        if !fs::metadata(path)?.is_file() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
        }
        File::open(path)?.take(limit).read_to_end(&mut bytes)
    };
    read_file().map_err(|error| {
        let error = credential_error(error).with_subject(redact_url(&name));
        if name.contains("://") {
            return error.with_detail("expected the path of a credential file, found a URL");
        }
        error
    })?;
    Ok(bytes)
}

/// Returns the mode of the file at `path` if users other than its owner can access it.
///
/// Returns `None` if the mode cannot be read or the platform has no Unix file modes.
#[must_use]
pub fn insecure_file_mode(path: &Path) -> Option<InsecureFileMode> {
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        InsecureFileMode::from_mode(fs::metadata(path).ok()?.permissions().mode())
    }
    #[cfg(not(unix))]
    {
        let _ = path;
        None
    }
}

/// Returns the error for a credential that cannot be read.
pub fn credential_error(error: impl std::error::Error + Send + Sync + 'static) -> TransportError {
    TransportError::new(ErrorKind::Invalid, Operation::Connect)
        .with_detail(format!("cannot read the credential: {error}"))
        .with_source(error)
}
