//! The gateway's guards: the synchronous guard chain from `mesh-core`, split into several chains so
//! that asynchronous guards can run between them.

use std::collections::HashSet;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use mesh_core::guard::{
    ChainCounters, DestinationGuard, ExpiryGuard, Guard, GuardChain, GuardCounters, GuardResult,
    HashSecret, Inbound, Mode, Now, Outcome, Policy, PolicyDecision, PolicyGuard, RateLimitGuard,
    RateLimits, Refusal, RelayGuard, ReplayGuard, Reservation, Reservations, Stage, Step,
    StepResult, Trace,
};
use mesh_core::mx::{DecodeError, EdgeCode};
use mesh_core::name::RealmName;
use parking_lot::Mutex;

use super::incoming::IncomingMessage;

/// A guard that performs I/O, such as fetching a key or querying a shared replay store.
///
/// It runs after the synchronous [`Guard`]s of its stage and before all guards of later stages
/// (protocol §8). An implementation must:
///
/// - apply its own timeout, because the gateway sets none and the message counts against
///   [`max_waiting`](super::EdgeLimits::max_waiting) until `check` returns;
/// - bound its memory and concurrent I/O for any input;
/// - return [`GuardResult::Reserved`] if it stores state for the message (a *reservation*);
/// - fail closed, by refusing the message when it cannot decide.
#[async_trait]
pub trait AsyncGuard: Send + Sync + fmt::Debug {
    /// Returns the name used in decisions and counters. It must be unique within a gateway.
    fn name(&self) -> &'static str;

    /// Returns the stage at which the guard runs.
    fn stage(&self) -> Stage;

    /// Checks a message that has passed all earlier guards.
    async fn check(&self, incoming: &IncomingMessage<'_>, now: Now) -> GuardResult;

    /// Undoes a reservation because a later guard refused the message or it was not delivered.
    /// Called at most once per reservation.
    async fn release(&self, _incoming: &IncomingMessage<'_>, _reservation: Reservation) {}

    /// Returns whether the sending realm may assert the principal of `inbound`. Stored sessions are
    /// checked with this method, since they do not pass through [`check`](Self::check) again.
    fn allows_principal(&self, _inbound: &Inbound<'_>) -> bool {
        true
    }

    /// Frees expired state and returns the number of entries removed.
    fn reclaim(&self, _now: Now) -> usize {
        0
    }

    /// Returns additional named counters.
    fn metrics(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}

/// Denies other realms access to internal paths, which have a segment that starts with `_`.
///
/// The three lease commands of `_federation` are exempt (protocol §8). This guard runs before the
/// policy and is always enforced. Its name in decisions and counters is `closed`.
#[derive(Debug, Clone, Copy, Default)]
#[expect(clippy::exhaustive_structs, reason = "has no settings")]
pub struct InternalPathGuard;

const LEASE_COMMANDS: [&str; 3] = [
    "_federation.accepts.subscribe",
    "_federation.accepts.refresh",
    "_federation.accepts.unsubscribe",
];

impl Guard for InternalPathGuard {
    fn name(&self) -> &'static str {
        "closed"
    }

    fn stage(&self) -> Stage {
        Stage::Policy
    }

    fn check(&self, inbound: &Inbound<'_>, _now: Now) -> GuardResult {
        // Replies are matched by correlation ID, so their path is irrelevant.
        let path = inbound.to_path.filter(|_| !inbound.kind.is_reply()).unwrap_or_default();
        let internal = path.split(['/', '.']).any(|segment| segment.starts_with('_'));
        if internal && !(LEASE_COMMANDS.contains(&path) && inbound.kind.expects_reply()) {
            let reason = "this component is closed to other realms";
            return GuardResult::Refuse(Refusal::with_reply(
                EdgeCode::PolicyDenied.as_str(),
                reason,
            ));
        }
        GuardResult::Pass
    }
}

/// The guard settings that [`Edge::reload`](super::Edge::reload) can replace at run time.
#[derive(Debug)]
#[non_exhaustive]
pub struct EdgeRules {
    /// How long a message is accepted after it has expired. Default: zero.
    pub leeway: Duration,
    /// How far the timestamp of a request or event may be in the future. Default: 2 min.
    pub max_skew: Duration,
    /// Rate limits. Changing them refills all token buckets. A [listed](RateLimits::listed) realm
    /// also has reserved replay capacity, and is exempt from the totals in
    /// [`EdgeLimits`](super::EdgeLimits).
    pub rate: RateLimits,
    /// The access policy. Default: allow everything.
    pub policy: Option<Arc<dyn Policy>>,
    /// Custom guards. Each runs after the standard guard of its stage.
    pub guards: Vec<(Mode, Arc<dyn Guard>)>,
    /// Asynchronous guards. Each runs last in its stage.
    pub async_guards: Vec<(Mode, Arc<dyn AsyncGuard>)>,
    /// Stages whose standard guard runs in shadow mode. `Addressed` and `Relay` are not allowed:
    /// without them the gateway could be used to impersonate or attack other realms.
    pub shadow: Vec<Stage>,
}

impl Default for EdgeRules {
    fn default() -> Self {
        Self {
            leeway: Duration::ZERO,
            max_skew: ExpiryGuard::DEFAULT_MAX_SKEW,
            rate: RateLimits::default(),
            policy: None,
            guards: Vec::new(),
            async_guards: Vec::new(),
            shadow: Vec::new(),
        }
    }
}

impl EdgeRules {
    /// Returns the policy unless it is in shadow mode.
    #[must_use]
    pub fn enforced_policy(&self) -> Option<Arc<dyn Policy>> {
        self.policy.clone().filter(|_| !self.shadow.contains(&Stage::Policy))
    }

    /// Sets the access policy.
    #[must_use]
    pub fn policy(mut self, policy: impl Policy + 'static) -> Self {
        self.policy = Some(Arc::new(policy));
        self
    }

    /// Adds a custom guard.
    #[must_use]
    pub fn guard(mut self, mode: Mode, guard: impl Guard + 'static) -> Self {
        self.guards.push((mode, Arc::new(guard)));
        self
    }

    /// Adds an asynchronous guard.
    #[must_use]
    pub fn async_guard(mut self, mode: Mode, guard: impl AsyncGuard + 'static) -> Self {
        self.async_guards.push((mode, Arc::new(guard)));
        self
    }

    /// Puts the standard guard of `stage` in shadow mode.
    #[must_use]
    pub fn shadow(mut self, stage: Stage) -> Self {
        self.shadow.push(stage);
        self
    }
}

/// An invalid gateway configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RulesError {
    /// The stage must always be enforced.
    #[error("the {0:?} guard cannot run in shadow mode")]
    ShadowNotAllowed(Stage),
    /// Two guards have the same name.
    #[error("duplicate guard name {0:?}")]
    DuplicateName(&'static str),
    /// The named limit is zero.
    #[error("the limit {0} must be greater than zero")]
    ZeroLimit(&'static str),
}

/// An immutable set of guards in execution order.
#[derive(Debug)]
pub(super) struct GuardSet {
    /// `async_guards[n]` runs between `chains[n]` and `chains[n + 1]`.
    chains: Vec<GuardChain>,
    async_guards: Vec<(Arc<dyn AsyncGuard>, Mutex<GuardCounters>)>,
    enforced_policy: Option<Arc<dyn Policy>>,
    realm: RealmName,
    secret: HashSecret,
    replay: Arc<ReplayGuard>,
    rate: (RateLimits, Arc<RateLimitGuard>),
    /// The accumulated counters of the guard sets that reloads have replaced.
    inherited: ChainCounters,
}

impl GuardSet {
    pub(super) fn new(
        rules: EdgeRules,
        realm: RealmName,
        secret: HashSecret,
        replay: Arc<ReplayGuard>,
        rate: Option<Arc<RateLimitGuard>>,
    ) -> Result<Self, RulesError> {
        let enforced_policy = rules.enforced_policy();
        let expiry = ExpiryGuard::new(rules.leeway, rules.max_skew);
        let EdgeRules { rate: limits, policy, guards: custom, mut async_guards, shadow, .. } =
            rules;
        if let Some(stage) = shadow.iter().find(|s| matches!(s, Stage::Addressed | Stage::Relay)) {
            return Err(RulesError::ShadowNotAllowed(*stage));
        }
        let rate = rate.unwrap_or_else(|| Arc::new(RateLimitGuard::new(&limits, secret.clone())));
        let mode = |stage| if shadow.contains(&stage) { Mode::Shadow } else { Mode::Enforce };
        let mut guards: Vec<(Mode, Arc<dyn Guard>)> = vec![
            (Mode::Enforce, Arc::new(DestinationGuard::new(realm.clone()))),
            (mode(Stage::Expiry), Arc::new(expiry)),
            (Mode::Enforce, Arc::new(RelayGuard)),
            (mode(Stage::Replay), Arc::clone(&replay) as _),
            (mode(Stage::Rate), Arc::clone(&rate) as _),
            (Mode::Enforce, Arc::new(InternalPathGuard)),
        ];
        if let Some(policy) = policy {
            guards.push((mode(Stage::Policy), Arc::new(PolicyGuard::new(policy))));
        }
        guards.extend(custom);

        let mut seen = HashSet::new();
        let names = guards.iter().map(|(_, guard)| guard.name());
        let mut names = names.chain(async_guards.iter().map(|(_, guard)| guard.name()));
        if let Some(name) = names.find(|name| !seen.insert(*name)) {
            return Err(RulesError::DuplicateName(name));
        }

        replay.grow_for(&limits);
        async_guards.sort_by_key(|(_, guard)| guard.stage());
        let chains = (0..=async_guards.len()).map(|index| {
            let position = |stage| async_guards.partition_point(|(_, guard)| guard.stage() < stage);
            let members = guards.iter().filter(|(_, guard)| position(guard.stage()) == index);
            let chain = GuardChain::builder();
            members
                .fold(chain, |chain, (mode, guard)| chain.guard(*mode, Arc::clone(guard)))
                .build()
        });
        let chains = chains.collect();
        let with_counters = async_guards.into_iter().map(|(mode, guard)| {
            let counters = GuardCounters::new(guard.name(), guard.stage(), mode);
            (guard, Mutex::new(counters))
        });
        Ok(Self {
            chains,
            async_guards: with_counters.collect(),
            enforced_policy,
            realm,
            secret,
            replay,
            rate: (limits, rate),
            inherited: ChainCounters::empty(),
        })
    }

    /// Builds a set for new rules that keeps the replay cache, the counters and, if the rate limits
    /// are unchanged, the token buckets.
    pub(super) fn reload(&self, rules: EdgeRules) -> Result<Self, RulesError> {
        let rate = (self.rate.0 == rules.rate).then(|| Arc::clone(&self.rate.1));
        let replay = Arc::clone(&self.replay);
        let next = Self::new(rules, self.realm.clone(), self.secret.clone(), replay, rate)?;
        Ok(Self { inherited: self.counters(), ..next })
    }

    /// Counts a message that could not be decoded and returns its outcome.
    pub(super) fn undecodable(&self, error: &DecodeError) -> Outcome {
        self.chains[0].undecodable(error).outcome
    }

    pub(super) fn reclaim(&self, now: Now) -> usize {
        let chains = self.chains.iter().map(|chain| chain.reclaim(now));
        chains.chain(self.async_guards.iter().map(|(guard, _)| guard.reclaim(now))).sum()
    }

    /// Returns totals in execution order, followed by guards that a reload removed.
    pub(super) fn counters(&self) -> ChainCounters {
        let mut total = self.chains[0].counters();
        for ((guard, counters), chain) in self.async_guards.iter().zip(&self.chains[1..]) {
            let mut counters = counters.lock().clone();
            counters.metrics = guard.metrics();
            total.guards.push(counters);
            total.guards.extend(chain.counters().guards);
        }
        total.checked += self.inherited.checked;
        total.undecodable += self.inherited.undecodable;
        for earlier in &self.inherited.guards {
            match total.guards.iter_mut().find(|current| current.guard == earlier.guard) {
                Some(current) => {
                    current.passed += earlier.passed;
                    current.refused += earlier.refused;
                    current.shadow_refused += earlier.shadow_refused;
                }
                None => total.guards.push(earlier.clone()),
            }
        }
        total
    }
}

/// A message's progress through one [`GuardSet`], with the reservations made so far.
#[derive(Debug)]
pub(super) struct GuardContext<'a> {
    pub(super) incoming: IncomingMessage<'a>,
    pub(super) trace: Option<Trace>,
    guards: Arc<GuardSet>,
    /// The reservations of each chain that the message has passed.
    reservations: Vec<Reservations>,
    /// The reservations of asynchronous guards, with each guard's index.
    async_reservations: Vec<(usize, Reservation)>,
}

impl<'a> GuardContext<'a> {
    pub(super) fn new(incoming: IncomingMessage<'a>, guards: Arc<GuardSet>, traced: bool) -> Self {
        let trace = traced.then(Trace::default);
        Self { incoming, trace, guards, reservations: Vec::new(), async_reservations: Vec::new() }
    }

    /// Runs the next chain. Returns `true` if it was the last; otherwise
    /// [`check_async`](Self::check_async) must be called next.
    pub(super) fn check(&mut self, now: Now) -> Result<bool, Outcome> {
        let (chain, inbound) =
            (&self.guards.chains[self.reservations.len()], self.incoming.inbound());
        let (outcome, reservations) = match &mut self.trace {
            None => chain.admit(&inbound, now),
            Some(trace) => chain.admit_traced(&inbound, now, trace),
        };
        if !outcome.is_pass() {
            return Err(outcome);
        }
        self.reservations.push(reservations);
        Ok(self.reservations.len() == self.guards.chains.len())
    }

    /// Runs the asynchronous guard that follows the chain that has just run. If the guard panics,
    /// the message is refused.
    pub(super) async fn check_async(&mut self, now: Now) -> Result<(), Outcome> {
        let index = self.reservations.len() - 1;
        let (guard, counters) = &self.guards.async_guards[index];
        let result = AssertUnwindSafe(guard.check(&self.incoming, now)).catch_unwind().await;
        let result = result.unwrap_or_else(|_| {
            tracing::error!(guard = guard.name(), "guard panicked; refusing the message");
            GuardResult::Refuse(Refusal::silent("guard panicked"))
        });
        let mut counters = counters.lock();
        if let Some(trace) = &mut self.trace {
            let step_result = match &result {
                GuardResult::Pass => StepResult::Passed,
                GuardResult::Reserved(_) => StepResult::Reserved,
                GuardResult::Refuse(refusal) => StepResult::Refused(refusal.clone()),
            };
            trace.push(Step::new(guard.name(), counters.mode, step_result));
        }
        match result {
            GuardResult::Pass => counters.passed += 1,
            GuardResult::Reserved(reservation) => {
                counters.passed += 1;
                self.async_reservations.push((index, reservation));
            }
            GuardResult::Refuse(_) if counters.mode == Mode::Shadow => counters.shadow_refused += 1,
            GuardResult::Refuse(refusal) => {
                counters.refused += 1;
                return Err(Outcome::from_refusal(
                    guard.name(),
                    refusal,
                    self.incoming.inbound().kind,
                ));
            }
        }
        Ok(())
    }

    /// Returns whether [`InternalPathGuard`] and the policy allow the destination, without updating
    /// any counters.
    pub(super) fn is_allowed(&self, now: Now) -> bool {
        let inbound = self.incoming.inbound();
        let decision = self.guards.enforced_policy.as_ref().map(|policy| policy.decide(&inbound));
        matches!(InternalPathGuard.check(&inbound, now), GuardResult::Pass)
            && !matches!(decision, Some(PolicyDecision::Deny(_)))
    }

    /// Returns the time since the first copy of the message arrived, if `guard` refused the message
    /// as a duplicate.
    pub(super) fn duplicate_age(&self, guard: &str, now: Now) -> Option<Duration> {
        if guard == self.guards.replay.name() {
            return self.guards.replay.age(&self.incoming.inbound(), now);
        }
        self.incoming.duplicate_age.get().copied()
    }

    /// Releases the reservations of synchronous guards, in reverse order.
    pub(super) fn release_sync(&mut self) {
        let inbound = self.incoming.inbound();
        for (chain, reservations) in
            self.guards.chains.iter().zip(self.reservations.drain(..)).rev()
        {
            match &mut self.trace {
                None => chain.release(&inbound, reservations),
                Some(trace) => chain.release_traced(&inbound, reservations, trace),
            }
        }
    }

    /// Releases all reservations. A guard that panics keeps its reservation.
    pub(super) async fn release(&mut self) {
        self.release_sync();
        while let Some((index, reservation)) = self.async_reservations.pop() {
            let (guard, counters) = &self.guards.async_guards[index];
            let release = AssertUnwindSafe(guard.release(&self.incoming, reservation));
            if release.catch_unwind().await.is_err() {
                tracing::error!(guard = guard.name(), "guard panicked during release");
            }
            if let Some(trace) = &mut self.trace {
                trace.push(Step::new(guard.name(), counters.lock().mode, StepResult::Released));
            }
        }
    }
}
