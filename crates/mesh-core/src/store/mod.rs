//! Storage ports.
//!
//! [`DedupStore`] deduplicates redelivered events. [`KeyValue`] holds the state that a realm's
//! gateways share.

mod fingerprint;
mod key_value;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
pub use fingerprint::Fingerprint;
pub use key_value::{
    BucketName, BucketNameError, Change, Changes, Entry, KeyValue, Precondition, RemoveOutcome,
    Revision, StoreKey, StoreKeyError, WriteOutcome,
};

use crate::event::EventId;
use crate::name::{ConsumerName, EventName, ModuleName};
use crate::subject::Filter;
use crate::time::Timestamp;

/// The deduplication key of one event for one handler of one consumer (protocol §3).
///
/// Publishers choose IDs, so an ID alone does not identify an event. The verified module keeps one
/// emitter from suppressing another's events, and the name lets `order.placed` and `order.paid` both
/// use the order's number.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DedupKey {
    /// The consumer, by default `<node>_<module>`.
    pub consumer: ConsumerName,
    /// The handler's pattern.
    pub handler: Filter,
    /// The emitting module.
    pub module: ModuleName,
    /// The event's name, without the module.
    pub name: EventName,
    /// The event's ID.
    pub event: EventId,
}

/// Identifies the runs of one handler for one event.
///
/// A success is recorded for the [`DedupKey`]. Failures and interruptions are counted separately for
/// the original event and for each replay, so a replayed dead letter starts with fresh attempts. An
/// event that is published again after its final failure counts as a replay.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RunKey {
    /// The handler and the event.
    pub key: DedupKey,
    /// The `x-replay-id` of a replayed dead letter, a hash that identifies one publish, or `None` for
    /// the original event.
    pub replay: Option<u64>,
}

/// The unsuccessful runs of a [`RunKey`]. The default value describes a new event.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunHistory {
    /// The number of runs that failed or timed out.
    pub failures: u32,
    /// The number of runs since the last failure whose process died.
    pub interruptions: u32,
    /// Whether a run since the last failure was cancelled by a shutdown.
    pub cancelled: bool,
    /// The latest failure.
    pub last_failure: Option<RunFailure>,
}

/// A failed handler run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunFailure {
    /// The handler's error message, at most 512 bytes.
    pub error: String,
    /// The earliest time of the next run, or `None` if there must be none.
    pub retry_at: Option<Timestamp>,
    /// The time from the failure to `retry_at`, in milliseconds. It limits the wait if the clock is
    /// set back.
    pub delay_ms: u32,
}

/// How a handler run ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunOutcome {
    /// The handler processed the event, which has this fingerprint.
    Succeeded(Fingerprint),
    /// The handler returned an error, panicked or timed out.
    Failed(RunFailure),
    /// The handler was stopped by a shutdown. This uses no attempt.
    Cancelled,
}

impl RunOutcome {
    /// Returns the fingerprint of a success.
    #[must_use]
    pub fn fingerprint(&self) -> Option<Fingerprint> {
        if let Self::Succeeded(fingerprint) = self { Some(*fingerprint) } else { None }
    }
}

impl RunHistory {
    /// Returns the history after a run with this outcome, or `None` after a success.
    #[must_use]
    pub fn after(self, outcome: RunOutcome) -> Option<Self> {
        match outcome {
            RunOutcome::Succeeded(_) => None,
            RunOutcome::Failed(failure) => Some(Self {
                failures: self.failures.saturating_add(1),
                last_failure: Some(failure),
                ..Self::default()
            }),
            RunOutcome::Cancelled => Some(Self { cancelled: true, ..self }),
        }
    }
}

/// The result of [`DedupStore::begin`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DedupStatus {
    /// The run is recorded as started, and the handler may run.
    Started,
    /// The handler has processed an event with this key, and this is the fingerprint of that success.
    Processed(Fingerprint),
    /// Another process that shares the store is running the handler for this event.
    Running,
    /// The history differs from the expected one, so no run was started.
    Changed(RunHistory),
}

/// A record of handler runs, used to skip redeliveries, count attempts and identify an event that
/// kills its process (protocol §3).
///
/// Call [`begin`](Self::begin) before the handler and [`finish`](Self::finish) after it, and settle
/// the delivery last. The store only keeps the record. The caller decides whether to retry.
#[async_trait]
pub trait DedupStore: Send + Sync + fmt::Debug {
    /// Records that this process starts a run, if the event is unprocessed and its history equals
    /// `expected`.
    ///
    /// A run that another process started and never finished is [`Running`](DedupStatus::Running)
    /// while that process lives. Afterwards it counts as one interruption. A run that this process
    /// started counts as neither. A store that does not outlive its process need not record starts.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the state is unknown. The handler must not run.
    async fn begin(&self, run: &RunKey, expected: &RunHistory) -> Result<DedupStatus, StoreError>;

    /// Ends a run and updates its history as [`RunHistory::after`] does. In a durable store, the
    /// outcome survives a crash of the process.
    ///
    /// The run need not have begun, but [`Cancelled`](RunOutcome::Cancelled) has no effect on one
    /// that this process has not started.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the outcome was not recorded.
    async fn finish(&self, run: &RunKey, outcome: RunOutcome) -> Result<(), StoreError>;

    /// Records that this process is shutting down during one of its runs. The run continues, but
    /// counts as cancelled instead of interrupted if the process dies. Other runs are unaffected.
    ///
    /// The default does nothing, which suits a store that does not record starts.
    ///
    /// # Errors
    /// Returns [`StoreError`] if this was not recorded.
    async fn mark_stopping(&self, _run: &RunKey) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns how long a record is kept, unless the store reaches its capacity.
    fn window(&self) -> Duration;

    /// Returns whether every process that takes over from this one sees its records. An ordered key
    /// then need not wait until NATS has confirmed an acknowledgement. Default: `false`.
    fn is_shared(&self) -> bool {
        false
    }

    /// Returns where the records are kept, such as a file's path. It is logged, so it must not
    /// contain a secret. Default: the name of the type.
    fn location(&self) -> String {
        std::any::type_name::<Self>().to_owned()
    }
}

/// A store failure with its kind, a description and an optional cause.
#[derive(Debug, Clone)]
pub struct StoreError {
    kind: StoreErrorKind,
    detail: Cow<'static, str>,
    source: Option<Arc<dyn Error + Send + Sync>>,
}

/// The kinds of [`StoreError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum StoreErrorKind {
    /// The store is unreachable, closed or timed out.
    #[error("unavailable")]
    Unavailable,
    /// The disk is full or a quota is reached.
    #[error("full")]
    Full,
    /// A value exceeds the size limit.
    #[error("too large")]
    TooLarge,
    /// The stored data is corrupt.
    #[error("corrupt")]
    Corrupt,
    /// Any other failure.
    #[error("failed")]
    Other,
}

impl StoreError {
    /// Creates an error. `detail` must not contain secrets.
    #[must_use]
    pub fn new(kind: StoreErrorKind, detail: impl Into<Cow<'static, str>>) -> Self {
        Self { kind, detail: detail.into(), source: None }
    }

    /// Attaches the cause.
    #[must_use]
    pub fn with_source(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Returns the kind of failure.
    #[must_use]
    pub fn kind(&self) -> StoreErrorKind {
        self.kind
    }

    /// Returns `true` if the same call may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self.kind, StoreErrorKind::Unavailable | StoreErrorKind::Full)
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "store: {}", self.kind)?;
        if !self.detail.is_empty() {
            write!(f, " ({})", self.detail)?;
        }
        Ok(())
    }
}

impl Error for StoreError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        crate::text::unquoted_cause(&self.detail, self.source.as_deref()?)
    }
}
