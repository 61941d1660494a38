//! The NATS server of a mesh on RabbitMQ, before a cutover has moved any traffic.

use std::time::{Duration, SystemTime};

use mesh_admin::genesis::{Alarm, AlarmKind, Status};
use mesh_core::topology::StreamName;
use mesh_cutover::Phase;
use tokio::time::{sleep, timeout};

use crate::broker::own;
use crate::connect;
use crate::deployment::Deployment;
use crate::error::Result;
use crate::project::{BrokerKind, Project};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) const STRANDED_HINT: &str = "if the state is from before a cutover, restore a later backup; without \
    one, see \"A backup from before a cutover\" in docs/guides/backup.md";

/// Waits until the applied files name a target, and `is_ready` holds for them.
pub(crate) async fn until_named(
    project: &Project,
    is_ready: fn(&Deployment) -> bool,
) -> Deployment {
    loop {
        match project.deployment() {
            Ok(deployment) if deployment.has_nats() && is_ready(&deployment) => return deployment,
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

/// Reports events that no module will handle, because they are on a target that should be idle.
pub(crate) async fn stranded_events(deployment: &Deployment) -> Option<Alarm> {
    let project = &deployment.project;
    let phase = project.cutover_phase().ok()?;
    if !deployment.is_on_amqp() || !matches!(phase, Phase::Idle | Phase::Arming | Phase::Armed) {
        return None;
    }
    let events = match backlog(deployment).await {
        Ok(0) => return None,
        Ok(count) => format!("a backlog of {count} events"),
        // After a rollback, the disk has events that were handled.
        Err(_) if project.was_armed() && !project.is_restored() => return None,
        Err(_) if own::has_stored_events(deployment) => "stored events".to_owned(),
        Err(_) => return None,
    };
    Some(Alarm::new(
        AlarmKind::Cutover,
        format!("the mesh is on RabbitMQ, but NATS has {events}"),
        STRANDED_HINT,
    ))
}

async fn backlog(deployment: &Deployment) -> Result<u64> {
    let controller = deployment.project.connect_to(BrokerKind::Nats).await?;
    let status = Status::inspect(&deployment.genesis(), &controller, None).await;
    connect::close(controller).await;
    let consumers = status?.consumers.into_iter();
    let events = consumers.filter(|it| it.consumer.stream == StreamName::Events);
    Ok(events.filter_map(|it| it.pending).sum())
}
