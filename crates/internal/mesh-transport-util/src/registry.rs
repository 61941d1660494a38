//! Tracks the subscriptions of a connection across reconnects.

use std::collections::{BTreeSet, HashMap};
use std::pin::pin;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The subscriptions of a connection, by ID.
#[derive(Debug, Default)]
pub struct SubscriptionRegistry {
    inner: Mutex<Inner>,
    removed: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    /// The session in which each subscription was last established.
    sessions: HashMap<u64, u64>,
    /// Subscriptions that the application has dropped, but that may still be active on the broker.
    dropped: BTreeSet<u64>,
}

impl SubscriptionRegistry {
    /// Records that subscription `id` is established in `session`.
    pub fn register(&self, id: u64, session: u64) {
        self.inner.lock().sessions.insert(id, session);
    }

    /// Records that the application has dropped subscription `id`.
    pub fn mark_dropped(&self, id: u64) {
        let mut inner = self.inner.lock();
        if inner.sessions.contains_key(&id) {
            inner.dropped.insert(id);
        }
    }

    /// Removes subscription `id`. Call this after its unsubscribe has been passed to the client
    /// library.
    pub fn remove(&self, id: u64) {
        let mut inner = self.inner.lock();
        inner.sessions.remove(&id);
        inner.dropped.remove(&id);
        drop(inner);
        self.removed.notify_waiters();
    }

    /// Returns whether all subscriptions are established in `session`.
    pub(crate) fn all_in_session(&self, session: u64) -> bool {
        self.inner.lock().sessions.values().all(|current| *current == session)
    }

    /// Returns the number of subscriptions.
    pub fn count(&self) -> usize {
        self.inner.lock().sessions.len()
    }

    /// Waits until the subscriptions that were dropped before this call have been removed.
    pub async fn wait_for_unsubscribes(&self) {
        let dropped = self.inner.lock().dropped.clone();
        self.wait_until(|inner| inner.dropped.is_disjoint(&dropped)).await;
    }

    /// Waits until all subscriptions have been removed.
    pub async fn wait_until_empty(&self) {
        self.wait_until(|inner| inner.sessions.is_empty()).await;
    }

    async fn wait_until(&self, done: impl Fn(&Inner) -> bool) {
        loop {
            let mut removed = pin!(self.removed.notified());
            removed.as_mut().enable();
            if done(&self.inner.lock()) {
                return;
            }
            removed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn wait_ignores_subscriptions_dropped_later() {
        let registry = SubscriptionRegistry::default();
        (1..=3).for_each(|id| registry.register(id, 1));
        assert!(registry.wait_for_unsubscribes().now_or_never().is_some());
        registry.mark_dropped(1);
        let mut waiting = pin!(registry.wait_for_unsubscribes());
        assert!(waiting.as_mut().now_or_never().is_none());
        registry.mark_dropped(2);
        registry.remove(1);
        assert!(waiting.now_or_never().is_some());
        assert!(registry.wait_for_unsubscribes().now_or_never().is_none());
        assert!(registry.wait_until_empty().now_or_never().is_none());
        (2..=3).for_each(|id| registry.remove(id));
        assert!(registry.wait_until_empty().now_or_never().is_some());
    }

    #[test]
    fn dropping_removed_subscription_has_no_effect() {
        let registry = SubscriptionRegistry::default();
        registry.register(1, 1);
        registry.remove(1);
        registry.mark_dropped(1);
        assert!(registry.wait_for_unsubscribes().now_or_never().is_some());
    }
}
