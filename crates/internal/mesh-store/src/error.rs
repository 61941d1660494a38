use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mesh_core::store::{StoreError, StoreErrorKind};
use rusqlite::ErrorCode;

use crate::locks::LOCK_TIMEOUT;

/// An error returned by [`Store::open`](crate::Store::open). An existing file is left unchanged.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another process kept the file locked for 30 s, for example because that process is suspended.
    #[error("cannot open {}: locked by another process for {LOCK_TIMEOUT:?}", path.display())]
    Locked {
        /// The path of the store.
        path: PathBuf,
    },
    /// The file exists but is not a mesh store.
    #[error("cannot open {}: not a mesh store; choose a different path", path.display())]
    NotAStore {
        /// The path of the store.
        path: PathBuf,
    },
    /// The file was written by an incompatible version of this crate.
    #[error(
        "cannot open {}: schema version is {found}, expected {supported}; use the version of mesh \
         that wrote the file, or move the file aside to start with an empty store",
        path.display()
    )]
    UnsupportedVersion {
        /// The path of the store.
        path: PathBuf,
        /// The schema version of the file.
        found: i64,
        /// The schema version that this crate supports.
        supported: i64,
    },
    /// The file is corrupt. Moving it aside lets a new, empty store be created, after which
    /// redelivered events are handled again.
    #[error("cannot open {}: the store is corrupt; move the file away to start with an empty store: {cause}", path.display())]
    Corrupt {
        /// The path of the store.
        path: PathBuf,
        /// The result of the integrity check.
        cause: StoreError,
    },
    /// The file cannot be created, read or written, for example because of a missing directory,
    /// insufficient permissions or a full disk.
    #[error("cannot open {}: {cause}", mesh_core::credential::redact_url(&path.to_string_lossy()))]
    Io {
        /// The path of the store.
        path: PathBuf,
        /// The underlying error.
        cause: StoreError,
    },
}

impl OpenError {
    pub(crate) fn from_sqlite(path: &Path, error: rusqlite::Error) -> Self {
        let path = path.to_owned();
        match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => Self::Locked { path },
            Some(ErrorCode::NotADatabase) => Self::NotAStore { path },
            Some(ErrorCode::DatabaseCorrupt) => Self::Corrupt { path, cause: store_error(error) },
            _ => Self::Io { path, cause: store_error(error) },
        }
    }

    pub(crate) fn from_io(path: &Path, error: std::io::Error) -> Self {
        let path = path.to_owned();
        let kind = match error.kind() {
            ErrorKind::WouldBlock => return Self::Locked { path },
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StoreErrorKind::Full,
            _ => StoreErrorKind::Unavailable,
        };
        Self::Io { path, cause: StoreError::new(kind, error.to_string()).with_source(error) }
    }
}

/// Converts a SQLite error into a [`StoreError`].
pub(crate) fn store_error(error: rusqlite::Error) -> StoreError {
    let kind = match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => StoreErrorKind::Full,
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => StoreErrorKind::Corrupt,
        Some(
            ErrorCode::DatabaseBusy
            | ErrorCode::DatabaseLocked
            | ErrorCode::SystemIoFailure
            | ErrorCode::CannotOpen
            | ErrorCode::PermissionDenied
            | ErrorCode::ReadOnly,
        ) => StoreErrorKind::Unavailable,
        _ => StoreErrorKind::Other,
    };
    StoreError::new(kind, error.to_string()).with_source(error)
}
