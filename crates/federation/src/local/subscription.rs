use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::message::Message;
use mesh_core::port::{
    Connection, ErrorKind, ReceiveError, SubscribeOptions, Subscription, TransportError,
};
use mesh_core::subject::Filter;
use mesh_core::time::Backoff;
use tokio::task::coop::unconstrained;

/// The delay before resubscribing.
const RESUBSCRIBE_BACKOFF: Backoff =
    Backoff { min: Duration::from_millis(100), max: Duration::from_secs(10) };

/// A subscription that resubscribes when it ends unexpectedly.
#[derive(Debug)]
pub(crate) struct RetryingSubscription {
    connection: Connection,
    filter: Filter,
    options: SubscribeOptions,
    subscription: Option<Subscription>,
    attempt: u32,
    is_draining: bool,
    /// Whether other realms publish here. A message that the transport refuses then arrives empty,
    /// so that it counts as undecodable and cannot fake a gap.
    pub(crate) untrusted: bool,
}

/// An item from [`RetryingSubscription::next`].
#[derive(Debug)]
pub(crate) enum SubscriptionEvent {
    Message(Message),
    /// Messages may have been missed. Contains their number if it is known.
    Gap(Option<u64>),
    /// The subscription ended or could not be restored. The next call tries to resubscribe.
    Lost(TransportError),
    /// The subscription is active again.
    Resubscribed,
    /// The subscription is drained, or the connection was closed deliberately.
    Closed,
}

impl RetryingSubscription {
    /// Subscribes to `filter`. Messages published after this returns are received.
    pub(crate) async fn open(
        connection: Connection,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<Self, TransportError> {
        let subscription =
            connection.transport().subscribe(filter.clone(), options.clone()).await?;
        let subscription = Some(subscription);
        Ok(Self {
            connection,
            filter,
            options,
            subscription,
            attempt: 0,
            is_draining: false,
            untrusted: false,
        })
    }

    /// Unsubscribes. [`next`](Self::next) still returns the messages that the broker has sent, and
    /// then `Closed`.
    pub(crate) fn drain(&mut self) {
        self.is_draining = true;
        // `unconstrained` prevents an exhausted task budget from making a buffer look empty.
        let drain = |open: Subscription| unconstrained(async { open.drain() }).now_or_never();
        self.subscription = self.subscription.take().and_then(drain);
    }

    /// Returns the next message or state change. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> SubscriptionEvent {
        let Some(subscription) = &mut self.subscription else {
            if self.is_draining {
                return SubscriptionEvent::Closed;
            }
            self.connection.clock().sleep(RESUBSCRIBE_BACKOFF.max_delay(self.attempt)).await;
            let filter = self.filter.clone();
            let subscribe = self.connection.transport().subscribe(filter, self.options.clone());
            return match subscribe.await {
                Ok(subscription) => {
                    self.subscription = Some(subscription);
                    SubscriptionEvent::Resubscribed
                }
                Err(error) => self.handle_error(error),
            };
        };
        match subscription.next().await {
            Some(Ok(message)) => {
                self.attempt = 0;
                SubscriptionEvent::Message(message)
            }
            Some(Err(ReceiveError::Lagged { lost })) => SubscriptionEvent::Gap(Some(lost)),
            Some(Err(ReceiveError::Interrupted)) => SubscriptionEvent::Gap(None),
            Some(Err(ReceiveError::Ended(error))) => self.handle_error(error),
            Some(Err(ReceiveError::Refused { subject, .. })) if self.untrusted => {
                SubscriptionEvent::Message(Message::new(subject, ""))
            }
            // For example, a message that the transport could not convert to a `Message`.
            Some(Err(_)) => SubscriptionEvent::Gap(Some(1)),
            None => SubscriptionEvent::Closed,
        }
    }

    fn handle_error(&mut self, error: TransportError) -> SubscriptionEvent {
        self.subscription = None;
        if error.kind() == ErrorKind::Closed {
            return SubscriptionEvent::Closed;
        }
        self.attempt = self.attempt.saturating_add(1);
        SubscriptionEvent::Lost(error)
    }
}
