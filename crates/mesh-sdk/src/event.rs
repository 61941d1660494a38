use std::fmt;
use std::time::Duration;

use mesh_core::event::Event;
use mesh_core::name::{ConsumerName, EventName, ModuleName};
use mesh_core::port::Reason;
use mesh_core::text::error_chain;
use serde::de::DeserializeOwned;

use crate::observe::{HandlerContext, HandlerFailure};

/// An event passed to a handler.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ReceivedEvent {
    /// The module that emitted the event, according to its subject.
    pub module: ModuleName,
    /// Whether the broker guarantees [`module`](Self::module). It is `false` only on RabbitMQ, for
    /// [legacy modules](mesh_core::credential::LegacyModules). A bus without permissions guarantees
    /// nothing, regardless of this field.
    pub sender_verified: bool,
    /// The name of the event.
    pub name: EventName,
    /// The event's ID, timestamp, causation and data.
    pub event: Event,
    /// The consumer that delivered the event.
    pub consumer: ConsumerName,
    /// The attempt number: one more than the number of times that this handler has failed for this
    /// event. A replay starts at 1 again.
    pub attempt: u32,
    /// Whether the event is a replayed dead letter.
    pub replayed: bool,
    /// Whether an earlier run of this handler for this event started but did not finish, because
    /// the process was killed or the [`Broker`](crate::Broker) was closed, or because the store or
    /// a full stream held it up. That run may have had side effects.
    ///
    /// This requires a [deduplication store](crate::BrokerBuilder::dedup_store) that outlives the
    /// process, such as the one that `connect` opens.
    pub interrupted: bool,
    /// What the messages that this handler sends inherit.
    pub context: HandlerContext,
}

impl ReceivedEvent {
    /// Deserializes the event data.
    ///
    /// # Errors
    /// Returns a [rejection](HandlerError::reject), because a retry would see the same data. Its
    /// reason is `undecodable`, and it names the field.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, HandlerError> {
        crate::decode::decode(self.event.data(), "data")
            .map_err(|error| HandlerError::reject(Reason::undecodable(error).as_str()))
    }
}

/// An error returned by an event handler. It determines whether the event is retried or
/// dead-lettered.
///
/// Every [`Error`](std::error::Error) converts into a retry, so `?` works in a handler. The
/// message includes the error's causes. It is logged, and on NATS stored in the dead letter. That
/// blanket conversion prevents this type from implementing `Error` itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandlerError {
    message: String,
    action: Action,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Retry { delay: Option<Duration> },
    Reject,
    Cancel,
    AwaitStore,
}

impl HandlerError {
    /// Retries the event after the delay given by the [`RetryPolicy`](crate::RetryPolicy).
    #[must_use]
    pub fn retry(message: impl Into<String>) -> Self {
        Self { message: message.into(), action: Action::Retry { delay: None } }
    }

    /// Retries the event after `delay`, which is capped at
    /// [`RetryPolicy::MAX_DELAY`](crate::RetryPolicy::MAX_DELAY).
    ///
    /// Use this when another service limits the rate of calls. Unless `max_attempts` is set, the
    /// event has 50 attempts.
    #[must_use]
    pub fn retry_after(message: impl Into<String>, delay: Duration) -> Self {
        Self { message: message.into(), action: Action::Retry { delay: Some(delay) } }
    }

    /// Dead-letters the event without retrying it.
    ///
    /// If another handler of the same event requests a retry, the event is dead-lettered once that
    /// handler has succeeded or used up its attempts. The rejecting handler does not run again in
    /// the meantime.
    #[must_use]
    pub fn reject(message: impl Into<String>) -> Self {
        Self { message: message.into(), action: Action::Reject }
    }

    /// Reports that the handler has stopped early, because [`close`](crate::Broker::close) was
    /// called. The event is requeued without using an attempt, and its next run is marked as
    /// [interrupted](ReceivedEvent::interrupted). While the broker is open, this is an ordinary retry.
    #[must_use]
    pub fn cancelled() -> Self {
        Self { message: "the handler was cancelled".to_owned(), action: Action::Cancel }
    }

    /// Reports that the database which holds the [deduplication store](crate::BrokerBuilder::dedup_store)
    /// is unavailable. The event is held without using an attempt, and runs again, marked as
    /// [interrupted](ReceivedEvent::interrupted), after a second or once the store has recovered.
    #[must_use]
    pub fn store_unavailable(message: impl Into<String>) -> Self {
        Self { message: message.into(), action: Action::AwaitStore }
    }

    pub(crate) fn is_store_unavailable(&self) -> bool {
        self.action == Action::AwaitStore
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.action == Action::Cancel
    }

    /// Returns whether the error requests a retry.
    pub(crate) fn is_retry(&self) -> bool {
        self.action != Action::Reject
    }

    /// Returns the delay passed to [`retry_after`](Self::retry_after).
    pub(crate) fn delay(&self) -> Option<Duration> {
        match self.action {
            Action::Retry { delay } => delay,
            Action::Reject | Action::Cancel | Action::AwaitStore => None,
        }
    }
}

impl HandlerFailure for HandlerError {
    fn from_panic(message: String) -> Self {
        Self::retry(message)
    }

    fn kind(&self) -> &'static str {
        if self.is_retry() { "retry" } else { "reject" }
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl<E: std::error::Error> From<E> for HandlerError {
    fn from(error: E) -> Self {
        Self::retry(error_chain(&error))
    }
}
