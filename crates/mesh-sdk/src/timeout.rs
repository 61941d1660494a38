//! Timeouts of calls to the transport, and the delays between repeated calls.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

pub(crate) use mesh_core::port::DEFAULT_TIMEOUT;
use mesh_core::port::{self, Clock, ErrorKind, Operation, TransportError};
use mesh_core::time::Backoff;

/// How far a transport may overrun a timeout before the SDK abandons the call.
pub(crate) const TIMEOUT_MARGIN: Duration = Duration::from_millis(250);

/// Delays between attempts to publish one event.
pub(crate) const PUBLISH_BACKOFF: Backoff =
    Backoff { min: Duration::from_millis(100), max: Duration::from_millis(1600) };
/// Delays between retries after a lost subscription, a store error or a refused failure record.
pub(crate) const RECOVERY_BACKOFF: Backoff =
    Backoff { min: Duration::from_millis(100), max: Duration::from_secs(10) };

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
