//! What became of a world, in numbers.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hdrhistogram::Histogram;
use mesh_core::dead_letter::DeadReason;
use mesh_core::name::{ConsumerName, EventName, ModuleName};
use mesh_core::port::ErrorKind;

use crate::invariants::Violation;

/// What became of a world so far.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Report {
    /// The seed that it ran with.
    pub seed: u64,
    /// How far it has come, since the world began.
    pub until: Duration,
    /// Over all that happened, with its times: the same for the same seed, mesh and inputs.
    pub digest: Digest,
    /// How much happened.
    pub counts: Counts,
    /// What became of each event, by who emits it and its name.
    pub events: BTreeMap<(ModuleName, EventName), EventReport>,
    /// What each consumer received.
    pub consumers: BTreeMap<ConsumerName, ConsumerReport>,
    /// Inputs that came to nothing, the first 1,000 of them.
    pub refused: Vec<Refused>,
    /// Dead letters, the first 1,000 of them.
    pub dead: Vec<Buried>,
    /// How often each fault of the plan befell, by its name.
    pub faults: BTreeMap<&'static str, u64>,
    /// The promises that were broken, the first 100 of them. Some are only judged by
    /// [`finish`](crate::Simulation::finish).
    pub breaches: Vec<Violation>,
    /// How often each promise was put to the test, by its name.
    pub exercised: BTreeMap<&'static str, u64>,
}

/// How much happened in a world.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// Happenings in all.
    pub happenings: u64,
    /// Events that the broker has said to keep.
    pub kept: u64,
    /// Events that came to nobody, since no module consumes them.
    pub consumed_by_nobody: u64,
    /// Inputs that were refused, or could not be brought to the broker in time.
    pub refused: u64,
    /// Deliveries.
    pub given: u64,
    /// Runs of handlers that did their work.
    pub handled: u64,
    /// Deliveries that were tried before.
    pub again: u64,
    /// Dead letters.
    pub dead: u64,
    /// Calls.
    pub asked: u64,
    /// Calls that were answered.
    pub answered: u64,
    /// Questions between realms.
    pub questions: u64,
    /// What went wrong by the fault plan.
    pub faults: u64,
    /// Crashes of processes.
    pub crashes: u64,
    /// Restarts of the broker.
    pub restarts: u64,
    /// Promises that were broken.
    pub breaches: u64,
}

/// What became of an event.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventReport {
    /// How often the broker has said to keep it.
    pub kept: u64,
    /// How many consumers it has.
    pub consumers: usize,
}

/// What a consumer received.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct ConsumerReport {
    /// Deliveries.
    pub given: u64,
    /// Those of them that were tried before.
    pub again: u64,
    /// Events that it acknowledged.
    pub acked: u64,
    /// Events that it, or the broker for it, gave up.
    pub dead: u64,
    /// How long events took until they were acknowledged: from the time of their input, however long they
    /// waited at their publisher; from their emission where a handler emits them or the SDK makes their id.
    pub latency: Spread,
    /// The most that it owed at a time.
    pub most_lag: u64,
    /// What it owes now.
    pub lag: u64,
    /// How that went on, in steps of equal length.
    pub course: Course,
}

/// How a consumer did, over time, in at most 1,024 steps of equal length.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Course {
    /// How long a step is.
    pub step: Duration,
    /// The steps, from the beginning of the world.
    pub steps: Vec<Step>,
}

/// One step of a [`Course`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Step {
    /// Events acknowledged in it.
    pub acked: u64,
    /// The time that these took together.
    pub latency: Duration,
    /// The longest that one took.
    pub most_latency: Duration,
    /// The most that was owed in it.
    pub most_lag: u64,
}

/// An input that came to nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Refused {
    /// Its number, from 1, as [`publish`](crate::Simulation::publish) has told it.
    pub number: u64,
    /// When.
    pub at: Duration,
    /// What kind of refusal it is: `Denied` where a grant is missing.
    pub kind: ErrorKind,
    /// Why, in words.
    pub why: String,
}

/// A dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Buried {
    /// Whose.
    pub consumer: ConsumerName,
    /// The event, `<module>/<id>`, where the letter says.
    pub event: Option<String>,
    /// Why.
    pub reason: DeadReason,
    /// What the handler said.
    pub error: Option<String>,
}

impl Default for Course {
    fn default() -> Self {
        Self { step: Duration::from_millis(100), steps: Vec::new() }
    }
}

impl Course {
    const MOST: usize = 1_024;

    /// The step of that time. `owed` is what was owed until then, since the last that was asked for: in the steps
    /// between, nothing happened, and as much was owed.
    pub(crate) fn at(&mut self, at: Duration, owed: u64) -> &mut Step {
        let index = |step: Duration| {
            let step = step.as_nanos().max(1);
            usize::try_from(at.as_nanos() / step).unwrap_or(usize::MAX)
        };
        while index(self.step) >= Self::MOST {
            self.step = self.step.saturating_mul(2);
            self.steps = self
                .steps
                .chunks(2)
                .map(|pair| pair.iter().fold(Step::default(), Step::and))
                .collect();
        }
        let index = index(self.step);
        if self.steps.len() <= index {
            self.steps.resize(index + 1, Step { most_lag: owed, ..Step::default() });
        }
        let step = &mut self.steps[index];
        step.most_lag = step.most_lag.max(owed);
        step
    }
}

impl Step {
    fn and(self, other: &Self) -> Self {
        Self {
            acked: self.acked + other.acked,
            latency: self.latency.saturating_add(other.latency),
            most_latency: self.most_latency.max(other.most_latency),
            most_lag: self.most_lag.max(other.most_lag),
        }
    }
}

impl Report {
    /// Whether no promise was broken.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.counts.breaches == 0
    }

    /// The promises that were never put to the test.
    pub fn untested(&self) -> impl Iterator<Item = &'static str> {
        self.exercised.iter().filter(|(_, times)| **times == 0).map(|(name, _)| *name)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts { kept, handled, again, dead, refused, consumed_by_nobody, .. } = self.counts;
        writeln!(f, "seed {}, until {:?}, digest {}", self.seed, self.until, self.digest)?;
        writeln!(
            f,
            "{kept} kept, {handled} handled, {again} tried again, {dead} dead letters, \
             {refused} refused, {consumed_by_nobody} consumed by nobody"
        )?;
        for breach in &self.breaches {
            writeln!(f, "broken: {breach}")?;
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

/// A latency histogram. The mean and maximum are exact, and quantiles are within 1%.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Spread {
    /// In microseconds. Allocated with the first sample.
    histogram: Option<Histogram<u64>>,
    sum: Duration,
    max: Duration,
}

impl Spread {
    pub(crate) fn add(&mut self, latency: Duration) {
        self.sum = self.sum.saturating_add(latency);
        self.max = self.max.max(latency);
        self.histogram = self.histogram.take().or_else(|| Histogram::new(2).ok());
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        // `record` grows the histogram. If that fails, the sample is clamped.
        if let Some(histogram) = &mut self.histogram
            && histogram.record(micros).is_err()
        {
            histogram.saturating_record(micros);
        }
    }

    /// Returns the number of samples.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.histogram.as_ref().map_or(0, Histogram::len)
    }

    /// Returns the maximum.
    #[must_use]
    pub fn most(&self) -> Duration {
        self.max
    }

    /// Returns the mean, or zero without samples.
    #[must_use]
    pub fn mean(&self) -> Duration {
        self.sum.checked_div(u32::try_from(self.count()).unwrap_or(u32::MAX)).unwrap_or_default()
    }

    /// Returns the latency at a quantile between 0 and 1.
    #[must_use]
    pub fn quantile(&self, quantile: f64) -> Duration {
        let micros = self.histogram.as_ref().map_or(0, |h| h.value_at_quantile(quantile));
        Duration::from_micros(micros).min(self.max)
    }
}
