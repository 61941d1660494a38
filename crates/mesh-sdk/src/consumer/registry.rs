//! The event handlers of a broker, and the events that have not been assigned to handlers yet.
//!
//! A new handler is also matched against those events, in arrival order, so it neither misses nor
//! reorders an event that arrived shortly before `subscribe` was called.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use mesh_core::event::EventPattern;
use mesh_core::port::{ErrorKind, Operation, Reason, TransportError};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::delivery::DecodedEvent;
use super::handler::{Handler, matches};
use crate::error::SubscribeError;
use crate::keyed::{KeyedQueue, Ticket};

/// The ordering key of an event. All handlers share the keys.
pub(super) type OrderKey = String;

/// A handler that matches an event.
pub(super) struct Match {
    pub(super) handler: Arc<Handler>,
    /// The event's position among those with its key, if the subscription is ordered.
    pub(super) ticket: Option<Result<Ticket<OrderKey>, Reason>>,
}

pub(super) struct Registry {
    consumes: Vec<EventPattern>,
    /// `None` after `close`. Never locked while user code runs, because that code may call
    /// `Broker::health`, which takes this lock.
    handlers: Mutex<Option<Vec<Arc<Handler>>>>,
    /// Always locked before `handlers`. The lock is held while ordering keys are computed, so that
    /// events join their key's queue in arrival order.
    pending: Mutex<Pending>,
    registered: Notify,
    order: KeyedQueue<OrderKey>,
}

struct Pending {
    /// The keys are in arrival order.
    events: BTreeMap<u64, Entry>,
    next_sequence: u64,
    /// The entries of `consumes` that have no handler.
    unserved: Vec<EventPattern>,
}

/// A pending event, and the handlers that match it so far.
struct Entry {
    decoded: Arc<DecodedEvent>,
    matches: Vec<Match>,
}

impl Registry {
    pub(super) fn new(consumes: &[EventPattern]) -> Self {
        let pending =
            Pending { events: BTreeMap::new(), next_sequence: 0, unserved: consumes.to_vec() };
        Self {
            consumes: consumes.to_vec(),
            handlers: Mutex::new(Some(Vec::new())),
            pending: Mutex::new(pending),
            registered: Notify::new(),
            order: KeyedQueue::new(),
        }
    }

    /// Adds all of the handlers, or none. While the module `is_starting`, events wait until each entry
    /// of `consumes` that matches them has a handler.
    pub(super) fn register(
        &self,
        new: &[Arc<Handler>],
        is_starting: bool,
    ) -> Result<(), SubscribeError> {
        let mut pending = self.pending.lock();
        let earlier = self.add(new)?;
        let awaited = if is_starting { pending.unserved.clone() } else { Vec::new() };
        for handler in new {
            let was_awaited = awaited.iter().any(|entry| entry.contains(&handler.pattern));
            let overlapping = earlier.iter().find(|it| overlap(&it.pattern, &handler.pattern));
            if let Some(other) = overlapping.filter(|_| !was_awaited) {
                tracing::warn!(
                    "the handler for {} misses any events that the handler for {} has already \
                    processed; register both with `subscribe_all`",
                    handler.name,
                    other.name
                );
            }
            pending.unserved.retain(|entry| !self.serves(&handler.pattern, entry));
            for (sequence, Entry { decoded, matches }) in &mut pending.events {
                matches.extend(self.try_match(handler, decoded, *sequence));
            }
        }
        self.registered.notify_waiters();
        Ok(())
    }

    /// Extends the list of handlers, and returns the previous list.
    fn add(&self, new: &[Arc<Handler>]) -> Result<Vec<Arc<Handler>>, SubscribeError> {
        let Some(handlers) = &mut *self.handlers.lock() else {
            return Err(TransportError::new(ErrorKind::Closed, Operation::Subscribe).into());
        };
        let mut all = handlers.clone();
        for handler in new {
            if all.iter().any(|other| other.name == handler.name) {
                return Err(SubscribeError::AlreadySubscribed { pattern: handler.name.clone() });
            }
            all.push(Arc::clone(handler));
        }
        Ok(std::mem::replace(handlers, all))
    }

    /// Returns whether `entry` is the narrowest entry of `consumes` that covers a handler's pattern.
    fn serves(&self, pattern: &EventPattern, entry: &EventPattern) -> bool {
        let is_narrower = |other: &&EventPattern| entry.contains(other) && !other.contains(entry);
        entry.contains(pattern)
            && !self.consumes.iter().filter(is_narrower).any(|other| other.contains(pattern))
    }

    pub(super) fn handlers(&self) -> Vec<Arc<Handler>> {
        self.handlers.lock().clone().unwrap_or_default()
    }

    /// Drops the handlers, which may hold clones of the broker.
    pub(super) fn close(&self) {
        // Dropping a handler runs user code, so the lock is released first.
        let handlers = self.handlers.lock().take();
        drop(handlers);
    }

    /// Matches an event against the handlers, which reserves its position for each ordering key.
    pub(super) fn enqueue(self: &Arc<Self>, decoded: DecodedEvent) -> PendingEvent {
        let decoded = Arc::new(decoded);
        let mut pending = self.pending.lock();
        let handlers = self.handlers();
        let sequence = pending.next_sequence;
        let matches =
            handlers.iter().filter_map(|handler| self.try_match(handler, &decoded, sequence));
        pending.next_sequence += 1;
        let entry = Entry { decoded: Arc::clone(&decoded), matches: matches.collect() };
        pending.events.insert(sequence, entry);
        PendingEvent { registry: Arc::clone(self), sequence, decoded }
    }

    /// An event has the same position under each of its keys, so two events never wait for each other.
    fn try_match(
        &self,
        handler: &Arc<Handler>,
        decoded: &DecodedEvent,
        sequence: u64,
    ) -> Option<Match> {
        if !matches(&handler.pattern, &decoded.name) {
            return None;
        }
        let ticket = handler.key_fn.as_ref().map(|key_fn| {
            catch_unwind(AssertUnwindSafe(|| key_fn(&decoded.event)))
                .unwrap_or_else(|_| Err(Reason::new("the ordering key function panicked")))
                .map(|key| self.order.join(key, Some(sequence)))
        });
        Some(Match { handler: Arc::clone(handler), ticket })
    }

    /// Waits until `condition` holds, checking it after each registration.
    pub(super) async fn wait_until(&self, condition: impl Fn() -> bool + Send) {
        loop {
            // This precedes the check, so that a registration in between is not missed.
            let registered = self.registered.notified();
            if condition() {
                return;
            }
            registered.await;
        }
    }
}

fn overlap(first: &EventPattern, second: &EventPattern) -> bool {
    first.filters().iter().any(|filter| second.filters().iter().any(|other| filter.overlaps(other)))
}

/// An event that new handlers still receive. Dropping it removes it from the registry.
pub(super) struct PendingEvent {
    registry: Arc<Registry>,
    sequence: u64,
    pub(super) decoded: Arc<DecodedEvent>,
}

impl PendingEvent {
    pub(super) fn has_handler(&self) -> bool {
        let pending = self.registry.pending.lock();
        pending.events.get(&self.sequence).is_some_and(|entry| !entry.matches.is_empty())
    }

    /// Returns whether the event has a handler, as has each entry of `consumes` that matches it.
    pub(super) fn has_all_handlers(&self) -> bool {
        let is_expected = |entry: &EventPattern| matches(entry, &self.decoded.name);
        self.has_handler() && !self.registry.pending.lock().unserved.iter().any(is_expected)
    }

    /// Removes the event from the registry and returns its matches, unordered handlers first.
    pub(super) fn take_matches(&self) -> Vec<Match> {
        let entry = self.registry.pending.lock().events.remove(&self.sequence);
        let mut matches = entry.map(|entry| entry.matches).unwrap_or_default();
        matches.sort_by_key(|matched| matched.ticket.is_some());
        matches
    }
}

impl Drop for PendingEvent {
    fn drop(&mut self) {
        self.take_matches();
    }
}
