//! Chooses the active subscriber of an ordered consumer (protocol §7).
//!
//! Only one process at a time may read an ordered module's queue. RabbitMQ cannot enforce that here:
//! quorum queues ignore `exclusive`, and `x-single-active-consumer` cannot be added to an existing
//! queue. The subscribers therefore decide among themselves. Each standby repeats these steps at random
//! intervals:
//!
//! 1. Count the queue's consumers, and remain a standby if there is one.
//! 2. Take the lock, which is an exclusive consumer on a separate classic queue.
//! 3. Count again, and start consuming if there is still no consumer.
//! 4. Count once more, and close the channel unless this is the only consumer.
//! 5. Release the lock.
//!
//! Step 4 alone would prevent two active subscribers. However, a subscriber that withdraws there has
//! already taken messages, and returns them out of order. The lock avoids that, because subscribers
//! attach one at a time. If the lock queue's node is down, they attach without the lock and log a
//! warning, because waiting would stop the module.

use std::sync::Arc;
use std::time::Duration;

use lapin::Channel;
use lapin::options::BasicConsumeOptions;
use mesh_core::port::{ErrorKind, TransportError};
use mesh_core::topology::AmqpQueue;
use tokio::time::{Instant, timeout_at};

use super::{CONSUME, Consumer, ConsumerChannel, Start};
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
            self.state.lock().lock_error = None;
            return Ok(());
        }
        let lock = match session.endpoint.standalone {
            true => crate::registry::LOCK.to_owned(),
            false => AmqpQueue::for_lock(session.user.as_str()).name,
        };
        let availability = look_up(&session, &lock, deadline).await?;
        self.set_lock_missing(availability == Lock::Missing, &lock);
        match availability {
            Lock::Available => {}
            Lock::Missing => return Ok(()),
            // Waiting would stop the module for as long as one node of a cluster is down.
            Lock::NodeDown => {
                tracing::warn!(consumer = %self.reference.display_name(), lock,
                    "the lock queue's node is down; order is at risk if two replicas attach at once");
                return self.attach(session, queues, deadline).await;
            }
        }
        let channel = session.consuming.channel(CONSUME, deadline).await?;
        let options = BasicConsumeOptions { no_ack: true, exclusive: true, ..Default::default() };
        let take_lock = session.consume(&channel, &lock, options);
        let _held = match session.call(CONSUME, deadline, take_lock).await {
            // Another contender has the lock.
            Err(error) if error.kind() == ErrorKind::Broker => return Ok(()),
            held => held?,
        };
        let result = self.attach(Arc::clone(&session), queues, deadline).await;
        close(&session, &channel, deadline).await;
        result
    }

    /// Reports a missing lock queue in the subscriber's state, and once in the log.
    fn set_lock_missing(&self, is_missing: bool, lock: &str) {
        let error = is_missing.then(|| {
            TransportError::new(ErrorKind::NotFound, CONSUME).with_subject(lock).with_detail(
                "an ordered module waits for this queue; run `mesh apply` with the module's manifest",
            )
        });
        let previous = std::mem::replace(&mut self.state.lock().lock_error, error.clone());
        if let (None, Some(error)) = (previous, error) {
            tracing::warn!(%error, "not consuming");
        }
    }

    /// Subscribes if the queue has no consumer, and stays only if nobody else did the same.
    async fn attach(
        &self,
        session: Arc<Session>,
        queues: &[String],
        deadline: Instant,
    ) -> Result<(), TransportError> {
        if subscribers(&session, queues, deadline).await? > 0 {
            return Ok(());
        }
        let opened = ConsumerChannel::open(
            Arc::clone(&session),
            deadline,
            queues,
            self.prefetch(),
            Start::Consuming,
        )
        .await?;
        let count = subscribers(&session, queues, deadline).await;
        if matches!(count, Ok(1)) {
            self.state.lock().set_channel(Some(opened));
        } else {
            close(&session, &opened.channel, deadline).await;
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
            close(&current.session, &current.channel, deadline).await;
        }
        held as u64
    }
}

#[derive(PartialEq, Eq)]
enum Lock {
    Available,
    Missing,
    NodeDown,
}

async fn look_up(
    session: &Arc<Session>,
    lock: &str,
    deadline: Instant,
) -> Result<Lock, TransportError> {
    match session.probe_queue(CONSUME, deadline, lock).await {
        Ok(Some(_)) => Ok(Lock::Available),
        Ok(None) => Ok(Lock::Missing),
        Err(error) if error.kind() == ErrorKind::Denied => Ok(Lock::Missing),
        Err(error) if error.kind() == ErrorKind::Unavailable => Ok(Lock::NodeDown),
        Err(error) => Err(error),
    }
}

pub(super) async fn subscribers(
    session: &Session,
    queues: &[String],
    deadline: Instant,
) -> Result<u32, TransportError> {
    let Some(queue) = queues.first() else { return Ok(0) };
    let info = session.queue_info(CONSUME, deadline, queue).await?;
    Ok(info.map_or(0, |queue| queue.consumer_count()))
}

async fn close(session: &Session, channel: &Channel, deadline: Instant) {
    let close = channel.close(REPLY_SUCCESS, "standing by".into());
    // A lost connection closes the channel too.
    let _ = session.call(CONSUME, deadline, close).await;
}
