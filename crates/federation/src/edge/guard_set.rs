//! Runs synchronous and asynchronous guards in one order.
//!
//! A [`GuardChain`] cannot wait, so the synchronous guards are split into one more chain than there
//! are asynchronous guards. With both standard asynchronous guards, a message passes through:
//!
//! ```text
//! [addressed, expiry, relay] → mxsec → [replay, rate, closed, policy] → shared-replay → []
//! ```
//!
//! A chain releases its own reservations when it rejects a message. [`GuardContext`] holds those of
//! the earlier chains and guards.

use std::collections::HashMap;
use std::collections::HashSet;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::guard::{
    ChainCounters, DestinationGuard, ExpiryGuard, Guard, GuardChain, GuardCounters, GuardResult,
    HashSecret, Mode, Now, Outcome, PolicyDecision, PolicyGuard, RateLimitGuard, RateLimits,
    Refusal, RelayGuard, ReplayGuard, Reservation, Reservations, Stage, Step, StepResult, Trace,
};
use mesh_core::mx::DecodeError;
use mesh_core::name::RealmName;
use mesh_core::store::KeyValue;
use parking_lot::Mutex;

use super::action::DropCause;
use super::admission::OVERLOAD;
use super::guards::{AccessRules, AsyncGuard, EdgeRules, InternalPathGuard, RulesError};
use super::incoming::IncomingMessage;

/// An immutable set of guards in execution order.
#[derive(Debug)]
pub(super) struct GuardSet {
    /// `async_guards[n]` runs between `chains[n]` and `chains[n + 1]`.
    chains: Vec<GuardChain>,
    async_guards: Vec<AsyncEntry>,
    access: AccessRules,
    /// What a refusal by each guard means, by the guard's name.
    causes: HashMap<&'static str, DropCause>,
    realm: RealmName,
    secret: HashSecret,
    replay: Arc<ReplayGuard>,
    rate: Arc<RateLimitGuard>,
    rate_limits: RateLimits,
    /// The accumulated counters of the guard sets that reloads have replaced.
    inherited: ChainCounters,
}

/// An asynchronous guard with its mode and totals.
#[derive(Debug)]
struct AsyncEntry {
    guard: Arc<dyn AsyncGuard>,
    counters: Mutex<GuardCounters>,
}

impl GuardSet {
    /// Builds the guards for `rules`. Without `rate`, the token buckets start full.
    pub(super) fn new(
        rules: EdgeRules,
        realm: RealmName,
        secret: HashSecret,
        replay: Arc<ReplayGuard>,
        rate: Option<Arc<RateLimitGuard>>,
    ) -> Result<Self, RulesError> {
        let is_mandatory = |stage: &&Stage| matches!(stage, Stage::Addressed | Stage::Relay);
        if let Some(stage) = rules.shadow.iter().find(is_mandatory) {
            return Err(RulesError::ShadowNotAllowed(*stage));
        }
        let rate =
            rate.unwrap_or_else(|| Arc::new(RateLimitGuard::new(&rules.rate, secret.clone())));
        let guards = sync_guards(&rules, &realm, &replay, &rate);
        check_unique_names(&guards, &rules.async_guards)?;

        // The replay cache is shared with the current set, so only valid rules may change it.
        replay.grow_for(&rules.rate);
        let access = AccessRules::from(&rules);
        let cause =
            |stage| if stage < Stage::Rate { DropCause::Invalid } else { DropCause::Denied };
        let mut causes =
            HashMap::from_iter(guards.iter().map(|(_, it)| (it.name(), cause(it.stage()))));
        causes.extend([
            (OVERLOAD, DropCause::PossibleDuplicate),
            (replay.name(), DropCause::LocalDuplicate),
            (rate.name(), DropCause::RateLimited),
        ]);
        let mut async_guards = Vec::new();
        for (mode, guard) in rules.async_guards {
            let shared_replay = guard.replay_store().map(|_| DropCause::PossibleDuplicate);
            causes.insert(guard.name(), shared_replay.unwrap_or(cause(guard.stage())));
            let counters = GuardCounters::new(guard.name(), guard.stage(), mode);
            async_guards.push(AsyncEntry { guard, counters: Mutex::new(counters) });
        }
        async_guards.sort_by_key(|entry| entry.guard.stage());
        Ok(Self {
            chains: split_into_chains(guards, &async_guards),
            async_guards,
            access,
            causes,
            realm,
            secret,
            replay,
            rate,
            rate_limits: rules.rate,
            inherited: ChainCounters::empty(),
        })
    }

    /// Builds a set for new rules that keeps the replay cache, the counters and, if the rate limits
    /// are unchanged, the token buckets.
    pub(super) fn reload(&self, rules: EdgeRules) -> Result<Self, RulesError> {
        let rate = (self.rate_limits == rules.rate).then(|| Arc::clone(&self.rate));
        let replay = Arc::clone(&self.replay);
        let next = Self::new(rules, self.realm.clone(), self.secret.clone(), replay, rate)?;
        Ok(Self { inherited: self.counters(), ..next })
    }

    /// Returns what a refusal by `guard` means.
    pub(super) fn cause(&self, guard: &str) -> DropCause {
        self.causes.get(guard).copied().unwrap_or(DropCause::Invalid)
    }

    /// Returns the store in which a guard shares replay entries with other gateways.
    pub(super) fn replay_store(&self) -> Option<Arc<dyn KeyValue>> {
        self.async_guards.iter().find_map(|entry| entry.guard.replay_store().cloned())
    }

    /// Counts a message that could not be decoded and returns its outcome.
    pub(super) fn undecodable(&self, error: &DecodeError) -> Outcome {
        self.chains[0].undecodable(error).outcome
    }

    pub(super) fn reclaim(&self, now: Now) -> usize {
        let chains = self.chains.iter().map(|chain| chain.reclaim(now));
        chains.chain(self.async_guards.iter().map(|entry| entry.guard.reclaim(now))).sum()
    }

    /// Returns totals in execution order, followed by guards that a reload removed.
    pub(super) fn counters(&self) -> ChainCounters {
        let mut total = self.chains[0].counters();
        for (entry, chain) in self.async_guards.iter().zip(&self.chains[1..]) {
            let mut counters = entry.counters.lock().clone();
            counters.metrics = entry.guard.metrics();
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

/// Returns the standard guards, followed by the custom ones.
fn sync_guards(
    rules: &EdgeRules,
    realm: &RealmName,
    replay: &Arc<ReplayGuard>,
    rate: &Arc<RateLimitGuard>,
) -> Vec<(Mode, Arc<dyn Guard>)> {
    let mode = |stage| if rules.shadow.contains(&stage) { Mode::Shadow } else { Mode::Enforce };
    let mut guards: Vec<(Mode, Arc<dyn Guard>)> = vec![
        (Mode::Enforce, Arc::new(DestinationGuard::new(realm.clone()))),
        (mode(Stage::Expiry), Arc::new(ExpiryGuard::new(rules.leeway, rules.max_skew))),
        (Mode::Enforce, Arc::new(RelayGuard)),
        (mode(Stage::Replay), Arc::clone(replay) as _),
        (mode(Stage::Rate), Arc::clone(rate) as _),
        (Mode::Enforce, Arc::new(InternalPathGuard)),
    ];
    if let Some(policy) = rules.message_policy() {
        guards.push((mode(Stage::Policy), Arc::new(PolicyGuard::new(policy))));
    }
    guards.extend(rules.guards.iter().cloned());
    guards
}

fn check_unique_names(
    guards: &[(Mode, Arc<dyn Guard>)],
    async_guards: &[(Mode, Arc<dyn AsyncGuard>)],
) -> Result<(), RulesError> {
    let names = guards.iter().map(|(_, guard)| guard.name());
    let async_names = async_guards.iter().map(|(_, guard)| guard.name());
    let mut seen = HashSet::new();
    for name in names.chain(async_names) {
        if !seen.insert(name) {
            return Err(RulesError::DuplicateName(name));
        }
    }
    Ok(())
}

/// Puts each guard into the chain that follows all asynchronous guards of earlier stages.
/// `async_guards` must be sorted by stage.
fn split_into_chains(
    guards: Vec<(Mode, Arc<dyn Guard>)>,
    async_guards: &[AsyncEntry],
) -> Vec<GuardChain> {
    let mut builders: Vec<_> = (0..=async_guards.len()).map(|_| GuardChain::builder()).collect();
    for (mode, guard) in guards {
        let index = async_guards.partition_point(|entry| entry.guard.stage() < guard.stage());
        builders[index] = std::mem::take(&mut builders[index]).guard(mode, guard);
    }
    builders.into_iter().map(|builder| builder.build()).collect()
}

/// The state of a message that has passed a chain.
pub(super) enum Progress {
    /// The message has passed all guards.
    Passed,
    /// [`GuardContext::check_async`] must be called next.
    AwaitsGuard,
}

/// A message's progress through one [`GuardSet`], with the reservations made so far.
#[derive(Debug)]
pub(super) struct GuardContext<'a> {
    pub(super) incoming: IncomingMessage<'a>,
    pub(super) trace: Option<Trace>,
    pub(super) guards: Arc<GuardSet>,
    /// The reservations of each chain that the message has passed. The length is therefore the index
    /// of the next chain.
    reservations: Vec<Reservations>,
    /// The reservations of asynchronous guards, with each guard's index.
    async_reservations: Vec<(usize, Reservation)>,
}

impl<'a> GuardContext<'a> {
    pub(super) fn new(
        incoming: IncomingMessage<'a>,
        guards: Arc<GuardSet>,
        trace: Option<Trace>,
    ) -> Self {
        Self { incoming, trace, guards, reservations: Vec::new(), async_reservations: Vec::new() }
    }

    /// Runs the next chain.
    pub(super) fn check(&mut self, now: Now) -> Result<Progress, Outcome> {
        let chain = &self.guards.chains[self.reservations.len()];
        let (outcome, reservations) =
            chain.admit(&self.incoming.inbound(), now, self.trace.as_mut());
        if !outcome.is_pass() {
            return Err(outcome);
        }
        self.reservations.push(reservations);
        let was_last = self.reservations.len() == self.guards.chains.len();
        Ok(if was_last { Progress::Passed } else { Progress::AwaitsGuard })
    }

    /// Runs the asynchronous guard that follows the chain that has just run. If the guard panics,
    /// the message is refused.
    pub(super) async fn check_async(&mut self, now: Now) -> Result<(), Outcome> {
        let index = self.reservations.len() - 1;
        let AsyncEntry { guard, counters } = &self.guards.async_guards[index];
        let result = AssertUnwindSafe(guard.check(&self.incoming, now)).catch_unwind().await;
        let result = result.unwrap_or_else(|_| {
            tracing::error!(guard = guard.name(), "guard panicked; refusing the message");
            GuardResult::Refuse(Refusal::silent("guard panicked"))
        });
        let mut counters = counters.lock();
        if let Some(trace) = &mut self.trace {
            trace.push(Step::new(guard.name(), counters.mode, StepResult::from(&result)));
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
                let kind = self.incoming.inbound().kind;
                return Err(Outcome::from_refusal(guard.name(), refusal, kind));
            }
        }
        Ok(())
    }

    /// Returns whether the guards of the policy stage allow the destination, without updating
    /// any counters.
    pub(super) fn is_allowed(&self, now: Now) -> bool {
        let inbound = self.incoming.inbound();
        let is_open = InternalPathGuard.check(&inbound, now) == GuardResult::Pass;
        is_open && self.guards.access.decide(&inbound, now) == PolicyDecision::Allow
    }

    /// Returns the time since the first copy of the message arrived, if `guard` refused the message
    /// as a duplicate.
    pub(super) fn duplicate_age(&self, guard: &str, now: Now) -> Option<Duration> {
        if self.guards.cause(guard) == DropCause::LocalDuplicate {
            return self.guards.replay.age(&self.incoming.inbound(), now);
        }
        self.incoming.duplicate_age.get().copied()
    }

    /// Releases the reservations of synchronous guards, in reverse order.
    pub(super) fn release_sync(&mut self) {
        let inbound = self.incoming.inbound();
        let passed = self.guards.chains.iter().zip(self.reservations.drain(..));
        for (chain, reservations) in passed.rev() {
            chain.release(&inbound, reservations, self.trace.as_mut());
        }
    }

    /// Releases all reservations. A guard that panics keeps its reservation.
    pub(super) async fn release(&mut self) {
        self.release_sync();
        while let Some((index, reservation)) = self.async_reservations.pop() {
            let AsyncEntry { guard, counters } = &self.guards.async_guards[index];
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
