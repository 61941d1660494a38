//! The members of a cluster in `mesh status`.

use std::fmt;

use futures_util::future::join_all;
use mesh_bus::cluster::{Cluster, MemberState, MemberStatus};
use mesh_bus::genesis::{Alarm, Replication};
use mesh_bus::monitor::{Monitor, Varz};
use mesh_core::text::Printable;
use serde::Serialize;

use super::{WATCH_INTERVAL, cell, health_alarm};
use crate::bus::cluster::RESTART_HINT;
use crate::shell::table;

#[derive(Debug, Serialize)]
pub(super) struct Member {
    #[serde(flatten)]
    status: MemberStatus,
    varz: Option<Varz>,
    /// Whether the server responds and has caught up with the cluster's metadata.
    healthy: bool,
}

/// Returns the members in the order of the mesh file, and adds their alarms.
pub(super) async fn inspect(cluster: &Cluster, alarms: &mut Vec<Alarm>) -> Vec<Member> {
    let mut statuses = cluster.status().await;
    // The controller reloads the members after an enrolment, which should cause no warning.
    if statuses.iter().any(|status| status.state == MemberState::Pending) {
        tokio::time::sleep(WATCH_INTERVAL).await;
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
            MemberState::NeedsRestart => RESTART_HINT,
            MemberState::Failed => "fix the mesh files and run `mesh apply`, or restart the member",
            MemberState::Unreachable => "check that `mesh bus run` is running on its machine",
        };
        Some(Alarm::new(format!("{}; it may admit revoked users", self.status), hint))
    }

    fn row(&self, replication: Option<&Replication>) -> [String; 6] {
        let name = self.status.name.as_str();
        let configuration = match self.status.state {
            MemberState::Confirmed => "loaded",
            MemberState::Pending => "pending",
            MemberState::NeedsRestart => "needs restart",
            MemberState::Failed => "failed",
            MemberState::Unreachable => "unreachable",
        };
        [
            name.to_owned(),
            configuration.to_owned(),
            cell(self.varz.as_ref().map(|varz| Printable(&varz.uptime))),
            cell(self.varz.as_ref().map(|varz| varz.connections)),
            cell(replication.map(|it| it.lagging.get(name).map_or(0, Vec::len))),
            cell(replication.and_then(|it| Some(it.leaders.get(name)?.join(", ")))),
        ]
    }
}

/// Writes the table of members, and whether one of them can be restarted.
pub(super) fn write(
    f: &mut fmt::Formatter<'_>,
    members: &[Member],
    replication: Option<&Replication>,
) -> fmt::Result {
    if !members.is_empty() {
        let header = ["MEMBER", "CONFIGURATION", "UPTIME", "CONNECTIONS", "LAGGING", "LEADER OF"];
        table::write(f, header, members.iter().map(|member| member.row(replication)))?;
        writeln!(f)?;
    }
    if replication.is_some_and(Replication::is_current) && members.iter().all(|it| it.healthy) {
        writeln!(f, "all replicas are current: one member can be restarted\n")?;
    }
    Ok(())
}
