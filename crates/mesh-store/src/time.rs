//! The clock used for expiry. Neither system clock is sufficient: monotonic time resets on restart,
//! and wall-clock time can go backwards.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::port::Clock;

/// A millisecond clock that never goes backwards, even across restarts.
///
/// It starts at the later of the wall-clock time and the last timestamp in the file, and then
/// advances monotonically. Setting the wall clock back therefore neither expires entries early nor
/// retains them indefinitely. A wall clock that is ahead when the file is opened is trusted,
/// because that is indistinguishable from a long downtime.
#[derive(Debug)]
pub(crate) struct StoreClock {
    clock: Arc<dyn Clock>,
    /// The value of this clock when the file was opened.
    base: i64,
    /// The monotonic time when the file was opened.
    opened_at: Duration,
}

impl StoreClock {
    /// `last` is the latest timestamp in the file.
    pub(crate) fn new(clock: Arc<dyn Clock>, last: Option<i64>) -> Self {
        let now = clock.now().as_millis();
        Self { base: last.map_or(now, |last| last.max(now)), opened_at: clock.monotonic(), clock }
    }

    pub(crate) fn now(&self) -> i64 {
        let elapsed = self.clock.monotonic().saturating_sub(self.opened_at);
        self.base.saturating_add(millis(elapsed))
    }
}

pub(crate) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
