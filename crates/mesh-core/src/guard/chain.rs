//! The guard chain, its builder, decisions and counters.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use smallvec::SmallVec;

use super::{
    DestinationGuard, ExpiryGuard, Guard, GuardResult, HashSecret, Inbound, Now, Policy,
    PolicyGuard, RateLimitGuard, RateLimits, Refusal, RelayGuard, ReplayGuard, ReplayLimits,
    Reservation,
};
use crate::mx::{DecodeError, MsgType};
use crate::name::RealmName;

/// A gateway's guards in the order of protocol §8. One chain can be shared between tasks.
///
/// ```
/// use std::time::Duration;
/// use mesh_core::guard::{GuardChain, GuardConfig, HashSecret, Inbound, Now};
/// use mesh_core::mx::MsgType;
/// use mesh_core::name::RealmName;
/// use mesh_core::time::Timestamp;
///
/// let secret = HashSecret::new([7; 16]); // Use 16 random bytes in production.
/// let chain = GuardChain::standard(GuardConfig::new(RealmName::new("acme.com")?, secret)).build();
///
/// let mut inbound = Inbound::new(MsgType::Cmd);
/// inbound.from_realm = Some("partner.org");
/// inbound.to_realm = Some("acme.com");
/// inbound.msg_id = Some("m-1");
/// let now = Now { wall: Timestamp::from_millis(0), monotonic: Duration::ZERO };
/// assert_eq!(chain.check(&inbound, now).outcome.to_string(), "pass");
/// assert_eq!(
///     chain.check(&inbound, now).outcome.to_string(),
///     "drop by replay: duplicate message",
/// );
/// # Ok::<(), mesh_core::name::NameError>(())
/// ```
#[derive(Debug)]
pub struct GuardChain {
    entries: Box<[ChainEntry]>,
    checked: AtomicU64,
    undecodable: AtomicU64,
}

/// A guard with its mode and counters.
#[derive(Debug)]
struct ChainEntry {
    guard: Box<dyn Guard>,
    mode: Mode,
    refused: AtomicU64,
    shadow_refused: AtomicU64,
}

/// The guard name reported for undecodable messages.
const DECODE: &str = "decode";

/// The reservations made for a message by [`GuardChain::admit`]. Drop them once the message is
/// handled, or pass them to [`GuardChain::release`] if it is not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reservations(SmallVec<[(usize, Reservation); 4]>); // Up to four are stored without allocating.

impl Reservations {
    /// Returns `true` if there is nothing to release.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl GuardChain {
    /// Returns a builder without guards.
    pub fn builder() -> ChainBuilder {
        ChainBuilder::default()
    }

    /// Returns a builder with the standard guards of protocol §8.
    pub fn standard(config: GuardConfig) -> ChainBuilder {
        config.into_builder()
    }

    pub(super) fn new(guards: impl IntoIterator<Item = (Mode, Box<dyn Guard>)>) -> Self {
        Self {
            entries: guards
                .into_iter()
                .map(|(mode, guard)| ChainEntry {
                    guard,
                    mode,
                    refused: AtomicU64::new(0),
                    shadow_refused: AtomicU64::new(0),
                })
                .collect(),
            checked: AtomicU64::new(0),
            undecodable: AtomicU64::new(0),
        }
    }

    /// Checks a message. If it is rejected, its reservations are released before this returns.
    pub fn check(&self, inbound: &Inbound<'_>, now: Now) -> Decision {
        Decision { outcome: self.admit(inbound, now).0, trace: None }
    }

    /// Like [`check`](Self::check), but records each guard's result.
    pub fn check_traced(&self, inbound: &Inbound<'_>, now: Now) -> Decision {
        let mut trace = Trace(Vec::with_capacity(self.entries.len()));
        let (outcome, _) = self.admit_traced(inbound, now, &mut trace);
        Decision { outcome, trace: Some(trace) }
    }

    /// Like [`check`](Self::check), but returns the reservations so that they can be released
    /// later. They are empty unless the outcome is `Pass`.
    #[must_use]
    pub fn admit(&self, inbound: &Inbound<'_>, now: Now) -> (Outcome, Reservations) {
        self.run(inbound, now, |_, _| {})
    }

    /// Like [`admit`](Self::admit), but appends the steps to `trace`.
    #[must_use]
    pub fn admit_traced(
        &self,
        inbound: &Inbound<'_>,
        now: Now,
        trace: &mut Trace,
    ) -> (Outcome, Reservations) {
        self.run(inbound, now, |entry, result| trace.push(entry.step(result())))
    }

    /// Releases reservations in reverse order, so that the message can be retried. They must come
    /// from this chain and this message.
    pub fn release(&self, inbound: &Inbound<'_>, reservations: Reservations) {
        self.release_all(inbound, reservations, |_| {});
    }

    /// Like [`release`](Self::release), but appends the steps to `trace`.
    pub fn release_traced(
        &self,
        inbound: &Inbound<'_>,
        reservations: Reservations,
        trace: &mut Trace,
    ) {
        self.release_all(inbound, reservations, |entry| {
            trace.push(entry.step(StepResult::Released));
        });
    }

    fn release_all(
        &self,
        inbound: &Inbound<'_>,
        reservations: Reservations,
        mut trace: impl FnMut(&ChainEntry),
    ) {
        for (position, reservation) in reservations.0.into_iter().rev() {
            if let Some(entry) = self.entries.get(position) {
                entry.guard.release(inbound, reservation);
                trace(entry);
            }
        }
    }

    /// Counts a message that failed to decode, and returns the decision to drop it. Decoding is the
    /// first check in protocol §8. No reply is possible, since the sender is unknown. The reason
    /// contains no untrusted text.
    pub fn undecodable(&self, error: &DecodeError) -> Decision {
        self.undecodable.fetch_add(1, Ordering::Relaxed);
        let reason = error.to_string().into();
        Decision { outcome: Outcome::Drop { guard: DECODE, reason }, trace: None }
    }

    /// Frees expired entries and returns their number. Call this every few seconds.
    pub fn reclaim(&self, now: Now) -> usize {
        self.entries.iter().map(|entry| entry.guard.reclaim(now)).sum()
    }

    /// Returns a snapshot of the counters.
    #[must_use]
    pub fn counters(&self) -> ChainCounters {
        // Read the rejections first, so that every rejected message is included in the total.
        let refusals: Vec<(u64, u64)> = self
            .entries
            .iter()
            .map(|entry| {
                (
                    entry.refused.load(Ordering::Acquire),
                    entry.shadow_refused.load(Ordering::Acquire),
                )
            })
            .collect();
        let checked = self.checked.load(Ordering::Acquire);
        let mut reached = checked;
        let guards = self
            .entries
            .iter()
            .zip(refusals)
            .map(|(entry, (refused, shadow_refused))| {
                let counters = GuardCounters {
                    guard: entry.guard.name(),
                    stage: entry.guard.stage(),
                    mode: entry.mode,
                    passed: reached.saturating_sub(refused + shadow_refused),
                    refused,
                    shadow_refused,
                    metrics: entry.guard.metrics(),
                };
                reached = reached.saturating_sub(refused);
                counters
            })
            .collect();
        let undecodable = self.undecodable.load(Ordering::Relaxed);
        ChainCounters { checked, undecodable, guards }
    }

    fn run(
        &self,
        inbound: &Inbound<'_>,
        now: Now,
        mut trace: impl FnMut(&ChainEntry, &dyn Fn() -> StepResult),
    ) -> (Outcome, Reservations) {
        self.checked.fetch_add(1, Ordering::Relaxed);
        let mut reservations = Reservations::default();
        for (position, entry) in self.entries.iter().enumerate() {
            match entry.guard.check(inbound, now) {
                GuardResult::Pass => trace(entry, &|| StepResult::Passed),
                GuardResult::Reserved(reservation) => {
                    reservations.0.push((position, reservation));
                    trace(entry, &|| StepResult::Reserved);
                }
                GuardResult::Refuse(refusal) => {
                    trace(entry, &|| StepResult::Refused(refusal.clone()));
                    if entry.mode == Mode::Shadow {
                        entry.shadow_refused.fetch_add(1, Ordering::Release);
                        continue;
                    }
                    entry.refused.fetch_add(1, Ordering::Release);
                    self.release_all(inbound, reservations, |entry| {
                        trace(entry, &|| StepResult::Released);
                    });
                    let outcome = Outcome::from_refusal(entry.guard.name(), refusal, inbound.kind);
                    return (outcome, Reservations::default());
                }
            }
        }
        (Outcome::Pass, reservations)
    }
}

impl ChainEntry {
    fn step(&self, result: StepResult) -> Step {
        Step { guard: self.guard.name(), mode: self.mode, result }
    }
}

/// A guard's position in the order of protocol §8. The chain sorts by stage, and guards of the same
/// stage keep their insertion order.
///
/// A custom guard runs after the standard guard of its stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Stage {
    /// 1. Checks the destination realm.
    Addressed,
    /// 2. Checks the expiry time.
    Expiry,
    /// 3. Checks that the reply goes to the sender's realm.
    Relay,
    /// 4. Authenticates the sender.
    Security,
    /// 5. Detects duplicates.
    Replay,
    /// 6. Applies rate limits.
    Rate,
    /// 7. Applies the access policy.
    Policy,
    /// 8. Uses a store. This stage is last, so that rejected messages cause no storage access.
    Storage,
}

/// The effect of a guard's rejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Mode {
    /// The message is rejected.
    Enforce,
    /// The rejection is counted and traced, but the message continues. The guard still updates its
    /// state.
    Shadow,
}

/// Builds a [`GuardChain`].
///
/// ```
/// use mesh_core::guard::{
///     DestinationGuard, ExpiryGuard, GuardChain, PolicyGuard, PrefixDeny, RelayGuard,
/// };
/// use mesh_core::name::RealmName;
///
/// let chain = GuardChain::builder()
///     .shadow(PolicyGuard::new(PrefixDeny::new(["admin"])))
///     .enforce(RelayGuard)
///     .enforce(ExpiryGuard::default())
///     .enforce(DestinationGuard::new(RealmName::new("acme.com")?))
///     .build();
/// let names: Vec<_> = chain.counters().guards.iter().map(|g| g.guard).collect();
/// assert_eq!(names, ["addressed", "expiry", "relay", "policy"]);
/// # Ok::<(), mesh_core::name::NameError>(())
/// ```
#[derive(Debug, Default)]
#[must_use]
pub struct ChainBuilder {
    guards: Vec<(Mode, Box<dyn Guard>)>,
}

impl ChainBuilder {
    /// Adds a guard in [`Mode::Enforce`].
    pub fn enforce(self, guard: impl Guard + 'static) -> Self {
        self.guard(Mode::Enforce, guard)
    }

    /// Adds a guard in [`Mode::Shadow`].
    pub fn shadow(self, guard: impl Guard + 'static) -> Self {
        self.guard(Mode::Shadow, guard)
    }

    /// Adds a guard in this mode.
    pub fn guard(mut self, mode: Mode, guard: impl Guard + 'static) -> Self {
        self.guards.push((mode, Box::new(guard)));
        self
    }

    /// Builds the chain, sorting the guards by stage.
    #[must_use]
    pub fn build(mut self) -> GuardChain {
        self.guards.sort_by_key(|(_, guard)| guard.stage());
        GuardChain::new(self.guards)
    }
}

/// The configuration for [`GuardChain::standard`] (protocol §8).
#[derive(Debug)]
#[non_exhaustive]
pub struct GuardConfig {
    /// The gateway's realm.
    pub realm: RealmName,
    /// The key that prevents attackers from choosing hash collisions.
    pub secret: HashSecret,
    /// How long a message is accepted after it has expired. Default: zero.
    pub leeway: Duration,
    /// How far a timestamp may be in the future. Default: 2 min.
    pub max_skew: Duration,
    /// Capacity limits for replay protection.
    pub replay: ReplayLimits,
    /// Rate limits for inbound messages.
    pub rate: RateLimits,
    /// The access policy. Default: allow everything.
    pub policy: Option<Arc<dyn Policy>>,
    /// The stages whose standard guards run in [`Mode::Shadow`].
    pub shadow: Vec<Stage>,
}

impl GuardConfig {
    /// Creates a configuration with default limits, all guards enforced and no policy.
    #[must_use]
    pub fn new(realm: RealmName, secret: HashSecret) -> Self {
        Self {
            realm,
            secret,
            leeway: Duration::ZERO,
            max_skew: ExpiryGuard::DEFAULT_MAX_SKEW,
            replay: ReplayLimits::default(),
            rate: RateLimits::default(),
            policy: None,
            shadow: Vec::new(),
        }
    }

    fn into_builder(self) -> ChainBuilder {
        let shadow = self.shadow;
        let add = |builder: ChainBuilder, guard: Arc<dyn Guard>| {
            let mode = if shadow.contains(&guard.stage()) { Mode::Shadow } else { Mode::Enforce };
            builder.guard(mode, guard)
        };
        let mut guards: Vec<Arc<dyn Guard>> = vec![
            Arc::new(DestinationGuard::new(self.realm)),
            Arc::new(ExpiryGuard::new(self.leeway, self.max_skew)),
            Arc::new(RelayGuard),
            Arc::new(ReplayGuard::new(self.replay, self.secret.clone())),
            Arc::new(RateLimitGuard::new(&self.rate, self.secret)),
        ];
        if let Some(policy) = self.policy {
            guards.push(Arc::new(PolicyGuard::new(policy)));
        }
        guards.into_iter().fold(GuardChain::builder(), add)
    }
}

/// The result of checking a message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
#[non_exhaustive]
pub struct Decision {
    /// The action to take for a message.
    pub outcome: Outcome,
    /// The result of each guard, if tracing was requested.
    pub trace: Option<Trace>,
}

/// The action to take for a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Route the message.
    Pass,
    /// Discard the message without a reply.
    Drop {
        /// The name of the rejecting guard.
        guard: &'static str,
        /// The reason for the rejection.
        reason: Cow<'static, str>,
    },
    /// Discard the message and send an error reply in the sender's profile.
    Nack {
        /// The name of the rejecting guard.
        guard: &'static str,
        /// The error code, `MX.…` for standard guards.
        code: &'static str,
        /// The error message.
        message: Cow<'static, str>,
    },
}

impl Outcome {
    /// Converts a rejection to an outcome. Only requests receive a `Nack`.
    #[must_use]
    pub fn from_refusal(guard: &'static str, refusal: Refusal, kind: MsgType) -> Self {
        match refusal.code() {
            Some(code) if kind.expects_reply() => {
                Self::Nack { guard, code, message: refusal.into_reason() }
            }
            _ => Self::Drop { guard, reason: refusal.into_reason() },
        }
    }

    /// Returns `true` if the message is accepted.
    #[must_use]
    pub const fn is_pass(&self) -> bool {
        matches!(self, Self::Pass)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pass => f.write_str("pass"),
            Self::Drop { guard, reason } => write!(f, "drop by {guard}: {reason}"),
            Self::Nack { guard, code, message } => write!(f, "nack {code} by {guard}: {message}"),
        }
    }
}

/// A record of how a message was checked: one step for each guard that ran, then one for each
/// reservation that was released. Displayed as one line per step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trace(pub(super) Vec<Step>);

impl Trace {
    /// Returns the steps in order.
    #[must_use]
    pub fn steps(&self) -> &[Step] {
        &self.0
    }

    /// Appends a step for a guard outside the chain.
    pub fn push(&mut self, step: Step) {
        self.0.push(step);
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, step) in self.0.iter().enumerate() {
            if position > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{step}")?;
        }
        Ok(())
    }
}

/// One step of a [`Trace`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Step {
    /// The guard's name.
    pub guard: &'static str,
    /// The guard's mode.
    pub mode: Mode,
    /// The guard's result.
    pub result: StepResult,
}

impl Step {
    /// Creates a step.
    #[must_use]
    pub const fn new(guard: &'static str, mode: Mode, result: StepResult) -> Self {
        Self { guard, mode, result }
    }
}

/// A guard's result in a [`Step`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum StepResult {
    /// The guard accepted the message.
    Passed,
    /// The guard accepted the message and made a reservation.
    Reserved,
    /// The guard rejected the message. In shadow mode, the message continues.
    Refused(Refusal),
    /// The guard released its reservation after a later rejection.
    Released,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.guard)?;
        if self.mode == Mode::Shadow {
            f.write_str(" (shadow)")?;
        }
        match &self.result {
            StepResult::Passed => f.write_str(": passed"),
            StepResult::Reserved => f.write_str(": passed, reserved"),
            StepResult::Released => f.write_str(": released"),
            StepResult::Refused(refusal) => {
                f.write_str(": refused")?;
                if let Some(code) = refusal.code() {
                    write!(f, " {code}")?;
                }
                write!(f, ", {}", refusal.reason())
            }
        }
    }
}

/// A snapshot of a chain's counters.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChainCounters {
    /// The number of messages checked.
    pub checked: u64,
    /// The number of calls to [`GuardChain::undecodable`]. Not included in `checked`.
    pub undecodable: u64,
    /// The counters of each guard, in chain order.
    pub guards: Vec<GuardCounters>,
}

impl ChainCounters {
    /// Returns empty counters.
    #[must_use]
    pub const fn empty() -> Self {
        Self { checked: 0, undecodable: 0, guards: Vec::new() }
    }

    /// Returns the counters of the named guard.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&GuardCounters> {
        self.guards.iter().find(|counters| counters.guard == name)
    }
}

/// The counters of one guard. A message that is still being checked is counted as passed by the
/// guards that it has not reached yet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GuardCounters {
    /// The guard's name.
    pub guard: &'static str,
    /// The guard's stage.
    pub stage: Stage,
    /// The guard's mode.
    pub mode: Mode,
    /// The number of messages accepted.
    pub passed: u64,
    /// The number of messages rejected.
    pub refused: u64,
    /// The number of rejections in shadow mode.
    pub shadow_refused: u64,
    /// Guard-specific metrics, by name.
    pub metrics: Vec<(&'static str, u64)>,
}

impl GuardCounters {
    /// Creates zeroed counters.
    #[must_use]
    pub const fn new(guard: &'static str, stage: Stage, mode: Mode) -> Self {
        Self { guard, stage, mode, passed: 0, refused: 0, shadow_refused: 0, metrics: Vec::new() }
    }
}
