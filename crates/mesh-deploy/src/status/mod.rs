//! The health of a mesh, as observed on the broker in use.

pub mod inspection;
mod metrics;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use mesh_admin::genesis::{self, Alarm, AlarmKind as Kind, Severity};
use mesh_control::controller::{
    self, ModuleStatus, NodeState, NodeStatus, ReleaseFailure, ReleaseStatus,
};
use mesh_control::messages::{MachineUser, ModuleState};
use mesh_core::identity::Principal;
use mesh_core::name::ModuleName;
use mesh_core::time::Timestamp;
use mesh_cutover::Phase;
use mesh_manifest::Inspect;
use mesh_server::monitor::Disk;
use serde::{Deserialize, Serialize};

use self::metrics::TIMEOUT;
pub use self::metrics::export_status;
use crate::apply::rollout;
use crate::broker::context::Account;
use crate::broker::health::{Inspection, Member, Scope, Server, Traffic, disk_alarm};
use crate::broker::{Broker, Brokers};
use crate::change::Change;
use crate::connect;
use crate::cutover::target;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::project::{BrokerKind, Project, never_applied};
use crate::run::up::Ready;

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

    /// Checks that dead letters can be read and left in place.
    ///
    /// RabbitMQ counts each such reading as a delivery. Nothing is checked if its management API is
    /// unavailable.
    ///
    /// # Errors
    /// [`Refused`](ErrorKind::Refused) if the dead-letter queue has a delivery limit.
    pub async fn check_listing(&self) -> Result<()> {
        let deployment = self.deployment()?;
        match deployment.brokers.amqp() {
            Some(amqp) if deployment.brokers.active()?.protocol() == BrokerKind::Amqp => {
                amqp.check_listing().await
            }
            Some(_) | None => Ok(()),
        }
    }

    async fn inspect(
        &self,
        scope: Scope,
        grant: Inspect,
        ignore_before: Option<Timestamp>,
    ) -> Result<Status> {
        let deployment = self.deployment()?;
        let brokers = &deployment.brokers;
        let active = brokers.active()?;
        let idle = brokers.iter().find(|broker| broker.protocol() != active.protocol());
        if !self.default_credentials_dir().exists() {
            return Err(never_applied());
        }
        if deployment.is_exported() && !self.bus_dir().is_supervised()? {
            let message =
                "a federation that runs from `mesh bus export` has no streams or controller";
            let hint =
                "`mesh credential list` checks the server, and `mesh federation guards` a gateway";
            return Err(Error::refused(message, hint));
        }

        let mut found = Inspection { scope, ignore_before, ..Inspection::default() };
        check_state(&deployment, active, &mut found).await?;
        if let Some(idle) = idle {
            idle.inspect_servers(Traffic::Idle, &mut found).await?;
        }
        active.inspect_servers(Traffic::Active, &mut found).await?;
        let state = Disk::of(&self.state_dir());
        // By default, a single server keeps its streams in the state directory.
        if found.server.as_ref().and_then(|server| server.disk) != state {
            found.alarms.extend(disk_alarm("the controller's state", state));
        }
        found.alarms.extend(brokers.data_loss_alarm());
        if found.scope == Scope::Audit {
            found.alarms.extend(rotation_alarms(brokers)?);
        }

        let mut bus = active.inspect_streams(&mut found).await.map_err(|mut error| {
            // The alarms about a server that has not been started would only repeat the error.
            if error.kind != ErrorKind::NotRunning {
                found
                    .alarms
                    .iter()
                    .for_each(|it| self.note(format!("{}; {}", it.message, it.hint)));
            }
            error.hint.extend(self.cutover_note().map(|note| format!("; {note}")));
            error
        })?;
        for alarm in &mut bus.alarms {
            alarm.name_publishers(|module| users_of(&deployment, module));
        }
        if let Some(idle) = idle {
            // The operator needs this to restart the members of a target one at a time.
            let healthy = found.members.iter().filter(|member| member.healthy).count();
            if idle.protocol() == BrokerKind::Nats && healthy > 1 {
                let target = idle.inspect_streams(&mut found).await;
                bus.replication = target.ok().and_then(|status| status.replication);
            }
            found.alarms.extend(idle_broker_alarm(idle, found.scope).await);
        }

        let controller = self.controller().status_for(grant).await;
        // On NATS, the controller also forwards dead letters and trims the stream.
        let needs_controller =
            active.protocol() == BrokerKind::Nats || deployment.files.has_hosts();
        if controller.is_ok() || needs_controller {
            found.alarms.extend(controller_alarms(&controller));
        }
        let warning = deployment.isolation_warning();
        found.alarms.extend(warning.map(|it| Alarm::new(Kind::Notice, it, "see docs/security.md")));
        bus.alarms.splice(..0, found.alarms);
        Ok(Status {
            server: found.server,
            members: found.members,
            controller: controller.ok(),
            leftovers: found.leftovers,
            unapplied: self.differs_from(&deployment.files),
            certificate: found.certificate.map(str::to_owned),
            cutover: self.cutover_note(),
            ..bus.into()
        })
    }
}

fn users_of(deployment: &Deployment, module: &ModuleName) -> Vec<String> {
    let instances = deployment.files.mesh().instances().filter(|it| it.module == *module);
    instances.map(|it| Principal::from(it).amqp_user()).collect()
}

/// Checks that the state directory describes the mesh that the brokers have.
async fn check_state(
    deployment: &Deployment,
    active: &dyn Broker,
    found: &mut Inspection,
) -> Result<()> {
    if found.scope == Scope::Audit
        && let Err(error) = active.refuse_if_outdated().await
    {
        found.alarms.push(Alarm::new(Kind::Configuration, error.message, error.hint));
        // The audit would advise making the broker match this directory.
        found.scope = Scope::Live;
    }
    if found.scope == Scope::Audit {
        if let Some(alarm) = target::stranded_events(deployment).await {
            found.alarms.push(alarm);
        } else if let Some(target) = deployment.brokers.target() {
            found.alarms.extend(target.early_use().await.unwrap_or_default());
        }
    }
    // After the alarms above, applying may be the wrong step.
    let project = &deployment.project;
    if found.alarms.is_empty() && project.is_restored() && !project.cutover_phase()?.is_active() {
        let message = "the state has been restored, but not applied";
        let hint = "review `mesh apply --dry-run`, then run `mesh apply`";
        found.alarms.push(Alarm::new(Kind::Configuration, message, hint));
    }
    Ok(())
}

/// Checks the broker of a cutover that does not receive the new events.
async fn idle_broker_alarm(idle: &dyn Broker, scope: Scope) -> Option<Alarm> {
    let project = &idle.context().project;
    let kind = match project.cutover_phase().ok()? {
        Phase::Idle if scope == Scope::Audit => Kind::Notice,
        Phase::Idle | Phase::Finishing | Phase::Finished => return None,
        _ => Kind::Cutover,
    };
    let name = match idle.protocol() {
        BrokerKind::Nats => "NATS, the cutover's target",
        BrokerKind::Amqp => "RabbitMQ, the cutover's source",
    };
    match project.connect_to(idle.protocol()).await {
        Ok(connection) => {
            connect::close(connection).await;
            None
        }
        Err(error) => {
            let message = format!("{name}, is unreachable: {}", error.message);
            let hint = "check that it is running, and see `mesh cutover status`";
            Some(Alarm::new(kind, message, hint))
        }
    }
}

/// After an interrupted rotation, the broker may expect a secret that the user does not have.
fn rotation_alarms(brokers: &Brokers) -> Result<Vec<Alarm>> {
    let mut names = BTreeSet::new();
    for broker in brokers.iter() {
        for Account { name, login, .. } in broker.accounts() {
            let record = broker.context().secret(login.as_str())?;
            names.extend(record.and_then(|record| record.document).map(|_| name));
        }
    }
    let alarm = |name| {
        let message = format!("the rotation of {name} is unfinished");
        Alarm::new(Kind::Configuration, message, format!("run `mesh credential rotate {name}`"))
    };
    Ok(names.into_iter().map(alarm).collect())
}

/// Returns the alarms about the controller and the nodes. A rollout in progress is not one.
fn controller_alarms(status: &Result<controller::Status>) -> Vec<Alarm> {
    match status {
        Ok(status) => {
            let hint = "check the log of `mesh up`, which runs the controller";
            let own =
                status.warnings.iter().map(|warning| Alarm::new(Kind::Controller, warning, hint));
            let releases = status.releases.iter().filter_map(release_alarm);
            let nodes = status.nodes.iter().flat_map(node_alarms);
            own.chain(releases).chain(nodes).chain(shared_user_alarm(&status.nodes)).collect()
        }
        Err(error) => vec![Alarm::new(Kind::Controller, &error.message, &error.hint)],
    }
}

/// Names the nodes whose modules run as this process's user, who owns the state directory.
fn shared_user_alarm(nodes: &[NodeStatus]) -> Option<Alarm> {
    let owner = MachineUser::current();
    let is_exposed = |node: &&NodeStatus| {
        let runs_modules = node.modules.iter().any(|module| module.is_managed);
        runs_modules && node.user.as_ref().is_some_and(|user| user.can_read(&owner))
    };
    let names = Vec::from_iter(nodes.iter().filter(is_exposed).map(|node| node.name.as_str()));
    (!names.is_empty()).then(|| {
        let names = names.join(", ");
        let message = format!("the modules on {names} run as a user that can read all of .mesh");
        Alarm::new(Kind::Notice, message, Ready::SHARED_USER_HINT)
    })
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
