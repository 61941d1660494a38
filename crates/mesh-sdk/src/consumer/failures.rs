//! What the consumer remembers about its failing events.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashSet};
use std::time::Duration;

use mesh_core::event::EventId;
use mesh_core::name::{EventName, ModuleName};
use mesh_core::store::DedupKey;

use super::retry::RecentRuns;

/// The retries of events that are not due yet, whether they wait in the broker or in this process.
#[derive(Default)]
pub(super) struct WaitingRetries {
    /// Monotonic times.
    due: BinaryHeap<Reverse<Duration>>,
}

impl WaitingRetries {
    pub(super) fn count(&mut self, now: Duration) -> usize {
        self.forget_due(now);
        self.due.len()
    }

    pub(super) fn add(&mut self, now: Duration, delay: Duration) {
        self.forget_due(now);
        self.due.push(Reverse(now.saturating_add(delay)));
    }

    fn forget_due(&mut self, now: Duration) {
        while self.due.peek().is_some_and(|Reverse(due)| *due <= now) {
            self.due.pop();
        }
    }
}

/// Collects the [`RecentRuns`] of all handlers.
#[derive(Default)]
pub(super) struct OutageDetector {
    /// In monotonic time.
    last_success: Option<Duration>,
    /// The first events that have failed since then.
    failed: HashSet<(ModuleName, EventName, EventId)>,
}

impl OutageDetector {
    pub(super) fn record_success(&mut self, now: Duration) {
        self.last_success = Some(now);
        self.failed.clear();
    }

    pub(super) fn record_failure(&mut self, key: &DedupKey) {
        if self.failed.len() < RecentRuns::OUTAGE_EVENTS {
            self.failed.insert(identity(key));
        }
    }

    pub(super) fn recent_runs(&self) -> RecentRuns {
        RecentRuns { last_success: self.last_success, failed_events: self.failed.len() }
    }

    /// Like [`recent_runs`](Self::recent_runs), as if the failure of `key` had been recorded.
    pub(super) fn with_failure(&self, key: &DedupKey) -> RecentRuns {
        let is_new = !self.failed.contains(&identity(key));
        RecentRuns { failed_events: self.failed.len() + usize::from(is_new), ..self.recent_runs() }
    }
}

fn identity(key: &DedupKey) -> (ModuleName, EventName, EventId) {
    (key.module.clone(), key.name.clone(), key.event.clone())
}
