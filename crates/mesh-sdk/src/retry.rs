//! Retry delays and timeouts.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use mesh_core::port::{self, Clock, ErrorKind, Operation, TransportError};
use mesh_core::time::Backoff;
use mesh_core::topology::{ConsumerConfig, StreamName};

/// The timeout of transport calls for which the caller gives none.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// How far a transport may overrun a timeout before the SDK abandons the call.
pub(crate) const TIMEOUT_MARGIN: Duration = Duration::from_millis(250);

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
    pub initial_delay: Duration,
    /// The maximum delay, at most [`MAX_DELAY`](Self::MAX_DELAY). Default: 60 s.
    pub max_delay: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self { initial_delay: Duration::from_secs(1), max_delay: Duration::from_secs(60) }
    }
}

impl RetryPolicy {
    /// The upper limit of any retry delay: 15 minutes.
    ///
    /// If the broker cannot delay redelivery, the SDK holds the event for the whole delay. The
    /// limit exists because RabbitMQ closes a channel that holds a delivery for 30 minutes.
    pub const MAX_DELAY: Duration = Duration::from_secs(15 * 60);

    /// The longest time that all attempts of an event can take, including acknowledgement timeouts
    /// and delays: 77.5 minutes. A [`DedupStore`](mesh_core::store::DedupStore) must keep its
    /// entries at least this long (protocol §3).
    pub const MAX_RETRY_WINDOW: Duration = {
        let config = ConsumerConfig::for_stream(StreamName::Events);
        let attempts = match config.max_deliver {
            Some(attempts) => attempts,
            // With unlimited attempts no window is long enough, so allow for one redelivery.
            None => 2,
        };
        Self::MAX_DELAY.saturating_add(config.ack_wait).saturating_mul(attempts)
    };

    /// Returns the delay after attempt number `attempt`, counted from 1.
    ///
    /// ```
    /// use mesh_sdk::RetryPolicy;
    /// use std::time::Duration;
    ///
    /// let policy = RetryPolicy::default();
    /// assert_eq!(policy.delay_after(1), Duration::from_secs(1));
    /// assert_eq!(policy.delay_after(4), Duration::from_secs(8));
    /// assert_eq!(policy.delay_after(99), Duration::from_secs(60));
    /// ```
    #[must_use]
    pub fn delay_after(&self, attempt: u32) -> Duration {
        Backoff { min: self.initial_delay, max: self.max_delay }
            .max_delay(attempt.saturating_sub(1))
    }
}

/// Returns between half of `delay` and `delay`, so that modules do not all retry at once. The
/// result is a function of the arguments, which keeps simulations reproducible.
pub(crate) fn jitter(delay: Duration, name: &str, attempt: u32) -> Duration {
    let mut hasher = DefaultHasher::new();
    (name, attempt).hash(&mut hasher);
    delay / 2 + delay * u32::try_from(hasher.finish() % 1024).unwrap_or_default() / 2048
}

/// Awaits a transport call whose own timeout is `duration`, and fails if it overruns by
/// [`TIMEOUT_MARGIN`].
pub(crate) async fn with_timeout<T>(
    clock: &dyn Clock,
    duration: Duration,
    operation: Operation,
    call: impl Future<Output = Result<T, TransportError>> + Send,
) -> Result<T, TransportError> {
    port::timeout(clock, duration.saturating_add(TIMEOUT_MARGIN), call).await.unwrap_or_else(|| {
        let error = TransportError::new(ErrorKind::TimedOut, operation);
        Err(error.with_detail("the transport exceeded its timeout"))
    })
}
