//! The [`Administration`] port on the JetStream API.

mod api;
pub(crate) mod header_block;
mod reconcile;
mod settings;
#[cfg(test)]
mod tests;

use std::fmt;

use async_nats::jetstream::ErrorCode;
use async_trait::async_trait;
use mesh_core::message::Message;
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    Administration, ConsumerState, Drift, DriftMode, Operation, Position, Resource, StoredMessage,
    StreamState, TransportError,
};
use mesh_core::subject::Subject;
use mesh_core::topology::{ConsumerRef, StreamName, Topology};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use self::api::{Api, Requester, ResourceRef};
pub(crate) use self::api::{already_exists, optional};
use self::reconcile::{Mode, reconcile};
use crate::error::invalid_response;
use crate::jetstream::{GetMessageResponse, error_code};
use crate::options::StreamSettings;

pub(crate) struct Admin<R> {
    api: Api<R>,
    replicas: u8,
}

impl<R> Admin<R> {
    pub(crate) fn new(requester: R, settings: &StreamSettings) -> Self {
        Self { api: Api { requester, timeout: settings.timeout }, replicas: settings.replicas }
    }
}

impl<R> fmt::Debug for Admin<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").field("replicas", &self.replicas).finish_non_exhaustive()
    }
}

#[async_trait]
impl<R: Requester> Administration for Admin<R> {
    async fn assert(
        &self,
        topology: &Topology,
        mode: DriftMode,
    ) -> Result<Vec<Drift>, TransportError> {
        let mode = match mode {
            DriftMode::Report => Mode::Report,
            DriftMode::Reconcile => Mode::FixAll,
        };
        reconcile(&self.api, topology, self.replicas, mode).await
    }

    async fn reconcile(
        &self,
        topology: &Topology,
        selected: &[Drift],
    ) -> Result<Vec<Drift>, TransportError> {
        reconcile(&self.api, topology, self.replicas, Mode::FixOnly(selected)).await
    }

    async fn list(&self) -> Result<Vec<Resource>, TransportError> {
        let mut resources = Vec::new();
        for name in self.api.names("streams", "STREAM.NAMES").await? {
            let Some(stream) = StreamName::from_name(&name) else {
                resources.push(Resource::Other(name));
                continue;
            };
            resources.push(Resource::Stream(stream));
            for name in self.api.names(&name, &format!("CONSUMER.NAMES.{stream}")).await? {
                resources.push(match ConsumerName::new(name.as_str()) {
                    Ok(consumer) => Resource::Consumer(ConsumerRef::new(stream, consumer)),
                    Err(_) => Resource::Other(format!("{stream}/{name}")),
                });
            }
        }
        Ok(resources)
    }

    /// Uses `STREAM.MSG.GET`, never direct get (protocol §2).
    async fn read(
        &self,
        stream: StreamName,
        position: Position,
    ) -> Result<Option<StoredMessage>, TransportError> {
        let (operation, name) = (Operation::Read, stream.as_str());
        let body = match &position {
            // The server treats 0 as a missing field, so ask for `u64::MAX`, which no message has
            // either.
            Position::Sequence(0) => json!({ "seq": u64::MAX }),
            Position::Sequence(sequence) => json!({ "seq": sequence }),
            Position::LastBySubject(subject) => json!({ "last_by_subj": subject.as_str() }),
        };
        let endpoint = ResourceRef::Stream(stream).endpoint("MSG.GET");
        let raw = match self
            .api
            .query::<GetMessageResponse>(operation, name, &endpoint, Some(body))
            .await
        {
            Err(error) if error_code(&error) == Some(ErrorCode::NO_MESSAGE_FOUND) => {
                return Ok(None);
            }
            response => response?.message,
        };
        let sequence = raw.seq;
        let invalid = |cause: &dyn fmt::Display| {
            invalid_response(operation, name, format!("message {sequence}: {cause}"))
        };
        let is_requested = match &position {
            Position::Sequence(requested) => sequence == *requested,
            Position::LastBySubject(subject) => raw.subject == subject.as_str(),
        };
        if !is_requested {
            return Err(invalid(&"not the requested message"));
        }
        let time = raw.time.parse().map_err(|error| invalid(&error))?;
        let subject = Subject::new(raw.subject).map_err(|error| invalid(&error))?;
        let mut message = Message::new(subject, raw.payload);
        if !raw.headers.is_empty() {
            let headers = header_block::parse(&raw.headers).map_err(|error| invalid(&error))?;
            message = message.with_headers(headers);
        }
        Ok(Some(StoredMessage { sequence, time, message }))
    }

    async fn inspect(&self, stream: StreamName) -> Result<Option<StreamState>, TransportError> {
        let Some(info) = self.api.stream_info(Operation::Inspect, stream).await? else {
            return Ok(None);
        };
        let created = info.created.as_deref().map(str::parse).transpose();
        let max_bytes = info.config.get(settings::MAX_BYTES).and_then(Value::as_u64);
        Ok(Some(StreamState {
            messages: info.state.messages,
            bytes: Some(info.state.bytes),
            max_bytes: max_bytes.filter(|bytes| *bytes > 0),
            // The server reports 0 for a stream that has never had a message.
            first_sequence: Some(info.state.first_seq.max(1)),
            last_sequence: Some(info.state.last_seq),
            consumers: info.state.consumer_count,
            created: created
                .map_err(|e| invalid_response(Operation::Inspect, stream.as_str(), e))?,
        }))
    }

    async fn inspect_consumer(
        &self,
        consumer: &ConsumerRef,
    ) -> Result<Option<ConsumerState>, TransportError> {
        let info = self.api.consumer_info(Operation::Inspect, consumer).await?;
        Ok(info.map(|info| ConsumerState {
            pending: info.num_pending,
            in_flight: Some(info.num_ack_pending),
            redelivered: Some(info.num_redelivered),
            has_subscriber: Some(info.push_bound && !info.paused),
        }))
    }

    async fn retire(&self, consumer: &ConsumerRef) -> Result<bool, TransportError> {
        let (name, endpoint) =
            (consumer.to_string(), ResourceRef::Consumer(consumer).endpoint("DELETE"));
        let deleted = self.api.command::<IgnoredAny>(Operation::Retire, &name, &endpoint, None);
        Ok(optional(deleted.await)?.is_some())
    }
}
