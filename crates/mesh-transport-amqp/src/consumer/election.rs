//! Chooses the active subscriber of an ordered consumer (protocol §7).
//!
//! Only one process at a time may read an ordered module's queue. RabbitMQ cannot enforce that here:
//! quorum queues ignore `exclusive`, and `x-single-active-consumer` cannot be added to an existing
//! queue. The subscribers therefore decide among themselves. Each standby repeats these steps at random
//! intervals:
//!
//! 1. Count the queue's consumers, and remain a standby if there is one.
//! 2. Take the [lock](crate::lock), and keep it while attached.
//! 3. Count again, and start consuming if there is still no consumer.
//! 4. Count once more, and close the channel unless this is the only consumer.
//!
//! Step 4 alone would prevent two active subscribers. However, a subscriber that withdraws there has
//! already taken messages, and returns them out of order. The lock avoids that, because subscribers
//! attach one at a time. If the lock queue's node is down, they attach without the lock and log a
//! warning, because waiting would stop the module.
//!
//! A queue without a leader reports no consumer, although one may be active, or may have died with
//! messages that are yet to be returned. Step 3 therefore needs [confirmed](crate::counts) counts. They
//! take a second longer only if the queue is empty.

use std::sync::Arc;
use std::time::Duration;

use lapin::Channel;
use mesh_core::port::{ErrorKind, TransportError};
use tokio::time::{Instant, sleep, timeout_at};

use super::{CONSUME, Consumer, ConsumerChannel, Start};
use crate::counts::{confirmed, poll_delay, reported};
use crate::lock::{Attempt, Lock};
use crate::registry;
use crate::session::Session;

/// The timeout of a broker call that no caller waits for.
const TIMEOUT: Duration = Duration::from_secs(30);
const REPLY_SUCCESS: u16 = 200;

impl Consumer {
    /// Opens the channel, unless another subscriber is attached.
    pub(super) async fn try_attach(
        &self,
        session: Arc<Session>,
        queues: &[String],
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let queue = &queues.concat();
        let lock_name = Lock::name(queue).ok_or_else(|| {
            TransportError::new(ErrorKind::Unsupported, CONSUME)
                .with_detail("only a consumer of events can be ordered")
        })?;
        let counts = reported(&session, CONSUME, deadline, queue).await?;
        if counts.is_some_and(|counts| counts.consumers > 0) {
            self.state.lock().lock_error = None;
            return Ok(());
        }
        let attempt = take_lock(&session, &lock_name, deadline).await?;
        self.set_lock_missing(matches!(attempt, Attempt::Missing), &lock_name);
        let lock = match attempt {
            Attempt::Taken(lock) => Some(lock),
            Attempt::NodeDown => None,
            Attempt::Busy | Attempt::Missing => return Ok(()),
        };
        let started = Instant::now();
        if !is_vacant(&session, queue, lock.as_ref()).await? {
            return Ok(());
        }
        let deadline = deadline + started.elapsed();
        if lock.is_none() {
            tracing::warn!(consumer = %self.reference.display_name(), lock = lock_name,
                "the lock queue's node is down; order is at risk if two replicas attach at once");
        }

        let prefetch = self.prefetch();
        let mut opened = ConsumerChannel::open(
            Arc::clone(&session),
            deadline,
            queues,
            prefetch,
            Start::Consuming,
        )
        .await?;
        let is_alone = is_alone(&session, queue, deadline).await;
        if matches!(is_alone, Ok(true)) {
            opened.lock_task.spawn(keep_lock(session, lock_name, lock));
            self.state.lock().set_channel(Some(opened));
        } else {
            close(&session, &opened.channel, deadline).await;
        }
        is_alone.map(drop)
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

/// Takes the lock. On a standalone bus, nobody else creates its queue.
async fn take_lock(
    session: &Arc<Session>,
    name: &str,
    deadline: Instant,
) -> Result<Attempt, TransportError> {
    match Lock::take(session, CONSUME, deadline, name).await? {
        Attempt::Missing if session.endpoint.standalone => {
            registry::ensure_queue(session, name, deadline).await?;
            Lock::take(session, CONSUME, deadline, name).await
        }
        attempt => Ok(attempt),
    }
}

/// Holds the lock for the active subscriber, and retakes it whenever it is lost.
async fn keep_lock(session: Arc<Session>, name: String, lock: Option<Lock>) {
    if let Some(lock) = lock {
        lock.lost().await;
    }
    while session.is_open() {
        let deadline = Instant::now() + TIMEOUT;
        if let Ok(Attempt::Taken(lock)) = take_lock(&session, &name, deadline).await {
            lock.lost().await;
        }
        sleep(poll_delay()).await;
    }
}

/// Takes step 3.
async fn is_vacant(
    session: &Arc<Session>,
    queue: &str,
    lock: Option<&Lock>,
) -> Result<bool, TransportError> {
    let counts = confirmed(session, CONSUME, queue, lock).await;
    // A cutover expects each process to have two connections.
    let session = Arc::clone(session);
    tokio::spawn(async move { session.close_probing(Instant::now() + TIMEOUT).await });
    match counts {
        Err(error) if error.kind() == ErrorKind::Unavailable => Ok(false),
        counts => Ok(counts?.is_none_or(|counts| counts.consumers == 0)),
    }
}

/// Takes step 4. The queue has at least this consumer, so silence cannot mean that it is unused.
async fn is_alone(
    session: &Session,
    queue: &str,
    deadline: Instant,
) -> Result<bool, TransportError> {
    while Instant::now() < deadline {
        match reported(session, CONSUME, deadline, queue).await? {
            Some(counts) => return Ok(counts.consumers == 1),
            None => sleep(poll_delay()).await,
        }
    }
    Ok(false)
}

async fn close(session: &Session, channel: &Channel, deadline: Instant) {
    let close = channel.close(REPLY_SUCCESS, "standing by".into());
    // A lost connection closes the channel too.
    let _ = session.call(CONSUME, deadline, close).await;
}
