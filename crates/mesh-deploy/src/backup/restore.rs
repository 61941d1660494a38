//! Makes a backup, or an outdated state directory, the current state.
//!
//! The streams and the modules' data never move. Only the files around them are exchanged:
//!
//! 1. Copy the backup to `restoring` in the state directory. A failure has changed nothing.
//! 2. Move the files that it replaces to a new directory in `replaced`.
//! 3. Move its files into place.
//! 4. Keep the [later revocations and secrets](super::secrets), and mark the state as
//!    [restored](crate::broker::history).
//! 5. Remove `restoring`.
//!
//! Other commands refuse a directory that has `restoring`. Repeating the restore completes it.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::OptionFuture;
use mesh_manifest::Bus;
use mesh_secrets::{atomic_write, prepare_dir};
use mesh_server::cluster::term_file;
use mesh_server::history::History;
use serde::Serialize;

use super::secrets::{Evidence, MeshIds, Outcome, Replaced};
use super::warnings::{Identity, stored_keys, undone_keys, undone_releases};
use super::{
    EXTERNAL, REPLACED, copy_dir, copy_file, data_paths, excluded_paths, is_same_file,
    restore_credentials, save_credentials, sync,
};
use crate::access::accounts::{IssuedFile, Stores};
use crate::broker::activation::Activation;
use crate::broker::amqp::Amqp;
use crate::broker::own::server;
use crate::broker::{Action, Owner};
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
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct Restored {
    /// The users whose old credentials may come back, because nothing that has survived shows whether
    /// they were revoked or rotated after the backup.
    pub reactivated: Vec<String>,
    /// The users that have lost access since the backup, and stay locked out.
    pub revoked: Vec<String>,
    /// The users that keep a secret which is newer than the backup.
    pub rotated: Vec<String>,
    /// The new credentials of the users whose latest secret is unknown.
    pub issued: Vec<IssuedFile>,
    /// The directory with the state that was replaced, which can be restored in turn.
    pub replaced: Option<PathBuf>,
    /// Whether only [`Project::apply`] makes the state live. Otherwise, [`Project::up`] does.
    pub needs_apply: bool,
    /// The other consequences, each with the next step.
    pub warnings: Vec<String>,
}

impl Project {
    /// Replaces the state with a [backup](Self::backup), and keeps the events, the consumers' floors,
    /// the modules' data, and the later revocations and secrets. If `dir` is the state directory itself, its content stays.
    ///
    /// No broker changes yet. The next change overrides whatever the brokers have, after which they
    /// refuse every other copy of the state.
    ///
    /// # Errors
    /// Fails if `dir` is not a backup or has another format, if the mesh is running in this
    /// directory, if the backup has left RabbitMQ but the mesh has not, or if a file cannot be copied.
    pub async fn restore_backup(&self, dir: &Path) -> Result<Restored> {
        let backup = read_backup(dir)?;
        self.create_state_dir()?;
        let _locks = self.lock_processes()?;
        let stores = Stores::lock(self, "mesh controller restore").await?;

        let before = self.applied_deployment().ok();
        let mut was_current = false;
        if let Some(before) = &before {
            refuse_to_abandon_amqp(before, dir).await?;
            was_current = is_current(before).await;
        }
        let old = before.as_ref().and_then(|before| Identity::of(before).ok());
        let is_in_place = is_same_file(dir, &self.state_dir());
        // Without a later state, the mesh files are the best evidence of what the nodes run.
        let deployed = match before.as_ref().filter(|_| !is_in_place) {
            Some(before) => Some(Arc::clone(&before.files)),
            None => MeshFiles::read(self.mesh_file()).ok().map(Arc::new),
        };

        let bus = backup.file().bus.clone();
        let mut replaced = None;
        if is_in_place {
            self.refuse_during_restore()?;
        } else {
            replaced = self.exchange_files(dir, &bus, before.as_ref())?;
        }
        let after = Deployment::new(self, backup)?;
        let mut evidence = Evidence { replaced: None, was_current: false, export: None };
        let mut later_keys = None;
        if !is_in_place {
            restore_credentials(&after, dir)?;
            let previous = last_replaced(&self.state_dir());
            evidence.replaced = previous.and_then(|dir| Replaced::open(self, &dir));
            if let Some(replaced) = &evidence.replaced {
                evidence.was_current = was_current;
                later_keys = stored_keys(&replaced.project).await;
            }
        }
        // The stores have other records now.
        drop(stores);
        let mut stores = Stores::lock(self, "mesh controller restore").await?;
        let amqp = after.brokers.amqp();
        let export = OptionFuture::from(amqp.map(Amqp::observe)).await.flatten();
        let merged = Evidence { export: export.as_ref(), ..evidence }.apply(&after, &mut stores)?;

        amqp.zip(export.as_ref()).map_or(Ok(()), |(amqp, export)| amqp.override_change(export))?;
        remove(&term_file(&self.bus_dir()))?;
        History::new(self.restored_marker()).record_new()?;
        remove(&self.state_dir().join(STAGING))?;
        drop(stores);

        let stranded = target::stranded_events(&after).await;
        let mut warnings =
            Vec::from_iter(stranded.map(|it| format!("{}; {}", it.message, it.hint)));
        if let Some(old) = old.filter(|_| warnings.is_empty()) {
            warnings = old.differences(&Identity::of(&after)?);
        }
        warnings.extend(deployed.and_then(|deployed| undone_releases(&deployed, &after.files)));
        let keys = stored_keys(self).await.unwrap_or_default();
        warnings.extend(undone_keys(later_keys.as_ref(), &keys, &merged));
        if amqp.is_some() && export.is_none() {
            warnings.push("RabbitMQ did not answer; if it returns, repeat this command".to_owned());
        }
        warnings.extend(after.is_exported().then(|| Activation::EXPORT_HINT.to_owned()));
        let needs_apply = after.brokers.primary().owner() == Owner::Other;
        let mut restored = Restored { replaced, needs_apply, warnings, ..Restored::default() };
        restored.reactivated = merged.uncertain;
        for (user, (outcome, account)) in merged.changed {
            match outcome {
                Outcome::Revoked => restored.revoked.push(user),
                Outcome::Rotated => restored.rotated.push(user),
                Outcome::Issued => {
                    let is_encrypted = !account.file.exists();
                    let file = if is_encrypted { account.encrypted_file() } else { account.file };
                    restored.issued.push(IssuedFile { user, file });
                }
            }
        }
        Ok(restored)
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
        // in step 3 or 4, the directory has only files of the backup.
        let outgoing = state.join(REPLACED).join("partial");
        let has_only_backup = staging.exists() && !outgoing.exists();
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
        // Step 4 needs the last directory to be that of the real state.
        if has_only_backup {
            remove(&outgoing)?;
        } else {
            fs::rename(&outgoing, &replaced).map_err(Error::io(&replaced))?;
        }

        merge_audit_logs(&staging, &state)?;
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

/// Refuses a backup from after a cutover while RabbitMQ has the mesh's users, because no revocation
/// would reach them any more.
async fn refuse_to_abandon_amqp(before: &Deployment, backup: &Path) -> Result<()> {
    let backup = before.project.clone().with_state_dir(backup)?;
    let has_left = !backup.store_dir(BrokerKind::Amqp).exists()
        && MeshIds::of(&backup).may_match(&MeshIds::of(&before.project));
    let Some(amqp) = before.brokers.amqp().filter(|_| has_left) else { return Ok(()) };
    let controller = before.bus().controller_amqp_user();
    if amqp.observe().await.is_some_and(|export| export.has_access(&controller)) {
        let message = "the backup is from after a cutover, but RabbitMQ still has the mesh's users";
        return Err(Error::refused(message, "finish the cutover first; see `mesh cutover status`"));
    }
    Ok(())
}

/// Returns whether the brokers confirm that a surviving directory has made their latest change.
async fn is_current(before: &Deployment) -> bool {
    let Deployment { project, brokers, .. } = before;
    // A backup that was put in place by hand has no floors.
    let has_run = brokers.amqp().is_some() || project.floors_file().exists();
    let mut is_current = has_run && !project.is_restored();
    for broker in brokers.iter() {
        is_current = is_current
            && broker.confirm_current().await.is_ok()
            && broker.prepare(Action::Change).await.is_ok();
    }
    is_current
}

/// Returns the directory of the state that was replaced last.
fn last_replaced(state: &Path) -> Option<PathBuf> {
    let entries = fs::read_dir(state.join(REPLACED)).ok()?.flatten();
    let dated = entries.filter_map(|it| Some((it.file_name().to_str()?.parse::<u64>().ok()?, it)));
    dated.max_by_key(|(time, _)| *time).map(|(_, entry)| entry.path())
}
