//! Decides what `apply` will do.
//!
//! [`Project::plan`] takes these steps, none of which changes a broker or a credential:
//!
//! 1. Read the current files (`new`) and those last applied (`old`), refuse an outdated state
//!    directory, and gather the [`Facts`].
//! 2. Refuse the edits that no approval makes safe ([`check_transition`], which does no I/O).
//! 3. List the changes that follow from the files alone ([`Plan::new`]).
//! 4. Add the differences from each broker.
//! 5. Add a loss for each backlog that a moved or renamed module would leave behind.

use futures_util::future::BoxFuture;
use mesh_admin::genesis::{Mode, ONE_ACCOUNT_WARNING};
use mesh_admin::secrets::read_credential;
use mesh_core::event::DeliverySettings;
use mesh_core::name::ConsumerName;
use mesh_core::port::{Connection, Resource};
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_manifest::{AssignedModule, Bus, ClusterMember, Isolation, Mesh};
use mesh_policy::perm::Diff;

use crate::accounts::Stores;
use crate::broker::adopted::Adopted;
use crate::broker::amqp::Amqp;
use crate::broker::{growth, own, queues};
use crate::change::{Approval, Change};
use crate::connect::close;
use crate::deployment::{Account, Deployment};
use crate::error::{Error, ErrorKind, Result};
use crate::files::MeshFiles;
use crate::project::{BrokerKind, Project, WRONG_DIRECTORY, frozen};
use crate::{issued, releases, rollout, target, tls};

/// The changes that would make the brokers match the current mesh files.
#[derive(Debug, Clone)]
pub struct Plan {
    pub(crate) old: Option<Deployment>,
    pub(crate) new: Deployment,
    pub(crate) facts: Facts,
    pub(crate) changes: Vec<Change>,
    /// Whether `apply` updates RabbitMQ.
    pub(crate) updates_amqp: bool,
    notes: Vec<String>,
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

impl Plan {
    /// Returns the files that were last applied, or `None` before the first time.
    #[must_use]
    pub fn old_files(&self) -> Option<&MeshFiles> {
        self.old.as_ref().map(|old| &*old.files)
    }

    /// Returns the files that the plan applies. Later edits do not affect it.
    #[must_use]
    pub fn new_files(&self) -> &MeshFiles {
        &self.new.files
    }

    /// Returns the changes to permissions, or `None` if nothing has been applied before.
    #[must_use]
    pub fn permissions(&self) -> Option<Diff<'_>> {
        Some(Diff::new(self.old_files()?.composition(), self.new_files().composition()))
    }

    /// Returns the changes to streams, consumers, queues, grants and existing users.
    #[must_use]
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// Returns the warnings about the mesh files, and the effects on running modules.
    #[must_use]
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Returns the approvals without which [`Project::apply`] changes nothing.
    #[must_use]
    pub fn required_approvals(&self) -> Vec<Approval> {
        let mut needed: Vec<_> =
            self.changes.iter().filter_map(Change::required_approval).collect();
        needed.extend(self.permissions().filter(Diff::widens).map(|_| Approval::Widen));
        let all = [
            Approval::Install,
            Approval::Prune,
            Approval::Recreate,
            Approval::TakeOver,
            Approval::Widen,
        ];
        all.into_iter().filter(|approval| needed.contains(approval)).collect()
    }

    /// Returns the first required approval that is not in `approvals`.
    pub(crate) fn missing_approval(&self, approvals: &[Approval]) -> Option<Approval> {
        self.required_approvals().into_iter().find(|needed| !approvals.contains(needed))
    }

    pub(crate) fn changes_servers(&self) -> bool {
        self.old.as_ref().is_some_and(|old| changes_servers(old, &self.new))
    }

    /// Returns whether a mesh on RabbitMQ gets its first NATS server.
    pub(crate) fn names_target(&self) -> bool {
        self.old.iter().any(|old| !old.has_nats()) && self.new.has_nats()
    }

    /// Returns the old deployment if a cluster replaces its server, which has carried events.
    pub(crate) fn outgrown(&self) -> Option<&Deployment> {
        let old = self.old.as_ref()?;
        (self.facts.may_hold_events && growth::is_growth(old, &self.new)).then_some(old)
    }

    /// Creates a plan with everything that follows from the files alone.
    fn new(old: Option<Deployment>, new: Deployment, facts: Facts) -> Result<Self> {
        check_transition(old.as_ref(), &new, facts)?;
        let mut notes = new.files.warnings();
        if new.has_nats() && new.bus().isolation == Isolation::OneAccount {
            notes.push(ONE_ACCOUNT_WARNING.to_owned());
        }
        notes.extend(realms_warning(&new));
        let mut changes = Vec::new();
        let was_adopted = old.iter().any(|old| old.bus().adopted.is_some());
        if (new.is_on_amqp() && old.is_none()) || (new.bus().adopted.is_some() && !was_adopted) {
            changes.push(Change::Install);
        }
        changes.extend(new.files.run_changes(old.as_ref().map(|old| &*old.files)));
        if let Some(old) = &old {
            notes.extend(rollout::describe_changes(old.files.mesh(), new.files.mesh()));
            notes.extend(delivery_warnings(old, &new));
            let mut losses = rollout::losses(old.files.mesh(), new.files.mesh());
            losses.extend(left_behind(old, &new, facts));
            changes.extend(losses.into_iter().map(|description| Change::Withdraw { description }));
        } else {
            let users =
                new.accounts(new.primary).into_iter().filter(|account| !account.is_optional());
            changes.extend(users.map(|account| create_user(&account)));
        }
        // During a cutover, an import would lift the restrictions on the source's users.
        let updates_amqp = new.is_on_amqp() && !facts.is_cutover_active;
        Ok(Self { old, new, facts, changes, updates_amqp, notes })
    }

    /// Requires approval to move or rename a module in a way that leaves its backlog behind.
    fn check_orphans(&mut self) {
        let Some(old) = self.old.as_ref().map(|old| old.files.mesh()) else { return };
        let new = self.new.files.mesh();
        let mut losses = Vec::new();
        for change in &self.changes {
            if let Change::Delete { consumer, backlog, .. } = change
                && consumer.stream == StreamName::Events
            {
                // An assignment cannot name a consumer while NATS is only a cutover's target.
                losses.extend(orphaned(old, new, self.new.primary, &consumer.consumer, *backlog));
            }
        }
        self.changes.extend(losses.into_iter().map(|description| Change::Withdraw { description }));
    }

    /// Requires approval for new `[delivery]` settings that could reorder a backlog on `broker`.
    async fn check_order(
        &mut self,
        broker: BrokerKind,
        controller: Option<&Connection>,
    ) -> Result<()> {
        let Some(old) = &self.old else { return Ok(()) };
        for name in reordered_consumers(old, &self.new, broker) {
            let consumer = ConsumerRef::new(StreamName::Events, name.clone());
            let backlog = match (broker, controller) {
                (BrokerKind::Nats, Some(controller)) => {
                    let failed = |error| Error::unavailable(error, "see `mesh status`");
                    let admin = controller.administration().map_err(failed)?;
                    let state = admin.inspect_consumer(&consumer).await.map_err(failed)?;
                    state.map_or(0, |state| state.backlog())
                }
                _ => queues::backlog(&Amqp::new(&self.new)?, &consumer, controller).await?,
            };
            if backlog > 1 {
                let description =
                    format!("the {backlog} events of the consumer {name} may lose their order");
                self.changes.push(Change::Withdraw { description });
            }
        }
        Ok(())
    }

    /// Refuses a new address of an adopted server, unless the mesh's events were found there.
    fn check_address(&self, has_found_events: bool) -> Result<()> {
        let has_moved = self.old.as_ref().is_some_and(|old| changes_address(old, &self.new));
        if has_moved && self.facts.may_hold_events && !has_found_events {
            let message = "the server at the new `url` does not have this mesh's events";
            let hint =
                "restore `url` under `[bus.adopted]`, or start a new mesh in another directory";
            return Err(Error::refused(message, hint));
        }
        Ok(())
    }

    /// Returns whether the plan names a target, and changes nothing that modules need on RabbitMQ.
    fn only_names_target(&self) -> bool {
        let Some(old) = self.old.as_ref().filter(|_| self.names_target()) else { return false };
        old.bus().amqp == self.new.bus().amqp
            && self.permissions().is_some_and(|diff| diff.users.is_empty())
            && self.new.files.changed_consumers(&old.files).is_empty()
    }

    /// Reports events on an idle target. Returning to RabbitMQ without them needs approval.
    async fn check_target(&mut self) {
        let Some(old) = &self.old else { return };
        let Some(events) = target::stranded_events(old).await else { return };
        self.notes.push(format!("{}; {}", events.message, events.hint));
        if self.required_approvals().contains(&Approval::Recreate) {
            let description = "the mesh returns to RabbitMQ without its events on NATS".to_owned();
            self.changes.push(Change::Withdraw { description });
        }
    }

    async fn compare_with_amqp(&mut self, stores: &mut Stores) -> Result<()> {
        let amqp = Amqp::new(&self.new)?;
        let export = match amqp.export().await {
            // A mesh that has lost RabbitMQ needs a target for `finish --source-lost`.
            Err(error) if self.only_names_target() => {
                self.notes.push(format!("RabbitMQ was not checked: {}", error.message));
                self.updates_amqp = false;
                return Ok(());
            }
            export => export?,
        };
        amqp.confirm_current(&export)?;
        let is_new_vhost = self.old.as_ref().is_none_or(|old| changes_vhost(old, &self.new));
        if is_new_vhost {
            amqp.check_vacant(&export)?;
        }
        let harmful = export.policy_alarms(&self.new)?;
        self.notes.extend(harmful.iter().map(|it| format!("{}; {}", it.message, it.hint)));
        let store = stores.get(BrokerKind::Amqp)?;
        queues::check_standalone(&self.new, &export, store)?;
        for takeover in amqp.takeovers(&export, store).await? {
            self.changes.retain(|change| *change != create_user(&takeover.account));
            self.changes.push(Change::TakeOver { user: takeover.account.login.to_string() });
        }
        let on_same_vhost = self.old.as_ref().filter(|_| !is_new_vhost);
        if let Some(old) = on_same_vhost {
            let missing = export.missing_users(old, store);
            let mut drifted = export.drifted_users(old)?;
            drifted.retain(|user| !missing.contains(user));
            self.changes.extend(missing.into_iter().map(|user| Change::Recreate { user }));
            self.changes.extend(drifted.into_iter().map(|user| Change::Reset { user }));
        }

        // A new address or pin goes into every credential, so it must lead to the same broker.
        let has_moved = on_same_vhost.is_some_and(|old| old.bus().amqp != self.new.bus().amqp);
        let mut controller = None;
        if has_moved || export.admits(&self.new.bus().controller_amqp_user(), store) {
            controller = Some(connect(&self.new, BrokerKind::Amqp).await?);
        }
        let changes =
            queues::changes(self.old.as_ref(), &self.new, &export, controller.as_ref()).await;
        let checked = self.check_order(BrokerKind::Amqp, controller.as_ref()).await;
        if let Some(controller) = controller {
            close(controller).await;
        }
        self.changes.extend(changes?);
        checked
    }

    async fn compare_with_nats(&mut self) -> Result<()> {
        // A new `advertise` goes into every credential, so it must lead to the running server.
        let bus = self.new.bus();
        let old_bus = self.old.as_ref().map(Deployment::bus);
        let is_renamed =
            old_bus.is_some_and(|old| old.listen == bus.listen && old.advertise != bus.advertise);
        let controller = if is_renamed {
            connect_as_configured(&self.new, BrokerKind::Nats).await?
        } else {
            connect(&self.new, BrokerKind::Nats).await?
        };
        let report = self.new.genesis().run(&controller, Mode::DryRun).await;
        let checked = match report.error {
            Some(error) => Err(error.into()),
            None => self.check_order(BrokerKind::Nats, Some(&controller)).await,
        };
        close(controller).await;
        checked?;
        let has_found_events = !report.missing.contains(&Resource::Stream(StreamName::Events));
        self.check_address(has_found_events)?;
        self.notes.extend(report.trimmed.iter().map(ToString::to_string));

        // A target that has never been used follows the files without anything to decide.
        if self.new.is_on_amqp() && !self.facts.may_hold_events {
            return Ok(());
        }
        self.changes
            .extend(report.missing.iter().map(|it| Change::Create { name: it.to_string() }));
        self.changes.extend(report.drift.into_iter().map(Change::Update));
        for found in report.unmanaged {
            if let Resource::Consumer(consumer) = found.object {
                let backlog = found.pending.unwrap_or(0);
                self.changes.push(Change::Delete { broker: BrokerKind::Nats, consumer, backlog });
            }
        }
        Ok(())
    }
}

/// Returns the modules that both deployments have, in their old and their new form.
fn kept_modules<'a>(
    old: &'a Deployment,
    new: &'a Deployment,
) -> impl Iterator<Item = (&'a AssignedModule, &'a AssignedModule)> {
    let modules = old.files.mesh().modules();
    modules.filter_map(|before| Some((before, new.files.mesh().module(&before.manifest.name)?)))
}

/// Returns the consumers whose unsettled events could be handled out of order after the change.
fn reordered_consumers(
    old: &Deployment,
    new: &Deployment,
    broker: BrokerKind,
) -> Vec<ConsumerName> {
    let window =
        |it: DeliverySettings| it.max_in_flight.unwrap_or(DeliverySettings::FIXED_PREFETCH);
    let may_reorder = |before: DeliverySettings, after: DeliverySettings| {
        match (before.ordered, after.ordered) {
            (was_ordered, false) => was_ordered,
            // RabbitMQ keeps order only if a process returns all its events, and one takes them all.
            (false, true) => broker == BrokerKind::Amqp,
            (true, true) => broker == BrokerKind::Amqp && window(after) < window(before),
        }
    };
    kept_modules(old, new)
        .filter(|(before, after)| may_reorder(before.manifest.delivery, after.manifest.delivery))
        .flat_map(|(_, after)| after.consumers())
        .collect()
}

fn realms_warning(new: &Deployment) -> Option<String> {
    (new.has_realms() && !new.has_nats()).then(|| {
        "`realms` has no effect until the mesh has a NATS bus; on RabbitMQ, create the gateways' \
         users yourself"
            .to_owned()
    })
}

/// Describes the changes to what modules consume that have a surprising effect, or none.
fn delivery_warnings(old: &Deployment, new: &Deployment) -> Vec<String> {
    let mut warnings = Vec::new();
    for (before, after) in kept_modules(old, new) {
        if !after.consumers().iter().any(|name| before.consumers().contains(name)) {
            continue;
        }
        let name = &after.manifest.name;
        if after.start_from.is_some() && after.start_from != before.start_from {
            warnings.push(format!(
                "`start_from` has no effect on the existing consumer of {name}; to replay events, \
                 also give its assignment a new `consumer`, and pass `--prune`"
            ));
        }
        let is_added = |pattern| !before.manifest.consumes.contains(pattern);
        if new.is_on_amqp() && after.manifest.consumes.iter().any(is_added) {
            warnings.push(format!(
                "while the old code of {name} runs, a burst of events for its new pattern is \
                 dead-lettered within seconds; start the new code first, or publish them only afterwards"
            ));
        }
    }
    warnings
}

/// Describes what is lost by leaving the consumer `name` behind. Returns `None` if its module has
/// just stopped consuming, because the consumer is then kept until it is pruned.
fn orphaned(
    old: &Mesh,
    new: &Mesh,
    broker: BrokerKind,
    name: &ConsumerName,
    backlog: u64,
) -> Option<String> {
    let owner = old.modules().find(|module| module.consumers().contains(name))?;
    let module = &owner.manifest.name;
    let consuming = || new.modules().filter(|it| !it.consumers().is_empty());
    // A new module that shares a pattern with the owner is taken to be the owner under another name.
    let is_renamed = |candidate: &&AssignedModule| {
        let mut patterns = candidate.manifest.consumes.iter();
        let shares_pattern = patterns.any(|pattern| owner.manifest.consumes.contains(pattern));
        shares_pattern && old.module(&candidate.manifest.name).is_none()
    };
    let successor = consuming()
        .find(|it| it.manifest.name == *module)
        .or_else(|| consuming().find(is_renamed))?;
    // A consumer that the module keeps has its own copy of each event.
    if successor.consumers().iter().any(|kept| owner.consumers().contains(kept)) {
        return None;
    }

    let loss =
        format!("the consumer {name} stays behind with {backlog} events and any dead letters");
    // An assignment can keep only one consumer. Events can still arrive, so its backlog is irrelevant.
    if broker == BrokerKind::Nats && owner.consumers().first() == Some(name) {
        let successor = &successor.manifest.name;
        return Some(format!(
            "{loss}; to keep it, add `consumer = \"{name}\"` to the assignment of {successor}"
        ));
    }
    (backlog > 0).then(|| format!("{loss}; let {module} handle them first"))
}

impl Project {
    /// Compares the current mesh files with those last applied and with the brokers. It changes
    /// nothing, and does not create the state directory.
    ///
    /// # Errors
    /// - [`Invalid`](ErrorKind::Invalid) if `mesh check` would reject the files, or a secret in
    ///   `[run]` cannot be read.
    /// - [`Refused`](ErrorKind::Refused) if the change would strand events, disturb a cutover, or
    ///   harm another user of a shared broker, or if another copy of `.mesh` has changed the bus.
    /// - [`NotRunning`](ErrorKind::NotRunning) if consumers change while the mesh's server is stopped.
    /// - [`Unavailable`](ErrorKind::Unavailable) if a broker cannot be inspected.
    pub async fn plan(&self) -> Result<Plan> {
        let mut files = MeshFiles::read(self.mesh_file())?;
        files.require_valid()?;
        // This also waits for an `up` that is starting.
        let stores = Stores::lock_existing(self, "mesh apply").await?;
        let notes = releases::resolve(self, &mut files)?;
        let mut plan = match self.plan_files(files, stores).await {
            Ok(plan) => plan,
            Err(error) => return Err(self.explain(error).await),
        };
        plan.notes.extend(notes);
        Ok(plan)
    }

    /// Adds what the operator must know first if the state is missing, or from before a cutover.
    async fn explain(&self, error: Error) -> Error {
        if !self.applied_file().exists() && !error.hint.starts_with(WRONG_DIRECTORY) {
            let hint = format!("{WRONG_DIRECTORY}; for a new mesh: {}", error.hint);
            return Error { hint, ..error };
        }
        if let Ok(applied) = self.applied_deployment()
            && let Some(events) = target::stranded_events(&applied).await
        {
            self.note(format!("{}; {}", events.message, events.hint));
        }
        error
    }

    /// Plans `files`, and releases `stores` as soon as it has read them.
    pub(crate) fn plan_files(
        &self,
        files: MeshFiles,
        mut stores: Stores,
    ) -> BoxFuture<'_, Result<Plan>> {
        Box::pin(async move {
            let new = Deployment::new(self, files)?;
            let old = self.applied()?.map(|files| Deployment::new(self, files)).transpose()?;

            refuse_if_outdated_on_nats(old.as_ref(), &new).await?;
            let facts = Facts::gather(old.as_ref(), &new).await?;
            let mut plan = Plan::new(old, new, facts)?;
            plan.notes.extend(self.cutover_note());
            plan.notes
                .extend(tls::pending_step(&self.bus_dir(), &plan.new.bus().tls).map(Into::into));
            if let Some(server) = Adopted::new(&plan.new) {
                plan.notes.extend(server.check(&stores.nats).await?.into_iter().map(Into::into));
            }
            if plan.updates_amqp {
                plan.compare_with_amqp(&mut stores).await?;
            }
            // A cluster without a leader takes long to answer, and must not delay a revocation.
            drop(stores);
            plan.check_target().await;

            if let Some(old) = plan.outgrown() {
                growth::check(old).await?;
                let note = "the cluster starts without the history of handled events, and the bus is \
                    unavailable until all three members are running";
                plan.notes.push(note.to_owned());
            } else if facts.is_nats_running {
                plan.compare_with_nats().await?;
            } else {
                plan.check_address(false)?;
            }
            plan.check_orphans();
            Ok(plan)
        })
    }
}

impl Facts {
    pub(crate) async fn gather(old: Option<&Deployment>, new: &Deployment) -> Result<Self> {
        let project = &new.project;
        let current = old.unwrap_or(new);
        let is_nats_running = if !new.has_nats() || changes_servers(current, new) {
            false
        } else if let Some(server) = Adopted::new(new) {
            server.is_running().await?
        } else {
            own::is_running(new)?
        };
        Ok(Self {
            is_cutover_active: project.cutover_phase()?.is_active(),
            may_hold_events: current.has_streams()
                && (!current.is_on_amqp() || project.was_armed()),
            is_nats_running,
            is_restored: project.is_restored(),
        })
    }
}

fn create_user(account: &Account) -> Change {
    Change::Create { name: format!("user {}", account.name) }
}

/// Returns whether the new files add, remove or replace NATS servers.
pub(crate) fn changes_servers(old: &Deployment, new: &Deployment) -> bool {
    let is_other_server = match (&old.bus().adopted, &new.bus().adopted) {
        // A new address may lead to the same server, which `Plan::check_address` finds out.
        (Some(old), Some(new)) => old.creds.is_some() != new.creds.is_some(),
        (old, new) => old.is_some() != new.is_some(),
    };
    let has_other_members =
        old.bus().servers != new.bus().servers && moved_member(old, new).is_none();
    is_other_server || old.has_nats() != new.has_nats() || has_other_members
}

/// Returns whether the files give an adopted server another address.
pub(crate) fn changes_address(old: &Deployment, new: &Deployment) -> bool {
    let address = |deployment: &Deployment| {
        deployment.bus().adopted.as_ref().map(|it| (it.url.clone(), it.servers.clone()))
    };
    !changes_servers(old, new) && address(old) != address(new)
}

/// Checks the history on the NATS server, unless the files name one that may be new to the mesh.
pub(crate) async fn refuse_if_outdated_on_nats(
    old: Option<&Deployment>,
    new: &Deployment,
) -> Result<()> {
    let is_new = |old| changes_servers(old, new) || (new.is_on_amqp() && changes_address(old, new));
    if !new.has_nats() || old.is_some_and(is_new) {
        return Ok(());
    }
    new.refuse_if_outdated_on(BrokerKind::Nats).await
}

/// Returns the member that has new addresses, if the cluster is otherwise the same. The other two
/// then keep the streams. The name must stay, because it identifies the member's replicas.
pub(crate) fn moved_member<'a>(old: &Deployment, new: &'a Deployment) -> Option<&'a ClusterMember> {
    let before = &old.bus().servers;
    let changed: Vec<_> = new.bus().servers.iter().filter(|it| !before.contains(it)).collect();
    match changed[..] {
        [member] if before.iter().any(|it| it.name == member.name) => Some(member),
        _ => None,
    }
}

pub(crate) fn changes_vhost(old: &Deployment, new: &Deployment) -> bool {
    let vhost = |bus: &Bus| bus.amqp.as_ref().map(|amqp| amqp.vhost.clone());
    old.is_on_amqp() && vhost(old.bus()) != vhost(new.bus())
}

/// Describes what a mesh loses with its virtual host, or with a NATS server that it has used.
fn left_behind(old: &Deployment, new: &Deployment, facts: Facts) -> Vec<String> {
    let mut losses = Vec::new();
    if changes_vhost(old, new) {
        losses.push("all queued events stay behind in the old virtual host".to_owned());
    }
    if facts.may_hold_events && old.is_on_amqp() && changes_servers(old, new) {
        losses.push("any dead letters stay behind on the former target".to_owned());
    }
    if facts.may_hold_events && old.has_realms() && growth::is_growth(old, new) {
        losses.push("any state that gateways keep on the bus stays behind".to_owned());
    }
    losses
}

/// Refuses the edits that no approval makes safe.
fn check_transition(old: Option<&Deployment>, new: &Deployment, facts: Facts) -> Result<()> {
    check_use_of_amqp(old, new)?;
    let Some(old) = old else { return Ok(()) };
    check_fixed_settings(old, new, facts)?;
    check_stored_events(old, new, facts)
}

/// Refuses a move from NATS to AMQP, and the assignments that AMQP cannot serve.
fn check_use_of_amqp(old: Option<&Deployment>, new: &Deployment) -> Result<()> {
    let adds_amqp = new.bus().amqp.is_some() && old.is_none_or(|old| old.bus().amqp.is_none());
    if adds_amqp && !old.unwrap_or(new).is_on_amqp() {
        let hint = "remove `[bus.amqp]`, or start a mesh for RabbitMQ in another directory";
        return Err(Error::refused("this mesh already runs on NATS", hint));
    }
    if new.is_on_amqp()
        && let Some(module) = new.files.mesh().modules().find(|module| module.needs_nats())
    {
        let message = format!("the assignment of {} needs NATS", module.manifest.name);
        let hint =
            "remove `consumer`, `shared = true` and `start_from` until `mesh cutover finish`";
        return Err(Error::refused(message, hint));
    }
    Ok(())
}

/// Refuses to change what a cutover or an existing mesh depends on.
fn check_fixed_settings(old: &Deployment, new: &Deployment, facts: Facts) -> Result<()> {
    if facts.is_cutover_active && !old.files.is_same_except_event_limits(&new.files) {
        return Err(frozen("change anything but `[bus.events]`"));
    }
    if old.is_on_amqp() && new.bus().amqp.is_none() {
        let hint = "restore `[bus.amqp]`; `mesh cutover` moves the mesh to NATS";
        return Err(Error::refused("cannot leave the mesh's virtual host without a cutover", hint));
    }
    let has_been_used = old.is_on_amqp() || facts.may_hold_events;
    if has_been_used && old.bus().controller != new.bus().controller {
        let hint = "restore `controller` under `[bus]`";
        return Err(Error::refused("cannot rename the controller of an existing mesh", hint));
    }
    Ok(())
}

/// Refuses the edits that would strand or lose events on NATS.
fn check_stored_events(old: &Deployment, new: &Deployment, facts: Facts) -> Result<()> {
    // A rollback has drained the target, so it can be given up.
    let replaces_target = old.is_on_amqp() && changes_servers(old, new);
    if !facts.may_hold_events || replaces_target {
        return Ok(());
    }
    let changes_account = old.bus().account_prefix != new.bus().account_prefix;
    // `growth::check` decides whether the bus is drained.
    if growth::is_growth(old, new) && !changes_account {
        return Ok(());
    }
    if changes_servers(old, new) || changes_account {
        let message = "cannot change the servers or `account_prefix` of an existing bus, because its \
            stored events would stay behind";
        let hint = "restore `[bus]`; one server can grow to three, and one member at a time can get \
            new addresses if it keeps its name";
        return Err(Error::refused(message, hint));
    }
    // At the next start, publishers could reconnect before these consumers are updated. After a
    // restore, refusing would be worse: that start would return the consumers to the backup's.
    let consumers = new.files.changed_consumers(&old.files);
    let is_stopped = !new.is_on_amqp() && new.runs_nats() && !facts.is_nats_running;
    if is_stopped && !facts.is_restored && !consumers.is_empty() {
        return Err(not_running(&consumers.join(", ")));
    }
    Ok(())
}

pub(crate) fn not_running(consumers: &str) -> Error {
    let message = format!("cannot update {consumers}: the bus is not running");
    Error::new(ErrorKind::NotRunning, message, "start `mesh up`, then run this command again")
}

/// Connects as the controller. For a broker that someone else runs, this uses the address and the
/// pins of the mesh file, and so checks them.
pub(crate) async fn connect(deployment: &Deployment, broker: BrokerKind) -> Result<Connection> {
    if broker == BrokerKind::Nats && deployment.runs_nats() {
        return deployment.project.connect_to(broker).await;
    }
    connect_as_configured(deployment, broker).await
}

async fn connect_as_configured(deployment: &Deployment, broker: BrokerKind) -> Result<Connection> {
    let credential = read_credential(&deployment.project.controller_credential(broker))?;
    issued::connect_at(&credential, &deployment.endpoint(broker)?).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::Sources;

    const AMQP: &str = "amqp = { url = 'amqps://h/a', fingerprint = PIN }";
    const ADOPTED: &str = "adopted = { url = 'tls://h', fingerprint = PIN }";
    const UNUSED: Facts = Facts {
        is_cutover_active: false,
        may_hold_events: false,
        is_nats_running: false,
        is_restored: false,
    };
    const STOPPED: Facts = Facts { may_hold_events: true, ..UNUSED };
    const RUNNING: Facts = Facts { is_nats_running: true, ..STOPPED };
    const MOVING: Facts = Facts { is_cutover_active: true, ..RUNNING };

    /// Returns a mesh of one module, with the given keys under `[bus]` and in the manifest.
    fn mesh(bus: &str, manifest: &str) -> Deployment {
        assigned("nodes = ['n1']", bus, manifest)
    }

    fn assigned(keys: &str, bus: &str, manifest: &str) -> Deployment {
        let bus = bus.replace("PIN", &format!("'{:064}'", 0));
        let assignment = format!("{{ module = 'a', manifest = 'a.toml', {keys} }}");
        let mesh =
            format!("nodes = [{{ name = 'n1' }}]\nassignments = [{assignment}]\n[bus]\n{bus}");
        let manifest = format!("name = 'a'\nversion = '1'\n{manifest}");
        let sources = Sources {
            mesh: ("mesh.toml".into(), mesh),
            manifests: vec![("a.toml".into(), manifest)],
            ..Sources::default()
        };
        Deployment::new(&Project::open("missing/mesh.toml").unwrap(), sources.parse().unwrap())
            .unwrap()
    }

    #[test]
    fn edits_that_would_strand_events_are_refused() {
        let target = &*format!("{AMQP}\nlisten = '10.0.0.1:1'");
        for (old, new, facts, refusal) in [
            (AMQP, target, UNUSED, None),
            (target, &*format!("{AMQP}\n{ADOPTED}"), UNUSED, None),
            (AMQP, "", UNUSED, Some("virtual host")),
            (AMQP, &AMQP.replace("h/a", "other/a"), UNUSED, None),
            ("", AMQP, RUNNING, Some("already runs on NATS")),
            (ADOPTED, &ADOPTED.replace("//h", "//other"), RUNNING, None),
            (ADOPTED, &ADOPTED.replace("url", "creds = 'c', url"), RUNNING, Some("existing bus")),
            ("", ADOPTED, STOPPED, Some("existing bus")),
            ("", "account_prefix = 'A_'", RUNNING, Some("existing bus")),
            (target, &format!("{target}\nevents.max_age = '8d'"), MOVING, None),
            (target, &format!("{target}\nlegacy = true"), MOVING, Some("during a cutover")),
        ] {
            let error = check_transition(Some(&mesh(old, "")), &mesh(new, ""), facts).err();
            assert_eq!(error.is_some(), refusal.is_some(), "{old} to {new}: {error:?}");
            assert!(error.zip(refusal).is_none_or(|(error, text)| error.message.contains(text)));
        }
    }

    #[test]
    fn bus_can_grow_and_move_one_member_but_not_shrink_or_rename_one() {
        let cluster = "servers = [{ name = 'a', client = 'a:1', route = 'a:2' }, \
            { name = 'b', client = 'b:1', route = 'b:2' }, { name = 'c', client = 'c:1', route = 'c:2' }]";
        let moved = &*cluster.replace("c:", "d:");
        for (old, new, is_allowed) in [
            ("", cluster, true),
            (cluster, moved, true),
            (cluster, &*moved.replace("b:", "e:"), false),
            (cluster, &*cluster.replace("'c'", "'d'"), false),
            (cluster, "", false),
            (ADOPTED, cluster, false),
        ] {
            let result = check_transition(Some(&mesh(old, "")), &mesh(new, ""), RUNNING);
            assert_eq!(result.is_ok(), is_allowed, "{old} to {new}");
        }
    }

    #[test]
    fn mesh_on_nats_cannot_move_to_amqp_but_may_keep_the_table_after_a_cutover() {
        let moved = Deployment { primary: BrokerKind::Nats, ..mesh(AMQP, "") };
        assert!(check_transition(Some(&mesh("", "")), &moved, RUNNING).is_err());
        assert!(check_transition(Some(&moved), &moved, RUNNING).is_ok());
        assert!(check_transition(Some(&moved), &mesh("", ""), RUNNING).is_ok());
    }

    #[test]
    fn replacing_a_consumer_on_nats_is_a_loss_even_without_a_backlog() {
        let loss = |keys, broker, backlog| {
            let [old, new] =
                ["nodes = ['n1']", keys].map(|keys| assigned(keys, "", "consumes = ['b.>']"));
            orphaned(old.files.mesh(), new.files.mesh(), broker, &"n1_a".parse().unwrap(), backlog)
        };
        let replaced = "nodes = ['n1'], shared = true";
        assert!(loss(replaced, BrokerKind::Nats, 0).unwrap().contains(r#"`consumer = "n1_a"`"#));
        assert!(loss(replaced, BrokerKind::Amqp, 1).unwrap().contains("handle them first"));
        assert_eq!(loss(replaced, BrokerKind::Amqp, 0), None);
        assert_eq!(loss("nodes = []", BrokerKind::Nats, 1), None);
    }

    #[test]
    fn ineffective_start_and_early_pattern_get_a_warning() {
        for (bus, keys, pattern, expected) in [
            ("", ", start_from = 'oldest'", "b.>", Some("has no effect")),
            ("", ", start_from = 'oldest', consumer = 'c'", "b.>", None),
            ("", "", "c.>", None),
            (AMQP, "", "c.>", Some("start the new code first")),
        ] {
            let new = assigned(
                &format!("nodes = ['n1']{keys}"),
                bus,
                &format!("consumes = ['{pattern}']"),
            );
            let found = delivery_warnings(&mesh(bus, "consumes = ['b.>']"), &new).concat();
            assert!(expected.map_or(found.is_empty(), |part| found.contains(part)), "{found}");
        }
    }

    #[test]
    fn realms_get_a_warning_without_nats() {
        let realms = "\n[[realms]]\nname = 'r'\ngateways = ['g']";
        assert!(realms_warning(&mesh(&format!("{AMQP}{realms}"), "")).is_some());
        assert!(realms_warning(&mesh(realms, "")).is_none());
        assert!(realms_warning(&mesh(AMQP, "")).is_none());
    }

    #[test]
    fn more_settings_can_reorder_a_backlog_on_amqp() {
        let ordered = "ordered = true";
        for (old, new, expected) in [
            (ordered, "", [1, 1]),
            ("", ordered, [0, 1]),
            (ordered, "ordered = true, max_in_flight = 1023", [0, 1]),
            (ordered, "ordered = true, max_in_flight = 1024", [0, 0]),
            ("", "max_in_flight = 1", [0, 0]),
        ] {
            let with = |keys| mesh("", &format!("consumes = ['b.>']\ndelivery = {{ {keys} }}"));
            let count = |broker| reordered_consumers(&with(old), &with(new), broker).len();
            assert_eq!([BrokerKind::Nats, BrokerKind::Amqp].map(count), expected, "{old} to {new}");
        }
    }

    #[test]
    fn disk_that_is_smaller_than_the_stream_gets_a_warning() {
        let warning =
            |bytes: u64| own::check_disk(&mesh(&format!("events.max_bytes = {bytes}"), ""));
        assert_eq!(warning(64 << 20), None);
        assert!(warning(1 << 50).unwrap().contains("lower `max_bytes`"));
    }

    #[test]
    fn named_consumers_and_history_need_nats() {
        for key in ["consumer = 'c'", "shared = true", "start_from = 'oldest'"] {
            let keys = format!("nodes = ['n1'], {key}");
            let check =
                |bus| check_transition(None, &assigned(&keys, bus, "consumes = ['b.>']"), UNUSED);
            assert!(check("").is_ok() && check(AMQP).unwrap_err().message.contains("needs NATS"));
        }
    }

    #[test]
    fn consumers_of_a_used_bus_change_only_while_it_runs() {
        let check = |bus, facts| {
            check_transition(Some(&mesh(bus, "")), &mesh(bus, "consumes = ['b.>']"), facts)
        };
        assert_eq!(check("", STOPPED).unwrap_err().kind, ErrorKind::NotRunning);
        assert!(check("", Facts { is_restored: true, ..STOPPED }).is_ok());
        assert!(
            check("", RUNNING).is_ok() && check("", UNUSED).is_ok() && check(AMQP, STOPPED).is_ok()
        );
    }

    #[test]
    fn leaving_a_virtual_host_or_a_used_target_needs_approval() {
        let target = format!("{AMQP}\n{ADOPTED}");
        for (old, new) in [(AMQP, &*AMQP.replace("h/a", "h/b")), (&target, AMQP)] {
            let plan = Plan::new(Some(mesh(old, "")), mesh(new, ""), STOPPED).unwrap();
            assert_eq!(plan.required_approvals(), [Approval::Prune]);
        }
    }

    #[test]
    fn only_widening_an_applied_mesh_needs_approval() {
        let required = |old: Option<&str>, new| {
            Plan::new(old.map(|old| mesh("", old)), mesh("", new), RUNNING)
                .unwrap()
                .required_approvals()
        };
        assert_eq!(required(None, "emits = ['x']"), []);
        assert_eq!(required(Some(""), "emits = ['x']"), [Approval::Widen]);
        assert_eq!(required(Some("emits = ['x']"), ""), []);
    }

    #[test]
    fn first_accounts_on_a_broker_of_someone_else_must_be_declared() {
        let target = &*format!("{AMQP}\n{ADOPTED}");
        for (old, new, is_installation) in [
            (None, AMQP, true),
            (None, &*ADOPTED.replace("url", "creds = 'c', url"), true),
            (Some(""), ADOPTED, true),
            (Some(AMQP), target, true),
            (Some(target), target, false),
        ] {
            let plan = Plan::new(old.map(|old| mesh(old, "")), mesh(new, ""), UNUSED).unwrap();
            assert_eq!(plan.required_approvals().contains(&Approval::Install), is_installation);
        }
    }

    #[test]
    fn naming_a_target_changes_no_permission_that_needs_a_review() {
        for target in ["listen = '127.0.0.1:1'", ADOPTED] {
            let plan = |manifest| {
                let new = mesh(&format!("{AMQP}\n{target}"), manifest);
                Plan::new(Some(mesh(AMQP, "")), new, UNUSED).unwrap()
            };
            assert_eq!(plan("").permissions().unwrap().users, []);
            assert!(plan("").only_names_target());
            for manifest in ["emits = ['x']", "consumes = ['b.>']"] {
                assert!(plan(manifest).required_approvals().contains(&Approval::Widen));
                assert!(!plan(manifest).only_names_target());
            }
        }
    }

    #[test]
    fn leftovers_are_kept_but_losses_block_the_plan() {
        let consumer = ConsumerRef::new(StreamName::Events, "n1_a".parse().unwrap());
        let unbind = |is_foreign| Change::Unbind { queue: "q".into(), key: "k".into(), is_foreign };
        for (change, required, is_automatic) in [
            (Change::Delete { broker: BrokerKind::Amqp, consumer, backlog: 0 }, None, false),
            (unbind(true), None, false),
            (unbind(false), None, true),
            (Change::Withdraw { description: String::new() }, Some(Approval::Prune), false),
            (Change::TakeOver { user: String::new() }, Some(Approval::TakeOver), false),
        ] {
            assert_eq!(change.is_approved(&[Approval::Widen]), is_automatic, "{change:?}");
            assert!(change.is_approved(&[Approval::Prune, Approval::TakeOver]));
            let plan =
                Plan { changes: vec![change], ..Plan::new(None, mesh("", ""), UNUSED).unwrap() };
            assert_eq!(plan.required_approvals(), Vec::from_iter(required));
        }
    }
}
