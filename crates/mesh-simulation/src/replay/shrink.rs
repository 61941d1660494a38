use mesh_control::compose::Composition;

use super::{FailureKind, RecordedEvent, Replay, ReplayError, Scenario};

/// The smallest recording and scenario that were found to reproduce a failure.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ShrinkReport {
    /// The seed that reproduces the failure.
    pub seed: u64,
    /// The failure.
    pub failure: FailureKind,
    /// The remaining events.
    pub events: Vec<RecordedEvent>,
    /// The remaining fault rules and handler profiles.
    pub scenario: Scenario,
    /// The number of runs that shrinking took.
    pub runs: u32,
    /// Whether nothing more can be removed. It is `false` if shrinking was cancelled or reached the
    /// run limit.
    pub is_minimal: bool,
}

/// Minimises a failing run by removing events, rules and handler profiles, and by weakening rules,
/// for as long as `failure` still occurs with `seed`.
///
/// Performs at most `max_runs` runs. `on_progress` is called before each run with the number of
/// events and rules, and stops the search by returning `false`.
///
/// Returns `None` if the input does not reproduce the failure, for example because `events` is only
/// a part of the recording.
///
/// # Errors
/// Fails if a simulation cannot be started.
pub fn shrink(
    mesh: &Composition,
    scenario: &Scenario,
    seed: u64,
    failure: FailureKind,
    events: Vec<RecordedEvent>,
    max_runs: u32,
    on_progress: &mut dyn FnMut(usize, usize) -> bool,
) -> Result<Option<ShrinkReport>, ReplayError> {
    let mut shrinker = Shrinker { mesh, seed, failure, runs_left: max_runs, on_progress };
    if !shrinker.reproduces(&events, scenario)? {
        return Ok(None);
    }
    let mut best = (events, scenario.clone());
    loop {
        let before = (best.0.len(), best.1.clone());
        // Rules are removed first: that takes the fewest runs, and makes every later run shorter.
        shrinker.remove_rules(&mut best)?;
        shrinker.remove_events(&mut best)?;
        shrinker.weaken_rules(&mut best)?;
        if shrinker.runs_left == 0 || before == (best.0.len(), best.1.clone()) {
            break;
        }
    }
    let (runs, is_minimal) = (max_runs - shrinker.runs_left, shrinker.runs_left > 0);
    let (events, scenario) = best;
    Ok(Some(ShrinkReport { seed, failure, events, scenario, runs, is_minimal }))
}

struct Shrinker<'a, 'w> {
    mesh: &'a Composition,
    seed: u64,
    failure: FailureKind,
    /// The number of runs until the limit is reached.
    runs_left: u32,
    on_progress: &'w mut dyn FnMut(usize, usize) -> bool,
}

type Candidate = (Vec<RecordedEvent>, Scenario);

impl Shrinker<'_, '_> {
    /// Returns whether the failure still occurs. Always returns `false` after the run limit is
    /// reached.
    fn reproduces(
        &mut self,
        events: &[RecordedEvent],
        scenario: &Scenario,
    ) -> Result<bool, ReplayError> {
        if self.runs_left == 0 || !(self.on_progress)(events.len(), scenario.plan.rules().len()) {
            self.runs_left = 0;
            return Ok(false);
        }
        self.runs_left -= 1;
        let lines = events.iter().cloned().map(Ok);
        let report = Replay::new(self.mesh, scenario).run(self.seed, lines, &mut |_| true)?;
        Ok(report.has_failure(self.failure))
    }

    fn remove_rules(&mut self, best: &mut Candidate) -> Result<(), ReplayError> {
        self.shrink_scenario(best, |candidate, current| size(candidate) < size(current))
    }

    fn weaken_rules(&mut self, best: &mut Candidate) -> Result<(), ReplayError> {
        self.shrink_scenario(best, |candidate, current| size(candidate) == size(current))
    }

    fn shrink_scenario(
        &mut self,
        best: &mut Candidate,
        include: impl Fn(&Scenario, &Scenario) -> bool,
    ) -> Result<(), ReplayError> {
        'restart: loop {
            let candidates: Vec<_> =
                best.1.shrink().filter(|scenario| include(scenario, &best.1)).collect();
            for scenario in candidates {
                if self.reproduces(&best.0, &scenario)? {
                    best.1 = scenario;
                    continue 'restart;
                }
            }
            return Ok(());
        }
    }

    /// Removes chunks of decreasing size, as in Zeller and Hildebrandt's ddmin algorithm.
    fn remove_events(&mut self, best: &mut Candidate) -> Result<(), ReplayError> {
        let mut chunk = best.0.len().div_ceil(2);
        while chunk > 0 && !best.0.is_empty() {
            let mut from = 0;
            let mut removed_any = false;
            while from < best.0.len() {
                let to = (from + chunk).min(best.0.len());
                let remaining: Vec<_> = [&best.0[..from], &best.0[to..]].concat();
                if self.reproduces(&remaining, &best.1)? {
                    best.0 = remaining;
                    removed_any = true;
                } else {
                    from = to;
                }
            }
            if chunk == 1 && !removed_any {
                break;
            }
            chunk = if removed_any { chunk.min(best.0.len().div_ceil(2)) } else { chunk / 2 };
        }
        Ok(())
    }
}

/// Returns the number of rules and handler profiles.
fn size(scenario: &Scenario) -> usize {
    scenario.plan.rules().len() + scenario.modules.len()
}
