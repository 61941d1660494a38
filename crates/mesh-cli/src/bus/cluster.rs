//! The parts that commands share on a three-server bus.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;
use std::{future, io};

use mesh_bus::cluster::{Cluster, MemberState, MemberStatus, read_member};
use mesh_bus::dir::BusDir;
use mesh_core::manifest::Bus;
use tokio::task::block_in_place;
use tokio::time::sleep;

use crate::project::Project;
use crate::runtime;
use crate::shell::Failure;

/// The pause between two synchronisations in a long-running command.
pub(crate) const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How long such a synchronisation waits for the members' reloads.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// The next step for members in the state [`MemberState::NeedsRestart`].
pub(crate) const RESTART_HINT: &str = "restart `mesh bus run` on each member that needs it, one at \
                                       a time, when `mesh status` reports that all replicas are current";

/// Opens the cluster of a bus directory that is about to change. `None` for a single server.
///
/// A member's directory is refused, because the other members would not receive the change.
pub(crate) fn open(dir: &BusDir) -> Result<Option<Cluster>, Failure> {
    refuse_member(dir)?;
    Ok(Cluster::open(dir)?)
}

fn refuse_member(dir: &BusDir) -> Result<(), Failure> {
    if let Some(member) = read_member(dir)? {
        let message = format!("is the directory of member {}, not of the cluster", member.name);
        let hint = "use the bus directory on the controller's machine, usually .mesh/bus";
        return Err(Failure::new(message, hint).with_location(dir.path().display()));
    }
    Ok(())
}

/// The error for a mesh file with members whose bus directory has none.
pub(crate) fn not_set_up(dir: &Path) -> Failure {
    let hint = "run `mesh up` on this machine first, or restore the directory from a backup";
    Failure::new("is not the bus directory of a cluster", hint).with_location(dir.display())
}

/// Returns whether `bus` has other members than the directory was set up for. Fails if that change
/// could strand stored events.
pub(crate) fn check_members(project: &Project, dir: &BusDir, bus: &Bus) -> Result<bool, Failure> {
    refuse_member(dir)?;
    let (is_cluster, is_unchanged) = match Cluster::open(dir) {
        Ok(Some(cluster)) => (true, cluster.members() == bus.servers),
        Ok(None) => (false, bus.servers.is_empty() || !dir.running_file().exists()),
        // Composing recreates a lost list.
        Err(error) if error.source.kind() == io::ErrorKind::NotFound => {
            (true, Cluster::has_member_dirs(bus, dir))
        }
        Err(error) => return Err(error.into()),
    };
    let has_streams = project.applied_file().exists() || project.floors_file().exists();
    let was_armed = project.cutover_dir().join("journal.json").exists();
    if is_unchanged || is_cluster && !has_streams || project.is_on_rabbitmq() && !was_armed {
        return Ok(!is_unchanged);
    }
    let message = "cannot change the servers of an existing bus, because its stored events would \
                   stay on the old servers";
    let hint =
        "restore `[[bus.servers]]` in the mesh file, or start a new mesh in another directory";
    Err(Failure::new(message, hint).with_location(dir.path().display()))
}

/// Sends the members their files, and blocks for up to `timeout`. Returns the members that have not
/// confirmed them. The caller may be inside a multi-threaded runtime.
pub(crate) fn sync(cluster: &Cluster, timeout: Duration) -> Result<Vec<MemberStatus>, Failure> {
    let mut members =
        block_in_place(|| runtime::new().map(|it| it.block_on(cluster.sync(timeout))))?;
    members.retain(|member| !member.is_confirmed());
    Ok(members)
}

/// Fails if more than `tolerated` members are unconfirmed.
pub(crate) fn require(unconfirmed: &[MemberStatus], tolerated: usize) -> Result<(), Failure> {
    if unconfirmed.len() <= tolerated {
        return Ok(());
    }
    let members: Vec<_> = unconfirmed.iter().map(ToString::to_string).collect();
    let message = format!("too few members have confirmed the change: {}", members.join("; "));
    let needs_restart = unconfirmed.iter().any(|it| it.state == MemberState::NeedsRestart);
    let step = if needs_restart { RESTART_HINT } else { "check `mesh bus run` on these members" };
    Err(Failure::new(message, format!("{step}, then run the command again")))
}

/// Synchronises the members once, and logs those that differ from the `previous` result.
pub(crate) async fn sync_and_log(cluster: &Cluster, previous: &mut Vec<MemberStatus>) {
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
