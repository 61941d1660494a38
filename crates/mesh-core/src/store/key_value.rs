//! The key-value store port.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_core::Stream;

use super::StoreError;
use crate::text::impl_text;

/// A bucket of expiring entries shared between processes, for leases, sessions and replay entries
/// (protocol §8). All handles with the same bucket name see the same entries.
///
/// Anyone with access to the bucket can write any entry, so readers must validate values.
///
/// Each bullet names a case of the store suite in `mesh-conformance`.
#[async_trait]
pub trait KeyValue: Send + Sync + fmt::Debug {
    /// Returns the entry for `key` unless it is absent or expired.
    ///
    /// - `read_returns_written_value`: the exact bytes, even if empty, and the revision from
    ///   `write`.
    /// - `read_returns_none_if_absent`: for a key that was never written or was removed.
    /// - `read_returns_none_if_expired`.
    /// - `read_sees_write_from_other_handle`: as soon as that write has returned.
    /// - `read_is_scoped_to_bucket`: buckets have separate keys.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the store cannot be read.
    async fn read(&self, key: &StoreKey) -> Result<Option<Entry>, StoreError>;

    /// Writes `value` with the given `lifetime` if the current entry matches `precondition`.
    ///
    /// A store may round the lifetime up to whole seconds, so put an exact expiry time in the
    /// value. If the store's reply is lost, the adapter finds out whether the write took effect, so
    /// that a retried write does not report a conflict with its own first attempt.
    ///
    /// - `write_if_absent_succeeds_once`: a second write returns `Conflict` and changes
    ///   nothing.
    /// - `write_if_revision_requires_exact_match`: an older, removed or unknown revision
    ///   conflicts.
    /// - `write_without_precondition_replaces_entry`.
    /// - `write_increases_revision`: revisions increase across the bucket, even after removal or
    ///   expiry.
    /// - `write_has_one_winner_under_contention`: of concurrent writes with the same precondition,
    ///   one succeeds.
    /// - `write_treats_expired_entry_as_absent`: an expired entry is absent.
    /// - `write_resets_lifetime`: the new lifetime applies, whether shorter or longer.
    /// - `write_at_limit_succeeds`: a value of exactly [`max_value_bytes`](Self::max_value_bytes)
    ///   bytes is accepted.
    /// - `write_over_limit_is_too_large`: [`TooLarge`](super::StoreErrorKind::TooLarge), and
    ///   the entry is unchanged.
    /// - `write_to_full_bucket_fails`: [`Full`](super::StoreErrorKind::Full) for a new key.
    ///   Existing entries can be replaced or removed and are never evicted. [if the harness can
    ///   limit the size]
    /// - `write_during_outage_is_unavailable`: all calls fail with a retryable error. [if
    ///   the harness can stop the store]
    ///
    /// # Errors
    /// Returns [`StoreError`] if the operation is not confirmed. It may still have taken effect.
    async fn write(
        &self,
        key: &StoreKey,
        value: Bytes,
        lifetime: Duration,
        precondition: Precondition,
    ) -> Result<WriteOutcome, StoreError>;

    /// Removes the entry if it has `revision`, or unconditionally for `None`.
    ///
    /// - `remove_deletes_entry`: the key is then absent for reads and writes.
    /// - `remove_with_wrong_revision_conflicts`: the entry stays.
    /// - `remove_succeeds_if_absent`: removing an absent or expired entry succeeds for any
    ///   revision.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the operation is not confirmed. It may still have taken effect.
    async fn remove(
        &self,
        key: &StoreKey,
        revision: Option<Revision>,
    ) -> Result<RemoveOutcome, StoreError>;

    /// Streams the current entries in any order and then all changes, until the stream is dropped.
    ///
    /// - `watch_yields_snapshot_then_caught_up`: [`Change::CaughtUp`] arrives once, even for an
    ///   empty bucket. A concurrently written entry may appear in its newer state, or twice.
    /// - `watch_yields_changes_in_order`: both writes and removals, for each key.
    /// - `watch_reports_expiry`: as a removal. It may be skipped if the key is written again.
    /// - `watch_misses_no_concurrent_write`: after `CaughtUp`, the watcher has the complete bucket.
    /// - `watch_fails_when_lagging`: a slow watcher gets an error instead of a
    ///   gap and must watch again. [if the harness knows the buffer size]
    /// - `watch_fails_on_outage`: even when idle. [if the harness can stop
    ///   the store]
    ///
    /// # Errors
    /// Returns [`StoreError`] if the store cannot be read.
    async fn watch(&self) -> Result<Changes, StoreError>;

    /// Returns the maximum value size in bytes.
    fn max_value_bytes(&self) -> usize;
}

/// A stored value and its revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// The revision of the last write.
    pub revision: Revision,
}

/// An opaque number that identifies and orders the writes of a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub u64);

/// The precondition of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precondition {
    /// The key is absent or expired.
    Absent,
    /// The key has exactly this revision.
    Revision(Revision),
    /// No precondition.
    Any,
}

/// The result of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum WriteOutcome {
    /// The write succeeded with this revision.
    Done(Revision),
    /// The precondition failed and nothing changed.
    Conflict,
}

/// The result of a removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum RemoveOutcome {
    /// The entry no longer exists.
    Done,
    /// The precondition failed and nothing changed.
    Conflict,
}

/// A change in a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A key was written, or existed when the watch began.
    Written(StoreKey, Entry),
    /// A key was removed or has expired.
    Removed(StoreKey),
    /// All initial entries have been delivered.
    CaughtUp,
}

/// A stream of changes that ends after the first error.
pub type Changes = Pin<Box<dyn Stream<Item = Result<Change, StoreError>> + Send>>;

#[async_trait]
impl<S: KeyValue + ?Sized> KeyValue for Arc<S> {
    async fn read(&self, key: &StoreKey) -> Result<Option<Entry>, StoreError> {
        (**self).read(key).await
    }

    async fn write(
        &self,
        key: &StoreKey,
        value: Bytes,
        lifetime: Duration,
        precondition: Precondition,
    ) -> Result<WriteOutcome, StoreError> {
        (**self).write(key, value, lifetime, precondition).await
    }

    async fn remove(
        &self,
        key: &StoreKey,
        revision: Option<Revision>,
    ) -> Result<RemoveOutcome, StoreError> {
        (**self).remove(key, revision).await
    }

    async fn watch(&self) -> Result<Changes, StoreError> {
        (**self).watch().await
    }

    fn max_value_bytes(&self) -> usize {
        (**self).max_value_bytes()
    }
}

/// The key of an entry in a [`KeyValue`] bucket.
///
/// - 1 to 180 bytes of `A–Z a–z 0–9 - _ = .`, which every store accepts unescaped.
/// - No leading, trailing or consecutive dots.
///
/// Hash or encode untrusted text to obtain a key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoreKey(Arc<str>);

/// The error returned for an invalid [`StoreKey`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StoreKeyError {
    /// The key or one of its dot-separated parts is empty.
    #[error("store key: empty token at offset {offset}")]
    Empty {
        /// The byte offset of the error.
        offset: usize,
    },
    /// A character is not allowed at this position.
    #[error("store key: character {found:?} at offset {offset} is not allowed")]
    Character {
        /// The character.
        found: char,
        /// The byte offset of the error.
        offset: usize,
    },
    /// The text is too long.
    #[error("store key: {found} bytes long, at most 180 are allowed")]
    TooLong {
        /// The actual length in bytes.
        found: usize,
    },
}

impl StoreKey {
    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`StoreKeyError`] with the offset.
    pub fn new(text: impl AsRef<str>) -> Result<Self, StoreKeyError> {
        const MAX_BYTES: usize = 180;
        let text = text.as_ref();
        if text.len() > MAX_BYTES {
            return Err(StoreKeyError::TooLong { found: text.len() });
        }
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '=' | '.');
        if let Some((offset, found)) = text.char_indices().find(|(_, c)| !allowed(*c)) {
            return Err(StoreKeyError::Character { found, offset });
        }
        let mut offset = 0;
        for part in text.split('.') {
            if part.is_empty() {
                return Err(StoreKeyError::Empty { offset });
            }
            offset += part.len() + 1;
        }
        Ok(Self(Arc::from(text)))
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl_text!(StoreKey);

/// The name of a [`KeyValue`] bucket, `[a-z0-9][a-z0-9-]{0,62}`. Used in subjects and stream names.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BucketName(Arc<str>);

/// The error returned for an invalid [`BucketName`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BucketNameError {
    /// The name is empty.
    #[error("bucket name: must not be empty")]
    Empty,
    /// A character is not allowed at this position.
    #[error("bucket name: character {found:?} at offset {offset} is not allowed")]
    Character {
        /// The character.
        found: char,
        /// The byte offset of the error.
        offset: usize,
    },
    /// The text is too long.
    #[error("bucket name: {found} bytes long, at most 63 are allowed")]
    TooLong {
        /// The actual length in bytes.
        found: usize,
    },
}

impl BucketName {
    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`BucketNameError`] with the offset.
    pub fn new(text: impl AsRef<str>) -> Result<Self, BucketNameError> {
        const MAX_BYTES: usize = 63;
        let text = text.as_ref();
        if text.is_empty() {
            return Err(BucketNameError::Empty);
        }
        if text.len() > MAX_BYTES {
            return Err(BucketNameError::TooLong { found: text.len() });
        }
        let allowed = |offset: usize, c: char| {
            c.is_ascii_lowercase() || c.is_ascii_digit() || (c == '-' && offset > 0)
        };
        match text.char_indices().find(|(offset, c)| !allowed(*offset, *c)) {
            Some((offset, found)) => Err(BucketNameError::Character { found, offset }),
            None => Ok(Self(Arc::from(text))),
        }
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl_text!(BucketName, BucketNameError);
