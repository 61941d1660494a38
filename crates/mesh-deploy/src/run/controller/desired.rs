//! The controller's view of a mesh's state directory.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use async_trait::async_trait;
use mesh_control::controller::{self, Desired, PortError, Routing};
use mesh_control::messages::UserCredentials;
use mesh_core::credential::{Credential, MAX_DOCUMENT_BYTES, Secret};
use mesh_core::identity::Principal;
use mesh_core::name::TokenId;
use mesh_cutover::Phase;
use mesh_manifest::{Inspect, Mesh};
use mesh_secrets::State;
use serde::Deserialize as _;
use serde_json::Value;
use tokio::task::{JoinSet, spawn_blocking};

use crate::broker::Brokers;
use crate::deployment::Deployment;
use crate::error::{Error, Result};
use crate::project::files::MeshFiles;
use crate::project::{Project, never_applied, releases};
use crate::status::inspection::{self, Query};

/// The coarsest resolution of file times. A file this recent can change again without a new time.
const TIME_RESOLUTION: Duration = Duration::from_secs(2);

/// Reads the desired state from the files that `mesh up`, `mesh apply` and `mesh cutover` write.
#[derive(Debug)]
pub(crate) struct DesiredFiles {
    project: Project,
    cache: Arc<Mutex<Option<Snapshot>>>,
}

#[derive(Debug)]
struct Snapshot {
    desired: Arc<Desired>,
    applied: Arc<MeshFiles>,
    phase: Phase,
    /// The files' metadata before they were read, or `None` if it was too recent to rely on.
    stamps: Option<Vec<Stamp>>,
}

/// The inode of a file, and the time of its last change in seconds and nanoseconds.
type Stamp = (u64, i64, i64);

impl DesiredFiles {
    pub(crate) fn new(project: Project) -> Self {
        Self { project, cache: Arc::default() }
    }
}

#[async_trait]
impl controller::Deployment for DesiredFiles {
    async fn desired(&self) -> Result<Arc<Desired>, PortError> {
        let project = self.project.clone();
        let cache = Arc::clone(&self.cache);
        let read =
            move || refresh(&project, &mut cache.lock().unwrap_or_else(PoisonError::into_inner));
        Ok(spawn_blocking(read).await??)
    }

    async fn remove_token(&self, token: &TokenId) -> Result<(), PortError> {
        Ok(self.project.remove_token_user(token).await?)
    }

    async fn inspect(&self, query: Value, grant: Inspect) -> Result<String, PortError> {
        let unknown = "unknown query; use the same version of mesh as the controller";
        let query = serde_json::from_value(query).map_err(|_| unknown)?;
        // In a task of its own, reading and parsing the files does not hold up the controller.
        let mut task = JoinSet::new();
        task.spawn(inspection::answer(self.project.clone(), query, grant));
        Ok(task.join_next().await.ok_or("the inspection was cancelled")??)
    }

    fn is_scan(&self, query: &Value) -> bool {
        matches!(Query::deserialize(query), Ok(Query::Preview | Query::DeadLetters(_)))
    }
}

/// Reads the files again if their metadata has changed. After an error, the cache is unchanged.
fn refresh(project: &Project, cache: &mut Option<Snapshot>) -> Result<Arc<Desired>> {
    let phase = project.cutover_phase()?;
    let cached = cache.as_ref().map(|old| Deployment::new(project, Arc::clone(&old.applied)));
    let stamps = cached.transpose()?.and_then(|deployment| stamps(&deployment));
    if let Some(old) = cache.as_ref().filter(|old| stamps.is_some() && old.stamps == stamps)
        && old.phase == phase
    {
        return Ok(Arc::clone(&old.desired));
    }

    // Credentials are written before the applied files, so this order finds those of new users.
    let sources = project.applied_sources()?.ok_or_else(never_applied)?;
    let unchanged = cache.as_ref().filter(|old| old.applied.sources.is_identical(&sources));
    let applied = match unchanged {
        Some(old) => Arc::clone(&old.applied),
        None => {
            let files = sources.parse()?;
            // The module of an invalid manifest would be missing, and its nodes would stop it.
            files.require_valid()?;
            Arc::new(files)
        }
    };
    let deployment = Deployment::new(project, Arc::clone(&applied))?;
    let mut credentials = BTreeMap::new();
    for user in users(applied.mesh()) {
        let secret = deployment.brokers.primary().context().secret_of(&user)?;
        if secret.is_none_or(|record| record.state != State::Revoked) {
            let previous = || cache.as_ref()?.desired.credentials.get(&user).cloned();
            let current = read_credentials(&deployment.credentials_dir(), &user)?.or_else(previous);
            credentials.extend(current.map(|current| (user, current)));
        }
    }

    let routing = match deployment.brokers {
        Brokers::Nats(_) => Routing::Target,
        Brokers::Amqp { .. } if phase == Phase::Finishing => Routing::Target,
        Brokers::Amqp { .. } if phase == Phase::Switched => Routing::Switched,
        Brokers::Amqp { .. } => Routing::Source,
    };
    let desired = match unchanged {
        Some(old) if old.phase == phase && old.desired.credentials == credentials => {
            Arc::clone(&old.desired)
        }
        _ => Arc::new(Desired {
            mesh: applied.mesh().clone(),
            credentials,
            releases: applied.sources.releases.clone(),
            secrets_key: releases::secrets::read_key(project)?,
            routing,
            frozen: phase.is_active(),
        }),
    };
    *cache = Some(Snapshot { desired: Arc::clone(&desired), applied, phase, stamps });
    Ok(desired)
}

/// Returns the metadata of the inputs, or `None` if some is unreadable or recent. The store's
/// records are only ever replaced by renaming, which changes the time of its directory.
fn stamps(deployment: &Deployment) -> Option<Vec<Stamp>> {
    let applied = &*deployment.project.applied_file();
    let store = &*deployment.project.store_dir(deployment.brokers.primary().protocol());
    let credentials = &*deployment.credentials_dir();
    let recent = SystemTime::UNIX_EPOCH.elapsed().ok()?.saturating_sub(TIME_RESOLUTION).as_secs();
    let stamp = |path: &Path| {
        let file = fs::metadata(path).ok().filter(|file| file.ctime() < recent.cast_signed())?;
        Some((file.ino(), file.ctime(), file.ctime_nsec()))
    };
    let files = fs::read_dir(credentials).ok()?.map(|entry| stamp(&entry.ok()?.path()));
    [applied, store, credentials].map(stamp).into_iter().chain(files).collect()
}

fn users(mesh: &Mesh) -> impl Iterator<Item = Principal> {
    let hosts = mesh.nodes().iter().map(|node| Principal::Host { node: node.clone() });
    let builders = mesh.builders().iter().map(|node| Principal::Builder { node: node.clone() });
    hosts.chain(builders).chain(mesh.instances().map(Principal::from))
}

/// Returns `None` if the credential is missing, or if either file is invalid.
fn read_credentials(dir: &Path, user: &Principal) -> Result<Option<UserCredentials<Secret>>> {
    let path = dir.join(format!("{}.json", user.amqp_user()));
    // A cutover renames the `.move` file over the credential. In the opposite order, a rename
    // between the reads would leave the user with only its old credential.
    let staged = read(&path.with_added_extension("move"))?;
    let credential = read(&path)?;
    let document = |bytes: Vec<u8>| {
        Credential::parse(&bytes).ok().filter(|credential| credential.principal() == user)?;
        String::from_utf8(bytes).ok().map(Secret::new)
    };
    Ok(match (credential.and_then(document), staged.map(document)) {
        (None, _) | (_, Some(None)) => None,
        (Some(credential), staged) => {
            Some(UserCredentials { credential, staged: staged.flatten() })
        }
    })
}

/// Returns `None` if the file does not exist.
fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match crate::read::regular(path, MAX_DOCUMENT_BYTES) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io(path)(error)),
    }
}

#[cfg(test)]
mod tests {
    use mesh_secrets::prepare_dir;
    use serde_json::json;

    use super::*;
    use crate::project::BrokerKind;

    #[test]
    fn follows_edits_and_revocation_but_not_missing_or_partial_files() {
        let dir = tempfile::tempdir().unwrap();
        let project = Project::open(dir.path().join("mesh.toml")).unwrap();
        fs::write(project.mesh_file(), "nodes = [{ name = 'n1' }]").unwrap();
        project.create_state_dir().unwrap();
        for dir in [
            project.state_dir().join("secrets"),
            project.store_dir(BrokerKind::Nats),
            project.default_credentials_dir(),
        ] {
            prepare_dir(&dir).unwrap();
        }
        project.save_applied(&MeshFiles::read(project.mesh_file()).unwrap()).unwrap();
        let file = project.default_credentials_dir().join("host.n1.json");
        let mut cache = None;
        let mut desired = || refresh(&project, &mut cache).unwrap();
        let user = Principal::from_amqp_user("host.n1").unwrap();
        let pin = "0".repeat(64);
        for url in ["tls://host.n1:old@h", "tls://host.n1:new@h"] {
            let text = json!({ "url": url, "fingerprint": pin, "kind": "host", "node": "n1" });
            fs::write(&file, text.to_string()).unwrap();
            assert!(desired().credentials[&user].credential.expose().contains(url));
        }
        let before = desired();
        fs::write(&file, "{").unwrap();
        assert!(Arc::ptr_eq(&before, &desired()));
        fs::remove_file(&file).unwrap();
        assert!(Arc::ptr_eq(&before, &desired()));

        let mut store =
            mesh_secrets::SecretStore::open(project.store_dir(BrokerKind::Nats), "").unwrap();
        let time = mesh_core::time::Timestamp::from_millis(0);
        store.force_revoke(&"host.n1".parse().unwrap(), time).unwrap();
        assert!(desired().credentials.is_empty());
    }
}
