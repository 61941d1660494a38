//! Checks a consumer's count against EVENTS itself.
//!
//! NATS confirms an event before its consumers count it. On a cluster, a consumer's leader also counts
//! the events in its own replica, which can lag.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_admin::genesis::oldest_unsettled;
use mesh_core::port::{AckFloor, ErrorKind, Operation, Position, Resource, TransportError};
use mesh_core::subject::Filter;
use mesh_core::topology::{ConsumerRef, StreamName};

use crate::survey::Survey;
use crate::{Cutover, Phase, RequestKind, Result, all, broker};

/// How long one round waits for the target to count its last events, and how often it checks.
const MAX_COUNT_DELAY: Duration = Duration::from_secs(5);
const COUNT_INTERVAL: Duration = Duration::from_millis(20);
/// A backlog is read in concurrent segments of about this many events.
const SEGMENT_EVENTS: u64 = 32;
const MAX_SEGMENTS: u64 = 1024;

impl Cutover {
    /// Waits until `consumer` has counted every event for it in EVENTS, which must be closed. It need not
    /// have delivered any.
    ///
    /// An ordered module returns to its queue once its consumer reports no backlog, and cannot read
    /// the stream to check that.
    pub(crate) async fn wait_until_counted(&self, consumer: &ConsumerRef) -> Result<()> {
        let admin = self.target_admin()?;
        let read_floor = || self.request(RequestKind::Target, admin.ack_floor(consumer));
        let Some(floor) = read_floor().await? else { return Ok(()) };
        let events = self.undelivered(&floor).await?;
        let deadline = self.ports.clock.monotonic() + MAX_COUNT_DELAY;
        while self.ports.clock.monotonic() < deadline {
            let Some(floor) = read_floor().await? else { return Ok(()) };
            let expected = events.range(floor.delivered + 1..).count() as u64;
            if floor.backlog.saturating_sub(floor.in_flight) >= expected {
                return Ok(());
            }
            self.ports.clock.sleep(COUNT_INTERVAL).await;
        }
        let error = TransportError::new(ErrorKind::TimedOut, Operation::Inspect).with_detail(
            "ordered modules wait until it has counted its last events, or for `--unordered`",
        );
        Err(broker(RequestKind::Target)(error))
    }

    /// Returns the sequence numbers of the consumer's events that it has not delivered.
    async fn undelivered(&self, floor: &AckFloor) -> Result<BTreeSet<u64>> {
        let state =
            self.request(RequestKind::Target, self.target_admin()?.inspect(StreamName::Events));
        let last = state.await?.and_then(|state| state.last_sequence).unwrap_or(0);
        let count = (floor.backlog / SEGMENT_EVENTS).clamp(1, MAX_SEGMENTS);
        let length = last.saturating_sub(floor.delivered).div_ceil(count);
        let starts = (0..count).map(|index| floor.delivered + 1 + index * length);
        let segments = starts.flat_map(|start| {
            floor.filters.iter().map(move |filter| self.matching(filter, start, start + length))
        });
        Ok(all(segments).await?.into_iter().flatten().collect())
    }

    /// Returns the sequence numbers in `from..end` of the events that match `filter`.
    async fn matching(&self, filter: &Filter, mut from: u64, end: u64) -> Result<Vec<u64>> {
        let admin = self.target_admin()?;
        let mut found = Vec::new();
        while from < end {
            let next = admin
                .read(StreamName::Events, Position::Next { from, filter: Some(filter.clone()) });
            let next = self.request(RequestKind::Target, next).await?;
            let Some(event) = next.filter(|event| event.sequence < end) else { break };
            found.push(event.sequence);
            from = event.sequence + 1;
        }
        Ok(found)
    }

    /// Returns whether EVENTS has an event for a consumer that reports no backlog.
    pub(crate) async fn has_uncounted(&self, survey: &Survey<'_>) -> Result<bool> {
        if !self.target()?.transport().is_clustered() {
            return Ok(false);
        }
        let drained = survey.users.iter().filter(|seen| seen.backlog(Phase::RollingBack) == 0);
        let drained: Vec<_> = drained.filter_map(|seen| seen.user.consumer.as_ref()).collect();
        self.has_unsettled(&drained).await
    }

    /// Reads EVENTS itself, and returns whether it has an unsettled event for one of `consumers`.
    async fn has_unsettled(&self, consumers: &[&ConsumerRef]) -> Result<bool> {
        if consumers.is_empty() {
            return Ok(false);
        }
        let admin = self.target_admin()?;
        let floors =
            self.request(RequestKind::Target, admin.ack_floors(StreamName::Events)).await?;
        let floors = floors.iter().filter(
            |floor| matches!(&floor.consumer, Resource::Consumer(it) if consumers.contains(&it)),
        );
        let events =
            all(floors
                .map(|floor| self.request(RequestKind::Target, oldest_unsettled(admin, floor))));
        Ok(events.await?.iter().any(Option::is_some))
    }
}
