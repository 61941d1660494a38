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
/// Every holder can write any entry, so readers must validate values.
///
/// Each bullet names a case of the test kit's store conformance suite.
#[async_trait]
pub trait KeyValue: Send + Sync + fmt::Debug {
    /// Returns the entry for `key` unless it is absent or expired.
    ///
    /// - `read_gives_what_was_written`: the exact bytes, even if empty, and the revision from
    ///   `write`.
    /// - `read_of_nothing_is_none`: for a key that was never written or was removed.
    /// - `read_of_what_has_expired_is_none`.
    /// - `read_sees_what_another_wrote`: as soon as that write has returned.
    /// - `read_stays_in_its_bucket`: buckets have separate keys.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the store cannot be read.
    async fn read(&self, key: &StoreKey) -> Result<Option<Entry>, StoreError>;

    /// Writes `value` with the given `lifetime` if the current entry matches `expected`.
    ///
    /// A store may round the lifetime up to whole seconds, so put an exact expiry time in the
    /// value. If the store's reply is lost, the adapter determines the outcome: a write never
    /// conflicts with itself.
    ///
    /// - `write_of_what_is_absent_is_done_once`: a second write returns `Conflict` and changes
    ///   nothing.
    /// - `write_over_a_revision_needs_that_very_one`: an older, removed or unknown revision
    ///   conflicts.
    /// - `write_over_anything_replaces_it`.
    /// - `write_revisions_grow`: revisions increase across the bucket, even after removal or
    ///   expiry.
    /// - `write_has_one_winner_of_many`: of concurrent writes with the same expectation, one
    ///   succeeds.
    /// - `write_after_the_end_finds_nothing`: an expired entry is absent.
    /// - `write_begins_the_lifetime_anew`: the new lifetime applies, whether shorter or longer.
    /// - `write_of_the_largest_value_is_done`: [`max_value`](Self::max_value) bytes.
    /// - `write_of_one_byte_more_is_too_large`: [`TooLarge`](super::StoreErrorKind::TooLarge), and
    ///   the entry is unchanged.
    /// - `write_into_a_full_bucket_is_full`: [`Full`](super::StoreErrorKind::Full) for a new key.
    ///   Existing entries can be replaced or removed and are never evicted. [if the harness can
    ///   limit the size]
    /// - `write_to_a_store_that_is_away_is_unavailable`: all calls fail with a retryable error. [if
    ///   the harness can stop the store]
    ///
    /// # Errors
    /// Returns [`StoreError`] if the operation is not confirmed. It may still have taken effect.
    async fn write(
        &self,
        key: &StoreKey,
        value: Bytes,
        lifetime: Duration,
        expected: Expected,
    ) -> Result<Written, StoreError>;

    /// Removes the entry if it has `revision`, or unconditionally for `None`.
    ///
    /// - `remove_takes_the_entry`: the key is then absent for reads and writes.
    /// - `remove_of_another_revision_conflicts`: the entry stays.
    /// - `remove_of_nothing_is_done`: an absent or expired entry succeeds for any revision.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the operation is not confirmed. It may still have taken effect.
    async fn remove(
        &self,
        key: &StoreKey,
        revision: Option<Revision>,
    ) -> Result<Removed, StoreError>;

    /// Streams the current entries in any order and then all changes, until the stream is dropped.
    ///
    /// - `watch_tells_what_stands_there_and_then_caught`: [`Change::Caught`] arrives once, even for
    ///   an empty bucket. A concurrently written entry may appear in its newer state, or twice.
    /// - `watch_tells_each_change_of_a_key_in_order`: both writes and removals.
    /// - `watch_tells_an_expiry`: as a removal. It may be skipped if the key is written again.
    /// - `watch_begun_amid_writings_misses_none`: after `Caught`, the watcher has the complete
    ///   bucket.
    /// - `watch_that_is_left_behind_ends_with_an_error`: a slow watcher gets an error instead of a
    ///   gap and must watch again. [if the harness knows the buffer size]
    /// - `watch_ends_with_an_error_when_the_store_goes`: even when idle. [if the harness can stop
    ///   the store]
    ///
    /// # Errors
    /// Returns [`StoreError`] if the store cannot be read.
    async fn watch(&self) -> Result<Changes, StoreError>;

    /// Returns the maximum value size in bytes.
    fn max_value(&self) -> usize;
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
pub enum Expected {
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
pub enum Written {
    /// The write succeeded with this revision.
    Done(Revision),
    /// The precondition failed and nothing changed.
    Conflict,
}

/// The result of a removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Removed {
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
    Caught,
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
        expected: Expected,
    ) -> Result<Written, StoreError> {
        (**self).write(key, value, lifetime, expected).await
    }

    async fn remove(
        &self,
        key: &StoreKey,
        revision: Option<Revision>,
    ) -> Result<Removed, StoreError> {
        (**self).remove(key, revision).await
    }

    async fn watch(&self) -> Result<Changes, StoreError> {
        (**self).watch().await
    }

    fn max_value(&self) -> usize {
        (**self).max_value()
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
    #[error("store key: empty at byte {offset}")]
    Empty {
        /// The byte offset of the error.
        offset: usize,
    },
    /// A character is not allowed at this position.
    #[error("store key: {found:?} at byte {offset} is not allowed")]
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
        const MOST: usize = 180;
        let text = text.as_ref();
        if text.len() > MOST {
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
    #[error("bucket: empty")]
    Empty,
    /// A character is not allowed at this position.
    #[error("bucket: {found:?} at byte {offset} is not allowed")]
    Character {
        /// The character.
        found: char,
        /// The byte offset of the error.
        offset: usize,
    },
    /// The text is too long.
    #[error("bucket: {found} bytes long, at most 63 are allowed")]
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
        const MOST: usize = 63;
        let text = text.as_ref();
        if text.is_empty() {
            return Err(BucketNameError::Empty);
        }
        if text.len() > MOST {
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
