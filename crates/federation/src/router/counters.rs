//! Router counters and the metrics that mirror them.

use metrics::{Label, Unit, counter, describe_counter};
use parking_lot::Mutex;

use super::reason::DropReason;

const RECEIVED: &str = "mesh.federation.router.received";
const FORWARDED: &str = "mesh.federation.router.forwarded";
const DROPPED: &str = "mesh.federation.router.dropped";
const LAGGED: &str = "mesh.federation.router.lagged";
const INTERRUPTED: &str = "mesh.federation.router.interrupted";

/// The counters of a router.
///
/// Every received message is delivered, forwarded down or up, dropped or still queued.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RouterCounters {
    /// Messages received from the inbox.
    pub received: u64,
    /// Messages published to the realm's own mailbox.
    pub delivered: u64,
    /// Messages published to a child.
    pub down: u64,
    /// Messages published to the parent.
    pub up: u64,
    /// Messages lost because the inbox buffer was full or they could not be received.
    pub lagged: u64,
    /// Interruptions of the inbox subscription, during which messages may have been missed.
    pub interrupted: u64,
    dropped: [u64; DropReason::ALL.len()],
}

impl RouterCounters {
    /// Returns the number of messages dropped for `reason`.
    #[must_use]
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.dropped[reason as usize]
    }

    /// Returns the total number of dropped messages.
    #[must_use]
    pub fn total_dropped(&self) -> u64 {
        self.dropped.iter().sum()
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Direction {
    Deliver,
    Down,
    Up,
}

/// Records router events. Label values never come from messages.
pub(super) struct Metrics {
    counters: Mutex<RouterCounters>,
    labels: [Label; 2],
}

impl Metrics {
    pub(super) fn new(system: &'static str, realm: &str) -> Self {
        for (name, description) in [
            (RECEIVED, "Messages received from a router's inbox."),
            (FORWARDED, "Messages forwarded, by `mx.direction`: deliver, down or up."),
            (DROPPED, "Messages dropped by a router, by `mx.reason`."),
            (LAGGED, "Messages lost because a router's inbox buffer was full."),
            (INTERRUPTED, "Interruptions of a router's inbox subscription."),
        ] {
            describe_counter!(name, Unit::Count, description);
        }
        let labels =
            [Label::new("messaging.system", system), Label::new("mx.realm", realm.to_owned())];
        Self { counters: Mutex::default(), labels }
    }

    pub(super) fn read(&self) -> RouterCounters {
        *self.counters.lock()
    }

    pub(super) fn received(&self) {
        self.counters.lock().received += 1;
        self.emit(RECEIVED, None, 1);
    }

    pub(super) fn forwarded(&self, direction: Direction) {
        let counters = &mut *self.counters.lock();
        let (counter, label) = match direction {
            Direction::Deliver => (&mut counters.delivered, "deliver"),
            Direction::Down => (&mut counters.down, "down"),
            Direction::Up => (&mut counters.up, "up"),
        };
        *counter += 1;
        self.emit(FORWARDED, Some(Label::new("mx.direction", label)), 1);
    }

    pub(super) fn dropped(&self, reason: DropReason) {
        self.counters.lock().dropped[reason as usize] += 1;
        self.emit(DROPPED, Some(Label::new("mx.reason", reason.as_str())), 1);
    }

    pub(super) fn lagged(&self, lost: u64) {
        self.counters.lock().lagged += lost;
        self.emit(LAGGED, None, lost);
    }

    pub(super) fn interrupted(&self) {
        self.counters.lock().interrupted += 1;
        self.emit(INTERRUPTED, None, 1);
    }

    fn emit(&self, name: &'static str, label: Option<Label>, value: u64) {
        let labels: Vec<_> = self.labels.iter().cloned().chain(label).collect();
        counter!(name, labels).increment(value);
    }
}
