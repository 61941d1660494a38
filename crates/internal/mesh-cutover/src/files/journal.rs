//! Stores the journal in a file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use async_trait::async_trait;
use mesh_core::port::Restrictions;
use mesh_manifest::Mesh;

use crate::journal::{Journal, JournalError, Phase, Record};
use crate::{StorageError, User};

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

    /// Returns the restrictions that each user needs if it is created on the source again, by its
    /// name there. Returns `None` once the mesh has left the source, which then gets no more users.
    ///
    /// # Errors
    /// As for [`phase`](Self::phase).
    pub fn restrictions(
        dir: &Path,
        mesh: &Mesh,
    ) -> Result<Option<BTreeMap<String, Restrictions>>, StorageError> {
        let record = Record::parse(Self::read_only(dir).read()?.as_deref())?;
        let has_left = record.source_lost || record.left_behind.is_some();
        let of_user = |user: User| (user.name.clone(), restrictions(&record, &user));
        Ok((!has_left).then(|| User::list(mesh).into_iter().map(of_user).collect()))
    }

    fn read(&self) -> io::Result<Option<String>> {
        match fs::read_to_string(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }
}

/// Returns the restrictions that the journal's proofs and the order of events rely on. The command of
/// the current phase adds or lifts any others when it is repeated.
fn restrictions(record: &Record, user: &User) -> Restrictions {
    let is_drained = record.drained.contains(&user.name);
    let (deny_append, deny_consume) = match record.phase {
        Phase::Idle | Phase::Arming | Phase::Armed | Phase::Finished => (false, false),
        // Until a user has been closed, the target may not accept events yet.
        Phase::Switching => (!record.closing.is_empty(), is_drained),
        Phase::Switched | Phase::Finishing => (true, is_drained),
        Phase::RollingBack => {
            // A restart-only publisher keeps the target open after the others have moved.
            let may_be_open = record.is_returning || !record.restart_only.is_empty();
            (false, user.is_ordered && !record.unordered && may_be_open)
        }
    };
    Restrictions { deny_append, deny_consume }
}

#[async_trait]
impl Journal for FileJournal {
    async fn load(&self) -> Result<Option<String>, StorageError> {
        Ok(self.read()?)
    }

    async fn save(&self, document: String) -> Result<(), StorageError> {
        self.lock.as_ref().ok_or(JournalError::ReadOnly)?;
        Ok(mesh_secrets::atomic_write::write(&self.path, document.as_bytes(), 0o644)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recreated_user_gets_the_restrictions_of_the_phase() {
        let principal = mesh_core::identity::Principal::from_amqp_user("n1.a").unwrap();
        let user = User { is_ordered: true, ..User::new(principal) };
        let at = |phase| Record { phase, ..Record::default() };
        let closed = |phase| Record { closing: [("n1.b".into(), vec![])].into(), ..at(phase) };
        let drained = |phase| Record { drained: ["n1.a".into()].into(), ..closed(phase) };
        let returning = Record { is_returning: true, ..at(Phase::RollingBack) };
        for (record, expected) in [
            (at(Phase::Armed), (false, false)),
            (at(Phase::Switching), (false, false)),
            (closed(Phase::Switching), (true, false)),
            (drained(Phase::Switching), (true, true)),
            (drained(Phase::Switched), (true, true)),
            (drained(Phase::Finishing), (true, true)),
            (returning.clone(), (false, true)),
            (Record { unordered: true, ..returning }, (false, false)),
            (at(Phase::RollingBack), (false, false)),
        ] {
            let Restrictions { deny_append, deny_consume } = restrictions(&record, &user);
            assert_eq!((deny_append, deny_consume), expected, "{record:?}");
        }
    }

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
