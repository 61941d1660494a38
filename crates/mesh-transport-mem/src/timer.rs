//! One task per broker that waits for the earliest consumer deadline.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::select;
use mesh_core::port::Clock;
use mesh_core::topology::ConsumerRef;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// The consumer deadlines of a broker. Dropping the timer stops its task.
#[derive(Debug, Default)]
pub(crate) struct Timer {
    deadlines: Arc<Mutex<BTreeSet<(Duration, ConsumerRef)>>>,
    changed: Arc<Notify>,
    task: Mutex<Option<JoinHandle<()>>>,
}

impl Timer {
    /// Starts the task on `runtime`, unless it is still running.
    pub(crate) fn start(
        &self,
        runtime: &Handle,
        clock: Arc<dyn Clock>,
        on_deadline: impl Fn(&ConsumerRef) + Send + 'static,
    ) {
        let mut task = self.task.lock();
        if task.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let deadlines = Arc::clone(&self.deadlines);
        let changed = Arc::clone(&self.changed);
        *task = Some(runtime.spawn(async move {
            loop {
                let next = deadlines.lock().first().cloned();
                match next {
                    None => changed.notified().await,
                    Some(next) if next.0 <= clock.monotonic() => {
                        deadlines.lock().remove(&next);
                        on_deadline(&next.1);
                    }
                    Some((deadline, _)) => {
                        select(pin!(changed.notified()), pin!(sleep_until(&*clock, deadline)))
                            .await;
                    }
                }
            }
        }));
    }

    pub(crate) fn add(&self, deadline: Duration, consumer: ConsumerRef) {
        self.deadlines.lock().insert((deadline, consumer));
        self.changed.notify_one();
    }

    pub(crate) fn len(&self) -> usize {
        self.deadlines.lock().len()
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        if let Some(task) = self.task.get_mut() {
            task.abort();
        }
    }
}

/// Sleeps until `deadline`, even if a manual clock advances while the sleep is being set up.
pub(crate) async fn sleep_until(clock: &dyn Clock, deadline: Duration) {
    let mut sleep = clock.sleep(deadline.saturating_sub(clock.monotonic()));
    poll_fn(|context| match sleep.as_mut().poll(context) {
        Poll::Pending if clock.monotonic() < deadline => Poll::Pending,
        _ => Poll::Ready(()),
    })
    .await;
}
