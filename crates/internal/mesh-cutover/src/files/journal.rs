//! Stores the journal in a file.

use std::path::{Path, PathBuf};
use std::{fs, io};

use async_trait::async_trait;

use crate::StorageError;
use crate::journal::{Journal, JournalError, Phase, Record};

/// A journal in the file `journal.json` of a directory.
#[derive(Debug)]
pub struct FileJournal {
    path: PathBuf,
    lock: Option<fs::File>,
}

impl FileJournal {
    /// Creates `dir` if necessary and locks it until the journal is dropped.
    ///
    /// # Errors
    /// Returns an I/O error, or [`JournalError::Locked`] at once if another orchestrator is running.
    pub fn lock(dir: &Path) -> Result<Self, StorageError> {
        fs::create_dir_all(dir)?;
        let file = fs::File::options().create(true).append(true).open(dir.join("lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(Self { lock: Some(file), ..Self::read_only(dir) }),
            Err(fs::TryLockError::WouldBlock) => Err(JournalError::Locked.into()),
            Err(fs::TryLockError::Error(error)) => Err(error.into()),
        }
    }

    /// Opens the journal without the lock, and creates nothing. `save` fails.
    #[must_use]
    pub fn read_only(dir: &Path) -> Self {
        Self { path: dir.join("journal.json"), lock: None }
    }

    /// Returns whether the journal was opened with the lock.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.lock.is_some()
    }

    /// Reads the phase without the lock. It is `Idle` if there is no journal.
    ///
    /// # Errors
    /// Returns an I/O error, or [`JournalError`] if the document is invalid.
    pub fn phase(dir: &Path) -> Result<Phase, StorageError> {
        Ok(Record::parse(Self::read_only(dir).read()?.as_deref())?.phase)
    }

    /// Returns whether there is work for [`Cutover::resume_rollback`](crate::Cutover::resume_rollback).
    ///
    /// # Errors
    /// As for [`phase`](Self::phase).
    pub fn has_pending_rollback(dir: &Path) -> Result<bool, StorageError> {
        Ok(Record::parse(Self::read_only(dir).read()?.as_deref())?.has_pending_rollback())
    }

    fn read(&self) -> io::Result<Option<String>> {
        match fs::read_to_string(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }
}

#[async_trait]
impl Journal for FileJournal {
    async fn load(&self) -> Result<Option<String>, StorageError> {
        Ok(self.read()?)
    }

    async fn save(&self, document: String) -> Result<(), StorageError> {
        self.lock.as_ref().ok_or(JournalError::ReadOnly)?;
        Ok(mesh_admin::atomic_write::write(&self.path, document.as_bytes(), 0o644)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_orchestrator_and_invalid_documents_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let _first = FileJournal::lock(dir.path()).unwrap();
        let error = FileJournal::lock(dir.path()).unwrap_err();
        assert_eq!(error.downcast_ref(), Some(&JournalError::Locked));
        for version in [2, 4] {
            let document = format!(r#"{{"version": {version}}}"#);
            assert_eq!(Record::parse(Some(&document)), Err(JournalError::Version(version)));
        }
        assert!(matches!(Record::parse(Some("[]")), Err(JournalError::Corrupt(_))));
    }
}
