use std::fmt;
use std::time::Duration;

use mesh_control::compose::Composition;

use super::{LineError, LineErrorKind, RecordedEvent, Scenario};
use crate::{Report, Settings, Simulation, SimulationError};

/// The number of lines that are scheduled before virtual time advances.
const BATCH_LINES: usize = 4096;
/// The maximum number of refused events, and of invalid lines, that a report lists.
const MAX_LISTED: usize = 1000;

/// Replays recordings through a mesh. Each run uses a new [`Simulation`].
#[derive(Debug, Clone, Copy)]
pub struct Replay<'a> {
    mesh: &'a Composition,
    scenario: &'a Scenario,
    is_lenient: bool,
}

/// The result of replaying a recording.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ReplayReport {
    /// The report of the simulation.
    pub report: Report,
    /// The number of events in the recording.
    pub events: u64,
    /// The first 1,000 events that could not be published, in line order.
    pub refused: Vec<RefusedLine>,
    /// The total number of events that could not be published.
    pub refused_count: u64,
    /// The first 1,000 invalid lines.
    pub invalid_lines: Vec<LineError>,
    /// The total number of invalid lines.
    pub invalid_line_count: u64,
}

/// A recorded event that could not be published.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RefusedLine {
    /// The line number, starting at 1.
    pub line: u64,
    /// The string `name` if the line has a name that is invalid or not in the mesh. Otherwise the
    /// kind of transport error, such as `denied` if the module may not emit the event.
    pub kind: &'static str,
    /// The error message.
    pub reason: String,
}

/// An error that ended a replay early.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// The simulation could not start, or the scenario names a module or principal that is not in
    /// the mesh.
    #[error(transparent)]
    Simulation(#[from] SimulationError),
    /// A line is invalid or unreadable.
    #[error(transparent)]
    Line(#[from] LineError),
    /// The progress callback returned `false`.
    #[error("the replay was cancelled")]
    Cancelled,
}

/// The way in which a run failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum FailureKind {
    /// The invariant with this name was violated.
    Violation(&'static str),
    /// An event was refused with this [kind](RefusedLine::kind) of error.
    Refused(&'static str),
}

impl fmt::Display for FailureKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Violation(name) => write!(f, "invariant violated: {name}"),
            Self::Refused(kind) => write!(f, "event refused: {kind}"),
        }
    }
}

impl ReplayReport {
    /// Returns the first violation or, without one, the first refusal. Returns `None` if the run
    /// succeeded.
    #[must_use]
    pub fn first_failure(&self) -> Option<FailureKind> {
        let violated = self
            .report
            .violations
            .first()
            .map(|violation| FailureKind::Violation(violation.invariant));
        violated.or_else(|| self.refused.first().map(|refused| FailureKind::Refused(refused.kind)))
    }

    /// Returns whether `failure` is among the failures of the run.
    #[must_use]
    pub fn has_failure(&self, failure: FailureKind) -> bool {
        match failure {
            FailureKind::Violation(name) => {
                self.report.violations.iter().any(|violation| violation.invariant == name)
            }
            FailureKind::Refused(kind) => self.refused.iter().any(|refused| refused.kind == kind),
        }
    }
}

impl<'a> Replay<'a> {
    /// Creates a replay of `mesh` with the faults and handler profiles of `scenario`.
    #[must_use]
    pub const fn new(mesh: &'a Composition, scenario: &'a Scenario) -> Self {
        Self { mesh, scenario, is_lenient: false }
    }

    /// Sets whether invalid lines are skipped and reported instead of ending the run. Default:
    /// `false`.
    #[must_use]
    pub const fn lenient(mut self, is_lenient: bool) -> Self {
        self.is_lenient = is_lenient;
        self
    }

    /// Replays `lines` with the given seed.
    ///
    /// `on_progress` is called periodically with the number of events so far. Returning `false`
    /// cancels the run.
    ///
    /// # Errors
    /// Fails if the simulation cannot start, reading fails, a line is invalid and the replay is not
    /// [lenient](Self::lenient), or the run is cancelled.
    pub fn run(
        &self,
        seed: u64,
        lines: impl IntoIterator<Item = Result<RecordedEvent, LineError>>,
        on_progress: &mut dyn FnMut(u64) -> bool,
    ) -> Result<ReplayReport, ReplayError> {
        let mut simulation = self.new_simulation(seed)?;
        self.scenario.apply(&mut simulation)?;
        let mut tracker = LineTracker::default();
        let (mut batched, mut until) = (0, Duration::ZERO);
        for line in lines {
            match line {
                Ok(recorded) => {
                    until = recorded.at;
                    tracker.add(&mut simulation, recorded)?;
                }
                // An I/O error is never skipped, because the amount of missing data is unknown.
                Err(error) if !self.is_lenient || matches!(error.kind, LineErrorKind::Io(_)) => {
                    return Err(error.into());
                }
                Err(error) => tracker.add_invalid(error),
            }
            batched += 1;
            if batched == BATCH_LINES {
                batched = 0;
                simulation.advance(until);
                if !on_progress(tracker.events) {
                    return Err(ReplayError::Cancelled);
                }
            }
        }
        Ok(tracker.into_report(simulation.finish()))
    }

    fn new_simulation(&self, seed: u64) -> Result<Simulation, SimulationError> {
        let faults = self.scenario.plan.clone().with_seed(seed);
        let mut settings = Settings { faults, ..Settings::new(seed) };
        if self.scenario.is_empty() {
            // Without faults, a fixed task order is faster and finds the same problems as a random
            // one.
            settings.max_yields = 0;
        }
        Simulation::new(self.mesh, settings)
    }
}

/// Maps inputs to their line numbers, and collects refused events and invalid lines.
#[derive(Default)]
struct LineTracker {
    events: u64,
    /// The difference between line numbers and input numbers, stored only where it changes, as
    /// pairs of an input number and the new difference.
    line_offsets: Vec<(u64, u64)>,
    refused: Vec<RefusedLine>,
    refused_count: u64,
    invalid_lines: Vec<LineError>,
    invalid_line_count: u64,
}

impl LineTracker {
    fn add(
        &mut self,
        simulation: &mut Simulation,
        recorded: RecordedEvent,
    ) -> Result<(), SimulationError> {
        self.events += 1;
        let line = recorded.line;
        let reason = match recorded.event {
            Err(invalid) => invalid.reason,
            Ok(input) => match simulation.publish(input) {
                Ok(number) => {
                    let offset = line.saturating_sub(number);
                    if self.line_offsets.last().is_none_or(|(_, last)| *last != offset) {
                        self.line_offsets.push((number, offset));
                    }
                    return Ok(());
                }
                Err(
                    error @ (SimulationError::UnknownModule(_)
                    | SimulationError::UnknownNode(_)
                    | SimulationError::NotAssigned { .. }),
                ) => error.to_string(),
                Err(error) => return Err(error),
            },
        };
        self.refused_count += 1;
        if self.refused.len() < MAX_LISTED {
            self.refused.push(RefusedLine { line, kind: "name", reason });
        }
        Ok(())
    }

    fn add_invalid(&mut self, error: LineError) {
        self.invalid_line_count += 1;
        if self.invalid_lines.len() < MAX_LISTED {
            self.invalid_lines.push(error);
        }
    }

    /// Returns the line number of an input.
    fn line_of_input(&self, number: u64) -> u64 {
        let after = self.line_offsets.partition_point(|(from, _)| *from <= number);
        let offset = after.checked_sub(1).and_then(|at| self.line_offsets.get(at));
        number + offset.map_or(0, |(_, offset)| *offset)
    }

    fn into_report(self, report: Report) -> ReplayReport {
        let by_broker = report.refused.iter().map(|refused| RefusedLine {
            line: self.line_of_input(refused.number),
            kind: refused.kind.as_str(),
            reason: refused.reason.clone(),
        });
        let mut refused: Vec<_> = self.refused.iter().cloned().chain(by_broker).collect();
        refused.sort_by_key(|refused| refused.line);
        refused.truncate(MAX_LISTED);
        ReplayReport {
            events: self.events,
            refused,
            refused_count: self.refused_count + report.counts.refused,
            invalid_lines: self.invalid_lines,
            invalid_line_count: self.invalid_line_count,
            report,
        }
    }
}
