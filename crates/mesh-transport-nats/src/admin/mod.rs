//! The [`Administration`] port on the JetStream API.

mod api;
pub(crate) mod header_block;
mod log;
mod reconcile;
mod replicas;
mod settings;
#[cfg(test)]
mod tests;
mod workarounds;

use std::fmt;

use async_trait::async_trait;
use mesh_core::cutover::marker;
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    Administration, ConsumerState, Drift, Operation, Resource, Setting, StreamState, TransportError,
};
use mesh_core::topology::{ConsumerRef, StreamName, Topology};
use serde::de::IgnoredAny;

use self::api::{Api, Requester, ResourceRef};
pub(crate) use self::api::{already_exists, optional};
use self::reconcile::{Mode, reconcile};
use crate::error::invalid_response;

pub(crate) struct Admin<R> {
    api: Api<R>,
}

impl<R> Admin<R> {
    pub(crate) fn new(requester: R) -> Self {
        Self { api: Api { requester } }
    }
}

impl<R> fmt::Debug for Admin<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").finish_non_exhaustive()
    }
}

#[async_trait]
impl<R: Requester> Administration for Admin<R> {
    async fn assert(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError> {
        reconcile(&self.api, topology, Mode::Create).await
    }

    async fn compare(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError> {
        reconcile(&self.api, topology, Mode::Fix(&[])).await
    }

    async fn reconcile(
        &self,
        topology: &Topology,
        selected: &[Drift],
    ) -> Result<Vec<Drift>, TransportError> {
        reconcile(&self.api, topology, Mode::Fix(selected)).await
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
                resources.push(consumer_resource(stream, &name));
            }
        }
        resources.retain(|resource| *resource != Resource::Consumer(marker()));
        Ok(resources)
    }

    async fn inspect(&self, stream: StreamName) -> Result<Option<StreamState>, TransportError> {
        let Some(info) = self.api.stream_info(Operation::Inspect, stream).await? else {
            return Ok(None);
        };
        let created = info.created.as_deref().map(str::parse).transpose();
        Ok(Some(StreamState {
            messages: info.state.messages,
            bytes: Some(info.state.bytes),
            max_bytes: settings::limit(&info.config, Setting::MaxBytes),
            max_messages_per_subject: settings::limit(&info.config, Setting::MaxMessagesPerSubject),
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
        let Some(info) = self.api.consumer_info(Operation::Inspect, consumer).await? else {
            return Ok(None);
        };
        let mut pending = info.num_pending;
        if pending == 0 && consumer.stream.is_pulled() && workarounds::are_needed(&info.config) {
            pending = self.has_undelivered(consumer.stream, &info).await?.into();
        }
        Ok(Some(ConsumerState {
            pending,
            in_flight: Some(info.num_ack_pending),
            redelivered: Some(info.num_redelivered),
            deliveries: Some(info.delivered.consumer_seq),
            has_subscriber: Some(info.has_subscriber() && !info.paused),
            paused: info.paused,
        }))
    }

    async fn retire(&self, consumer: &ConsumerRef) -> Result<bool, TransportError> {
        let name = consumer.to_string();
        let endpoint = ResourceRef::Consumer(consumer).endpoint("DELETE");
        let deleted = self.api.send::<IgnoredAny>(Operation::Retire, &name, &endpoint, None);
        Ok(optional(deleted.await)?.is_some())
    }
}

fn consumer_resource(stream: StreamName, name: &str) -> Resource {
    match ConsumerName::new(name) {
        Ok(consumer) => Resource::Consumer(ConsumerRef::new(stream, consumer)),
        Err(_) => Resource::Other(format!("{stream}/{name}")),
    }
}
