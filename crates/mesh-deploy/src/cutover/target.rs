//! The NATS server of a mesh on RabbitMQ, before a cutover has moved any traffic.

use std::time::{Duration, SystemTime};

use mesh_admin::genesis::{Alarm, AlarmKind};
use mesh_core::topology::StreamName;
use mesh_cutover::Phase;
use tokio::time::{sleep, timeout};

use crate::access::accounts::{self, Stores};
use crate::broker::context::{Context, Role};
use crate::broker::health::Inspection;
use crate::broker::own::server;
use crate::broker::{Nats, Owner, streams};
use crate::deployment::Deployment;
use crate::error::Result;
use crate::project::Project;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) const STRANDED_HINT: &str = "if the state is from before a cutover, restore a later backup; without \
    one, see \"A backup from before a cutover\" in docs/guides/backup.md";

/// Waits until the applied files name a target, and `is_ready` holds for it.
pub(crate) async fn until_named(project: &Project, is_ready: fn(&Nats) -> bool) -> Deployment {
    loop {
        match project.deployment() {
            Ok(deployment) if deployment.brokers.nats().is_some_and(is_ready) => return deployment,
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Waits until the controller that has `started` at this time has connected to a new target, for
/// which it starts again. Returns `false` after the project's timeout.
pub(crate) async fn wait_for_controller(project: &Project, started: SystemTime) -> bool {
    let wait = async {
        while project.controller().started().await.is_none_or(|latest| latest == started) {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(project.timeout, wait).await.is_ok()
}

/// Gives an adopted target the accounts and the consumers that it has missed while it was down.
pub(super) async fn catch_up(project: &Project, stores: &mut Stores) -> Result<()> {
    let deployment = project.applied_deployment()?;
    let Some(target) = deployment.brokers.target() else { return Ok(()) };
    // `arm` reports a target that is still down.
    if target.owner() == Owner::Mesh || !target.context().is_unused() || target.is_away().await {
        return Ok(());
    }
    deployment.brokers.refuse_if_outdated().await?;
    accounts::sync(&**target, stores).await?.activation.require_quorum()?;
    streams::reconcile(&**target, Vec::new()).await?;
    streams::record_seat(None, target.context()).await
}

/// Reports events that no module will handle, because they are on a target that should be idle.
pub(crate) async fn stranded_events(deployment: &Deployment) -> Option<Alarm> {
    let project = &deployment.project;
    let phase = project.cutover_phase().ok()?;
    if deployment.brokers.amqp().is_none()
        || !matches!(phase, Phase::Idle | Phase::Arming | Phase::Armed)
    {
        return None;
    }
    // The files of a restored backup may not name the target yet.
    let target = Context::new(project, &deployment.files, Role::Target);
    let events = match backlog(&target).await {
        Ok(0) => return None,
        Ok(count) => format!("a backlog of {count} events"),
        // After a rollback, the disk has events that were handled.
        Err(_) if project.was_armed() && !project.is_restored() => return None,
        Err(_) if server::has_stored_events(&target) => "stored events".to_owned(),
        Err(_) => return None,
    };
    Some(Alarm::new(
        AlarmKind::Cutover,
        format!("the mesh is on RabbitMQ, but NATS has {events}"),
        STRANDED_HINT,
    ))
}

async fn backlog(target: &Context) -> Result<u64> {
    let consumers = Inspection::default().read_streams(target).await?.consumers.into_iter();
    let events = consumers.filter(|it| it.consumer.stream == StreamName::Events);
    Ok(events.filter_map(|it| it.pending).sum())
}
