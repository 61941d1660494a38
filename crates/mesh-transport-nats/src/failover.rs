//! Recovery from cluster failures that do not close the client's connection.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use async_nats::Subject;
use mesh_core::port::Operation;
use tokio::time::Instant;

/// How long JetStream may be unavailable through one member. An election takes up to 9 s.
const OUTAGE_LIMIT: Duration = Duration::from_secs(10);
/// The limit after two moves that did not help, for example because a consumer was deleted.
const REPEATED_OUTAGE_LIMIT: Duration = Duration::from_secs(60);
/// The time without a new acknowledgement after which a consumer may be stalled.
const IDLE: Duration = Duration::from_millis(500);

/// Detects a member that has lost its routes but keeps its clients. Operations are timed
/// separately, because an isolated leader still responds to some of them.
#[derive(Debug, Default)]
pub(crate) struct Outages {
    /// The session and start of each operation's outage, and the number of members that it has left.
    current: HashMap<Operation, (u64, Instant, u8)>,
}

impl Outages {
    /// Records the outcome of a JetStream request. Returns `true` if `session` should end.
    pub(crate) fn record(&mut self, session: u64, operation: Operation, failed: bool) -> bool {
        if !failed {
            self.current.remove(&operation);
            return false;
        }
        let now = Instant::now();
        let (id, since, moves) = self.current.entry(operation).or_insert((session, now, 0));
        if *id != session {
            (*id, *since, *moves) = (session, now, moves.saturating_add(1));
        }
        now - *since >= if *moves < 2 { OUTAGE_LIMIT } else { REPEATED_OUTAGE_LIMIT }
    }
}

/// A consumer's latest acknowledgements. Those sent during a leader change are lost, and would
/// occupy the consumer's window until their ack wait ends. Repeating one is harmless.
#[derive(Default)]
pub(crate) struct RecentAcks {
    sent: VecDeque<(Subject, Instant)>,
    possibly_lost: VecDeque<(Subject, Instant)>,
}

impl RecentAcks {
    /// Remembers an acknowledgement. At most `window` of them can be outstanding.
    pub(crate) fn record(&mut self, subject: Subject, window: usize) {
        self.sent.push_back((subject, Instant::now()));
        self.sent.drain(..self.sent.len().saturating_sub(window));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sent.is_empty() && self.possibly_lost.is_empty()
    }

    pub(crate) fn assume_lost(&mut self, window: usize) {
        self.possibly_lost.append(&mut self.sent);
        self.possibly_lost.drain(..self.possibly_lost.len().saturating_sub(window));
    }

    /// Returns the acknowledgements to repeat. A graceful leader change causes no error, so a pause
    /// in the deliveries also counts as a loss.
    pub(crate) fn take_lost(&mut self, ack_wait: Duration) -> Vec<Subject> {
        if self.sent.back().is_some_and(|(_, time)| time.elapsed() >= IDLE) {
            self.possibly_lost.append(&mut self.sent);
        }
        let lost = self.possibly_lost.drain(..).filter(|(_, time)| time.elapsed() < ack_wait);
        lost.map(|(subject, _)| subject).collect()
    }
}
