//! The [`LogAdministration`] port on the JetStream API.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use async_trait::async_trait;
use mesh_core::cutover::marker;
use mesh_core::message::Message;
use mesh_core::port::{
    AckFloor, ErrorKind, LogAdministration, Operation, Position, ReplicaGroup, Resource, Setting,
    StoredMessage, StreamSettings, TransportError,
};
use mesh_core::subject::{Filter, Subject, SubjectError};
use mesh_core::time::Timestamp;
use mesh_core::topology::{AckPrefix, ConsumerRef, StreamName};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::api::{self, ConsumerInfo, Requester, ResourceRef};
use super::settings::{Config, key, limit};
use super::{Admin, consumer_resource, header_block, workarounds};
use crate::error::invalid_response;
use crate::jetstream::{GetMessageResponse, error_code};

/// The end of a pause. The server has no pause without a deadline.
const PAUSE_DEADLINE: &str = "2200-01-01T00:00:00Z";

#[async_trait]
impl<R: Requester> LogAdministration for Admin<R> {
    async fn settings(&self, stream: StreamName) -> Result<Option<StreamSettings>, TransportError> {
        let Some(info) = self.api.stream_info(Operation::Inspect, stream).await? else {
            return Ok(None);
        };
        let replicas = limit(&info.config, Setting::Replicas).and_then(|n| n.try_into().ok());
        let subjects = filters(stream, &info.config, Setting::Subjects)?;
        Ok(Some(StreamSettings { subjects, replicas: replicas.unwrap_or(1) }))
    }

    /// Uses `STREAM.MSG.GET`, never direct get (protocol §2). A message with an invalid subject
    /// is returned as malformed, under a [`placeholder`].
    async fn read(
        &self,
        stream: StreamName,
        position: Position,
    ) -> Result<Option<StoredMessage>, TransportError> {
        let operation = Operation::Read;
        let name = stream.as_str();
        let body = match &position {
            // The server treats 0 as a missing field, so ask for `u64::MAX`, which no message has
            // either.
            Position::Sequence(0) => json!({ "seq": u64::MAX }),
            Position::Sequence(sequence) => json!({ "seq": sequence }),
            Position::LastBySubject(subject) => json!({ "last_by_subj": subject.as_str() }),
            Position::Next { from, filter } => {
                json!({ "seq": from, "next_by_subj": filter.as_ref().map_or(">", Filter::as_str) })
            }
        };
        let endpoint = ResourceRef::Stream(stream).endpoint("MSG.GET");
        let query = self.api.send::<GetMessageResponse>(operation, name, &endpoint, Some(body));
        match query.await {
            Err(error) if error_code(&error) == Some(ErrorCode::NO_MESSAGE_FOUND) => Ok(None),
            response => stored_message(stream, &position, response?).map(Some),
        }
    }

    async fn set_paused(&self, consumer: &ConsumerRef, paused: bool) -> Result<(), TransportError> {
        #[derive(Deserialize)]
        struct Info {
            /// The server's current time.
            ts: String,
        }
        #[derive(Deserialize)]
        struct Pause {
            paused: bool,
        }
        let name = consumer.to_string();
        let operation = Operation::Pause;
        let [info, pause] = ["INFO", "PAUSE"].map(|a| ResourceRef::Consumer(consumer).endpoint(a));
        let pause_until = |time: &str| {
            let body = Some(json!({ "pause_until": time }));
            self.api.send::<Pause>(operation, &name, &pause, body)
        };
        if paused {
            return pause_until(PAUSE_DEADLINE).await.map(drop);
        }
        // If a pause is cancelled, the server delivers nothing until the next message is stored. It
        // does deliver when a pause expires, so the deadline is moved to the near future.
        for delay in [25, 250, 2_500].map(Duration::from_millis) {
            let Info { ts } = self.api.send(operation, &name, &info, None).await?;
            let now: Timestamp = ts.parse().map_err(|e| invalid_response(operation, &name, e))?;
            if pause_until(&now.saturating_add(delay).to_string()).await?.paused {
                tokio::time::sleep(delay).await;
                return Ok(());
            }
        }
        Err(TransportError::new(ErrorKind::TimedOut, operation).with_subject(name))
    }

    async fn delete(&self, stream: StreamName, sequence: u64) -> Result<bool, TransportError> {
        let endpoint = ResourceRef::Stream(stream).endpoint("MSG.DELETE");
        let body = Some(json!({ "seq": sequence, "no_erase": true }));
        let deleted =
            self.api.send::<IgnoredAny>(Operation::Delete, stream.as_str(), &endpoint, body);
        match deleted.await {
            Ok(_) => Ok(true),
            Err(error) if is_absent_message(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn purge(
        &self,
        stream: StreamName,
        subject: Option<&Subject>,
        through: u64,
    ) -> Result<u64, TransportError> {
        #[derive(Deserialize)]
        struct Response {
            purged: u64,
        }

        // The request names the first sequence number to keep. The server purges the whole subject
        // for 0.
        if through == 0 {
            return Ok(0);
        }
        if let Some(subject) = subject
            && let Some(info) = self.api.stream_info(Operation::Purge, stream).await?
            && workarounds::are_needed(&info.config)
        {
            return self.delete_each(stream, subject, through.min(info.state.last_seq)).await;
        }
        let endpoint = ResourceRef::Stream(stream).endpoint("PURGE");
        let filter = subject.map_or("", Subject::as_str);
        let body = Some(json!({ "filter": filter, "seq": through.saturating_add(1) }));
        let response: Response =
            self.api.send(Operation::Purge, stream.as_str(), &endpoint, body).await?;
        Ok(response.purged)
    }

    /// Omits subjects that are not valid in a mesh. Only a trace on a cluster can store one. The
    /// server replaces bytes that are not UTF-8, so a purge request cannot name such a subject.
    async fn subjects(&self, stream: StreamName) -> Result<BTreeMap<Subject, u64>, TransportError> {
        let counts = self.api.subjects(Operation::Inspect, stream).await?.into_iter();
        Ok(counts
            .filter_map(|(subject, count)| Some((Subject::new(subject).ok()?, count)))
            .collect())
    }

    async fn ack_floors(&self, stream: StreamName) -> Result<Vec<AckFloor>, TransportError> {
        let mut consumers = self.api.consumers(stream).await?;
        consumers
            .retain(|info| consumer_resource(stream, &info.name) != Resource::Consumer(marker()));
        consumers.iter().map(|info| ack_floor(stream, info)).collect()
    }

    async fn ack_floor(&self, consumer: &ConsumerRef) -> Result<Option<AckFloor>, TransportError> {
        let info = self.api.consumer_info(Operation::Inspect, consumer).await?;
        info.map(|info| ack_floor(consumer.stream, &info)).transpose()
    }

    async fn evict(&self, consumer: &ConsumerRef, sequence: u64) -> Result<u64, TransportError> {
        let operation = Operation::Settle;
        // An empty body is an acknowledgement.
        let address = AckPrefix::new(consumer).address(sequence);
        let sent =
            self.api.requester.request(operation, address.as_str(), None, api::TIMEOUT).await;
        let info = self.api.consumer_info(operation, consumer).await?.ok_or_else(|| {
            TransportError::new(ErrorKind::NotFound, operation).with_subject(consumer.to_string())
        })?;
        sent.and(ack_floor(consumer.stream, &info)).map(|floor| floor.sequence)
    }

    async fn replica_groups(
        &self,
        stream: StreamName,
    ) -> Result<Vec<ReplicaGroup>, TransportError> {
        if !self.api.requester.is_clustered() {
            return Ok(Vec::new());
        }
        let info = self.api.stream_info(Operation::Inspect, stream).await?;
        let Some(cluster) = info.and_then(|info| info.cluster) else { return Ok(Vec::new()) };
        let consumers = self.api.consumers(stream).await?.into_iter().filter_map(|info| {
            Some(info.cluster?.into_group(consumer_resource(stream, &info.name)))
        });
        Ok([cluster.into_group(Resource::Stream(stream))].into_iter().chain(consumers).collect())
    }
}

/// Decodes the response to a read, and checks that it is the message at `position`.
fn stored_message(
    stream: StreamName,
    position: &Position,
    GetMessageResponse { message: raw }: GetMessageResponse,
) -> Result<StoredMessage, TransportError> {
    let sequence = raw.seq;
    let invalid = |cause: &dyn fmt::Display| {
        invalid_response(Operation::Read, stream.as_str(), format!("message {sequence}: {cause}"))
    };
    let subject = Subject::new(raw.subject.as_str());
    let mut malformed = subject.is_err();
    let subject = subject.or_else(|_| placeholder(&raw.subject)).map_err(|e| invalid(&e))?;
    let is_requested = match position {
        Position::Sequence(requested) => sequence == *requested,
        Position::LastBySubject(requested) => subject == *requested,
        Position::Next { from, filter } => {
            let matches = filter.as_ref().is_none_or(|filter| filter.matches(&subject));
            sequence >= *from && (matches || malformed)
        }
    };
    if !is_requested {
        return Err(invalid(&"not the requested message"));
    }
    let time = raw.time.parse().map_err(|error| invalid(&error))?;
    let mut message = Message::new(subject, raw.payload);
    if !malformed && !raw.headers.is_empty() {
        match header_block::parse(&raw.headers) {
            Ok(headers) => message = message.with_headers(headers),
            Err(error) => {
                tracing::debug!(%error, %stream, sequence, "invalid stored headers");
                malformed = true;
            }
        }
    }
    Ok(StoredMessage { sequence, time, message, malformed })
}

/// Replaces each invalid token of a subject with `?`, so that the same filters still match it. If
/// the subject remains too long, the result is a single `?`.
fn placeholder(subject: &str) -> Result<Subject, SubjectError> {
    let tokens = subject.split('.').map(|token| Subject::new(token).map_or("?", |_| token));
    Subject::new(tokens.collect::<Vec<_>>().join(".")).or_else(|_| Subject::new("?"))
}

pub(super) fn ack_floor(
    stream: StreamName,
    info: &ConsumerInfo,
) -> Result<AckFloor, TransportError> {
    let sequence = match info.config.get("ack_policy").and_then(Value::as_str) {
        // Without acknowledgements, the server does not know which messages have arrived.
        None | Some("none") => 0,
        // The server's floor stays below messages that reached the delivery limit, until a later
        // message is acknowledged.
        _ if info.num_ack_pending == 0 => info.delivered.stream_seq.max(info.ack_floor.stream_seq),
        _ => info.ack_floor.stream_seq,
    };
    // On a cluster, a new consumer reports a floor of 0 until it has settled its first message.
    let start = info.config.get("opt_start_seq").and_then(Value::as_u64).unwrap_or(0);
    let sequence = sequence.max(start.saturating_sub(1).min(info.delivered.stream_seq));
    Ok(AckFloor {
        consumer: consumer_resource(stream, &info.name),
        filters: filters(stream, &info.config, Setting::Filters)?,
        sequence,
        delivered: info.delivered.stream_seq.max(sequence),
        last_ack: info.ack_floor.last_active.as_deref().and_then(|time| time.parse().ok()),
        backlog: info.num_pending.saturating_add(info.num_ack_pending),
        in_flight: info.num_ack_pending,
        retrying: info.is_retrying(),
        ordered: info.config.get("priority_groups").is_some_and(|groups| groups.get(0).is_some()),
        max_ack_pending: limit(&info.config, Setting::MaxAckPending)
            .and_then(|n| n.try_into().ok()),
    })
}

/// Reads a list of filters. If it is empty, or one is not valid in a mesh, it is assumed to match every
/// subject.
fn filters(
    stream: StreamName,
    config: &Config,
    setting: Setting,
) -> Result<Vec<Filter>, TransportError> {
    match config.get(key(setting)).map(Vec::<Filter>::deserialize) {
        Some(Ok(filters)) if !filters.is_empty() => Ok(filters),
        _ => Filter::new(">")
            .map(|everything| vec![everything])
            .map_err(|error| invalid_response(Operation::Inspect, stream.as_str(), error)),
    }
}

/// Returns whether a deletion failed because the message does not exist. The server uses the same
/// error code for storage failures and for a stream that denies deletion.
fn is_absent_message(error: &TransportError) -> bool {
    let text = error.to_string();
    let names_absence = ["no message found", "stream store EOF"].iter().any(|c| text.contains(c));
    match error_code(error) {
        Some(ErrorCode::SEQUENCE_NOT_FOUND) => true,
        Some(ErrorCode::STREAM_MESSAGE_DELETE_FAILED) => names_absence,
        _ => false,
    }
}
