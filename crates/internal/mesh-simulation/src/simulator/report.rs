//! The statistics and violations of a simulation run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::name::ConsumerName;
use mesh_core::port::ErrorKind;

use super::invariants::Violation;

/// The results of a simulation up to the current virtual time.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Report {
    /// The seed of the run.
    pub seed: u64,
    /// The virtual time since the start of the simulation.
    pub elapsed: Duration,
    /// A hash of the whole trace. The same seed, mesh and inputs produce the same digest.
    pub digest: Digest,
    /// The totals for the whole mesh.
    pub counts: Counts,
    /// The first 1,000 scheduled events that could not be published.
    pub refused: Vec<RefusedInput>,
    /// The first 1,000 dead letters.
    pub dead_letters: Vec<DeadLetterSummary>,
    /// The first 100 invariant violations. Some invariants are only checked by
    /// [`finish`](super::Simulation::finish).
    pub violations: Vec<Violation>,
    /// The number of trace events that could have violated each invariant, by invariant name.
    pub exercised: BTreeMap<&'static str, u64>,
}

/// The totals of a simulation run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// Events that the broker confirmed as stored.
    pub stored: u64,
    /// Stored events that no module consumes.
    pub unconsumed: u64,
    /// Scheduled events that the broker refused or did not confirm in time.
    pub refused: u64,
    /// Deliveries, including redeliveries.
    pub delivered: u64,
    /// Successful handler runs.
    pub handled: u64,
    /// Repeated deliveries, with or without a handler run.
    pub redelivered: u64,
    /// Dead letters.
    pub dead_lettered: u64,
    /// Tool requests sent.
    pub requests: u64,
    /// Tool requests that received a reply.
    pub replies: u64,
    /// Faults injected by the fault plan.
    pub faults: u64,
    /// Process crashes.
    pub crashes: u64,
    /// Broker restarts.
    pub restarts: u64,
    /// Invariant violations.
    pub violations: u64,
}

/// A scheduled event that could not be published.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RefusedInput {
    /// The input number that [`publish`](super::Simulation::publish) returned.
    pub number: u64,
    /// The virtual time of the failure.
    pub at: Duration,
    /// The kind of error, such as `Denied` if the module may not emit the event.
    pub kind: ErrorKind,
    /// The error message.
    pub reason: String,
}

/// A dead letter in a [`Report`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetterSummary {
    /// The consumer that failed to process the event.
    pub consumer: ConsumerName,
    /// The event as `<module>/<id>`, if the dead letter identifies it.
    pub event: Option<String>,
    /// The reason for dead-lettering.
    pub reason: DeadLetterReason,
    /// The handler's error message.
    pub error: Option<String>,
}

impl Report {
    /// Returns whether no invariant was violated.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.counts.violations == 0
    }

    /// Returns the names of the invariants that nothing in the run could have violated.
    pub fn unexercised(&self) -> impl Iterator<Item = &'static str> {
        self.exercised.iter().filter(|(_, count)| **count == 0).map(|(name, _)| *name)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts { stored, handled, redelivered, dead_lettered, refused, unconsumed, .. } =
            self.counts;
        writeln!(f, "seed {}, elapsed {:?}, digest {}", self.seed, self.elapsed, self.digest)?;
        writeln!(
            f,
            "{stored} stored, {handled} handled, {redelivered} redelivered, \
             {dead_lettered} dead-lettered, {refused} refused, {unconsumed} without a consumer"
        )?;
        for violation in &self.violations {
            writeln!(f, "invariant violated: {violation}")?;
        }
        Ok(())
    }
}

/// A hash of a run's trace. Equal digests indicate identical runs. It is not cryptographic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Digest(pub(crate) u64);

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
