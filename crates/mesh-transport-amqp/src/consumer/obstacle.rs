//! Why no subscriber of an ordered consumer is active, as a standby sees it.

use std::time::Duration;

use mesh_core::port::{ErrorKind, TransportError};
use tokio::time::Instant;

use super::CONSUME;

/// How long an obstacle must last to be reported. An ordinary takeover is over sooner.
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    LockMissing,
    /// The lock's node is down, and the election queue, which would replace it, is missing.
    ElectionMissing,
    /// The election lock does not answer, or is not released.
    ElectionBlocked,
    /// Events wait, and the queue has a consumer that does not hold the lock.
    ///
    /// RabbitMQ counts the consumer of a crashed node until that node returns. It may then give that
    /// consumer more messages and return them late, so a standby cannot safely attach beside it.
    LostSubscriber,
}

impl Obstacle {
    fn to_error(self, queue: &str) -> TransportError {
        let (kind, detail) = match self {
            Self::LockMissing => (
                ErrorKind::NotFound,
                "an ordered module waits for its lock queue; run `mesh apply` with the module's manifest",
            ),
            Self::ElectionMissing => (
                ErrorKind::Unavailable,
                "the node of the lock queue is down, and there is no election queue; start that \
                 node, or run `mesh apply`",
            ),
            Self::ElectionBlocked => (
                ErrorKind::Unavailable,
                "the election queue lacks a quorum, or is held by a replica whose RabbitMQ node has \
                 crashed; start the nodes that are down",
            ),
            Self::LostSubscriber => (
                ErrorKind::Unavailable,
                "events are waiting, but the queue's consumer is not known to be a live replica. If a \
                 RabbitMQ node has crashed, start it, or remove it with `rabbitmqctl \
                 forget_cluster_node`; otherwise stop the other client that consumes the queue",
            ),
        };
        TransportError::new(kind, CONSUME).with_subject(queue).with_detail(detail)
    }
}

/// The outcome of the recent rounds of the election.
#[derive(Default)]
pub(super) struct Obstacles {
    /// The start of the unbroken series of rounds that have met one.
    since: Option<Instant>,
    reported: Option<(Obstacle, TransportError)>,
    /// The number of ready events in the latest round that has found a consumer.
    ready: u32,
}

impl Obstacles {
    /// Returns whether the queue is empty or has shrunk, which shows that its consumer is alive.
    pub(super) fn sees_progress(&mut self, ready: u32) -> bool {
        ready < std::mem::replace(&mut self.ready, ready) || ready == 0
    }

    /// Records what a round has met, and logs each change of what is reported.
    pub(super) fn record(&mut self, obstacle: Option<Obstacle>, queue: &str) {
        let Some(obstacle) = obstacle else {
            self.since = None;
            if self.reported.take().is_some() {
                tracing::info!(queue, "the ordered module no longer waits for the broker");
            }
            return;
        };
        let since = *self.since.get_or_insert_with(Instant::now);
        let is_due = obstacle == Obstacle::LockMissing || since.elapsed() >= PATIENCE;
        if is_due && self.reported.as_ref().is_none_or(|(reported, _)| *reported != obstacle) {
            let error = obstacle.to_error(queue);
            tracing::warn!(%error, "not consuming");
            self.reported = Some((obstacle, error));
        }
    }

    pub(super) fn error(&self) -> Option<TransportError> {
        self.reported.as_ref().map(|(_, error)| error.clone())
    }
}
