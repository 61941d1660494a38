use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;

use crate::time::Timestamp;

/// A source of time. This crate never reads the system clock, so tests can control time.
#[async_trait]
pub trait Clock: Send + Sync + fmt::Debug {
    /// Returns the wall-clock time. It may jump, so use it only for timestamps.
    fn now(&self) -> Timestamp;

    /// Returns the time since an arbitrary origin. It never decreases, so use it to measure
    /// durations.
    fn monotonic(&self) -> Duration;

    /// Waits until [`monotonic`](Self::monotonic) has advanced by `duration`. Dropping the future
    /// cancels the timer.
    async fn sleep(&self, duration: Duration);
}

/// Awaits `future` for at most `duration` on `clock`. On timeout, drops the future and returns
/// `None`.
///
/// A future that is ready on the first poll completes even if `duration` is zero.
pub async fn timeout<F: Future + Send>(
    clock: &dyn Clock,
    duration: Duration,
    future: F,
) -> Option<F::Output> {
    let mut future = pin!(future);
    // The timer is created only if the future is pending.
    let mut sleep = None;
    poll_fn(|context| {
        if let Poll::Ready(output) = future.as_mut().poll(context) {
            return Poll::Ready(Some(output));
        }
        let sleep = sleep.get_or_insert_with(|| clock.sleep(duration));
        sleep.as_mut().poll(context).map(|()| None)
    })
    .await
}
