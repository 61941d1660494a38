//! The controller's view of the mesh: the desired state, the committed records and observations.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::declaration::DeclarationRevision;
use mesh_core::log_limit::LogLimit;
use mesh_core::name::{ModuleName, NodeName, TokenId};
use mesh_core::port::Clock;
use mesh_core::time::{Backoff, Timestamp};
use mesh_transport_util::flood_limit;

use super::plan::{NodePlan, plan_nodes};
use super::records::{BuildRecord, GrantKey, HostRecord, NodeRecord, ReleaseRecord, Side, Write};
use super::{Desired, Routing};
use crate::messages::{Heartbeat, ModuleState, QUIET_AFTER};

const RESEND: Backoff = Backoff { min: Duration::from_secs(15), max: Duration::from_secs(300) };
/// The time without a delivery after which CONTROL is taken to be empty.
const IDLE_AFTER: Duration = Duration::from_secs(2);

/// An idempotent side effect. Equal tasks never run concurrently.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    PublishDeclaration(NodeName, Side),
    PublishBuild(u64, Side),
    /// Requests or withdraws the grant, according to its record.
    CallProvider(NodeName, GrantKey),
    RemoveToken(NodeName, TokenId),
}

/// Something that the controller keeps doing, and whose failure is a warning.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    ReadDesired,
    Receive(&'static str, Side),
    WriteStore,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ReadDesired => f.write_str("read the desired state"),
            Self::Receive(kind, Side::Target) => write!(f, "receive {kind} from the broker"),
            Self::Receive(kind, Side::Source) => write!(f, "receive {kind} from the source broker"),
            Self::WriteStore => f.write_str("write to the controller's store"),
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Now {
    pub wall: Timestamp,
    pub monotonic: Duration,
}

impl Now {
    pub(super) fn read(clock: &dyn Clock) -> Self {
        Self { wall: clock.now(), monotonic: clock.monotonic() }
    }
}

pub(super) struct State {
    pub desired: Arc<Desired>,
    pub plans: BTreeMap<NodeName, NodePlan>,
    pub has_source: bool,
    pub nodes: BTreeMap<NodeName, NodeRecord>,
    pub releases: BTreeMap<ModuleName, ReleaseRecord>,
    pub builds: BTreeMap<u64, BuildRecord>,
    /// One entry per enrolled node.
    pub observed: BTreeMap<NodeName, Observed>,
    /// The tasks that are running or have failed.
    pub attempts: BTreeMap<Task, Attempt>,
    /// The current error of the store and of each subscription, by operation.
    pub errors: BTreeMap<Operation, String>,
    pub refusals: VecDeque<String>,
    pub refusal_log: LogLimit,
    /// The monotonic time of the last delivery from CONTROL.
    pub last_delivery: Duration,
}

/// What the controller knows about a host without storing it. Times are monotonic.
#[derive(Default)]
pub(super) struct Observed {
    /// The controller's start, the node's enrolment, or its return after being quiet.
    since: Duration,
    pub last_seen: Option<Duration>,
    /// The revision in the last heartbeat.
    pub applied: Option<DeclarationRevision>,
    /// How often the declaration has had to be sent again.
    pub resends: u64,
    /// The revision and the value of `resends` that each broker last confirmed.
    pub published: BTreeMap<Side, (DeclarationRevision, u64)>,
    /// The time and attempt number of the next resend, while heartbeats show a difference.
    next_resend: Option<(Duration, u32)>,
    /// The last few distinct processes that have sent heartbeats, oldest first.
    processes: VecDeque<u32>,
    /// When a process last reappeared after another one, which a restart cannot explain.
    duplicated_at: Option<Duration>,
    /// The host's restarts since it last had a new declaration, had only stable modules or shut down.
    pub restarts: u32,
}

impl Observed {
    const REMEMBERED_PROCESSES: usize = 8;

    fn see(&mut self, now: Duration) {
        if self.is_quiet(now) {
            self.since = now;
        }
        self.last_seen = Some(now);
    }

    fn is_quiet(&self, now: Duration) -> bool {
        now.saturating_sub(self.last_seen.unwrap_or(self.since)) >= QUIET_AFTER
    }

    /// Returns whether the last heartbeat that was due has arrived.
    pub(super) fn is_recent(&self, now: Duration) -> bool {
        self.last_seen.is_some_and(|seen| now.saturating_sub(seen) < QUIET_AFTER / 2)
    }

    fn see_process(&mut self, process: u32, now: Duration) {
        if self.processes.back() == Some(&process) {
            return;
        }
        if self.processes.contains(&process) {
            self.duplicated_at = Some(now);
        }
        self.restarts = self.restarts.saturating_add((!self.processes.is_empty()).into());
        if self.processes.len() == Self::REMEMBERED_PROCESSES {
            self.processes.pop_front();
        }
        self.processes.push_back(process);
    }

    /// Returns whether several hosts use the node's keys, as after a machine was cloned.
    pub(super) fn is_duplicated(&self, now: Duration) -> bool {
        self.duplicated_at.is_some_and(|time| now.saturating_sub(time) < QUIET_AFTER)
    }
}

#[derive(Default)]
pub(super) struct Attempt {
    /// The monotonic time of the next attempt, or `None` while one is running.
    pub retry_at: Option<Duration>,
    pub failures: u32,
    pub error: Option<String>,
}

impl State {
    pub(super) fn new(desired: Arc<Desired>, has_source: bool) -> Self {
        Self {
            plans: plan_nodes(&desired),
            desired,
            has_source,
            nodes: BTreeMap::new(),
            releases: BTreeMap::new(),
            builds: BTreeMap::new(),
            observed: BTreeMap::new(),
            attempts: BTreeMap::new(),
            errors: BTreeMap::new(),
            refusals: VecDeque::new(),
            refusal_log: flood_limit(),
            last_delivery: Duration::ZERO,
        }
    }

    pub(super) fn set_desired(&mut self, desired: Arc<Desired>) {
        if !Arc::ptr_eq(&self.desired, &desired) {
            self.plans = plan_nodes(&desired);
            self.desired = desired;
        }
    }

    /// Applies a write that the store has committed.
    pub(super) fn install(&mut self, write: Write, now: Now) {
        match write {
            Write::Node(name, node) => {
                if node.host.is_none() {
                    self.observed.remove(&name);
                } else {
                    let new = Observed { since: now.monotonic, ..Observed::default() };
                    self.observed.entry(name.clone()).or_insert(new);
                }
                if node.is_empty() {
                    self.nodes.remove(&name);
                } else {
                    self.nodes.insert(name, *node);
                }
            }
            Write::Release(module, Some(record)) => _ = self.releases.insert(module, *record),
            Write::Release(module, None) => _ = self.releases.remove(&module),
            Write::Build(number, Some(build)) => _ = self.builds.insert(number, *build),
            Write::Build(number, None) => _ = self.builds.remove(&number),
        }
    }

    /// Returns the write that applies `edit` to a node's record.
    pub(super) fn edit(&self, name: &NodeName, edit: impl FnOnce(&mut NodeRecord)) -> Write {
        let mut node = self.nodes.get(name).cloned().unwrap_or_default();
        edit(&mut node);
        Write::Node(name.clone(), Box::new(node))
    }

    pub(super) fn host(&self, name: &NodeName) -> Option<&HostRecord> {
        self.nodes.get(name)?.host.as_ref()
    }

    /// Returns the brokers that receive declarations. The first also receives build requests.
    pub(super) fn sides(&self) -> &'static [Side] {
        let is_on_source = self.has_source && self.desired.routing == Routing::Source;
        if is_on_source { &[Side::Source, Side::Target] } else { &[Side::Target] }
    }

    pub(super) fn is_quiet(&self, name: &NodeName, now: Now) -> bool {
        self.observed.get(name).is_some_and(|host| host.is_quiet(now.monotonic))
    }

    /// Returns whether an enrolled node is quiet, or has reported that its host has shut down.
    pub(super) fn is_offline(&self, name: &NodeName, now: Now) -> bool {
        let report = self.host(name).and_then(|host| host.report.as_ref());
        let mut modules = report.into_iter().flat_map(|report| &report.modules);
        self.is_quiet(name, now) || modules.any(|module| module.state == ModuleState::Stopped)
    }

    /// Returns whether some node's heartbeats are arriving, and have been for [`QUIET_AFTER`].
    /// Otherwise, silence may only mean that the controller is cut off, or was until just now.
    pub(super) fn receives_heartbeats(&self, now: Now) -> bool {
        let now = now.monotonic;
        let mut hosts = self.observed.values();
        hosts.any(|host| host.is_recent(now) && now.saturating_sub(host.since) >= QUIET_AFTER)
    }

    /// Records that a node's report has been committed.
    pub(super) fn observe_report(&mut self, name: &NodeName, now: Duration) {
        let report = self.host(name).and_then(|host| host.report.as_ref());
        let mut modules = report.into_iter().flat_map(|report| &report.modules);
        let is_settled = modules.all(|it| it.stable || it.state == ModuleState::Stopped);
        let Some(observed) = self.observed.get_mut(name) else { return };
        observed.see(now);
        if is_settled {
            observed.restarts = 0;
        }
    }

    /// Records a heartbeat, and requests a resend if a declaration or a report seems to be lost.
    pub(super) fn observe(&mut self, name: &NodeName, heartbeat: Heartbeat, now: Duration) {
        let differs = self.host(name).is_some_and(|host| {
            let counter = host.report.as_ref().map_or(0, |report| report.counter);
            heartbeat.applied != host.revision() || heartbeat.counter > counter
        });
        // During a backlog, the report is probably queued, and a resend would cause yet another.
        let is_idle = now >= self.last_delivery + IDLE_AFTER;
        let grace = if is_idle { Duration::ZERO } else { RESEND.max };
        let Some(observed) = self.observed.get_mut(name) else { return };
        observed.see(now);
        observed.see_process(heartbeat.process, now);
        if observed.applied != heartbeat.applied {
            observed.applied = heartbeat.applied;
            observed.restarts = 0;
        }
        observed.next_resend = match observed.next_resend {
            _ if !differs => None,
            None => Some((now + RESEND.min, 1)),
            Some((due, attempt)) if now >= due + grace => {
                observed.resends += 1;
                Some((now + RESEND.max_delay(attempt), attempt.saturating_add(1)))
            }
            waiting => waiting,
        };
    }
}
