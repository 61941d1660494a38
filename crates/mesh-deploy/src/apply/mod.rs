//! Carries out a plan.
//!
//! [`Project::apply`] takes these steps:
//!
//! 1. **Check the approvals.** Nothing changes if one is missing.
//! 2. **Hold back the removals** of each module that hosts replace. Its old and new releases run
//!    side by side during the rollout, so the brokers must serve both.
//! 3. **Update the brokers** ([`BrokerUpdate`]), and record the files as applied. The controller
//!    reads that record, and starts the rollout.
//! 4. **Follow the rollout** until each release has succeeded or been undone.
//! 5. **Update the brokers again:** with the removals after a success, or with the previous
//!    manifests after a failure.
//! 6. **Wait for the nodes**, and report each one.
//!
//! A mesh without hosts needs only steps 1 and 3.
//!
//! The secret stores are locked while a plan reads them or is applied, but not during the rollout,
//! when the controller may need them. Another command can therefore run between two steps, and each
//! step that takes the lock first checks that the applied files are still those that it expects.

pub(crate) mod growth;
pub(crate) mod plan;
pub(crate) mod rollout;

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use mesh_admin::genesis::{DriftReport, DriftStatus, Pending};
use mesh_core::name::ModuleName;
use mesh_policy::perm::Diff;
use mesh_secrets::{Overwrite, State, write_private};
use serde::Serialize;

use self::plan::{Plan, Scope};
use self::rollout::Follower;
use crate::access::accounts::{self, IssuedFile, Stores, Synced};
use crate::broker::activation::Activation;
use crate::broker::amqp::{self, Amqp};
use crate::broker::context::{Context, Role};
use crate::broker::own::cluster;
use crate::broker::streams::{reconcile, record_seat};
use crate::broker::transition::Move;
use crate::broker::{Broker, Nats, Owner, issued};
use crate::change::{self, Approval, Change};
use crate::connect;
use crate::cutover::target;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::event::{Event, Step};
use crate::project::files::MeshFiles;
use crate::project::releases::transition;
use crate::project::{BrokerKind, Project, remove, undeclared_installation};

/// How far a plan has been applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The broker in use and the hosts have confirmed the changes.
    #[default]
    Live,
    /// The mesh's own server is not running, and loads the changes when it starts.
    Saved,
    /// The single server has been given up, and `up` waits for the members of the new cluster.
    AwaitingMembers,
    /// The changes are saved, and take effect when `up` or the cluster's members are restarted.
    NeedsRestart,
    /// The owner of the adopted server has not acted in time. Apply the files again.
    NeedsReload,
    /// Everything is live except for the settings in [`Applied::drift`].
    Drifted,
    /// A member of the cluster may still allow what the change removes.
    Unconfirmed,
    /// The broker is updated, but not every node.
    Incomplete,
    /// The modules in [`Applied::rolled_back`] are running their previous releases again.
    RolledBack,
}

impl Outcome {
    /// Returns `true` for [`Live`](Self::Live), [`Saved`](Self::Saved) and
    /// [`AwaitingMembers`](Self::AwaitingMembers).
    #[must_use]
    pub fn is_success(self) -> bool {
        matches!(self, Self::Live | Self::Saved | Self::AwaitingMembers)
    }
}

/// The result of [`Project::apply`].
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct Applied {
    /// How far the plan has been applied.
    pub outcome: Outcome,
    /// The new credentials for the broker in use.
    pub issued: Vec<IssuedFile>,
    /// The users that have lost access, because the mesh files no longer list them.
    pub deactivated: Vec<String>,
    /// The [deletions](Change::Delete), each with the backlog that was actually discarded.
    pub pruned: Vec<Change>,
    /// The modules whose new releases have failed. Applying the files again tries them again.
    pub rolled_back: Vec<ModuleName>,
    /// The settings that could not be updated.
    pub drift: Vec<DriftReport>,
    /// Whether every server has loaded the accounts.
    pub activation: Activation,
    /// What the owner of an adopted server must set up, but no client can check.
    pub unverified: Vec<String>,
}

impl Applied {
    /// Adds the result of updating the brokers a second time, after a rollout.
    fn add(&mut self, later: Self) {
        self.outcome = later.outcome;
        self.drift = later.drift;
        self.activation = later.activation;
        self.pruned.extend(later.pruned);
    }
}

impl Project {
    /// Makes a plan live, and reads the result back from the brokers. Check [`Applied::outcome`].
    ///
    /// # Errors
    /// [`Refused`](ErrorKind::Refused), without any change, if a [required
    /// approval](Plan::required_approvals) is missing or the plan is out of date. After any other
    /// error, planning and applying again completes the work.
    pub async fn apply(&self, plan: &Plan, approvals: &[Approval]) -> Result<Applied> {
        check_approvals(plan, approvals)?;
        let interim = self.plan_without_removals(plan).await?;
        let first_plan = interim.as_ref().unwrap_or(plan);
        let names_target = plan.servers == Move::NameTarget;
        let controller = if names_target { self.controller().started().await } else { None };
        let mut applied = self.apply_to_brokers(first_plan, approvals).await?;

        // The members of a cluster have yet to be started.
        let is_target_due =
            applied.outcome.is_success() && plan.new.brokers.own_cluster().is_none();
        if let Some(started) = controller.filter(|_| is_target_due) {
            self.note("waiting until `mesh up` uses NATS too; its log shows any obstacle");
            if !target::wait_for_controller(self, started).await {
                let message = "the files are applied, but NATS is not running yet";
                return Err(Error::unavailable(message, "see the log of `mesh up`, which retries"));
            }
        } else if controller.is_none()
            && plan.servers.changes_servers()
            && plan.servers != Move::Grow
        {
            self.note("the next `mesh up` uses the new NATS settings");
        }

        // Any other change of the servers needs `up` to be stopped, or restarts its controller.
        let keeps_controller = controller.is_some() || !plan.servers.changes_servers();
        if keeps_controller && self.can_roll_out(plan, applied.outcome) {
            self.roll_out(first_plan.new_files(), plan, approvals, &mut applied).await?;
        } else if interim.is_some() {
            self.note("the removals wait for the rollout; run `mesh apply` again to make them");
        }
        Ok(applied)
    }

    /// Plans the files that are in effect during the rollout. Returns `None` if `plan` has no
    /// removal that must wait.
    async fn plan_without_removals(&self, plan: &Plan) -> Result<Option<Plan>> {
        let Some(old) = plan.old_files() else { return Ok(None) };
        let replaces_servers = plan.servers.changes_servers() && plan.servers != Move::NameTarget;
        if replaces_servers || !self.controller_dir().exists() {
            return Ok(None);
        }
        let Some(files) = transition::during_rollout(old, plan.new_files())? else {
            return Ok(None);
        };
        self.plan_from(old, files).await.map(Some)
    }

    /// Returns whether there is a rollout to follow. If it starts only later, a note says when.
    fn can_roll_out(&self, plan: &Plan, outcome: Outcome) -> bool {
        let has_hosts =
            plan.new_files().has_hosts() || plan.old_files().is_some_and(MeshFiles::has_hosts);
        let is_live = matches!(outcome, Outcome::Live | Outcome::Drifted | Outcome::Unconfirmed);
        if !has_hosts || !is_live {
            return false;
        }
        let has_controller = self.controller_dir().exists();
        if !has_controller {
            self.note("hosts start their modules once `mesh up` runs the controller");
        }
        has_controller
    }

    /// Takes steps 4 to 6. `current` is what step 3 has applied.
    async fn roll_out(
        &self,
        current: &MeshFiles,
        plan: &Plan,
        approvals: &[Approval],
        applied: &mut Applied,
    ) -> Result<()> {
        self.emit(Event::Step(Step::RollOut));
        let mut follower = Follower::new(self, current.mesh());
        let Some(failed) = follower.wait_for_releases().await else {
            applied.outcome = Outcome::Incomplete;
            return Ok(());
        };
        // After another `apply`, the controller's results are about other releases.
        let latest = self.applied_sources()?.unwrap_or_default();
        if latest.releases.modules != current.sources.releases.modules {
            return Err(superseded());
        }

        if !failed.is_empty() {
            applied.add(self.revert(current, &failed).await?);
            applied.outcome = Outcome::RolledBack;
            applied.rolled_back = failed;
        } else if current.sources != plan.new_files().sources {
            applied.add(self.make_removals(current, plan, approvals).await?);
        }

        if !follower.wait_for_nodes().await {
            applied.outcome = Outcome::Incomplete;
        }
        Ok(())
    }

    /// Applies the rest of `plan` after its releases have succeeded.
    async fn make_removals(
        &self,
        current: &MeshFiles,
        plan: &Plan,
        approvals: &[Approval],
    ) -> Result<Applied> {
        let files = plan.new_files().sources.clone().parse()?;
        let rest = self.plan_from(current, files).await?;
        // A removed pattern may have collected events since the plan was approved.
        if rest.missing_approval(approvals).is_none() {
            return self.apply_to_brokers(&rest, approvals).await;
        }
        self.note(
            "the new releases are running, but removing their old patterns would now discard \
             events; run `mesh apply --prune` to accept that",
        );
        let drift = rest.changes().iter().filter_map(|change| match change {
            Change::Update(drift) => Some(drift.clone()),
            _ => None,
        });
        Ok(Applied { outcome: Outcome::Drifted, drift: drift.collect(), ..Applied::default() })
    }

    /// Applies the previous manifests of the modules whose releases have failed.
    async fn revert(&self, current: &MeshFiles, failed: &[ModuleName]) -> Result<Applied> {
        let mut restored = BTreeMap::new();
        for module in failed {
            let release = self.controller().accepted_release(module.clone()).await?;
            restored.extend(release.map(|release| (module.clone(), release)));
        }
        let files = transition::after_failure(current, &restored)?;
        let mut plan = self.plan_from(current, files).await?;
        // A pattern that only the failed release had stays on the consumer while it has events.
        plan.changes.retain(|change| change.is_approved(&[]));
        self.apply_to_brokers(&plan, &[Approval::Widen]).await
    }

    /// Plans `files`, provided that `expected` is still what has been applied.
    async fn plan_from(&self, expected: &MeshFiles, files: MeshFiles) -> Result<Plan> {
        let stores = Stores::lock(self, "mesh apply").await?;
        self.check_applied(Some(expected))?;
        self.plan_files(files, stores).await
    }

    fn check_applied(&self, expected: Option<&MeshFiles>) -> Result<()> {
        match (self.applied_sources()?, expected) {
            (None, None) => Ok(()),
            (Some(applied), Some(files)) if applied.is_identical(&files.sources) => Ok(()),
            _ => Err(superseded()),
        }
    }

    /// Locks the stores, and runs a [`BrokerUpdate`] if the plan is approved and up to date.
    pub(crate) fn apply_to_brokers<'a>(
        &'a self,
        plan: &'a Plan,
        approvals: &'a [Approval],
    ) -> BoxFuture<'a, Result<Applied>> {
        Box::pin(async move {
            check_approvals(plan, approvals)?;
            let stores = Stores::lock(self, "mesh apply").await?;
            // The plan may come from a clone of this project with another observer or timeout.
            let new = Deployment::new(self, plan.new.files.clone())?;
            self.check_current(plan, &new).await?;
            let applied = Applied::default();
            BrokerUpdate { plan, new: &new, approvals, stores, live: Vec::new(), applied }
                .run()
                .await
        })
    }

    /// Refuses a plan for another mesh, or one that depends on something that has changed.
    async fn check_current(&self, plan: &Plan, new: &Deployment) -> Result<()> {
        self.check_applied(plan.old_files())?;
        let is_current = plan.new.project.mesh_file() == self.mesh_file()
            && new.brokers.primary().protocol() == plan.new.brokers.primary().protocol()
            && (plan.scope == Scope::Releases
                || plan.transition().gather_facts().await? == plan.facts);
        if is_current { Ok(()) } else { Err(superseded()) }
    }
}

fn superseded() -> Error {
    Error::refused("another command has changed the bus in the meantime", "run this command again")
}

/// Refuses a missing approval, and one that cannot be acted on.
pub(crate) fn check_approvals(plan: &Plan, approvals: &[Approval]) -> Result<()> {
    if let Some(missing) = plan.missing_approval(approvals) {
        let change = match missing {
            Approval::Install => return Err(undeclared_installation("mesh apply")),
            Approval::Recreate => "recreating users",
            Approval::TakeOver => "taking over existing users",
            Approval::Prune => "discarding a backlog, a grant or an enrolment",
            _ => "widening permissions",
        };
        return Err(Error::refused(format!("{change} needs approval"), "run `mesh apply`"));
    }
    for approval in approvals {
        if let Approval::Setting(setting) = approval {
            let hint = "`mesh apply --dry-run` lists the settings that need approval";
            let topology = plan.new_files().composition().topology();
            setting.validate(topology).map_err(|error| Error::invalid(error, hint))?;
        }
    }
    // A release needs this approval to stop a module.
    if approvals.contains(&Approval::Prune) && plan.scope != Scope::Releases {
        // A backup from a cutover that has ended needs it to go back to RabbitMQ.
        if !plan.changes().iter().any(|it| matches!(it, Change::Recreate { .. })) {
            plan.new.project.refuse_during_cutover("delete consumers")?;
        }
        plan.transition().check_pruning(plan.facts)?;
    }
    Ok(())
}

/// The part of `apply` that holds the lock on the secret stores.
///
/// Each step can be repeated, so applying the files again completes an interrupted update. The
/// order of the steps keeps these invariants:
///
/// - A consumer or queue exists before any user may publish its events, so none is dropped.
/// - The files are recorded after the accounts, so `status` shows an interrupted run as unapplied.
/// - A stream grows after the reload that raises its account's limit.
/// - Approved deletions come last, because they cannot be undone.
struct BrokerUpdate<'a> {
    plan: &'a Plan,
    new: &'a Deployment,
    approvals: &'a [Approval],
    stores: Stores,
    /// The running brokers that have loaded the accounts so far.
    live: Vec<BrokerKind>,
    applied: Applied,
}

impl BrokerUpdate<'_> {
    async fn run(mut self) -> Result<Applied> {
        let Deployment { project, files, brokers } = self.new;
        self.prepare_state_dir().await?;
        match (self.plan.scope, brokers.amqp()) {
            (Scope::Releases, _) => return project.save_applied(files).map(|()| self.applied),
            (Scope::Everything, Some(amqp)) => self.update_amqp(amqp).await?,
            (Scope::NatsAndSecrets, Some(amqp)) => self.update_secrets_on_amqp(amqp).await?,
            (Scope::Nats, _) | (_, None) => {}
        }
        if let Some(nats) = brokers.nats() {
            self.update_consumers(nats).await?;
            self.update_accounts(nats).await?;
        }

        // Until a broker has had the mesh's accounts, there is nothing that other commands could undo.
        let is_unstarted = self.plan.old.is_none() && brokers.amqp().is_none();
        if self.applied.outcome == Outcome::NeedsReload && is_unstarted {
            return Ok(self.applied);
        }
        project.save_applied(files)?;
        // The history is checked again once every broker has this directory's change, or starts with it.
        let has_change =
            |it: &dyn Broker| it.owner() == Owner::Mesh || self.live.contains(&it.protocol());
        if brokers.iter().all(has_change) {
            remove(&project.restored_marker())?;
        }

        if let Some(nats) = brokers.nats().filter(|nats| self.live.contains(&nats.protocol())) {
            self.update_streams(nats).await?;
        }
        self.prune().await?;
        self.announce_members()?;
        Ok(self.applied)
    }

    fn begin(&self, step: Step) {
        self.new.project.emit(Event::Step(step));
    }

    /// Records why the plan is not entirely live. The first reason is kept.
    fn limit_to(&mut self, outcome: Outcome) {
        if self.applied.outcome.is_success() {
            self.applied.outcome = outcome;
        }
    }

    fn record(&mut self, broker: &Context, synced: Synced) {
        // An unused target cannot vouch for RabbitMQ.
        if self.live.is_empty() && !broker.is_unused() {
            self.applied.activation = synced.activation;
        } else {
            self.applied.activation.merge(synced.activation);
        }
        if broker.role != Role::Target {
            self.applied.issued = synced.issued;
            self.applied.deactivated = synced.deactivated;
        }
    }

    fn approved_changes(&self) -> Vec<Change> {
        self.plan.changes().iter().filter(|it| it.is_approved(self.approvals)).cloned().collect()
    }

    /// Follows a change of the credentials' directory or of the NATS servers.
    async fn prepare_state_dir(&mut self) -> Result<()> {
        let Some(old) = &self.plan.old else { return Ok(()) };
        cluster::check_members(&self.new.project, &self.new.bus().servers).await?;
        match self.plan.servers {
            Move::Stay | Move::ReaddressMember(_) => {}
            Move::Readdress if self.plan.facts.may_hold_events => {}
            // An unused server may have been replaced by one without the mesh's streams.
            Move::Readdress | Move::NameTarget => self.forget_streams()?,
            Move::Grow => growth::leave_server(old, self.new).await?,
            Move::Replace => self.leave_servers().await?,
            Move::DropTarget => {
                self.leave_servers().await?;
                self.forget_target(old)?;
            }
        }
        relocate_credentials(old, self.new)
    }

    /// Forgets the former NATS servers, which must be stopped.
    async fn leave_servers(&self) -> Result<()> {
        let project = &self.new.project;
        if project.bus_dir().is_supervised()? || project.controller().is_running().await {
            let hint =
                "stop `mesh up` and any members, run this command again, and start `mesh up`";
            return Err(Error::refused("cannot change the servers of a running bus", hint));
        }
        self.forget_streams()
    }

    fn forget_streams(&self) -> Result<()> {
        remove(&self.new.project.floors_file())?;
        remove(&self.new.project.installed_marker())
    }

    /// Deletes the secrets for a former target, which a rotation would no longer reach.
    fn forget_target(&mut self, old: &Deployment) -> Result<()> {
        for account in old.brokers.target().iter().flat_map(|target| target.accounts()) {
            remove(&account.encrypted_file())?;
            remove(&account.file)?;
            // Nothing else records the revocation of a user that exists only on NATS.
            if self.stores.nats.state(account.login.as_str()) != Some(State::Revoked) {
                self.stores.nats.remove(&account.login)?;
            }
        }
        Ok(())
    }

    /// Tells the operator which members to start.
    fn announce_members(&mut self) -> Result<()> {
        let Some(cluster) = self.new.brokers.own_cluster() else { return Ok(()) };
        let mut members = cluster::member_dirs(&cluster.open()?);
        match &self.plan.servers {
            // `up` announces the members of a bus that it starts.
            Move::Stay | Move::Readdress | Move::DropTarget | Move::Replace => return Ok(()),
            Move::NameTarget => {}
            Move::Grow => self.applied.outcome = Outcome::AwaitingMembers,
            Move::ReaddressMember(name) => members.retain(|member| member.name == *name),
        }
        self.new.project.emit(Event::WaitingForMembers { needed: 3, members });
        Ok(())
    }

    /// Updates RabbitMQ: first what the files add, then the accounts, and then what they remove.
    async fn update_amqp(&mut self, new: &Amqp) -> Result<()> {
        self.begin(Step::UpdateAmqp);
        let _cutover = self.new.hold_cutover()?;
        self.new.project.refuse_during_cutover("change RabbitMQ")?;
        let old = self.plan.old.as_ref();
        let update = amqp::Update::new(
            old.and_then(|old| old.brokers.amqp()),
            new,
            self.approved_changes(),
        )?;
        update.add(self.stores.get(BrokerKind::Amqp)?, self.approvals).await?;
        let synced = accounts::sync(new, &mut self.stores).await?;
        self.record(new.context(), synced);
        self.live.push(BrokerKind::Amqp);
        update.remove().await?;

        // RabbitMQ cannot update a queue, which fails an edit of its limits, but not a takeover.
        self.applied.drift = reconcile(new, Vec::new()).await?;
        let has_new_limits = old.is_some_and(|old| old.bus().events != self.new.bus().events);
        if has_new_limits && !self.applied.drift.is_empty() {
            self.limit_to(Outcome::Drifted);
        }
        Ok(())
    }

    /// Gives RabbitMQ the secrets of a restore. Its users keep the cutover's restrictions.
    async fn update_secrets_on_amqp(&mut self, amqp: &Amqp) -> Result<()> {
        self.begin(Step::UpdateAmqp);
        let _cutover = self.new.hold_cutover()?;
        let synced = accounts::sync(amqp, &mut self.stores).await?;
        self.record(amqp.context(), synced);
        self.live.push(BrokerKind::Amqp);
        Ok(())
    }

    async fn update_consumers(&self, nats: &Nats) -> Result<()> {
        if !self.plan.facts.is_nats_running {
            return Ok(());
        }
        self.begin(Step::UpdateConsumers);
        let mut settings = Vec::new();
        for change in self.approved_changes() {
            // A change that was safe in the plan is not approved if it has become risky since.
            if let Change::Update(drift) = change
                && drift.status == DriftStatus::NeedsApproval
            {
                settings.push(change::setting(&drift));
            }
        }
        reconcile(&**nats, settings).await.map(drop)
    }

    async fn update_accounts(&mut self, nats: &Nats) -> Result<()> {
        self.begin(Step::UpdateAccounts);
        let synced = match accounts::sync(&**nats, &mut self.stores).await {
            Ok(synced) => synced,
            Err(error) => {
                let outcome = match error.kind {
                    ErrorKind::NeedsRestart => Outcome::NeedsRestart,
                    ErrorKind::NeedsReload => Outcome::NeedsReload,
                    _ => return Err(error),
                };
                self.limit_to(outcome);
                self.new.project.note(error.message);
                return Ok(());
            }
        };
        let activation = synced.activation.clone();
        let removes_access = !synced.deactivated.is_empty() || self.may_narrow();
        self.record(nats.context(), synced);
        if nats.is_away().await {
            return Ok(());
        }
        self.applied.unverified = nats.unverified().await?;

        let is_stopped = nats.owner() == Owner::Mesh && !self.plan.facts.is_nats_running;
        if is_stopped || activation == Activation::NoServer {
            // A stopped server does not matter while it is only the target of a future cutover.
            let is_needed = nats.context().role == Role::Sole && activation != Activation::Live;
            if is_needed || self.plan.facts.is_cutover_active {
                self.limit_to(Outcome::Saved);
            }
            return Ok(());
        }
        if activation.needs_restart() {
            self.limit_to(Outcome::NeedsRestart);
            return Ok(());
        }
        // A member that has not confirmed is harmless, unless it still allows what was removed.
        let is_confirmed = activation.require_quorum()?.unconfirmed().is_empty();
        if removes_access && !is_confirmed {
            self.limit_to(Outcome::Unconfirmed);
        }
        self.live.push(BrokerKind::Nats);
        Ok(())
    }

    /// Returns whether the plan removes a permission, or repeats an earlier one that may have.
    fn may_narrow(&self) -> bool {
        let new = self.plan.new_files();
        self.plan.old_files().is_some_and(|old| {
            old.sources == new.sources || Diff::new(new.composition(), old.composition()).widens()
        })
    }

    async fn update_streams(&mut self, nats: &Nats) -> Result<()> {
        self.begin(Step::UpdateStreams);
        let drift = reconcile(&**nats, Vec::new()).await?;
        if !drift.is_empty() {
            self.limit_to(Outcome::Drifted);
        }
        self.applied.drift.extend(drift);
        nats.check_streams().await?;
        record_seat(self.plan.old_files(), nats.context()).await
    }

    async fn prune(&mut self) -> Result<()> {
        for change in self.approved_changes() {
            let Change::Delete { broker: kind, consumer, dead_letters, .. } = change else {
                continue;
            };
            let Some(broker) = self.new.brokers.get(kind) else { continue };
            if self.applied.pruned.is_empty() {
                self.begin(Step::Prune);
            }
            let controller = broker.connect().await?;
            let discarded =
                broker.context().genesis().retire(&controller, &consumer, Pending::Discard).await;
            connect::close(controller).await;
            let backlog = discarded.map_err(|error| {
                Error::unavailable(
                    format!("cannot delete {consumer}: {error}"),
                    "run this command again",
                )
            })?;
            self.applied.pruned.push(Change::Delete {
                broker: kind,
                consumer,
                backlog,
                dead_letters,
            });
        }
        Ok(())
    }
}

/// Copies the credentials to the directory that the new mesh file names, if that has changed.
fn relocate_credentials(old: &Deployment, new: &Deployment) -> Result<()> {
    let from = old.credentials_dir();
    let to = new.credentials_dir();
    if from == to {
        return Ok(());
    }
    issued::prepare_dirs(new.brokers.primary().context())?;
    let accounts = old.accounts().filter(|account| !account.is_controller());
    for file in accounts.flat_map(|account| [account.encrypted_file(), account.file]) {
        if let Some(name) = file.file_name().filter(|name| from.join(name) == file && file.exists())
        {
            write_private(&to.join(name), &issued::read_text(&file)?, Overwrite::Never)?;
        }
    }
    new.project.note(format!(
        "restart the modules with the credentials in {}; their files in {} are no longer updated",
        to.display(),
        from.display()
    ));
    Ok(())
}
