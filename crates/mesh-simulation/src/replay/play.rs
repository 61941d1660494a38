use std::fmt;
use std::time::Duration;

use mesh_control::compose::Composition;

use super::{LineError, LineProblem, Recorded, Scenario};
use crate::{Report, Settings, Simulation, SimulationError};

/// How many lines are read ahead of the world's time.
const AHEAD: usize = 4096;
/// How many refusals and lines that can't be read are kept in full.
const KEPT: usize = 1000;

/// Plays recordings through a mesh, each run in a world of its own.
#[derive(Debug, Clone, Copy)]
pub struct Replay<'a> {
    mesh: &'a Composition,
    scenario: &'a Scenario,
    is_lenient: bool,
}

/// What became of a recording.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Replayed {
    /// What happened in the world.
    pub report: Report,
    /// How many events were read.
    pub events: u64,
    /// Events that came to nothing, the first 1,000 in the order of their lines.
    pub refused: Vec<RefusedLine>,
    /// How many there were.
    pub refused_count: u64,
    /// Lines that can't be read, the first 1,000.
    pub unread: Vec<LineError>,
    /// How many there were.
    pub unread_count: u64,
}

/// An event that came to nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RefusedLine {
    /// Its line.
    pub line: u64,
    /// What kind of refusal it is: `name` where the mesh has no such module or node or the name is none,
    /// else the broker's, such as `denied` where a grant is missing.
    pub kind: &'static str,
    /// Why.
    pub why: String,
}

/// Why a recording was not played to its end.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// The world can't be made, or the scenario names somebody whom the mesh doesn't have.
    #[error(transparent)]
    Simulation(#[from] SimulationError),
    /// A line can't be read.
    #[error(transparent)]
    Line(#[from] LineError),
    /// Whoever watches has had enough.
    #[error("stopped")]
    Stopped,
}

/// In what way a run failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Failing {
    /// The invariant of this name is broken.
    Broken(&'static str),
    /// An event came to nothing, for a reason of this kind.
    Refused(&'static str),
}

impl fmt::Display for Failing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Broken(name) => write!(f, "broken: {name}"),
            Self::Refused(kind) => write!(f, "refused: {kind}"),
        }
    }
}

impl Replayed {
    /// In what way it failed first; nothing where all is as it should be.
    #[must_use]
    pub fn failing(&self) -> Option<Failing> {
        let broken = self.report.breaches.first().map(|breach| Failing::Broken(breach.invariant));
        broken.or_else(|| self.refused.first().map(|refused| Failing::Refused(refused.kind)))
    }

    /// Whether it failed in that way, among others.
    #[must_use]
    pub fn fails(&self, how: Failing) -> bool {
        match how {
            Failing::Broken(name) => {
                self.report.breaches.iter().any(|breach| breach.invariant == name)
            }
            Failing::Refused(kind) => self.refused.iter().any(|refused| refused.kind == kind),
        }
    }
}

impl<'a> Replay<'a> {
    /// Plays through that mesh, with what goes wrong.
    #[must_use]
    pub const fn new(mesh: &'a Composition, scenario: &'a Scenario) -> Self {
        Self { mesh, scenario, is_lenient: false }
    }

    /// Passes over lines that can't be read, and tells of them in the end.
    #[must_use]
    pub const fn lenient(mut self, is_lenient: bool) -> Self {
        self.is_lenient = is_lenient;
        self
    }

    /// Plays `lines` with that seed. `watch` is called now and then with the number of events so far, and
    /// goes on where it says `true`.
    ///
    /// # Errors
    /// [`ReplayError`].
    pub fn play(
        &self,
        seed: u64,
        lines: impl IntoIterator<Item = Result<Recorded, LineError>>,
        watch: &mut dyn FnMut(u64) -> bool,
    ) -> Result<Replayed, ReplayError> {
        let mut world = self.world(seed)?;
        self.scenario.apply(&mut world)?;
        let mut kept = Kept::default();
        let (mut ahead, mut until) = (0, Duration::ZERO);
        for line in lines {
            match line {
                Ok(recorded) => {
                    until = recorded.at;
                    kept.add(&mut world, recorded)?;
                }
                // What can't be read at all is no bad line: nobody knows what is missing.
                Err(error) if !self.is_lenient || matches!(error.problem, LineProblem::Read(_)) => {
                    return Err(error.into());
                }
                Err(error) => kept.unread(error),
            }
            ahead += 1;
            if ahead == AHEAD {
                ahead = 0;
                world.advance(until);
                if !watch(kept.events) {
                    return Err(ReplayError::Stopped);
                }
            }
        }
        Ok(kept.end(world.finish()))
    }

    fn world(&self, seed: u64) -> Result<Simulation, SimulationError> {
        let faults = self.scenario.plan.clone().with_seed(seed);
        let mut settings = Settings { faults, ..Settings::new(seed) };
        if self.scenario.is_empty() {
            // Without faults, a fixed task order is faster and finds just as much.
            settings.turns = 0;
        }
        Simulation::of(self.mesh, settings)
    }
}

/// What is remembered of the lines.
#[derive(Default)]
struct Kept {
    events: u64,
    /// Where the numbers of inputs begin to differ from those of lines: from which number, by how much.
    shifts: Vec<(u64, u64)>,
    refused: Vec<RefusedLine>,
    refused_count: u64,
    unread: Vec<LineError>,
    unread_count: u64,
}

impl Kept {
    fn add(&mut self, world: &mut Simulation, recorded: Recorded) -> Result<(), SimulationError> {
        self.events += 1;
        let line = recorded.line;
        let by_name = match recorded.event {
            Err(misnamed) => misnamed.why,
            Ok(input) => match world.publish(input) {
                Ok(number) => {
                    let shift = line.saturating_sub(number);
                    if self.shifts.last().is_none_or(|(_, last)| *last != shift) {
                        self.shifts.push((number, shift));
                    }
                    return Ok(());
                }
                Err(
                    error @ (SimulationError::UnknownModule(_)
                    | SimulationError::UnknownNode(_)
                    | SimulationError::NotThere { .. }),
                ) => error.to_string(),
                Err(error) => return Err(error),
            },
        };
        self.refused_count += 1;
        if self.refused.len() < KEPT {
            self.refused.push(RefusedLine { line, kind: "name", why: by_name });
        }
        Ok(())
    }

    fn unread(&mut self, error: LineError) {
        self.unread_count += 1;
        if self.unread.len() < KEPT {
            self.unread.push(error);
        }
    }

    /// The line of an input.
    fn line(&self, number: u64) -> u64 {
        let after = self.shifts.partition_point(|(from, _)| *from <= number);
        let shift = after.checked_sub(1).and_then(|at| self.shifts.get(at));
        number + shift.map_or(0, |(_, shift)| *shift)
    }

    fn end(self, report: Report) -> Replayed {
        let broker = report.refused.iter().map(|refused| RefusedLine {
            line: self.line(refused.number),
            kind: refused.kind.as_str(),
            why: refused.why.clone(),
        });
        let mut refused: Vec<_> = self.refused.iter().cloned().chain(broker).collect();
        refused.sort_by_key(|refused| refused.line);
        refused.truncate(KEPT);
        Replayed {
            events: self.events,
            refused,
            refused_count: self.refused_count + report.counts.refused,
            unread: self.unread,
            unread_count: self.unread_count,
            report,
        }
    }
}
