//! Retry delays and timeouts.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use mesh_core::port::{Clock, ErrorKind, Operation, TransportError, limited};
use mesh_core::time::Backoff;
use mesh_core::topology::{ConsumerRules, StreamName};

/// The timeout of transport calls for which the caller gives none.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// How far a transport may overrun a timeout before the SDK abandons the call.
pub(crate) const MARGIN: Duration = Duration::from_millis(250);

/// Delays between attempts to publish one event.
pub(crate) const PUBLISH_BACKOFF: Backoff =
    Backoff { min: Duration::from_millis(100), max: Duration::from_millis(1600) };
/// Delays between attempts to reopen a lost subscription.
pub(crate) const REOPEN_BACKOFF: Backoff =
    Backoff { min: Duration::from_millis(100), max: Duration::from_secs(10) };

/// Exponential backoff between the attempts of a failed event.
///
/// The number of attempts is a setting of the consumer on the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "a backoff has two bounds")]
pub struct RetryPolicy {
    /// The delay after the first attempt. Default: 1 s.
    pub first: Duration,
    /// The maximum delay, at most [`LONGEST`](Self::LONGEST). Default: 60 s.
    pub longest: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self { first: Duration::from_secs(1), longest: Duration::from_secs(60) }
    }
}

impl RetryPolicy {
    /// The upper limit of any retry delay: 15 minutes.
    ///
    /// Without delayed redelivery the SDK holds the event for the whole delay, and RabbitMQ closes
    /// a channel that holds a delivery for 30 minutes.
    pub const LONGEST: Duration = Duration::from_secs(15 * 60);

    /// The longest time that all attempts of an event can take, including acknowledgement timeouts
    /// and delays: 77.5 minutes. A [`HandledStore`](mesh_core::store::HandledStore) must keep its
    /// entries at least this long (protocol §3).
    pub const SPAN: Duration = {
        let rules = ConsumerRules::of(StreamName::Events);
        let attempts = match rules.max_deliver {
            Some(attempts) => attempts,
            // Unlimited attempts have no finite span; cover one redelivery.
            None => 2,
        };
        Self::LONGEST.saturating_add(rules.ack_wait).saturating_mul(attempts)
    };

    /// Returns the delay after attempt number `attempt`, counted from 1.
    ///
    /// ```
    /// use mesh_sdk::RetryPolicy;
    /// use std::time::Duration;
    ///
    /// let policy = RetryPolicy::default();
    /// assert_eq!(policy.after(1), Duration::from_secs(1));
    /// assert_eq!(policy.after(4), Duration::from_secs(8));
    /// assert_eq!(policy.after(99), Duration::from_secs(60));
    /// ```
    #[must_use]
    pub fn after(&self, attempt: u32) -> Duration {
        Backoff { min: self.first, max: self.longest }.longest(attempt.saturating_sub(1))
    }
}

/// Returns between half of `delay` and `delay`, so that modules do not all retry at once. The
/// result is a function of the arguments, which keeps simulations reproducible.
pub(crate) fn jitter(delay: Duration, name: &str, attempt: u32) -> Duration {
    let mut hasher = DefaultHasher::new();
    (name, attempt).hash(&mut hasher);
    delay / 2 + delay * u32::try_from(hasher.finish() % 1024).unwrap_or_default() / 2048
}

/// Awaits a transport call that was given `timeout`, and fails if it overruns by [`MARGIN`].
pub(crate) async fn within<T>(
    clock: &dyn Clock,
    timeout: Duration,
    operation: Operation,
    call: impl Future<Output = Result<T, TransportError>> + Send,
) -> Result<T, TransportError> {
    limited(clock, timeout.saturating_add(MARGIN), call).await.unwrap_or_else(|| {
        let error = TransportError::new(ErrorKind::TimedOut, operation);
        Err(error.detail("the transport exceeded its timeout"))
    })
}
