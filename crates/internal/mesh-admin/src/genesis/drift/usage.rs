//! Compares the topology's limits with the streams' current usage.

use mesh_core::port::{
    Connection, LogAdministration, Position, Resource, StreamState, TransportError,
};
use mesh_core::subject::{Filter, Subject};
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, StreamName, Topology};

use super::policy::UsageMetric;

pub(crate) struct Usage<'a> {
    pub(crate) controller: &'a Connection,
    pub(crate) topology: &'a Topology,
}

const UNKNOWN_USAGE: &str = "the current usage cannot be determined";

impl Usage<'_> {
    /// Fails with a reason if the usage exceeds the configured limit or is unknown.
    pub(super) async fn check(
        &self,
        metric: UsageMetric,
        resource: &Resource,
    ) -> Result<(), String> {
        match resource {
            Resource::Stream(stream) => self.check_stream(metric, *stream).await,
            Resource::Consumer(consumer) => match self.dropped_subject(consumer).await {
                Ok(Some(subject)) => {
                    Err(format!("unacknowledged events on {subject} would be dropped"))
                }
                Ok(None) => Ok(()),
                Err(error) => Err(error.to_string()),
            },
            Resource::Other(_) => Err(UNKNOWN_USAGE.to_owned()),
        }
    }

    /// Returns whether a stream has more replicas than the topology gives it.
    pub(super) async fn loses_replicas(&self, resource: &Resource) -> Result<bool, TransportError> {
        let Resource::Stream(stream) = *resource else { return Ok(false) };
        let found = self.controller.require_log()?.settings(stream).await?;
        Ok(found
            .zip(self.topology.stream(stream))
            .is_some_and(|(found, spec)| found.replicas > spec.replicas))
    }

    async fn check_stream(&self, metric: UsageMetric, stream: StreamName) -> Result<(), String> {
        let log = self.controller.require_log().map_err(|error| error.to_string())?;
        let spec = self.topology.stream(stream).ok_or(UNKNOWN_USAGE)?;
        let state = log.inspect(stream).await.map_err(|error| error.to_string())?;
        let state = state.ok_or(UNKNOWN_USAGE)?;
        match (metric, spec.max_age) {
            (UsageMetric::Bytes, _) => match state.bytes.ok_or(UNKNOWN_USAGE)? {
                bytes if bytes > spec.max_bytes => Err(format!(
                    "the stream holds {bytes} bytes, which exceeds the new limit, so publishers would be rejected"
                )),
                _ => Ok(()),
            },
            (UsageMetric::Consumers, _) if state.consumers > u64::from(spec.max_consumers) => {
                Err(format!(
                    "the stream has {} consumers, which exceeds the new limit",
                    state.consumers
                ))
            }
            (UsageMetric::Age, Some(limit)) if state.messages > 0 => {
                let (oldest, newest) = time_range(&**log, stream, &state).await?;
                // The local clock may be behind the broker's. The broker's time is at least that of
                // the newest message, so use whichever is later.
                if self.controller.clock().now().max(newest).saturating_since(oldest) < limit {
                    return Ok(());
                }
                Err(format!("the oldest message is from {oldest} and would expire immediately"))
            }
            _ => Ok(()),
        }
    }

    /// Returns a subject that the consumer's new filters do not match, and whose events may be unsettled
    /// or waiting to become dead letters. Maintenance would take their failure records for forged.
    async fn dropped_subject(
        &self,
        consumer: &ConsumerRef,
    ) -> Result<Option<Subject>, TransportError> {
        let spec =
            self.topology.consumer(consumer).filter(|_| consumer.stream == StreamName::Events);
        let Some(spec) = spec else { return Ok(None) };
        let log = self.controller.require_log()?;
        let Some(floor) = log.ack_floor(consumer).await? else { return Ok(None) };
        // A record is stored before the floor passes its event.
        let records = log.subjects(StreamName::Advisories).await?;
        let has_records =
            records.keys().any(|it| it.tokens().last() == Some(consumer.consumer.as_str()));
        for subject in log.subjects(StreamName::Events).await?.into_keys() {
            let matches =
                |filters: &[Filter]| filters.iter().any(|filter| filter.matches(&subject));
            if matches(&floor.filters) && !matches(&spec.filters) {
                let last = log.read(StreamName::Events, Position::LastBySubject(subject.clone()));
                if has_records || last.await?.is_some_and(|last| last.sequence > floor.sequence) {
                    return Ok(Some(subject));
                }
            }
        }
        Ok(None)
    }
}

/// Returns the times of the first and last message of a stream that is not empty.
async fn time_range(
    log: &dyn LogAdministration,
    stream: StreamName,
    state: &StreamState,
) -> Result<(Timestamp, Timestamp), String> {
    let time = async |sequence: Option<u64>| {
        let Some(sequence) = sequence else { return Ok(None) };
        match log.read(stream, Position::Sequence(sequence)).await {
            Ok(stored) => Ok(stored.map(|stored| stored.time)),
            Err(error) => Err(format!("{UNKNOWN_USAGE}: {error}")),
        }
    };
    let oldest = time(state.first_sequence).await?.ok_or(UNKNOWN_USAGE)?;
    Ok((oldest, time(state.last_sequence).await?.unwrap_or(oldest)))
}
