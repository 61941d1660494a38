//! Chooses the active subscriber of an ordered consumer (protocol §7).
//!
//! Only one process at a time may read an ordered module's queue. RabbitMQ cannot enforce that here:
//! quorum queues ignore `exclusive`, and `x-single-active-consumer` cannot be added to an existing
//! queue. The subscribers therefore decide among themselves. Each standby repeats these steps at random
//! intervals:
//!
//! 1. Count the queue's consumers, and remain a standby if there is one.
//! 2. Take both [locks](crate::lock). One is enough if the other's queue does not exist, and the election
//!    lock is enough while the lock's node is down.
//! 3. Count again, and start consuming if there is still no consumer.
//! 4. Count once more, and close the channel unless this is the only consumer.
//! 5. Release the election lock, and keep the lock while attached.
//!
//! Step 4 alone would prevent two active subscribers. However, a subscriber that withdraws there has
//! already taken messages, and returns them out of order. The locks avoid that, because subscribers
//! attach one at a time. A subscriber that cannot be sure of that waits, and reports the [`Obstacle`].
//!
//! A queue without a leader reports no consumer, although one may be active, or may have died with
//! messages that are yet to be returned. Step 3 therefore needs [confirmed](crate::counts) counts. They
//! take a second longer only if the queue is empty.

use std::sync::Arc;
use std::time::Duration;

use lapin::Channel;
use mesh_core::port::{ErrorKind, TransportError};
use tokio::time::{Instant, sleep, timeout_at};

use super::obstacle::Obstacle;
use super::{CONSUME, Consumer, ConsumerChannel, Start};
use crate::counts::{Counts, confirmed, poll_delay, reported};
use crate::lock::{Attempt, Lock, LockQueues};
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
        let locks = LockQueues::of(queue).ok_or_else(|| {
            TransportError::new(ErrorKind::Unsupported, CONSUME)
                .with_detail("only a consumer of events can be ordered")
        })?;
        let obstacle = match reported(&session, CONSUME, deadline, queue).await? {
            Some(Counts { ready, consumers: 1.. }) => {
                let is_alive = self.state.lock().obstacles.sees_progress(ready);
                let is_lost = !is_alive
                    && Lock::lacks_holder(&session, CONSUME, deadline, &locks.lock).await?;
                is_lost.then_some(Obstacle::LostSubscriber)
            }
            _ => {
                let contended = self.contend(&session, queues, locks, deadline).await;
                // A cutover expects each process to have two connections.
                tokio::spawn(async move { session.close_probing(Instant::now() + TIMEOUT).await });
                contended?
            }
        };
        self.state.lock().obstacles.record(obstacle, queue);
        Ok(())
    }

    /// Takes steps 2 to 5.
    async fn contend(
        &self,
        session: &Arc<Session>,
        queues: &[String],
        locks: LockQueues,
        deadline: Instant,
    ) -> Result<Option<Obstacle>, TransportError> {
        let lock = match take_lock(session, &locks.lock, deadline).await? {
            Attempt::Taken(lock) => Ok(lock),
            Attempt::Busy => return Ok(None),
            Attempt::NodeDown => Err(Obstacle::ElectionMissing),
            Attempt::Missing => Err(Obstacle::LockMissing),
        };
        let election = match take_election(session, &locks.election, deadline).await? {
            Attempt::Taken(election) => Some(election),
            Attempt::Missing if lock.is_ok() => None,
            Attempt::Missing => return Ok(lock.err()),
            Attempt::Busy | Attempt::NodeDown => return Ok(Some(Obstacle::ElectionBlocked)),
        };
        let lock = lock.ok();
        let started = Instant::now();
        let is_vacant = is_vacant(session, &queues.concat(), lock.as_ref()).await?;
        // Counting can cost the election lock its connection.
        if is_vacant && election.as_ref().is_none_or(Lock::is_open) {
            self.attach(session, queues, locks.lock, lock, deadline + started.elapsed()).await?;
        }
        Ok(None)
    }

    /// Starts consuming, and takes step 4.
    async fn attach(
        &self,
        session: &Arc<Session>,
        queues: &[String],
        lock_name: String,
        lock: Option<Lock>,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let prefetch = self.prefetch();
        let opening = ConsumerChannel::open(
            Arc::clone(session),
            deadline,
            queues,
            prefetch,
            Start::Consuming,
        );
        let mut opened = opening.await?;
        let is_alone = is_alone(session, &queues.concat(), deadline).await;
        if matches!(is_alone, Ok(true)) {
            opened.lock_task.spawn(keep_lock(Arc::clone(session), lock_name, lock));
            self.state.lock().set_channel(Some(opened));
        } else {
            close(session, &opened.channel, deadline).await;
        }
        is_alone.map(drop)
    }

    /// Deletes the lock that a standalone consumer has kept from a time when it was ordered.
    pub(super) async fn delete_old_lock(&self, session: &Arc<Session>, deadline: Instant) {
        if let Some(locks) = LockQueues::of(&self.reference.amqp_queues().concat())
            && let Err(error) = Lock::delete_unused(session, CONSUME, deadline, &locks.lock).await
        {
            tracing::debug!(%error, "cannot delete the lock queue");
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
            registry::ensure_queue(session, name, "classic", deadline).await?;
            Lock::take(session, CONSUME, deadline, name).await
        }
        attempt => Ok(attempt),
    }
}

/// Takes the election lock. A broker that refuses its queue, for example at a limit, leaves it missing.
async fn take_election(
    session: &Arc<Session>,
    name: &str,
    deadline: Instant,
) -> Result<Attempt, TransportError> {
    if session.endpoint.standalone
        && let Err(error) = registry::ensure_queue(session, name, "quorum", deadline).await
    {
        tracing::debug!(%error, "cannot create the election queue");
    }
    Lock::take_election(session, CONSUME, deadline, name).await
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
    match confirmed(session, CONSUME, queue, lock).await {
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
