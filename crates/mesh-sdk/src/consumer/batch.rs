//! Gathers events for a handler that takes several at once (protocol §3).
//!
//! Each event keeps its own task and its own record in the store. Only the call of the handler is shared:
//!
//! ```text
//!                    first event: leads        full, due or closing         a permit and a turn
//!  start recorded ──────────────────────▶ open ────────────────────▶ ready ─────────────────────▶ running
//!        │                                 ▲                                                       │   │
//!        └───── later events: follow ──────┘                         all succeed ◀── succeeded ────┘   │
//!                                                             each runs alone ◀── failed, with several ┘
//! ```
//!
//! The *leader* waits, takes the batch's one permit and calls the handler. The *followers* wait for its
//! verdict. A ready batch accepts events until it is full or starts. If the leader leaves early, each
//! follower runs alone.
//!
//! Retries and events that are suspected of a crash never come here, so they do not wait for the timer.
//! An ordered event comes only when it is the first of its key, so a batch has at most one of each.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::port::{Clock, timeout};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::delivery::Task;
use super::pool::Share;
use crate::event::{HandlerError, ReceivedEvent};
use crate::subscribe_options::BatchLimits;
use crate::worker::Release;

/// The wait of an event that has used up its own, as behind its key. The other keys of the previous
/// batch are released at about the same time.
const MIN_WAIT: Duration = Duration::from_millis(5);

/// The batches of one handler.
pub(super) struct Batcher {
    pub(super) limits: BatchLimits,
    /// Only the leader owns its batch, so no event joins one that has lost its leader.
    newest: Mutex<Weak<Batch>>,
}

#[derive(Default)]
struct Batch {
    followers: Mutex<Followers>,
    filled: Notify,
}

#[derive(Default)]
struct Followers {
    /// In the order of their arrival.
    waiting: BTreeMap<usize, Follower>,
    joined: usize,
    has_started: bool,
}

struct Follower {
    event: ReceivedEvent,
    /// Counts a full batch in the pool until it starts.
    _share: Share,
    /// Is sent a value if the batch succeeds, and dropped otherwise.
    success: oneshot::Sender<()>,
}

/// The result of a batch for one of its events.
pub(super) enum Verdict {
    Final(Result<(), HandlerError>),
    /// The batch had several events and has failed, which may be the fault of another.
    RunAlone,
}

enum Role {
    Leader(Arc<Batch>, Box<ReceivedEvent>),
    Follower { batch: Weak<Batch>, number: usize, success: oneshot::Receiver<()> },
}

impl Batcher {
    pub(super) fn new(limits: BatchLimits) -> Self {
        Self { limits, newest: Mutex::default() }
    }

    /// Runs `event` in a batch of at most `size`. If it leads one, it passes that to `call`.
    pub(super) async fn run<F: Future<Output = Result<(), HandlerError>> + Send>(
        &self,
        event: ReceivedEvent,
        size: usize,
        clock: &dyn Clock,
        task: &mut Task<'_>,
        call: impl FnOnce(Vec<ReceivedEvent>) -> F + Send,
    ) -> Result<Verdict, Release> {
        let (batch, first) = match self.join(event, size, task) {
            Role::Leader(batch, first) => (batch, *first),
            Role::Follower { batch, number, success } => {
                return follow(&batch, number, success, task).await;
            }
        };
        if size > 1 {
            let due = task.arrival.saturating_add(self.limits.wait);
            let wait = due.saturating_sub(clock.monotonic()).max(MIN_WAIT.min(self.limits.wait));
            // A shutdown starts the batch.
            drop(task.slot.unless_stopped(timeout(clock, wait, batch.filled.notified())).await);
        }
        task.acquire_for_batch().await?;

        let followers = {
            let mut followers = batch.followers.lock();
            followers.has_started = true;
            std::mem::take(&mut followers.waiting)
        };
        let (events, successes): (Vec<_>, Vec<_>) =
            followers.into_values().map(|it| (it.event, it.success)).unzip();
        let result = call([first].into_iter().chain(events).collect()).await;
        if result.is_err() && !successes.is_empty() {
            return Ok(Verdict::RunAlone);
        }
        for success in successes {
            // A shutdown may have aborted the follower.
            let _ = success.send(());
        }
        Ok(Verdict::Final(result))
    }

    fn join(&self, event: ReceivedEvent, size: usize, task: &mut Task<'_>) -> Role {
        let mut newest = self.newest.lock();
        if let Some(batch) = newest.upgrade() {
            let mut followers = batch.followers.lock();
            let room = (size - 1).saturating_sub(followers.waiting.len());
            if room > 0 && !followers.has_started {
                task.permit.join_batch(room == 1);
                let (sender, success) = oneshot::channel();
                let follower =
                    Follower { event, _share: task.permit.take_share(), success: sender };
                let number = followers.joined;
                followers.joined += 1;
                followers.waiting.insert(number, follower);
                if room == 1 {
                    batch.filled.notify_one();
                }
                return Role::Follower { batch: Weak::clone(&newest), number, success };
            }
        }
        task.permit.join_batch(size == 1);
        let batch = Arc::default();
        *newest = Arc::downgrade(&batch);
        Role::Leader(batch, Box::new(event))
    }
}

/// Waits for the leader's verdict. A revoked event leaves the batch, unless that has started.
async fn follow(
    batch: &Weak<Batch>,
    number: usize,
    mut success: oneshot::Receiver<()>,
    task: &Task<'_>,
) -> Result<Verdict, Release> {
    let verdict = |received: Result<(), _>| {
        Ok(if received.is_ok() { Verdict::Final(Ok(())) } else { Verdict::RunAlone })
    };
    tokio::select! {
        biased;
        received = &mut success => return verdict(received),
        () = task.delivery.revoked() => {}
    }
    let left = batch.upgrade().and_then(|batch| batch.followers.lock().waiting.remove(&number));
    if left.is_some() { Err(Release) } else { success.map(verdict).await }
}
