//! Retry delays and timeouts.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use mesh_core::event::EventId;
use mesh_core::name::{EventName, ModuleName};
pub(crate) use mesh_core::port::DEFAULT_TIMEOUT;
use mesh_core::port::{self, Clock, ErrorKind, Operation, TransportError};
use mesh_core::store::DedupKey;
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

/// The retries of events that are not due yet, whether they wait in the broker or in this process.
#[derive(Default)]
pub(crate) struct WaitingRetries {
    /// Monotonic times.
    due: BinaryHeap<Reverse<Duration>>,
}

impl WaitingRetries {
    pub(crate) fn count(&mut self, now: Duration) -> usize {
        self.forget_due(now);
        self.due.len()
    }

    pub(crate) fn add(&mut self, now: Duration, delay: Duration) {
        self.forget_due(now);
        self.due.push(Reverse(now.saturating_add(delay)));
    }

    fn forget_due(&mut self, now: Duration) {
        while self.due.peek().is_some_and(|Reverse(due)| *due <= now) {
            self.due.pop();
        }
    }
}

/// Tells an *outage*, in which every event fails, from a few bad events (protocol §3).
#[derive(Default)]
pub(crate) struct OutageDetector {
    /// In monotonic time.
    last_success: Option<Duration>,
    /// The first events that have failed since then.
    failed: HashSet<(ModuleName, EventName, EventId)>,
}

impl OutageDetector {
    /// The default attempts take 363 s, so an outage shows just before its first dead letter.
    const MIN_DURATION: Duration = Duration::from_secs(6 * 60);
    const MIN_EVENTS: usize = 8;

    pub(crate) fn record_success(&mut self, now: Duration) {
        self.last_success = Some(now);
        self.failed.clear();
    }

    pub(crate) fn record_failure(&mut self, key: &DedupKey) {
        if self.failed.len() < Self::MIN_EVENTS {
            self.failed.insert((key.module.clone(), key.name.clone(), key.event.clone()));
        }
    }

    pub(crate) fn has_recent_success(&self, now: Duration) -> bool {
        self.last_success.is_some_and(|time| now.saturating_sub(time) < Self::MIN_DURATION)
    }

    pub(crate) fn is_outage(&self, now: Duration) -> bool {
        !self.has_recent_success(now) && self.failed.len() >= Self::MIN_EVENTS
    }
}
