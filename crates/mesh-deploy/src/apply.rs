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

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_admin::adoption::Claim;
use mesh_admin::genesis::{self, DriftReport, DriftStatus, Mode, Pending};
use mesh_core::credential::{BrokerUrl, Protocol, ServerAddress};
use mesh_core::name::{ModuleName, SeatName};
use mesh_core::port::Resource;
use mesh_policy::perm::Diff;
use mesh_transport_nats::{NatsOptions, NatsSeats};
use serde::Serialize;

use crate::accounts::{self, IssuedFile, Stores, Synced};
use crate::broker::activation::Activation;
use crate::broker::adopted::Adopted;
use crate::broker::amqp::{Amqp, Export, LAVINMQ_HINT, LAVINMQ_WARNING, api_error};
use crate::broker::config::amqp_layout;
use crate::broker::{cluster, growth, queues};
use crate::change::{self, Approval, Change};
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::event::{Event, Step};
use crate::files::MeshFiles;
use crate::plan::{self, Facts, Plan};
use crate::project::{BrokerKind, Project, now, remove, undeclared_installation};
use crate::releases::transition;
use crate::rollout::Follower;
use crate::{connect, issued, target};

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
        let controller = if plan.names_target() { self.controller().started().await } else { None };
        let mut applied = self.apply_to_brokers(first_plan, approvals).await?;

        // The members of a cluster have yet to be started.
        let is_target_due = applied.outcome.is_success() && plan.new.bus().servers.is_empty();
        if let Some(started) = controller.filter(|_| is_target_due) {
            self.note("waiting until `mesh up` uses NATS too; its log shows any obstacle");
            if !target::wait_for_controller(self, started).await {
                let message = "the files are applied, but NATS is not running yet";
                return Err(Error::unavailable(message, "see the log of `mesh up`, which retries"));
            }
        } else if controller.is_none() && plan.changes_servers() && plan.outgrown().is_none() {
            self.note("the next `mesh up` uses the new NATS settings");
        }

        // Any other change of the servers needs `up` to be stopped, or restarts its controller.
        let keeps_controller = controller.is_some() || !plan.changes_servers();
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
        let replaces_servers = plan.changes_servers() && !plan.names_target();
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
        let has_hosts = plan.new.has_hosts() || plan.old.iter().any(Deployment::has_hosts);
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
        // The events of a pattern that only the failed release had go with it. That takes `Prune`,
        // which must not extend to anything else.
        plan.changes
            .retain(|change| matches!(change, Change::Update(_)) || change.is_approved(&[]));
        self.apply_to_brokers(&plan, &[Approval::Prune, Approval::Widen]).await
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
            self.check_current(plan).await?;
            // The plan may come from a clone of this project with another observer or timeout.
            let new = Deployment { project: self.clone(), ..plan.new.clone() };
            let applied = Applied::default();
            BrokerUpdate { plan, new: &new, approvals, stores, applied }.run().await
        })
    }

    /// Refuses a plan for another mesh, or one that depends on something that has changed.
    async fn check_current(&self, plan: &Plan) -> Result<()> {
        self.check_applied(plan.old_files())?;
        plan::refuse_if_outdated_on_nats(plan.old.as_ref(), &plan.new).await?;
        let is_current = plan.new.project.mesh_file() == self.mesh_file()
            && Deployment::new(self, plan.new.files.clone())?.primary == plan.new.primary
            && Facts::gather(plan.old.as_ref(), &plan.new).await? == plan.facts;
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
    if approvals.contains(&Approval::Prune) {
        plan.new.project.refuse_during_cutover("delete consumers")?;
        // A new cluster has no consumers to delete.
        let is_stopped = !plan.facts.is_nats_running && plan.outgrown().is_none();
        if !plan.new.is_on_amqp() && plan.facts.may_hold_events && is_stopped {
            return Err(plan::not_running("consumers"));
        }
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
    applied: Applied,
}

impl BrokerUpdate<'_> {
    async fn run(mut self) -> Result<Applied> {
        let facts = self.plan.facts;
        self.prepare_state_dir().await?;
        if self.plan.updates_amqp {
            self.update_amqp().await?;
        }
        if facts.is_nats_running {
            self.update_consumers().await?;
        }
        let is_nats_live = self.new.has_nats() && self.update_accounts().await?;

        // Until a broker has had the mesh's accounts, there is nothing that other commands could undo.
        let is_unstarted = self.plan.old.is_none() && !self.new.is_on_amqp();
        if self.applied.outcome == Outcome::NeedsReload && is_unstarted {
            return Ok(self.applied);
        }
        self.new.project.save_applied(&self.new.files)?;
        self.complete_restore(is_nats_live)?;

        if is_nats_live {
            self.update_streams().await?;
        }
        self.prune().await?;
        self.announce_members()?;
        Ok(self.applied)
    }

    /// Turns the checks of the history on again, once every broker has this directory's change.
    fn complete_restore(&self, is_nats_live: bool) -> Result<()> {
        let has_updated_amqp = self.plan.updates_amqp || !self.new.is_on_amqp();
        let has_updated_nats = is_nats_live || self.new.bus().adopted.is_none();
        if has_updated_amqp && has_updated_nats {
            remove(&self.new.project.restored_marker())?;
        }
        Ok(())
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

    fn record(&mut self, broker: BrokerKind, synced: Synced) {
        if broker != self.new.primary && self.plan.updates_amqp {
            self.applied.activation.merge(self.new.discount_unused(broker, synced.activation));
        } else {
            self.applied.activation = synced.activation;
        }
        if broker == self.new.primary {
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
        cluster::check_members(self.new).await?;
        if self.plan.outgrown().is_some() {
            growth::leave_server(old, self.new).await?;
        } else if self.plan.changes_servers() {
            self.replace_servers(old).await?;
        } else if plan::changes_address(old, self.new) && !self.plan.facts.may_hold_events {
            // An unused target may have been replaced by one without the mesh's streams.
            remove(&old.project.floors_file())?;
            remove(&old.project.installed_marker())?;
        }
        issued::relocate(old, self.new)
    }

    /// Forgets the former NATS servers, which must be stopped.
    async fn replace_servers(&mut self, old: &Deployment) -> Result<()> {
        let project = &self.new.project;
        let is_up = project.bus_dir().is_supervised()? || project.controller().is_running().await;
        if is_up && old.has_nats() {
            let hint =
                "stop `mesh up` and any members, run this command again, and start `mesh up`";
            return Err(Error::refused("cannot change the servers of a running bus", hint));
        }
        // The floors describe the streams of the former servers.
        remove(&project.floors_file())?;
        remove(&project.installed_marker())?;
        // Without a target, a rotation would not reach these secrets.
        if !self.new.has_nats() {
            self.forget_target(old)?;
        }
        Ok(())
    }

    /// Tells the operator which members to start.
    fn announce_members(&mut self) -> Result<()> {
        let Some(old) = &self.plan.old else { return Ok(()) };
        let project = &self.new.project;
        let Some(cluster) = cluster::open(self.new)? else { return Ok(()) };
        let mut members = cluster::member_dirs(&cluster);
        if self.plan.outgrown().is_some() {
            self.applied.outcome = Outcome::AwaitingMembers;
        } else if !self.plan.names_target() {
            let Some(moved) = plan::moved_member(old, self.new) else { return Ok(()) };
            members.retain(|member| member.name == moved.name);
        }
        project.emit(Event::WaitingForMembers { needed: 3, members });
        Ok(())
    }

    fn forget_target(&mut self, old: &Deployment) -> Result<()> {
        for account in old.accounts(BrokerKind::Nats) {
            if account.file.starts_with(old.project.target_credentials_dir()) {
                remove(&account.file)?;
                self.stores.nats.remove(&account.login)?;
            }
        }
        Ok(())
    }

    /// Updates RabbitMQ: first what the files add, then the accounts, and then what they remove.
    async fn update_amqp(&mut self) -> Result<()> {
        self.begin(Step::UpdateAmqp);
        let _cutover = self.new.project.hold_cutover()?;
        self.new.project.refuse_during_cutover("change RabbitMQ")?;
        let amqp = Amqp::new(self.new)?;
        let export = amqp.export().await?;
        if export.is_lavinmq() {
            self.new.project.note(format!("{LAVINMQ_WARNING}; {LAVINMQ_HINT}"));
        }
        amqp.confirm_current(&export)?;
        // An `apply` that changes nothing must not make the other copies outdated.
        let has_new_files =
            self.plan.old_files().is_none_or(|it| it.sources != self.new.files.sources);
        if has_new_files || self.new.project.is_restored() {
            amqp.record_change(&export).await?;
        }
        self.keep_standalone_stores(&export)?;
        self.take_over_users(&amqp, &export).await?;
        self.leave_old_vhost().await?;
        self.create_queues(&amqp).await?;

        let synced = accounts::sync(self.new, BrokerKind::Amqp, &mut self.stores).await?;
        self.record(BrokerKind::Amqp, synced);

        self.remove_bindings(&amqp).await?;
        self.remove_old_access(&amqp).await?;
        self.check_queues().await
    }

    /// Gives a new mesh the ID by which services that ran with a URL find their deduplication stores.
    fn keep_standalone_stores(&mut self, export: &Export) -> Result<()> {
        let store = self.stores.get(BrokerKind::Amqp)?;
        let is_new = store.users().next().is_none();
        if is_new
            && queues::was_standalone(export)
            && let BrokerUrl::Amqps { server, vhost } = &self.new.amqp()?.url
            && let Some(id) =
                ServerAddress::from(server).mesh_id(&Protocol::Amqp { vhost: vhost.clone() })
        {
            store.set_mesh_id(&id)?;
        }
        Ok(())
    }

    async fn leave_old_vhost(&mut self) -> Result<()> {
        if let Some(old) = &self.plan.old
            && plan::changes_vhost(old, self.new)
        {
            let users = self.stores.get(BrokerKind::Amqp)?.users().cloned().collect();
            Amqp::new(old)?.remove_users(&users).await?;
        }
        Ok(())
    }

    /// Records the queues whose arguments differ from the files. RabbitMQ cannot update a queue,
    /// which fails an edit of its limits, but not a takeover.
    async fn check_queues(&mut self) -> Result<()> {
        let drift = reconcile(self.new, BrokerKind::Amqp, Vec::new()).await?;
        let has_new_limits =
            self.plan.old.iter().any(|old| old.bus().events != self.new.bus().events);
        if has_new_limits && !drift.is_empty() {
            self.limit_to(Outcome::Drifted);
        }
        self.applied.drift = drift;
        Ok(())
    }

    async fn take_over_users(&mut self, amqp: &Amqp<'_>, export: &Export) -> Result<()> {
        let store = self.stores.get(BrokerKind::Amqp)?;
        // The broker is checked again, because it may have changed since the plan was made.
        let takeovers = amqp.takeovers(export, store).await?;
        if !takeovers.is_empty() && !self.approvals.contains(&Approval::TakeOver) {
            return Err(Error::refused(
                "the broker's users have changed",
                "run this command again",
            ));
        }
        issued::prepare_dirs(self.new)?;
        takeovers.into_iter().try_for_each(|takeover| amqp.take_over(takeover, store))
    }

    /// Creates new event queues and bindings before any publisher gains a permission. One import
    /// would do the opposite, and RabbitMQ confirms and drops an event that has no queue.
    async fn create_queues(&self, amqp: &Amqp<'_>) -> Result<()> {
        let is_new =
            |change: &Change| matches!(change, Change::Create { .. } | Change::Bind { .. });
        if self.plan.changes().iter().any(is_new) {
            let definitions = queues::event_queues(&amqp_layout(self.new)?);
            amqp.api.import(&definitions).await.map_err(api_error)?;
        }
        Ok(())
    }

    /// Removes the approved bindings, and reads the definitions back to confirm that.
    async fn remove_bindings(&self, amqp: &Amqp<'_>) -> Result<()> {
        let mut unbound = self.approved_changes();
        unbound.retain(|change| matches!(change, Change::Unbind { .. }));
        for change in &unbound {
            if let Change::Unbind { queue, key, .. } = change {
                amqp.api.unbind(queues::EVENTS, queue, key).await.map_err(api_error)?;
            }
        }
        let export = amqp.export().await?;
        let remaining = queues::changes(self.plan.old.as_ref(), self.new, &export, None).await?;
        if remaining.iter().any(|change| unbound.contains(change)) {
            return Err(Error::unavailable(
                "the broker did not remove a binding",
                "check the broker's log",
            ));
        }
        Ok(())
    }

    /// Deletes the queues of removed tools and callers, and disconnects the users that have lost a
    /// permission, because an open channel would keep it.
    async fn remove_old_access(&self, amqp: &Amqp<'_>) -> Result<()> {
        let Some(old) = &self.plan.old else { return Ok(()) };
        let before = amqp_layout(old)?;
        let after = amqp_layout(self.new)?;
        for queue in queues::obsolete(&before, &after) {
            amqp.api.delete_queue(&queue).await.map_err(api_error)?;
        }
        let composition = self.new.files.composition();
        // A user has lost a permission if going back to the old files would widen it.
        let reversed = Diff::new(composition, old.files.composition());
        for change in reversed.users.into_iter().filter(|change| change.widens()) {
            let Some(user) = composition.user(change.name) else { continue };
            let login = user.principal().amqp_user();
            let is_own = |row: &&serde_json::Value| row["user"] == login;
            let has_other_rules = ["permissions", "topic_permissions"].iter().any(|section| {
                let old_rules = before.rows(section).iter().filter(is_own);
                let new_rules = after.rows(section).iter().filter(is_own);
                old_rules.ne(new_rules)
            });
            if has_other_rules {
                amqp.disconnect(user.principal()).await?;
            }
        }
        Ok(())
    }

    async fn update_consumers(&self) -> Result<()> {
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
        reconcile(self.new, BrokerKind::Nats, settings).await.map(drop)
    }

    /// Returns whether a running server has loaded the accounts.
    async fn update_accounts(&mut self) -> Result<bool> {
        self.begin(Step::UpdateAccounts);
        let synced = match accounts::sync(self.new, BrokerKind::Nats, &mut self.stores).await {
            Ok(synced) => synced,
            Err(error) => {
                let outcome = match error.kind {
                    ErrorKind::NeedsRestart => Outcome::NeedsRestart,
                    ErrorKind::NeedsReload => Outcome::NeedsReload,
                    _ => return Err(error),
                };
                self.limit_to(outcome);
                self.new.project.note(error.message);
                return Ok(false);
            }
        };
        let activation = synced.activation.clone();
        let removes_access = !synced.deactivated.is_empty() || self.may_narrow();
        self.record(BrokerKind::Nats, synced);
        if let Some(server) = Adopted::new(self.new) {
            self.applied.unverified = server.unverified().await?;
        }

        let is_stopped = self.new.runs_nats() && !self.plan.facts.is_nats_running;
        if is_stopped || activation == Activation::NoServer {
            // A stopped server does not matter while it is only the target of a future cutover.
            let needs_nats = !self.new.is_on_amqp() || self.plan.facts.is_cutover_active;
            if needs_nats {
                self.limit_to(Outcome::Saved);
            }
            return Ok(false);
        }
        if activation.needs_restart() {
            self.limit_to(Outcome::NeedsRestart);
            return Ok(false);
        }
        // A member that has not confirmed is harmless, unless it still allows what was removed.
        let is_confirmed = activation.require_quorum()?.unconfirmed().is_empty();
        if removes_access && !is_confirmed {
            self.limit_to(Outcome::Unconfirmed);
        }
        Ok(true)
    }

    /// Returns whether the plan removes a permission, or repeats an earlier one that may have.
    fn may_narrow(&self) -> bool {
        let new = self.plan.new_files();
        self.plan.old_files().is_some_and(|old| {
            old.sources == new.sources || Diff::new(new.composition(), old.composition()).widens()
        })
    }

    async fn update_streams(&mut self) -> Result<()> {
        self.begin(Step::UpdateStreams);
        let drift = reconcile(self.new, BrokerKind::Nats, Vec::new()).await?;
        if !drift.is_empty() {
            self.limit_to(Outcome::Drifted);
        }
        self.applied.drift.extend(drift);
        if let Some(server) = Adopted::new(self.new) {
            server.check_streams().await?;
        }
        record_seat(self.plan.old.as_ref(), self.new).await
    }

    async fn prune(&mut self) -> Result<()> {
        for change in self.approved_changes() {
            let Change::Delete { broker, consumer, .. } = change else { continue };
            if self.applied.pruned.is_empty() {
                self.begin(Step::Prune);
            }
            let controller = plan::connect(self.new, broker).await?;
            let discarded =
                self.new.genesis().retire(&controller, &consumer, Pending::Discard).await;
            connect::close(controller).await;
            let backlog = discarded.map_err(|error| {
                Error::unavailable(
                    format!("cannot delete {consumer}: {error}"),
                    "run this command again",
                )
            })?;
            self.applied.pruned.push(Change::Delete { broker, consumer, backlog });
        }
        Ok(())
    }
}

/// Creates and updates a broker's streams and consumers. Returns the settings that still differ.
pub(crate) async fn reconcile(
    deployment: &Deployment,
    broker: BrokerKind,
    approvals: Vec<genesis::Approval>,
) -> Result<Vec<DriftReport>> {
    let controller = plan::connect(deployment, broker).await?;
    let genesis = deployment.genesis().with_approvals(approvals);
    let mut report = genesis.run(&controller, Mode::Reconcile).await;
    if broker != deployment.primary && !deployment.project.was_armed() {
        // After a cutover, the consumer of a removed module would make the stream fill up.
        for found in &report.unmanaged {
            if let Resource::Consumer(consumer) = &found.object
                && let Err(error) = genesis.retire(&controller, consumer, Pending::Keep).await
            {
                deployment.project.note(format!("cannot delete {consumer} on the target: {error}"));
            }
        }
    }
    connect::close(controller).await;
    if let Some(error) = report.error {
        return Err(error.into());
    }
    report.drift.retain(|drift| drift.status != DriftStatus::Reconciled);
    Ok(report.drift)
}

/// Records on NATS which module claims the `mesh-broker` seat. The record is in the mesh's own
/// account, and keeps a second mesh from adopting the server.
pub(crate) async fn record_seat(old: Option<&Deployment>, new: &Deployment) -> Result<()> {
    let seat = SeatName::broker();
    let claim_of = |deployment: &Deployment| {
        let holder = deployment.files.mesh().holder_of(&seat)?;
        Some(Claim::new(deployment.bus().name.as_str(), &holder, now()))
    };
    let claim = claim_of(new);
    if claim.is_none() && old.and_then(claim_of).is_none() {
        return Ok(());
    }
    let credential =
        new.project.controller_endpoint(&new.project.controller_credential(BrokerKind::Nats));
    let seats = NatsSeats::connect(credential, NatsOptions::default()).await.map_err(seat_error)?;
    let is_outdated = |stored: &str| match (Claim::parse(stored), &claim) {
        (Some(stored), Some(claim)) => !stored.has_same_holder(claim),
        _ => true,
    };
    // A record that remains already names the right holder.
    let _ = seats.release(&seat, is_outdated).await.map_err(seat_error)?;
    if let Some(claim) = &claim {
        let replicas = new.files.composition().topology().replicas();
        let record = serde_json::json!(claim).to_string();
        let _ = seats.take(&seat, &record, replicas).await.map_err(seat_error)?;
    }
    let _ = seats.close(Duration::from_secs(5)).await;
    Ok(())
}

fn seat_error(error: impl std::fmt::Display) -> Error {
    Error::unavailable(format!("cannot record the seat: {error}"), "run this command again")
}
