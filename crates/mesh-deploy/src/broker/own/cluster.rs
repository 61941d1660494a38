//! The three NATS servers that the mesh runs on their own machines.

use std::collections::BTreeSet;
use std::future;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use mesh_admin::genesis::{self, Alarm, AlarmKind as Kind};
use mesh_core::name::UserName;
use mesh_manifest::{Bus, ClusterMember};
use mesh_secrets::{Endpoint, SecretStore};
use mesh_server::cluster::{Cluster, MemberState, MemberStatus};
use mesh_server::monitor::Monitor;
use tokio::time::sleep;

use super::RELOAD_GRACE;
use crate::broker::activation::Activation;
use crate::broker::context::{Account, Context};
use crate::broker::health::{Inspection, Member, Traffic, disk_alarm, nats_alarms};
use crate::broker::history::{OUTDATED_HINT, outdated};
use crate::broker::interface::{Action, Broker, Changed, Loaded, Owner, Review};
use crate::broker::{issued, own};
use crate::error::{Error, ErrorKind, Result};
use crate::event::{Event, MemberDir};
use crate::project::{BrokerKind, Project};

/// The pause between two synchronisations in a long-running task.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How long such a synchronisation waits for the members' reloads.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub(crate) struct OwnCluster(pub(in crate::broker) Context);

#[async_trait]
impl Broker for OwnCluster {
    fn context(&self) -> &Context {
        &self.0
    }

    fn owner(&self) -> Owner {
        Owner::Mesh
    }

    fn endpoint(&self) -> Result<Endpoint> {
        own::endpoint(&self.0)
    }

    /// Two members must answer, because one of them would know of any confirmed change.
    async fn confirm_current(&self) -> Result<()> {
        let Some(cluster) = recorded(&self.0.project)? else { return Ok(()) };
        let mut members = cluster.status().await;
        check_histories(&members)?;
        members.retain(|member| member.state == MemberState::Unreachable);
        Activation::Unconfirmed(members).require_quorum().map(drop)
    }

    async fn prepare(&self, action: Action<'_>) -> Result<()> {
        match action {
            // Once the members have had this state, they show its history instead.
            Action::Change if self.0.has_streams() || self.0.project.is_restored() => Ok(()),
            Action::Change => own::refuse_other_server(&self.0, |server| server.is_pinned).await,
            Action::IssueMissing
            | Action::Reissue(..)
            | Action::Restore(..)
            | Action::ReplaceSecrets(..) => own::prepare_dir(&self.0),
            Action::Export => own::check_export(&self.0),
            Action::IssueToken(_) | Action::RunHost => Ok(()),
        }
    }

    async fn plan(&self, _: Option<&Context>, _: &SecretStore) -> Result<Review> {
        Ok(own::plan(&self.0))
    }

    /// The credentials get new addresses only once the members have accepted them.
    async fn sync_accounts(&self, store: &SecretStore, changed: &Changed) -> Result<Activation> {
        let activation = self.send_and_confirm(store, &changed.issued).await?;
        if !activation.needs_restart() {
            issued::refresh(&self.0, &self.endpoint()?)?;
        }
        Ok(activation)
    }

    /// The caller decides how many confirmations it needs.
    async fn send_and_confirm(
        &self,
        store: &SecretStore,
        staged: &[UserName],
    ) -> Result<Activation> {
        own::write(&self.0, store, staged)?;
        self.sync_if_started().await
    }

    async fn send_accounts(&self, store: &SecretStore) -> Result<()> {
        own::write(&self.0, store, &[]).map(drop)
    }

    /// The members run maintenance with the controller's credential.
    async fn complete_rotation(&self, accounts: &[Account]) -> Result<Activation> {
        let controller = self.0.controller_credential();
        let has_controller = accounts.iter().any(|account| account.file == controller);
        if has_controller { self.sync_if_started().await } else { Ok(Activation::Live) }
    }

    async fn remove_users(
        &self,
        _: &SecretStore,
        users: &BTreeSet<UserName>,
    ) -> Result<Activation> {
        let activation = own::remove_users(&self.0.project, users).await?;
        // Where someone has credentials, the operator must learn which members may still admit them.
        Ok(if self.0.is_unused() { self.unless_unstarted(activation) } else { activation })
    }

    async fn loaded_accounts(&self) -> Result<Loaded> {
        match self.open()?.status().await.iter().find(|member| !member.is_confirmed()) {
            Some(member) => Err(Error::unavailable(member, "see `mesh status`")),
            None => own::composed_accounts(&self.0),
        }
    }

    fn export(&self, store: &SecretStore) -> Result<String> {
        own::render(&self.0, store, &[])
    }

    /// The members of an idle target are inspected too, so that they can be restarted one at a time.
    async fn inspect_servers(&self, traffic: Traffic, inspection: &mut Inspection) -> Result<()> {
        inspection.certificate = own::pending_certificate_step(&self.0);
        let cluster = self.open()?;
        if traffic == Traffic::Active || self.0.has_streams() {
            inspection.members =
                inspect_members(&cluster, self.0.bus(), &mut inspection.alarms).await;
        }
        Ok(())
    }

    async fn inspect_streams(&self, inspection: &mut Inspection) -> Result<genesis::Status> {
        inspection.read_streams(&self.0).await
    }
}

impl OwnCluster {
    pub(crate) fn members(&self) -> &[ClusterMember] {
        &self.0.bus().servers
    }

    /// Returns the client of the members that the bus directory records.
    pub(crate) fn open(&self) -> Result<Cluster> {
        let dir = self.0.project.bus_dir();
        recorded(&self.0.project)?.ok_or_else(|| {
            let hint =
                "run `mesh up` on this machine first, or restore the directory from a backup";
            Error::new(ErrorKind::Storage, "is not the bus directory of a cluster", hint)
                .at(dir.path())
        })
    }

    /// Sends the members their files, and waits until they have loaded them.
    pub(crate) async fn sync(&self) -> Result<Activation> {
        sync(&self.open()?, self.0.project.timeout).await
    }

    async fn sync_if_started(&self) -> Result<Activation> {
        Ok(self.unless_unstarted(self.sync().await?))
    }

    /// Treats a cluster like a stopped server if no member answers, and it is not known to have streams.
    fn unless_unstarted(&self, activation: Activation) -> Activation {
        let unreachable =
            activation.unconfirmed().iter().filter(|it| it.state == MemberState::Unreachable);
        let is_unstarted = unreachable.count() == 3 && !self.0.has_streams();
        own::unless_unused(&self.0, if is_unstarted { Activation::NoServer } else { activation })
    }
}

/// Returns the cluster that the bus directory records, without reading the mesh files.
pub(super) fn recorded(project: &Project) -> Result<Option<Cluster>> {
    let credential = project.controller_credential(BrokerKind::Nats);
    Ok(Cluster::open(&project.bus_dir())?.map(|cluster| cluster.with_credential(credential)))
}

/// Sends the members their files, and waits for up to `timeout` until they have loaded them.
pub(super) async fn sync(cluster: &Cluster, timeout: Duration) -> Result<Activation> {
    let mut members = cluster.sync(timeout).await;
    check_histories(&members)?;
    members.retain(|member| !member.is_confirmed());
    Ok(if members.is_empty() { Activation::Live } else { Activation::Unconfirmed(members) })
}

/// Gives the next change of the bus directory an ID, if that directory is a cluster's.
pub(crate) fn record_change(project: &Project) -> Result<()> {
    // `apply` recreates a lost list of members.
    let Ok(Some(cluster)) = recorded(project) else { return Ok(()) };
    Ok(cluster.record_change()?)
}

fn check_histories(members: &[MemberStatus]) -> Result<()> {
    check_terms(members)?;
    match members.iter().find(|member| member.state == MemberState::Diverged) {
        Some(it) => Err(outdated(format!("member {} has a change that this one lacks", it.name))),
        None => Ok(()),
    }
}

/// A running controller stops only for this. If it also stopped for being outdated, a command in a
/// colleague's copy would stop `mesh up` and its modules.
fn check_terms(members: &[MemberStatus]) -> Result<()> {
    match members.iter().find(|member| member.state == MemberState::Superseded) {
        Some(member) => {
            let message = format!("this controller has been superseded: {member}");
            Err(Error::refused(message, OUTDATED_HINT))
        }
        None => Ok(()),
    }
}

/// Checks, before `apply` changes anything, that `new` may replace the recorded members.
pub(crate) async fn check_members(project: &Project, new: &[ClusterMember]) -> Result<()> {
    // `apply` recreates a lost list of members.
    let Ok(Some(cluster)) = recorded(project) else { return Ok(()) };
    if cluster.members() == new {
        return Ok(());
    }
    let statuses = cluster.status().await;
    check_histories(&statuses)?;
    for (member, status) in cluster.members().iter().zip(statuses) {
        // It would stay in the cluster, but no revocation would reach it.
        if status.state != MemberState::Unreachable && !new.contains(member) {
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
    check_terms(&members)?;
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
            && let Err(error) = check_terms(&cluster.status().await)
        {
            return error;
        }
    }
}

/// Returns the members in the order of the mesh file, and adds their alarms.
async fn inspect_members(cluster: &Cluster, bus: &Bus, alarms: &mut Vec<Alarm>) -> Vec<Member> {
    let mut statuses = cluster.status().await;
    if statuses.iter().any(|status| status.state == MemberState::Pending) {
        sleep(RELOAD_GRACE).await;
        statuses = cluster.status().await;
    }
    let inspect = |(status, monitor)| Member::inspect(status, monitor, bus);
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
                let found = nats_alarms(&monitor, &varz, own::connection_limit(bus, &varz));
                let (found, disk) = tokio::join!(found, monitor.member_disk());
                alarms.extend(found.into_iter().chain(disk_alarm("the streams", disk)));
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
}
