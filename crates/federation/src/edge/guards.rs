//! The gateway's own guards, and the rules that select and configure all guards.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::guard::{
    ExpiryGuard, Guard, GuardResult, Inbound, Mode, Now, Policy, PolicyDecision, PolicyGuard,
    RateLimits, Refusal, Reservation, Stage,
};
use mesh_core::mx::EdgeCode;
use mesh_core::store::KeyValue;

use super::incoming::IncomingMessage;
use crate::SharedReplayGuard;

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
///
/// It sees a request to watch an event only as a command to `_federation.accepts.subscribe`. To
/// restrict events by their path, use the policy or a [synchronous guard](EdgeRules::guards).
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

    /// Returns the store in which this guard shares replay entries with the realm's other gateways.
    /// The gateway uses it to [check](super::EdgeStatus::replica_conflict) that they have the same.
    fn replay_store(&self) -> Option<&Arc<dyn KeyValue>> {
        None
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
pub struct InternalPathGuard;

const LEASE_COMMANDS: [&str; 3] = [
    "_federation.accepts.subscribe",
    "_federation.accepts.refresh",
    "_federation.accepts.unsubscribe",
];

pub(super) fn is_lease_command(inbound: &Inbound<'_>) -> bool {
    inbound.kind.expects_reply() && inbound.to_path.is_some_and(|it| LEASE_COMMANDS.contains(&it))
}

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
        let is_internal = path.split(['/', '.']).any(|segment| segment.starts_with('_'));
        if is_internal && !is_lease_command(inbound) {
            let code = EdgeCode::PolicyDenied.as_str();
            let reason = "this component is closed to other realms";
            return GuardResult::Refuse(Refusal::with_reply(code, reason));
        }
        GuardResult::Pass
    }
}

/// The guard settings that [`reload`](super::EdgeGateway::reload) can replace at run time.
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
    /// The access policy, such as a [`PathPolicy`](super::PathPolicy). Default: allow everything.
    ///
    /// It never sees replies or watched events, because this realm has asked for them.
    pub policy: Option<Arc<dyn Policy>>,
    /// Custom guards. Each runs after the standard guard of its stage, and also sees replies and
    /// [watched](Inbound::watched) events.
    ///
    /// The enforced guards of [`Stage::Policy`] also decide which events another realm may watch.
    /// Like the policy, they see each lease as an **unauthenticated** `Cmd` from that realm to the
    /// event's path. A stored lease has no message ID or principal. Any reservation for such a check
    /// is released at once.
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
    /// Returns the policy as it applies to incoming messages.
    pub(crate) fn message_policy(&self) -> Option<Arc<dyn Policy>> {
        Some(Arc::new(UnlessRequested(self.policy.clone()?)))
    }

    /// Adds `guard`, if there is one, in the mode of the in-memory replay guard.
    pub(super) fn add_shared_replay(&mut self, guard: Option<&Arc<SharedReplayGuard>>) {
        let mode = if self.shadow.contains(&Stage::Replay) { Mode::Shadow } else { Mode::Enforce };
        self.async_guards.extend(guard.map(|guard| (mode, Arc::clone(guard) as _)));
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

/// Exempts replies and watched events from a policy.
///
/// A sender can mark any message as a reply, so this is safe only in a gateway, which never routes a
/// reply by its path. `awaited` would be too strict, since a reply can arrive at another replica.
#[derive(Debug)]
struct UnlessRequested(Arc<dyn Policy>);

impl Policy for UnlessRequested {
    fn decide(&self, inbound: &Inbound<'_>) -> PolicyDecision {
        let is_requested = inbound.kind.is_reply() || inbound.watched;
        if is_requested { PolicyDecision::Allow } else { self.0.decide(inbound) }
    }
}

/// The enforced policy and custom guards of [`Stage::Policy`]. They tell whether a path is open to a
/// realm, without admitting or counting a message.
#[derive(Debug, Default)]
pub(super) struct AccessRules(Vec<Arc<dyn Guard>>);

impl From<&EdgeRules> for AccessRules {
    fn from(rules: &EdgeRules) -> Self {
        let policy = rules.message_policy().filter(|_| !rules.shadow.contains(&Stage::Policy));
        let mut guards =
            Vec::from_iter(policy.map(|policy| Arc::new(PolicyGuard::new(policy)) as _));
        for (mode, guard) in &rules.guards {
            if *mode == Mode::Enforce && guard.stage() == Stage::Policy {
                guards.push(Arc::clone(guard));
            }
        }
        Self(guards)
    }
}

impl AccessRules {
    pub(super) fn decide(&self, inbound: &Inbound<'_>, now: Now) -> PolicyDecision {
        for guard in &self.0 {
            match guard.check(inbound, now) {
                GuardResult::Pass => {}
                GuardResult::Reserved(reservation) => guard.release(inbound, reservation),
                GuardResult::Refuse(refusal) => {
                    // The reason of a silent refusal is not meant for the sender.
                    let reason = refusal.code().map_or("access denied", |_| refusal.reason());
                    return PolicyDecision::Deny(reason.to_owned().into());
                }
            }
        }
        PolicyDecision::Allow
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
