//! Distributes credentials as files: `n1.mail.json.move` beside `n1.mail.json`.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use mesh_control::cutover::{Credentials, StorageError};
use mesh_control::secrets::{Overwrite, SecretStore, StoreError, write_private};
use mesh_core::credential::{BrokerUrl, Credential, MAX_DOCUMENT_BYTES};
use mesh_core::identity::Principal;

use crate::credential::local::{LOCK_TIMEOUT, is_loopback};
use crate::credential::prepare_dir;
use crate::project::{Project, is_same_file};
use crate::shell::{Failure, input};

#[derive(Debug)]
pub(super) struct FileCredentials {
    from: PathBuf,
    to: PathBuf,
    /// The RabbitMQ credentials of the promoted users.
    backups: PathBuf,
    /// The secret store that issues the credentials in `to`, if it is the project's.
    store: Option<PathBuf>,
}

impl FileCredentials {
    pub(super) fn new(project: &Project, from: &Path, to: &Path) -> Self {
        let store = is_same_file(to, &project.credentials_dir()).then(|| project.store_dir());
        let backups = project.cutover_dir().join("backups");
        Self { from: from.into(), to: to.into(), backups, store }
    }

    /// Deletes the backups, and returns a note on where new credentials will be written.
    pub(super) fn finish(&self) -> Result<String, StoreError> {
        if self.backups.exists() {
            fs::remove_dir_all(&self.backups)
                .map_err(|it| StoreError::Io(self.backups.clone(), it))?;
        }
        let (from, to) = (self.from.display(), self.to.display());
        Ok(format!(
            "the credentials in {from} are now copies of those in {to}, and rotation does not \
             update them; point MESH_CREDENTIAL to the originals, or copy them after each rotation"
        ))
    }

    /// Returns the user's RabbitMQ credential and its NATS credential. Both have the same mesh ID,
    /// so that they select the same deduplication store.
    fn pair(&self, user: &Principal) -> Result<(Credential, Credential), String> {
        let dir = if file(&self.backups, user).exists() { &self.backups } else { &self.from };
        let (source, target) = (read_own(dir, user, true)?, read_own(&self.to, user, false)?);
        if is_loopback(target.url()) && !is_loopback(source.url()) {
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
        let (path, original) = (staged(&self.from, user), fs::metadata(file(&self.from, user))?);
        write(&path, credential)?;
        let written = fs::metadata(&path)?;
        let group_reads = original.mode() & 0o040 != 0;
        if written.uid() != original.uid() || group_reads && written.gid() != original.gid() {
            chown(&path, Some(original.uid()), Some(original.gid())).map_err(|error| {
                format!("cannot give {} the owner of the credential: {error}", path.display())
            })?;
        }
        Ok(fs::set_permissions(&path, original.permissions())?)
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
        let (staged, backup) = (staged(&self.from, user), file(&self.backups, user));
        if staged.try_exists()? {
            fs::remove_file(staged)?;
        }
        if backup.try_exists()? {
            self.replace(user, &read(&backup)?)?;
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

/// Returns the virtual host of a RabbitMQ credential.
pub(crate) fn vhost(path: &Path, hint: &'static str) -> Result<String, Failure> {
    match read(path).map_err(|error| Failure::new(error, hint))?.url() {
        BrokerUrl::Amqps { vhost, .. } => Ok(vhost.as_str().to_owned()),
        _ => Err(Failure::new(format!("{} is not a RabbitMQ credential", path.display()), hint)),
    }
}

fn read(path: &Path) -> Result<Credential, String> {
    let name = path.display();
    match input::read_regular(path, MAX_DOCUMENT_BYTES) {
        Ok(bytes) => Credential::parse(bytes).map_err(|error| format!("{name}: {error}")),
        Err(_) if path.with_added_extension("age").exists() => {
            Err(format!("{name}.age is encrypted; decrypt it with `mesh credential open`"))
        }
        Err(error) => Err(format!("cannot read {name}: {error}")),
    }
}

/// Reads a credential, and checks that it is for this user's own account on the expected broker.
fn read_own(dir: &Path, user: &Principal, amqp: bool) -> Result<Credential, String> {
    let (path, (kind, name)) = (file(dir, user), user.inbox_tokens());
    let credential = read(&path)?;
    let (broker, account) =
        if amqp { ("RabbitMQ", user.amqp_user()) } else { ("NATS", format!("{kind}.{name}")) };
    let problem = match (credential.url(), amqp, login(&credential).unwrap_or_default()) {
        _ if credential.principal() != user => format!("belongs to {}", credential.principal()),
        (BrokerUrl::Amqps { .. }, true, login) | (BrokerUrl::Nats { .. }, false, login) => {
            if login == account {
                return Ok(credential);
            }
            format!("logs in as {login:?}, but each user needs its own account ({account})")
        }
        _ => format!("is not a {broker} credential"),
    };
    Err(format!("{} {problem}", path.display()))
}

fn write(path: &Path, credential: &Credential) -> Result<(), StorageError> {
    Ok(write_private(path, &credential.to_document()?, Overwrite::Replace).map(drop)?)
}

fn login(credential: &Credential) -> Option<&str> {
    Some(credential.url().server()?.login()?.user())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn checks_stages_promotes_and_restores_with_one_mesh_id() {
        let dir = tempfile::tempdir().unwrap();
        let user = Principal::from_amqp_user("n1.a").unwrap();
        let project = Project { mesh_file: dir.path().join("mesh.toml") };
        let (from, to) = (dir.path(), &project.credentials_dir());
        [&project.cutover_dir(), to].into_iter().try_for_each(fs::create_dir_all).unwrap();
        drop(SecretStore::create(project.store_dir(), "test").unwrap());
        let issue = |dir, url: &str, module: &str| {
            let json =
                json!({"url": url, "fingerprint": "0".repeat(64), "node": "n1", "module": module});
            fs::write(file(dir, &user), json.to_string()).unwrap();
            read(&file(dir, &user)).unwrap()
        };
        let files = FileCredentials::new(&project, from, to);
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
        assert_eq!(read(&staged(from, &user)).unwrap(), target);
        for _ in 0..2 {
            files.promote(&user).await.unwrap();
            assert_eq!([from, to].map(|dir| read(&file(dir, &user)).unwrap() == target), [true; 2]);
        }
        let id = fs::read(project.store_dir().join(".mesh-id")).unwrap();
        assert_eq!(serde_json::from_slice(&id).ok(), source.mesh_id());
        files.restore(&user).await.unwrap();
        assert_eq!(read(&file(from, &user)).unwrap(), source);
        assert_eq!(fs::metadata(file(from, &user)).unwrap().mode() & 0o777, 0o640);
    }
}
