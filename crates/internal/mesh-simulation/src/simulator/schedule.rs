use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::port::Clock;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A queue of items that become ready at a scheduled time.
#[derive(Debug)]
pub(crate) struct Schedule<T> {
    /// Ordered by deadline, then by input number.
    entries: Mutex<BTreeMap<(Duration, u64), T>>,
    added: Notify,
}

impl<T> Default for Schedule<T> {
    fn default() -> Self {
        Self { entries: Mutex::default(), added: Notify::new() }
    }
}

impl<T> Schedule<T> {
    pub(crate) fn add(&self, at: Duration, number: u64, item: T) {
        self.entries.lock().insert((at, number), item);
        self.added.notify_one();
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.lock().len()
    }

    /// Returns the deadline of the last item.
    pub(crate) fn last_deadline(&self) -> Option<Duration> {
        self.entries.lock().last_key_value().map(|((at, _), _)| *at)
    }

    /// Waits until the next item is due, and returns it with its input number.
    pub(crate) async fn next(&self, clock: &dyn Clock) -> (u64, T) {
        loop {
            let wait = {
                let mut entries = self.entries.lock();
                let now = clock.monotonic();
                match entries.first_entry() {
                    Some(first) if first.key().0 <= now => {
                        let number = first.key().1;
                        return (number, first.remove());
                    }
                    Some(first) => Some(first.key().0 - now),
                    None => None,
                }
            };
            match wait {
                None => self.added.notified().await,
                Some(wait) => tokio::select! {
                    biased;
                    () = self.added.notified() => {}
                    () = clock.sleep(wait) => {}
                },
            }
        }
    }
}
