//! Limits the number of event handlers that run at once, and decides when to take another event.
//!
//! A handler needs one of the pool's *permits* to run. A process should take an event from the broker
//! only when it can run it, so that a busy process leaves the backlog to its replicas. However, events
//! that wait for their key or for a retry must not keep other events out.
//!
//! The pool therefore counts the *runnable* events: those that hold a permit or are queued for one. An
//! event is runnable from its arrival, except while it waits for something else. The worker takes
//! another event only while there are fewer runnable events than permits.
//!
//! An event on its way to a batch counts as its share of one handler, and a full or running batch as one.
//! A batch that is filling counts as nothing, or those of two handlers could keep each other from filling.
//! With a rate, the worker also takes an event only when no other is about to start, so the backlog waits
//! in the broker.
//!
//! The broker delivers retries before new events, so many failing events could occupy every handler.
//! Two rules prevent that. A retry never counts as runnable, so the worker reads past it to the new
//! events. A retry also needs a *retry place* as well as a permit. There are places for three quarters
//! of the handlers, which leaves the others to new events.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::event::Rate;
use mesh_core::port::Clock;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::pacer::Pacer;
use crate::worker::Capacity;

/// How long all handlers can be busy, with none finishing, before the pool counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(30);
/// The total size of the unsettled events at which the process takes no more.
const MAX_HELD_BYTES: usize = 64 << 20;
/// How long a place stays taken after another service has refused its retry.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);
/// The load of one handler. It is large enough to be divided by the size of any batch.
const WHOLE: u64 = 1 << 32;

/// The permits for running event handlers. Permits are granted in request order.
pub(super) struct HandlerPool {
    permits: Arc<Semaphore>,
    retry_places: Arc<Semaphore>,
    size: u32,
    pub(super) pacer: Option<Pacer>,
    clock: Arc<dyn Clock>,
    load: Mutex<Load>,
    /// Wakes the task that reads the consumer.
    relieved: Notify,
}

#[derive(Default)]
struct Load {
    /// Whether a handler has been registered.
    is_open: bool,
    /// The events that hold a permit, or need nothing else to run. Each counts as [`WHOLE`] or less.
    runnable: u64,
    /// The same for the events that are about to start. It matters only with a rate.
    starting: u64,
    /// The number of due retries that wait for a place.
    queued_retries: usize,
    held_bytes: usize,
    /// When a permit was last acquired or released.
    last_progress: Duration,
}

/// How a handler shares the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sharing {
    Concurrent,
    Retry,
    Alone,
    /// As one of a batch of this size, which needs no permit until it is complete.
    Batch(usize),
}

impl HandlerPool {
    pub(super) fn new(size: usize, rate: Option<Rate>, clock: Arc<dyn Clock>) -> Self {
        let size = u16::try_from(size).unwrap_or(u16::MAX);
        Self {
            permits: Arc::new(Semaphore::new(size.into())),
            retry_places: Arc::new(Semaphore::new((usize::from(size) * 3 / 4).max(1))),
            size: size.into(),
            pacer: rate.map(|rate| Pacer::new(rate, Arc::clone(&clock))),
            clock,
            load: Mutex::default(),
            relieved: Notify::new(),
        }
    }

    /// Starts taking events.
    pub(super) fn open(&self) {
        self.load.lock().is_open = true;
        self.relieved.notify_one();
    }

    pub(super) fn has_free_handler(&self) -> bool {
        let load = self.load.lock();
        load.is_open && load.runnable < u64::from(self.size) * WHOLE && !self.is_paced(&load)
    }

    /// Returns whether an event or a full batch waits for the rate.
    fn is_paced(&self, load: &Load) -> bool {
        self.pacer.is_some() && load.starting >= WHOLE
    }

    pub(super) fn queued_retries(&self) -> usize {
        self.load.lock().queued_retries
    }

    pub(super) fn is_out_of_memory(&self) -> bool {
        self.load.lock().held_bytes >= MAX_HELD_BYTES
    }

    /// Returns whether every handler is busy and none has finished for [`STALLED_AFTER`].
    pub(super) fn is_stalled(&self) -> bool {
        let idle = self.clock.monotonic().saturating_sub(self.load.lock().last_progress);
        let awaits_turn = self.pacer.as_ref().is_some_and(Pacer::has_turn);
        self.permits.available_permits() == 0 && idle >= STALLED_AFTER && !awaits_turn
    }

    /// Counts a new event of this size as runnable. The returned handle holds no permit yet.
    pub(super) fn admit(self: &Arc<Self>, bytes: usize) -> Permit {
        let mut load = self.load.lock();
        load.runnable += WHOLE;
        load.starting += WHOLE;
        load.held_bytes += bytes;
        Permit {
            pool: Arc::clone(self),
            bytes,
            share: Share { pool: Arc::clone(self), runnable: WHOLE, starting: WHOLE },
            is_queued: false,
            held: None,
            place: None,
        }
    }

    fn record_progress(&self) {
        self.load.lock().last_progress = self.clock.monotonic();
    }
}

impl Capacity for Arc<HandlerPool> {
    /// Waits until a handler is free for another event, and there is memory to hold it.
    async fn wait_for_room(&self) {
        while !self.has_free_handler() || self.is_out_of_memory() {
            self.relieved.notified().await;
        }
    }
}

/// One event's part of the [`Load`].
pub(super) struct Share {
    pool: Arc<HandlerPool>,
    runnable: u64,
    starting: u64,
}

impl Share {
    fn set(&mut self, runnable: u64, starting: u64) {
        if (runnable, starting) == (self.runnable, self.starting) {
            return;
        }
        let mut load = self.pool.load.lock();
        load.runnable = load.runnable + runnable - self.runnable;
        load.starting = load.starting + starting - self.starting;
        drop(load);
        (self.runnable, self.starting) = (runnable, starting);
        self.pool.relieved.notify_one();
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0, 0);
    }
}

/// One event's hold on a [`HandlerPool`]: no permit, one permit or all of them.
pub(super) struct Permit {
    pool: Arc<HandlerPool>,
    bytes: usize,
    share: Share,
    /// Whether the event waits for a retry place.
    is_queued: bool,
    held: Option<OwnedSemaphorePermit>,
    place: Option<OwnedSemaphorePermit>,
}

impl Permit {
    /// Acquires one permit, or all of them to run alone.
    pub(super) async fn acquire(&mut self, sharing: Sharing) {
        if let Sharing::Batch(size) = sharing {
            (self.held, self.place) = (None, None);
            let share = WHOLE.div_ceil(size as u64);
            return self.share.set(share, share);
        }
        if sharing == Sharing::Retry && self.place.is_none() {
            self.release();
            self.set_queued(true);
            self.place = Arc::clone(&self.pool.retry_places).acquire_owned().await.ok();
            self.set_queued(false);
        }
        let count = if sharing == Sharing::Alone { self.pool.size } else { 1 };
        let runnable = if sharing == Sharing::Retry { self.share.runnable } else { WHOLE };
        self.share.set(runnable, WHOLE);
        if self.held.as_ref().is_some_and(|held| held.num_permits() == count as usize) {
            return;
        }
        // An event that kept its permit while it waited for all of them would wait for itself.
        self.held = None;
        self.acquire_permits(count).await;
    }

    /// Acquires `count` permits, without changing the event's share.
    pub(super) async fn acquire_permits(&mut self, count: u32) {
        // The semaphores are never closed.
        self.held = Arc::clone(&self.pool.permits).acquire_many_owned(count).await.ok();
        self.pool.record_progress();
    }

    /// Records that the event's handler, or the batch that it leads, is starting.
    pub(super) fn start(&mut self, is_batch: bool) {
        self.share.set(if is_batch { WHOLE } else { self.share.runnable }, 0);
    }

    /// Records that the event has joined a batch. The one that fills it counts for all of them.
    pub(super) fn join_batch(&mut self, fills_it: bool) {
        let load = if fills_it { WHOLE } else { 0 };
        self.share.set(load, load);
    }

    /// Hands the event's share over to its batch.
    pub(super) fn take_share(&mut self) -> Share {
        let none = Share { pool: Arc::clone(&self.pool), runnable: 0, starting: 0 };
        std::mem::replace(&mut self.share, none)
    }

    /// Keeps the retry place, if there is one, for [`REFUSAL_PAUSE`]. Refusals are quick, so retries
    /// would otherwise use up their attempts against a rate limit.
    pub(super) fn pause_retry_place(&mut self) {
        let Some(place) = self.place.take() else { return };
        let clock = Arc::clone(&self.pool.clock);
        tokio::spawn(async move {
            clock.sleep(REFUSAL_PAUSE).await;
            drop(place);
        });
    }

    fn set_queued(&mut self, is_queued: bool) {
        match (std::mem::replace(&mut self.is_queued, is_queued), is_queued) {
            (false, true) => self.pool.load.lock().queued_retries += 1,
            (true, false) => self.pool.load.lock().queued_retries -= 1,
            _ => {}
        }
    }

    /// Lets other events run while this one waits for something else.
    pub(super) fn release(&mut self) {
        self.set_queued(false);
        self.place = None;
        if self.held.take().is_some() {
            self.pool.record_progress();
        }
        self.share.set(0, 0);
        self.pool.relieved.notify_one();
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.pool.load.lock().held_bytes -= self.bytes;
        self.release();
    }
}
