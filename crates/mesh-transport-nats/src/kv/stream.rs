//! The stream behind a bucket: its configuration, and reads from its leader.

use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use bytes::Bytes;
use mesh_core::port::{Operation, TransportError};
use mesh_core::store::{Entry, Revision, StoreError, StoreErrorKind, StoreKey};
use mesh_core::subject::Subject;
use mesh_core::topology::BucketAddress;
use mesh_transport_util::deadline;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::client::Handle;
use crate::error::store_error;
use crate::jetstream::{self, GetMessageResponse, error_code};

/// The header of a delete marker.
pub(super) const KV_OPERATION: &str = "KV-Operation";
/// The header of the marker that the server stores when an entry expires.
pub(super) const MARKER_REASON: &str = "Nats-Marker-Reason";
/// The TTL of both kinds of marker. This is the server's minimum.
pub(super) const MARKER_TTL: Duration = Duration::from_secs(1);
/// Bytes reserved for headers, which count towards the server's size limits.
const HEADER_ALLOWANCE: usize = 512;
const DUPLICATE_WINDOW: Duration = Duration::from_secs(120);

/// Settings of a bucket. A full bucket rejects new keys and never evicts entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BucketSettings {
    /// Maximum total size in bytes. Each entry needs about 250 bytes besides its value.
    /// Default: 256 MiB.
    pub max_bytes: u64,
    /// Maximum size of a value in bytes. Default: 64 KiB.
    pub max_value: usize,
    /// The storage backend. Default: [`BucketStorage::File`].
    pub storage: BucketStorage,
    /// Number of replicas in a cluster. Default: 1.
    pub replicas: u8,
}

/// The storage backend of a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum BucketStorage {
    /// On disk.
    File,
    /// In memory. Entries are lost if all replicas restart.
    Memory,
}

impl Default for BucketSettings {
    fn default() -> Self {
        Self {
            max_bytes: 256 << 20,
            max_value: 64 << 10,
            storage: BucketStorage::File,
            replicas: 1,
        }
    }
}

#[derive(Deserialize)]
pub(super) struct StreamInfo {
    config: Value,
    pub(super) state: Sequences,
}

#[derive(Deserialize)]
pub(super) struct Sequences {
    pub(super) first_seq: u64,
    pub(super) last_seq: u64,
}

/// A message in a bucket's stream.
pub(super) struct Record {
    /// `None` if the subject is not a valid key.
    pub(super) key: Option<StoreKey>,
    pub(super) revision: Revision,
    /// `None` for a delete or expiry marker.
    pub(super) value: Option<Bytes>,
    pub(super) message_id: Option<String>,
}

impl Record {
    pub(super) fn into_entry(self) -> Option<Entry> {
        self.value.map(|value| Entry { value, revision: self.revision })
    }
}

#[derive(Debug)]
pub(super) struct BucketStream {
    pub(super) handle: Handle,
    pub(super) address: BucketAddress,
    pub(super) timeout: Duration,
}

impl BucketStream {
    /// Returns the settings that the `KeyValue` contract depends on.
    fn required_config(&self) -> Value {
        let entries = self.address.entries();
        let changes = self.address.changes();
        json!({
            "subjects": [entries.as_str()],
            "retention": "limits",
            // One message per key, and no eviction.
            "max_msgs_per_subject": 1,
            "discard": "new",
            "max_msgs": -1,
            // Entries expire individually and leave a marker for watchers.
            "max_age": 0,
            "allow_msg_ttl": true,
            "subject_delete_marker_ttl": MARKER_TTL.as_secs() * 1_000_000_000,
            "duplicate_window": DUPLICATE_WINDOW.as_secs() * 1_000_000_000,
            // Watchers subscribe to republished messages, so they need no consumer.
            "republish": { "src": entries.as_str(), "dest": changes.as_str() },
        })
    }

    pub(super) async fn create(&self, settings: BucketSettings) -> Result<(), StoreError> {
        let mut config = self.required_config();
        config["name"] = json!(self.address.stream());
        config["storage"] = match settings.storage {
            BucketStorage::File => json!("file"),
            BucketStorage::Memory => json!("memory"),
        };
        config["num_replicas"] = json!(settings.replicas);
        config["max_bytes"] = json!(settings.max_bytes);
        config["max_msg_size"] = json!(settings.max_value.saturating_add(HEADER_ALLOWANCE));
        config["max_consumers"] = json!(1);
        config["deny_delete"] = json!(true);
        let subject = self.address.create_subject();
        let deadline = deadline(self.timeout);
        match self.call::<StreamInfo>(Operation::Assert, &subject, Some(&config), deadline).await {
            Err(error) if error_code(&error) == Some(ErrorCode::STREAM_NAME_EXIST) => {
                check_config(&config, &self.info().await?.config)
            }
            result => result.map(drop).map_err(store_error),
        }
    }

    pub(super) async fn exists(&self) -> Result<bool, StoreError> {
        let subject = self.address.info_subject();
        let deadline = deadline(self.timeout);
        match self.call::<StreamInfo>(Operation::Inspect, &subject, None, deadline).await {
            Err(error) if error_code(&error) == Some(ErrorCode::STREAM_NOT_FOUND) => Ok(false),
            result => result.map(|_| true).map_err(store_error),
        }
    }

    pub(super) async fn info(&self) -> Result<StreamInfo, StoreError> {
        let subject = self.address.info_subject();
        let deadline = deadline(self.timeout);
        self.call(Operation::Inspect, &subject, None, deadline).await.map_err(store_error)
    }

    /// Validates the stream's configuration and returns the maximum size of a value.
    pub(super) fn validate(&self, info: &StreamInfo) -> Result<usize, StoreError> {
        check_config(&self.required_config(), &info.config)?;
        let stream_limit =
            info.config["max_msg_size"].as_u64().and_then(|n| usize::try_from(n).ok());
        let server_limit = self.handle.capabilities.limits().max_payload;
        Ok(server_limit.min(stream_limit.unwrap_or(usize::MAX)).saturating_sub(HEADER_ALLOWANCE))
    }

    /// Returns the latest record of `key`.
    pub(super) async fn last(
        &self,
        key: &StoreKey,
        deadline: Instant,
    ) -> Result<Option<Record>, StoreError> {
        let request = json!({ "last_by_subj": self.address.entry(key).as_str() });
        let record = self.get(&request, deadline).await?;
        if record.as_ref().is_some_and(|record| record.key.as_ref() != Some(key)) {
            return Err(StoreError::new(
                StoreErrorKind::Corrupt,
                "the server returned an entry for a different key than the one requested",
            ));
        }
        Ok(record)
    }

    /// Returns the first record whose sequence number is at least `from`.
    pub(super) async fn next(&self, from: u64) -> Result<Option<Record>, StoreError> {
        let request = json!({ "seq": from, "next_by_subj": self.address.entries().as_str() });
        let record = self.get(&request, deadline(self.timeout)).await?;
        // Such a response would make a scan loop forever.
        if record.as_ref().is_some_and(|record| record.revision.0 < from) {
            return Err(StoreError::new(
                StoreErrorKind::Corrupt,
                "the server returned an entry with a lower sequence number than requested",
            ));
        }
        Ok(record)
    }

    async fn get(&self, request: &Value, deadline: Instant) -> Result<Option<Record>, StoreError> {
        match self.call(Operation::Read, &self.address.get_subject(), Some(request), deadline).await
        {
            Ok(stored) => Ok(Some(record(&self.address, stored))),
            Err(error) if error_code(&error) == Some(ErrorCode::NO_MESSAGE_FOUND) => Ok(None),
            Err(error) => Err(store_error(error)),
        }
    }

    async fn call<T: DeserializeOwned>(
        &self,
        operation: Operation,
        subject: &Subject,
        body: Option<&Value>,
        deadline: Instant,
    ) -> Result<T, TransportError> {
        jetstream::call(&self.handle, operation, subject.as_str(), body, deadline).await
    }
}

fn record(address: &BucketAddress, GetMessageResponse { message }: GetMessageResponse) -> Record {
    let block = std::str::from_utf8(&message.headers).unwrap_or_default();
    let header = |name: &str| {
        let mut headers = block.split("\r\n").skip(1).filter_map(|line| line.split_once(':'));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    };
    let is_marker = header(KV_OPERATION).is_some() || header(MARKER_REASON).is_some();
    Record {
        key: address.key_from_entry(&message.subject),
        revision: Revision(message.seq),
        value: (!is_marker).then(|| message.payload.into()),
        message_id: header("Nats-Msg-Id").map(str::to_owned),
    }
}

/// Fails on the first setting of `expected` that differs in `actual`.
fn check_config(expected: &Value, actual: &Value) -> Result<(), StoreError> {
    for (name, expected) in expected.as_object().into_iter().flatten() {
        let actual = &actual[name];
        // The server omits default values.
        let omitted = actual.is_null() && [json!(0), json!(false), json!(-1)].contains(expected);
        if actual != expected && !omitted {
            let detail = format!("incompatible bucket: {name} is {actual}, expected {expected}");
            return Err(StoreError::new(StoreErrorKind::Other, detail));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine as _};

    use super::*;

    fn parse(subject: &str, header: &str) -> Record {
        let headers = BASE64_STANDARD.encode(format!("NATS/1.0\r\n{header}\r\n\r\n"));
        let message =
            json!({ "subject": subject, "seq": 7, "time": "", "hdrs": headers, "data": "dg==" });
        let stored = serde_json::from_value(json!({ "message": message })).unwrap();
        record(&BucketAddress::new("one".parse().unwrap()), stored)
    }

    #[test]
    fn distinguishes_entries_markers_and_foreign_subjects() {
        let entry = parse("$KV.one.a.b", "Nats-Msg-Id: 0af3");
        assert_eq!((entry.key, entry.revision), (StoreKey::new("a.b").ok(), Revision(7)));
        assert_eq!((entry.value, entry.message_id), (Some("v".into()), Some("0af3".into())));
        assert!(parse("$KV.one.a", "x: KV-Operation: DEL").value.is_some());
        for marker in ["KV-Operation: DEL", "KV-Operation: PURGE", "Nats-Marker-Reason: MaxAge"] {
            assert_eq!(parse("$KV.one.a", marker).value, None, "{marker}");
        }
        for subject in ["", "$KV.one", "$KV.one.", "$KV.two.a", "$KV.one.a b", "$KV.one..a"] {
            assert_eq!(parse(subject, "").key, None, "{subject}");
        }
    }
}
