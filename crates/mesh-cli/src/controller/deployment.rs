//! The controller's view of a mesh's state directory.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use async_trait::async_trait;
use mesh_control::controller::{Deployment, Desired, Link, PortError, Routing};
use mesh_control::messages::UserCredentials;
use mesh_core::credential::{Credential, MAX_DOCUMENT_BYTES, Secret};
use mesh_core::identity::Principal;
use mesh_core::manifest::Mesh;
use mesh_core::name::TokenId;
use mesh_cutover::Phase;
use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::node::accounts::remove_token;
use crate::perm::files::LoadedMesh;
use crate::project::Project;
use crate::service::connect_when_available;
use crate::shell::{Failure, input};

/// The coarsest resolution of file times. A file this recent can change again without a new time.
const TIME_RESOLUTION: Duration = Duration::from_secs(2);

/// Reads the desired state from the files that `mesh up`, `mesh apply` and `mesh cutover` write.
#[derive(Debug)]
pub(crate) struct ProjectDeployment {
    project: Project,
    cache: Arc<Mutex<Option<Snapshot>>>,
}

#[derive(Debug)]
struct Snapshot {
    desired: Arc<Desired>,
    applied: Arc<LoadedMesh>,
    /// The files' metadata before they were read, or `None` if it was too recent to rely on.
    stamps: Option<Vec<Stamp>>,
}

/// The inode of a file, and the time of its last change in seconds and nanoseconds.
type Stamp = (u64, i64, i64);

impl ProjectDeployment {
    pub(crate) fn new(project: Project) -> Self {
        Self { project, cache: Arc::default() }
    }
}

#[async_trait]
impl Deployment for ProjectDeployment {
    async fn desired(&self) -> Result<Arc<Desired>, PortError> {
        let (project, cache) = (self.project.clone(), Arc::clone(&self.cache));
        let read =
            move || refresh(&project, &mut cache.lock().unwrap_or_else(PoisonError::into_inner));
        spawn_blocking(read).await?.map_err(|failure| port_error(&failure))
    }

    async fn remove_token(&self, token: &TokenId) -> Result<(), PortError> {
        let (project, token) = (self.project.clone(), token.clone());
        spawn_blocking(move || remove_token(&project, &token))
            .await?
            .map_err(|failure| port_error(&failure))
    }
}

/// Connects to RabbitMQ as the controller, unless the mesh has left it or has never used it.
pub(crate) async fn connect_source(project: &Project) -> Result<Option<Link>, Failure> {
    if matches!(progress(project)?, (Phase::Finishing, _) | (_, false)) {
        return Ok(None);
    }
    let connection = connect_when_available(&project.substrate_credential()).await?;
    Ok(Some(Link { streams: connection.clone(), requests: connection }))
}

fn port_error(failure: &Failure) -> PortError {
    let text = anstream::adapter::strip_str(&failure.to_string()).to_string();
    text.trim_start_matches("error: ").trim_end().replace('\n', "; ").into()
}

/// Returns the cutover's phase, and whether the mesh is on RabbitMQ.
fn progress(project: &Project) -> Result<(Phase, bool), Failure> {
    let phase = project.cutover_phase()?;
    Ok((phase, phase != Phase::Finished && read(&project.rabbitmq_settings_file())?.is_some()))
}

/// Reads the files again if their metadata has changed. After an error, the cache is unchanged.
fn refresh(project: &Project, cache: &mut Option<Snapshot>) -> Result<Arc<Desired>, Failure> {
    let (phase, is_rabbitmq) = progress(project)?;
    let (routing, frozen) = match (phase, is_rabbitmq) {
        (Phase::Finishing, _) | (_, false) => (Routing::Target, phase.is_active()),
        (Phase::Switched, _) => (Routing::Switched, true),
        _ => (Routing::Source, phase.is_active()),
    };
    let (store, dir) = match is_rabbitmq {
        true => (project.rabbitmq_store_dir(), project.rabbitmq_credentials_dir()),
        false => (project.store_dir(), project.credentials_dir()),
    };
    let is_same_phase = |old: &Desired| (old.routing, old.frozen) == (routing, frozen);
    let stamps = stamps(&project.applied_file(), &store, &dir);
    if let Some(old) = cache.as_ref().filter(|old| stamps.is_some() && old.stamps == stamps)
        && is_same_phase(&old.desired)
    {
        return Ok(Arc::clone(&old.desired));
    }

    // Commands write credentials before the applied files, so this order finds those of new users.
    let files = project.applied()?;
    let files = files.ok_or_else(|| Failure::new("no applied mesh files", "run `mesh up`"))?;
    let unchanged = cache.as_ref().filter(|old| old.applied.files.has_same_text(&files));
    let applied = match unchanged {
        Some(old) => Arc::clone(&old.applied),
        // The module of an invalid manifest would be missing, and its nodes would stop it.
        None => Arc::new(LoadedMesh::new(files)?.require_valid()?),
    };
    let (mesh, mut credentials) = (applied.mesh.mesh(), BTreeMap::new());
    for user in users(mesh) {
        if !is_revoked(&store, &user, is_rabbitmq)? {
            let previous = || cache.as_ref()?.desired.credentials.get(&user).cloned();
            let current = read_credentials(&dir, &user)?.or_else(previous);
            credentials.extend(current.map(|current| (user, current)));
        }
    }
    let desired = match unchanged.map(|old| &old.desired) {
        Some(old) if is_same_phase(old) && old.credentials == credentials => Arc::clone(old),
        _ => Arc::new(Desired { mesh: mesh.clone(), credentials, routing, frozen }),
    };
    *cache = Some(Snapshot { desired: Arc::clone(&desired), applied, stamps });
    Ok(desired)
}

/// Returns the metadata of the inputs, or `None` if some is unreadable or recent. The store's
/// records are only ever replaced by renaming, which changes the time of its directory.
fn stamps(applied: &Path, store: &Path, credentials: &Path) -> Option<Vec<Stamp>> {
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

/// Reads the user's record without the store's lock, which a command can hold for a long time.
fn is_revoked(store: &Path, user: &Principal, is_rabbitmq: bool) -> Result<bool, Failure> {
    let (kind, name) = user.inbox_tokens();
    let login = if is_rabbitmq { user.amqp_user() } else { format!("{kind}.{name}") };
    let record = read(&store.join(format!("{login}.json")))?.unwrap_or_default();
    Ok(serde_json::from_slice::<Value>(&record).is_ok_and(|record| record["state"] == "revoked"))
}

/// Returns `None` if the credential is missing, or if either file is invalid.
fn read_credentials(
    dir: &Path,
    user: &Principal,
) -> Result<Option<UserCredentials<Secret>>, Failure> {
    let path = dir.join(format!("{}.json", user.amqp_user()));
    // A cutover renames the `.move` file over the credential. In the opposite order, a rename
    // between the reads would leave the user with only its old credential.
    let (staged, credential) = (read(&path.with_added_extension("move"))?, read(&path)?);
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
fn read(path: &Path) -> Result<Option<Vec<u8>>, Failure> {
    match input::read_regular(path, MAX_DOCUMENT_BYTES) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(input::read_error(&input::display_name(path), &error)),
    }
}

#[cfg(test)]
mod tests {
    use mesh_bus::secrets::prepare_dir;
    use serde_json::json;

    use super::*;
    use crate::mesh_files::MeshFiles;

    #[test]
    fn follows_edits_and_revocation_but_not_missing_or_partial_files() {
        let dir = tempfile::tempdir().unwrap();
        let project = Project { mesh_file: dir.path().join("mesh.toml") };
        fs::write(&project.mesh_file, "nodes = [{ name = 'n1' }]").unwrap();
        for dir in [project.state_dir(), project.store_dir(), project.credentials_dir()] {
            prepare_dir(&dir).unwrap();
        }
        project.save_applied(&MeshFiles::read(&project.mesh_file).unwrap()).unwrap();
        let (file, mut cache) = (project.credentials_dir().join("host.n1.json"), None);
        let mut desired = || refresh(&project, &mut cache).unwrap();
        let (user, pin) = (Principal::from_amqp_user("host.n1").unwrap(), "0".repeat(64));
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

        let mut store = mesh_bus::secrets::SecretStore::open(project.store_dir(), "").unwrap();
        let time = mesh_core::time::Timestamp::from_millis(0);
        store.force_revoke(&"host.n1".parse().unwrap(), time).unwrap();
        assert!(desired().credentials.is_empty());
    }
}
