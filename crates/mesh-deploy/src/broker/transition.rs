//! What new mesh files may do to the brokers.
//!
//! Stored events never move by themselves. So the NATS servers may be [replaced](Move) only while they
//! have no unhandled events: before their first start, while they are the target of a cutover that is
//! not under way, or when a drained server grows into a cluster. Whatever else would stay behind needs
//! an approval. A mesh leaves RabbitMQ only through a cutover, and never moves to it.

use mesh_core::name::InstanceName;
use mesh_manifest::{AdoptedServer, ClusterMember};

use super::Brokers;
use super::context::{Context, Role};
use super::interface::{Broker, Owner};
use super::nats::Nats;
use crate::error::{Error, ErrorKind, Result};
use crate::project::frozen;

/// The brokers of the files that were last applied, if any, and those of the new files.
#[derive(Clone, Copy)]
pub(crate) struct Transition<'a> {
    pub(crate) old: Option<&'a Brokers>,
    pub(crate) new: &'a Brokers,
}

/// The state that a plan depends on. `apply` refuses the plan if it has changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) is_cutover_active: bool,
    /// Whether NATS has carried events, or may have.
    pub(crate) may_hold_events: bool,
    /// Whether the NATS server of the new files runs with the mesh's accounts.
    pub(crate) is_nats_running: bool,
    /// Whether the old files are those of a backup, and so need not describe the consumers.
    pub(crate) is_restored: bool,
}

/// What new mesh files do to the NATS servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Move {
    /// The servers stay, or there are none.
    Stay,
    /// An adopted server has another address, which may lead to the same server.
    Readdress,
    /// One member of a cluster has new addresses. The other two keep the streams.
    ReaddressMember(InstanceName),
    /// A mesh on RabbitMQ gets its first NATS server.
    NameTarget,
    /// A mesh on RabbitMQ gives up its NATS server.
    DropTarget,
    /// A cluster replaces the single server that carries the events.
    Grow,
    /// Other servers take over, without the streams.
    Replace,
}

impl Move {
    fn between(old: Option<&Nats>, new: Option<&Nats>) -> Self {
        use Nats::{Cluster, Included, Jwt, Server};

        let (old, new) = match (old, new) {
            (None, None) => return Self::Stay,
            (None, Some(_)) => return Self::NameTarget,
            (Some(_), None) => return Self::DropTarget,
            (Some(old), Some(new)) => (old, new),
        };
        match (old, new) {
            (Server(_), Server(_)) => Self::Stay,
            (Cluster(old), Cluster(new)) => Self::of_members(old.members(), new.members()),
            (Included(old), Included(new)) => Self::of_address(&old.0.server, &new.0.server),
            (Jwt(old), Jwt(new)) => Self::of_address(&old.0.server, &new.0.server),
            (Server(old), Cluster(_)) if old.context().role == Role::Sole => Self::Grow,
            (Server(_), Cluster(_) | Included(_) | Jwt(_))
            | (Cluster(_), Server(_) | Included(_) | Jwt(_))
            | (Included(_), Server(_) | Cluster(_) | Jwt(_))
            | (Jwt(_), Server(_) | Cluster(_) | Included(_)) => Self::Replace,
        }
    }

    /// A member's name must stay, because it identifies the member's replicas.
    fn of_members(old: &[ClusterMember], new: &[ClusterMember]) -> Self {
        let changed = Vec::from_iter(new.iter().filter(|member| !old.contains(member)));
        if let [member] = changed[..]
            && old.iter().any(|it| it.name == member.name)
        {
            return Self::ReaddressMember(member.name.clone());
        }
        if old == new { Self::Stay } else { Self::Replace }
    }

    fn of_address(old: &AdoptedServer, new: &AdoptedServer) -> Self {
        let is_same = old.url == new.url && old.servers == new.servers;
        if is_same { Self::Stay } else { Self::Readdress }
    }

    /// Returns whether the servers of the new files are known to lack the streams of the old ones.
    pub(crate) fn changes_servers(&self) -> bool {
        match self {
            Self::Stay | Self::Readdress | Self::ReaddressMember(_) => false,
            Self::NameTarget | Self::DropTarget | Self::Grow | Self::Replace => true,
        }
    }
}

impl Transition<'_> {
    /// Returns what happens to the NATS servers. The first files move nothing.
    pub(crate) fn servers(self, facts: Facts) -> Move {
        match Move::between(self.current().nats(), self.new.nats()) {
            // A server without events has nothing that the cluster must take over.
            Move::Grow if !facts.may_hold_events => Move::Replace,
            servers => servers,
        }
    }

    fn current(&self) -> &Brokers {
        self.old.unwrap_or(self.new)
    }

    /// Observes the facts, unless NATS shows that this directory is outdated.
    pub(crate) async fn gather_facts(self) -> Result<Facts> {
        let current = self.current().nats();
        let servers = Move::between(current, self.new.nats());
        let mut is_nats_running = false;
        if let Some(nats) = self.new.nats().filter(|_| !servers.changes_servers()) {
            // The new address of a target may lead to a server that is new to the mesh.
            if servers != Move::Readdress || nats.context().role != Role::Target {
                nats.refuse_if_outdated().await?;
            }
            is_nats_running = nats.is_running().await?;
        }
        let project = &self.new.primary().context().project;
        let current = current.map(|nats| nats.context());
        Ok(Facts {
            is_cutover_active: project.cutover_phase()?.is_active(),
            may_hold_events: current.is_some_and(|nats| nats.has_streams() && !nats.is_unused()),
            is_nats_running,
            is_restored: project.is_restored(),
        })
    }

    /// Returns whether a broker that someone else runs gets its first accounts.
    pub(crate) fn is_installation(self) -> bool {
        let is_foreign = |broker: &dyn Broker| broker.owner() == Owner::Other;
        let before = |broker: &dyn Broker| self.old?.get(broker.protocol());
        self.new.iter().any(|broker| is_foreign(broker) && !before(broker).is_some_and(is_foreign))
    }

    /// Describes the parts of the files that have a surprising effect on these brokers, or none.
    pub(crate) fn warnings(self) -> Vec<String> {
        let old = self.current().nats();
        let left = old.filter(|_| Move::between(old, self.new.nats()).changes_servers());
        let mut warnings = Vec::from_iter(left.and_then(Nats::leaving_note));
        let Brokers::Amqp { source, target } = self.new else { return warnings };
        let files = &source.context().files;
        if files.has_realms() && target.is_none() {
            let warning = "`realms` has no effect until the mesh has a NATS bus; on RabbitMQ, create \
                the gateways' users yourself";
            warnings.push(warning.to_owned());
        }
        for (before, after) in files.kept_consumers(&self.current().primary().context().files) {
            if after.manifest.consumes.iter().any(|it| !before.manifest.consumes.contains(it)) {
                warnings.push(format!(
                    "while the old code of {} runs, a burst of events for its new pattern is \
                     dead-lettered within seconds; start the new code first, or publish them only afterwards",
                    after.manifest.name
                ));
            }
        }
        warnings
    }

    /// Describes what a mesh loses with its virtual host, or with a NATS server that it has used.
    pub(crate) fn left_behind(self, facts: Facts) -> Vec<String> {
        let old = self.current();
        let mut losses = Vec::new();
        if old.amqp().zip(self.new.amqp()).is_some_and(|(old, new)| old.vhost() != new.vhost()) {
            losses.push("all queued events stay behind in the old virtual host");
        }
        if facts.may_hold_events {
            losses.extend(match self.servers(facts) {
                Move::Stay | Move::Readdress | Move::ReaddressMember(_) | Move::NameTarget => None,
                // Only a target may be given up after it has been used.
                Move::DropTarget | Move::Replace => {
                    Some("any dead letters stay behind on the former target")
                }
                Move::Grow if !old.primary().context().files.has_realms() => None,
                Move::Grow => Some("any state that gateways keep on the bus stays behind"),
            });
        }
        losses.into_iter().map(str::to_owned).collect()
    }

    /// Refuses the edits that no approval makes safe. It does no I/O.
    pub(crate) fn check(self, facts: Facts) -> Result<()> {
        self.check_use_of_amqp()?;
        let Some(old) = self.old.map(|old| old.primary().context()) else { return Ok(()) };
        let new = self.new.primary().context();
        check_fixed_settings(old, new, facts)?;
        if facts.may_hold_events { self.check_stored_events(old, new, facts) } else { Ok(()) }
    }

    /// Refuses a move from NATS to AMQP, and the assignments that AMQP cannot serve.
    fn check_use_of_amqp(self) -> Result<()> {
        let names_amqp = |brokers: &Brokers| brokers.primary().context().bus().amqp.is_some();
        let adds_amqp = names_amqp(self.new) && !self.old.is_some_and(names_amqp);
        if adds_amqp && self.current().amqp().is_none() {
            let hint = "remove `[bus.amqp]`, or start a mesh for RabbitMQ in another directory";
            return Err(Error::refused("this mesh already runs on NATS", hint));
        }
        if let Some(amqp) = self.new.amqp()
            && let Some(module) =
                amqp.context().files.mesh().modules().find(|module| module.needs_nats())
        {
            let message = format!("the assignment of {} needs NATS", module.manifest.name);
            let hint =
                "remove `consumer`, `shared = true` and `start_from` until `mesh cutover finish`";
            return Err(Error::refused(message, hint));
        }
        Ok(())
    }

    /// Refuses the edits that would strand or lose the events on NATS.
    fn check_stored_events(self, old: &Context, new: &Context, facts: Facts) -> Result<()> {
        let changes_account = old.bus().account_prefix != new.bus().account_prefix;
        let strands_events = match self.servers(facts) {
            // A rollback has drained the target, so it can be given up.
            Move::NameTarget | Move::DropTarget => return Ok(()),
            Move::Replace if self.current().target().is_some() => return Ok(()),
            Move::Replace => true,
            // `growth::check` decides whether the bus is drained.
            Move::Grow if !changes_account => return Ok(()),
            Move::Grow | Move::Stay | Move::Readdress | Move::ReaddressMember(_) => changes_account,
        };
        if strands_events {
            let message = "cannot change the servers or `account_prefix` of an existing bus, because its \
            stored events would stay behind";
            let hint = "restore `[bus]`; one server can grow to three, and one member at a time can get \
            new addresses if it keeps its name";
            return Err(Error::refused(message, hint));
        }
        // At the next start, publishers could reconnect before these consumers are updated. After a
        // restore, refusing would be worse: that start would return the consumers to the backup's.
        let consumers = new.files.changed_consumers(&old.files);
        let is_stopped = self.new.primary().owner() == Owner::Mesh && !facts.is_nats_running;
        if is_stopped && !facts.is_restored && !consumers.is_empty() {
            return Err(not_running(&consumers.join(", ")));
        }
        Ok(())
    }

    /// Refuses to delete consumers unless the mesh's server runs, or has none.
    pub(crate) fn check_pruning(self, facts: Facts) -> Result<()> {
        // A new cluster has no consumers to delete.
        let is_stopped = !facts.is_nats_running && self.servers(facts) != Move::Grow;
        match self.new {
            Brokers::Nats(_) if facts.may_hold_events && is_stopped => {
                Err(not_running("consumers"))
            }
            Brokers::Nats(_) | Brokers::Amqp { .. } => Ok(()),
        }
    }
}

/// Refuses to change what a cutover or an existing mesh depends on.
fn check_fixed_settings(old: &Context, new: &Context, facts: Facts) -> Result<()> {
    if facts.is_cutover_active && !old.files.is_same_except_event_limits(&new.files) {
        return Err(frozen("change anything but `[bus.events]` in the mesh file"));
    }
    if let Some(name) = new.files.changed_manifest(&old.files).filter(|_| facts.is_cutover_active) {
        return Err(frozen(&format!("change anything but `version` and `[run]` in {name}")));
    }
    let was_on_amqp = old.role == Role::Source;
    if was_on_amqp && new.bus().amqp.is_none() {
        let hint = "restore `[bus.amqp]`; `mesh cutover` moves the mesh to NATS";
        return Err(Error::refused("cannot leave the mesh's virtual host without a cutover", hint));
    }
    let has_been_used = was_on_amqp || facts.may_hold_events;
    if has_been_used && old.bus().controller != new.bus().controller {
        let hint = "restore `controller` under `[bus]`";
        return Err(Error::refused("cannot rename the controller of an existing mesh", hint));
    }
    Ok(())
}

fn not_running(consumers: &str) -> Error {
    let message = format!("cannot update {consumers}: the bus is not running");
    Error::new(ErrorKind::NotRunning, message, "start `mesh up`, then run this command again")
}
