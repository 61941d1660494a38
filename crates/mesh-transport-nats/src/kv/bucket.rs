//! Reads, conditional writes and deletes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::header::{NATS_EXPECTED_LAST_SUBJECT_SEQUENCE, NATS_MESSAGE_ID, NATS_MESSAGE_TTL};
use async_nats::message::OutboundMessage;
use async_trait::async_trait;
use bytes::Bytes;
use mesh_core::port::{ErrorKind, Operation};
use mesh_core::store::{
    BucketName, Changes, Entry, KeyValue, Precondition, RemoveOutcome, Revision, StoreError,
    StoreErrorKind, StoreKey, WriteOutcome,
};
use mesh_transport_util::deadline;
use tokio::time::Instant;

use super::stream::{BucketStream, KV_OPERATION, MARKER_TTL, Record};
use super::watch;
use crate::error::{error, invalid_response, store_error};
use crate::publish::{StreamPublish, random_id};

/// A key-value bucket, opened with [`NatsKv::bucket`](super::NatsKv::bucket). Cheap to clone.
///
/// - The stream's leader orders writes and serves reads.
/// - The server expires entries. Lifetimes are rounded up to whole seconds.
/// - A write whose acknowledgement is lost is retried with the same random ID, so it is stored once and
///   never conflicts with itself. If another client has overwritten the key in between, the outcome is
///   unknown and the call fails with `Unavailable`.
/// - A watch fails if it misses a change, loses the connection or exceeds its backlog. An idle watch
///   checks for missed changes every 30 s.
#[derive(Debug, Clone)]
pub struct NatsBucket {
    stream: Arc<BucketStream>,
    max_value: usize,
    backlog: usize,
    /// The highest revision that the server has reported.
    latest_revision: Arc<AtomicU64>,
}

/// One write or delete, across all its attempts.
struct Put<'a> {
    key: &'a StoreKey,
    /// `None` stores a delete marker.
    value: Option<Bytes>,
    ttl: Duration,
    id: String,
    publish: StreamPublish,
}

enum PutResult {
    Stored(Revision),
    /// The expected revision did not match. Contains the key's current record.
    Conflict(Option<Record>),
}

impl NatsBucket {
    pub(super) async fn open(stream: BucketStream, backlog: usize) -> Result<Self, StoreError> {
        let info = stream.info().await?;
        let max_value = stream.validate(&info)?;
        let latest_revision = Arc::new(AtomicU64::new(info.state.last_seq));
        Ok(Self { stream: Arc::new(stream), max_value, backlog, latest_revision })
    }

    /// Returns the name of the bucket.
    #[must_use]
    pub fn name(&self) -> &BucketName {
        self.stream.address.bucket()
    }

    async fn last(&self, key: &StoreKey, deadline: Instant) -> Result<Option<Record>, StoreError> {
        let record = self.stream.last(key, deadline).await?;
        if let Some(record) = &record {
            self.latest_revision.fetch_max(record.revision.0, Ordering::Relaxed);
        }
        Ok(record)
    }

    fn start_put<'a>(&self, key: &'a StoreKey, value: Option<Bytes>, ttl: Duration) -> Put<'a> {
        Put { key, value, ttl, id: random_id(), publish: StreamPublish::new(self.stream.timeout) }
    }

    /// Stores a record if the key's revision is `expected`. Revision 0 requires an absent key.
    async fn put(
        &self,
        put: &mut Put<'_>,
        expected: Option<Revision>,
    ) -> Result<PutResult, StoreError> {
        let operation = Operation::Append;
        let subject = self.stream.address.entry(put.key);
        let subject = subject.as_str();
        let build = || {
            let mut headers = HeaderMap::new();
            headers.insert(NATS_MESSAGE_ID, put.id.as_str());
            headers.insert(NATS_MESSAGE_TTL, format!("{}s", ttl_seconds(put.ttl)));
            if let Some(Revision(expected)) = expected {
                headers.insert(NATS_EXPECTED_LAST_SUBJECT_SEQUENCE, expected.to_string());
            }
            if put.value.is_none() {
                headers.insert(KV_OPERATION, "DEL");
            }
            let payload = put.value.clone().unwrap_or_default();
            OutboundMessage {
                subject: subject.into(),
                reply: None,
                payload,
                headers: Some(headers),
            }
        };
        let unavailable = |_: &_| error(ErrorKind::NoResponders, operation, subject);
        let invalid = |detail| Err(store_error(invalid_response(operation, subject, detail)));
        match put.publish.run(&self.stream.handle, subject, build, unavailable).await {
            Ok(ack) if ack.stream != self.stream.address.stream() => {
                invalid("another stream acknowledged the write")
            }
            Ok(ack) if ack.duplicate && !put.publish.maybe_stored => {
                invalid("a new write was reported as a duplicate")
            }
            Ok(ack) => {
                self.latest_revision.fetch_max(ack.sequence, Ordering::Relaxed);
                Ok(PutResult::Stored(Revision(ack.sequence)))
            }
            Err(error) if error.kind() == ErrorKind::Conflict => {
                Ok(match self.last(put.key, put.publish.deadline).await? {
                    // An earlier attempt of this write was stored.
                    Some(record) if record.message_id.as_ref() == Some(&put.id) => {
                        PutResult::Stored(record.revision)
                    }
                    record => PutResult::Conflict(record),
                })
            }
            Err(error) => Err(store_error(error)),
        }
    }
}

#[async_trait]
impl KeyValue for NatsBucket {
    async fn read(&self, key: &StoreKey) -> Result<Option<Entry>, StoreError> {
        Ok(self.last(key, deadline(self.stream.timeout)).await?.and_then(Record::into_entry))
    }

    async fn write(
        &self,
        key: &StoreKey,
        value: Bytes,
        lifetime: Duration,
        expected: Precondition,
    ) -> Result<WriteOutcome, StoreError> {
        if value.len() > self.max_value {
            let detail =
                format!("the value is {} bytes; the maximum is {}", value.len(), self.max_value);
            return Err(StoreError::new(StoreErrorKind::TooLarge, detail));
        }
        let before = Revision(self.latest_revision.load(Ordering::Relaxed));
        let mut revision = match expected {
            Precondition::Any => None,
            Precondition::Absent => Some(Revision(0)),
            // No entry has revision 0, and the server would read it as "absent".
            Precondition::Revision(Revision(0)) => return Ok(WriteOutcome::Conflict),
            Precondition::Revision(revision) => Some(revision),
        };
        let mut put = self.start_put(key, Some(value), lifetime);
        loop {
            let current = match self.put(&mut put, revision).await? {
                PutResult::Stored(revision) => return Ok(WriteOutcome::Done(revision)),
                PutResult::Conflict(current) => current,
            };
            // A key whose latest record is a delete or expiry marker counts as absent, as does a
            // key whose marker has just expired.
            if expected == Precondition::Absent
                && current.as_ref().is_none_or(|r| r.value.is_none())
            {
                revision = Some(current.map_or(Revision(0), |marker| marker.revision));
                continue;
            }
            // If the current record predates this call, no attempt was stored.
            if !put.publish.maybe_stored || current.is_some_and(|record| record.revision <= before)
            {
                return Ok(WriteOutcome::Conflict);
            }
            let detail = "write outcome unknown: no ack arrived and the key has changed since";
            return Err(StoreError::new(StoreErrorKind::Unavailable, detail));
        }
    }

    async fn remove(
        &self,
        key: &StoreKey,
        revision: Option<Revision>,
    ) -> Result<RemoveOutcome, StoreError> {
        let mut put = self.start_put(key, None, MARKER_TTL);
        // If the key is already absent, storing a delete marker would only waste space.
        let current = self.last(key, put.publish.deadline).await?.and_then(Record::into_entry);
        let Some(current) = current else { return Ok(RemoveOutcome::Done) };
        if revision.is_some_and(|revision| revision != current.revision) {
            return Ok(RemoveOutcome::Conflict);
        }
        match self.put(&mut put, revision).await? {
            PutResult::Conflict(Some(Record { value: Some(_), .. }))
                if !put.publish.maybe_stored =>
            {
                Ok(RemoveOutcome::Conflict)
            }
            // In every other case, the entry to be removed no longer exists.
            _ => Ok(RemoveOutcome::Done),
        }
    }

    async fn watch(&self) -> Result<Changes, StoreError> {
        watch::watch(Arc::clone(&self.stream), self.backlog).await
    }

    fn max_value_bytes(&self) -> usize {
        self.max_value
    }
}

/// Rounds up to the server's resolution of one second, and caps at 100 years.
fn ttl_seconds(ttl: Duration) -> u64 {
    ttl.as_secs().saturating_add(u64::from(ttl.subsec_nanos() > 0)).clamp(1, 100 * 365 * 24 * 3600)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_is_rounded_up_to_seconds() {
        for (millis, seconds) in [(0, 1), (1, 1), (1000, 1), (1001, 2), (u64::MAX, 3_153_600_000)] {
            assert_eq!(ttl_seconds(Duration::from_millis(millis)), seconds, "{millis}");
        }
    }
}
