//! A manually advanced clock.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::port::Clock;
use mesh_core::time::Timestamp;
use parking_lot::Mutex;

/// How many times to yield before time advances. A chain of tasks that wake each other needs one
/// yield per task.
const YIELDS: usize = 32;

tokio::task_local! {
    static TIMER_OWNER: u64;
}

/// Runs `future`, and marks the timers that it awaits for [`ManualClock::has_timer_of`].
pub async fn with_timer_owner<F: Future>(owner: u64, future: F) -> F::Output {
    TIMER_OWNER.scope(owner, future).await
}

/// A clock that only moves when [`advance`](Self::advance) is called. Clones share their state.
///
/// Timers fire by deadline, then in creation order, and the tasks that they wake run before time
/// advances further. This order is exact on a single-threaded runtime.
///
/// ```
/// use std::time::Duration;
/// use mesh_core::port::Clock as _;
/// # use mesh_simulation::clock::ManualClock;
///
/// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
/// let clock = ManualClock::new();
/// let sleeper = tokio::spawn({
///     let clock = clock.clone();
///     async move { clock.sleep(Duration::from_secs(30)).await }
/// });
/// clock.wait_for_timers(1).await;
/// clock.advance(Duration::from_secs(29)).await;
/// assert!(!sleeper.is_finished());
/// clock.advance(Duration::from_secs(1)).await;
/// sleeper.await.unwrap();
/// # });
/// ```
#[derive(Debug, Clone)]
pub struct ManualClock(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    start: Timestamp,
    now: Duration,
    next_id: u64,
    /// Keyed by deadline, then by creation order.
    timers: BTreeMap<(Duration, u64), Timer>,
    /// Tasks blocked in [`ManualClock::wait_for_timers`].
    watchers: Vec<Waker>,
}

#[derive(Debug)]
struct Timer {
    waker: Waker,
    owner: Option<u64>,
}

impl ManualClock {
    /// Creates a clock at 2026-01-01T00:00:00Z.
    #[must_use]
    pub fn new() -> Self {
        Self::starting_at(Timestamp::from_millis(1_767_225_600_000))
    }

    /// Creates a clock whose wall time starts at `start`.
    #[must_use]
    pub fn starting_at(start: Timestamp) -> Self {
        Self(Arc::new(Mutex::new(State {
            start,
            now: Duration::ZERO,
            next_id: 0,
            timers: BTreeMap::new(),
            watchers: Vec::new(),
        })))
    }

    /// Advances time by `duration`, stopping at each deadline to run the tasks that it wakes.
    pub async fn advance(&self, duration: Duration) {
        run_ready_tasks().await;
        let target = self.monotonic().saturating_add(duration);
        while let Some(due) = self.next_deadline().filter(|due| *due <= target) {
            self.move_to(due);
            run_ready_tasks().await;
        }
        self.move_to(target);
        run_ready_tasks().await;
    }

    /// Waits until at least `count` timers are pending. Call it before advancing time, so that time
    /// does not move before the task under test has started its timer.
    pub async fn wait_for_timers(&self, count: usize) {
        poll_fn(|context| {
            let mut state = self.0.lock();
            if state.timers.len() >= count {
                return Poll::Ready(());
            }
            state.watchers.push(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Returns the number of pending timers.
    #[must_use]
    pub fn pending_timers(&self) -> usize {
        self.0.lock().timers.len()
    }

    /// Returns the earliest deadline, on the scale of [`monotonic`](Clock::monotonic).
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let state = self.0.lock();
        state.timers.keys().next().map(|(due, _)| *due)
    }

    /// Returns whether a timer of this [owner](with_timer_owner) is pending.
    #[must_use]
    pub fn has_timer_of(&self, owner: u64) -> bool {
        self.0.lock().timers.values().any(|timer| timer.owner == Some(owner))
    }

    /// Jumps to the earliest deadline without running any task. Returns `false` if no timer is pending.
    pub fn jump(&self) -> bool {
        let Some(due) = self.next_deadline() else {
            return false;
        };
        self.move_to(due);
        true
    }

    /// Jumps ahead by `duration` without running any task. Unlike [`advance`](Self::advance), it wakes a
    /// periodic task only once, so it takes no longer for a year than for a second.
    pub fn skip(&self, duration: Duration) {
        self.move_to(self.monotonic().saturating_add(duration));
    }

    fn move_to(&self, time: Duration) {
        let mut state = self.0.lock();
        state.now = state.now.max(time);
        let now = state.now;
        let later = state.timers.split_off(&(now, u64::MAX));
        let woken = std::mem::replace(&mut state.timers, later);
        drop(state);
        for timer in woken.into_values() {
            timer.waker.wake();
        }
    }
}

impl Default for ManualClock {
    fn default() -> Self {
        Self::new()
    }
}

/// Yields until every ready task, and every task that those wake, has run.
pub async fn run_ready_tasks() {
    for _ in 0..YIELDS {
        tokio::task::yield_now().await;
    }
}

#[async_trait]
impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        let state = self.0.lock();
        let elapsed = i64::try_from(state.now.as_millis()).unwrap_or(i64::MAX);
        Timestamp::from_millis(state.start.as_millis().saturating_add(elapsed))
    }

    fn monotonic(&self) -> Duration {
        self.0.lock().now
    }

    async fn sleep(&self, duration: Duration) {
        let key = {
            let mut state = self.0.lock();
            state.next_id += 1;
            (state.now.saturating_add(duration), state.next_id)
        };
        Sleep { clock: self, key }.await;
    }
}

struct Sleep<'a> {
    clock: &'a ManualClock,
    key: (Duration, u64),
}

impl Future for Sleep<'_> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.clock.0.lock();
        if state.now >= self.key.0 {
            return Poll::Ready(());
        }
        let owner = TIMER_OWNER.try_with(|owner| *owner).ok();
        state.timers.insert(self.key, Timer { waker: context.waker().clone(), owner });
        for watcher in state.watchers.drain(..) {
            watcher.wake();
        }
        Poll::Pending
    }
}

impl Drop for Sleep<'_> {
    fn drop(&mut self) {
        self.clock.0.lock().timers.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test]
    async fn timers_fire_by_deadline_then_by_creation_order() {
        let clock = ManualClock::starting_at(Timestamp::from_millis(0));
        let log = Arc::new(Mutex::new(Vec::new()));
        for (name, delays) in [("a", vec![5]), ("b", vec![1, 3]), ("c", vec![5]), ("d", vec![11])] {
            let clock = clock.clone();
            let log = Arc::clone(&log);
            tokio::spawn(async move {
                for delay in delays {
                    clock.sleep(SECOND * delay).await;
                    log.lock().push((name, clock.monotonic().as_secs()));
                }
            });
        }
        clock.wait_for_timers(4).await;
        clock.advance(SECOND * 10).await;
        assert_eq!(*log.lock(), [("b", 1), ("b", 4), ("a", 5), ("c", 5)]);
        assert_eq!(clock.now(), Timestamp::from_millis(10_000));
    }

    #[test]
    fn dropped_timer_is_removed() {
        let clock = ManualClock::new();
        let mut sleep = clock.sleep(SECOND);
        assert!(sleep.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert_eq!(clock.next_deadline(), Some(SECOND));
        drop(sleep);
        assert_eq!(clock.pending_timers(), 0);
    }
}
