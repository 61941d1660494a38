//! A host's state directory: its keys, membership, declaration and report counter.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use mesh_core::credential::{Credential, EnrolmentToken, Secret};
use mesh_core::declaration::DeclarationRevision;
use mesh_core::identity::Principal;
use mesh_core::name::{NodeName, TokenId};
use mesh_secrets::format::Format;
use mesh_secrets::{Identity, Overwrite, StoreError, write_private};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::HostError;
use crate::messages::{Membership, NodeKeys, NodeSpec, Sealed};
use crate::signed::{SigningKey, VerifyingKey};

const FORMAT: Format = Format(1);
const KEYS: &str = "keys.json";
const RECORD: &str = "host.json";

/// A host's state directory, which is locked until this value is dropped.
#[derive(Debug)]
pub struct HostDir {
    pub(super) root: PathBuf,
    pub(super) sealing: Identity,
    signing: SigningKey,
    pub(super) record: Mutex<Record>,
    _lock: File,
}

/// The stored state other than keys and credentials.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Record {
    membership: Option<Membership>,
    pub(super) token: Option<TokenId>,
    pub(super) declared: Option<Declared>,
    pub(super) counter: u64,
}

/// A verified declaration. Its secrets stay sealed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Declared {
    pub(super) revision: DeclarationRevision,
    pub(super) spec: NodeSpec,
}

impl HostDir {
    /// Opens and locks the directory. On first use, creates it with mode 700 and generates the keys.
    ///
    /// # Errors
    /// [`HostError::File`] if the directory is locked, inaccessible or corrupt, belongs to another
    /// user, is writable by everyone, or has another format.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, HostError> {
        let root = std::path::absolute(&path).map_err(HostError::io(path.as_ref()))?;
        create_dir(&root)?;
        check_owner(&root)?;
        FORMAT.mark_dir(&root).map_err(HostError::io(&root))?;
        let lock = File::options().append(true).create(true).mode(0o600).open(root.join("lock"));
        let lock = lock.map_err(HostError::io(&root))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => StoreError::Locked(root.clone(), "a host".into()).into(),
            TryLockError::Error(error) => HostError::io(&root)(error),
        })?;
        if !root.join(KEYS).exists() {
            let sealing = Identity::generate().to_file();
            let signing = SigningKey::generate();
            write_json(&root.join(KEYS), &(sealing.expose(), signing.expose_seed()))?;
        }
        let (sealing, seed): (String, [u8; 32]) = read_json(&root.join(KEYS))?;
        Ok(Self {
            sealing: Identity::parse(&sealing).map_err(HostError::invalid)?,
            signing: SigningKey::from_seed(&seed),
            record: Mutex::new(read_json(&root.join(RECORD))?),
            root,
            _lock: lock,
        })
    }

    /// Returns the node's public keys.
    #[must_use]
    pub fn keys(&self) -> NodeKeys {
        NodeKeys { sealing: self.sealing.recipient(), signing: self.signing.verifying_key() }
    }

    /// Returns the key that signs the node's reports and build outcomes.
    #[must_use]
    pub fn signing_key(&self) -> SigningKey {
        SigningKey::from_seed(self.signing.expose_seed())
    }

    /// Returns the node's name and the controller's key, or `None` until the node has joined.
    #[must_use]
    pub fn identity(&self) -> Option<(NodeName, VerifyingKey)> {
        self.record.lock().membership.as_ref().map(|it| (it.node.clone(), it.controller_key))
    }

    /// Returns whether the node joined with `token`, whose user may no longer exist.
    #[must_use]
    pub fn is_enrolled_with(&self, token: &EnrolmentToken) -> bool {
        self.record.lock().token.as_ref() == Some(token.id())
    }

    /// Returns the path of the host's credential.
    #[must_use]
    pub fn credential_path(&self) -> PathBuf {
        self.root.join("credential.json")
    }

    /// Returns the path of the builder's credential, which exists only while one is declared.
    #[must_use]
    pub fn builder_credential_path(&self) -> PathBuf {
        self.root.join("builder.json")
    }

    /// Returns the directory for installed artefacts, which the runtime creates.
    #[must_use]
    pub fn artefacts_dir(&self) -> PathBuf {
        self.root.join("artefacts")
    }

    /// Stores a membership, unless it is the current one. If its credential or controller is new,
    /// the stored declaration is discarded. The modules' state is always kept.
    ///
    /// # Errors
    /// [`HostError::OtherNode`], [`HostError::Invalid`] or [`HostError::File`].
    pub fn join(&self, membership: &Membership) -> Result<(), HostError> {
        let Membership { node, credential, staged, controller_key } = membership;
        self.check_node(node)?;
        if self.record.lock().membership.as_ref() == Some(membership) {
            return Ok(());
        }
        let user = Principal::Host { node: node.clone() };
        let path = self.credential_path();
        let credential = open_credential(credential, &self.sealing, &user)?;
        let is_current = fs::read_to_string(&path).is_ok_and(|text| text == credential.expose());
        if !is_current || self.identity().is_none_or(|(_, key)| key != *controller_key) {
            // The old declaration would restore revoked credentials.
            self.update(|record| record.declared = None)?;
            write(&path, &credential)?;
        }
        if let Some(staged) = staged {
            write(&staged_path(&path), &open_credential(staged, &self.sealing, &user)?)?;
        }
        self.update(|record| record.membership = Some(membership.clone()))
    }

    /// Checks that the directory can join as `node`.
    ///
    /// # Errors
    /// [`HostError::OtherNode`].
    pub fn check_node(&self, node: &NodeName) -> Result<(), HostError> {
        let other = self.identity().filter(|(joined, _)| joined != node);
        other.map_or(Ok(()), |(joined, _)| Err(HostError::OtherNode(joined, node.clone())))
    }

    /// Changes the record atomically.
    pub(super) fn update(&self, change: impl FnOnce(&mut Record)) -> Result<(), HostError> {
        let mut record = self.record.lock();
        let mut changed = record.clone();
        change(&mut changed);
        write_json(&self.root.join(RECORD), &changed).map(|()| *record = changed)
    }
}

/// Returns the path of a credential's `.move` file.
pub(super) fn staged_path(credential: &Path) -> PathBuf {
    credential.with_added_extension("move")
}

/// Fails if another user could plant keys, or a declaration whose commands the host would run.
fn check_owner(root: &Path) -> Result<(), HostError> {
    let metadata = fs::metadata(root).map_err(HostError::io(root))?;
    if metadata.uid() == rustix::process::geteuid().as_raw() && metadata.mode() & 0o002 == 0 {
        return Ok(());
    }
    let reason = "another user can write to it; run as its owner, and use `chmod 700`";
    Err(StoreError::InsecureDirectory(root.to_owned(), reason.to_owned()).into())
}

/// Returns the default if the file is missing. The error never quotes the file.
fn read_json<T: DeserializeOwned + Default>(path: &Path) -> Result<T, HostError> {
    if !path.try_exists().map_err(HostError::io(path))? {
        return Ok(T::default());
    }
    let parsed = serde_json::from_slice(&fs::read(path).map_err(HostError::io(path))?);
    let advice = "the file is corrupt; restore it, or remove it and enrol again";
    Ok(parsed.map_err(|_| StoreError::Corrupt(path.to_owned(), advice.into()))?)
}

fn write_json(path: &Path, value: &impl Serialize) -> Result<(), HostError> {
    write(path, &Secret::new(serde_json::to_string(value).map_err(HostError::invalid)?))
}

pub(super) fn write(path: &Path, document: &Secret) -> Result<(), HostError> {
    Ok(write_private(path, document, Overwrite::Replace).map(drop)?)
}

pub(super) fn create_dir(path: &Path) -> Result<(), HostError> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(HostError::io(path))
}

/// Decrypts a credential and checks that it belongs to `user`.
pub(super) fn open_credential(
    sealed: &Sealed,
    key: &Identity,
    user: &Principal,
) -> Result<Secret, HostError> {
    let invalid =
        |cause| HostError::Invalid(format!("cannot use the credential of {user}: {cause}"));
    let document = sealed.open(key).map_err(|error| invalid(error.to_string()))?;
    match Credential::parse(document.expose()) {
        Ok(credential) if credential.principal() == user => Ok(document),
        Ok(credential) => Err(invalid(format!("it is for {}", credential.principal()))),
        Err(error) => Err(invalid(error.to_string())),
    }
}
