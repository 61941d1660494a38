//! Chooses the active subscriber of an ordered consumer (protocol §7).
//!
//! Quorum queues ignore `exclusive`, and an existing queue cannot gain a single active consumer.
//! A subscriber therefore attaches only to a queue without a consumer, and stays only if it is alone.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::port::TransportError;
use tokio::time::{Instant, timeout_at};

use super::{CONSUME, Consumer, ConsumerChannel};
use crate::session::Session;

const REPLY_SUCCESS: u16 = 200;

/// Returns a random delay, so that two standbys do not keep attaching at the same time.
pub(super) fn poll_delay() -> Duration {
    Duration::from_millis(rand::random_range(250..750))
}

impl Consumer {
    /// Opens the channel, unless another subscriber is attached.
    pub(super) async fn try_attach(
        &self,
        session: Arc<Session>,
        queues: &[String],
        deadline: Instant,
    ) -> Result<(), TransportError> {
        if subscribers(&session, queues, deadline).await? > 0 {
            return Ok(());
        }
        let opened =
            ConsumerChannel::open(Arc::clone(&session), deadline, queues, self.prefetch(), false)
                .await?;
        let count = subscribers(&session, queues, deadline).await;
        if matches!(count, Ok(1)) {
            self.state.lock().set_channel(Some(opened));
        } else {
            close(&opened, deadline).await;
        }
        count.map(drop)
    }

    /// Returns all unsettled messages to the queue at once, and so in order. Cancelling first would
    /// let a standby start with later messages. Returns the number that the application held.
    pub(super) async fn resign(&self, deadline: Instant) -> u64 {
        let Ok(_guard) = timeout_at(deadline, self.subscribing.lock()).await else { return 0 };
        self.state.lock().resigning = true;
        // After a failure, the acknowledgements are counted as lost.
        let _ = self.flush(CONSUME, deadline).await;
        let (current, held) = {
            let mut state = self.state.lock();
            let current = state.channel.take();
            state.set_channel(None);
            (current, state.in_flight.drain().count())
        };
        if let Some(current) = current {
            close(&current, deadline).await;
        }
        held as u64
    }
}

async fn subscribers(
    session: &Session,
    queues: &[String],
    deadline: Instant,
) -> Result<u32, TransportError> {
    let Some(queue) = queues.first() else { return Ok(0) };
    let info = session.queue_info(CONSUME, deadline, queue).await?;
    Ok(info.map_or(0, |queue| queue.consumer_count()))
}

async fn close(current: &ConsumerChannel, deadline: Instant) {
    let close = current.channel.close(REPLY_SUCCESS, "standing by".into());
    // A lost connection closes the channel too.
    let _ = current.session.call(CONSUME, deadline, close).await;
}
