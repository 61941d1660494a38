//! Tells an empty queue from one that does not answer (protocol §7).
//!
//! A passive declare returns the numbers of a queue's ready messages and consumers. If a quorum queue
//! has no leader, or its leader takes more than 250 ms, RabbitMQ reports zero for both instead of an
//! error. So any other pair of numbers is an answer, but two zeros are only *silence*.
//!
//! Only `basic.get` can confirm that a silent queue is empty, because the leader has to answer it. It
//! fails at once while the leader is down. For a moment after an election, however, the declare is
//! still silent and the fetch already finds a message. Returning that uses up a delivery, and can
//! change the order. [`confirmed`] therefore keeps declaring, and fetches only as a last resort:
//!
//! | The declare shows | The queue's [lock](crate::lock) | Next step |
//! |---|---|---|
//! | Messages or consumers | | None: these are the counts |
//! | Silence, after a delay | | Declare again. A fetch would wait for the leader, and then take a message. |
//! | Silence | Is held by another | Declare again. There is a subscriber, which the counts omit. |
//! | Silence | Is free, or its node is down | Fetch once the silence has outlasted an election |
//! | Silence | Does not exist | Fetch, because the queue has no order to keep |
//!
//! After failed fetches, the next one waits for 10 s, so that it hardly ever meets the end of a long
//! outage.

use std::sync::Arc;
use std::time::Duration;

use lapin::options::BasicGetOptions;
use lapin::{Channel, Queue};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_transport_util::deadline;
use tokio::time::{Instant, sleep};

use crate::error::optional;
use crate::lock::{Attempt, Lock, LockQueues};
use crate::session::{Session, declare_passive};

/// The timeout of each broker call.
const TIMEOUT: Duration = Duration::from_secs(30);
/// If a declare takes this much longer than the call before it, the broker has waited for the leader.
const LEADER_DELAY: Duration = Duration::from_millis(200);
/// After a crash, a queue is silent for 200 to 300 ms.
const ELECTION_TIME: Duration = Duration::from_secs(1);
/// How long a silent queue is asked, and how often at least, which matters on a slow link.
const SILENCE_LIMIT: Duration = Duration::from_secs(3);
const MIN_ROUNDS: u32 = 3;
/// An event that ends the silence waits this long for a subscriber that is about to attach.
const DECLARE_INTERVAL: Duration = Duration::from_millis(50);
const FETCH_INTERVAL: Duration = Duration::from_secs(10);
const REPLY_SUCCESS: u16 = 200;

/// What a queue has answered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// The number of messages, without the unacknowledged ones.
    pub(crate) ready: u32,
    pub(crate) consumers: u32,
}

impl Counts {
    /// Returns the counts in the reply to a declare, or `None` if it is silent.
    pub(crate) fn reported(queue: &Queue) -> Option<Self> {
        let counts = Self { ready: queue.message_count(), consumers: queue.consumer_count() };
        (counts != Self::default()).then_some(counts)
    }
}

/// Returns a random delay, so that two clients do not keep getting in each other's way.
pub(crate) fn poll_delay() -> Duration {
    Duration::from_millis(rand::random_range(250..750))
}

/// What a session remembers about a queue until its next answer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Silence {
    since: Instant,
    /// When to fetch again, if the latest fetch has failed.
    retry_at: Option<Instant>,
}

/// What a [`Silence`] allows at some moment.
#[derive(Debug, Clone, Copy)]
enum Stage {
    /// An election may explain it, so an ordered queue is not fetched from.
    Recent,
    Lasting,
    /// A fetch has failed, and the next one is not due.
    BackingOff,
}

impl Silence {
    fn stage(self) -> Stage {
        match self.retry_at {
            Some(time) if Instant::now() < time => Stage::BackingOff,
            _ if self.since.elapsed() < ELECTION_TIME => Stage::Recent,
            _ => Stage::Lasting,
        }
    }

    /// Returns the state after a fetch. A single failure can be another queue's, because they share a
    /// connection.
    fn after_fetch(self, is_confirmed: bool) -> Self {
        let delay = if self.retry_at.is_some() { FETCH_INTERVAL } else { poll_delay() };
        Self { retry_at: (!is_confirmed).then(|| Instant::now() + delay), ..self }
    }
}

/// Declares a queue once. Returns `None` if it is silent or does not exist.
pub(crate) async fn reported(
    session: &Session,
    operation: Operation,
    deadline: Instant,
    name: &str,
) -> Result<Option<Counts>, TransportError> {
    let queue = session.queue_info(operation, deadline, name).await?;
    let counts = queue.as_ref().and_then(Counts::reported);
    Ok(counts.inspect(|_| _ = session.silences.lock().remove(name)))
}

/// Returns the counts of a queue that may be replicated, or `None` if it does not exist. `held` is its
/// lock, if the caller has that. Fails with `Unavailable` if the queue has not answered after 3 s.
pub(crate) async fn confirmed(
    session: &Arc<Session>,
    operation: Operation,
    name: &str,
    held: Option<&Lock>,
) -> Result<Option<Counts>, TransportError> {
    let limit = Instant::now() + SILENCE_LIMIT;
    let mut is_ordered = held.is_some();
    for round in (0..).take_while(|round| *round < MIN_ROUNDS || Instant::now() < limit) {
        if round > 0 {
            sleep(DECLARE_INTERVAL).await;
        }
        let started = Instant::now();
        let declare = |channel| async move { declare(&channel, name, started.elapsed()).await };
        match optional(session.isolated(operation, deadline(TIMEOUT), declare).await)? {
            None => return Ok(None),
            Some(Reply::Counts(counts)) => {
                session.silences.lock().remove(name);
                return Ok(Some(counts));
            }
            Some(Reply::LateSilence) => continue,
            Some(Reply::Silence) => {}
        }

        let new = Silence { since: Instant::now(), retry_at: None };
        let silence = *session.silences.lock().entry(name.to_owned()).or_insert(new);
        let stage = match silence.stage() {
            Stage::BackingOff => continue,
            Stage::Recent if is_ordered => continue,
            stage => stage,
        };
        let declared_at = Instant::now();
        let attempt = match (held, LockQueues::of(name)) {
            (Some(lock), _) => Attempt::Taken(lock.clone()),
            (None, Some(queues)) => {
                Lock::take(session, operation, deadline(TIMEOUT), &queues.lock).await?
            }
            (None, None) => Attempt::Missing,
        };
        is_ordered = !matches!(attempt, Attempt::Missing);
        let lock = match (attempt, stage) {
            (Attempt::Missing, _) => None,
            (Attempt::Taken(lock), Stage::Lasting) => Some(lock),
            // Finding that a node has crashed takes seconds, after which the declare is outdated.
            (Attempt::NodeDown, Stage::Lasting) if declared_at.elapsed() < ELECTION_TIME => None,
            _ => continue,
        };

        let fetch = |channel| fetch(channel, name.to_owned(), lock);
        let fetched = session.probe_separately(operation, deadline(TIMEOUT), name, fetch).await;
        let counts = match fetched {
            Ok(counts) => counts,
            Err(error) if error.kind() == ErrorKind::Denied => return Err(error),
            Err(error) => {
                tracing::debug!(%error, queue = name, "cannot fetch from a silent queue");
                None
            }
        };
        session.silences.lock().insert(name.to_owned(), silence.after_fetch(counts.is_some()));
        if counts.is_some() {
            return Ok(counts);
        }
    }
    Err(TransportError::new(ErrorKind::Unavailable, operation).with_detail(format!(
        "queue {name} does not answer; most of its nodes may be down, or its leader overloaded"
    )))
}

enum Reply {
    Counts(Counts),
    Silence,
    LateSilence,
}

/// Declares a queue passively. `round_trip` is how long the broker took for the previous call.
async fn declare(channel: &Channel, name: &str, round_trip: Duration) -> lapin::Result<Reply> {
    let started = Instant::now();
    Ok(match Counts::reported(&declare_passive(channel, name).await?) {
        Some(counts) => Reply::Counts(counts),
        None if started.elapsed() > round_trip + LEADER_DELAY => Reply::LateSilence,
        None => Reply::Silence,
    })
}

/// Fetches a message, and counts again. The lock is held until that message is back in the queue.
async fn fetch(
    channel: Channel,
    name: String,
    _lock: Option<Lock>,
) -> lapin::Result<Option<Counts>> {
    let started = Instant::now();
    if channel.basic_get(name.as_str().into(), BasicGetOptions::default()).await?.is_some() {
        // Closing returns the message, which the next round counts.
        return channel.close(REPLY_SUCCESS, "OK".into()).await.map(|()| None);
    }
    // The fetch says nothing about consumers, which can hold messages.
    Ok(match declare(&channel, &name, started.elapsed()).await? {
        Reply::Counts(counts) => Some(counts),
        Reply::Silence => Some(Counts::default()),
        Reply::LateSilence => None,
    })
}
