//! Graceful shutdown.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mesh_core::port::{CloseReport, Operation};
use mesh_transport_util::{InFlightCounts, closed_error, deadline};
use tokio::time::{Instant, timeout, timeout_at};

use crate::client::Shared;
use crate::consumer::Consumers;

/// Time allowed for the tasks of interrupted calls to record their results.
const GRACE_PERIOD: Duration = Duration::from_millis(200);

/// Requeues unacknowledged deliveries, flushes, and closes the connection. Runs to completion even if
/// the returned future is dropped.
pub(crate) async fn close(
    shared: &Arc<Shared>,
    consumers: Arc<Consumers>,
    timeout: Duration,
) -> CloseReport {
    let task = shared.slot.runtime().spawn(run(Arc::clone(shared), consumers, deadline(timeout)));
    // If the runtime has shut down, the connection is already closed.
    task.await.unwrap_or_default()
}

async fn run(shared: Arc<Shared>, consumers: Arc<Consumers>, deadline: Instant) -> CloseReport {
    let slot = &shared.slot;
    if !slot.begin_close(deadline).await {
        return CloseReport::default();
    }
    let before = slot.in_flight().finished_counts();
    let consumers = consumers.list();
    let mut naks = 0;
    let mut released = 0;
    for consumer in &consumers {
        // If this times out, the server redelivers the remaining messages when their ack wait
        // expires.
        let max_wait = deadline.duration_since(Instant::now()) / 2;
        naks += timeout_at(deadline, consumer.unsubscribe(max_wait)).await.unwrap_or_default();
        let unacked = consumer.release_unacked();
        naks += unacked;
        released += unacked + consumer.requeued();
    }
    let _ = timeout_at(deadline, slot.in_flight().wait_until_idle()).await;
    if let Some(session) = slot.current_session() {
        for consumer in &consumers {
            // A failure is reported below, as unconfirmed acknowledgements.
            let _ = consumer.confirm(&session, Operation::Close, deadline).await;
        }
        // Denied replies must be reported before the subscriptions end.
        let _ = session.barrier(Operation::Close, deadline).await;
    }
    if let Some(session) = slot.drain(deadline).await {
        let _ = session.barrier(Operation::Close, deadline).await;
    }
    if let Some(session) = slot.close() {
        session.pending.end(&closed_error(Operation::Close));
    }
    let _ = timeout(GRACE_PERIOD, slot.in_flight().wait_until_idle()).await;

    let InFlightCounts { completed, mut lost } = slot.in_flight().counts().since(before);
    let acks: u64 = consumers.iter().map(|consumer| consumer.unconfirmed()).sum();
    lost += acks.saturating_sub(naks);
    lost += shared.counters.unconfirmed.load(Ordering::Relaxed);
    if lost > 0 {
        tracing::warn!(lost, "the connection closed before the server confirmed all messages");
    }
    slot.notify_closed();
    CloseReport { flushed: completed, released, lost }
}
