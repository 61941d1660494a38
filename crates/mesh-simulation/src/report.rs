//! The statistics and violations of a simulation run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hdrhistogram::Histogram;
use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::name::{ConsumerName, EventName, ModuleName};
use mesh_core::port::ErrorKind;

use crate::invariants::Violation;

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
    /// The statistics of each event, by emitting module and event name.
    pub events: BTreeMap<(ModuleName, EventName), EventReport>,
    /// The statistics of each consumer.
    pub consumers: BTreeMap<ConsumerName, ConsumerReport>,
    /// The first 1,000 scheduled events that could not be published.
    pub refused: Vec<RefusedInput>,
    /// The first 1,000 dead letters.
    pub dead_letters: Vec<DeadLetterSummary>,
    /// The number of injected faults, by fault name.
    pub faults: BTreeMap<&'static str, u64>,
    /// The first 100 invariant violations. Some invariants are only checked by
    /// [`finish`](crate::Simulation::finish).
    pub violations: Vec<Violation>,
    /// The number of trace events that could have violated each invariant, by invariant name.
    pub exercised: BTreeMap<&'static str, u64>,
}

/// The totals of a simulation run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// Entries in the trace.
    pub trace_events: u64,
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
    /// Requests sent between realms.
    pub realm_requests: u64,
    /// Faults injected by the fault plan.
    pub faults: u64,
    /// Process crashes.
    pub crashes: u64,
    /// Broker restarts.
    pub restarts: u64,
    /// Invariant violations.
    pub violations: u64,
}

/// The statistics of one event name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventReport {
    /// The number of events that the broker confirmed as stored.
    pub stored: u64,
    /// The number of consumers of the event.
    pub consumers: usize,
}

/// The statistics of one consumer.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct ConsumerReport {
    /// Deliveries, including redeliveries.
    pub delivered: u64,
    /// Repeated deliveries, with or without a handler run.
    pub redelivered: u64,
    /// Acknowledged events.
    pub acked: u64,
    /// Events that were terminated or reached the delivery limit.
    pub dead_lettered: u64,
    /// The time from publish to ack.
    ///
    /// For a scheduled event with its own ID, it starts at the scheduled time and so includes any
    /// wait at the publisher. For all other events, it starts when the event is sent.
    pub latency: LatencyHistogram,
    /// The largest number of pending events at any time.
    pub max_backlog: u64,
    /// The current number of pending events.
    pub backlog: u64,
    /// Latency and backlog over time.
    pub time_series: TimeSeries,
}

/// A consumer's latency and backlog over time, in at most 1,024 buckets of equal length.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TimeSeries {
    /// The length of each bucket.
    pub interval: Duration,
    /// The buckets, from the start of the simulation.
    pub buckets: Vec<Bucket>,
}

/// One interval of a [`TimeSeries`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Bucket {
    /// The number of events acknowledged in the interval.
    pub acked: u64,
    /// The sum of their latencies.
    pub total_latency: Duration,
    /// The highest of their latencies.
    pub max_latency: Duration,
    /// The largest backlog during the interval.
    pub max_backlog: u64,
}

/// A scheduled event that could not be published.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RefusedInput {
    /// The input number that [`publish`](crate::Simulation::publish) returned.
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

impl Default for TimeSeries {
    fn default() -> Self {
        Self { interval: Duration::from_millis(100), buckets: Vec::new() }
    }
}

impl TimeSeries {
    const MAX_BUCKETS: usize = 1_024;

    /// Returns the bucket that contains `time`. `backlog` is the backlog since the previous call,
    /// and fills the idle buckets in between.
    pub(crate) fn bucket_at(&mut self, time: Duration, backlog: u64) -> &mut Bucket {
        let index = |interval: Duration| {
            let nanos = interval.as_nanos().max(1);
            usize::try_from(time.as_nanos() / nanos).unwrap_or(usize::MAX)
        };
        while index(self.interval) >= Self::MAX_BUCKETS {
            self.interval = self.interval.saturating_mul(2);
            self.buckets = self
                .buckets
                .chunks(2)
                .map(|pair| pair.iter().fold(Bucket::default(), Bucket::merge))
                .collect();
        }
        let index = index(self.interval);
        if self.buckets.len() <= index {
            self.buckets.resize(index + 1, Bucket { max_backlog: backlog, ..Bucket::default() });
        }
        let bucket = &mut self.buckets[index];
        bucket.max_backlog = bucket.max_backlog.max(backlog);
        bucket
    }
}

impl Bucket {
    fn merge(self, other: &Self) -> Self {
        Self {
            acked: self.acked + other.acked,
            total_latency: self.total_latency.saturating_add(other.total_latency),
            max_latency: self.max_latency.max(other.max_latency),
            max_backlog: self.max_backlog.max(other.max_backlog),
        }
    }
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

/// A latency histogram. The mean and maximum are exact, and quantiles are within 1%.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LatencyHistogram {
    /// In microseconds. Allocated with the first sample.
    histogram: Option<Histogram<u64>>,
    sum: Duration,
    max: Duration,
}

impl LatencyHistogram {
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
    pub fn max(&self) -> Duration {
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
