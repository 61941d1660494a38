//! Replaces a module's release on its nodes without taking the module down. It performs no I/O.
//!
//! A new release may be broken, so it is tried on a few nodes at a time, and the first failure undoes
//! it. Each module therefore has two releases: the *desired* one from the applied files, and the
//! *accepted* one, which is the last that worked. They are the same while the module is `Converging`.
//!
//! ```text
//!              desired differs               a node fails
//!   Converging ───────────────▶  Trying  ───────────────▶  Halted
//!              ◀───────────────          ◀───────────────
//!           every online node is         next `mesh apply`
//!           stable: accept it
//! ```
//!
//! A process is *ready* once it has connected and registered its handlers, and *stable* once it has
//! stayed ready for `stable_for`.
//!
//! - **Trying** moves one node to the desired release, so that a broken release takes down no other.
//!   It then moves a quarter of the online nodes at a time. A batch starts only when the previous one
//!   is stable. Offline nodes are left as they are.
//! - **Halted** and **Converging** move the nodes to the accepted release: back after a failure, or
//!   forward after being offline. A node whose process is not stable has nothing to lose, and moves at
//!   once. The others move in batches. The release has worked before, so a batch need only be ready.
//!
//! Only the accepted release and the latest failure are stored. The progress of a rollout follows from
//! the declarations and the hosts' reports, and the hosts measure `stable_for`. A restarted controller
//! therefore continues where the last one stopped.

use mesh_core::name::{ModuleName, NodeName};

use super::records::{Halted, HostRecord, ReleaseRecord};
use super::state::{Now, State};
use super::status::{Obstacle, check_node};
use super::{Release, ReleaseFailure, ReleaseStatus};
use crate::messages::{ModuleReport, ModuleState};

/// A batch has at most one in this many of the online nodes, but at least one node.
const BATCHES: usize = 4;

/// What to do next about one module.
pub(super) struct Step {
    /// The nodes that move to the [`target`] now.
    pub batch: Vec<NodeName>,
    /// The new record, if the rollout has an outcome.
    pub record: Option<ReleaseRecord>,
    pub status: ReleaseStatus,
}

enum Phase<'a> {
    Converging,
    Trying(&'a ReleaseRecord),
    Halted(&'a ReleaseRecord, &'a ReleaseFailure),
}

fn phase<'a>(state: &'a State, module: &ModuleName, desired: &Release) -> Phase<'a> {
    let record = state.releases.get(module).filter(|it| it.accepted.digest != desired.digest);
    let Some(record) = record else { return Phase::Converging };
    match &record.halted {
        Some(halted) if halted.attempt == state.desired.releases.attempt => {
            Phase::Halted(record, &halted.failure)
        }
        _ => Phase::Trying(record),
    }
}

/// Returns the release that a module's nodes are moving to, or `None` if hosts do not run it.
pub(super) fn target<'a>(state: &'a State, module: &ModuleName) -> Option<&'a Release> {
    let desired = state.desired.releases.modules.get(module)?;
    Some(match phase(state, module, desired) {
        Phase::Halted(record, _) => &record.accepted,
        Phase::Converging | Phase::Trying(_) => desired,
    })
}

/// Returns the release for a node that has none yet and must wait for its turn.
pub(super) fn accepted<'a>(state: &'a State, module: &ModuleName) -> Option<&'a Release> {
    state.releases.get(module).map(|record| &record.accepted)
}

/// Returns the next step of each module that hosts run.
pub(super) fn steps(state: &State, now: Now) -> impl Iterator<Item = Step> {
    let desired = &state.desired.releases.modules;
    desired.iter().map(move |(module, release)| step(state, module, release, now))
}

fn step(state: &State, module: &ModuleName, desired: &Release, now: Now) -> Step {
    let accept = || ReleaseRecord { accepted: desired.clone(), halted: None };
    match phase(state, module, desired) {
        Phase::Converging => {
            // A module's first release is accepted untried, because there is none to return to.
            let is_recorded = state.releases.get(module).is_some_and(|it| it.accepted == *desired);
            let step = Replicas::new(state, module, desired, now).converge();
            Step { record: (!is_recorded).then(accept), ..step }
        }
        Phase::Trying(record) => {
            let replicas = Replicas::new(state, module, desired, now);
            let mut step = replicas.try_next_batch();
            if let Some(failure) = replicas.find_failure().or_else(|| replicas.find_lost_nodes()) {
                let halted = Some(Halted { attempt: state.desired.releases.attempt, failure });
                step.batch.clear();
                step.record = Some(ReleaseRecord { halted, ..record.clone() });
            } else if replicas.has_passed() {
                step.record = Some(accept());
            }
            step
        }
        Phase::Halted(record, failure) => {
            let mut step = Replicas::new(state, module, &record.accepted, now).converge();
            step.status.failure = Some(failure.clone());
            step
        }
    }
}

/// A module on one enrolled node.
struct Replica<'a> {
    node: &'a NodeName,
    is_online: bool,
    /// Whether the target is the declared release.
    has_target: bool,
    /// Whether the target can be declared: the grants exist, and the declaration is not too large.
    can_move: bool,
    /// The state of the declared release.
    report: Option<&'a ModuleReport>,
}

impl Replica<'_> {
    fn is(&self, state: ModuleState) -> bool {
        self.report.is_some_and(|report| report.state == state)
    }

    fn is_stable(&self) -> bool {
        self.is(ModuleState::Running) && self.report.is_some_and(|report| report.stable)
    }
}

/// A module on all its enrolled nodes, compared with the release that they are moving to.
struct Replicas<'a> {
    state: &'a State,
    module: &'a ModuleName,
    target: &'a Release,
    now: Now,
    all: Vec<Replica<'a>>,
}

impl<'a> Replicas<'a> {
    fn new(state: &'a State, module: &'a ModuleName, target: &'a Release, now: Now) -> Self {
        let nodes = state.desired.mesh.module(module).into_iter().flat_map(|it| &it.nodes);
        let replicas = nodes.filter_map(|node| {
            let plan = state.plans.get(node).filter(|plan| plan.has_credential(module))?;
            let record = state.nodes.get(node)?;
            let host = record.host.as_ref()?;
            let is_undeclarable = host.failure.is_some() && host.inputs == Some(plan.digest);
            let lacks_grant = plan.missing_grants(record).any(|grant| grant.module == *module);
            Some(Replica {
                node,
                is_online: !state.is_offline(node, now),
                has_target: has_release(host, module, target),
                can_move: !is_undeclarable && !lacks_grant,
                report: host.module_report(module),
            })
        });
        Self { state, module, target, now, all: replicas.collect() }
    }

    fn online(&self) -> impl Iterator<Item = &Replica<'a>> {
        self.all.iter().filter(|replica| replica.is_online)
    }

    fn online_with_target(&self) -> impl Iterator<Item = &Replica<'a>> {
        self.online().filter(|replica| replica.has_target)
    }

    fn batch_size(&self) -> usize {
        (self.online().count() / BATCHES).max(1)
    }

    /// Returns `false` during an outage of the bus, in which nodes go quiet one after another.
    /// Passing over them would have them all restart together when the bus returns.
    fn knows_who_is_offline(&self) -> bool {
        let is_any_quiet = self.all.iter().any(|it| self.state.is_quiet(it.node, self.now));
        !is_any_quiet || self.state.receives_heartbeats(self.now)
    }

    fn try_next_batch(&self) -> Step {
        let stable = self.online_with_target().filter(|replica| replica.is_stable()).count();
        let is_batch_under_way = self.online_with_target().count() > stable;
        let size = if is_batch_under_way || !self.knows_who_is_offline() {
            0
        } else if stable == 0 {
            // One node tries the release alone, so a broken one takes down no other.
            1
        } else {
            self.batch_size()
        };
        let mut waiting = Vec::from_iter(self.online().filter(|it| !it.has_target && it.can_move));
        // A node that has missed a heartbeat goes last. Among the others, trying the release where
        // the module is down anyway costs nothing.
        waiting.sort_by_key(|replica| {
            let observed = self.state.observed.get(replica.node);
            let is_recent = observed.is_some_and(|host| host.is_recent(self.now.monotonic));
            (!is_recent, replica.is(ModuleState::Running))
        });
        waiting.truncate(size);
        Step { batch: names(waiting), record: None, status: self.status(stable) }
    }

    fn find_failure(&self) -> Option<ReleaseFailure> {
        self.online().find_map(|replica| {
            let report = replica.report.filter(|_| replica.has_target);
            // The error remains after a restart, so a crash between two reports also counts.
            let reason = report.and_then(|report| report.error.clone()).or_else(|| {
                let obstacle = check_node(self.state, replica.node, self.now).err();
                obstacle.filter(Obstacle::is_failure).map(|obstacle| obstacle.detail)
            })?;
            Some(ReleaseFailure {
                version: self.target.version.clone(),
                node: replica.node.clone(),
                reason,
                output: report.map(|report| report.output.clone()).unwrap_or_default(),
            })
        })
    }

    /// Detects a release that takes its machines down: it is stable nowhere, and two nodes have gone
    /// quiet while they tried it. One such node could be a coincidence.
    fn find_lost_nodes(&self) -> Option<ReleaseFailure> {
        let tried = || self.all.iter().filter(|replica| replica.has_target);
        let second = tried().filter(|it| self.state.is_quiet(it.node, self.now)).nth(1)?;
        let is_suspect = !tried().any(Replica::is_stable) && self.knows_who_is_offline();
        is_suspect.then(|| ReleaseFailure {
            version: self.target.version.clone(),
            node: second.node.clone(),
            reason: "it is the second node that has gone quiet while trying this release"
                .to_owned(),
            output: String::new(),
        })
    }

    /// Returns whether the target has worked wherever it can be tried. If the module has enrolled
    /// nodes, at least one of them must have tried it.
    fn has_passed(&self) -> bool {
        let mut nodes =
            self.state.desired.mesh.module(self.module).into_iter().flat_map(|it| &it.nodes);
        let has_enrolled_nodes = nodes.any(|node| self.state.host(node).is_some());
        let was_tried = self.online().next().is_some() || !has_enrolled_nodes;
        was_tried
            && self.knows_who_is_offline()
            && self.online().all(|replica| replica.has_target && replica.is_stable())
    }

    /// Moves the nodes to an accepted release. A failure does not stop this.
    fn converge(&self) -> Step {
        let count = |state| self.online_with_target().filter(|it| it.is(state)).count();
        let running = count(ModuleState::Running);
        let failed = count(ModuleState::Failed);
        let is_batch_under_way = self.online_with_target().count() > running + failed;

        let waiting = self.all.iter().filter(|replica| !replica.has_target && replica.can_move);
        // A node whose process is not working has nothing to lose, so it joins the batch at once.
        let (mut working, mut batch): (Vec<_>, Vec<_>) = waiting.partition(|it| it.is_stable());
        working.retain(|replica| replica.is_online);
        // If the target has only failed so far, the last working nodes keep what they have.
        if running == 0 && failed > 0 && working.len() <= self.batch_size() {
            working.clear();
        }
        let is_active = is_batch_under_way || !batch.is_empty() || !working.is_empty();
        let is_any_moving = is_batch_under_way || batch.iter().any(|replica| replica.is_online);
        if !is_any_moving && self.knows_who_is_offline() {
            batch.extend(working.into_iter().take(self.batch_size()));
        }
        let status = ReleaseStatus { is_active, ..self.status(running) };
        Step { batch: names(batch), record: None, status }
    }

    fn status(&self, updated: usize) -> ReleaseStatus {
        ReleaseStatus {
            module: self.module.clone(),
            version: self.target.version.clone(),
            updated,
            online: self.online().count(),
            is_active: true,
            failure: None,
        }
    }
}

fn names(replicas: Vec<&Replica<'_>>) -> Vec<NodeName> {
    replicas.into_iter().map(|replica| replica.node.clone()).collect()
}

/// Returns whether `release` is the one that is declared to a host.
pub(super) fn has_release(host: &HostRecord, module: &ModuleName, release: &Release) -> bool {
    host.spec(module).is_some_and(|spec| spec.digest == Some(release.digest))
}
