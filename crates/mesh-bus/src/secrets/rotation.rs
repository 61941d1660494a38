//! Crash-safe replacement of secrets.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use mesh_core::credential::{Fingerprint, MAX_DOCUMENT_BYTES, Secret};
use mesh_core::identity::Principal;
use mesh_core::name::UserName;
use mesh_core::time::Timestamp;
use mesh_policy::compose::{Verifier, Verifiers};
use sha2::{Digest as _, Sha256};

use super::encryption::Recipient;
use super::error::StoreError;
use super::files::{
    Entry, Overwrite, PRIVATE_MODE, check_writable, read_private, write_error, write_private,
};
use super::mint::{Endpoint, Method, mint};
use super::record::{Record, State};
use super::store::SecretStore;
use crate::atomic_write;

/// A user whose credential is issued or replaced.
#[derive(Debug, Clone)]
pub struct RotationTarget {
    /// The user's name in the store.
    pub user: UserName,
    /// The principal in the credential.
    pub principal: Principal,
    /// The credential file, or `None` if the caller prints the encrypted document.
    pub file: Option<PathBuf>,
}

/// Settings for all targets of a [`Rotation`].
#[derive(Debug, Clone, Copy)]
pub struct RotationOptions<'a> {
    /// How the new secrets are generated.
    pub method: Method,
    /// The broker address in the new credentials.
    pub endpoint: &'a Endpoint,
    /// The keys to encrypt the credentials to. Empty for plain files.
    pub recipients: &'a [Recipient],
    /// Whether users who have a live or revoked secret may get a new one.
    pub replace_secret: bool,
    /// Whether existing credential files may be replaced.
    pub overwrite: Overwrite,
}

/// A credential that [`Rotation::commit`] has activated.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Issued {
    /// The user and the credential file.
    pub target: RotationTarget,
    /// The credential document.
    pub document: Secret,
    /// The copy of the previous credential file, if one was kept.
    pub previous: Option<PathBuf>,
}

/// A rotation in progress.
///
/// 1. [`stage`](Self::stage) generates the secrets and writes each credential to `FILE.next`. The
///    old secrets remain active.
/// 2. The caller composes with [`verifiers`](Self::verifiers) and waits for the server to reload.
/// 3. [`commit`](Self::commit) activates the new secrets and moves the files into place.
/// 4. The caller reports the result and calls [`finish`](Self::finish).
///
/// If the process dies at any point, either the old or the new credential of each user is valid. A
/// later rotation with the same options reuses the staged secrets, so that clients are not
/// disconnected a second time.
#[derive(Debug)]
pub struct Rotation<'a> {
    options: RotationOptions<'a>,
    staged: Vec<Staged>,
}

#[derive(Debug)]
struct Staged {
    target: RotationTarget,
    document: Secret,
    state: RotationState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RotationState {
    /// The new document is at its staging path and the old secret is active.
    Staged,
    /// The new secret is active.
    Committed,
    /// The new document is in place, but the result has not been reported.
    Unreported,
}

impl<'a> Rotation<'a> {
    /// Stages a credential for each target, or resumes an interrupted rotation.
    ///
    /// # Errors
    /// Fails before generating any secret if a credential file cannot be written. Also returns the
    /// errors of [`SecretStore::mint`].
    pub fn stage(
        store: &mut SecretStore,
        targets: Vec<RotationTarget>,
        options: RotationOptions<'a>,
        now: Timestamp,
    ) -> Result<Self, StoreError> {
        let mut rotation = Self { options, staged: Vec::new() };
        let resumed: Vec<_> = targets.iter().map(|target| rotation.resume(store, target)).collect();
        for (target, resumed) in targets.iter().zip(&resumed) {
            let in_place = matches!(resumed, Some((_, RotationState::Unreported)));
            if let Some(file) = target.file.as_ref().filter(|_| !in_place) {
                check_writable(file, options.overwrite)?;
                check_writable(&target.staged_path(store), Overwrite::Replace)?;
            }
        }
        for (target, resumed) in targets.into_iter().zip(resumed) {
            let (document, state) = match resumed {
                Some(resumed) => resumed,
                None => (rotation.stage_one(store, &target, now)?, RotationState::Staged),
            };
            rotation.staged.push(Staged { target, document, state });
        }
        Ok(rotation)
    }

    /// Finds the credential document that an interrupted rotation with the same options left
    /// behind, and how far that rotation got.
    fn resume(
        &self,
        store: &SecretStore,
        target: &RotationTarget,
    ) -> Option<(Secret, RotationState)> {
        let record = store.record(target.user.as_str())?;
        let digest = record.document?;
        if !self.options.method.matches(record.next.as_ref().unwrap_or(&record.verifier)) {
            return None;
        }
        // An armored document with many recipients is larger than a plain one.
        let read = |path: &Path| match read_private(path, 4 * MAX_DOCUMENT_BYTES) {
            Ok(Entry::File(bytes)) if self.digest(&bytes) == digest => {
                String::from_utf8(bytes).ok().map(Secret::new)
            }
            _ => None,
        };
        let committed = record.next.is_none() && record.state != State::Minted;
        match read(&target.staged_path(store)) {
            Some(document) if committed => Some((document, RotationState::Committed)),
            Some(document) => Some((document, RotationState::Staged)),
            None if committed => Some((read(target.file.as_ref()?)?, RotationState::Unreported)),
            None => None,
        }
    }

    fn stage_one(
        &self,
        store: &mut SecretStore,
        target: &RotationTarget,
        now: Timestamp,
    ) -> Result<Secret, StoreError> {
        let RotationOptions { method, endpoint, recipients, replace_secret, .. } = self.options;
        let user = &target.user;
        let minted = match store.record(user.as_str()) {
            Some(record) if replace_secret && record.state != State::Minted => {
                let (minted, next) = mint(user, method, store.mesh_id()?)?;
                store.put(user, Record { next: Some(next), document: None, ..record.clone() })?;
                minted
            }
            _ => store.mint(user, method, now)?,
        };
        let document = minted.document(&target.principal, endpoint, recipients)?;
        write_private(&target.staged_path(store), &document, Overwrite::Replace)?;
        let digest = Some(self.digest(document.expose().as_bytes()));
        store.put(user, Record { document: digest, ..store.require(user)?.clone() })?;
        Ok(document)
    }

    /// Hashes a document together with the endpoint and recipients that it was created for.
    fn digest(&self, document: &[u8]) -> Fingerprint {
        let RotationOptions { endpoint, recipients, .. } = self.options;
        let mut hash = Sha256::new();
        let mut add = |part: &[u8]| {
            hash.update(part.len().to_be_bytes());
            hash.update(part);
        };
        add(document);
        add(endpoint.url.to_string().as_bytes());
        endpoint.servers.iter().for_each(|server| add(server.to_string().as_bytes()));
        endpoint.fingerprints.iter().for_each(|pin| add(pin.to_string().as_bytes()));
        recipients.iter().for_each(|key| add(key.to_string().as_bytes()));
        Fingerprint::from_bytes(hash.finalize().into())
    }

    /// Returns the store's verifiers as they will be after [`commit`](Self::commit).
    #[must_use]
    pub fn verifiers(&self, store: &SecretStore) -> impl Verifiers + use<> {
        let verifier = |(user, record): (&UserName, &Record)| {
            let is_target = self.staged.iter().any(|staged| staged.target.user == *user);
            let next = record.next.as_ref().filter(|_| is_target);
            Some((user.to_string(), next.or(store.active(user.as_str()))?.to_nats()?))
        };
        store.records().filter_map(verifier).collect::<BTreeMap<String, Verifier>>()
    }

    /// Activates the new secrets, including those of revoked users, and moves the files into place.
    ///
    /// Set `keep_previous` if the server has not confirmed the reload. Each replaced file is then
    /// kept as `FILE.before`.
    ///
    /// # Errors
    /// Fails if a record or file cannot be written. The rotation can then be resumed.
    pub fn commit(
        &mut self,
        store: &mut SecretStore,
        keep_previous: bool,
        now: Timestamp,
    ) -> Result<Vec<Issued>, StoreError> {
        for staged in self.staged.iter_mut().filter(|staged| staged.state == RotationState::Staged)
        {
            let old = store.require(&staged.target.user)?;
            let mut record = Record {
                recipients: self.options.recipients.to_vec(),
                document: old.document,
                ..old.with_state(State::Live)
            };
            if let Some(next) = &old.next {
                (record.verifier, record.created) = (next.clone(), now);
            }
            store.put(&staged.target.user, record)?;
            staged.state = RotationState::Committed;
        }
        let mut issued = Vec::new();
        for Staged { target, document, state } in &mut self.staged {
            let mut previous = None;
            if let Some(file) = target.file.as_ref().filter(|_| *state == RotationState::Committed)
            {
                previous = (keep_previous && file.exists()).then(|| with_suffix(file, ".before"));
                install(
                    &target.staged_path(store),
                    file,
                    self.options.overwrite,
                    previous.as_deref(),
                )?;
            }
            *state = RotationState::Unreported;
            issued.push(Issued { target: target.clone(), document: document.clone(), previous });
        }
        Ok(issued)
    }

    /// Records that the result was reported, so that the next rotation generates new secrets.
    ///
    /// # Errors
    /// Fails if a record cannot be written.
    pub fn finish(self, store: &mut SecretStore) -> Result<(), StoreError> {
        for Staged { target, .. } in &self.staged {
            store.put(
                &target.user,
                Record { document: None, ..store.require(&target.user)?.clone() },
            )?;
            if target.file.is_none() {
                // The document is encrypted, so a leftover copy is harmless.
                let _ = fs::remove_file(target.staged_path(store));
            }
        }
        Ok(())
    }
}

impl RotationTarget {
    fn staged_path(&self, store: &SecretStore) -> PathBuf {
        self.file
            .as_ref()
            .map_or_else(|| store.staged_path(&self.user), |file| with_suffix(file, ".next"))
    }
}

/// Moves `staged` to `path`, first copying the existing file to `backup`.
pub(super) fn install(
    staged: &Path,
    path: &Path,
    overwrite: Overwrite,
    backup: Option<&Path>,
) -> Result<(), StoreError> {
    if let Some(backup) = backup {
        check_writable(path, Overwrite::Replace)?;
        check_writable(backup, Overwrite::Replace)?;
        let previous = fs::read(path).map_err(StoreError::io(path))?;
        atomic_write::write(backup, &previous, PRIVATE_MODE).map_err(StoreError::io(backup))?;
    }
    let moved = match overwrite {
        Overwrite::Replace => atomic_write::rename(staged, path),
        // Linking fails if the file has appeared since it was checked.
        Overwrite::Never => fs::hard_link(staged, path).and_then(|()| fs::remove_file(staged)),
    };
    moved.map_err(|error| write_error(path, error))
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
