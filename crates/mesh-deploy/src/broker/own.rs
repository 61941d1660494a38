//! The NATS server or cluster that the mesh runs.

use std::collections::BTreeSet;

use mesh_admin::cluster::{Cluster, MemberState};
use mesh_admin::digest::Digest;
use mesh_admin::dir::{BusDir, Outcome, ReloadStatus};
use mesh_admin::monitor::Disk;
use mesh_admin::secrets::{Overwrite, SecretStore, read_credential};
use mesh_admin::supervisor::StartError;
use mesh_core::name::UserName;
use mesh_transport_nats::{Endpoint, NatsProbe};
use tokio::task::spawn_blocking;

use super::activation::Activation;
use super::cluster;
use super::config::Config;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::project::{BrokerKind, Project};
use crate::{issued, tls};

/// Creates the certificate if there is none, and checks that a configuration can be written.
pub(crate) fn prepare(deployment: &Deployment, store: &SecretStore) -> Result<()> {
    let dir = deployment.project.bus_dir();
    let certificate = &deployment.bus().tls;
    tls::generate(&dir, certificate, Overwrite::Never)?;

    // Until the bus has been used, its credentials simply follow the certificate.
    let controller = read_credential(&deployment.project.controller_credential(BrokerKind::Nats));
    if let Ok(controller) = controller
        && deployment.has_streams()
        && !issued::overlap(controller.trust(), &tls::pins(&dir, certificate)?.into())
    {
        return Err(tls::not_pinned().at(dir.path()));
    }
    let users = store.users().filter(|user| store.node(user).is_some());
    Ok(dir.check_writable(&users.cloned().collect())?)
}

/// Writes the configuration, and returns its digest.
pub(crate) fn write(
    deployment: &Deployment,
    config: &Config,
    store: &SecretStore,
    changed: &[UserName],
) -> Result<Digest> {
    let dir = deployment.project.bus_dir();
    let text = config.nats_server()?;
    if dir.read().ok().flatten().as_deref() != Some(text.as_bytes()) {
        cluster::record_change(&deployment.project)?;
    }
    dir.write(&text)?;
    // A supervisor starts with the fallback if the new file is invalid. It must have no old secret.
    dir.remove_from_fallback(&store.inactive().chain(changed).cloned().collect())?;
    if let Some(cluster) = Cluster::create(deployment.bus(), &dir)? {
        cluster.set_topology(deployment.files.composition().topology())?;
    }
    Ok(Digest::compute(text))
}

/// Like [`wait_for_reload`], but a cluster that has never been started counts as not running.
pub(crate) async fn wait_for_start_or_reload(
    deployment: &Deployment,
    file: Digest,
) -> Result<Activation> {
    let activation = wait_for_reload(&deployment.project, Some(file)).await?;
    let unreachable =
        activation.unconfirmed().iter().filter(|it| it.state == MemberState::Unreachable);
    let is_unstarted = unreachable.count() == 3 && !deployment.has_streams();
    Ok(if is_unstarted { Activation::NoServer } else { activation })
}

/// Removes users from the configuration, and waits until the server has closed their connections.
/// It needs neither the mesh files nor the secret store, so damage to those cannot block it.
pub(crate) async fn remove_users(
    project: &Project,
    users: &BTreeSet<UserName>,
) -> Result<Activation> {
    let dir = project.bus_dir();
    if !dir.path().is_dir() {
        let hint = "restore it; servers may still be running";
        return Err(Error::new(ErrorKind::Storage, "no such directory", hint).at(dir.path()));
    }
    cluster::record_change(project)?;
    let removal = dir.remove_users(users)?;
    if removal.reverted {
        project.note("the server had not loaded the composed file, so it was reverted");
    }
    wait_for_reload(project, removal.file).await
}

/// Waits until the server has loaded the composed `file`, which is `None` if there is none. On a
/// cluster, the caller decides how many confirmations it needs.
async fn wait_for_reload(project: &Project, file: Option<Digest>) -> Result<Activation> {
    let dir = project.bus_dir();
    let timeout = project.timeout;
    if let Some(cluster) = cluster::recorded(project)? {
        return cluster::sync(&cluster, timeout).await;
    }
    let Some(file) = file else { return Ok(Activation::NoServer) };

    let mut kind = ErrorKind::Unavailable;
    let mut hint = "check `mesh status`, then run the command again to resume".to_owned();
    let reason = match spawn_blocking(move || dir.wait(file, timeout)).await?? {
        ReloadStatus::Unsupervised => return Ok(Activation::NoServer),
        ReloadStatus::Reported(report) if report.outcome == Outcome::Live => {
            return Ok(Activation::Live);
        }
        ReloadStatus::Reported(report) => {
            if report.outcome == Outcome::NeedsRestart {
                kind = ErrorKind::NeedsRestart;
            }
            format!("{}: {}", report.outcome, report.error.unwrap_or_default())
        }
        ReloadStatus::Replaced => "another process overwrote the file".to_owned(),
        ReloadStatus::TimedOut => format!("the supervisor reported no reload within {timeout:?}"),
        ReloadStatus::Orphaned(pid) => {
            let server =
                pid.map_or_else(|| "the server".to_owned(), |pid| format!("process {pid}"));
            hint = format!("stop {server}, then start `mesh up` or `mesh bus run` again");
            "the supervisor was killed, and its server keeps the old configuration".to_owned()
        }
    };
    Err(Error::new(kind, format!("the new configuration is not live: {reason}"), hint))
}

/// Returns whether changes go to a running bus. A cluster's members may always be running.
pub(crate) fn is_running(deployment: &Deployment) -> Result<bool> {
    if !deployment.bus().servers.is_empty() {
        return Ok(deployment.has_streams());
    }
    let dir = deployment.project.bus_dir();
    if dir.is_supervised()? { Ok(true) } else { check_stopped(&dir).map(|()| false) }
}

/// Fails if the single server is running, but in another copy of the state directory.
pub(crate) async fn confirm_current(project: &Project) -> Result<()> {
    let dir = project.bus_dir();
    // Without a report, the operator may run the server from `mesh bus export`.
    let may_be_exported = !dir.report_file().exists() && !project.is_restored();
    if dir.is_supervised()? || dir.has_server()? || may_be_exported {
        return Ok(());
    }
    let credential = read_credential(&project.controller_credential(BrokerKind::Nats))?;
    let Ok(endpoint) = Endpoint::from_credential(&credential) else { return Ok(()) };
    // The greeting succeeds only with the mesh's certificate.
    if NatsProbe::greet(&endpoint).await.is_err() || dir.is_supervised()? {
        return Ok(());
    }
    let message = "the bus runs from another copy of .mesh, so changes here would not reach it";
    Err(Error::refused(message, "run this command in the directory of `mesh up`"))
}

/// Returns whether the single server has events on its disk, which is known while it is stopped.
pub(crate) fn has_stored_events(deployment: &Deployment) -> bool {
    let store = deployment.project.bus_dir().path().join(deployment.bus().store_dir.as_str());
    let mut accounts = std::fs::read_dir(store.join("jetstream")).into_iter().flatten().flatten();
    accounts.any(|account| {
        let files = std::fs::read_dir(account.path().join("streams/EVENTS/msgs"));
        let mut blocks = files.into_iter().flatten().flatten().map(|file| file.path());
        blocks.any(|path| {
            let is_block = path.extension().is_some_and(|extension| extension == "blk");
            is_block && path.metadata().is_ok_and(|file| file.len() > 0)
        })
    })
}

/// Fails if a supervisor, or a server that outlived its supervisor, runs in the directory.
pub(crate) fn check_stopped(dir: &BusDir) -> Result<()> {
    if dir.is_supervised()? {
        return Err(StartError::Supervised(dir.path().to_owned()).into());
    }
    if dir.has_server()? {
        let pid = dir.report().ok().flatten().and_then(|report| report.pid);
        return Err(StartError::Orphaned(pid).into());
    }
    Ok(())
}

/// Returns a warning if the disk has no room for a full EVENTS. The server does not check this.
pub(crate) fn check_disk(deployment: &Deployment) -> Option<String> {
    let store = deployment.project.bus_dir().path().join(deployment.bus().store_dir.as_str());
    let store = std::path::absolute(store).ok()?;
    // The directory is missing before the first start.
    let disk = store.ancestors().find_map(Disk::of)?;
    let room = disk.free.saturating_add(stored_bytes(&store));
    let limit = deployment.bus().events.max_bytes;
    (room < limit).then(|| {
        format!(
            "the disk of {} has room for {} MiB of events, but the limit is {} MiB; free some \
             space, or lower `max_bytes` in `[bus.events]`",
            store.display(),
            room >> 20,
            limit >> 20
        )
    })
}

fn stored_bytes(dir: &std::path::Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { stored_bytes(&entry.path()) } else { metadata.len() })
    });
    sizes.sum()
}
