//! The state of the NATS servers, or of RabbitMQ's nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_admin::cluster::{Cluster, MemberState, MemberStatus};
use mesh_admin::digest::Digest;
use mesh_admin::dir::{BusDir, FileError, Outcome, ReloadReport};
use mesh_admin::genesis::{Alarm, AlarmKind as Kind};
use mesh_admin::monitor::{Disk, Health, Monitor, Varz};
use mesh_manifest::{Bus, Isolation};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::broker::activation::Activation;
use crate::broker::amqp::{Amqp, api_error};
use crate::broker::config::amqp_layout;
use crate::broker::{cluster, placement, queues};
use crate::deployment::Deployment;
use crate::error::Result;
use crate::history::OUTDATED_HINT;
use crate::project::BrokerKind;

pub(super) const START_HINT: &str = "start the bus with `mesh up` or `mesh bus run`";
/// How long a reload may take without an alarm. The controller reloads after each enrolment.
const RELOAD_GRACE: Duration = Duration::from_secs(2);
/// A disk is nearly full if it has less than this and less than a fifth left.
const LOW_DISK_BYTES: u64 = 1 << 30;
/// With less than this, it has no room for the largest event. nats-server 2.12 does not report that.
const FULL_DISK_BYTES: u64 = 1 << 20;
/// The share of a connection limit at which a warning is raised.
const CONNECTIONS_WARNING_PERCENT: u64 = 80;
/// How long RabbitMQ's nodes are inspected. A later step reports an API that does not answer.
const NODES_TIMEOUT: Duration = Duration::from_secs(5);

/// Inspects the single server or the members, and the disks. `broker` carries the events.
pub(super) async fn inspect(
    deployment: &Deployment,
    broker: BrokerKind,
    alarms: &mut Vec<Alarm>,
) -> Result<(Option<Server>, Vec<Member>)> {
    let has_monitor = deployment.bus().adopted.as_ref().is_none_or(|it| it.monitor.is_some());
    let (server, members) = match cluster::open(deployment)? {
        Some(cluster) if broker == BrokerKind::Nats || deployment.has_streams() => {
            (None, inspect_members(&cluster, deployment, alarms).await)
        }
        None if broker == BrokerKind::Nats && has_monitor => {
            (Some(Server::inspect(deployment, alarms).await?), Vec::new())
        }
        _ => (None, Vec::new()),
    };
    // This comes before connecting, which a full or degraded broker may not allow.
    if broker == BrokerKind::Amqp
        && let Ok(Ok(found)) =
            tokio::time::timeout(NODES_TIMEOUT, inspect_rabbitmq(deployment)).await
    {
        alarms.extend(found);
    }
    let state = Disk::of(&deployment.project.state_dir());
    // By default, a single server keeps its streams in the state directory.
    if server.as_ref().and_then(|server| server.disk) != state {
        alarms.extend(disk_alarm("the controller's state", state));
    }
    Ok((server, members))
}

async fn inspect_rabbitmq(deployment: &Deployment) -> Result<Vec<Alarm>> {
    let api = Amqp::new(deployment)?.api;
    let mut alarms = Vec::new();
    if let Some(limit) = api.connection_limit().await.map_err(api_error)? {
        let users = api.connected_users().await.map_err(api_error)?;
        alarms.extend(connections_alarm(&users, limit, "the virtual host's `max-connections`"));
    }
    let nodes = api.nodes().await.map_err(api_error)?;
    if nodes.len() > 1 {
        let layout = amqp_layout(deployment)?;
        let own = queues::names(layout.rows("queues"));
        let mut classic = api.classic_queues().await.map_err(api_error)?;
        classic.retain(|queue, _| own.contains(queue.as_str()));
        let legacy = deployment.files.file().legacy_modules();
        alarms.extend(placement::alarms(&nodes, &classic, &legacy));
    }
    Ok(alarms)
}

/// Warns before a NATS server, or the account of the modules, refuses connections.
async fn nats_connections_alarm(monitor: &Monitor, varz: &Varz, bus: &Bus) -> Option<Alarm> {
    let edge = u64::from(bus.limits.edge_connections);
    // On an adopted server, most connections may be in other accounts.
    let is_edge_full_first =
        bus.adopted.is_none() && bus.isolation == Isolation::Split && edge < varz.max_connections;
    let (limit, setting) = match bus.adopted {
        _ if is_edge_full_first => (edge, "`edge_connections` under `[bus.limits]`"),
        None => (varz.max_connections, "`connections` under `[bus.limits]`"),
        Some(_) => (varz.max_connections, "the server's `max_connections`"),
    };
    // Listing tens of thousands of connections takes long.
    if !is_near(varz.connections, limit) {
        return None;
    }
    connections_alarm(&monitor.connected_users().await.ok()?, limit, setting)
}

fn is_near(connections: u64, limit: u64) -> bool {
    limit > 0 && connections * 100 >= limit.saturating_mul(CONNECTIONS_WARNING_PERCENT)
}

/// Names the user with the most connections, if `users`, one for each connection, are near `limit`.
fn connections_alarm(users: &[String], limit: u64, setting: &str) -> Option<Alarm> {
    let mut counts = BTreeMap::<&str, u64>::new();
    users.iter().for_each(|user| *counts.entry(user).or_default() += 1);
    let total = counts.values().sum();
    let (user, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    let message = format!("{total} of {limit} connections are in use, {count} of them by {user:?}");
    let hint = format!("check that user for a connection leak, or raise {setting}");
    is_near(total, limit).then(|| Alarm::new(Kind::Connections, message, hint))
}

/// The state of a single NATS server.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Server {
    /// The address of its monitoring port.
    pub monitor: SocketAddr,
    /// What that port reports.
    pub varz: Option<Varz>,
    /// The disk of the streams, if mesh runs the server.
    pub disk: Option<Disk>,
    /// Why `varz` is not available.
    pub error: Option<String>,
    /// The supervisor's last report.
    pub reload: Option<ReloadReport>,
    /// Whether the server runs with the composed file. `None` for an adopted server.
    pub live: Option<bool>,
}

impl Server {
    async fn inspect(deployment: &Deployment, alarms: &mut Vec<Alarm>) -> Result<Self> {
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
        if let Some(varz) = &varz {
            let monitor = Monitor::new(monitor);
            alarms.extend(health_alarm(&monitor).await);
            alarms.extend(nats_connections_alarm(&monitor, varz, bus).await);
        }
        let disk = varz.as_ref().zip(dir.as_ref()).and_then(|(varz, dir)| varz.disk(dir.path()));
        alarms.extend(disk_alarm("the streams", disk));
        let alarm =
            dir.map(|dir| reload_alarm(&dir, reload.as_ref(), varz.as_ref())).transpose()?;
        let live = alarm.as_ref().map(Option::is_none);
        alarms.extend(alarm.flatten());
        Ok(Self { monitor, varz, disk, error, reload, live })
    }
}

fn disk_alarm(content: &str, disk: Option<Disk>) -> Option<Alarm> {
    let Disk { free, total } =
        disk.filter(|disk| disk.free < LOW_DISK_BYTES.min(disk.total / 5))?;
    let kind = if free < FULL_DISK_BYTES { Kind::Server } else { Kind::Disk };
    let message = format!("the disk of {content} has {} of {} MiB left", free >> 20, total >> 20);
    Some(Alarm::new(kind, message, "enlarge it, or delete files that do not belong to the mesh"))
}

async fn health_alarm(monitor: &Monitor) -> Option<Alarm> {
    match monitor.health().await.ok()? {
        Health::Unrecovered(error) => Some(Alarm::new(
            Kind::Server,
            error,
            "back up the stream's directory if it held data, then run `mesh apply`",
        )),
        Health::WriteFailed(error) => Some(Alarm::new(
            Kind::Server,
            error,
            "free some space or repair the disk, then restart nats-server (or `mesh up`); \
             the stream accepts nothing until then",
        )),
        Health::Unhealthy(error) => Some(Alarm::new(Kind::Server, error, "check the server's log")),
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
        _ if composed.is_none() => Alarm::new(
            Kind::Configuration,
            format!("{path} has no nats-server.conf"),
            "run `mesh apply`",
        ),
        None => Alarm::new(
            Kind::Configuration,
            format!("no supervisor is running in {path}"),
            START_HINT,
        ),
        Some(report) if report.file != composed => Alarm::new(
            Kind::Configuration,
            "the latest nats-server.conf has not been processed yet",
            "try again in a few seconds",
        ),
        Some(ReloadReport { outcome: Outcome::Live, digest, .. }) => {
            if varz.is_none_or(|varz| varz.config_digest == *digest) {
                return Ok(None);
            }
            Alarm::new(
                Kind::Configuration,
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
                Kind::Configuration,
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
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Member {
    /// Whether it has loaded the configuration.
    #[serde(flatten)]
    pub status: MemberStatus,
    /// What its monitoring port reports.
    pub varz: Option<Varz>,
    /// The disk of the streams.
    pub disk: Option<Disk>,
    /// Whether the server responds, reaches the others and has caught up with the cluster's metadata.
    pub healthy: bool,
}

/// Returns the members in the order of the mesh file, and adds their alarms.
async fn inspect_members(
    cluster: &Cluster,
    deployment: &Deployment,
    alarms: &mut Vec<Alarm>,
) -> Vec<Member> {
    let mut statuses = cluster.status().await;
    if statuses.iter().any(|status| status.state == MemberState::Pending) {
        tokio::time::sleep(RELOAD_GRACE).await;
        statuses = cluster.status().await;
    }
    let inspect = |(status, monitor)| Member::inspect(status, monitor, deployment.bus());
    let inspected = join_all(statuses.into_iter().zip(cluster.monitors()).map(inspect)).await;
    compare_members(inspected, alarms)
}

/// Checks the routes between the members, and adds each member's alarms under its name.
fn compare_members(inspected: Vec<(Member, Vec<Alarm>)>, alarms: &mut Vec<Alarm>) -> Vec<Member> {
    let running = inspected.iter().filter(|(member, _)| member.varz.is_some()).count();
    let mut members = Vec::new();
    for (mut member, mut found) in inspected {
        // If the third member leads everything, every replica is current without this link.
        if member.varz.as_ref().is_some_and(|varz| varz.remotes + 1 < running) {
            let hint =
                "repair the network between the `route` addresses; until then, restart no member";
            found.push(Alarm::new(Kind::Server, "it has no route to another running member", hint));
            member.healthy = false;
        }
        let name = &member.status.name;
        for alarm in &mut found {
            alarm.message = format!("member {name}: {}", alarm.message);
        }
        alarms.extend(member.reload_alarm().into_iter().chain(found).map(|it| it.about(name)));
        members.push(member);
    }
    members
}

impl Member {
    /// Also returns the alarms about the server's health and its disk.
    async fn inspect(status: MemberStatus, monitor: Monitor, bus: &Bus) -> (Self, Vec<Alarm>) {
        let mut member = Self { status, varz: None, disk: None, healthy: false };
        let mut alarms = Vec::new();
        if member.status.state == MemberState::Unreachable {
            return (member, alarms);
        }
        match monitor.varz().await {
            Ok(varz) => {
                let (health, disk) = tokio::join!(health_alarm(&monitor), monitor.member_disk());
                alarms.extend(health.into_iter().chain(disk_alarm("the streams", disk)));
                alarms.extend(nats_connections_alarm(&monitor, &varz, bus).await);
                member.varz = Some(varz);
                member.disk = disk;
            }
            Err(error) => {
                alarms.push(Alarm::new(Kind::Server, error.to_string(), "check the server's log"));
            }
        }
        member.healthy = alarms.iter().all(|alarm| alarm.kind != Kind::Server);
        (member, alarms)
    }

    fn reload_alarm(&self) -> Option<Alarm> {
        let hint = match self.status.state {
            MemberState::Confirmed => return None,
            MemberState::Pending => "check that `mesh up` or `mesh controller run` is running",
            MemberState::NeedsRestart => Activation::RESTART_HINT,
            MemberState::Failed => "fix the mesh files and run `mesh apply`, or restart the member",
            MemberState::Unreachable => "check that `mesh bus run` is running on its machine",
            MemberState::Superseded | MemberState::Diverged => {
                return Some(Alarm::new(
                    Kind::Configuration,
                    self.status.to_string(),
                    OUTDATED_HINT,
                ));
            }
        };
        let is_down = self.status.state == MemberState::Unreachable;
        let kind = if is_down { Kind::Server } else { Kind::Configuration };
        Some(Alarm::new(kind, format!("{}; it may admit revoked users", self.status), hint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_without_a_route_between_them_are_unhealthy() {
        let members = [("a", 2), ("b", 1), ("c", 1)].map(|(name, remotes)| {
            let member = serde_json::json!({
                "name": name, "state": "confirmed", "healthy": true, "varz": { "remotes": remotes },
            });
            (serde_json::from_value(member).unwrap(), Vec::new())
        });
        let mut alarms = Vec::new();
        let members = compare_members(members.into(), &mut alarms);
        assert_eq!(Vec::from_iter(members.iter().map(|it| it.healthy)), [true, false, false]);
        assert_eq!(Vec::from_iter(alarms.into_iter().filter_map(|it| it.object)), ["b", "c"]);
    }

    #[test]
    fn connection_warning_names_the_largest_user_from_four_fifths() {
        let users = ["a", "leak", "leak", "z"].map(String::from);
        assert_eq!(connections_alarm(&users, 6, "x"), None);
        let alarm = connections_alarm(&users, 5, "x").unwrap();
        assert_eq!(alarm.message, "4 of 5 connections are in use, 2 of them by \"leak\"");
    }

    #[test]
    fn disk_is_a_warning_before_it_is_full() {
        for (free_mib, total_mib, expected) in [
            (1024, 1_000_000, None),
            (1023, 1_000_000, Some(Kind::Disk)),
            (200, 1000, None),
            (199, 1000, Some(Kind::Disk)),
            (0, 1000, Some(Kind::Server)),
        ] {
            let disk = Disk { free: free_mib << 20, total: total_mib << 20 };
            assert_eq!(disk_alarm("x", Some(disk)).map(|alarm| alarm.kind), expected, "{disk:?}");
        }
    }
}
