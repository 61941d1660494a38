//! A FIFO lock per key.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

type Queues<K> = Mutex<HashMap<Arc<K>, VecDeque<Arc<Waiter>>>>;

struct Waiter {
    position: u64,
    turn: Notify,
}

/// One queue of tickets per key. A key without tickets uses no memory.
pub(crate) struct KeyedQueue<K>(Arc<Queues<K>>);

impl<K: Eq + Hash + Send + Sync> KeyedQueue<K> {
    pub(crate) fn new() -> Self {
        Self(Arc::default())
    }

    /// Takes a position in the queue of `key`, by default the last, without waiting. Tickets with the
    /// same position have their turn together.
    pub(crate) fn join(&self, key: K, position: Option<u64>) -> Ticket<K> {
        let key = Arc::new(key);
        let mut queues = self.0.lock();
        let queue = queues.entry(Arc::clone(&key)).or_default();
        let position = position.unwrap_or_else(|| queue.back().map_or(0, |last| last.position + 1));
        let waiter = Arc::new(Waiter { position, turn: Notify::new() });
        let index = queue.partition_point(|other| other.position <= position);
        queue.insert(index, Arc::clone(&waiter));
        Ticket { queues: Arc::clone(&self.0), key, waiter }
    }

    /// Waits for exclusive access to `key`.
    pub(crate) async fn lock(&self, key: K) -> Ticket<K> {
        let ticket = self.join(key, None);
        ticket.wait().await;
        ticket
    }
}

/// A position in the queue of one key. Dropping it leaves the queue.
pub(crate) struct Ticket<K: Eq + Hash> {
    queues: Arc<Queues<K>>,
    key: Arc<K>,
    waiter: Arc<Waiter>,
}

impl<K: Eq + Hash + Send + Sync> Ticket<K> {
    pub(crate) fn key(&self) -> &K {
        &self.key
    }

    pub(crate) fn is_last(&self) -> bool {
        let queues = self.queues.lock();
        let last = queues.get(&self.key).and_then(VecDeque::back);
        last.is_some_and(|last| Arc::ptr_eq(last, &self.waiter))
    }

    pub(crate) fn is_first(&self) -> bool {
        let queues = self.queues.lock();
        let first = queues.get(&self.key).and_then(VecDeque::front);
        first.is_some_and(|first| first.position == self.waiter.position)
    }

    /// Waits until all earlier tickets of this key have been dropped.
    pub(crate) async fn wait(&self) {
        while !self.is_first() {
            self.waiter.turn.notified().await;
        }
    }
}

impl<K: Eq + Hash> Drop for Ticket<K> {
    fn drop(&mut self) {
        let mut queues = self.queues.lock();
        let Some(queue) = queues.get_mut(&self.key) else { return };
        if let Some(index) = queue.iter().position(|waiter| Arc::ptr_eq(waiter, &self.waiter)) {
            queue.remove(index);
        }
        // `notify_one` stores the notification if the ticket's task is not waiting yet.
        for waiter in queue.iter().take_while(|waiter| waiter.position == queue[0].position) {
            waiter.turn.notify_one();
        }
        if queue.is_empty() {
            queues.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tickets_are_served_in_order_and_leave_no_entry() {
        let queue = KeyedQueue::new();
        let [first, second, third, other] = ["k", "k", "k", "l"].map(|key| queue.join(key, None));
        assert!(first.is_first() && other.is_first() && !second.is_first());
        drop(second);
        assert!(!third.is_first());
        drop(first);
        assert!(third.is_first());
        drop((third, other));
        assert!(queue.0.lock().is_empty());
    }
}
