//! The fixture and helpers of the key-value cases.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use mesh_core::store::{
    BucketName, Change, Changes, Entry, KeyValue, Precondition, Revision, StoreError, StoreKey,
    WriteOutcome,
};

use super::TestStore;
use crate::adapter::context::Failure;

/// A running store, and operations on it that fail the case after a timeout.
pub(super) struct StoreFixture {
    pub(super) server: Arc<dyn TestStore>,
    /// The TTL of entries that are meant to expire during a case.
    pub(super) short_ttl: Duration,
    timeout: Duration,
}

/// The ratio of the long TTL to the short one. The long TTL outlasts any case, even if the case
/// advances time.
pub(super) const LONG_TTL_FACTOR: u32 = 1000;

impl StoreFixture {
    pub(super) fn new(server: Arc<dyn TestStore>, short_ttl: Duration, timeout: Duration) -> Self {
        Self { server, short_ttl, timeout }
    }

    pub(super) async fn stop(&self) {
        // A store that fails to stop must not hide the outcome of its case.
        let _ = tokio::time::timeout(self.timeout, self.server.stop()).await;
    }

    pub(super) fn long_ttl(&self) -> Duration {
        self.short_ttl * LONG_TTL_FACTOR
    }

    /// Opens a new handle to the default bucket.
    pub(super) async fn open(&self) -> Result<Bucket, Failure> {
        self.open_bucket("one").await
    }

    pub(super) async fn open_bucket(&self, name: &str) -> Result<Bucket, Failure> {
        let opened = self.server.open(&BucketName::new(name)?).await;
        let store =
            opened.map_err(|error| Failure::new(format!("cannot open bucket {name}: {error}")))?;
        Ok(Bucket { store, long_ttl: self.long_ttl() })
    }

    pub(super) async fn open_small(&self) -> Result<Bucket, Failure> {
        let opened = self.server.open_small(&BucketName::new("small")?).await;
        let store =
            opened.map_err(|error| Failure::new(format!("cannot open a small bucket: {error}")))?;
        Ok(Bucket { store, long_ttl: self.long_ttl() })
    }

    pub(super) async fn watch(&self, bucket: &Bucket) -> Result<Watcher, Failure> {
        let changes = bucket.store.watch().await?;
        Ok(Watcher { changes, timeout: self.timeout })
    }

    /// Advances time until `condition` returns `true`.
    pub(super) async fn wait_until<F>(
        &self,
        description: &str,
        mut condition: impl FnMut() -> F,
    ) -> Result<(), Failure>
    where
        F: Future<Output = Result<bool, Failure>>,
    {
        let waiting = async {
            while !condition().await? {
                self.server.advance_time(self.short_ttl / 8).await;
            }
            Ok(())
        };
        let timed_out =
            || Failure::new(format!("{description}: timed out after {:?}", self.timeout));
        tokio::time::timeout(self.timeout, waiting).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Advances time until the entry has expired.
    pub(super) async fn wait_for_expiry(&self, bucket: &Bucket, key: &str) -> Result<(), Failure> {
        let is_expired = || async { Ok(bucket.read(key).await?.is_none()) };
        self.wait_until(&format!("{key} expires"), is_expired).await
    }
}

/// A bucket handle whose methods take keys as strings.
#[derive(Clone)]
pub(super) struct Bucket {
    pub(super) store: Arc<dyn KeyValue>,
    long_ttl: Duration,
}

impl Bucket {
    pub(super) async fn read(&self, name: &str) -> Result<Option<Entry>, Failure> {
        Ok(self.store.read(&key(name)?).await?)
    }

    /// Returns the value as text.
    pub(super) async fn text(&self, name: &str) -> Result<Option<String>, Failure> {
        Ok(self.read(name).await?.map(|entry| text(&entry.value)))
    }

    /// Writes an entry with the long TTL.
    pub(super) async fn write(
        &self,
        name: &str,
        value: impl Into<Bytes> + Send,
        expected: Precondition,
    ) -> Result<WriteOutcome, Failure> {
        Ok(self.try_write(name, value, expected).await?)
    }

    /// Like [`write`](Self::write), but returns the store's own error.
    pub(super) async fn try_write(
        &self,
        name: &str,
        value: impl Into<Bytes> + Send,
        expected: Precondition,
    ) -> Result<WriteOutcome, StoreError> {
        let key = StoreKey::new(name).map_err(|error| {
            StoreError::new(mesh_core::store::StoreErrorKind::Other, error.to_string())
        })?;
        self.store.write(&key, value.into(), self.long_ttl, expected).await
    }

    /// Writes an entry unconditionally, with the long TTL.
    pub(super) async fn put(
        &self,
        name: &str,
        value: impl Into<Bytes> + Send,
    ) -> Result<Revision, Failure> {
        expect_written(self.write(name, value, Precondition::Any).await?)
    }

    /// Writes an entry unconditionally, with the given TTL.
    pub(super) async fn put_with_ttl(
        &self,
        name: &str,
        value: &'static str,
        ttl: Duration,
    ) -> Result<Revision, Failure> {
        expect_written(self.store.write(&key(name)?, value.into(), ttl, Precondition::Any).await?)
    }
}

/// Returns the revision of a successful write, or fails the case on a conflict.
pub(super) fn expect_written(written: WriteOutcome) -> Result<Revision, Failure> {
    match written {
        WriteOutcome::Done(revision) => Ok(revision),
        WriteOutcome::Conflict => Err(Failure::new("unexpected write conflict")),
    }
}

pub(super) fn key(name: &str) -> Result<StoreKey, Failure> {
    Ok(StoreKey::new(name)?)
}

pub(super) fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value).into_owned()
}

/// A stream of bucket changes with a timeout for each item.
pub(super) struct Watcher {
    changes: Changes,
    timeout: Duration,
}

impl Watcher {
    pub(super) async fn next(&mut self) -> Result<Option<Result<Change, StoreError>>, Failure> {
        let next = tokio::time::timeout(self.timeout, self.changes.next()).await;
        next.map_err(|_| Failure::new(format!("no change within {:?}", self.timeout)))
    }

    /// Returns the next change, and fails the case on an error.
    pub(super) async fn change(&mut self) -> Result<Change, Failure> {
        match self.next().await? {
            Some(change) => Ok(change?),
            None => Err(Failure::new("the watch ended without an error")),
        }
    }

    /// Returns the changes that precede the marker for the end of the initial entries.
    pub(super) async fn initial_entries(&mut self) -> Result<Vec<Change>, Failure> {
        let mut entries = Vec::new();
        loop {
            match self.change().await? {
                Change::CaughtUp => return Ok(entries),
                change => entries.push(change),
            }
        }
    }

    /// Skips changes and returns the error that ends the watch.
    pub(super) async fn error(&mut self) -> Result<StoreError, Failure> {
        loop {
            match self.next().await? {
                Some(Ok(_)) => {}
                Some(Err(error)) => return Ok(error),
                None => return Err(Failure::new("the watch ended without an error")),
            }
        }
    }
}

/// Formats a change as `a=1` for a write, `-a` for a removal, or `caught up`.
pub(super) fn describe_change(change: &Change) -> String {
    match change {
        Change::Written(key, entry) => format!("{key}={}", text(&entry.value)),
        Change::Removed(key) => format!("-{key}"),
        Change::CaughtUp => "caught up".to_owned(),
    }
}
