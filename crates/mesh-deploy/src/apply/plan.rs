//! Decides what `apply` will do.
//!
//! [`Project::plan`] takes these steps, none of which changes a broker or a credential:
//!
//! 1. Read the current files (`new`) and those last applied (`old`), refuse an outdated state
//!    directory, and gather the [`Facts`].
//! 2. Refuse the edits that no approval makes safe ([`Transition::check`], which does no I/O).
//! 3. List the changes that follow from the files alone ([`Plan::new`]).
//! 4. Add the differences from each broker.
//! 5. Add a loss for each backlog that a moved or renamed module would leave behind.
//! 6. Count the dead letters of the consumers that can be deleted.

use futures_util::future::BoxFuture;
use mesh_admin::dead_letters;
use mesh_core::name::ConsumerName;
use mesh_core::topology::StreamName;
use mesh_manifest::{AssignedModule, Mesh};
use mesh_policy::perm::Diff;

use super::{growth, rollout};
use crate::access::accounts::Stores;
use crate::broker::context::{Account, Role};
use crate::broker::transition::{Facts, Move, Transition};
use crate::broker::{Broker, Review, streams};
use crate::change::{Approval, Change};
use crate::connect;
use crate::cutover::target;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::project::files::MeshFiles;
use crate::project::{BrokerKind, Project, releases};

/// The changes that would make the brokers match the current mesh files.
#[derive(Debug, Clone)]
pub struct Plan {
    pub(crate) old: Option<Deployment>,
    pub(crate) new: Deployment,
    pub(crate) facts: Facts,
    pub(crate) servers: Move,
    pub(crate) changes: Vec<Change>,
    pub(crate) scope: Scope,
    notes: Vec<String>,
}

/// What `apply` updates, of the brokers that the mesh has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Everything,
    /// NATS, and the secrets on RabbitMQ, which a restore has changed during a cutover.
    NatsAndSecrets,
    /// A cutover restricts RabbitMQ's users, or RabbitMQ is lost.
    Nats,
    /// No broker. During a cutover, a release must not depend on both being up.
    Releases,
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

    /// Creates a plan with everything that follows from the files alone.
    fn new(old: Option<Deployment>, new: Deployment, facts: Facts) -> Result<Self> {
        let transition = transition(old.as_ref(), &new);
        transition.check(facts)?;
        let mut notes = new.files.warnings();
        notes.extend(new.isolation_warning().map(str::to_owned));
        notes.extend(transition.warnings());
        let mut changes = Vec::from_iter(transition.is_installation().then_some(Change::Install));
        changes.extend(new.files.run_changes(old.as_ref().map(|old| &*old.files)));
        if let Some(old) = &old {
            notes.extend(rollout::describe_changes(old.files.mesh(), new.files.mesh()));
            notes.extend(start_warnings(&old.files, &new.files));
            let mut losses = rollout::losses(old.files.mesh(), new.files.mesh());
            losses.extend(transition.left_behind(facts));
            changes.extend(losses.into_iter().map(|description| Change::Withdraw { description }));
        } else {
            let accounts = new.brokers.primary().accounts();
            changes.extend(accounts.iter().filter(|it| !it.is_optional()).map(create_user));
        }
        let servers = transition.servers(facts);
        let scope = match facts {
            Facts { is_cutover_active: false, .. } => Scope::Everything,
            Facts { is_restored: true, .. } => Scope::NatsAndSecrets,
            Facts { .. } => Scope::Nats,
        };
        Ok(Self { old, new, facts, servers, changes, scope, notes })
    }

    pub(crate) fn transition(&self) -> Transition<'_> {
        transition(self.old.as_ref(), &self.new)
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
                let broker = self.new.brokers.primary().protocol();
                losses.extend(orphaned(old, new, broker, &consumer.consumer, *backlog));
            }
        }
        self.changes.extend(losses.into_iter().map(|description| Change::Withdraw { description }));
    }

    /// Leaves the counts unknown if the dead letters cannot be read now, or not safely.
    async fn count_dead_letters(&mut self) {
        let project = &self.new.project;
        let has_deletions = self.changes.iter().any(|it| matches!(it, Change::Delete { .. }));
        if !has_deletions || project.check_listing().await.is_err() {
            return;
        }
        let Ok(controller) = project.connect().await else { return };
        let counts = dead_letters::count_by_consumer(&controller).await;
        connect::close(controller).await;
        let Ok(counts) = counts else { return };
        for change in &mut self.changes {
            if let Change::Delete { consumer, dead_letters, .. } = change {
                *dead_letters = Some(counts.get(consumer).copied().unwrap_or(0));
            }
        }
    }

    /// Returns whether the plan names a target, and changes nothing that modules need on RabbitMQ.
    fn only_names_target(&self) -> bool {
        let Some(old) = &self.old else { return false };
        self.servers == Move::NameTarget
            && old.bus().amqp == self.new.bus().amqp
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

    /// Adds what one broker finds.
    async fn review(&mut self, broker: &dyn Broker, stores: &mut Stores) -> Result<()> {
        // A mesh that has lost RabbitMQ needs a target for `finish --source-lost`.
        if broker.context().role == Role::Source
            && (self.only_names_target() || self.scope == Scope::NatsAndSecrets)
            && let Err(error) = broker.confirm_current().await
            && error.kind == ErrorKind::Unavailable
        {
            self.notes.push(format!("RabbitMQ was not checked: {}", error.message));
            self.scope = Scope::Nats;
            return Ok(());
        }
        let old = self.old.as_ref().and_then(|old| old.brokers.get(broker.protocol()));
        let review = broker.plan(old.map(Broker::context), stores.get(broker.protocol())?).await?;
        for account in broker.accounts() {
            if review.changes.contains(&Change::TakeOver { user: account.login.to_string() }) {
                self.changes.retain(|change| *change != create_user(&account));
            }
        }
        self.add(review);
        Ok(())
    }

    fn add(&mut self, review: Review) {
        self.changes.extend(review.changes);
        self.notes.extend(review.notes);
    }
}

fn transition<'a>(old: Option<&'a Deployment>, new: &'a Deployment) -> Transition<'a> {
    Transition { old: old.map(|old| &old.brokers), new: &new.brokers }
}

/// Returns whether a release changes, and nothing else that a cutover permits.
fn is_only_release(old: &Deployment, new: &Deployment) -> bool {
    let has_release = old.files.sources.releases.modules != new.files.sources.releases.modules;
    has_release && old.bus().events == new.bus().events
}

fn create_user(account: &Account) -> Change {
    Change::Create { name: format!("user {}", account.name) }
}

/// Warns about each new `start_from` that has no effect.
fn start_warnings<'a>(old: &'a MeshFiles, new: &'a MeshFiles) -> impl Iterator<Item = String> {
    new.kept_consumers(old)
        .filter(|(before, after)| {
            after.start_from.is_some() && after.start_from != before.start_from
        })
        .map(|(_, after)| {
            format!(
                "`start_from` has no effect on the existing consumer of {}; to replay events, \
                 also give its assignment a new `consumer`, and pass `--prune`",
                after.manifest.name
            )
        })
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
        if !self.applied_file().exists() && !error.doubts_directory {
            let hint = format!("for a new mesh: {}", error.hint);
            return Error { hint, ..error }.doubt_directory();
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

            if old.as_ref().is_some_and(|old| is_only_release(old, &new))
                && self.cutover_phase()?.is_active()
                && !self.is_restored()
            {
                new.brokers.refuse_if_outdated().await?;
                let facts = Facts { is_cutover_active: true, ..Facts::default() };
                return Ok(Plan { scope: Scope::Releases, ..Plan::new(old, new, facts)? });
            }
            let facts = transition(old.as_ref(), &new).gather_facts().await?;
            let brokers = new.brokers.clone();
            let mut plan = Plan::new(old, new, facts)?;
            plan.notes.extend(self.cutover_note());
            for broker in brokers.iter().rev() {
                plan.review(broker, &mut stores).await?;
            }
            // A cluster without a leader takes long to answer, and must not delay a revocation.
            drop(stores);
            plan.check_target().await;

            if let Some(old) = plan.old.as_ref().filter(|_| plan.servers == Move::Grow) {
                growth::check(old).await?;
                let note = "the cluster starts without the history of handled events, and the bus is \
                    unavailable until all three members are running";
                plan.notes.push(note.to_owned());
            }
            plan.add(streams::compare(plan.transition(), facts).await?);
            plan.check_orphans();
            plan.count_dead_letters().await;
            Ok(plan)
        })
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::topology::ConsumerRef;

    use super::*;
    use crate::broker::context::Context;
    use crate::broker::{Brokers, Nats, order};
    use crate::project::files::Sources;

    const AMQP: &str = "amqp = { url = 'amqps://h/a', fingerprint = PIN }";
    const ADOPTED: &str = "adopted = { url = 'tls://h', fingerprint = PIN }";
    const CLUSTER: &str = "servers = [{ name = 'a', client = 'a:1', route = 'a:2' }, \
        { name = 'b', client = 'b:1', route = 'b:2' }, { name = 'c', client = 'c:1', route = 'c:2' }]";
    const UNUSED: Facts = Facts {
        is_cutover_active: false,
        may_hold_events: false,
        is_nats_running: false,
        is_restored: false,
    };
    const STOPPED: Facts = Facts { may_hold_events: true, ..UNUSED };
    const RUNNING: Facts = Facts { is_nats_running: true, ..STOPPED };
    const MOVING: Facts = Facts { is_cutover_active: true, ..RUNNING };

    fn check_transition(old: Option<&Deployment>, new: &Deployment, facts: Facts) -> Result<()> {
        transition(old, new).check(facts)
    }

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
            (AMQP, &*AMQP.replace("h/a", "other/a"), UNUSED, None),
            (ADOPTED, &ADOPTED.replace("//h", "//other"), RUNNING, None),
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
    fn cutover_permits_a_release_but_no_other_change_of_a_manifest() {
        let target = &*format!("{AMQP}\nlisten = '10.0.0.1:1'");
        let old = mesh(target, "run.command = ['1']");
        for (manifest, is_allowed) in [
            ("run = { command = ['2'], env.KEY.file = 'key' } # a comment", true),
            ("", true),
            ("run.command = ['1']\nemits = ['x']", false),
            ("run.command = ['1']\ndelivery.ordered = true", false),
        ] {
            let result = check_transition(Some(&old), &mesh(target, manifest), MOVING);
            assert_eq!(result.is_ok(), is_allowed, "{manifest}: {result:?}");
        }
    }

    #[test]
    fn kind_of_bus_changes_only_by_growth_or_before_it_carries_events() {
        let server = "listen = '10.0.0.1:1'";
        let kinds = [server, CLUSTER, ADOPTED, &ADOPTED.replace("url", "creds = 'c', url")];
        let refusal = |old: &str, new: &str, facts| {
            let error = check_transition(Some(&mesh(old, "")), &mesh(new, ""), facts).err();
            error.map(|error| error.message).unwrap_or_default()
        };
        let target = |kind| format!("{AMQP}\n{kind}");
        for old in kinds {
            assert!(refusal(old, AMQP, UNUSED).contains("already runs on NATS"), "{old}");
            assert!(refusal(AMQP, old, UNUSED).contains("without a cutover"), "{old}");
            assert_eq!(refusal(AMQP, &target(old), UNUSED), "", "{old}");
            assert_eq!(refusal(&target(old), AMQP, STOPPED), "", "{old}");
            for new in kinds {
                let keeps_events = old == new || (old, new) == (server, CLUSTER);
                let is_refused = refusal(old, new, RUNNING).contains("existing bus");
                assert_eq!(is_refused, !keeps_events, "{old} to {new}");
                assert_eq!(refusal(old, new, UNUSED), "", "{old} to {new}");
                assert_eq!(refusal(&target(old), &target(new), STOPPED), "", "{old} to {new}");
            }
        }
    }

    #[test]
    fn cluster_can_move_one_member_but_not_rename_one() {
        let moved = &*CLUSTER.replace("c:", "d:");
        for (new, is_allowed) in [
            (moved, true),
            (&moved.replace("b:", "e:"), false),
            (&CLUSTER.replace("'c'", "'d'"), false),
        ] {
            let result = check_transition(Some(&mesh(CLUSTER, "")), &mesh(new, ""), RUNNING);
            assert_eq!(result.is_ok(), is_allowed, "{new}");
        }
    }

    #[test]
    fn mesh_on_nats_cannot_move_to_amqp_but_may_keep_the_table_after_a_cutover() {
        let mut moved = mesh(AMQP, "");
        moved.brokers =
            Brokers::Nats(Nats::new(Context::new(&moved.project, &moved.files, Role::Sole)));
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
            let old = mesh(bus, "consumes = ['b.>']");
            let mut warnings = transition(Some(&old), &new).warnings();
            warnings.extend(start_warnings(&old.files, &new.files));
            let found = warnings.concat();
            assert!(expected.map_or(found.is_empty(), |part| found.contains(part)), "{found}");
        }
    }

    #[test]
    fn realms_get_a_warning_without_nats() {
        let realms = "\n[[realms]]\nname = 'r'\ngateways = ['g']";
        let warnings = |bus: &str| transition(None, &mesh(bus, "")).warnings().len();
        assert_eq!([&format!("{AMQP}{realms}"), realms, AMQP].map(warnings), [1, 0, 0]);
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
            let with =
                |keys| mesh("", &format!("consumes = ['b.>']\ndelivery = {{ {keys} }}")).files;
            let count = |broker| order::reordered_consumers(&with(old), &with(new), broker).len();
            assert_eq!([BrokerKind::Nats, BrokerKind::Amqp].map(count), expected, "{old} to {new}");
        }
    }

    #[test]
    fn disk_that_is_smaller_than_the_stream_gets_a_warning() {
        let warning = |bytes: u64| {
            mesh(&format!("events.max_bytes = {bytes}"), "").brokers.own_server()?.check_disk()
        };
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
            (
                Change::Delete {
                    broker: BrokerKind::Amqp,
                    consumer,
                    backlog: 0,
                    dead_letters: None,
                },
                None,
                false,
            ),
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
