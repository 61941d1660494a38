//! The members of a three-server bus.

use std::future;
use std::time::Duration;

use mesh_admin::cluster::{Cluster, MemberState, MemberStatus};
use tokio::time::sleep;

use super::activation::Activation;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::event::{Event, MemberDir};
use crate::history::{OUTDATED_HINT, outdated};
use crate::project::{BrokerKind, Project};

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
    recorded(&deployment.project)?.map(Some).ok_or_else(|| {
        let hint = "run `mesh up` on this machine first, or restore the directory from a backup";
        Error::new(ErrorKind::Storage, "is not the bus directory of a cluster", hint).at(dir.path())
    })
}

/// Returns the cluster that the bus directory records, without reading the mesh files.
pub(crate) fn recorded(project: &Project) -> Result<Option<Cluster>> {
    let credential = project.controller_credential(BrokerKind::Nats);
    Ok(Cluster::open(&project.bus_dir())?.map(|cluster| cluster.with_credential(credential)))
}

/// Sends the members their files, and waits for up to `timeout` until they have loaded them.
pub(crate) async fn sync(cluster: &Cluster, timeout: Duration) -> Result<Activation> {
    let mut members = cluster.sync(timeout).await;
    refuse_if_outdated(&members)?;
    members.retain(|member| !member.is_confirmed());
    Ok(if members.is_empty() { Activation::Live } else { Activation::Unconfirmed(members) })
}

/// Fails unless two members answer, and none has been changed from another directory.
pub(crate) async fn confirm_current(cluster: &Cluster) -> Result<()> {
    let mut members = cluster.status().await;
    refuse_if_outdated(&members)?;
    members.retain(|member| member.state == MemberState::Unreachable);
    Activation::Unconfirmed(members).require_quorum().map(drop)
}

/// Gives the next change of the bus directory an ID, if that directory is a cluster's.
pub(crate) fn record_change(project: &Project) -> Result<()> {
    // `apply` recreates a lost list of members.
    let Ok(Some(cluster)) = recorded(project) else { return Ok(()) };
    Ok(cluster.record_change()?)
}

fn refuse_if_outdated(members: &[MemberStatus]) -> Result<()> {
    refuse_if_superseded(members)?;
    match members.iter().find(|member| member.state == MemberState::Diverged) {
        Some(it) => Err(outdated(format!("member {} has a change that this one lacks", it.name))),
        None => Ok(()),
    }
}

/// A running controller stops only for this. If it also stopped for being outdated, a command in a
/// colleague's copy would stop `mesh up` and its modules.
fn refuse_if_superseded(members: &[MemberStatus]) -> Result<()> {
    match members.iter().find(|member| member.state == MemberState::Superseded) {
        Some(member) => {
            let message = format!("this controller has been superseded: {member}");
            Err(Error::refused(message, OUTDATED_HINT))
        }
        None => Ok(()),
    }
}

/// Checks, before `apply` changes anything, that the members will accept the `new` files.
pub(crate) async fn check_members(new: &Deployment) -> Result<()> {
    // `apply` recreates a lost list of members.
    let Ok(Some(cluster)) = recorded(&new.project) else { return Ok(()) };
    if cluster.members() == new.bus().servers {
        return Ok(());
    }
    let statuses = cluster.status().await;
    refuse_if_outdated(&statuses)?;
    for (member, status) in cluster.members().iter().zip(statuses) {
        // It would stay in the cluster, but no revocation would reach it.
        if status.state != MemberState::Unreachable && !new.bus().servers.contains(member) {
            let message = format!("member {} is still running at {}", member.name, member.admin);
            return Err(Error::refused(
                message,
                "stop it permanently, then run this command again",
            ));
        }
    }
    Ok(())
}

/// Returns the directories of the members, for the operator to copy.
pub(crate) fn member_dirs(cluster: &Cluster) -> Vec<MemberDir> {
    let dirs = cluster.members().iter().map(|member| MemberDir {
        name: member.name.clone(),
        host: member.route.host.to_string(),
        dir: cluster.member_dir(member).path().to_owned(),
    });
    dirs.collect()
}

/// Waits until `needed` members run with the current configuration. If they do not at once, tells
/// the operator how to start them.
pub(crate) async fn wait_for_members(
    project: &Project,
    cluster: &Cluster,
    needed: usize,
) -> Result<()> {
    let mut instructions = Some(Event::WaitingForMembers { needed, members: member_dirs(cluster) });
    let mut members = Vec::new();
    loop {
        sync_and_log(cluster, &mut members).await?;
        if members.iter().filter(|member| member.is_confirmed()).count() >= needed {
            return Ok(());
        }
        if let Some(event) = instructions.take() {
            project.emit(event);
        }
        sleep(SYNC_INTERVAL).await;
    }
}

/// Waits until two members accept this controller. One of them would know of a later one.
pub(crate) async fn wait_for_acceptance(cluster: &Cluster) -> Result<()> {
    let mut members = Vec::new();
    loop {
        sync_and_log(cluster, &mut members).await?;
        if members.iter().filter(|member| member.state != MemberState::Unreachable).count() >= 2 {
            return Ok(());
        }
        sleep(SYNC_INTERVAL).await;
    }
}

/// Synchronises the members once, and logs those that differ from the `previous` result.
async fn sync_and_log(cluster: &Cluster, previous: &mut Vec<MemberStatus>) -> Result<()> {
    let members = cluster.sync(SYNC_TIMEOUT).await;
    refuse_if_superseded(&members)?;
    for (index, member) in members.iter().enumerate() {
        match previous.get(index) {
            Some(old) if (old.state, &old.warning) == (member.state, &member.warning) => {}
            _ if member.is_confirmed() && member.warning.is_none() => tracing::info!("{member}"),
            _ => tracing::warn!("{member}"),
        }
    }
    *previous = members;
    Ok(())
}

/// Keeps the members up to date, including one that was down during a change. Returns only when
/// this controller has been superseded.
pub(crate) async fn keep_synchronised(project: &Project, cluster: Option<Cluster>) -> Error {
    let Some(mut cluster) = cluster else { return future::pending().await };
    let mut members = Vec::new();
    loop {
        // `apply` may have moved a member.
        cluster = recorded(project).ok().flatten().unwrap_or(cluster);
        if let Err(error) = sync_and_log(&cluster, &mut members).await {
            return error;
        }
        sleep(SYNC_INTERVAL).await;
    }
}

/// Returns when this controller has been superseded, which never happens on a single server.
pub(crate) async fn until_superseded(project: &Project) -> Error {
    loop {
        sleep(SYNC_INTERVAL * 2).await;
        if let Ok(Some(cluster)) = recorded(project)
            && let Err(error) = refuse_if_superseded(&cluster.status().await)
        {
            return error;
        }
    }
}
