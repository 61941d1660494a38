//! Distributes credentials as files: `n1.mail.json.move` beside `n1.mail.json`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::credential::{BrokerUrl, Credential};
use mesh_core::cutover::UserPhase;
use mesh_core::identity::Principal;
use mesh_secrets::{
    Overwrite, SecretStore, StoreError, prepare_dir, read_credential, write_private,
};

use crate::{Credentials, StorageError};

/// How long to wait for another process to release the secret store.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// Delivers credentials to the directory from which the modules read them (protocol §9).
///
/// A user's credential is named after its RabbitMQ user, as in `n1.mail.json`. While the user is
/// armed, its NATS credential lies beside it in `n1.mail.json.move`. Both files keep the owner and
/// mode of the original. Each credential must log in with its user's name and a password.
#[derive(Debug)]
pub struct FileCredentials {
    from: PathBuf,
    to: PathBuf,
    /// The RabbitMQ credentials of the promoted users.
    backups: PathBuf,
    /// The secret store that issues the credentials in `to`.
    store: Option<PathBuf>,
}

impl FileCredentials {
    /// Delivers the NATS credentials in `to` to the modules that read their RabbitMQ credentials
    /// from `from`. Replaced credentials are kept for a rollback in `backups` under `journal_dir`,
    /// the directory of the [`FileJournal`](crate::FileJournal).
    #[must_use]
    pub fn new(from: &Path, to: &Path, journal_dir: &Path) -> Self {
        Self { from: from.into(), to: to.into(), backups: journal_dir.join("backups"), store: None }
    }

    /// Names the [`SecretStore`] that issued the NATS credentials. It takes over the mesh ID of the
    /// RabbitMQ credentials, so that modules keep their deduplication stores after a rotation.
    #[must_use]
    pub fn with_store(self, dir: impl Into<PathBuf>) -> Self {
        Self { store: Some(dir.into()), ..self }
    }

    /// Deletes the replaced RabbitMQ credentials. A rollback needs them until the cutover is
    /// [finished](crate::Phase::Finished).
    ///
    /// # Errors
    /// [`StoreError::Io`] if a file cannot be deleted.
    pub fn remove_backups(&self) -> Result<(), StoreError> {
        if !self.backups.exists() {
            return Ok(());
        }
        fs::remove_dir_all(&self.backups)
            .map_err(|error| StoreError::Io(self.backups.clone(), error))
    }

    /// Passes on a new secret of `user`, after either of its credentials has been replaced. The user
    /// keeps its phase, and a promoted one keeps reading its NATS credential. A user that the cutover
    /// has not touched is left alone.
    ///
    /// # Errors
    /// Fails if a credential cannot be read or written.
    pub fn refresh(&self, user: &Principal) -> Result<(), StorageError> {
        let staged = staged(&self.from, user);
        if !file(&self.to, user).try_exists()? {
            // The new credential is encrypted, so the user cannot follow the cutover any more.
            if staged.try_exists()? {
                fs::remove_file(staged)?;
            }
            return Ok(());
        }
        if file(&self.backups, user).try_exists()? {
            if let Ok(source) = read_own(&self.from, user, Broker::RabbitMq) {
                write(&file(&self.backups, user), &source)?;
            }
            self.replace(user, &self.pair(user)?.1)
        } else if staged.try_exists()? {
            let phase = read_credential(&staged)?.phase();
            self.write_staged(user, &self.pair(user)?.1.with_phase(phase))
        } else {
            Ok(())
        }
    }

    /// Returns the user's RabbitMQ credential and its NATS credential. Both have the same mesh ID,
    /// so that they select the same deduplication store.
    fn pair(&self, user: &Principal) -> Result<(Credential, Credential), String> {
        let dir = if file(&self.backups, user).exists() { &self.backups } else { &self.from };
        let source = read_own(dir, user, Broker::RabbitMq)?;
        let target = read_own(&self.to, user, Broker::Nats)?;
        if target.url().is_loopback() && !source.url().is_loopback() {
            return Err(format!(
                "{} has a loopback address, unlike the RabbitMQ credential; set `listen` under \
                 `[bus]` to an address that the modules can reach",
                file(&self.to, user).display()
            ));
        }
        let target = source.mesh_id().into_iter().fold(target, Credential::with_mesh);
        Ok((source, target))
    }

    /// Writes the `.move` file with the owner and mode of the credential beside it, because the
    /// module may run as another user.
    fn write_staged(&self, user: &Principal, credential: &Credential) -> Result<(), StorageError> {
        let path = staged(&self.from, user);
        let original = fs::metadata(file(&self.from, user))?;
        write(&path, credential)?;
        mesh_secrets::atomic_write::copy_access(&original, &path).map_err(|error| {
            format!("cannot give {} the owner of the credential: {error}", path.display()).into()
        })
    }

    /// Replaces the user's credential atomically, and thereby removes its `.move` file.
    fn replace(&self, user: &Principal, credential: &Credential) -> Result<(), StorageError> {
        self.write_staged(user, credential)?;
        fs::rename(staged(&self.from, user), file(&self.from, user))?;
        Ok(File::open(&self.from)?.sync_all()?)
    }
}

#[async_trait]
impl Credentials for FileCredentials {
    async fn check(&self, user: &Principal) -> Option<String> {
        self.pair(user).err()
    }

    async fn stage(&self, user: &Principal) -> Result<(), StorageError> {
        self.write_staged(user, &self.pair(user)?.1)
    }

    async fn set_phase(&self, user: &Principal, phase: UserPhase) -> Result<(), StorageError> {
        let path = staged(&self.from, user);
        if !path.try_exists()? {
            return Ok(());
        }
        let credential = read_credential(&path)?;
        if credential.phase() != phase {
            let document = credential.with_phase(phase).to_document()?;
            mesh_secrets::atomic_write::rewrite(&path, document.expose().as_bytes())?;
        }
        Ok(())
    }

    async fn promote(&self, user: &Principal) -> Result<(), StorageError> {
        let (source, target) = self.pair(user)?;
        prepare_dir(&self.backups)?;
        write(&file(&self.backups, user), &source)?;
        // The original and its future replacements must keep the deduplication store too.
        if let (Principal::Module { .. }, Some(id)) = (user, target.mesh()) {
            write(&file(&self.to, user), &target)?;
            if let Some(store) = &self.store {
                SecretStore::open_with_timeout(store, "mesh cutover", LOCK_TIMEOUT, |_| {})?
                    .set_mesh_id(id)?;
            }
        }
        self.replace(user, &target)
    }

    async fn restore(&self, user: &Principal) -> Result<(), StorageError> {
        let staged = staged(&self.from, user);
        let backup = file(&self.backups, user);
        if staged.try_exists()? {
            fs::remove_file(staged)?;
        }
        if backup.try_exists()? {
            self.replace(user, &read_credential(&backup)?)?;
            fs::remove_file(backup)?;
        }
        Ok(())
    }
}

fn file(dir: &Path, user: &Principal) -> PathBuf {
    dir.join(format!("{}.json", user.amqp_user()))
}

fn staged(dir: &Path, user: &Principal) -> PathBuf {
    file(dir, user).with_added_extension("move")
}

#[derive(Clone, Copy)]
enum Broker {
    RabbitMq,
    Nats,
}

/// Reads a credential, and checks that it is for this user's own account on the expected broker.
fn read_own(dir: &Path, user: &Principal, broker: Broker) -> Result<Credential, String> {
    let path = file(dir, user);
    let credential = read_credential(&path).map_err(|error| error.to_string())?;
    let path = path.display();
    if credential.principal() != user {
        return Err(format!("{path} belongs to {}", credential.principal()));
    }
    let account = match (broker, credential.url()) {
        (Broker::RabbitMq, BrokerUrl::Amqps { .. }) => user.amqp_user(),
        (Broker::Nats, BrokerUrl::Nats { .. }) => {
            let (kind, name) = user.inbox_tokens();
            format!("{kind}.{name}")
        }
        (Broker::RabbitMq, _) => return Err(format!("{path} is not a RabbitMQ credential")),
        (Broker::Nats, _) => return Err(format!("{path} is not a NATS credential")),
    };
    let login = login(&credential).unwrap_or_default();
    if login != account && credential.creds_file().is_none() {
        return Err(format!(
            "{path} logs in as {login:?}, but each user needs its own account ({account})"
        ));
    }
    Ok(credential)
}

fn write(path: &Path, credential: &Credential) -> Result<(), StorageError> {
    Ok(write_private(path, &credential.to_document()?, Overwrite::Replace).map(drop)?)
}

fn login(credential: &Credential) -> Option<&str> {
    Some(credential.url().server()?.login()?.user())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn checks_stages_promotes_and_restores_with_one_mesh_id() {
        let dir = tempfile::tempdir().unwrap();
        let user = Principal::from_amqp_user("n1.a").unwrap();
        let from = dir.path();
        let [to, journal, store] = &["nats", "cutover", "secrets"].map(|name| from.join(name));
        [journal, to].into_iter().try_for_each(fs::create_dir).unwrap();
        drop(SecretStore::create(store, "test").unwrap());
        let issue = |dir, url: &str, module: &str| {
            let json =
                json!({"url": url, "fingerprint": "0".repeat(64), "node": "n1", "module": module});
            fs::write(file(dir, &user), json.to_string()).unwrap();
            read_credential(&file(dir, &user)).unwrap()
        };
        let files = FileCredentials::new(from, to, journal).with_store(store);
        let source = issue(from, "amqps://n1.a:p@h", "a");
        for (url, module, problem) in [
            ("tls://b.n1:p@h", "b", "belongs to"),
            ("tls://b.n1:p@h", "a", "its own account"),
            ("tls://controller:p@h", "a", "its own account"),
            ("amqps://n1.a:p@h", "a", "not a NATS credential"),
            ("tls://a.n1:p@127.0.0.1", "a", "loopback"),
        ] {
            issue(to, url, module);
            assert!(files.check(&user).await.unwrap().contains(problem), "{problem}");
        }
        let target = issue(to, "tls://a.n1:p@h", "a").with_mesh(source.mesh_id().unwrap());
        fs::set_permissions(file(from, &user), fs::Permissions::from_mode(0o640)).unwrap();
        files.stage(&user).await.unwrap();
        assert_eq!(read_credential(&staged(from, &user)).unwrap(), target);
        files.set_phase(&user, UserPhase::Switched).await.unwrap();
        assert_eq!(read_credential(&staged(from, &user)).unwrap().phase(), UserPhase::Switched);
        assert_eq!(fs::metadata(staged(from, &user)).unwrap().mode() & 0o777, 0o640);
        for _ in 0..2 {
            files.promote(&user).await.unwrap();
            assert_eq!(
                [from, to].map(|dir| read_credential(&file(dir, &user)).unwrap() == target),
                [true; 2]
            );
        }
        let id = fs::read(store.join(".mesh-id")).unwrap();
        assert_eq!(serde_json::from_slice(&id).ok(), source.mesh_id());
        files.restore(&user).await.unwrap();
        assert_eq!(read_credential(&file(from, &user)).unwrap(), source);
        assert_eq!(fs::metadata(file(from, &user)).unwrap().mode() & 0o777, 0o640);
    }
}
