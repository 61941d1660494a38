//! Event ordering.
//!
//! The gateway processes messages concurrently, and neither asynchronous guards nor transports
//! preserve the order of concurrent calls. Events from one realm to one component, including lease
//! notices, therefore take a ticket on arrival and are published in ticket order. An event
//! returns its ticket once it has its place on the local bus, before the bus has confirmed it.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::task::{Poll, Waker};

use mesh_core::mx::Envelope;
use parking_lot::Mutex;

/// The outstanding tickets, at most one per message in progress.
#[derive(Debug, Default)]
pub(super) struct EventOrder {
    /// Hashes a realm and component to a queue ID. The hasher is randomly seeded, so senders cannot
    /// cause collisions.
    hasher: RandomState,
    /// Keyed by queue and sequence number.
    tickets: Mutex<BTreeMap<(u64, u64), Option<Waker>>>,
}

/// An event's position in its queue. Dropping it lets the next event proceed.
#[derive(Debug)]
pub(super) struct Ticket<'a> {
    order: &'a EventOrder,
    queue: u64,
    sequence: u64,
}

impl EventOrder {
    pub(super) fn enqueue(&self, event: &Envelope<'_>) -> Ticket<'_> {
        let queue =
            self.hasher.hash_one((event.from.realm.as_str(), event.to.path.component_path()));
        let mut tickets = self.tickets.lock();
        let last = tickets.range((queue, 0)..=(queue, u64::MAX)).next_back();
        let sequence = last.map_or(0, |((_, last), _)| last + 1);
        tickets.insert((queue, sequence), None);
        Ticket { order: self, queue, sequence }
    }
}

impl Ticket<'_> {
    /// Waits until all earlier tickets of the queue are dropped.
    pub(super) async fn ready(&self) {
        let Self { order, queue, sequence } = *self;
        poll_fn(|context| {
            let mut tickets = order.tickets.lock();
            if tickets.range((queue, 0)..(queue, sequence)).next().is_none() {
                return Poll::Ready(());
            }
            tickets.insert((queue, sequence), Some(context.waker().clone()));
            Poll::Pending
        })
        .await;
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut tickets = self.order.tickets.lock();
        tickets.remove(&(self.queue, self.sequence));
        let first = tickets.range_mut((self.queue, 0)..=(self.queue, u64::MAX)).next();
        let waker = first.and_then(|(_, waker)| waker.take());
        drop(tickets);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
