//! The system clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use mesh_core::port::Clock;
use mesh_core::time::Timestamp;
use tokio::time::Instant;

/// A [`Clock`] that uses the system's wall clock and tokio's timer.
///
/// When tokio's time is paused in a test, monotonic time and sleeps follow the paused time. The
/// wall clock does not.
///
/// ```
/// use mesh_transport_util::SystemClock;
/// use mesh_core::port::Clock as _;
///
/// let clock = SystemClock::new();
/// assert!(clock.now().as_millis() > 1_500_000_000_000);
/// ```
#[derive(Debug, Clone)]
pub struct SystemClock {
    start: Instant,
}

impl SystemClock {
    /// Creates a clock whose monotonic time starts at zero.
    #[must_use]
    pub fn new() -> Self {
        Self { start: Instant::now() }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

#[async_trait]
impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        // Times before 1970 or beyond the range of `i64` milliseconds are clamped.
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp::from_millis(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
    }

    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }
}
