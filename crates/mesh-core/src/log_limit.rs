//! Limits one kind of log line, so that a flood of messages or failures cannot fill the disk.

use std::time::Duration;

use parking_lot::Mutex;

/// Admits a number of lines in each interval. An interval begins with its first line.
#[derive(Debug)]
pub struct LogLimit {
    lines: u32,
    interval: Duration,
    on_exceeded: fn(),
    current: Mutex<Interval>,
}

#[derive(Debug, Default)]
struct Interval {
    /// A monotonic time.
    end: Duration,
    lines: u32,
}

impl LogLimit {
    /// Creates a limit of `lines` in each `interval`.
    #[must_use]
    pub fn new(lines: u32, interval: Duration) -> Self {
        Self { lines, interval, on_exceeded: || {}, current: Mutex::default() }
    }

    /// Calls `on_exceeded` for the first line that is omitted in each interval.
    #[must_use]
    pub fn with_notice(self, on_exceeded: fn()) -> Self {
        Self { on_exceeded, ..self }
    }

    /// Counts a line at the monotonic time `now`, and returns whether to log it.
    pub fn admit(&self, now: Duration) -> bool {
        let mut current = self.current.lock();
        if now >= current.end {
            *current = Interval { end: now.saturating_add(self.interval), lines: 0 };
        }
        let earlier = current.lines;
        current.lines = earlier.saturating_add(1);
        drop(current);
        if earlier == self.lines {
            (self.on_exceeded)();
        }
        earlier < self.lines
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn each_interval_has_its_own_lines_and_one_notice() {
        static NOTICES: AtomicU32 = AtomicU32::new(0);
        let limit = LogLimit::new(2, Duration::from_secs(5))
            .with_notice(|| _ = NOTICES.fetch_add(1, Ordering::Relaxed));
        let admitted = [1, 1, 5, 5, 6, 6, 6].map(|now| limit.admit(Duration::from_secs(now)));
        assert_eq!(admitted, [true, true, false, false, true, true, false]);
        assert_eq!(NOTICES.load(Ordering::Relaxed), 2);
    }
}
