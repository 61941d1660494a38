//! What a worker reports: whether it is receiving, and how it has stopped.

use mesh_core::port::TransportError;
use tokio::sync::{Notify, watch};

use crate::observe::{Labels, SUBSCRIPTION_ACTIVE};

/// Whether a subscription or a served tool is receiving messages.
///
/// If it is not, the error's [kind](TransportError::kind) gives the reason: `NotFound` for a
/// deleted consumer, `Denied` for a revoked permission, `Full` if failing events have filled
/// `max_in_flight`, `Disconnected`, or `Closed`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum SubscriptionState {
    /// The broker is delivering messages.
    Active,
    /// Delivery has stopped, and the SDK is trying to restore it.
    Lost(TransportError),
    /// Delivery has stopped permanently.
    Closed(TransportError),
}

impl SubscriptionState {
    /// Returns whether the broker is delivering messages.
    #[must_use]
    pub fn is_active(&self) -> bool {
        matches!(self, Self::Active)
    }

    /// Returns the reason why delivery has stopped.
    #[must_use]
    pub fn error(&self) -> Option<&TransportError> {
        match self {
            Self::Active => None,
            Self::Lost(error) | Self::Closed(error) => Some(error),
        }
    }
}

/// The outcome of the work that was in flight when a [`Broker`](crate::Broker) was closed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// Handlers that finished, and buffered messages that reached the server.
    pub finished: u64,
    /// Events and calls that were released unhandled. The events will be redelivered.
    pub released: u64,
    /// Outgoing messages that the transport accepted but that may not have reached the server.
    pub lost: u64,
    /// Whether the transport failed to close in time, in which case the counts may be too low.
    pub timed_out: bool,
}

/// The current [`SubscriptionState`] of a worker.
#[derive(Debug)]
pub(crate) struct Status {
    state: watch::Sender<SubscriptionState>,
    pub(super) retry_now: Notify,
    labels: Labels,
}

impl Status {
    pub(super) fn new(labels: Labels) -> Self {
        labels.set(SUBSCRIPTION_ACTIVE, 1);
        Self {
            state: watch::Sender::new(SubscriptionState::Active),
            retry_now: Notify::new(),
            labels,
        }
    }

    pub(crate) fn state(&self) -> SubscriptionState {
        self.state.borrow().clone()
    }

    /// Succeeds if the subscription is active. A lost subscription is retried once, immediately.
    pub(crate) async fn ensure_active(&self) -> Result<(), TransportError> {
        let mut state = self.state.subscribe();
        if matches!(*state.borrow_and_update(), SubscriptionState::Lost(_)) {
            self.retry_now.notify_one();
            // This cannot fail while `self` holds the sender.
            let _ = state.changed().await;
        }
        self.state().error().cloned().map_or(Ok(()), Err)
    }

    pub(super) fn set(&self, state: SubscriptionState) {
        self.labels.set(SUBSCRIPTION_ACTIVE, usize::from(state.is_active()));
        self.state.send_replace(state);
    }

    /// Sets the state to `Closed`. Only the first error is recorded.
    pub(super) fn end(&self, error: TransportError) {
        if !matches!(self.state(), SubscriptionState::Closed(_)) {
            self.set(SubscriptionState::Closed(error));
        }
    }
}
