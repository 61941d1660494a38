//! Fetching events one at a time once they have used half of the delivery limit.
//!
//! A crash counts as a delivery of every unacknowledged message. With a full prefetch, an event that
//! keeps crashing the process would therefore take healthy events to the delivery limit with it.
//!
//! A new unordered subscriber therefore starts in *isolation*: it fetches one message with `basic.get`.
//! While the fetched messages have used more than half of the limit, it fetches the next only when the
//! previous one is settled, waits for a retry, or has been held for 5 s. The first message with fewer
//! deliveries ends isolation, and the subscriber then consumes with its full prefetch.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use lapin::message::Delivery;
use mesh_core::event::EVENT_ID;
use tokio::time::Instant;

use super::decode::{header, text};

/// How long a delivery that the application holds can delay the next one.
const MAX_HOLD: Duration = Duration::from_secs(5);

/// Decides when a channel may fetch its next message with `basic.get`.
pub(super) struct Isolation {
    pub(super) queue: String,
    /// The tag of the delivery that the next fetch waits for.
    awaited: Option<u64>,
    /// When to stop waiting. Set once the application has received that delivery.
    pub(super) deadline: Option<Instant>,
    /// Hashes of the messages that this channel has fetched.
    seen: HashSet<u64>,
    hasher: RandomState,
}

impl Isolation {
    pub(super) fn new(queue: String) -> Self {
        let (seen, hasher) = Default::default();
        Self { queue, awaited: None, deadline: None, seen, hasher }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.awaited.is_some()
    }

    /// Waits for `delivery`, unless this channel requeued it. Retries are delivered before new
    /// messages, so waiting for them could prolong isolation indefinitely.
    pub(super) fn fetched(&mut self, delivery: &Delivery) {
        let id = header(&delivery.properties, EVENT_ID).and_then(text);
        let hash = self.hasher.hash_one((delivery.routing_key.as_str(), id, &delivery.data));
        if self.seen.insert(hash) {
            self.awaited = Some(delivery.delivery_tag);
        }
    }

    pub(super) fn received(&mut self, tag: u64) {
        if self.awaited == Some(tag) {
            self.deadline = Some(Instant::now() + MAX_HOLD);
        }
    }

    pub(super) fn settled(&mut self, tag: u64) {
        if self.awaited == Some(tag) {
            (self.awaited, self.deadline) = (None, None);
        }
    }

    pub(super) fn expire(&mut self, now: Instant) {
        if self.deadline.take_if(|deadline| *deadline <= now).is_some() {
            self.awaited = None;
        }
    }
}
