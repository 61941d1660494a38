//! Storage ports.
//!
//! [`DedupStore`] deduplicates redelivered events. [`KeyValue`] holds the state that a realm's
//! gateways share.

mod key_value;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::event::EventId;
use crate::name::{ConsumerName, ModuleName};
use crate::subject::Filter;

pub use key_value::{
    BucketName, BucketNameError, Change, Changes, Entry, KeyValue, Precondition, RemoveOutcome,
    Revision, StoreKey, StoreKeyError, WriteOutcome,
};

/// The deduplication key of one event for one handler of one consumer (protocol §3). It includes
/// the verified emitting module, because event IDs are unique only per emitter.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DedupKey {
    /// The consumer: `<node>_<module>`.
    pub consumer: ConsumerName,
    /// The handler's pattern.
    pub handler: Filter,
    /// The emitting module.
    pub module: ModuleName,
    /// The event.
    pub event: EventId,
}

/// The recorded state of a [`DedupKey`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DedupStatus {
    /// The handler has processed the event.
    Processed,
    /// The event is new, or its record has expired.
    New,
    /// The handler started, but no result was recorded because of a crash, a shutdown or a store
    /// failure. It may have done some or all of its work.
    Interrupted,
}

/// A record of processed events, used to skip redeliveries (protocol §3).
///
/// Call [`begin`](Self::begin) before the handler, then [`record`](Self::record) on success or
/// [`forget`](Self::forget) on failure, and settle the delivery last. If a call fails, the event is
/// retried.
#[async_trait]
pub trait DedupStore: Send + Sync + fmt::Debug {
    /// Returns the state of `key` and, unless it was processed, records that its handler starts.
    /// After a crash, the next call returns [`Interrupted`](DedupStatus::Interrupted). A store that
    /// does not survive a crash need not record the start.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the state is unknown. The handler must not run.
    async fn begin(&self, key: &DedupKey) -> Result<DedupStatus, StoreError>;

    /// Records `key` as processed, and keeps the record for at least [`window`](Self::window). A
    /// durable store returns only after syncing it to disk.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the record was not written.
    async fn record(&self, key: DedupKey) -> Result<(), StoreError>;

    /// Clears the start record after a failed handler. A key recorded as processed is unaffected.
    ///
    /// # Errors
    /// Returns [`StoreError`] on failure. The next attempt may then be reported as interrupted.
    async fn forget(&self, key: &DedupKey) -> Result<(), StoreError>;

    /// Returns the minimum retention time of a record.
    fn window(&self) -> Duration;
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
        self.source.as_deref().map(|source| source as &(dyn Error + 'static))
    }
}
