use std::fmt;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use mesh_core::port::Clock;
use mesh_core::store::{
    BucketName, Changes, Entry, KeyValue, Precondition, RemoveOutcome, Revision, StoreError,
    StoreErrorKind, StoreKey, WriteOutcome,
};

use super::table::KvTable;
use super::{BucketOptions, ttl_millis, watch};
use crate::key::{Digest, digest_parts};
use crate::options::Durability;
use crate::writer::Writer;

/// A key-value bucket in a [`Store`](crate::Store). Clones share the bucket.
///
/// - Only one store at a time can use the buckets of a file, so gateway replicas cannot share them.
/// - Entries survive a crash or restart. Downtime counts towards their TTL.
/// - Entries are never evicted. When the bucket is full, writing a new key fails with
///   [`Full`](StoreErrorKind::Full).
/// - TTLs are rounded up to whole milliseconds.
#[derive(Clone)]
pub struct StoreBucket {
    name: BucketName,
    options: BucketOptions,
    writer: Writer,
    clock: Arc<dyn Clock>,
}

impl StoreBucket {
    pub(crate) async fn open(
        writer: Writer,
        clock: Arc<dyn Clock>,
        name: BucketName,
        options: BucketOptions,
    ) -> Result<Self, StoreError> {
        let bucket = Self { name, options, writer, clock };
        let name = bucket.name.clone();
        let options = bucket.options;
        let open = bucket.writer.execute(
            Durability::ProcessCrash,
            bucket.ordering_key(""),
            move |tables| match tables.locks.lock_buckets() {
                Ok(()) => tables.kv.open_bucket(tables.db, &name, options).map(Ok),
                Err(error) => Ok(Err(error)),
            },
        );
        open.await?.map_err(|error| {
            let detail = match error.kind() {
                ErrorKind::WouldBlock => {
                    "the buckets are already in use by this or another process"
                }
                _ => "cannot lock the buckets",
            };
            StoreError::new(StoreErrorKind::Unavailable, detail).with_source(error)
        })?;
        Ok(bucket)
    }

    /// Returns the name of the bucket.
    #[must_use]
    pub fn name(&self) -> &BucketName {
        &self.name
    }

    pub(super) fn writer(&self) -> &Writer {
        &self.writer
    }

    pub(super) fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Returns the digest by which the writer thread keeps operations on `key` in order.
    pub(super) fn ordering_key(&self, key: &str) -> Digest {
        digest_parts(["state", self.name.as_str(), key])
    }

    fn durability(&self) -> Durability {
        if self.options.sync_writes { Durability::PowerLoss } else { Durability::ProcessCrash }
    }
}

#[async_trait]
impl KeyValue for StoreBucket {
    async fn read(&self, key: &StoreKey) -> Result<Option<Entry>, StoreError> {
        let name = self.name.clone();
        let digest = self.ordering_key(key.as_str());
        let key = key.clone();
        let read = self.writer.execute(Durability::ProcessCrash, digest, move |tables| {
            KvTable::read(tables.db, &name, &key, tables.now)
        });
        read.await
    }

    async fn write(
        &self,
        key: &StoreKey,
        value: Bytes,
        ttl: Duration,
        expected: Precondition,
    ) -> Result<WriteOutcome, StoreError> {
        if value.len() > self.options.max_value_size {
            let detail = format!(
                "a value of {} bytes exceeds the limit of {}",
                value.len(),
                self.options.max_value_size
            );
            return Err(StoreError::new(StoreErrorKind::TooLarge, detail));
        }
        let name = self.name.clone();
        let digest = self.ordering_key(key.as_str());
        let key = key.clone();
        let write = self.writer.execute(self.durability(), digest, move |tables| {
            let expires_at = tables.now.saturating_add(ttl_millis(ttl));
            tables.kv.write(tables.db, &name, (&key, &value, expires_at), expected, tables.now)
        });
        let full = || StoreError::new(StoreErrorKind::Full, "the bucket is full");
        write.await?.ok_or_else(full)
    }

    async fn remove(
        &self,
        key: &StoreKey,
        revision: Option<Revision>,
    ) -> Result<RemoveOutcome, StoreError> {
        let name = self.name.clone();
        let digest = self.ordering_key(key.as_str());
        let key = key.clone();
        let remove = self.writer.execute(self.durability(), digest, move |tables| {
            tables.kv.remove(tables.db, &name, &key, revision, tables.now)
        });
        remove.await
    }

    async fn watch(&self) -> Result<Changes, StoreError> {
        watch::watch(self.clone()).await
    }

    fn max_value_bytes(&self) -> usize {
        self.options.max_value_size
    }
}

impl fmt::Debug for StoreBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreBucket")
            .field("name", &self.name)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}
