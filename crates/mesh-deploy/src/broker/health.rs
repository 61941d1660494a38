//! The state of a broker's servers, and the alarms that several kinds of broker share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use mesh_admin::genesis::{self, Alarm, AlarmKind as Kind, FloorFile};
use mesh_core::port::Connection;
use mesh_core::time::Timestamp;
use mesh_server::cluster::MemberStatus;
use mesh_server::dir::ReloadReport;
use mesh_server::monitor::{Disk, Health, Monitor, Varz};
use serde::{Deserialize, Serialize};

use super::context::Context;
use crate::change::Change;
use crate::connect;
use crate::error::Result;
use crate::project::now;

/// A disk is nearly full if it has less than this and less than a fifth left.
const LOW_DISK_BYTES: u64 = 1 << 30;
/// With less than this, it has no room for the largest event. nats-server 2.12 does not report that.
const FULL_DISK_BYTES: u64 = 1 << 20;
/// The share of a connection limit at which a warning is raised.
const CONNECTIONS_WARNING_PERCENT: u64 = 80;
/// Lost data cannot be repaired, so its alarm is critical for a time, and then a notice.
const LOSS_CRITICAL_TIME: Duration = Duration::from_secs(60 * 60);
const LOSS_NOTICE_TIME: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// How much an inspection checks.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The servers, streams, consumers and nodes.
    #[default]
    Live,
    /// Also the accounts, permissions and bindings. This may log in as every user of an adopted
    /// server, and exports RabbitMQ's definitions, so it must not be repeated every few seconds.
    Audit,
}

/// Whether a broker receives the new events.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Traffic {
    Active,
    /// The other broker of a cutover receives them.
    Idle,
}

/// What an inspection looks for, and what the brokers have found so far.
#[derive(Default)]
pub(crate) struct Inspection {
    pub(crate) scope: Scope,
    /// Earlier dead letters raise no alarm.
    pub(crate) ignore_before: Option<Timestamp>,
    pub(crate) alarms: Vec<Alarm>,
    pub(crate) server: Option<Server>,
    pub(crate) members: Vec<Member>,
    /// The queues and bindings that the mesh files no longer define.
    pub(crate) leftovers: Vec<Change>,
    /// The next step of a certificate rotation.
    pub(crate) certificate: Option<&'static str>,
}

impl Inspection {
    /// Connects as the controller, and reads the state of the streams.
    pub(crate) async fn read_streams(&self, context: &Context) -> Result<genesis::Status> {
        let controller = context.project.connect_to(context.protocol()).await?;
        let status = self.read_streams_through(context, &controller).await;
        connect::close(controller).await;
        status
    }

    pub(super) async fn read_streams_through(
        &self,
        context: &Context,
        controller: &Connection,
    ) -> Result<genesis::Status> {
        let genesis = context.genesis();
        let mut status = genesis::Status::inspect(&genesis, controller, self.ignore_before).await?;
        status.broker.get_or_insert_with(|| controller.system().to_owned());
        Ok(status)
    }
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

/// Reports that NATS has recently lost EVENTS.
pub(super) fn data_loss_alarm(nats: &Context) -> Option<Alarm> {
    let time = FloorFile::new(nats.project.floors_file()).recreated()?;
    let age = now().saturating_since(time);
    let kind = if age < LOSS_CRITICAL_TIME { Kind::DataLoss } else { Kind::Notice };
    let message = format!("NATS had lost its data, and EVENTS was created again at {time}");
    let hint = "any events that it held unhandled are gone; check that its storage is persistent. \
                This counts as unhealthy for one hour";
    (age < LOSS_NOTICE_TIME && !nats.is_unused()).then(|| Alarm::new(kind, message, hint))
}

/// The number of connections that a broker allows, and the setting that raises it.
#[derive(Clone, Copy)]
pub(super) struct ConnectionLimit(pub(super) u64, pub(super) &'static str);

/// Checks the health of a NATS server that answers, and warns before it refuses connections.
pub(super) async fn nats_alarms(
    monitor: &Monitor,
    varz: &Varz,
    limit: ConnectionLimit,
) -> Vec<Alarm> {
    let mut alarms = Vec::from_iter(health_alarm(monitor).await);
    // Listing tens of thousands of connections takes long.
    if is_near(varz.connections, limit.0)
        && let Ok(users) = monitor.connected_users().await
    {
        alarms.extend(connections_alarm(&users, limit));
    }
    alarms
}

fn is_near(connections: u64, limit: u64) -> bool {
    limit > 0 && connections * 100 >= limit.saturating_mul(CONNECTIONS_WARNING_PERCENT)
}

/// Names the user with the most connections, if `users`, one for each connection, are near `limit`.
pub(super) fn connections_alarm(users: &[String], limit: ConnectionLimit) -> Option<Alarm> {
    let ConnectionLimit(limit, setting) = limit;
    let mut counts = BTreeMap::<&str, u64>::new();
    users.iter().for_each(|user| *counts.entry(user).or_default() += 1);
    let total = counts.values().sum();
    let (user, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    let message = format!("{total} of {limit} connections are in use, {count} of them by {user:?}");
    let hint = format!("check that user for a connection leak, or raise {setting}");
    is_near(total, limit).then(|| Alarm::new(Kind::Connections, message, hint))
}

pub(crate) fn disk_alarm(content: &str, disk: Option<Disk>) -> Option<Alarm> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_warning_names_the_largest_user_from_four_fifths() {
        let users = ["a", "leak", "leak", "z"].map(String::from);
        assert_eq!(connections_alarm(&users, ConnectionLimit(6, "x")), None);
        let alarm = connections_alarm(&users, ConnectionLimit(5, "x")).unwrap();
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
