//! Makes a backup, or an outdated state directory, the current state.
//!
//! The streams and the modules' data never move. Only the files around them are exchanged:
//!
//! 1. Copy the backup to `restoring` in the state directory. A failure has changed nothing.
//! 2. Move the files that it replaces to a new directory in `replaced`.
//! 3. Move its files into place, and mark the state as [restored](crate::history).
//! 4. Remove `restoring`.
//!
//! Other commands refuse a directory that has `restoring`. Repeating the restore completes it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use mesh_bus::cluster::term_file;
use mesh_bus::history::History;
use mesh_bus::secrets::{StoredVerifier, prepare_dir};
use mesh_core::manifest::Bus;
use mesh_core::name::UserName;
use serde::Serialize;

use crate::accounts::Stores;
use crate::backup::{
    EXTERNAL, copy_dir, data_paths, excluded_paths, is_same_file, restore_credentials,
    save_credentials, sync,
};
use crate::broker::amqp::Amqp;
use crate::broker::own;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::files::{MeshFiles, Sources};
use crate::project::{BrokerKind, Project, check_format, lock_process, now, remove};
use crate::{target, tls};

pub(crate) const REPLACED: &str = "replaced";
const STAGING: &str = "restoring";

/// What stays in place besides the data, if it exists.
const KEPT: [&str; 7] = [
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
    /// Fails if `dir` is not a backup or has a newer format, if the mesh is running in this
    /// directory, or if a file cannot be copied.
    pub async fn restore_backup(&self, dir: &Path) -> Result<Restored> {
        let backup = read_backup(dir)?;
        self.create_state_dir()?;
        let _locks = self.lock_processes()?;
        let stores = Stores::lock(self, "mesh controller restore").await?;

        let before = self.applied_deployment().ok();
        let latest = latest_secrets(before.as_ref(), &stores).await;
        let certificate = || tls::fingerprint(&self.bus_dir().certificate_file());
        let old_certificate = certificate();
        let was_on_nats = before.iter().any(|it| it.active_broker() == Ok(BrokerKind::Nats));

        let mut replaced = None;
        if is_same_file(dir, &self.state_dir()) {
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
        let mut warnings = Vec::new();
        if let Some(events) = target::stranded_events(&after).await {
            warnings.push(format!("{}; {}", events.message, events.hint));
        } else if was_on_nats && after.active_broker()? == BrokerKind::Amqp {
            warnings.push(format!("the mesh had moved to NATS; {}", target::STRANDED_HINT));
        }
        if old_certificate.zip(certificate()).is_some_and(|(old, new)| old != new) {
            let warning = "the bus returns to its old certificate; replace every copy of the \
                credentials, and enrol the other nodes again";
            warnings.push(warning.to_owned());
        }
        let reactivated = reactivated(&after, latest).await?;
        Ok(Restored { reactivated, replaced, needs_apply: after.has_external_broker(), warnings })
    }

    pub(crate) fn refuse_during_restore(&self) -> Result<()> {
        if !self.state_dir().join(STAGING).exists() {
            return Ok(());
        }
        let hint = "repeat `mesh controller restore` with the same backup";
        Err(Error::new(ErrorKind::Storage, "a restore is unfinished", hint).at(self.state_dir()))
    }

    /// Fails if a process uses the state directory.
    fn lock_processes(&self) -> Result<Vec<File>> {
        let processes = [
            (self.state_dir(), "`mesh up`"),
            (self.controller_dir(), "a controller"),
            (self.host_dir(), "a host"),
        ];
        let existing = processes.iter().filter(|(dir, _)| dir.exists());
        let locks: Result<_> = existing.map(|(dir, process)| lock_process(dir, process)).collect();
        let hint = "stop it, then run this command again".to_owned();
        let locks = locks.map_err(|error| Error { hint, ..error })?;
        own::check_stopped(&self.bus_dir()).map(|()| locks)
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
        remove(&staging)?;
        fs::rename(&partial, &staging).map_err(Error::io(&staging))?;
        sync(&state)?;

        let mut kept = data_paths(&state, bus);
        kept.extend(before.iter().flat_map(|before| data_paths(&state, before.bus())));
        kept.extend(KEPT.map(|path| state.join(path)));
        kept.extend([staging.clone(), backup.to_owned()]);
        let kept = Vec::from_iter(kept.iter().filter_map(|path| path.canonicalize().ok()));

        let had_state = self.applied_file().exists();
        let replaced = state.join(REPLACED).join(now().as_millis().to_string());
        prepare_dir(&state.join(REPLACED))?;
        move_out(&state, &replaced, &kept)?;
        before.map_or(Ok(()), |before| save_credentials(before, &replaced))?;
        move_in(&staging, &state)?;
        Ok(had_state.then_some(replaced))
    }
}

/// Returns the applied files of a backup.
fn read_backup(dir: &Path) -> Result<MeshFiles> {
    check_format(dir)?;
    let json = fs::read(dir.join("applied.json")).ok().filter(|_| dir.join("secrets").is_dir());
    let sources = json.and_then(|json| serde_json::from_slice::<Sources>(&json).ok());
    let hint = "pass a directory that `mesh controller backup` has created";
    sources.ok_or_else(|| Error::invalid("not a backup", hint).at(dir))?.parse()
}

/// Moves the entries of `from` to the new directory `to`, except for the canonical paths in `kept`.
fn move_out(from: &Path, to: &Path, kept: &[PathBuf]) -> Result<()> {
    prepare_dir(to)?;
    for (entry, destination) in entries(from, to)? {
        let path = entry.canonicalize().unwrap_or_else(|_| entry.clone());
        if kept.contains(&path) || to.starts_with(&entry) {
            continue;
        }
        if entry.is_dir() {
            move_out(&entry, &destination, kept)?;
            // This fails if something was kept.
            let _ = fs::remove_dir(&entry);
        } else {
            fs::rename(&entry, destination).map_err(Error::io(&entry))?;
        }
    }
    sync(to)
}

/// Moves the entries of `from` that `to` lacks.
fn move_in(from: &Path, to: &Path) -> Result<()> {
    for (entry, destination) in entries(from, to)? {
        if !destination.exists() {
            fs::rename(&entry, &destination).map_err(Error::io(&destination))?;
        } else if entry.is_dir() {
            move_in(&entry, &destination)?;
        }
    }
    sync(to)
}

/// Returns each path in `from`, and the one of the same name in `to`.
fn entries(from: &Path, to: &Path) -> Result<Vec<(PathBuf, PathBuf)>> {
    let entries = fs::read_dir(from).map_err(Error::io(from))?;
    let pairs = entries.map(|entry| entry.map(|it| (it.path(), to.join(it.file_name()))));
    pairs.collect::<Result<_, _>>().map_err(Error::io(from))
}

/// Returns the NATS secrets of a surviving directory, if they are known to be the bus's.
async fn latest_secrets(before: Option<&Deployment>, stores: &Stores) -> Option<Secrets> {
    let before = before.filter(|it| !it.project.is_restored() && !it.uses_jwts())?;
    // A backup that was put in place by hand has no floors.
    before.project.floors_file().exists().then_some(())?;
    before.confirm_current(BrokerKind::Nats).await.ok()?;
    let store = &stores.nats;
    let secret = |user: &UserName| Some((user.clone(), store.active(user.as_str())?.clone()));
    Some(store.users().filter_map(secret).collect())
}

/// Returns the restored users whose secrets the broker does not accept at present.
async fn reactivated(after: &Deployment, latest: Option<Secrets>) -> Result<Option<Vec<String>>> {
    let broker = after.active_broker()?;
    let mut stores = Stores::lock(&after.project, "mesh controller restore").await?;
    let store = stores.get(broker)?;
    let mut accounts = after.accounts(broker);
    accounts.retain(|it| store.active(it.login.as_str()).is_some());
    if broker == BrokerKind::Amqp {
        let export = async { Amqp::new(after)?.export().await };
        let Ok(export) = export.await else { return Ok(None) };
        accounts.retain(|it| !export.admits(it.login.as_str(), store));
    } else {
        let Some(latest) = latest else { return Ok(None) };
        accounts.retain(|it| latest.get(&it.login) != store.active(it.login.as_str()));
    }
    Ok(Some(accounts.into_iter().map(|account| account.name).collect()))
}
