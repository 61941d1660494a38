//! Limits the log lines that another user of the bus can cause.

use std::time::Duration;

use parking_lot::Mutex;

const LINES_PER_MINUTE: u32 = 60;

/// Limits one kind of log line to 60 a minute, so that a flood of messages cannot fill the disk.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<Minute>);

#[derive(Debug, Default)]
struct Minute {
    /// A monotonic time.
    end: Duration,
    lines: u32,
}

impl LogLimit {
    /// Counts a line at the monotonic time `now`, and returns whether to log it. It warns once in
    /// each minute in which it omits lines.
    pub fn admit(&self, now: Duration) -> bool {
        let mut minute = self.0.lock();
        if now >= minute.end {
            *minute = Minute { end: now.saturating_add(Duration::from_secs(60)), lines: 0 };
        }
        minute.lines = minute.lines.saturating_add(1);
        let lines = minute.lines;
        drop(minute);
        if lines == LINES_PER_MINUTE + 1 {
            tracing::warn!("omitting further warnings like the ones above for up to a minute");
        }
        lines <= LINES_PER_MINUTE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_limited_in_each_minute() {
        let limit = LogLimit::default();
        for now in [5, 65].map(Duration::from_secs) {
            assert_eq!((0..1000).filter(|_| limit.admit(now)).count(), 60);
            assert!(!limit.admit(now + Duration::from_secs(59)));
        }
    }
}
