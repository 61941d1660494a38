//! A FIFO lock per key.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

type Queues<K> = Mutex<HashMap<Arc<K>, VecDeque<Arc<Notify>>>>;

/// One queue of tickets per key. A key without tickets uses no memory.
pub(crate) struct KeyedQueue<K>(Arc<Queues<K>>);

impl<K: Eq + Hash + Send + Sync> KeyedQueue<K> {
    pub(crate) fn new() -> Self {
        Self(Arc::default())
    }

    /// Takes the last position in the queue of `key` without waiting.
    pub(crate) fn join(&self, key: K) -> Ticket<K> {
        let (key, waker) = (Arc::new(key), Arc::new(Notify::new()));
        self.0.lock().entry(Arc::clone(&key)).or_default().push_back(Arc::clone(&waker));
        Ticket { queues: Arc::clone(&self.0), key, waker }
    }

    /// Waits for exclusive access to `key`.
    pub(crate) async fn lock(&self, key: K) -> Ticket<K> {
        let ticket = self.join(key);
        ticket.wait().await;
        ticket
    }
}

/// A position in the queue of one key. Dropping it leaves the queue.
pub(crate) struct Ticket<K: Eq + Hash> {
    queues: Arc<Queues<K>>,
    key: Arc<K>,
    waker: Arc<Notify>,
}

impl<K: Eq + Hash + Send + Sync> Ticket<K> {
    pub(crate) fn is_first(&self) -> bool {
        let queues = self.queues.lock();
        let first = queues.get(&self.key).and_then(VecDeque::front);
        first.is_some_and(|first| Arc::ptr_eq(first, &self.waker))
    }

    /// Waits until all earlier tickets of this key have been dropped.
    pub(crate) async fn wait(&self) {
        while !self.is_first() {
            self.waker.notified().await;
        }
    }
}

impl<K: Eq + Hash> Drop for Ticket<K> {
    fn drop(&mut self) {
        let mut queues = self.queues.lock();
        let Some(queue) = queues.get_mut(&self.key) else { return };
        if let Some(position) = queue.iter().position(|waker| Arc::ptr_eq(waker, &self.waker)) {
            queue.remove(position);
        }
        match queue.front() {
            Some(first) => first.notify_one(),
            None => drop(queues.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tickets_are_served_in_order_and_leave_no_entry() {
        let queue = KeyedQueue::new();
        let [first, second, third, other] = ["k", "k", "k", "l"].map(|key| queue.join(key));
        assert!(first.is_first() && other.is_first() && !second.is_first());
        drop(second);
        assert!(!third.is_first());
        drop(first);
        assert!(third.is_first());
        drop((third, other));
        assert!(queue.0.lock().is_empty());
    }
}
