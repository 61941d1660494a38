//! A single-threaded executor that advances virtual time whenever all tasks are idle.

use std::future::{Future, poll_fn};
use std::io;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use mesh_core::port::Clock as _;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

use crate::clock::ManualClock;

/// A current-thread runtime without timers or I/O. Tasks run in the order in which they were woken.
/// When no task is ready, the clock jumps to the next deadline.
///
/// ```
/// use std::time::Duration;
///
/// use mesh_core::port::Clock as _;
/// use mesh_simulation::Executor;
/// use mesh_simulation::clock::ManualClock;
///
/// let clock = ManualClock::new();
/// Executor::new(clock.clone())?.run(clock.sleep(Duration::from_hours(1)));
/// assert_eq!(clock.monotonic(), Duration::from_hours(1));
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Debug)]
pub struct Executor {
    runtime: Runtime,
    clock: ManualClock,
    idle_waker: Arc<Mutex<Option<Waker>>>,
}

impl Executor {
    /// Creates an executor that advances `clock`.
    ///
    /// # Errors
    /// Fails if the tokio runtime cannot be created.
    pub fn new(clock: ManualClock) -> io::Result<Self> {
        let idle_waker = Arc::<Mutex<Option<Waker>>>::default();
        let park_waker = Arc::clone(&idle_waker);
        let park_clock = clock.clone();
        // The hook runs when no task is ready. A task that it wakes runs before the thread parks.
        let runtime = Builder::new_current_thread()
            .on_thread_park(move || {
                let waker = park_waker.lock().take();
                match waker {
                    Some(waker) => waker.wake(),
                    None => _ = park_clock.jump(),
                }
            })
            .build()?;
        Ok(Self { runtime, clock, idle_waker })
    }

    /// Runs `future` to completion.
    ///
    /// # Panics
    /// Panics if it is called inside another tokio runtime.
    pub fn run<F: Future>(&self, future: F) -> F::Output {
        self.runtime.block_on(future)
    }

    /// Runs until the virtual time is `until` and all tasks that are ready at that time have run.
    pub(crate) fn run_until(&self, until: Duration) {
        self.run(async {
            self.clock.sleep(until.saturating_sub(self.clock.monotonic())).await;
            self.wait_until_idle().await;
        });
    }

    /// Waits until no other task is ready.
    pub(crate) async fn wait_until_idle(&self) {
        let mut polled = false;
        poll_fn(|context| {
            if std::mem::replace(&mut polled, true) && self.idle_waker.lock().is_none() {
                return Poll::Ready(());
            }
            *self.idle_waker.lock() = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

/// Moves the current task to the back of the run queue.
pub(crate) async fn yield_now() {
    let mut yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
