//! Runs the guards in order.
//!
//! The chain keeps one invariant: **a rejected message leaves no reservation behind.** Either it
//! passes and the caller receives all its reservations, or they are released in reverse order before
//! the outcome is returned. A sender can therefore retry a rejected message with the same ID.

use std::sync::atomic::{AtomicU64, Ordering};

use smallvec::SmallVec;

use super::{
    ChainBuilder, ChainCounters, Decision, Guard, GuardConfig, GuardCounters, GuardResult, Inbound,
    Mode, Now, Outcome, Reservation, Step, StepResult, Trace,
};
use crate::mx::DecodeError;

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
pub struct Reservations(SmallVec<HeldReservation, 4>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HeldReservation {
    /// The position in the chain of the guard that made the reservation.
    position: usize,
    reservation: Reservation,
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

    /// Creates a chain of `guards`, which must be sorted by stage.
    pub(super) fn new(guards: Vec<(Mode, Box<dyn Guard>)>) -> Self {
        let entries = guards.into_iter().map(|(mode, guard)| ChainEntry {
            guard,
            mode,
            refused: AtomicU64::new(0),
            shadow_refused: AtomicU64::new(0),
        });
        Self {
            entries: entries.collect(),
            checked: AtomicU64::new(0),
            undecodable: AtomicU64::new(0),
        }
    }

    /// Checks a message. If it is rejected, its reservations are released before this returns.
    pub fn check(&self, inbound: &Inbound<'_>, now: Now) -> Decision {
        let (outcome, _) = self.admit(inbound, now, None);
        Decision { outcome, trace: None }
    }

    /// Like [`check`](Self::check), but records each guard's result.
    pub fn check_traced(&self, inbound: &Inbound<'_>, now: Now) -> Decision {
        let mut trace = Trace::default();
        let (outcome, _) = self.admit(inbound, now, Some(&mut trace));
        Decision { outcome, trace: Some(trace) }
    }

    /// Like [`check`](Self::check), but returns the reservations so that they can be released
    /// later. They are empty unless the outcome is `Pass`. The steps are appended to `trace`.
    #[must_use]
    pub fn admit(
        &self,
        inbound: &Inbound<'_>,
        now: Now,
        mut trace: Option<&mut Trace>,
    ) -> (Outcome, Reservations) {
        self.checked.fetch_add(1, Ordering::Relaxed);
        let mut reservations = Reservations::default();
        for (position, entry) in self.entries.iter().enumerate() {
            let result = entry.guard.check(inbound, now);
            if let Some(trace) = &mut trace {
                trace.push(entry.step(StepResult::from(&result)));
            }
            match result {
                GuardResult::Pass => {}
                GuardResult::Reserved(reservation) => {
                    reservations.0.push(HeldReservation { position, reservation });
                }
                GuardResult::Refuse(_) if entry.mode == Mode::Shadow => {
                    entry.shadow_refused.fetch_add(1, Ordering::Release);
                }
                GuardResult::Refuse(refusal) => {
                    entry.refused.fetch_add(1, Ordering::Release);
                    self.release(inbound, reservations, trace);
                    let outcome = Outcome::from_refusal(entry.guard.name(), refusal, inbound.kind);
                    return (outcome, Reservations::default());
                }
            }
        }
        (Outcome::Pass, reservations)
    }

    /// Releases reservations in reverse order, so that the message can be retried. They must come
    /// from this chain and this message. The steps are appended to `trace`.
    pub fn release(
        &self,
        inbound: &Inbound<'_>,
        reservations: Reservations,
        mut trace: Option<&mut Trace>,
    ) {
        for held in reservations.0.into_iter().rev() {
            let Some(entry) = self.entries.get(held.position) else { continue };
            entry.guard.release(inbound, held.reservation);
            if let Some(trace) = &mut trace {
                trace.push(entry.step(StepResult::Released));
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
        let mut guards: Vec<GuardCounters> =
            self.entries.iter().map(ChainEntry::counters).collect();
        let checked = self.checked.load(Ordering::Acquire);

        // Passes are derived here, so that an accepted message updates only one counter.
        let mut reached = checked;
        for guard in &mut guards {
            guard.passed = reached.saturating_sub(guard.refused + guard.shadow_refused);
            reached = reached.saturating_sub(guard.refused);
        }
        let undecodable = self.undecodable.load(Ordering::Relaxed);
        ChainCounters { checked, undecodable, guards }
    }
}

impl ChainEntry {
    fn step(&self, result: StepResult) -> Step {
        Step { guard: self.guard.name(), mode: self.mode, result }
    }

    /// Returns the guard's counters, except for `passed`.
    fn counters(&self) -> GuardCounters {
        GuardCounters {
            refused: self.refused.load(Ordering::Acquire),
            shadow_refused: self.shadow_refused.load(Ordering::Acquire),
            metrics: self.guard.metrics(),
            ..GuardCounters::new(self.guard.name(), self.guard.stage(), self.mode)
        }
    }
}
