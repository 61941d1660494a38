//! Executes a plan and tracks the simulated state of each connection.

use std::collections::HashMap;
use std::fmt;
use std::hash::Hasher as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::port::{Clock, Connection, ErrorKind, Operation, TransportError};
use mesh_core::subject::{Filter, Subject};
use parking_lot::Mutex;
use siphasher::sip::SipHasher13;
use tokio::sync::Notify;

use super::plan::{Fault, InjectionPoint, Plan, Rule, matches_principal};

/// A fault that was injected.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct InjectedFault {
    /// The time since the first connection was wrapped.
    pub at: Duration,
    /// The [ID](Rule::with_id) of the rule.
    pub rule: u32,
    /// The fault.
    pub fault: Fault,
    /// The affected operation.
    pub point: InjectionPoint,
    /// The subject of the affected message.
    pub subject: Subject,
    /// The owner of the connection.
    pub principal: Principal,
}

/// The faults injected so far.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FaultLog {
    /// The first 65,536 faults. Use [`Faults::on_fault`] to see all of them.
    pub first: Vec<InjectedFault>,
    /// The total number.
    pub count: u64,
}

const MAX_LOGGED: usize = 65_536;

/// Injects the faults of a [`Plan`] into the connections that it wraps. Clones share their state.
///
/// With an empty plan, a wrapped connection behaves exactly like the original. It spawns no tasks and
/// takes all time from the connection's clock.
///
/// ```
/// use mesh_core::message::Message;
/// use mesh_core::port::{Connection, PublishOptions};
/// # use mesh_simulation::faults::{Fault, Faults, Plan, Rule};
///
/// async fn lossy(connection: Connection) -> Result<(), Box<dyn std::error::Error>> {
///     let faults = Faults::new(Plan::new(1).with(Rule::new(Fault::Drop).times(1))?);
///     let connection = faults.wrap(connection);
///     let lost = Message::new("a.b".parse()?, "lost");
///     connection.transport().publish(lost, PublishOptions::default()).await?;
///     assert_eq!(faults.injected().count, 1);
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct Faults(Arc<Shared>);

struct Shared {
    plan: Plan,
    state: Mutex<State>,
}

type Hook<T> = Option<Arc<dyn Fn(&T) + Send + Sync>>;

#[derive(Default)]
struct State {
    start: Option<Duration>,
    /// Keyed by rule ID and principal.
    counters: HashMap<(u32, Principal), Counter>,
    links: Vec<Weak<Link>>,
    /// The end of each principal's partition, which also applies to its new connections.
    partitioned_until: HashMap<Principal, Duration>,
    broker_down_until: Duration,
    last_request_id: u64,
    log: FaultLog,
    on_fault: Hook<InjectedFault>,
    on_restart: Hook<()>,
    on_crash: Hook<Principal>,
}

#[derive(Default)]
struct Counter {
    matched: u64,
    injected: u64,
}

impl Faults {
    /// Creates an injector for `plan`.
    #[must_use]
    pub fn new(plan: Plan) -> Self {
        Self(Arc::new(Shared { plan, state: Mutex::default() }))
    }

    /// Returns the plan.
    #[must_use]
    pub fn plan(&self) -> &Plan {
        &self.0.plan
    }

    /// Returns the faults injected so far.
    #[must_use]
    pub fn injected(&self) -> FaultLog {
        self.0.state.lock().log.clone()
    }

    /// Calls `hook` for each injected fault. The hook must not use a wrapped connection.
    pub fn on_fault(&self, hook: impl Fn(&InjectedFault) + Send + Sync + 'static) {
        self.0.state.lock().on_fault = Some(Arc::new(hook));
    }

    /// Calls `hook` on each broker restart, after all connections are down. The hook must not block.
    pub fn on_restart(&self, hook: impl Fn() + Send + Sync + 'static) {
        self.0.state.lock().on_restart = Some(Arc::new(move |()| hook()));
    }

    /// Calls `hook` after a connection has crashed. The hook must not block.
    pub fn on_crash(&self, hook: impl Fn(&Principal) + Send + Sync + 'static) {
        self.0.state.lock().on_crash = Some(Arc::new(hook));
    }

    /// Partitions the matching principals now. `filter` has the syntax of [`Rule::principal`].
    pub fn partition(&self, filter: &Filter, duration: Duration) {
        for link in self.links().iter().filter(|link| matches_principal(filter, &link.principal)) {
            link.partition(duration);
        }
    }

    /// Crashes the existing connections of the matching principals now.
    pub fn crash(&self, filter: &Filter) {
        for link in self.links().iter().filter(|link| matches_principal(filter, &link.principal)) {
            link.crash();
        }
    }

    /// Simulates a broker restart now.
    pub fn restart(&self, duration: Duration) {
        for link in self.links() {
            let until = link.partition(duration);
            link.unacked.revoke();
            let mut state = self.0.state.lock();
            state.broker_down_until = state.broker_down_until.max(until);
        }
        let hook = self.0.state.lock().on_restart.clone();
        if let Some(hook) = hook {
            hook(&());
        }
    }

    fn links(&self) -> Vec<Arc<Link>> {
        self.0.state.lock().links.iter().filter_map(Weak::upgrade).collect()
    }

    /// Registers a connection.
    pub(super) fn link(&self, connection: &Connection) -> Arc<Link> {
        let principal = connection.principal();
        let now = connection.clock().monotonic();
        let mut state = self.0.state.lock();
        let link = Arc::new(Link {
            faults: self.clone(),
            rules: self
                .plan()
                .rules()
                .iter()
                .filter(|r| r.applies_to(principal))
                .cloned()
                .collect(),
            principal: principal.clone(),
            clock: Arc::clone(connection.clock()),
            start: *state.start.get_or_insert(now),
            outage: Mutex::default(),
            outage_started: Notify::new(),
            unacked: Resources::default(),
            subscriptions: Resources::default(),
        });
        state.links.retain(|link| link.strong_count() > 0);
        state.links.push(Arc::downgrade(&link));
        state.partitioned_until.retain(|_, until| *until > now);
        let until = state.partitioned_until.get(principal).copied().unwrap_or_default();
        let until = until.max(state.broker_down_until);
        drop(state);
        if until > now {
            link.partition(until - now);
        }
        link
    }
}

impl fmt::Debug for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Faults").field("plan", &self.0.plan).finish_non_exhaustive()
    }
}

/// The simulated state of one wrapped connection.
#[derive(Debug)]
pub(crate) struct Link {
    faults: Faults,
    /// The rules that apply to this principal.
    rules: Vec<Rule>,
    pub(crate) principal: Principal,
    pub(super) clock: Arc<dyn Clock>,
    start: Duration,
    outage: Mutex<Outage>,
    /// Not a `watch` channel, which wakes its receivers in random order and would break determinism.
    outage_started: Notify,
    /// The unacknowledged deliveries. A restart or crash drops them, which requeues them.
    pub(super) unacked: Resources,
    /// The open subscriptions. A crash drops them.
    pub(super) subscriptions: Resources,
}

/// The most recent outage of a connection.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Outage {
    /// The number of outages so far.
    pub(super) number: u64,
    until: Duration,
    pub(super) crashed: bool,
}

/// The combined effect of all rules on one operation.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Effects {
    pub(super) dropped: bool,
    pub(super) unconfirmed: bool,
    pub(super) copies: u8,
    pub(super) delay: Duration,
    pub(super) slow: Duration,
    pub(super) reorder: Option<(u8, Duration)>,
    /// Whether a crash was injected. If so, the caller must call [`Link::crash`].
    pub(super) crash: bool,
    /// A partition or restart has begun.
    pub(super) disconnected: bool,
    pub(super) restarted: bool,
}

impl Link {
    /// Evaluates the rules for one operation and starts any partition or restart.
    pub(super) fn inject(&self, point: InjectionPoint, subject: &Subject) -> Effects {
        let now = self.clock.monotonic().saturating_sub(self.start);
        let mut effects = Effects::default();
        let mut partition = Duration::ZERO;
        let mut restart = None;
        for rule in self.rules.iter().filter(|rule| rule.matches(point, subject, now)) {
            let Some(random) = self.trigger(rule) else { continue };
            match rule.fault {
                Fault::Drop => effects.dropped = true,
                Fault::Unconfirmed => effects.unconfirmed = true,
                Fault::Duplicate { copies } => {
                    effects.copies = effects.copies.saturating_add(copies);
                }
                Fault::Delay { by, jitter } => {
                    let micros = u128::from(random) % (jitter.as_micros() + 1);
                    effects.delay += by + Duration::from_micros(micros as u64);
                }
                Fault::Reorder { behind, within } => effects.reorder = Some((behind, within)),
                Fault::Slow { by } => effects.slow += by,
                Fault::Partition { duration } => {
                    let remaining = rule.to.map_or(Duration::MAX, |to| to.saturating_sub(now));
                    partition = partition.max(duration.unwrap_or(remaining));
                    effects.disconnected = true;
                }
                Fault::Restart { duration } => restart = restart.max(Some(duration)),
                Fault::Crash => effects.crash = true,
            }
            self.log(InjectedFault {
                at: now,
                rule: rule.id,
                fault: rule.fault,
                point,
                subject: subject.clone(),
                principal: self.principal.clone(),
            });
        }
        if let Some(duration) = restart {
            (effects.disconnected, effects.restarted) = (true, true);
            self.faults.restart(duration);
        }
        if !partition.is_zero() {
            self.partition(partition);
        }
        effects
    }

    /// Counts a matching operation. If the rule fires, returns random bits for its jitter.
    fn trigger(&self, rule: &Rule) -> Option<u64> {
        let mut state = self.faults.0.state.lock();
        let counter = state.counters.entry((rule.id, self.principal.clone())).or_default();
        let index = counter.matched;
        counter.matched += 1;
        if index < rule.skip || rule.times.is_some_and(|times| counter.injected >= times) {
            return None;
        }
        let [roll, jitter] = random(self.faults.plan().seed(), rule.id, &self.principal, index);
        let fires = roll % 1_000_000 < u64::from(rule.rate.0);
        counter.injected += u64::from(fires);
        fires.then_some(jitter)
    }

    fn log(&self, fault: InjectedFault) {
        let hook = self.faults.0.state.lock().on_fault.clone();
        if let Some(hook) = hook {
            hook(&fault);
        }
        let log = &mut self.faults.0.state.lock().log;
        log.count += 1;
        if log.first.len() < MAX_LOGGED {
            log.first.push(fault);
        }
    }

    /// Returns an ID that is unique among the requests of all wrapped connections.
    pub(super) fn next_request_id(&self) -> u64 {
        let mut state = self.faults.0.state.lock();
        state.last_request_id += 1;
        state.last_request_id
    }

    /// Starts or extends a partition and returns the time `duration` from now.
    pub(crate) fn partition(&self, duration: Duration) -> Duration {
        let until = self.clock.monotonic().saturating_add(duration);
        let mut state = self.faults.0.state.lock();
        let current = state.partitioned_until.entry(self.principal.clone()).or_default();
        *current = until.max(*current);
        drop(state);
        self.start_outage(|outage| outage.until = outage.until.max(until));
        until
    }

    /// Ends the connection permanently and calls the crash hook once.
    pub(crate) fn crash(&self) {
        let hook = self.faults.0.state.lock().on_crash.clone().filter(|_| !self.is_crashed());
        self.terminate();
        if let Some(hook) = hook {
            hook(&self.principal);
        }
    }

    /// Ends the connection permanently without calling the crash hook.
    pub(crate) fn terminate(&self) {
        self.start_outage(|outage| outage.crashed = true);
        // Subscriptions go first, so that requeued deliveries reach other consumers.
        self.subscriptions.revoke();
        self.unacked.revoke();
    }

    fn start_outage(&self, update: impl FnOnce(&mut Outage)) {
        let mut outage = self.outage.lock();
        outage.number += 1;
        update(&mut outage);
        drop(outage);
        self.outage_started.notify_waiters();
    }

    pub(super) fn outage(&self) -> Outage {
        *self.outage.lock()
    }

    /// Waits for an outage that is newer than the one with this number.
    pub(super) async fn outage_after(&self, number: u64) {
        let started = self.outage_started.notified();
        if self.outage().number == number {
            started.await;
        }
    }

    pub(crate) fn is_crashed(&self) -> bool {
        self.outage().crashed
    }

    /// Waits for a crash.
    pub(crate) async fn crashed(&self) {
        while let Outage { crashed: false, number, .. } = self.outage() {
            self.outage_after(number).await;
        }
    }

    /// Returns the remaining length of the current outage, if there is one.
    pub(super) fn downtime(&self) -> Option<Duration> {
        let outage = self.outage();
        if outage.crashed {
            return Some(Duration::MAX);
        }
        outage.until.checked_sub(self.clock.monotonic()).filter(|left| !left.is_zero())
    }

    /// Sleeps for `duration`, or forever if it is `None`.
    pub(super) async fn sleep(&self, duration: Option<Duration>) {
        match duration {
            Some(duration) => self.clock.sleep(duration).await,
            None => std::future::pending().await,
        }
    }

    /// Runs `future` unless the connection is down or goes down first.
    pub(super) async fn while_connected<T>(
        &self,
        operation: Operation,
        subject: &str,
        future: impl Future<Output = T> + Send,
    ) -> Result<T, TransportError> {
        let last_outage = self.outage().number;
        if self.downtime().is_some() {
            return Err(self.error(operation).with_subject(subject));
        }
        tokio::select! {
            biased;
            () = self.outage_after(last_outage) => Err(self.error(operation).with_subject(subject)),
            value = future => Ok(value),
        }
    }

    /// Returns the error for an operation during an outage.
    pub(super) fn error(&self, operation: Operation) -> TransportError {
        let error = TransportError::new(ErrorKind::Disconnected, operation);
        if self.is_crashed() {
            error.with_detail("injected crash").with_retryable(false)
        } else {
            error.with_detail("injected outage")
        }
    }
}

/// Returns the `index`-th pair of random numbers for a rule and principal, on any platform.
fn random(seed: u64, rule: u32, principal: &Principal, index: u64) -> [u64; 2] {
    let (kind, name) = principal.inbox_tokens();
    let key =
        SipHasher13::new_with_keys(seed, rule.into()).hash(format!("{kind}.{name}").as_bytes());
    [0, 1].map(|word| {
        let mut hasher = SipHasher13::new_with_keys(seed, key);
        hasher.write(&index.to_le_bytes());
        hasher.write_u8(word);
        hasher.finish()
    })
}

/// A resource, such as a delivery or subscription, that an outage can drop while it is in use.
pub(super) trait Revoke: Send + Sync {
    fn revoke(&self);
}

impl<T: Default + Send> Revoke for Mutex<T> {
    fn revoke(&self) {
        // Dropped after the lock is released.
        let _value = std::mem::take(&mut *self.lock());
    }
}

/// Weak references to revocable resources, and the list length at which references to dropped
/// resources are pruned.
#[derive(Debug, Default)]
pub(super) struct Resources(Mutex<(Vec<Weak<dyn Revoke>>, usize)>);

impl Resources {
    pub(super) fn add(&self, resource: &Arc<impl Revoke + 'static>) {
        let (all, prune_at) = &mut *self.0.lock();
        if all.len() >= *prune_at {
            all.retain(|resource| resource.strong_count() > 0);
            *prune_at = 2 * all.len() + 16;
        }
        all.push(Arc::downgrade(resource) as _);
    }

    fn revoke(&self) {
        // Entries stay registered, because a resource that was emptied here may hold new items by
        // the next outage.
        let all = self.0.lock().0.clone();
        for resource in all.iter().filter_map(Weak::upgrade) {
            resource.revoke();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Saved plans only reproduce their faults as long as this random sequence stays the same.
    #[test]
    fn random_sequence_is_stable() {
        let shop = mesh_testkit::fixtures::module("n1", "shop");
        let fired = (0..64).filter(|index| random(7, 1, &shop, *index)[0] % 1_000_000 < 100_000);
        assert_eq!(fired.collect::<Vec<_>>(), [11, 14, 41, 48, 50, 51]);
    }
}
