//! One thread, one queue, and time that jumps to the next sleeper when nobody is ready.

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use mesh_core::port::Clock as _;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

use crate::SimulationError;
use crate::clock::ManualClock;

/// A runtime of this thread, without a timer and without I/O. What is ready runs in the order in which it
/// became so; when nothing is, the clock jumps.
pub(crate) struct Executor {
    runtime: Runtime,
    clock: ManualClock,
    idle: Arc<Mutex<Option<Waker>>>,
}

impl Executor {
    pub(crate) fn new(clock: ManualClock) -> Result<Self, SimulationError> {
        let idle = Arc::<Mutex<Option<Waker>>>::default();
        let (waiting, time) = (Arc::clone(&idle), clock.clone());
        // Called when nothing is ready, and what it wakes runs before the thread would sleep.
        let runtime = Builder::new_current_thread()
            .on_thread_park(move || {
                let waker = waiting.lock().take();
                match waker {
                    Some(waker) => waker.wake(),
                    None => _ = time.jump(),
                }
            })
            .build()?;
        Ok(Self { runtime, clock, idle })
    }

    /// Runs until `work` is done.
    pub(crate) fn run<F: Future>(&self, work: F) -> F::Output {
        self.runtime.block_on(work)
    }

    /// Runs until that time, and all that is ready then.
    pub(crate) fn run_until(&self, until: Duration) {
        self.run(async {
            self.clock.sleep(until.saturating_sub(self.clock.monotonic())).await;
            self.settled().await;
        });
    }

    /// Returns when nothing is ready.
    pub(crate) async fn settled(&self) {
        let mut waits = false;
        poll_fn(|context| {
            if std::mem::replace(&mut waits, true) && self.idle.lock().is_none() {
                return Poll::Ready(());
            }
            *self.idle.lock() = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

/// Lets whatever else is ready go first.
pub(crate) async fn give_way() {
    let mut gone = false;
    poll_fn(|context| {
        if std::mem::replace(&mut gone, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
