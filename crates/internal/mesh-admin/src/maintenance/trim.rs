//! Removes the events that no consumer and no failure record needs (protocol §2).
//!
//! EVENTS keeps an event after it is acknowledged, and refuses publishers when it is full. Trimming
//! starts when the stream or one subject has reached half of its limit:
//!
//! 1. Read the stream's last sequence number, and then the consumers' ack floors. In this order, a
//!    consumer that the listing misses starts after the events that may be purged.
//! 2. Wait for a grace period, and forward the failure records. The server stores an advisory only
//!    after the ack floor has passed its event, and the dead letter needs a copy of that event.
//! 3. Purge the start of the stream, up to the oldest event that is still needed. Recent events stay as
//!    history, up to a quarter of the limit, unless the stream would remain half full.
//! 4. If that is not enough, purge single subjects beyond that event, each as far as its own consumers
//!    allow.
//!
//! Step 4 comes last because it is expensive. The server drops the start of a stream in little memory,
//! but loads every storage block to purge one subject.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use mesh_core::index::FilterIndex;
use mesh_core::port::{AckFloor, ErrorKind, Operation, Position, TransportError};
use mesh_core::subject::{Filter, Subject};
use mesh_core::time::Timestamp;
use mesh_core::topology::StreamName;
use metrics::counter;

use super::forward::Forwarder;
use super::{Maintenance, TRIMMED};
use crate::genesis::floors::Log;

/// The time per consumer before the consumers are listed again, if nothing could be trimmed.
const LISTING_COST: Duration = Duration::from_millis(2);
/// The approximate number of events that one request purges. Publishers wait while it runs.
const PURGE_SIZE: u64 = 10_000;
const CONCURRENT_READS: usize = 16;

#[derive(Default)]
pub(super) struct Trimmer {
    /// The creation time of the stream that `purged` applies to.
    created: Option<Timestamp>,
    /// The sequence number through which each subject has been purged.
    purged: BTreeMap<Subject, u64>,
    /// The number of events on each subject when it was last listed.
    counts: BTreeMap<Subject, u64>,
    retry_at: Duration,
}

/// Returns whether trimming should start. It then keeps up to a quarter of the limit as history.
fn is_half_full(used: u64, limit: u64) -> bool {
    used >= limit.div_ceil(2)
}

impl Trimmer {
    /// Trims EVENTS if necessary. Returns `true` if events were removed.
    pub(super) async fn run(
        &mut self,
        task: &Maintenance,
        forwarder: &mut Forwarder,
    ) -> Result<bool, TransportError> {
        if task.clock().monotonic() < self.retry_at {
            return Ok(false);
        }
        // The last sequence number is read first: a consumer that the listing misses starts later.
        let events = task.inspect(StreamName::Events).await?;
        let mut limits = self.candidates(task, &events).await?;
        if limits.is_empty() {
            return Ok(false);
        }
        let listed = task.admin.ack_floors(StreamName::Events).await?;
        let before = task.with_missing(listed, &events).await?;
        self.restrict(&mut limits, &events, floors_by_filter(&before))?;
        self.restrict(&mut limits, &events, forwarder.holds(&before))?;
        if limits.is_empty() {
            let consumers = u32::try_from(before.len()).unwrap_or(u32::MAX);
            self.retry_at = task.clock().monotonic() + LISTING_COST * consumers;
            return Ok(false);
        }

        // The broker stores an advisory shortly after the floor has passed its event.
        task.clock().sleep(task.grace).await;
        forwarder.scan(task).await?;
        // A record that is not forwarded holds its event, so an error need not stop trimming.
        let drained = forwarder.drain(task).await;
        // Consumers and filters may have been added in the meantime.
        let listed = task.admin.ack_floors(StreamName::Events).await?;
        let after = task.with_missing(listed, &events).await?;
        let mut floors = Vec::new();
        for consumers in [&before, &after] {
            floors.extend(floors_by_filter(consumers).chain(forwarder.holds(consumers)));
        }
        self.restrict(&mut limits, &events, floors.iter().cloned())?;

        let removed = self.make_room(task, &limits, floors, &events).await?;
        if removed > 0 {
            tracing::info!(events = removed, subjects = limits.len(), "trimmed EVENTS");
        }
        drained.map(|has_more| has_more || removed > 0)
    }

    /// Tries ever more expensive purges until the stream and its subjects are less than half full.
    async fn make_room(
        &mut self,
        task: &Maintenance,
        limits: &BTreeMap<Subject, u64>,
        floors: Vec<(Filter, u64)>,
        events: &Log,
    ) -> Result<u64, TransportError> {
        // The history is estimated from the average size. It is given up if the stream stays full.
        let average = events.bytes.div_ceil(events.messages.max(1)).max(1);
        let history = (events.max_bytes / average).min(events.max_per_subject) / 4;
        let unneeded = last_unneeded(task, floors, events).await?;
        let mut first = events.first;
        let mut removed = 0;
        for history in [history, 0] {
            let last = events.last.saturating_sub(history);
            let end = last.min(unneeded);
            if end >= first {
                // Earlier purges of subjects leave gaps in the sequence numbers.
                let count = (end - first + 1).min(events.messages);
                for through in purge_steps(first, end, count) {
                    removed += purge(task, None, through, events).await?;
                }
                first = end + 1;
            }
            if !is_half_full(events.bytes, events.max_bytes) {
                return Ok(removed + self.purge_full_subjects(task, limits, events).await?);
            }
            let mut remaining = still_full(task, events).await?;
            if let Some(current) = remaining.filter(|_| unneeded < last) {
                removed += self.purge_subjects(task, limits, &current, history).await?;
                remaining = still_full(task, events).await?;
            }
            if remaining.is_none() {
                break;
            }
        }
        Ok(removed)
    }

    /// Purges those of the subjects that are still half full. Their limits spare the history.
    async fn purge_full_subjects(
        &mut self,
        task: &Maintenance,
        limits: &BTreeMap<Subject, u64>,
        events: &Log,
    ) -> Result<u64, TransportError> {
        let current = Log { first: task.inspect(StreamName::Events).await?.first, ..*events };
        let full = self.candidates(task, &current).await?;
        let mut limits = limits.clone();
        limits.retain(|subject, _| full.contains_key(subject));
        self.purge_subjects(task, &limits, &current, 0).await
    }

    /// Returns the subjects to trim, each with the highest sequence number to purge.
    async fn candidates(
        &mut self,
        task: &Maintenance,
        events: &Log,
    ) -> Result<BTreeMap<Subject, u64>, TransportError> {
        let is_stream_full = is_half_full(events.bytes, events.max_bytes);
        if !is_stream_full && !is_half_full(events.messages, events.max_per_subject) {
            self.purged.clear();
            return Ok(BTreeMap::new());
        }
        self.counts = task.admin.subjects(StreamName::Events).await?;
        let is_same_stream = self.created.replace(events.created) == Some(events.created);
        self.purged.retain(|subject, _| is_same_stream && self.counts.contains_key(subject));
        let is_full = |count| is_stream_full || is_half_full(count, events.max_per_subject);
        let full = self.counts.iter().filter(|(_, count)| is_full(**count));
        let history = if is_stream_full { 0 } else { events.max_per_subject / 4 };
        Ok(full
            .map(|(subject, _)| (subject.clone(), events.last.saturating_sub(history)))
            .collect())
    }

    /// Lowers each limit to the lowest matching floor, and drops subjects with nothing to purge.
    fn restrict(
        &self,
        limits: &mut BTreeMap<Subject, u64>,
        events: &Log,
        floors: impl IntoIterator<Item = (Filter, u64)>,
    ) -> Result<(), TransportError> {
        let mut index = FilterIndex::new();
        for (filter, floor) in floors {
            index.add(&filter, floor).map_err(|error| {
                TransportError::new(ErrorKind::Invalid, Operation::Purge).with_source(error)
            })?;
        }
        limits.retain(|subject, limit| {
            index.for_each_match(subject, |floor| *limit = (*floor).min(*limit));
            self.has_unpurged(subject, *limit, events)
        });
        Ok(())
    }

    fn has_unpurged(&self, subject: &Subject, through: u64, events: &Log) -> bool {
        through >= events.first && through > self.purged.get(subject).copied().unwrap_or(0)
    }

    /// Purges each subject through its limit, except for the stream's last `history` events.
    async fn purge_subjects(
        &mut self,
        task: &Maintenance,
        limits: &BTreeMap<Subject, u64>,
        events: &Log,
        history: u64,
    ) -> Result<u64, TransportError> {
        let mut steps = Vec::new();
        for (subject, limit) in limits {
            let last = events.last.saturating_sub(history).min(*limit);
            let count = self.counts.get(subject).copied().unwrap_or(0);
            steps.extend(purge_steps(events.first, last, count).map(|through| (through, subject)));
        }
        // In stream order, the server can free each storage block before it loads many others.
        steps.sort_unstable();
        let mut removed = 0;
        for (through, subject) in steps {
            if !self.has_unpurged(subject, through, events) {
                continue;
            }
            removed += purge(task, Some(subject), through, events).await?;
            self.purged.insert(subject.clone(), through);
        }
        Ok(removed)
    }
}

/// Returns the sequence number before the oldest event that a filter matches above its floor. The
/// lowest floor would not do, because that of a consumer without traffic never moves.
async fn last_unneeded(
    task: &Maintenance,
    mut floors: Vec<(Filter, u64)>,
    events: &Log,
) -> Result<u64, TransportError> {
    floors.sort_unstable();
    floors.dedup_by(|(later, _), (lowest, _)| later == lowest);
    floors.sort_by_key(|(_, floor)| *floor);
    // Older servers can lose a concurrent publish to a purge that empties the stream.
    let mut last = events.last.saturating_sub(1);
    for batch in floors.chunks(CONCURRENT_READS) {
        let mut reads = Vec::new();
        for (filter, floor) in batch.iter().filter(|(_, floor)| *floor < last) {
            let next = Position::Next { from: floor + 1, filter: Some(filter.clone()) };
            reads.push(task.admin.read(StreamName::Events, next));
        }
        for needed in try_join_all(reads).await?.into_iter().flatten() {
            last = last.min(needed.sequence - 1);
        }
    }
    Ok(last)
}

/// Returns `events` with its new start, if what remains of it takes half of the stream. Newer events
/// do not count, because the next round may be able to remove them more cheaply.
async fn still_full(task: &Maintenance, events: &Log) -> Result<Option<Log>, TransportError> {
    let current = task.inspect(StreamName::Events).await?;
    let average = current.bytes / current.messages.max(1);
    let newer = current.last.saturating_sub(events.last).saturating_mul(average);
    let is_full = is_half_full(current.bytes.saturating_sub(newer), current.max_bytes);
    Ok(is_full.then_some(Log { first: current.first, ..*events }))
}

async fn purge(
    task: &Maintenance,
    subject: Option<&Subject>,
    through: u64,
    events: &Log,
) -> Result<u64, TransportError> {
    task.check_same_stream(events).await?;
    let count = task.admin.purge(StreamName::Events, subject, through).await?;
    counter!(TRIMMED).increment(count);
    Ok(count)
}

/// Divides the sequence numbers from `first` to `last` evenly among the requests that purge up to
/// `count` events, and returns the end of each part.
fn purge_steps(first: u64, last: u64, count: u64) -> impl Iterator<Item = u64> {
    let steps = count.div_ceil(PURGE_SIZE).max(1);
    let length = last.saturating_sub(first) / steps;
    (0..steps).rev().map(move |remaining| last - remaining * length)
}

fn floors_by_filter(consumers: &[AckFloor]) -> impl Iterator<Item = (Filter, u64)> {
    consumers
        .iter()
        .flat_map(|floor| floor.filters.iter().map(|filter| (filter.clone(), floor.sequence)))
}

#[cfg(test)]
mod tests {
    use super::purge_steps;

    #[test]
    fn large_purge_is_split_and_never_passes_its_limit() {
        let steps = |first, last, count| Vec::from_iter(purge_steps(first, last, count));
        assert_eq!(steps(1, 90_001, 25_000), [30_001, 60_001, 90_001]);
        assert_eq!(steps(1, 90_001, 10_000), [90_001]);
        assert_eq!(steps(50, 7, 20_000), [7, 7]);
    }
}
