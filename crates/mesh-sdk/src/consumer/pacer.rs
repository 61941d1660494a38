//! Spaces the starts of event handlers evenly, for `rate` under `[delivery]` (protocol §3).
//!
//! Events take turns in the order in which they ask. A turn begins shortly before the next start is
//! allowed, so that the store's answer does not lower the rate. Only a start uses up the interval: an
//! event that turns out to be a repeat hands its turn on at once.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::event::Rate;
use mesh_core::port::Clock;
use parking_lot::Mutex;
use tokio::sync::MutexGuard;

/// How long before its start an event may be recorded in the store. A crash then counts against it.
const LEAD: Duration = Duration::from_millis(20);

pub(super) struct Pacer {
    clock: Arc<dyn Clock>,
    interval: Duration,
    /// The monotonic time from which a handler may start. Its lock is the turn.
    next_start: tokio::sync::Mutex<Duration>,
    waited: Mutex<Duration>,
}

/// The right to make the next start.
pub(super) struct Turn<'a> {
    pacer: &'a Pacer,
    next_start: MutexGuard<'a, Duration>,
}

impl Pacer {
    pub(super) fn new(rate: Rate, clock: Arc<dyn Clock>) -> Self {
        let interval = rate.interval();
        Self { clock, interval, next_start: Duration::ZERO.into(), waited: Mutex::default() }
    }

    pub(super) async fn turn(&self) -> Turn<'_> {
        let next_start = self.next_start.lock().await;
        self.wait_until(next_start.saturating_sub(LEAD)).await;
        Turn { pacer: self, next_start }
    }

    /// Returns whether an event is waiting for its start.
    pub(super) fn has_turn(&self) -> bool {
        self.next_start.try_lock().is_err()
    }

    /// Returns the total time for which the rate has held events back.
    pub(super) fn waited(&self) -> Duration {
        *self.waited.lock()
    }

    async fn wait_until(&self, time: Duration) {
        let remaining = time.saturating_sub(self.clock.monotonic());
        if !remaining.is_zero() {
            self.clock.sleep(remaining).await;
            *self.waited.lock() += remaining;
        }
    }
}

impl Turn<'_> {
    /// Waits until the handler may start, which takes at most [`LEAD`].
    pub(super) async fn start(mut self) {
        self.pacer.wait_until(*self.next_start).await;
        *self.next_start = self.pacer.clock.monotonic().saturating_add(self.pacer.interval);
    }
}
