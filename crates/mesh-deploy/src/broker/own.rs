//! The NATS server or cluster that the mesh runs.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_admin::cluster::{Cluster, MemberState};
use mesh_admin::digest::Digest;
use mesh_admin::dir::{BusDir, Outcome, ReloadStatus};
use mesh_admin::monitor::Disk;
use mesh_admin::secrets::{Overwrite, SecretStore, read_credential};
use mesh_admin::supervisor::StartError;
use mesh_core::credential::{Fingerprint, ServerAddress};
use mesh_core::name::UserName;
use mesh_core::port;
use mesh_manifest::Bus;
use mesh_transport_nats::{Endpoint, NatsProbe, Tls, Trust};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::activation::Activation;
use super::cluster;
use super::config::Config;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::project::{BrokerKind, Project, WRONG_DIRECTORY};
use crate::{issued, tls};

/// An address that is silent for this long has no server. It may be one that drops packets until
/// this directory's server has started.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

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
    if cluster::recorded(project)?.is_none() {
        check_no_other_server(project).await?;
    }
    wait_for_reload(project, removal.file).await
}

/// Fails if a server that does not run here answers at the mesh's address, because it may still admit
/// users who have been removed here.
async fn check_no_other_server(project: &Project) -> Result<()> {
    let controller = read_credential(&project.controller_credential(BrokerKind::Nats)).ok();
    let issued = controller.and_then(|it| it.url().server().map(ServerAddress::from));
    let applied = project.applied().ok().flatten();
    let addresses = applied.iter().flat_map(|files| addresses(&files.file().bus)).chain(issued);
    let Some(server) = find_unsupervised(project, addresses.collect()).await?.pop() else {
        return Ok(());
    };
    let message = format!("the revocation is recorded here, but is not confirmed: {server}");
    let hint = "repeat this command in the directory of `mesh up`; the server of a federation \
        needs a new `mesh bus export` and a reload, which mesh cannot confirm";
    Err(Error::unavailable(message, hint))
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

/// Returns whether the operator may run the server from `mesh bus export`. Only a mesh without nodes
/// allows that, because it has just the accounts of realms, and needs no streams.
pub(crate) fn may_be_exported(deployment: &Deployment) -> bool {
    deployment.files.file().nodes.is_empty()
}

/// Fails if a server answers at the mesh's address, but runs from another state directory.
pub(crate) async fn refuse_other_server(deployment: &Deployment) -> Result<()> {
    let project = &deployment.project;
    // Once a cluster has had this state, its members show its history instead.
    let is_cluster = !deployment.bus().servers.is_empty();
    if is_cluster && (deployment.has_streams() || project.is_restored()) {
        return Ok(());
    }
    let may_run_elsewhere = is_cluster || may_be_exported(deployment);

    let servers = find_unsupervised(project, addresses(deployment.bus())).await?;
    let Some(server) = servers.iter().find(|it| !(it.is_pinned && may_run_elsewhere)) else {
        return Ok(());
    };
    let hint =
        format!("{WRONG_DIRECTORY}; for a separate mesh, change the addresses under `[bus]`");
    Err(Error::refused(format!("{server}, so changes here would not reach it"), hint))
}

/// A server that answers although none runs in this state directory.
struct Unsupervised {
    address: ServerAddress,
    /// Whether this directory's credentials accept its certificate.
    is_pinned: bool,
}

impl fmt::Display for Unsupervised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner = if self.is_pinned { "" } else { "belongs to another mesh, or " };
        write!(f, "the server at {} {owner}runs from another copy of .mesh", self.address)
    }
}

/// Returns the addresses at which the servers of `bus` would answer, here or on their own machines.
fn addresses(bus: &Bus) -> Vec<ServerAddress> {
    if !bus.servers.is_empty() {
        return bus.servers.iter().map(|member| member.client.clone()).collect();
    }
    let advertised =
        bus.advertise.clone().map(|host| ServerAddress { host, port: bus.listen.port() });
    advertised.into_iter().chain(local_address(bus.listen)).collect()
}

/// Returns the address at which this machine reaches a server that listens on `listen`.
pub(crate) fn local_address(mut listen: SocketAddr) -> Option<ServerAddress> {
    match listen {
        _ if !listen.ip().is_unspecified() => {}
        SocketAddr::V4(_) => listen.set_ip(Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => listen.set_ip(Ipv6Addr::LOCALHOST.into()),
    }
    listen.to_string().parse().ok()
}

/// Greets each address, unless a server runs in this state directory.
async fn find_unsupervised(
    project: &Project,
    addresses: Vec<ServerAddress>,
) -> Result<Vec<Unsupervised>> {
    let dir = project.bus_dir();
    if dir.is_supervised()? || dir.has_server()? {
        return Ok(Vec::new());
    }
    // A directory without credentials pins nothing, which a fingerprint of zeros expresses.
    let trust = match read_credential(&project.controller_credential(BrokerKind::Nats)) {
        Ok(controller) => controller.trust().into(),
        Err(_) => Trust::Pinned(Fingerprint::from_bytes([0; 32]).into()),
    };
    let tls = &Tls::new(trust);
    let greet = |address: ServerAddress| async move {
        let endpoint = format!("tls://{address}").parse::<Endpoint>().ok()?.with_tls(tls.clone());
        match timeout(GREETING_TIMEOUT, NatsProbe::greet(&endpoint)).await.ok()? {
            Err(error) if error.kind() != port::ErrorKind::Denied => None,
            greeting => Some(Unsupervised { address, is_pinned: greeting.is_ok() }),
        }
    };
    let servers = join_all(addresses.into_iter().map(greet)).await;
    // This directory's own server may have started meanwhile.
    Ok(if dir.is_supervised()? { Vec::new() } else { servers.into_iter().flatten().collect() })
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
