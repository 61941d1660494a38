//! Limits the number of event handlers that run at once, and tells a busy process to stop receiving.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::port::Clock;
use mesh_core::topology::{ConsumerConfig, StreamName};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::worker::Release;

/// How long an event waits for a free handler before the process stops receiving.
const BUSY_AFTER: Duration = Duration::from_secs(2);
/// How long all handlers can be busy, with none finishing, before the pool counts as stalled.
const STALLED_AFTER: Duration = ConsumerConfig::for_stream(StreamName::Events).ack_wait;

/// The permits for running event handlers. Permits are granted in request order.
pub(crate) struct HandlerPool {
    permits: Arc<Semaphore>,
    size: u32,
    clock: Arc<dyn Clock>,
    /// When a permit was last acquired or released.
    last_progress: Mutex<Duration>,
    /// Whether the worker should be unsubscribed.
    pub(crate) paused: watch::Sender<bool>,
}

/// What an event does while it waits for a permit.
///
/// On NATS, the replicas of a module share one limit on unsettled events, and the server distributes
/// events regardless of load. A slow replica would otherwise come to hold all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WhenBusy {
    /// Only waits.
    Wait,
    /// Pauses the subscription, so that new events go to other replicas.
    Pause,
    /// Pauses the subscription, and returns to the broker if the pool stalls.
    PauseAndRelease,
}

impl HandlerPool {
    pub(crate) fn new(size: usize, clock: Arc<dyn Clock>) -> Self {
        let size = u16::try_from(size).unwrap_or(u16::MAX);
        Self {
            permits: Arc::new(Semaphore::new(size.into())),
            size: size.into(),
            last_progress: Mutex::new(clock.monotonic()),
            clock,
            paused: watch::Sender::new(false),
        }
    }

    /// Returns a handle that holds no permit yet.
    pub(crate) fn permit(self: &Arc<Self>) -> Permit {
        Permit { pool: Arc::clone(self), when_busy: WhenBusy::Wait, held: None }
    }

    /// Returns whether every handler is busy and none has finished for the ack wait.
    pub(crate) fn is_stalled(&self) -> bool {
        let idle = self.clock.monotonic().saturating_sub(*self.last_progress.lock());
        self.permits.available_permits() == 0 && idle >= STALLED_AFTER
    }

    fn record_progress(&self) {
        *self.last_progress.lock() = self.clock.monotonic();
    }

    fn set_paused(&self, paused: bool) {
        self.paused.send_if_modified(|current| std::mem::replace(current, paused) != paused);
    }

    fn resume_if_free(&self) {
        if self.permits.available_permits() > 0 {
            self.set_paused(false);
        }
    }
}

/// One event's hold on a [`HandlerPool`]: no permit, one permit or all of them.
pub(crate) struct Permit {
    pool: Arc<HandlerPool>,
    pub(crate) when_busy: WhenBusy,
    held: Option<OwnedSemaphorePermit>,
}

impl Permit {
    /// Acquires one permit, or all of them if the handler must run `alone`.
    pub(crate) async fn acquire(&mut self, alone: bool) -> Result<(), Release> {
        let count = if alone { self.pool.size } else { 1 };
        if self.held.as_ref().is_some_and(|held| held.num_permits() == count as usize) {
            return Ok(());
        }
        self.release();
        let pool = &self.pool;
        let mut acquire = pin!(Arc::clone(&pool.permits).acquire_many_owned(count));
        let mut has_paused = false;
        // The semaphore is never closed.
        self.held = loop {
            tokio::select! {
                biased;
                permit = &mut acquire => break permit.ok(),
                () = async { pool.clock.sleep(BUSY_AFTER).await }, if self.when_busy != WhenBusy::Wait => {}
            }
            // An event that is released before the pause takes effect would come straight back.
            if has_paused && self.when_busy == WhenBusy::PauseAndRelease && pool.is_stalled() {
                return Err(Release);
            }
            pool.set_paused(true);
            has_paused = true;
        };
        pool.record_progress();
        pool.resume_if_free();
        Ok(())
    }

    /// Lets other handlers run while this event waits for something else.
    pub(crate) fn release(&mut self) {
        if self.held.take().is_some() {
            self.pool.record_progress();
            self.pool.resume_if_free();
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.release();
        // An abandoned `acquire` may have returned permits too.
        self.pool.resume_if_free();
    }
}
