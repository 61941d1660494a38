//! Per-peer send queues.
//!
//! Each peer with pending items has its own queue and task, so a slow peer does not delay the
//! others and an idle peer uses no resources. Items for one peer are sent in order.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::local::Task;

/// Sends the items of an [`Outbox`].
pub(crate) trait Sender: Sized + Send + Sync + 'static {
    type Peer: Clone + Ord + Send + Sync;
    type Item: Send;

    /// Sends one item and records the outcome. It may push further items to `outbox`.
    fn send(
        outbox: &Arc<Outbox<Self>>,
        peer: &Self::Peer,
        item: Self::Item,
    ) -> impl Future<Output = ()> + Send;
}

/// The size of a queue, including the item that is being sent.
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
    items: VecDeque<(T, usize)>,
    backlog: Backlog,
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
        let queue = state.queues.entry(peer.clone()).or_insert_with(|| Queue {
            items: VecDeque::new(),
            backlog,
            _task: Task::spawn(Arc::clone(self).run(peer.clone())),
        });
        queue.backlog.add(bytes);
        queue.items.push_back((item, bytes));
        true
    }

    async fn run(self: Arc<Self>, peer: S::Peer) {
        let mut sent = None;
        while let Some((item, bytes)) = self.next(&peer, sent) {
            S::send(&self, &peer, item).await;
            sent = Some(bytes);
        }
    }

    /// Releases the item that was just `sent` and takes the next one. Removes an empty queue.
    fn next(&self, peer: &S::Peer, sent: Option<usize>) -> Option<(S::Item, usize)> {
        let mut state = self.state.lock();
        let State { queues, total, .. } = &mut *state;
        let queue = queues.get_mut(peer)?;
        if let Some(bytes) = sent {
            queue.backlog.subtract(bytes);
            total.subtract(bytes);
        }
        let next = queue.items.pop_front();
        if next.is_none() {
            queues.remove(peer);
            self.queue_removed.notify_waiters();
        }
        next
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

impl<S: Sender> fmt::Debug for Outbox<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outbox").field("backlog", &self.backlog().0).finish_non_exhaustive()
    }
}
