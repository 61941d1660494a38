//! The clock used for expiry. Neither system clock is sufficient: monotonic time resets on restart,
//! and wall-clock time can go backwards.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::port::Clock;

/// A millisecond clock that never goes backwards, even across restarts and between processes.
///
/// It starts at the wall-clock time, advances monotonically, and skips ahead to any later timestamp
/// in the file. Setting the wall clock back therefore neither expires entries early nor retains them
/// indefinitely. A wall clock that is ahead when the file is opened is trusted, because that is
/// indistinguishable from a long downtime.
#[derive(Debug)]
pub(crate) struct StoreClock {
    clock: Arc<dyn Clock>,
    /// The value of this clock when it was last set.
    base: i64,
    /// The monotonic time when this clock was last set.
    set_at: Duration,
}

impl StoreClock {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { base: clock.now().as_millis(), set_at: clock.monotonic(), clock }
    }

    /// Returns the current time. `last_write` is the latest timestamp in the file.
    pub(crate) fn now(&mut self, last_write: i64) -> i64 {
        let monotonic = self.clock.monotonic();
        let now = self.base.saturating_add(millis(monotonic.saturating_sub(self.set_at)));
        if now < last_write {
            (self.base, self.set_at) = (last_write, monotonic);
        }
        now.max(last_write)
    }
}

pub(crate) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
