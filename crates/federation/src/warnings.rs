//! Limits the warnings about single messages, because other realms can cause any number of them.

use std::time::Duration;

use parking_lot::Mutex;

/// Allows a number of warnings per interval. The counters still include the other failures.
#[derive(Debug)]
pub(crate) struct WarningLimit {
    per_interval: u32,
    interval: Duration,
    /// The monotonic time at which the interval ends, and the warnings that it has left.
    current: Mutex<(Duration, u32)>,
}

impl WarningLimit {
    pub(crate) fn new(per_interval: u32, interval: Duration) -> Self {
        Self { per_interval, interval, current: Mutex::default() }
    }

    /// Returns whether a warning may be logged at the monotonic time `now`, and counts it.
    pub(crate) fn allows(&self, now: Duration) -> bool {
        let (end, left) = &mut *self.current.lock();
        if now >= *end {
            (*end, *left) = (now.saturating_add(self.interval), self.per_interval);
        }
        left.checked_sub(1).map(|rest| *left = rest).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_interval_has_its_own_warnings() {
        let limit = WarningLimit::new(2, Duration::from_secs(5));
        let allowed = [1, 1, 5, 6, 6, 6].map(|now| limit.allows(Duration::from_secs(now)));
        assert_eq!(allowed, [true, true, false, true, true, false]);
    }
}
