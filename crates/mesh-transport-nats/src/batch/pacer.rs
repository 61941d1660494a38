//! Decides when a batch pays, and how long it waits for more events.
//!
//! A batch costs the server a fixed time, which depends on its disk and on where it stages batches.
//! The pacer therefore compares the time of recent batches with that of events that were sent singly.
//!
//! A busy publisher's callers usually publish again as soon as they are confirmed, but one by one. A
//! batch that left at once would have only the first of them. So it *lingers* until as many events
//! have arrived as the last round had. If events arrive regardless of confirmations, that only delays
//! them, and the lingering runs out. Each time that happens, more of the next batches leave at once.

use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::Instant;

/// The range of the smallest batch that pays: from a server that stages in memory to one that syncs
/// its staging to a fast disk.
const MIN_EVENTS: RangeInclusive<usize> = 8..=24;
/// The longest that a batch lingers, however slow the server is.
const MAX_LINGER: Duration = Duration::from_millis(20);
/// The most batches that leave at once before one lingers again.
const MAX_HASTY_BATCHES: u32 = 64;
/// How long the time of batches is remembered. Small ones would otherwise never be tried again.
const MEMORY: Duration = Duration::from_secs(1);
/// The number of samples that an average covers.
const SMOOTHING: u32 = 8;

/// The number of events that the next batch waits for, and until when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Linger {
    pub(super) events: usize,
    pub(super) until: Instant,
}

pub(super) struct Pacer {
    /// The average time for each event, when many are sent singly.
    single_time: Duration,
    /// The average time from the start of a round until its batch is confirmed.
    batch_time: Duration,
    forget_at: Instant,
    /// How many of the next batches leave at once, and how many will after the next vain wait.
    hasty_batches: u32,
    penalty: u32,
}

impl Pacer {
    pub(super) fn new(now: Instant) -> Self {
        let unknown = Duration::ZERO;
        Self {
            single_time: unknown,
            batch_time: unknown,
            forget_at: now,
            hasty_batches: 0,
            penalty: 0,
        }
    }

    /// Returns the size of the smallest batch that is faster than single events.
    pub(super) fn min_events(&self, now: Instant) -> usize {
        let (least, most) = MIN_EVENTS.into_inner();
        match self.batch_time.as_nanos().checked_div(self.single_time.as_nanos()) {
            None => most,
            Some(_) if now >= self.forget_at => least,
            Some(events) => usize::try_from(events).unwrap_or(most).clamp(least, most),
        }
    }

    /// Records the time to confirm a single event, which had the given position among those in flight.
    pub(super) fn record_single(&mut self, time: Duration, position: usize) {
        // The time of an event near the front is mostly the round trip.
        if position >= *MIN_EVENTS.start() {
            let time = time / u32::try_from(position).unwrap_or(u32::MAX);
            let average = if self.single_time.is_zero() { time } else { self.single_time };
            self.single_time = smooth(average, time);
        }
    }

    /// Records the time of a round that has ended with a batch, including its lingering.
    pub(super) fn record_batch(&mut self, time: Duration, now: Instant) {
        if now >= self.forget_at {
            (self.batch_time, self.forget_at) = (Duration::ZERO, now + MEMORY);
        }
        self.batch_time = smooth(self.batch_time, time);
    }

    /// Returns how the next batch lingers, if `events` callers have just been confirmed or are waiting.
    /// The wait is in proportion to the time of the last `commit`, because that is what it can save.
    pub(super) fn next_linger(
        &mut self,
        events: usize,
        commit: Duration,
        now: Instant,
    ) -> Option<Linger> {
        let is_hasty = self.hasty_batches > 0;
        self.hasty_batches = self.hasty_batches.saturating_sub(1);
        (!is_hasty).then(|| Linger { events, until: now + MAX_LINGER.min(2 * commit) })
    }

    /// Records whether the events that a batch lingered for have arrived in time.
    pub(super) fn record_linger(&mut self, has_filled: bool) {
        if has_filled {
            self.penalty /= 2;
        } else {
            self.hasty_batches = self.penalty;
            self.penalty = (4 * self.penalty).clamp(1, MAX_HASTY_BATCHES);
        }
    }
}

fn smooth(average: Duration, sample: Duration) -> Duration {
    average - average / SMOOTHING + sample / SMOOTHING
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);

    #[test]
    fn smallest_batch_follows_the_measured_times_and_is_tried_again_later() {
        let now = Instant::now();
        for (batch_millis, expected) in [(1, 8), (4, 15), (100, 24)] {
            let mut pacer = Pacer::new(now);
            pacer.record_single(50 * MILLISECOND, 1);
            assert_eq!(pacer.min_events(now), 24);
            pacer.record_single(4 * MILLISECOND, 16);
            (0..40).for_each(|_| pacer.record_batch(batch_millis * MILLISECOND, now));
            assert_eq!([now, now + MEMORY].map(|now| pacer.min_events(now)), [expected, 8]);
        }
    }

    #[test]
    fn batches_rarely_linger_in_vain_and_resume_when_callers_return() {
        let now = Instant::now();
        let mut pacer = Pacer::new(now);
        let mut lingered = |has_filled| {
            let lingers = |_: &u32| {
                let linger = pacer.next_linger(64, Duration::from_secs(1), now);
                linger.inspect(|linger| assert_eq!(linger.until, now + MAX_LINGER));
                linger.inspect(|_| pacer.record_linger(has_filled)).is_some()
            };
            (0..200).filter(lingers).count()
        };
        assert_eq!([true, false, true, true].map(&mut lingered), [200, 7, 180, 200]);
    }
}
