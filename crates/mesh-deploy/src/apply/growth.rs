//! Grows a bus from one server to three.
//!
//! nats-server cannot move streams into a cluster, so the cluster starts with empty ones. That
//! loses no work if the bus is drained: it has no backlog, failure record or dead letter.
//!
//! `mesh apply` prepares the move, and the running `mesh up` completes it. The
//! [marker file](Project::growth_marker) tells `up` that the cluster needs new streams, although the
//! mesh has run before.
//!
//! | Step | By | Reason |
//! |---|---|---|
//! | Add the members to every credential, and wait for the nodes | `apply` | Only the old server can tell a node where the cluster is. |
//! | Make EVENTS refuse events, and check again that the bus is drained | `apply` | The check stays valid. |
//! | Create the marker file, and apply the files | `apply` | `up` waits for both. |
//! | Stop the controller and the old server | `up` | The clients then reconnect to the members. |
//! | Wait for all members, create the streams and remove the marker file | `up` | The cluster is new. |
//!
//! A failure in the first two steps undoes them. After a crash, genesis makes EVENTS accept events again.

use std::fs;
use std::time::{Duration, Instant};

use mesh_admin::genesis::{Status, set_events_fenced};
use mesh_core::credential::ServerAddress;
use mesh_core::port::{Connection, TransportError};
use mesh_core::topology::StreamName;
use tokio::time::sleep;

use crate::broker::issued;
use crate::connect;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::project::{Project, lock_process, remove};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the events that are being handled may take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of obstacles that an error lists.
const LISTED: usize = 5;

/// Checks that `up` is running and that its bus is drained.
pub(crate) async fn check(old: &Deployment) -> Result<()> {
    let project = &old.project;
    let has_up = lock_process(&project.state_dir(), "`mesh up`").is_err();
    if !has_up || !project.controller().is_running().await {
        let message = "cannot move to a cluster: `mesh up` is not running";
        let hint = "start it, so that the nodes can learn the new addresses, and try again";
        return Err(Error::new(ErrorKind::NotRunning, message, hint));
    }
    let controller = old.brokers.primary().connect().await?;
    let result = wait_until_drained(old, &controller).await;
    connect::close(controller).await;
    result
}

/// Carries out the steps of `apply`. Afterwards, the old server confirms no more events.
pub(crate) async fn leave_server(old: &Deployment, new: &Deployment) -> Result<()> {
    let server = old.brokers.primary();
    let original = server.endpoint()?;
    let mut both = original.clone();
    both.servers.extend(original.url.server().map(ServerAddress::from));
    both.servers.extend(new.bus().servers.iter().map(|member| member.client.clone()));

    let result = async {
        issued::update(server.context(), &both)?;
        old.wait_for_nodes("the addresses of the members").await?;
        let controller = server.connect().await?;
        let fenced = fence(old, &controller).await;
        connect::close(controller).await;
        fenced
    };
    if let Err(error) = result.await {
        issued::update(server.context(), &original)?;
        return Err(error);
    }
    remove(&old.project.floors_file())
}

/// Fences EVENTS and creates the marker, or else leaves the stream open.
async fn fence(old: &Deployment, controller: &Connection) -> Result<()> {
    let failed = |error: TransportError| {
        let hint =
            "run this command again; until it succeeds or `mesh up` restarts, publishing may fail";
        Error::unavailable(format!("cannot update EVENTS on the old server: {error}"), hint)
    };
    let admin = &**controller.require_log().map_err(failed)?;
    let topology = old.files.composition().topology();
    set_events_fenced(admin, topology, true).await.map_err(failed)?;

    let marker = old.project.growth_marker();
    let drained = wait_until_drained(old, controller).await;
    let result = drained.and_then(|()| fs::write(&marker, "").map_err(Error::io(&marker)));
    if result.is_err() {
        set_events_fenced(admin, topology, false).await.map_err(failed)?;
    }
    result
}

async fn wait_until_drained(old: &Deployment, controller: &Connection) -> Result<()> {
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    let genesis = old.brokers.primary().context().genesis();
    // One status is not a snapshot, and can miss an event on its way to the dead letters.
    let mut was_drained = false;
    loop {
        let remaining = remaining_work(&Status::inspect(&genesis, controller, None).await?);
        if remaining.is_empty() && was_drained {
            return Ok(());
        }
        was_drained = remaining.is_empty();
        if !was_drained && Instant::now() >= deadline {
            let listed = remaining[..remaining.len().min(LISTED)].join(", ");
            let message = format!("cannot move to a cluster: the bus is not drained: {listed}");
            let hint = "stop the publishers, let the consumers catch up, and replay or drop \
                        the dead letters as docs/guides/dead-letters.md describes; when \
                        `mesh status` shows nothing left, try again";
            return Err(Error::refused(message, hint));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Describes what would stay behind. The controller publishes declarations and builds again.
fn remaining_work(status: &Status) -> Vec<String> {
    let mut remaining = Vec::new();
    for stream in &status.streams {
        let kind = match stream.stream {
            StreamName::EventsDead => "dead letters",
            StreamName::Advisories => "failed events that are not dead letters yet",
            _ => continue,
        };
        let count = stream.messages.filter(|count| *count > 0);
        remaining.extend(count.map(|count| format!("{count} {kind}")));
    }
    for consumer in status.consumers.iter().filter(|it| it.consumer.stream == StreamName::Events) {
        match consumer.pending {
            Some(0) => {}
            Some(count) => remaining.push(format!("{count} events for {}", consumer.consumer)),
            None => remaining.push(format!("the missing consumer {}", consumer.consumer)),
        }
    }
    for leftover in &status.genesis.unmanaged {
        let count = leftover.pending.filter(|count| *count > 0);
        remaining.extend(count.map(|count| format!("{count} events for {}", leftover.object)));
    }
    remaining
}

/// Returns when `apply` has replaced the single server in the applied files.
pub(crate) async fn until_applied(project: &Project) {
    let has_members =
        || project.applied_deployment().is_ok_and(|it| it.brokers.own_cluster().is_some());
    while !(project.growth_marker().exists() && has_members()) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Removes the old server's last configuration, to which a revocation could otherwise revert.
pub(crate) fn forget_server(project: &Project) -> Result<()> {
    let dir = project.bus_dir();
    remove(&dir.report_file())?;
    remove(&dir.running_file())
}
