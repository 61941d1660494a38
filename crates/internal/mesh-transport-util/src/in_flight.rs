//! Counts outgoing operations for the report that `close` returns.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use mesh_core::port::{ErrorKind, TransportError};
use tokio::sync::Notify;

/// Counts in-flight publishes, appends and replies, and their outcomes.
#[derive(Debug, Default)]
pub struct InFlight {
    active: AtomicU64,
    completed: AtomicU64,
    unconfirmed: AtomicU64,
    /// Notified when the last active operation finishes.
    idle: Notify,
}

/// The number of operations with each outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct InFlightCounts {
    /// Operations that succeeded.
    pub completed: u64,
    /// Operations that are still in flight, or that failed without a response from the broker.
    pub lost: u64,
}

/// An operation that counts as in flight until this guard is finished or dropped.
#[derive(Debug)]
pub struct InFlightGuard<A: Deref<Target = InFlight>>(A);

impl InFlight {
    /// Starts tracking an operation.
    pub fn begin(&self) -> InFlightGuard<&Self> {
        self.active.fetch_add(1, Relaxed);
        InFlightGuard(self)
    }

    /// Like [`begin`](Self::begin), but returns a guard that can be moved to another task.
    pub fn begin_owned(self: &Arc<Self>) -> InFlightGuard<Arc<Self>> {
        self.active.fetch_add(1, Relaxed);
        InFlightGuard(Arc::clone(self))
    }

    /// Returns whether no operation is in flight.
    pub fn is_idle(&self) -> bool {
        self.active() == 0
    }

    /// Returns the number of operations in progress.
    pub fn active(&self) -> usize {
        usize::try_from(self.active.load(Relaxed)).unwrap_or(usize::MAX)
    }

    /// Waits until no operation is in flight.
    pub async fn wait_until_idle(&self) {
        loop {
            let notified = self.idle.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if self.is_idle() {
                return;
            }
            notified.await;
        }
    }

    /// Returns the counts so far. Operations that are still in flight count as lost.
    pub fn counts(&self) -> InFlightCounts {
        let lost = self.active.load(Relaxed) + self.unconfirmed.load(Relaxed);
        InFlightCounts { completed: self.completed.load(Relaxed), lost }
    }

    /// Returns the counts of finished operations only, as a baseline for [`InFlightCounts::since`].
    pub fn finished_counts(&self) -> InFlightCounts {
        InFlightCounts {
            completed: self.completed.load(Relaxed),
            lost: self.unconfirmed.load(Relaxed),
        }
    }
}

impl InFlightCounts {
    /// Returns the increase since the earlier snapshot `before`.
    #[must_use]
    pub fn since(self, before: Self) -> Self {
        Self {
            completed: self.completed.saturating_sub(before.completed),
            lost: self.lost.saturating_sub(before.lost),
        }
    }
}

impl<A: Deref<Target = InFlight>> InFlightGuard<A> {
    /// Records the outcome of the operation and passes `result` through.
    ///
    /// If the guard is dropped instead, the operation was cancelled and is not counted.
    ///
    /// # Errors
    /// Returns the error in `result`.
    pub fn finish<T>(self, result: Result<T, TransportError>) -> Result<T, TransportError> {
        use ErrorKind::{Closed, Disconnected, NoQuorum, TimedOut};
        match &result {
            Ok(_) => self.0.completed.fetch_add(1, Relaxed),
            Err(error) if matches!(error.kind(), Closed | Disconnected | NoQuorum | TimedOut) => {
                self.0.unconfirmed.fetch_add(1, Relaxed)
            }
            // The caller receives a definite rejection, so the message does not count as lost.
            Err(_) => 0,
        };
        result
    }
}

impl<A: Deref<Target = InFlight>> Drop for InFlightGuard<A> {
    fn drop(&mut self) {
        if self.0.active.fetch_sub(1, Relaxed) == 1 {
            self.0.idle.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::port::Operation;

    use super::*;

    fn failed(kind: ErrorKind) -> Result<(), TransportError> {
        Err(TransportError::new(kind, Operation::Publish))
    }

    #[test]
    fn counts_each_operation_once_and_ignores_rejections() {
        let in_flight = InFlight::default();
        in_flight.begin().finish(Ok(())).unwrap();
        let before = in_flight.finished_counts();
        let one = in_flight.begin();
        let two = in_flight.begin();
        let three = in_flight.begin();
        let four = in_flight.begin();
        assert!(!in_flight.is_idle());
        one.finish(Ok(())).unwrap();
        two.finish(failed(ErrorKind::Disconnected)).unwrap_err();
        three.finish(failed(ErrorKind::Denied)).unwrap_err();
        assert_eq!(in_flight.counts().since(before), InFlightCounts { completed: 1, lost: 2 });
        drop(four);
        assert_eq!(in_flight.counts().since(before), InFlightCounts { completed: 1, lost: 1 });
        assert!(in_flight.is_idle());
    }
}
