//! A bounded subscription buffer that reports dropped messages.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use mesh_core::port::{ReceiveError, TransportError};
use parking_lot::Mutex;

/// A bounded buffer between the task that receives a subscription's messages and the subscriber.
///
/// Items that do not fit are dropped, and reported as [`ReceiveError::Lagged`] at the position of
/// the gap.
#[derive(Debug)]
pub struct Queue<T> {
    shared: Mutex<Shared<T>>,
    capacity: usize,
}

#[derive(Debug)]
struct Shared<T> {
    entries: VecDeque<Result<T, ReceiveError>>,
    items: usize,
    /// The number of items dropped since the last entry.
    lost: u64,
    /// Whether an unknown number of items may have been missed since the last entry.
    interrupted: bool,
    end: Option<Option<TransportError>>,
    waker: Option<Waker>,
}

impl<T> Queue<T> {
    /// Creates a queue that holds up to `capacity` items.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self { shared: Mutex::default(), capacity }
    }

    /// Adds an item. If the queue is full, the item is dropped and counted as lost.
    pub fn push(&self, item: T) {
        let mut shared = self.shared.lock();
        if shared.items >= self.capacity {
            shared.lost += 1;
            return;
        }
        shared.report_gap();
        shared.items += 1;
        shared.entries.push_back(Ok(item));
        wake(shared);
    }

    /// Adds an error that does not end the subscription.
    ///
    /// If too many entries are already queued, the error is dropped and counted as a lost item.
    pub fn push_error(&self, error: ReceiveError) {
        let mut shared = self.shared.lock();
        if shared.entries.len() >= self.capacity.saturating_mul(2).max(16) {
            shared.lost += 1;
            return;
        }
        shared.report_gap();
        shared.entries.push_back(Err(error));
        wake(shared);
    }

    /// Reports [`ReceiveError::Interrupted`] after the buffered entries. Consecutive calls are
    /// reported once.
    pub fn interrupt(&self) {
        let mut shared = self.shared.lock();
        shared.interrupted = true;
        wake(shared);
    }

    /// Ends the queue after the buffered entries. `error` is `None` if it was closed deliberately.
    pub fn end(&self, error: Option<TransportError>) {
        let mut shared = self.shared.lock();
        shared.end.get_or_insert(error);
        wake(shared);
    }

    /// Polls for the next entry. Returns `None` once the queue has ended.
    pub fn poll(&self, context: &mut Context<'_>) -> Poll<Option<Result<T, ReceiveError>>> {
        let mut shared = self.shared.lock();
        if shared.entries.is_empty() {
            shared.report_gap();
        }
        if let Some(entry) = shared.entries.pop_front() {
            shared.items -= usize::from(entry.is_ok());
            return Poll::Ready(Some(entry));
        }
        match &mut shared.end {
            Some(end) => Poll::Ready(end.take().map(|error| Err(ReceiveError::Ended(error)))),
            None => {
                let waker = context.waker();
                if !shared.waker.as_ref().is_some_and(|current| current.will_wake(waker)) {
                    shared.waker = Some(waker.clone());
                }
                Poll::Pending
            }
        }
    }
}

impl<T> Default for Shared<T> {
    fn default() -> Self {
        let entries = VecDeque::new();
        Self { entries, items: 0, lost: 0, interrupted: false, end: None, waker: None }
    }
}

impl<T> Shared<T> {
    /// Queues errors for any losses or interruption since the last entry.
    fn report_gap(&mut self) {
        if self.lost > 0 {
            let lost = std::mem::take(&mut self.lost);
            self.entries.push_back(Err(ReceiveError::Lagged { lost }));
        }
        if std::mem::take(&mut self.interrupted) {
            self.entries.push_back(Err(ReceiveError::Interrupted));
        }
    }
}

fn wake<T>(mut shared: parking_lot::MutexGuard<'_, Shared<T>>) {
    let waker = shared.waker.take();
    drop(shared);
    if let Some(waker) = waker {
        waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::port::{ErrorKind, Operation};

    use super::*;

    /// Returns the entries that are ready, as text.
    fn read(queue: &Queue<u8>) -> Vec<String> {
        let mut entries = Vec::new();
        let mut context = Context::from_waker(Waker::noop());
        while let Poll::Ready(next) = queue.poll(&mut context) {
            match next {
                Some(Ok(item)) => entries.push(item.to_string()),
                Some(Err(ReceiveError::Lagged { lost })) => entries.push(format!("lost {lost}")),
                Some(Err(ReceiveError::Interrupted)) => entries.push("interrupted".to_owned()),
                Some(Err(other)) => entries.push(other.to_string()),
                None => return entries,
            }
        }
        entries
    }

    #[test]
    fn overflow_is_reported_in_order() {
        let queue = Queue::new(2);
        (1..=5).for_each(|item| queue.push(item));
        assert_eq!(read(&queue), ["1", "2", "lost 3"]);
        queue.push(6);
        assert_eq!(read(&queue), ["6"]);
    }

    #[test]
    fn repeated_interruptions_are_coalesced() {
        let queue = Queue::new(2);
        for item in 0..100 {
            queue.push(item);
            queue.interrupt();
        }
        assert_eq!(read(&queue), ["0", "interrupted", "1", "lost 98", "interrupted"]);
        queue.interrupt();
        assert_eq!(read(&queue), ["interrupted"]);
    }

    #[test]
    fn errors_are_bounded_and_overflow_is_counted() {
        let queue: Queue<u8> = Queue::new(1);
        (0..20).for_each(|_| queue.push_error(ReceiveError::Lagged { lost: 1 }));
        let entries = read(&queue);
        assert_eq!((entries.len(), entries.last().map(String::as_str)), (17, Some("lost 4")));
    }

    #[test]
    fn end_is_reported_once_after_buffered_items() {
        let queue = Queue::new(1);
        queue.push(1);
        queue.push(2);
        queue.end(Some(TransportError::new(ErrorKind::Denied, Operation::Subscribe)));
        queue.end(None);
        assert_eq!(read(&queue), ["1", "lost 1", "the subscription ended"]);
        assert!(read(&queue).is_empty());
    }
}
