//! The health of a mesh, as observed on the broker in use.

mod metrics;
mod servers;

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use mesh_admin::adoption::{ManagedAccounts, check_idle};
use mesh_admin::genesis::{
    self, Alarm, AlarmKind as Kind, FloorFile, ONE_ACCOUNT_WARNING, Severity, SkippedCheck,
};
use mesh_admin::secrets::SecretStore;
use mesh_control::controller::{
    self, ModuleStatus, NodeState, NodeStatus, ReleaseFailure, ReleaseStatus,
};
use mesh_control::messages::ModuleState;
use mesh_core::port::{BrokerAccounts as _, Clock as _, Connection, QueueInfo};
use mesh_core::time::Timestamp;
use mesh_core::topology::{AmqpExchange, ConsumerRef, StreamName, is_lavinmq};
use mesh_cutover::Phase;
use mesh_manifest::{Inspect, Isolation};
use mesh_transport_util::SystemClock;
use serde::{Deserialize, Serialize};

pub(crate) use self::metrics::TIMEOUT;
pub use self::metrics::export_status;
pub use self::servers::{Member, Server};
use crate::broker::adopted::{Adopted, Progress};
use crate::broker::amqp::{Amqp, Export, LAVINMQ_HINT, LAVINMQ_WARNING, api_error};
use crate::broker::{self, queues};
use crate::change::Change;
use crate::deployment::{Account, Deployment};
use crate::error::{Error, ErrorKind, Result};
use crate::project::{BrokerKind, Project, never_applied};
use crate::{connect, rollout, target, tls};

/// Lost data cannot be repaired, so its alarm is critical for a time, and then a notice.
const LOSS_CRITICAL_TIME: Duration = Duration::from_secs(60 * 60);
const LOSS_NOTICE_TIME: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The result of [`Project::status`].
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// Whether no alarm is more severe than [`Severity::Info`].
    pub ok: bool,
    /// The NATS server, if the mesh is on a single one whose monitoring port is known.
    pub server: Option<Server>,
    /// The NATS servers, if the mesh is on a cluster or is moving to one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Member>,
    /// The nodes, if the controller is running.
    pub controller: Option<controller::Status>,
    /// The streams, consumers and dead letters, and all alarms, the most severe first.
    #[serde(flatten)]
    pub bus: genesis::Status,
    /// The RabbitMQ queues and bindings that only [`Approval::Prune`](crate::Approval::Prune) removes.
    #[serde(skip_deserializing)]
    pub leftovers: Vec<Change>,
    /// Whether the mesh files differ from those last applied.
    pub unapplied: bool,
    /// The next step of a certificate rotation.
    pub certificate: Option<String>,
    /// A description of the cutover that is under way.
    pub cutover: Option<String>,
}

/// Describes a standalone bus, which has no mesh file, managed server or controller.
impl From<genesis::Status> for Status {
    fn from(mut bus: genesis::Status) -> Self {
        bus.alarms.sort_by_key(|alarm| Reverse(alarm.severity));
        Self {
            ok: bus.alarms.iter().all(|alarm| alarm.severity == Severity::Info),
            server: None,
            members: Vec::new(),
            controller: None,
            bus,
            leftovers: Vec::new(),
            unapplied: false,
            certificate: None,
            cutover: None,
        }
    }
}

/// How much an inspection checks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The servers, streams, consumers and nodes.
    Live,
    /// Also the accounts, permissions and bindings. This may log in as every user of an adopted
    /// server, and exports RabbitMQ's definitions, so it must not be repeated every few seconds.
    Audit,
}

impl Project {
    /// Inspects the broker that carries the events, and the controller. Dead letters from before
    /// `ignore_dead_letters_before` raise no alarm.
    ///
    /// # Errors
    /// Fails if that broker cannot be inspected. Any alarms about its servers are then sent as notes.
    pub async fn status(&self, ignore_dead_letters_before: Option<Timestamp>) -> Result<Status> {
        self.inspect(Scope::Audit, Inspect::Contents, ignore_dead_letters_before).await
    }

    /// Like [`status`](Self::status), but cheap enough to poll: it does not compare the broker's
    /// accounts, permissions and bindings with the mesh files.
    ///
    /// # Errors
    /// Fails if the broker that carries the events cannot be inspected.
    pub async fn live_status(&self) -> Result<Status> {
        self.inspect(Scope::Live, Inspect::Contents, None).await
    }

    pub(crate) async fn inspect(
        &self,
        mut scope: Scope,
        grant: Inspect,
        ignore_before: Option<Timestamp>,
    ) -> Result<Status> {
        let deployment = self.deployment()?;
        let broker = deployment.active_broker()?;
        if !self.default_credentials_dir().exists() {
            return Err(never_applied());
        }

        let mut alarms = Vec::new();
        if scope == Scope::Audit
            && let Err(error) = deployment.refuse_if_outdated_on(broker).await
        {
            alarms.push(Alarm::new(Kind::Configuration, error.message, error.hint));
            // The audit would advise making the broker match this directory.
            scope = Scope::Live;
        }
        if broker == BrokerKind::Amqp && scope == Scope::Audit {
            match target::stranded_events(&deployment).await {
                Some(alarm) => alarms.push(alarm),
                None => alarms.extend(target_alarms(&deployment).await.unwrap_or_default()),
            }
        }
        // After the alarms above, applying may be the wrong step.
        if alarms.is_empty() && self.is_restored() && !self.cutover_phase()?.is_active() {
            let message = "the state has been restored, but not applied";
            alarms.push(Alarm::new(
                Kind::Configuration,
                message,
                "review `mesh apply --dry-run`, then run `mesh apply`",
            ));
        }
        let (server, members) = servers::inspect(&deployment, broker, &mut alarms).await?;
        alarms.extend(data_loss_alarm(&deployment));
        if scope == Scope::Audit {
            alarms.extend(rotation_alarms(&deployment)?);
        }
        if let Some(server) = Adopted::new(&deployment) {
            // No events depend on the idle target of a cutover.
            let outage =
                if broker == BrokerKind::Nats { Kind::Server } else { Kind::Configuration };
            if scope == Scope::Audit {
                alarms.extend(adoption_alarms(&server, outage).await);
                // A failure to connect has just become an alarm.
                let unreached = server.unreached_members().await.unwrap_or_default();
                alarms.extend(unreached.map(|part| {
                    Alarm::new(
                        Kind::Notice,
                        format!("not checked: {part}"),
                        "see docs/reference/adoption.md",
                    )
                }));
            } else if broker == BrokerKind::Nats
                && let Err(error) = server.check_one_member().await
            {
                alarms.push(Alarm::new(outage, error.message, error.hint));
            }
        }

        let inspected = inspect_broker(&deployment, broker, scope, ignore_before).await;
        let (mut bus, leftovers) = inspected.map_err(|mut error| {
            let is_own = server.is_some() && deployment.runs_nats();
            if is_own && self.bus_dir().has_server().is_ok_and(|runs| !runs) {
                error = Error::new(
                    ErrorKind::NotRunning,
                    "the bus is not running",
                    servers::START_HINT,
                );
            } else {
                alarms.iter().for_each(|it| self.note(format!("{}; {}", it.message, it.hint)));
            }
            error.hint.extend(self.cutover_note().map(|note| format!("; {note}")));
            error
        })?;

        // The operator needs this to restart the members of a target one at a time.
        if broker == BrokerKind::Amqp && members.iter().filter(|member| member.healthy).count() > 1
        {
            let target = inspect_broker(&deployment, BrokerKind::Nats, scope, None).await;
            bus.replication = target.ok().and_then(|(status, _)| status.replication);
        }

        alarms.extend(other_broker_alarm(&deployment, broker, scope).await);
        if broker == BrokerKind::Nats && !deployment.runs_nats() {
            let disks = "the disks of an adopted server".to_owned();
            bus.genesis.unsupported.push(SkippedCheck::Other(disks));
        }

        let controller = self.controller().status_for(grant).await;
        // On NATS, the controller also forwards dead letters and trims the stream.
        if controller.is_ok() || broker == BrokerKind::Nats || deployment.has_hosts() {
            alarms.extend(controller_alarms(&controller));
        }
        if deployment.has_nats() && deployment.bus().isolation == Isolation::OneAccount {
            alarms.push(Alarm::new(Kind::Notice, ONE_ACCOUNT_WARNING, "see docs/security.md"));
        }
        if bus.broker.as_deref().is_some_and(is_lavinmq) {
            alarms.push(Alarm::new(Kind::Notice, LAVINMQ_WARNING, LAVINMQ_HINT));
        }
        bus.alarms.splice(..0, alarms);
        Ok(Status {
            server,
            members,
            controller: controller.ok(),
            leftovers,
            unapplied: self.differs_from(&deployment.files),
            certificate: tls::pending_step(&self.bus_dir(), &deployment.bus().tls)
                .map(str::to_owned),
            cutover: self.cutover_note(),
            ..bus.into()
        })
    }
}

/// Reports that NATS has recently lost EVENTS.
pub(crate) fn data_loss_alarm(deployment: &Deployment) -> Option<Alarm> {
    let time = FloorFile::new(deployment.project.floors_file()).recreated()?;
    let age = SystemClock::new().now().saturating_since(time);
    let is_unused = deployment.is_on_amqp() && !deployment.project.was_armed();
    let kind = if age < LOSS_CRITICAL_TIME { Kind::DataLoss } else { Kind::Notice };
    let message = format!("NATS had lost its data, and EVENTS was created again at {time}");
    let hint = "any events that it held unhandled are gone; check that its storage is persistent. \
                This counts as unhealthy for one hour";
    (age < LOSS_NOTICE_TIME && !is_unused).then(|| Alarm::new(kind, message, hint))
}

/// Checks the broker of a cutover that does not receive the new events.
async fn other_broker_alarm(
    deployment: &Deployment,
    active: BrokerKind,
    scope: Scope,
) -> Option<Alarm> {
    let kind = match deployment.project.cutover_phase().ok()? {
        _ if !deployment.is_on_amqp() || !deployment.has_nats() => return None,
        Phase::Idle if scope == Scope::Audit => Kind::Notice,
        Phase::Idle | Phase::Finishing | Phase::Finished => return None,
        _ => Kind::Cutover,
    };
    let (other, name) = match active {
        BrokerKind::Amqp => (BrokerKind::Nats, "NATS, the cutover's target"),
        BrokerKind::Nats => (BrokerKind::Amqp, "RabbitMQ, the cutover's source"),
    };
    match deployment.project.connect_to(other).await {
        Ok(connection) => {
            connect::close(connection).await;
            None
        }
        Err(error) => {
            let message = format!("{name}, is unreachable: {}", error.message);
            Some(Alarm::new(
                kind,
                message,
                "check that it is running, and see `mesh cutover status`",
            ))
        }
    }
}

/// Returns the state of the streams or queues, and RabbitMQ's leftovers.
async fn inspect_broker(
    deployment: &Deployment,
    broker: BrokerKind,
    scope: Scope,
    ignore_before: Option<Timestamp>,
) -> Result<(genesis::Status, Vec<Change>)> {
    let controller = deployment.project.connect_to(broker).await?;
    let mut status =
        genesis::Status::inspect(&deployment.genesis(), &controller, ignore_before).await?;
    status.broker.get_or_insert_with(|| controller.system().to_owned());
    let mut leftovers = Vec::new();
    if broker == BrokerKind::Amqp && deployment.project.management_file().exists() {
        match inspect_queues(deployment, &controller, scope, &mut status).await {
            Ok(found) => leftovers = found,
            Err(error) => {
                status.alarms.push(Alarm::new(Kind::Configuration, error.message, error.hint));
            }
        }
    }
    connect::close(controller).await;
    Ok((status, leftovers))
}

/// Checks what only RabbitMQ's management API shows: users, policies, bindings and other queues.
async fn inspect_queues(
    deployment: &Deployment,
    controller: &Connection,
    scope: Scope,
    status: &mut genesis::Status,
) -> Result<Vec<Change>> {
    let amqp = Amqp::new(deployment)?;
    if amqp.api.has_resource_alarm().await.map_err(api_error)? {
        let message = "the broker blocks publishers because of a memory or disk alarm";
        status.alarms.push(Alarm::new(Kind::Server, message, "see `rabbitmq-diagnostics alarms`"));
    }
    let deliveries = amqp.deliveries().await?;
    let unacknowledged = amqp.api.unacknowledged().await.map_err(api_error)?;
    for consumer in &mut status.consumers {
        consumer.deliveries = deliveries.get(&consumer.consumer).copied();
        // AMQP counts only ready events, but a running module can hold thousands for their retries.
        if consumer.consumer.stream == StreamName::Events && consumer.has_subscriber == Some(true) {
            let queues = consumer.consumer.amqp_queues();
            consumer.in_flight = queues.iter().map(|queue| unacknowledged.get(queue)).sum();
            consumer.pending =
                consumer.pending.map(|ready| ready + consumer.in_flight.unwrap_or(0));
        }
    }
    if let Some(events) = status.streams.iter_mut().find(|it| it.stream == StreamName::Events) {
        events.published = amqp.api.published(AmqpExchange::Events.as_str()).await.ok().flatten();
    }
    if scope == Scope::Live {
        // Only the audit reads the policies, which give most queues their dead-letter exchange.
        let consumers = status.consumers.iter().map(|it| it.consumer.to_string());
        let consumers: HashSet<String> = consumers.collect();
        status.alarms.retain(|it| it.doubted_queue().is_none_or(|name| !consumers.contains(name)));
        return Ok(Vec::new());
    }
    check_dead_letter_exchanges(deployment, &amqp, &mut status.alarms).await?;

    let export = amqp.export().await?;
    status.alarms.extend(access_alarms(deployment, &export)?);
    status.alarms.extend(export.policy_alarms(deployment)?);
    if export.is_lavinmq()
        && let Ok(reader) = "controller".parse()
    {
        let dead = amqp.api.queue(&ConsumerRef::new(StreamName::EventsDead, reader)).await;
        status.alarms.extend(dead.map_err(api_error)?.as_ref().and_then(overflow_alarm));
    }
    let mut leftovers = Vec::new();
    for change in queues::changes(None, deployment, &export, Some(controller)).await? {
        match change {
            Change::Bind { queue, key } => {
                status.alarms.push(Alarm::new(
                    Kind::Missing,
                    format!("{queue} does not receive {key}"),
                    "run `mesh apply`",
                ));
            }
            Change::Delete { .. } | Change::Unbind { .. } => leftovers.push(change),
            _ => {}
        }
    }
    let checked = [SkippedCheck::Policies, SkippedCheck::Listing];
    status.genesis.unsupported.retain(|check| !checked.contains(check));
    Ok(leftovers)
}

/// Replaces the doubts about dead-letter exchanges with what the queues' policies show.
async fn check_dead_letter_exchanges(
    deployment: &Deployment,
    amqp: &Amqp<'_>,
    alarms: &mut Vec<Alarm>,
) -> Result<()> {
    for spec in deployment.files.composition().topology().consumers() {
        let name = spec.reference.to_string();
        let is_doubt = |alarm: &Alarm| alarm.doubted_queue() == Some(name.as_str());
        if !spec.legacy && !alarms.iter().any(is_doubt) {
            continue;
        }
        let queue = amqp.api.queue(&spec.reference).await.map_err(api_error)?;
        alarms.retain(|alarm| !is_doubt(alarm));
        let expected = AmqpExchange::EventsDead.as_str();
        if queue.is_some_and(|queue| queue.dead_letter_exchange.as_deref() != Some(expected)) {
            let message =
                format!("{} has no dead-letter exchange {expected}", spec.reference.display_name());
            let hint = "rejected events are lost: run `mesh apply`, and remove other policies from the queue";
            alarms.push(Alarm::new(Kind::Missing, message, hint));
        }
    }
    Ok(())
}

/// Warns if LavinMQ's dead-letter queue has a size limit, and has used half of it.
fn overflow_alarm(dead: &QueueInfo) -> Option<Alarm> {
    let used = dead.bytes;
    let limit = dead.max_bytes.filter(|limit| used >= limit / 2)?;
    Some(Alarm::new(
        Kind::StreamFull,
        format!(
            "mesh.events.dead holds {used} of {limit} bytes; LavinMQ destroys what does not fit"
        ),
        "make room with `mesh dlq`, and remove the limit as docs/reference/lavinmq.md describes",
    ))
}

/// Checks that RabbitMQ admits exactly the active users, with the permissions of the mesh files.
fn access_alarms(deployment: &Deployment, export: &Export) -> Result<Vec<Alarm>> {
    let mut alarms = Vec::new();
    for login in export.rows("permissions").filter_map(|row| row["user"].as_str()) {
        if deployment.secret(login)?.is_some_and(|record| !record.state.is_active()) {
            let hint = format!("run `mesh credential revoke {login}`");
            alarms.push(Alarm::new(
                Kind::Configuration,
                format!("{login} still has access to the broker"),
                hint,
            ));
        }
    }
    // A cutover changes the permissions.
    if deployment.project.cutover_phase()?.is_active() {
        return Ok(alarms);
    }
    for user in export.drifted_users(deployment)? {
        alarms.push(Alarm::new(
            Kind::Configuration,
            format!("the permissions of {user} differ from the mesh files"),
            "run `mesh apply`",
        ));
    }
    Ok(alarms)
}

/// Checks that nothing uses the target before a cutover has begun.
async fn target_alarms(deployment: &Deployment) -> Result<Vec<Alarm>> {
    let is_stopped = deployment.runs_nats() && !broker::own::is_running(deployment)?;
    let mut alarms = Vec::new();
    if !deployment.has_streams() || is_stopped || deployment.project.was_armed() {
        return Ok(alarms);
    }
    if let Some(server) = Adopted::new(deployment) {
        let alarm = |user| {
            let message = format!("on the cutover's target, {user} is connected");
            Alarm::new(Kind::Cutover, message, "keep the mesh on its current broker for now")
        };
        return Ok(server.clients().await?.into_keys().map(alarm).collect());
    }
    let accounts = ManagedAccounts::new(deployment.bus(), &[]);
    for monitor in broker::monitors(deployment)? {
        for finding in check_idle(&monitor.snapshot().await?, &accounts) {
            let alarm = Alarm::new(
                Kind::Cutover,
                format!("on the cutover's target, {}", finding.message),
                finding.hint,
            );
            // Each member has its own clients, but reports the same streams.
            if !alarms.contains(&alarm) {
                alarms.push(alarm);
            }
        }
    }
    Ok(alarms)
}

/// After an interrupted rotation, the broker may expect a secret that the user does not have.
fn rotation_alarms(deployment: &Deployment) -> Result<Vec<Alarm>> {
    let mut names = BTreeSet::new();
    for broker in deployment.brokers() {
        for Account { name, login, .. } in deployment.accounts(broker) {
            let record = SecretStore::read_record(&deployment.project.store_dir(broker), &login)?;
            names.extend(record.and_then(|record| record.document).map(|_| name));
        }
    }
    let alarm = |name| {
        let message = format!("the rotation of {name} is unfinished");
        Alarm::new(Kind::Configuration, message, format!("run `mesh credential rotate {name}`"))
    };
    Ok(names.into_iter().map(alarm).collect())
}

/// Checks an adopted server's accounts, its members, and the modules' path to the streams. `outage`
/// is the kind of alarm for what stops events, or soon may.
async fn adoption_alarms(server: &Adopted<'_>, outage: Kind) -> Vec<Alarm> {
    let failed = |error: Error| Alarm::new(outage, error.message, error.hint);
    let accounts = match server.inspect().await {
        Ok(Progress::Waiting(step)) => {
            let message = "the mesh's latest accounts are not live on the server";
            Some(Alarm::new(Kind::Configuration, message, step))
        }
        Ok(Progress::Done(activation)) => activation.unconfirmed().first().map(|silent| {
            let message = format!("{silent}; it may admit revoked users");
            Alarm::new(outage, message, "ask the server's owner to check the cluster")
        }),
        Err(error) => return vec![failed(error)],
    };
    accounts.into_iter().chain(server.check_streams().await.err().map(failed)).collect()
}

/// Returns the alarms about the controller and the nodes. A rollout in progress is not one.
fn controller_alarms(status: &Result<controller::Status>) -> Vec<Alarm> {
    match status {
        Ok(status) => {
            let hint = "check the log of `mesh up`, which runs the controller";
            let own =
                status.warnings.iter().map(|warning| Alarm::new(Kind::Controller, warning, hint));
            let releases = status.releases.iter().filter_map(release_alarm);
            own.chain(releases).chain(status.nodes.iter().flat_map(node_alarms)).collect()
        }
        Err(error) => vec![Alarm::new(Kind::Controller, &error.message, &error.hint)],
    }
}

fn release_alarm(release: &ReleaseStatus) -> Option<Alarm> {
    let module = &release.module;
    let ReleaseFailure { version, node, reason, .. } = release.failure.as_ref()?;
    Some(
        Alarm::new(
            Kind::Rollout,
            format!("the rollout of {module} {version} has failed on {node}: {reason}"),
            format!(
                "see `mesh logs {module}`; correct or revert the manifest, and run `mesh apply`"
            ),
        )
        .about(module),
    )
}

/// Returns an alarm for each module that has failed, or else at most one for the node.
fn node_alarms(node: &NodeStatus) -> Vec<Alarm> {
    let name = &node.name;
    let detail = node.detail.as_deref().unwrap_or("no reason was reported");
    let alarm = match node.state {
        NodeState::NotEnrolled if rollout::needs_host(node) => Alarm::new(
            Kind::Node,
            format!("node {name} is not enrolled, so its modules are not started"),
            format!("enrol it with `mesh node token {name}`, or delete it from the mesh file"),
        ),
        _ if node.is_quiet => Alarm::new(
            Kind::Node,
            format!("node {name} is quiet: its host sends no heartbeats"),
            format!("start `mesh up --join` there, or use `mesh node token {name} --replace`"),
        ),
        NodeState::Failed if node.has_failed_modules => {
            return node.modules.iter().filter_map(|module| module_alarm(node, module)).collect();
        }
        NodeState::Failed => Alarm::new(
            Kind::Node,
            format!("node {name} has failed: {detail}"),
            "see the log of its host",
        ),
        NodeState::NotEnrolled | NodeState::Pending | NodeState::Complete => return Vec::new(),
    };
    vec![alarm.about(name)]
}

fn module_alarm(node: &NodeStatus, module: &ModuleStatus) -> Option<Alarm> {
    let name = format!("{}.{}", node.name, module.name);
    let cause = module.error.as_deref().unwrap_or("no reason was reported");
    let hint = format!("see `mesh logs {} --node {}`", module.name, node.name);
    let alarm = Alarm::new(Kind::Node, format!("module {name} has failed: {cause}"), hint);
    (module.state == Some(ModuleState::Failed)).then(|| alarm.about(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limited_dead_letter_queue_raises_an_alarm_when_half_full() {
        for (max_bytes, expected) in [(None, false), (Some(102), false), (Some(100), true)] {
            let queue = QueueInfo { bytes: 50, max_bytes, ..QueueInfo::default() };
            assert_eq!(overflow_alarm(&queue).is_some(), expected);
        }
    }
}
