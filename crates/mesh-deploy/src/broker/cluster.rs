//! The members of a three-server bus.

use std::convert::Infallible;
use std::future;
use std::time::Duration;

use mesh_bus::cluster::{Cluster, MemberStatus};
use tokio::time::sleep;

use super::activation::Activation;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::event::{Event, MemberDir};
use crate::project::Project;

/// The pause between two synchronisations in a long-running task.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How long such a synchronisation waits for the members' reloads.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns `None` unless the mesh file lists a cluster.
pub(crate) fn open(deployment: &Deployment) -> Result<Option<Cluster>> {
    if deployment.bus().servers.is_empty() {
        return Ok(None);
    }
    let dir = deployment.project.bus_dir();
    Cluster::open(&dir)?.map(Some).ok_or_else(|| {
        let hint = "run `mesh up` on this machine first, or restore the directory from a backup";
        Error::new(ErrorKind::Storage, "is not the bus directory of a cluster", hint).at(dir.path())
    })
}

/// Sends the members their files, and waits for up to `timeout` until they have loaded them.
pub(crate) async fn sync(cluster: &Cluster, timeout: Duration) -> Activation {
    let mut members = cluster.sync(timeout).await;
    members.retain(|member| !member.is_confirmed());
    if members.is_empty() { Activation::Live } else { Activation::Unconfirmed(members) }
}

/// Waits until `needed` members run with the current configuration. If they do not at once, tells
/// the operator how to start them.
pub(crate) async fn wait_for_members(project: &Project, cluster: &Cluster, needed: usize) {
    let dirs = cluster.members().iter().map(|member| MemberDir {
        name: member.name.clone(),
        host: member.route.host.to_string(),
        dir: cluster.member_dir(member).path().to_owned(),
    });
    let mut instructions = Some(Event::WaitingForMembers { needed, members: dirs.collect() });
    let mut members = Vec::new();
    loop {
        sync_and_log(cluster, &mut members).await;
        if members.iter().filter(|member| member.is_confirmed()).count() >= needed {
            return;
        }
        if let Some(event) = instructions.take() {
            project.emit(event);
        }
        sleep(SYNC_INTERVAL).await;
    }
}

/// Synchronises the members once, and logs those that differ from the `previous` result.
async fn sync_and_log(cluster: &Cluster, previous: &mut Vec<MemberStatus>) {
    let members = cluster.sync(SYNC_TIMEOUT).await;
    for (index, member) in members.iter().enumerate() {
        match previous.get(index) {
            Some(old) if (old.state, &old.warning) == (member.state, &member.warning) => {}
            _ if member.is_confirmed() && member.warning.is_none() => tracing::info!("{member}"),
            _ => tracing::warn!("{member}"),
        }
    }
    *previous = members;
}

/// Keeps the members up to date, including one that was down during a change.
pub(crate) async fn keep_synchronised(cluster: Option<Cluster>) -> Infallible {
    let Some(cluster) = cluster else { return future::pending().await };
    let mut members = Vec::new();
    loop {
        sync_and_log(&cluster, &mut members).await;
        sleep(SYNC_INTERVAL).await;
    }
}
