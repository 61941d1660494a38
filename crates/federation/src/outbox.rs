//! Per-peer send queues.
//!
//! Each peer with pending items has its own queue and task, so a slow peer does not delay the
//! others and an idle peer uses no resources.
//!
//! The task sends a peer's items in order, without waiting for each confirmation. An item stays in
//! the queue until its outcome is final, and the items that await a result are the *window*.
//!
//! | State | The task | Next state |
//! |---|---|---|
//! | sending | fills the window | settling, after a failure that may be retried |
//! | settling | sends nothing, and waits for the window's results | probing, after a backoff |
//! | probing | sends one item at a time | sending, after a success |
//!
//! If an item succeeds while the window settles, the failed ones before it have been *overtaken*.
//! Their failure is final, because a retry would break the order. The others are sent again.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Fuse, FusedFuture as _};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt as _, StreamExt as _};
use mesh_core::port::Clock;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::local::Task;

/// The maximum number of unconfirmed messages in one pipeline. A confirmation can take two round
/// trips on NATS, so this allows 2,560 messages a second at 50 ms.
pub(crate) const WINDOW: usize = 256;
/// The maximum size of a window, unless it holds a single item.
const WINDOW_BYTES: usize = 1 << 20;

/// The result of an item that has been sent.
pub(crate) type Pending<E> = BoxFuture<'static, Result<(), E>>;

/// Sends the items of an [`Outbox`].
pub(crate) trait Sender: Sized + Send + Sync + 'static {
    type Peer: Clone + Ord + Send + Sync;
    type Item: Send + Sync;
    type Error: Send;

    fn clock(&self) -> &dyn Clock;

    /// Sends an item, and returns once it has its place in the order. If the future is dropped, the
    /// item is sent again later.
    fn send(
        &self,
        peer: &Self::Peer,
        item: Arc<Self::Item>,
    ) -> impl Future<Output = Result<Pending<Self::Error>, Self::Error>> + Send;

    /// Returns the delay before an item is sent again, or `None` if its failure is final. `retries`
    /// is the number of earlier delays.
    fn retry_delay(&self, item: &Self::Item, error: &Self::Error, retries: u32)
    -> Option<Duration>;

    /// Records the final outcome of an item. It may push further items to `outbox`.
    fn finish(
        outbox: &Arc<Outbox<Self>>,
        peer: &Self::Peer,
        item: &Self::Item,
        result: Result<(), Self::Error>,
    );
}

/// The size of a queue, including its window.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Backlog {
    pub(crate) items: usize,
    /// The items that were pushed with a size of zero.
    pub(crate) control_items: usize,
    pub(crate) bytes: usize,
}

impl Backlog {
    fn add(&mut self, bytes: usize) {
        self.items += 1;
        self.control_items += usize::from(bytes == 0);
        self.bytes += bytes;
    }

    fn subtract(&mut self, bytes: usize) {
        self.items -= 1;
        self.control_items -= usize::from(bytes == 0);
        self.bytes -= bytes;
    }
}

pub(crate) struct Outbox<S: Sender> {
    pub(crate) sender: S,
    state: Mutex<State<S>>,
    queue_removed: Notify,
}

struct State<S: Sender> {
    queues: BTreeMap<S::Peer, Queue<S::Item>>,
    total: Backlog,
    closed: bool,
}

struct Queue<T> {
    items: VecDeque<(Arc<T>, usize)>,
    backlog: Backlog,
    pushed: Arc<Notify>,
    _task: Task,
}

impl<S: Sender> Outbox<S> {
    pub(crate) fn new(sender: S) -> Arc<Self> {
        let state = State { queues: BTreeMap::new(), total: Backlog::default(), closed: false };
        Arc::new(Self { sender, state: Mutex::new(state), queue_removed: Notify::new() })
    }

    /// Queues an item of size `bytes` and returns whether it was accepted.
    ///
    /// `has_room` enforces the caller's limits. It receives the peer's backlog and the total
    /// backlog, both without the new item.
    pub(crate) fn push(
        self: &Arc<Self>,
        peer: &S::Peer,
        item: S::Item,
        bytes: usize,
        has_room: impl FnOnce(Backlog, Backlog) -> bool,
    ) -> bool {
        let mut state = self.state.lock();
        let backlog = state.queues.get(peer).map(|queue| queue.backlog).unwrap_or_default();
        if state.closed || !has_room(backlog, state.total) {
            return false;
        }
        state.total.add(bytes);
        let queue = state.queues.entry(peer.clone()).or_insert_with(|| {
            let pushed = Arc::new(Notify::new());
            let pipeline = Pipeline {
                outbox: Arc::clone(self),
                peer: peer.clone(),
                pushed: Arc::clone(&pushed),
                max_items: WINDOW,
                window_bytes: 0,
                retries: 0,
            };
            Queue { items: VecDeque::new(), backlog, pushed, _task: Task::spawn(pipeline.run()) }
        });
        queue.backlog.add(bytes);
        queue.items.push_back((Arc::new(item), bytes));
        queue.pushed.notify_one();
        true
    }

    /// Returns the item at `index` in the queue of `peer`, and its size.
    fn item(&self, peer: &S::Peer, index: usize) -> Option<(Arc<S::Item>, usize)> {
        self.state.lock().queues.get(peer)?.items.get(index).cloned()
    }

    fn remove_oldest(&self, peer: &S::Peer) {
        let State { queues, total, .. } = &mut *self.state.lock();
        if let Some(queue) = queues.get_mut(peer)
            && let Some((_, bytes)) = queue.items.pop_front()
        {
            queue.backlog.subtract(bytes);
            total.subtract(bytes);
        }
    }

    /// Removes the queue of `peer` unless it has items. Returns whether it is gone.
    fn remove_if_empty(&self, peer: &S::Peer) -> bool {
        let mut state = self.state.lock();
        let is_empty = state.queues.get(peer).is_none_or(|queue| queue.items.is_empty());
        if is_empty {
            state.queues.remove(peer);
            self.queue_removed.notify_waiters();
        }
        is_empty
    }

    /// Returns the total backlog and the number of peers that have one.
    pub(crate) fn backlog(&self) -> (Backlog, usize) {
        let state = self.state.lock();
        (state.total, state.queues.len())
    }

    /// Waits until all queues are empty.
    pub(crate) async fn drained(&self) {
        loop {
            let queue_removed = self.queue_removed.notified();
            if self.state.lock().queues.is_empty() {
                return;
            }
            queue_removed.await;
        }
    }

    /// Stops sending, rejects further items and returns the number of discarded items.
    pub(crate) fn abort(&self) -> usize {
        let mut state = self.state.lock();
        state.closed = true;
        state.queues.clear();
        std::mem::take(&mut state.total).items
    }
}

/// The task of one queue. See the module documentation.
struct Pipeline<S: Sender> {
    outbox: Arc<Outbox<S>>,
    peer: S::Peer,
    pushed: Arc<Notify>,
    /// The size of the window: 1 while probing.
    max_items: usize,
    window_bytes: usize,
    /// How often the oldest item has been retried.
    retries: u32,
}

impl<S: Sender> Pipeline<S> {
    async fn run(mut self) {
        loop {
            if let Some(delay) = self.send_until_idle_or_settled().await {
                self.max_items = 1;
                self.retries = self.retries.saturating_add(1);
                self.outbox.sender.clock().sleep(delay).await;
            } else if self.outbox.remove_if_empty(&self.peer) {
                return;
            }
        }
    }

    /// Returns when the window is empty, with the delay if the oldest item must be retried.
    async fn send_until_idle_or_settled(&mut self) -> Option<Duration> {
        let (outbox, peer) = (Arc::clone(&self.outbox), self.peer.clone());
        let mut sending = pin!(Fuse::terminated());
        let mut window = FuturesOrdered::<Pending<S::Error>>::new();
        let mut is_settling = false;
        // The errors of the oldest items, and the delay that the first of them calls for.
        let mut failures = Vec::new();
        let mut delay = None;
        self.window_bytes = 0;
        loop {
            if sending.is_terminated() {
                match (!is_settling).then(|| self.next_item(window.len())).flatten() {
                    Some(item) => sending.set(outbox.sender.send(&peer, item).fuse()),
                    None if window.is_empty() => return delay,
                    None => {}
                }
            }
            let result = tokio::select! {
                // Results come first, so that nothing is sent after a failure.
                biased;
                Some(result) = window.next() => result,
                sent = &mut sending => {
                    is_settling |= sent.is_err();
                    window.push_back(sent.unwrap_or_else(|error| ready(Err(error)).boxed()));
                    continue;
                }
                () = self.pushed.notified() => continue,
            };
            match result {
                Ok(()) => {
                    failures.drain(..).for_each(|overtaken| self.finish_oldest(Err(overtaken)));
                    self.finish_oldest(Ok(()));
                    self.max_items = WINDOW;
                    delay = None;
                }
                Err(error) => {
                    delay = delay.or_else(|| self.retry_delay(&error));
                    if delay.is_none() {
                        self.finish_oldest(Err(error));
                        continue;
                    }
                    failures.push(error);
                    is_settling = true;
                    // A send that waits for a new connection would overtake the whole window.
                    sending.set(Fuse::terminated());
                }
            }
        }
    }

    /// Adds the item at `index` to the window, if there is one and it fits.
    fn next_item(&mut self, index: usize) -> Option<Arc<S::Item>> {
        let (item, bytes) = self.outbox.item(&self.peer, index)?;
        if index > 0 && (index >= self.max_items || self.window_bytes + bytes > WINDOW_BYTES) {
            return None;
        }
        self.window_bytes += bytes;
        Some(item)
    }

    fn retry_delay(&self, error: &S::Error) -> Option<Duration> {
        let (oldest, _) = self.outbox.item(&self.peer, 0)?;
        self.outbox.sender.retry_delay(&oldest, error, self.retries)
    }

    fn finish_oldest(&mut self, result: Result<(), S::Error>) {
        let Some((item, bytes)) = self.outbox.item(&self.peer, 0) else { return };
        // The item is counted before it leaves the backlog, so a status never misses it.
        S::finish(&self.outbox, &self.peer, &item, result);
        self.outbox.remove_oldest(&self.peer);
        self.window_bytes -= bytes;
        self.retries = 0;
    }
}

impl<S: Sender> fmt::Debug for Outbox<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outbox").field("backlog", &self.backlog().0).finish_non_exhaustive()
    }
}
