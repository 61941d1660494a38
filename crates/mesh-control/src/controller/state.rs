//! The controller's view of the mesh: the desired state, the committed records and observations.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::declaration::DeclarationRevision;
use mesh_core::name::{NodeName, TokenId};
use mesh_core::port::Clock;
use mesh_core::time::{Backoff, Timestamp};

use super::plan::{NodePlan, plan_nodes};
use super::records::{BuildRecord, GrantKey, HostRecord, NodeRecord, Side, Write};
use super::{Desired, Routing};
use crate::messages::{Heartbeat, QUIET_AFTER};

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
    pub builds: BTreeMap<u64, BuildRecord>,
    /// One entry per enrolled node.
    pub observed: BTreeMap<NodeName, Observed>,
    /// The tasks that are running or have failed.
    pub attempts: BTreeMap<Task, Attempt>,
    /// The current error of the store and of each subscription, by operation.
    pub errors: BTreeMap<String, String>,
    pub refusals: VecDeque<String>,
    pub refusal_log: LogLimit,
    /// The monotonic time of the last delivery from CONTROL.
    pub last_delivery: Duration,
}

/// Limits a kind of log line, so that a flood of messages cannot fill the disk.
#[derive(Default)]
pub(super) struct LogLimit {
    /// The monotonic time at which the current minute ends.
    until: Duration,
    lines: u32,
}

impl LogLimit {
    const LINES_PER_MINUTE: u32 = 60;

    /// Counts a line. Returns how many more are allowed, or `None` if this one is not.
    pub(super) fn admit(&mut self, now: Duration) -> Option<u32> {
        if now >= self.until {
            *self = Self { until: now + Duration::from_secs(60), lines: 0 };
        }
        self.lines = self.lines.saturating_add(1);
        Self::LINES_PER_MINUTE.checked_sub(self.lines)
    }
}

/// What the controller knows about a host without storing it. Times are monotonic.
#[derive(Default)]
pub(super) struct Observed {
    /// The controller's start or the node's enrolment.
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
            builds: BTreeMap::new(),
            observed: BTreeMap::new(),
            attempts: BTreeMap::new(),
            errors: BTreeMap::new(),
            refusals: VecDeque::new(),
            refusal_log: LogLimit::default(),
            last_delivery: Duration::ZERO,
        }
    }

    pub(super) fn set_desired(&mut self, desired: Arc<Desired>) {
        if !Arc::ptr_eq(&self.desired, &desired) {
            (self.plans, self.desired) = (plan_nodes(&desired), desired);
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
        let seen = self.observed.get(name).map(|host| host.last_seen.unwrap_or(host.since));
        seen.is_some_and(|seen| now.monotonic.saturating_sub(seen) >= QUIET_AFTER)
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
        (observed.last_seen, observed.applied) = (Some(now), heartbeat.applied);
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
