//! Holds virtual time back while a handler does real I/O.
//!
//! Once no task is ready, each running handler is in one of two states:
//!
//! - *Sleeping*: it has a timer on the mesh's clock. This includes a tool call or a publish, because
//!   each has a timeout. Virtual time may have to advance for the handler to continue.
//! - *Blocked*: it has no such timer, so it waits for a socket, a thread or the like. Advancing
//!   virtual time would make the handler's timeout race against that I/O.
//!
//! The clock therefore stands still while a handler is blocked. However, that handler may be waiting
//! for a lock that a sleeping one holds. If there are both, timers fire after their delay in real
//! time, as they would in production.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use mesh_core::identity::Instance;
use mesh_core::port::Clock as _;
use parking_lot::Mutex;

use super::fail;
use crate::clock::{ManualClock, with_timer_owner};

/// The event and tool handlers that have started but not returned.
#[derive(Debug, Default)]
pub(super) struct RunningHandlers {
    started: AtomicU64,
    runs: Mutex<BTreeMap<u64, Run>>,
}

#[derive(Debug)]
struct Run {
    instance: Instance,
    started_at: Instant,
}

/// Removes a run when its handler returns or is cancelled.
struct RunGuard {
    handlers: Arc<RunningHandlers>,
    id: u64,
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        self.handlers.runs.lock().remove(&self.id);
    }
}

impl RunningHandlers {
    pub(super) async fn track(self: Arc<Self>, instance: Instance, handler: BoxFuture<'_, ()>) {
        let id = self.started.fetch_add(1, Ordering::Relaxed);
        self.runs.lock().insert(id, Run { instance, started_at: Instant::now() });
        let _guard = RunGuard { handlers: self, id };
        with_timer_owner(id, handler).await;
    }

    /// Returns a value that changes whenever a handler starts or ends.
    pub(super) fn progress(&self) -> impl Eq + use<> {
        (self.started.load(Ordering::Relaxed), self.runs.lock().len())
    }

    /// Returns whether `clock` may advance to its next timer, having `waited` in real time.
    ///
    /// # Panics
    /// Panics if a blocked handler has been running for longer than `limit`.
    pub(super) fn may_advance(
        &self,
        clock: &ManualClock,
        waited: Duration,
        limit: Duration,
    ) -> bool {
        let runs = self.runs.lock();
        let Some((_, blocked)) = runs.iter().find(|(id, _)| !clock.has_timer_of(**id)) else {
            return true;
        };
        if blocked.started_at.elapsed() > limit {
            fail(&format!(
                "a handler of {} has not returned after {limit:?} of real time; if it is slow, raise \
                 `TestMesh::with_io_timeout`, and if it hangs on purpose, set that to zero",
                blocked.instance
            ));
        }
        let is_any_sleeping = runs.keys().any(|id| clock.has_timer_of(*id));
        let is_timer_due =
            clock.next_deadline().is_some_and(|due| due <= clock.monotonic() + waited);
        is_any_sleeping && is_timer_due
    }
}
