//! The counters of a guard chain.

use super::{Mode, Stage};

/// A snapshot of a chain's counters.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChainCounters {
    /// The number of messages checked.
    pub checked: u64,
    /// The number of calls to [`GuardChain::undecodable`](super::GuardChain::undecodable).
    /// Not included in `checked`.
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
