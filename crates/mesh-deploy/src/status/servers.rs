//! The state of the NATS servers.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_bus::cluster::{Cluster, MemberState, MemberStatus};
use mesh_bus::digest::Digest;
use mesh_bus::dir::{BusDir, FileError, Outcome, ReloadReport};
use mesh_bus::genesis::Alarm;
use mesh_bus::monitor::{Health, Monitor, Varz};
use serde::Serialize;
use tokio::task::spawn_blocking;

use crate::broker::activation::Activation;
use crate::deployment::Deployment;
use crate::error::Result;
use crate::history::OUTDATED_HINT;

pub(super) const START_HINT: &str = "start the bus with `mesh up` or `mesh bus run`";
/// How long a reload may take without an alarm. The controller reloads after each enrolment.
const RELOAD_GRACE: Duration = Duration::from_secs(2);

/// The state of a single NATS server.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Server {
    /// The address of its monitoring port.
    pub monitor: SocketAddr,
    /// What that port reports.
    pub varz: Option<Varz>,
    /// Why `varz` is not available.
    pub error: Option<String>,
    /// The supervisor's last report.
    pub reload: Option<ReloadReport>,
    /// Whether the server runs with the composed file. `None` for an adopted server.
    pub live: Option<bool>,
}

impl Server {
    pub(super) async fn inspect(deployment: &Deployment, alarms: &mut Vec<Alarm>) -> Result<Self> {
        let bus = deployment.bus();
        let dir = deployment.runs_nats().then(|| deployment.project.bus_dir());
        if let Some(dir) = dir.clone() {
            spawn_blocking(move || dir.wait(Digest::compute(dir.read().ok()??), RELOAD_GRACE).ok())
                .await?;
        }
        let reload = dir.as_ref().map_or(Ok(None), BusDir::report)?;
        let monitor = reload.as_ref().and_then(|report| report.monitor).unwrap_or(bus.monitor);
        let (varz, error) = match Monitor::new(monitor).varz().await {
            Ok(varz) if dir.is_some() && varz.server_name != bus.name.as_str() => {
                (None, Some(format!("{monitor} belongs to server {:?}", varz.server_name)))
            }
            Ok(varz) => (Some(varz), None),
            Err(error) => (None, Some(error.to_string())),
        };
        if varz.is_some() {
            alarms.extend(health_alarm(&Monitor::new(monitor)).await);
        }
        let alarm =
            dir.map(|dir| reload_alarm(&dir, reload.as_ref(), varz.as_ref())).transpose()?;
        let live = alarm.as_ref().map(Option::is_none);
        alarms.extend(alarm.flatten());
        Ok(Self { monitor, varz, error, reload, live })
    }
}

async fn health_alarm(monitor: &Monitor) -> Option<Alarm> {
    match monitor.health().await.ok()? {
        Health::Unrecovered(error) => Some(Alarm::new(
            error,
            "back up the stream's directory if it held data, then run `mesh apply`",
        )),
        Health::Unhealthy(error) if error.contains("write error") => Some(Alarm::new(
            error,
            "free some space or repair the disk, then restart nats-server (or `mesh up`); \
             the stream accepts nothing until then",
        )),
        Health::Unhealthy(error) => Some(Alarm::new(error, "check the server's log")),
        _ => None,
    }
}

/// Returns an alarm unless the server runs with the composed file.
fn reload_alarm(
    dir: &BusDir,
    report: Option<&ReloadReport>,
    varz: Option<&Varz>,
) -> Result<Option<Alarm>, FileError> {
    let path = dir.path().display();
    let composed = dir.read()?.map(Digest::compute);
    let supervised = dir.is_supervised()?;
    Ok(Some(match report.filter(|_| supervised) {
        _ if composed.is_none() => {
            Alarm::new(format!("{path} has no nats-server.conf"), "run `mesh apply`")
        }
        None => Alarm::new(format!("no supervisor is running in {path}"), START_HINT),
        Some(report) if report.file != composed => Alarm::new(
            "the latest nats-server.conf has not been processed yet",
            "try again in a few seconds",
        ),
        Some(ReloadReport { outcome: Outcome::Live, digest, .. }) => {
            if varz.is_none_or(|varz| varz.config_digest == *digest) {
                return Ok(None);
            }
            Alarm::new(
                "the server's configuration is not the one that its supervisor last applied",
                "check whether another process reloads the server",
            )
        }
        Some(ReloadReport { outcome, error, .. }) => {
            let hint = match outcome {
                Outcome::NeedsRestart => "restart the bus, or revert the change",
                Outcome::Refused | Outcome::Missing => "fix the mesh files, then run `mesh apply`",
                _ => "check the server's log",
            };
            Alarm::new(
                format!(
                    "the composed file is not live ({outcome}): {}",
                    error.as_deref().unwrap_or_default()
                ),
                hint,
            )
        }
    }))
}

/// The state of a member of a cluster.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Member {
    /// Whether it has loaded the configuration.
    #[serde(flatten)]
    pub status: MemberStatus,
    /// What its monitoring port reports.
    pub varz: Option<Varz>,
    /// Whether the server responds and has caught up with the cluster's metadata.
    pub healthy: bool,
}

/// Returns the members in the order of the mesh file, and adds their alarms.
pub(super) async fn inspect_members(cluster: &Cluster, alarms: &mut Vec<Alarm>) -> Vec<Member> {
    let mut statuses = cluster.status().await;
    if statuses.iter().any(|status| status.state == MemberState::Pending) {
        tokio::time::sleep(RELOAD_GRACE).await;
        statuses = cluster.status().await;
    }
    let inspect = |(status, monitor)| Member::inspect(status, monitor);
    let mut members = Vec::new();
    for (member, health) in
        join_all(statuses.into_iter().zip(cluster.monitors()).map(inspect)).await
    {
        alarms.extend(member.reload_alarm().into_iter().chain(health));
        members.push(member);
    }
    members
}

impl Member {
    /// Also returns the alarm about the server's health.
    async fn inspect(status: MemberStatus, monitor: Monitor) -> (Self, Option<Alarm>) {
        if status.state == MemberState::Unreachable {
            return (Self { status, varz: None, healthy: false }, None);
        }
        let (varz, alarm) = match monitor.varz().await {
            Ok(varz) => (Some(varz), health_alarm(&monitor).await),
            Err(error) => (None, Some(Alarm::new(error.to_string(), "check the server's log"))),
        };
        let alarm =
            alarm.map(|it| Alarm::new(format!("member {}: {}", status.name, it.message), it.hint));
        (Self { status, varz, healthy: alarm.is_none() }, alarm)
    }

    fn reload_alarm(&self) -> Option<Alarm> {
        let hint = match self.status.state {
            MemberState::Confirmed => return None,
            MemberState::Pending => "check that `mesh up` or `mesh controller run` is running",
            MemberState::NeedsRestart => Activation::RESTART_HINT,
            MemberState::Failed => "fix the mesh files and run `mesh apply`, or restart the member",
            MemberState::Unreachable => "check that `mesh bus run` is running on its machine",
            MemberState::Superseded | MemberState::Diverged => {
                return Some(Alarm::new(self.status.to_string(), OUTDATED_HINT));
            }
        };
        Some(Alarm::new(format!("{}; it may admit revoked users", self.status), hint))
    }
}
