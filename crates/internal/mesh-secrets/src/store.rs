//! The on-disk store of verifiers.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use mesh_core::credential::InsecureFileMode;
use mesh_core::identity::Principal;
use mesh_core::name::{InstanceName, NodeName, TokenId, UserName};
use mesh_core::time::Timestamp;
use mesh_manifest::MeshFile;
use mesh_policy::compose::{
    ComposeOptions, REALM_SUFFIX, STATE_KIND, Verifier, Verifiers, realm_user_names, user_names,
};

use super::encryption::Recipient;
use super::error::StoreError;
use super::files::{Entry, PRIVATE_MODE, read_private};
use super::mint::{Method, Minted, mint, random_mesh_id};
use super::record::{MAX_RECORD_BYTES, Record, State, StoredVerifier};
use crate::atomic_write::{self, Symlinks};

const LOCK_FILE: &str = ".lock";
/// Holds the random ID that goes into module credentials.
const MESH_ID_FILE: &str = ".mesh-id";
/// How long to retry the lock by default. If the previous holder forked a child process, that child
/// keeps the lock until it calls `exec`.
const LOCK_GRACE: Duration = Duration::from_millis(50);

/// A directory of mode 700 with one [`Record`] file of mode 600 per user. It never holds a secret.
///
/// Only one process can have the store open. Every change is on disk when its method returns.
#[derive(Debug)]
pub struct SecretStore {
    path: PathBuf,
    records: BTreeMap<UserName, Record>,
    corrupt: Vec<CorruptFile>,
    _lock: Option<File>,
}

/// An invalid file in the store. It is kept until its user is
/// [force-revoked](SecretStore::force_revoke).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CorruptFile {
    /// The file's path.
    pub path: PathBuf,
    /// The user that the file name refers to, if any.
    pub user: Option<UserName>,
    /// Why the file is invalid. It never quotes the file.
    pub reason: String,
}

impl SecretStore {
    /// Creates an empty store and opens it.
    ///
    /// # Errors
    /// Fails if the directory exists or cannot be created.
    pub fn create(path: impl Into<PathBuf>, purpose: &str) -> Result<Self, StoreError> {
        let path = path.into();
        DirBuilder::new().mode(0o700).create(&path).map_err(StoreError::io(&path))?;
        Self::open(path, purpose)
    }

    /// Returns an empty store that stands for one which has not been created, without touching the
    /// disk. It is not locked, so use it only for reading.
    #[must_use]
    pub fn missing(path: PathBuf) -> Self {
        Self { path, records: BTreeMap::new(), corrupt: Vec::new(), _lock: None }
    }

    /// Opens a store. Any empty directory of mode 700 is a valid store. `purpose` says why this
    /// process holds the lock, and is shown to other processes that find the store locked.
    ///
    /// # Errors
    /// Fails if the directory is missing, insecure or locked. Invalid files are not errors: see
    /// [`corrupt_files`](Self::corrupt_files).
    pub fn open(path: impl Into<PathBuf>, purpose: &str) -> Result<Self, StoreError> {
        Self::open_with_timeout(path, purpose, LOCK_GRACE, |_| {})
    }

    /// Opens a store, blocking for up to `timeout` while it is locked. `on_wait` receives a
    /// description of the process that holds the lock.
    ///
    /// # Errors
    /// The errors of [`open`](Self::open).
    pub fn open_with_timeout(
        path: impl Into<PathBuf>,
        purpose: &str,
        timeout: Duration,
        on_wait: impl FnOnce(&str),
    ) -> Result<Self, StoreError> {
        let path = path.into();
        check_directory(&path)?;
        let lock = lock(&path, purpose, timeout, on_wait)?;
        let mut store =
            Self { path, records: BTreeMap::new(), corrupt: Vec::new(), _lock: Some(lock) };
        store.load()?;
        Ok(store)
    }

    fn load(&mut self) -> Result<(), StoreError> {
        let user_of = |name: &str| UserName::new(name.strip_suffix(".json")?).ok();
        let is_store_file = |name: &str| user_of(name).is_some() || name == MESH_ID_FILE;
        atomic_write::remove_stale(&self.path, is_store_file);

        let entries = fs::read_dir(&self.path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let mut entries = entries.map_err(StoreError::io(&self.path))?;
        entries.sort_by_key(fs::DirEntry::file_name);
        for entry in entries {
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = entry.path();
            let is_temporary = atomic_write::temp_file_target(&name).is_some_and(is_store_file);
            if name == LOCK_FILE || name == MESH_ID_FILE || is_temporary {
                continue;
            }
            let user = user_of(&name);
            let loaded = match read_private(&path, MAX_RECORD_BYTES) {
                Err(error) => return Err(StoreError::Io(path, error)),
                Ok(Entry::Missing) => continue,
                Ok(Entry::NotAFile) => Err("not a regular file".to_owned()),
                Ok(Entry::Insecure(mode)) => {
                    Err(format!("{mode}: run `chmod {:o}`", mode.required_mode()))
                }
                Ok(Entry::File(bytes)) => match &user {
                    Some(user) => Record::parse(user, &bytes)
                        .map(|record| drop(self.records.insert(user.clone(), record))),
                    None => Err("not a store file".to_owned()),
                },
            };
            if let Err(reason) = loaded {
                self.corrupt.push(CorruptFile { path, user, reason });
            }
        }
        Ok(())
    }

    /// Reads a user's record from the store in `dir`, without its lock. Returns `None`
    /// if the record is missing or corrupt.
    ///
    /// # Errors
    /// Fails if the record cannot be read.
    pub fn read_record(dir: &Path, user: &UserName) -> Result<Option<Record>, StoreError> {
        let path = dir.join(format!("{user}.json"));
        Ok(match read_private(&path, MAX_RECORD_BYTES).map_err(StoreError::io(&path))? {
            Entry::File(bytes) => Record::parse(user, &bytes).ok(),
            _ => None,
        })
    }

    /// Returns the store's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns all records, sorted by user name.
    pub fn records(&self) -> impl ExactSizeIterator<Item = (&UserName, &Record)> {
        self.records.iter()
    }

    /// Returns the users that have a record, including a corrupt one.
    pub fn users(&self) -> impl Iterator<Item = &UserName> {
        self.records.keys().chain(self.corrupt.iter().filter_map(|file| file.user.as_ref()))
    }

    /// Returns a user's record.
    #[must_use]
    pub fn record(&self, user: &str) -> Option<&Record> {
        self.records.get(user)
    }

    /// Returns the state of a user's secret.
    #[must_use]
    pub fn state(&self, user: &str) -> Option<State> {
        self.record(user).map(|record| record.state)
    }

    /// Returns a user's verifier if the secret is active.
    #[must_use]
    pub fn active(&self, user: &str) -> Option<&StoredVerifier> {
        self.record(user).filter(|record| record.state.is_active()).map(|record| &record.verifier)
    }

    /// Returns the users that are revoked or have left the mesh.
    pub fn inactive(&self) -> impl Iterator<Item = &UserName> {
        self.records().filter(|(_, record)| !record.state.is_active()).map(|(user, _)| user)
    }

    /// Returns the active users whose secrets were generated with a different method or cost.
    pub fn outdated(&self, method: Method) -> impl Iterator<Item = &UserName> {
        let differs = move |verifier| !method.matches(verifier);
        self.records.keys().filter(move |user| self.active(user.as_str()).is_some_and(differs))
    }

    /// Returns the invalid files, sorted by name.
    #[must_use]
    pub fn corrupt_files(&self) -> &[CorruptFile] {
        &self.corrupt
    }

    /// Checks that a user's record, if there is one, is valid.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`].
    pub fn check_record(&self, user: &str) -> Result<(), StoreError> {
        let matches =
            |file: &&CorruptFile| file.user.as_ref().is_some_and(|name| name.as_str() == user);
        match self.corrupt.iter().find(matches) {
            Some(file) => Err(StoreError::Corrupt(file.path.clone(), file.reason.clone())),
            None => Ok(()),
        }
    }

    /// Returns the store's part of a NATS composition. Each active `enrol.<id>` record gets a
    /// token's user. Revoked users, and people without a credential, get no account.
    ///
    /// Users with corrupt records are not excluded, so that composing fails with an error that
    /// names them.
    #[must_use]
    pub fn compose_options(&self, file: &MeshFile) -> ComposeOptions {
        let active = self.records().filter(|(_, record)| record.state.is_active());
        let enrolments = active.filter_map(|(user, _)| token_id(user)).collect();
        let revoked = self.records().filter(|(_, record)| record.state == State::Revoked);
        let people = file.people.iter().map(|person| format!("person.{}", person.name));
        let without_credential = people.filter(|user| {
            matches!(self.state(user), None | Some(State::Deactivated))
                && self.check_record(user).is_ok()
        });
        let revoked = revoked.map(|(user, _)| user.to_string()).chain(without_credential).collect();
        ComposeOptions { enrolments, revoked, ..ComposeOptions::default() }
    }

    /// Generates a secret for a user who has none, whose secret was never delivered, or who had
    /// been removed from the mesh.
    ///
    /// # Errors
    /// Fails without a change if the user has a live or revoked secret, or if the user's record or
    /// the file with the mesh ID is corrupt.
    pub fn mint(
        &mut self,
        user: &UserName,
        method: Method,
        now: Timestamp,
    ) -> Result<Minted, StoreError> {
        self.check_record(user.as_str())?;
        match self.state(user.as_str()) {
            Some(State::Live) => return Err(StoreError::AlreadyIssued(user.clone())),
            Some(State::Revoked) => return Err(StoreError::Revoked(user.clone())),
            None | Some(State::Minted | State::Deactivated) => {}
        }
        let (minted, verifier) = mint(user, method, self.mesh_id()?)?;
        let in_realm = self.records.get(user).and_then(|record| record.in_realm);
        self.put(user, Record { in_realm, ..Record::new(verifier, now) })?;
        Ok(minted)
    }

    /// Records the hash of a password that a user already has, replacing any earlier record.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub fn import(
        &mut self,
        user: &UserName,
        verifier: StoredVerifier,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        self.put(user, Record::new(verifier, now).with_state(State::Live))
    }

    /// Records that a secret reached its owner, encrypted to `recipients` or plain if there are none.
    ///
    /// # Errors
    /// Fails if the user has no active secret.
    pub fn mark_delivered(
        &mut self,
        user: &UserName,
        recipients: &[Recipient],
    ) -> Result<(), StoreError> {
        let record = self.require(user)?;
        if !record.state.is_active() {
            return Err(StoreError::Revoked(user.clone()));
        }
        self.put(user, Record { recipients: recipients.to_vec(), ..record.with_state(State::Live) })
    }

    /// Revokes a secret and returns whether it was active. A delivered secret can be restored.
    ///
    /// Pass `node` if the user is being revoked as part of revoking that whole node. A user who is
    /// also revoked individually, earlier or later, stays revoked when the [node is
    /// restored](Self::is_restorable_with).
    ///
    /// # Errors
    /// Fails if the user has no valid record.
    pub fn revoke(&mut self, user: &UserName, node: Option<&NodeName>) -> Result<bool, StoreError> {
        let old = self.require(user)?;
        let was_active = old.state.is_active();
        let mut record = Record { revoked_with: node.cloned(), ..old.with_state(State::Revoked) };
        match old.state {
            State::Revoked => {
                record.revoked_with = node.and(old.revoked_with.clone());
                // A rotation staged since the first revocation must be revoked too.
                if old.next.is_none() && record.revoked_with == old.revoked_with {
                    return Ok(false);
                }
            }
            State::Minted => record.verifier = StoredVerifier::None,
            State::Live | State::Deactivated => {}
        }
        self.put(user, record).map(|()| was_active)
    }

    /// Revokes a user, even if the record is missing or corrupt. The user cannot be restored.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub fn force_revoke(&mut self, user: &UserName, now: Timestamp) -> Result<(), StoreError> {
        let in_realm = self.records.get(user).and_then(|record| record.in_realm);
        let record = Record { in_realm, ..Record::new(StoredVerifier::None, now) };
        self.put(user, record.with_state(State::Revoked))
    }

    /// Like [`force_revoke`](Self::force_revoke), as part of revoking a whole node. A user who was
    /// [revoked by name](Self::is_revoked_by_name) remains so.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub fn force_revoke_with(
        &mut self,
        user: &UserName,
        node: &NodeName,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        let revoked_with = (!self.is_revoked_by_name(user)).then(|| node.clone());
        let in_realm = self.records.get(user).and_then(|record| record.in_realm);
        let record = Record::new(StoredVerifier::None, now).with_state(State::Revoked);
        self.put(user, Record { revoked_with, in_realm, ..record })
    }

    /// Returns whether a user was revoked individually, and not only as part of its node.
    #[must_use]
    pub fn is_revoked_by_name(&self, user: &UserName) -> bool {
        let record = self.records.get(user);
        record.is_some_and(|it| it.state == State::Revoked && it.revoked_with.is_none())
    }

    /// Takes a record from another copy of the store if it [supersedes](Record::supersedes) this
    /// one's, and returns whether it did. A pending rotation is left behind.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub fn adopt(&mut self, user: &UserName, record: &Record) -> Result<bool, StoreError> {
        if self.records.get(user).is_some_and(|own| !record.supersedes(own)) {
            return Ok(false);
        }
        self.put(user, Record { next: None, document: None, ..record.clone() }).map(|()| true)
    }

    /// Deletes a user's record and returns whether there was a valid one. A user that the mesh file
    /// lists gets a new secret at the next composition.
    ///
    /// # Errors
    /// Fails if the record's file cannot be deleted.
    pub fn remove(&mut self, user: &UserName) -> Result<bool, StoreError> {
        let path = self.path.join(format!("{user}.json"));
        match fs::remove_file(&path).and_then(|()| File::open(&self.path)?.sync_all()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(StoreError::Io(path, error));
            }
            _ => self.corrupt.retain(|file| file.user.as_ref() != Some(user)),
        }
        Ok(self.records.remove(user).is_some())
    }

    /// Reactivates the secret of a user who was revoked or had left. Returns whether it was inactive.
    ///
    /// # Errors
    /// Fails if the user has no valid record or no stored verifier.
    pub fn restore(&mut self, user: &UserName) -> Result<bool, StoreError> {
        let record = self.require(user)?;
        if record.state.is_active() {
            return Ok(false);
        }
        if record.verifier == StoredVerifier::None {
            return Err(StoreError::NoVerifier(user.clone()));
        }
        self.put(user, record.with_state(State::Live)).map(|()| true)
    }

    /// Returns whether restoring `node` should also restore this user. That is the case if the user
    /// was revoked as part of that node, or had been removed from the mesh.
    #[must_use]
    pub fn is_restorable_with(&self, user: &UserName, node: &NodeName) -> bool {
        self.records.get(user).is_some_and(|record| match record.state {
            State::Revoked => record.revoked_with.as_ref() == Some(node),
            state => state == State::Deactivated,
        })
    }

    fn absent(&self, file: &MeshFile) -> impl Iterator<Item = &UserName> {
        let names = user_names(file);
        let is_rabbitmq = self.is_rabbitmq();
        let is_listed = move |user: &UserName| {
            if !is_rabbitmq {
                return names.contains(user.as_str()) || token_id(user).is_some();
            }
            match Principal::from_amqp_user(user.as_str()) {
                Some(
                    principal @ (Principal::Module { .. }
                    | Principal::Host { .. }
                    | Principal::Builder { .. }
                    | Principal::Person { .. }),
                ) => {
                    let (kind, name) = principal.inbox_tokens();
                    names.contains(&format!("{kind}.{name}"))
                }
                _ => true,
            }
        };
        self.records
            .keys()
            .filter(move |user| self.active(user.as_str()).is_some() && !is_listed(user))
    }

    /// Deactivates and returns the active users that the mesh file no longer lists. A module with an
    /// invalid manifest is still listed, and an enrolment token is never absent.
    ///
    /// # Errors
    /// Fails if a record cannot be written.
    pub fn deactivate_absent(&mut self, file: &MeshFile) -> Result<Vec<UserName>, StoreError> {
        if !self.is_rabbitmq() {
            // A name such as `stock-local.n1` may belong to a realm component or to a module.
            // Record which it is now, because that cannot be determined once the mesh file stops
            // listing the user.
            let listed = user_names(file);
            let in_realms = realm_user_names(file);
            let ambiguous = self
                .records()
                .filter(|(user, _)| has_realm_suffix(user) && listed.contains(user.as_str()));
            let ambiguous: Vec<_> =
                ambiguous.map(|(user, record)| (user.clone(), record.clone())).collect();
            for (user, record) in ambiguous {
                let in_realm = Some(in_realms.contains(user.as_str()));
                if record.in_realm != in_realm {
                    self.put(&user, Record { in_realm, ..record })?;
                }
            }
        }
        let absent: Vec<UserName> = self.absent(file).cloned().collect();
        for user in &absent {
            self.put(user, self.require(user)?.with_state(State::Deactivated))?;
        }
        Ok(absent)
    }

    /// Returns whether the store is for RabbitMQ, whose user names differ from those on NATS.
    fn is_rabbitmq(&self) -> bool {
        let mut verifiers =
            self.records.values().flat_map(|record| record.next.iter().chain([&record.verifier]));
        verifiers.any(|verifier| matches!(verifier, StoredVerifier::Rabbit(_)))
    }

    /// Returns the principal that a user name stands for, or `None` for the controller's users.
    #[must_use]
    pub fn principal(&self, user: &UserName) -> Option<Principal> {
        if self.is_rabbitmq() {
            return Principal::from_amqp_user(user.as_str());
        }
        let (kind, name) = user.as_str().split_once('.')?;
        let kind =
            kind.strip_suffix(REALM_SUFFIX).filter(|_| self.is_in_realm(user)).unwrap_or(kind);
        Principal::from_inbox_tokens(if kind == STATE_KIND { "gateway" } else { kind }, name)
    }

    /// Returns the node of a module, host or builder. Users inside a realm belong to no node.
    #[must_use]
    pub fn node(&self, user: &UserName) -> Option<NodeName> {
        match self.principal(user).filter(|_| !self.is_in_realm(user))? {
            Principal::Module { node, .. }
            | Principal::Host { node }
            | Principal::Builder { node } => Some(node),
            _ => None,
        }
    }

    fn is_in_realm(&self, user: &UserName) -> bool {
        let recorded = self.records.get(user).and_then(|record| record.in_realm);
        has_realm_suffix(user) && !self.is_rabbitmq() && recorded.unwrap_or(true)
    }

    /// Returns the mesh ID, and generates it on first use. An invalid file is never replaced,
    /// because modules find their state by this ID.
    pub(super) fn mesh_id(&self) -> Result<InstanceName, StoreError> {
        let path = self.path.join(MESH_ID_FILE);
        let stored = match read_private(&path, MAX_RECORD_BYTES).map_err(StoreError::io(&path))? {
            Entry::Missing => {
                let id = random_mesh_id()?;
                return self.write(MESH_ID_FILE, serde_json::to_string(&id)).map(|()| id);
            }
            Entry::File(bytes) => serde_json::from_slice(&bytes).ok(),
            Entry::NotAFile | Entry::Insecure(_) => None,
        };
        stored.ok_or_else(|| {
            let reason = "expected a file of mode 600 with the quoted `mesh` value of the module credentials";
            StoreError::Corrupt(path, reason.to_owned())
        })
    }

    /// Replaces the [mesh ID](mesh_core::credential::Credential::mesh) of future credentials.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set_mesh_id(&mut self, id: &InstanceName) -> Result<(), StoreError> {
        self.write(MESH_ID_FILE, serde_json::to_string(id))
    }

    pub(super) fn require(&self, user: &UserName) -> Result<&Record, StoreError> {
        self.check_record(user.as_str())?;
        self.records.get(user).ok_or_else(|| StoreError::UnknownUser(user.clone()))
    }

    pub(super) fn put(&mut self, user: &UserName, record: Record) -> Result<(), StoreError> {
        self.write(&format!("{user}.json"), record.to_json(user))?;
        self.records.insert(user.clone(), record);
        self.corrupt.retain(|file| file.user.as_ref() != Some(user));
        Ok(())
    }

    fn write(&self, name: &str, json: serde_json::Result<String>) -> Result<(), StoreError> {
        let path = self.path.join(name);
        let write = |json: String| atomic_write::write(&path, json.as_bytes(), PRIVATE_MODE);
        json.map_err(io::Error::other).and_then(write).map_err(StoreError::io(&path))
    }
}

impl Verifiers for SecretStore {
    fn verifier(&self, user: &str) -> Option<Verifier> {
        self.active(user)?.to_nats()
    }
}

fn token_id(user: &UserName) -> Option<TokenId> {
    user.as_str().strip_prefix("enrol.")?.parse().ok()
}

fn has_realm_suffix(user: &UserName) -> bool {
    user.as_str().split_once('.').is_some_and(|(kind, _)| kind.ends_with(REALM_SUFFIX))
}

fn check_directory(path: &Path) -> Result<(), StoreError> {
    let metadata = fs::symlink_metadata(path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => StoreError::NoDirectory(path.to_owned()),
        _ => StoreError::Io(path.to_owned(), error),
    })?;
    let uid = rustix::process::geteuid().as_raw();
    let reason = if !metadata.is_dir() {
        "a symbolic link or not a directory".to_owned()
    } else if metadata.uid() != uid {
        format!("owned by uid {}, but this process has uid {uid}", metadata.uid())
    } else if let Some(insecure) = InsecureFileMode::from_mode(metadata.mode()) {
        format!("accessible to other users (mode {:o}, expected 700)", insecure.mode())
    } else {
        return Ok(());
    };
    Err(StoreError::InsecureDirectory(path.to_owned(), reason))
}

/// Takes the store's advisory lock, which the kernel releases when the process exits.
fn lock(
    dir: &Path,
    purpose: &str,
    timeout: Duration,
    on_wait: impl FnOnce(&str),
) -> Result<File, StoreError> {
    let path = dir.join(LOCK_FILE);
    let failed = StoreError::io(&path);
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false).mode(PRIVATE_MODE);
    let mut file = atomic_write::open(&path, &mut options, Symlinks::Reject).map_err(&failed)?;
    let started = Instant::now();
    let mut on_wait = Some(on_wait);
    while let Err(error) = file.try_lock() {
        if let TryLockError::Error(error) = error {
            return Err(failed(error));
        }
        if started.elapsed() >= timeout {
            return Err(StoreError::Locked(dir.to_owned(), lock_holder(&file)));
        }
        if let Some(on_wait) = on_wait.take_if(|_| started.elapsed() >= LOCK_GRACE) {
            on_wait(&lock_holder(&file));
        }
        thread::sleep(Duration::from_millis(5));
    }
    file.set_len(0).and_then(|()| file.rewind()).map_err(&failed)?;
    writeln!(file, "process {} ({purpose})", std::process::id()).map_err(&failed)?;
    Ok(file)
}

/// Reads the description that the lock's holder wrote to the lock file. Returns "another process"
/// if it has not been written yet.
fn lock_holder(mut file: &File) -> String {
    let mut bytes = Vec::new();
    let _ = file.rewind().and_then(|()| file.take(200).read_to_end(&mut bytes));
    let text = String::from_utf8_lossy(&bytes);
    let line = text.lines().next().filter(|line| !line.is_empty());
    line.unwrap_or("another process").replace(char::is_control, "\u{fffd}")
}
