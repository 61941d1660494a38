//! Crash-safe replacement of secrets.

use std::path::{Path, PathBuf};

use mesh_core::credential::{Fingerprint, Fingerprints, MAX_DOCUMENT_BYTES};
use mesh_core::identity::Principal;
use mesh_core::name::UserName;
use mesh_core::time::Timestamp;
use sha2::{Digest as _, Sha256};

use super::encryption::Recipient;
use super::error::StoreError;
use super::files::{Entry, Overwrite, check_writable, read_private, write_private};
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
    /// The credential file.
    pub file: PathBuf,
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
}

/// A rotation in progress.
///
/// 1. [`stage`](Self::stage) generates the secrets and writes each credential to `FILE.next`. The
///    old secrets remain active.
/// 2. The caller composes with each target's [next verifier](Record::next), and waits for the broker.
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
        for target in &targets {
            check_writable(&target.file, Overwrite::Replace)?;
            check_writable(&target.staged_path(), Overwrite::Replace)?;
        }
        for target in targets {
            let state = match rotation.resume(store, &target) {
                Some(state) => state,
                None => rotation.stage_one(store, &target, now)?,
            };
            rotation.staged.push(Staged { target, state });
        }
        Ok(rotation)
    }

    /// Finds the credential document that an interrupted rotation with the same options left
    /// behind, and how far that rotation got.
    fn resume(&self, store: &SecretStore, target: &RotationTarget) -> Option<RotationState> {
        let record = store.record(target.user.as_str())?;
        let digest = record.document?;
        if !self.options.method.matches(record.next.as_ref().unwrap_or(&record.verifier)) {
            return None;
        }
        // An armored document with many recipients is larger than a plain one.
        let has_document = |path: &Path| {
            let entry = read_private(path, 4 * MAX_DOCUMENT_BYTES);
            matches!(entry, Ok(Entry::File(bytes)) if self.digest(&bytes) == digest)
        };
        let committed = record.next.is_none() && record.state != State::Minted;
        if has_document(&target.staged_path()) {
            return Some(if committed { RotationState::Committed } else { RotationState::Staged });
        }
        (committed && has_document(&target.file)).then_some(RotationState::Unreported)
    }

    fn stage_one(
        &self,
        store: &mut SecretStore,
        target: &RotationTarget,
        now: Timestamp,
    ) -> Result<RotationState, StoreError> {
        let RotationOptions { method, endpoint, recipients, replace_secret } = self.options;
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
        write_private(&target.staged_path(), &document, Overwrite::Replace)?;
        let digest = Some(self.digest(document.expose().as_bytes()));
        store.put(user, Record { document: digest, ..store.require(user)?.clone() })?;
        Ok(RotationState::Staged)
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
        let pins = endpoint.trust.pins().into_iter().flat_map(Fingerprints::iter);
        pins.for_each(|pin| add(pin.to_string().as_bytes()));
        endpoint.trust.ca().into_iter().for_each(|ca| add(ca.as_bytes()));
        recipients.iter().for_each(|key| add(key.to_string().as_bytes()));
        Fingerprint::from_bytes(hash.finalize().into())
    }

    /// Activates the new secrets, including those of revoked users, and moves the files into place.
    ///
    /// # Errors
    /// Fails if a record or file cannot be written. The rotation can then be resumed.
    pub fn commit(&mut self, store: &mut SecretStore, now: Timestamp) -> Result<(), StoreError> {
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
        for Staged { target, state } in &mut self.staged {
            if *state == RotationState::Committed {
                atomic_write::rename(&target.staged_path(), &target.file)
                    .map_err(StoreError::io(&target.file))?;
            }
            *state = RotationState::Unreported;
        }
        Ok(())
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
        }
        Ok(())
    }
}

impl RotationTarget {
    fn staged_path(&self) -> PathBuf {
        self.file.with_added_extension("next")
    }
}
