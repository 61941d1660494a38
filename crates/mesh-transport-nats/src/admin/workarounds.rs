//! Workarounds for the defects of servers before 2.15.0 (decision 13).

use futures_util::future::try_join_all;
use mesh_core::port::{LogAdministration as _, Position, TransportError};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::StreamName;
use mesh_transport_util::NatsVersion;

use super::Admin;
use super::api::{ConsumerInfo, Requester};
use super::log::ack_floor;
use super::settings::Config;

/// The number of deletions in flight at a time.
const CONCURRENT_DELETIONS: u64 = 16;

/// Returns whether the server that reported a stream's or consumer's `config` needs them. In a
/// cluster, that is the resource's leader, whose version can differ from the connected server's.
pub(super) fn are_needed(config: &Config) -> bool {
    let version = config.get("metadata").and_then(|metadata| metadata.get("_nats.ver")?.as_str());
    version.and_then(NatsVersion::parse).is_some_and(NatsVersion::needs_workarounds)
}

impl<R: Requester> Admin<R> {
    /// Has the effect of a purge, with two requests per message. A purge request would make a
    /// consumer with several filters skip the unsettled messages of its other subjects.
    pub(super) async fn delete_each(
        &self,
        stream: StreamName,
        subject: &Subject,
        through: u64,
    ) -> Result<u64, TransportError> {
        let filter = &Filter::from(subject.clone());
        let first = self.next_sequence(stream, filter, 1).await?;
        let Some(first) = first.filter(|first| *first <= through) else { return Ok(0) };
        let length = (through - first) / CONCURRENT_DELETIONS + 1;
        let parts = (0..CONCURRENT_DELETIONS).map(|part| async move {
            let mut from = first + part * length;
            let last = through.min(from + length - 1);
            let mut deleted = 0;
            while from <= last
                && let Some(sequence) = self.next_sequence(stream, filter, from).await?
                && sequence <= last
            {
                deleted += u64::from(self.delete(stream, sequence).await?);
                from = sequence + 1;
            }
            Ok::<_, TransportError>(deleted)
        });
        Ok(try_join_all(parts).await?.into_iter().sum())
    }

    /// Returns whether a message still awaits its first delivery. The server counts a message twice
    /// if its subscriber has just left, so `num_pending` can reach 0 too early.
    pub(super) async fn has_undelivered(
        &self,
        stream: StreamName,
        consumer: &ConsumerInfo,
    ) -> Result<bool, TransportError> {
        let from = consumer.delivered.stream_seq.saturating_add(1);
        for filter in ack_floor(stream, consumer)?.filters {
            if self.next_sequence(stream, &filter, from).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn next_sequence(
        &self,
        stream: StreamName,
        filter: &Filter,
        from: u64,
    ) -> Result<Option<u64>, TransportError> {
        let next = Position::Next { from, filter: Some(filter.clone()) };
        Ok(self.read(stream, next).await?.map(|stored| stored.sequence))
    }
}
