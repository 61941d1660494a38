use std::time::Duration;

use async_trait::async_trait;
use mesh_core::port::Clock;
use mesh_core::time::Timestamp;
use tokio::sync::watch;

/// A clock that advances only when `advance` is called.
#[derive(Debug)]
pub(super) struct ManualClock(watch::Sender<Duration>);

impl ManualClock {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new(Duration::ZERO))
    }

    pub(super) fn advance(&self, duration: Duration) {
        self.0.send_modify(|now| *now += duration);
    }

    /// Returns the number of pending sleeps.
    pub(super) fn sleepers(&self) -> usize {
        self.0.receiver_count()
    }
}

#[async_trait]
impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        let millis = self.monotonic().as_millis();
        Timestamp::from_millis(1_700_000_000_000 + i64::try_from(millis).unwrap())
    }

    fn monotonic(&self) -> Duration {
        *self.0.borrow()
    }

    async fn sleep(&self, duration: Duration) {
        let deadline = self.monotonic() + duration;
        let mut now = self.0.subscribe();
        now.wait_for(|now| *now >= deadline).await.unwrap();
    }
}
