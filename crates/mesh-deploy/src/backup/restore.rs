//! Makes a backup, or an outdated state directory, the current state.
//!
//! The streams and the modules' data never move. Only the files around them are exchanged:
//!
//! 1. Copy the backup to `restoring` in the state directory. A failure has changed nothing.
//! 2. Move the files that it replaces to a new directory in `replaced`.
//! 3. Move its files into place, and mark the state as [restored](crate::broker::history).
//! 4. Remove `restoring`.
//!
//! Other commands refuse a directory that has `restoring`. Repeating the restore completes it.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_core::credential::Fingerprint;
use mesh_core::name::UserName;
use mesh_manifest::Bus;
use mesh_secrets::atomic_write;
use mesh_secrets::{StoredVerifier, prepare_dir};
use mesh_server::cluster::term_file;
use mesh_server::history::History;
use serde::Serialize;

use super::{
    EXTERNAL, REPLACED, copy_dir, copy_file, data_paths, excluded_paths, is_same_file,
    restore_credentials, save_credentials, sync,
};
use crate::access::accounts::Stores;
use crate::broker::amqp::Export;
use crate::broker::own::server;
use crate::broker::{Action, Broker, Owner, tls};
use crate::cutover::target;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::project::files::{MeshFiles, Sources};
use crate::project::{
    AUDIT_LOG, BrokerKind, FORMAT, Project, check_format, lock_process, now, remove,
};

const STAGING: &str = "restoring";

/// What stays in place besides the data, if it exists.
const KEPT: [&str; 9] = [
    "format",
    ".gitignore",
    // The restore holds these locks.
    "lock",
    "secrets/nats/.lock",
    // Running servers may read these, and must not change before the restore is applied.
    "bus/members",
    "mesh-accounts.conf",
    "mesh-accounts.json",
    // The administrator's password does not go back with the mesh.
    "management.json",
    // Neither does the record of what has happened since.
    AUDIT_LOG,
];

/// The result of [`Project::restore_backup`].
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Restored {
    /// The users whose restored credentials had been rotated, revoked or removed. `None` if that
    /// is unknown, because the latest state is not here.
    pub reactivated: Option<Vec<String>>,
    /// The directory with the state that was replaced, which can be restored in turn.
    pub replaced: Option<PathBuf>,
    /// Whether only [`Project::apply`] makes the state live. Otherwise, [`Project::up`] does.
    pub needs_apply: bool,
    /// The other consequences, each with the next step.
    pub warnings: Vec<String>,
}

/// The hash of each active secret.
type Secrets = BTreeMap<UserName, StoredVerifier>;

impl Project {
    /// Replaces the state with a [backup](Self::backup), and keeps the events, the consumers' floors
    /// and the modules' data. If `dir` is the state directory itself, its content stays.
    ///
    /// No broker changes yet. The next change overrides whatever the brokers have, after which they
    /// refuse every other copy of the state.
    ///
    /// # Errors
    /// Fails if `dir` is not a backup or has another format, if the mesh is running in this
    /// directory, or if a file cannot be copied.
    pub async fn restore_backup(&self, dir: &Path) -> Result<Restored> {
        let backup = read_backup(dir)?;
        self.create_state_dir()?;
        let _locks = self.lock_processes()?;
        let stores = Stores::lock(self, "mesh controller restore").await?;

        let before = self.applied_deployment().ok();
        let latest = latest_secrets(before.as_ref(), &stores).await;
        let old = before.as_ref().and_then(|before| Identity::of(before).ok());
        let is_in_place = is_same_file(dir, &self.state_dir());
        // Without a later state, the mesh files are the best evidence of what the nodes run.
        let deployed = match before.as_ref().filter(|_| !is_in_place) {
            Some(before) => Some(Arc::clone(&before.files)),
            None => MeshFiles::read(self.mesh_file()).ok().map(Arc::new),
        };

        let mut replaced = None;
        if is_in_place {
            self.refuse_during_restore()?;
        } else {
            replaced = self.exchange_files(dir, &backup.file().bus, before.as_ref())?;
            restore_credentials(&Deployment::new(self, backup)?, dir)?;
        }
        remove(&term_file(&self.bus_dir()))?;
        History::new(self.restored_marker()).record_new()?;
        remove(&self.state_dir().join(STAGING))?;
        drop(stores);

        let after = self.applied_deployment()?;
        let stranded = target::stranded_events(&after).await;
        let mut warnings =
            Vec::from_iter(stranded.map(|it| format!("{}; {}", it.message, it.hint)));
        if let Some(old) = old.filter(|_| warnings.is_empty()) {
            warnings = old.differences(&Identity::of(&after)?);
        }
        warnings.extend(deployed.and_then(|deployed| undone_releases(&deployed, &after.files)));
        let mut export = None;
        if let Some(amqp) = after.brokers.amqp() {
            export = amqp.override_latest_change().await?;
            if export.is_none() {
                let warning = "RabbitMQ did not answer; if it returns, repeat this command";
                warnings.push(warning.to_owned());
            }
        }
        let reactivated = reactivated(&after, latest, export).await?;
        let needs_apply = after.brokers.primary().owner() == Owner::Other;
        Ok(Restored { reactivated, replaced, needs_apply, warnings })
    }

    pub(crate) fn refuse_during_restore(&self) -> Result<()> {
        if !self.state_dir().join(STAGING).exists() {
            return Ok(());
        }
        let hint = "repeat `mesh controller restore` with the same backup";
        Err(Error::new(ErrorKind::Storage, "a restore is unfinished", hint).at(self.state_dir()))
    }

    /// Fails if a process uses the state directory.
    pub(crate) fn lock_processes(&self) -> Result<Vec<File>> {
        let processes = [
            (self.state_dir(), "`mesh up`"),
            (self.controller_dir(), "a controller"),
            (self.host_dir(), "a host"),
        ];
        let existing = processes.iter().filter(|(dir, _)| dir.exists());
        let locks: Result<_> = existing.map(|(dir, process)| lock_process(dir, process)).collect();
        let hint = "stop it, then run this command again".to_owned();
        let locks = locks.map_err(|error| Error { hint, ..error })?;
        server::check_stopped(&self.bus_dir()).map(|()| locks)
    }

    /// Takes steps 1 to 3. Returns the directory of the replaced files, if there was any state.
    fn exchange_files(
        &self,
        backup: &Path,
        bus: &Bus,
        before: Option<&Deployment>,
    ) -> Result<Option<PathBuf>> {
        let state = self.state_dir();
        let staging = state.join(STAGING);
        let partial = staging.with_added_extension("partial");
        remove(&partial)?;
        copy_dir(backup, &partial, &excluded_paths(backup, bus))?;
        remove(&state.join(EXTERNAL))?;

        // After an interruption in step 2, the rest of the old state joins its first part. After one
        // in step 3, the directory has only files of the backup.
        let outgoing = state.join(REPLACED).join("partial");
        let had_state = outgoing.exists() || (self.applied_file().exists() && !staging.exists());
        prepare_dir(&state.join(REPLACED))?;
        prepare_dir(&outgoing)?;
        FORMAT.mark_dir(&outgoing).map_err(Error::io(&outgoing))?;
        remove(&staging)?;
        fs::rename(&partial, &staging).map_err(Error::io(&staging))?;
        sync(&state)?;

        let mut kept = data_paths(&state, bus);
        kept.extend(KEPT.map(|path| state.join(path)));
        kept.extend([staging.clone(), backup.to_owned()]);
        let kept = Vec::from_iter(kept.iter().filter_map(|path| path.canonicalize().ok()));
        before.map_or(Ok(()), |before| save_credentials(before, &outgoing))?;
        move_out(&state, &outgoing, &kept)?;
        let replaced = outgoing.with_file_name(now().as_millis().to_string());
        fs::rename(&outgoing, &replaced).map_err(Error::io(&replaced))?;

        merge_audit_logs(&staging, &state)?;
        move_in(&staging, &state)?;
        Ok(had_state.then_some(replaced))
    }
}

/// The parts of a state whose return to an earlier value needs the operator's attention.
struct Identity {
    mesh_ids: Vec<Vec<u8>>,
    broker: BrokerKind,
    bus: Bus,
    certificate: Option<Fingerprint>,
}

impl Identity {
    fn of(deployment: &Deployment) -> Result<Self> {
        let project = &deployment.project;
        let mesh_id = |broker: &dyn Broker| {
            fs::read(project.store_dir(broker.protocol()).join(".mesh-id")).ok()
        };
        Ok(Self {
            mesh_ids: deployment.brokers.iter().filter_map(mesh_id).collect(),
            broker: deployment.brokers.active()?.protocol(),
            bus: deployment.bus().clone(),
            certificate: tls::fingerprint(&project.bus_dir().certificate_file()),
        })
    }

    fn differences(&self, restored: &Self) -> Vec<String> {
        // This is allowed, because someone may have run `mesh up` on a new machine first.
        if !self.mesh_ids.iter().any(|id| restored.mesh_ids.contains(id)) {
            let step = "if that is a mistake, restore the previous state";
            return vec![format!(
                "the backup is of another mesh than the one that was here; {step}"
            )];
        }
        if (self.broker, restored.broker) == (BrokerKind::Nats, BrokerKind::Amqp) {
            return vec![format!("the mesh had moved to NATS; {}", target::STRANDED_HINT)];
        }
        let mut warnings = Vec::new();
        if self.bus.store_dir != restored.bus.store_dir {
            warnings.push(format!(
                "the events are in {}, but the backup's `store_dir` is {}; run `mesh apply` before \
                 `mesh up`, or the bus starts without them",
                self.bus.store_dir.as_str(),
                restored.bus.store_dir.as_str()
            ));
        }
        if self.bus.servers != restored.bus.servers {
            let step = "restore a later backup, or events may stay behind";
            warnings.push(format!("the backup lists other servers; {step}"));
        }
        if self.certificate.zip(restored.certificate).is_some_and(|(old, new)| old != new) {
            let step = "replace every copy of the credentials, and enrol the other nodes again";
            warnings.push(format!("the bus returns to its old certificate; {step}"));
        }
        warnings
    }
}

/// Warns that hosts will replace the `deployed` releases with those of the `restored` files.
fn undone_releases(deployed: &MeshFiles, restored: &MeshFiles) -> Option<String> {
    let mut changes = Vec::new();
    for now in deployed.mesh().modules().map(|it| &it.manifest).filter(|it| it.run.is_some()) {
        let name = &now.name;
        match restored.mesh().module(name).map(|it| &it.manifest).filter(|it| it.run.is_some()) {
            None => changes.push(format!("stop {name}")),
            Some(old) if old.version != now.version => changes
                .push(format!("return {name} from version {} to {}", now.version, old.version)),
            Some(old) if old.run != now.run => {
                changes.push(format!("return {name} to its old `[run]`"));
            }
            Some(_) => {}
        }
    }
    let remedy = "to avoid that, restore a later backup; without one, run `mesh apply` before `mesh up`, \
        so that a node has the old release at most until the rollout reaches it";
    (!changes.is_empty()).then(|| format!("the hosts will {}; {remedy}", changes.join(", and ")))
}

/// Returns the applied files of a backup.
fn read_backup(dir: &Path) -> Result<MeshFiles> {
    check_format(dir)?;
    let json = fs::read(dir.join("applied.json")).ok().filter(|_| dir.join("secrets").is_dir());
    let sources = json.and_then(|json| serde_json::from_slice::<Sources>(&json).ok());
    let hint = "pass a directory that `mesh controller backup` has created";
    sources.ok_or_else(|| Error::invalid("not a backup", hint).at(dir))?.parse()
}

/// Puts the lines that only the backup's audit log has before those of the state directory's.
fn merge_audit_logs(backup: &Path, state: &Path) -> Result<()> {
    let read = |dir: &Path| fs::read(dir.join(AUDIT_LOG)).unwrap_or_default();
    let (old, current) = (read(backup), read(state));
    let lines = |log| <[u8]>::split_inclusive(log, |byte| *byte == b'\n');
    let known: HashSet<_> = lines(&current).collect();
    let merged = Vec::from_iter(lines(&old).filter(|it| !known.contains(it)).chain([&*current]));
    let path = state.join(AUDIT_LOG);
    atomic_write::write(&path, &merged.concat(), 0o600).map_err(Error::io(&path))
}

/// Moves the entries of `from` to the new directory `to`, except for the canonical paths in `kept`.
fn move_out(from: &Path, to: &Path, kept: &[PathBuf]) -> Result<()> {
    prepare_dir(to)?;
    for (entry, destination) in entries(from, to)? {
        let path = entry.canonicalize().unwrap_or_else(|_| entry.clone());
        // nats-server keeps the streams under this name, whichever `store_dir` was in use.
        if kept.contains(&path) || entry.ends_with("jetstream") {
            continue;
        }
        if entry.is_dir() {
            move_out(&entry, &destination, kept)?;
            // This fails if something was kept.
            let _ = fs::remove_dir(&entry);
        } else {
            move_file(&entry, &destination)?;
        }
    }
    sync(to)
}

/// Moves the entries of `from` that `to` lacks.
fn move_in(from: &Path, to: &Path) -> Result<()> {
    for (entry, destination) in entries(from, to)? {
        if entry.is_dir() {
            if !destination.exists() {
                prepare_dir(&destination)?;
            }
            move_in(&entry, &destination)?;
        } else if !destination.exists() {
            move_file(&entry, &destination)?;
        }
    }
    sync(to)
}

/// Renames a file, or copies it if a part of the state directory is on another disk.
fn move_file(from: &Path, to: &Path) -> Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            remove(to)?;
            if from.is_file() {
                copy_file(from, to).map_err(Error::io(from))?;
            }
            remove(from)
        }
        result => result.map_err(Error::io(from)),
    }
}

/// Returns each path in `from`, and the one of the same name in `to`.
fn entries(from: &Path, to: &Path) -> Result<Vec<(PathBuf, PathBuf)>> {
    let entries = fs::read_dir(from).map_err(Error::io(from))?;
    let pairs = entries.map(|entry| entry.map(|it| (it.path(), to.join(it.file_name()))));
    pairs.collect::<Result<_, _>>().map_err(Error::io(from))
}

/// Returns the NATS secrets of a surviving directory, if they are known to be the bus's.
async fn latest_secrets(before: Option<&Deployment>, stores: &Stores) -> Option<Secrets> {
    let Deployment { project, brokers, .. } = before?;
    // A backup that was put in place by hand has no floors.
    let nats =
        brokers.nats().filter(|_| !project.is_restored() && project.floors_file().exists())?;
    nats.confirm_current().await.ok()?;
    nats.prepare(Action::Change).await.ok()?;
    let store = &stores.nats;
    let secret = |user: &UserName| Some((user.clone(), store.active(user.as_str())?.clone()));
    Some(store.users().filter_map(secret).collect())
}

/// Returns the restored users whose secrets the broker does not accept at present.
async fn reactivated(
    after: &Deployment,
    latest: Option<Secrets>,
    export: Option<Export>,
) -> Result<Option<Vec<String>>> {
    let broker = after.brokers.active()?;
    let mut stores = Stores::lock(&after.project, "mesh controller restore").await?;
    let store = stores.get(broker.protocol())?;
    let mut accounts = broker.accounts();
    accounts.retain(|it| store.active(it.login.as_str()).is_some());
    match broker.protocol() {
        BrokerKind::Amqp => {
            let Some(export) = export else { return Ok(None) };
            accounts.retain(|it| !export.admits(it.login.as_str(), store));
        }
        BrokerKind::Nats => {
            let Some(latest) = latest else { return Ok(None) };
            accounts.retain(|it| latest.get(&it.login) != store.active(it.login.as_str()));
        }
    }
    Ok(Some(accounts.into_iter().map(|account| account.name).collect()))
}
