//! Dead-letters the few unsettled events that keep many settled ones stored (protocol §2).
//!
//! Trimming stops at a consumer's oldest unsettled event. While one event keeps failing, the consumer's
//! later events therefore stay stored, although it has settled them. They could fill EVENTS and stop
//! every publisher.
//!
//! *Evicting* an event stores its dead letter, and then acknowledges it for that consumer, so that
//! trimming can continue. The event loses its remaining attempts, so all of these must hold:
//!
//! - The stream or a subject is 80% full after trimming. Until then, there is room to keep retrying.
//! - The consumer is unordered. An ordered one holds untried events that wait for their key. If its
//!   process were killed after their eviction, the next process would continue without them.
//! - The consumer's backlog is under a tenth of the events that it keeps stored. A larger backlog shows
//!   a slow or stopped module, which must lose nothing.
//! - No other consumer needs the stored events anyway. The eviction would otherwise free nothing.
//! - All such consumers together keep at least a tenth of the limit stored. Otherwise, something else
//!   is filling the stream.
//! - The event has been delivered, and is in the older half of the events that the consumer keeps
//!   stored. Freeing that half is enough, because trimming aims for a stream that is under half full.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::port::{AckFloor, Position, Reason, Resource, StoredMessage, TransportError};
use mesh_core::subject::Subject;
use mesh_core::topology::{ConsumerRef, StreamName, Topology};

use super::Maintenance;
use super::forward::Forwarder;
use crate::genesis::floors::{Log, consumer_name, oldest_unsettled};

/// The time between checks, to which each consumer adds [`LISTING_COST`].
const INTERVAL: Duration = Duration::from_secs(1);
const LISTING_COST: Duration = Duration::from_millis(2);
/// The time after which evicting pauses, so that trimming can free the space.
const TIME_SLICE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Evictor {
    next_check: Duration,
}

/// The stored events of one subject.
#[derive(Clone, Copy)]
struct Span {
    first: u64,
    last: u64,
    count: u64,
    /// Estimated from the median size of three events.
    bytes: u64,
}

/// A consumer whose few unsettled events keep others stored.
struct Stuck<'a> {
    floor: &'a AckFloor,
    /// The share of the nearly reached limit that those events take.
    percent: u64,
    /// The highest sequence number to evict.
    through: u64,
}

impl Evictor {
    /// Evicts events if necessary. Returns `true` if there is now something to trim.
    pub(super) async fn run(
        &mut self,
        task: &Maintenance,
        forwarder: &mut Forwarder,
    ) -> Result<bool, TransportError> {
        if task.clock().monotonic() < self.next_check {
            return Ok(false);
        }
        self.next_check = task.clock().monotonic() + INTERVAL;
        let events = task.inspect(StreamName::Events).await?;
        let counts = full_subjects(task, &events).await?;
        if counts.is_empty() {
            return Ok(false);
        }
        let listed = task.admin.ack_floors(StreamName::Events).await?;
        let consumers = task.with_missing(listed, &events).await?;
        self.next_check += LISTING_COST * u32::try_from(consumers.len()).unwrap_or(u32::MAX);

        let (candidates, others): (Vec<_>, Vec<_>) =
            consumers.iter().partition(|floor| is_candidate(floor, &counts));
        let mut spans = BTreeMap::new();
        for (subject, count) in &counts {
            if candidates.iter().any(|floor| consumes(floor, subject))
                && let Some(span) = Span::read(task, subject, *count).await?
            {
                spans.insert(subject, span);
            }
        }
        let mut stuck: Vec<_> =
            candidates.iter().filter_map(|it| Stuck::find(it, &others, &spans, &events)).collect();
        if stuck.iter().map(|it| it.percent).sum::<u64>() < 10 {
            return Ok(false);
        }
        // The largest go first, which usually spares the others.
        let largest = stuck.iter().map(|it| it.percent).max().unwrap_or(0);
        stuck.retain(|it| it.percent > largest / 2);

        let mut has_evicted = false;
        for consumer in stuck {
            has_evicted |= consumer.evict(task, forwarder, &events).await?;
        }
        Ok(has_evicted)
    }
}

fn percent(used: u64, limit: u64) -> u64 {
    used.saturating_mul(100) / limit.max(1)
}

fn is_nearly_full(used: u64, limit: u64) -> bool {
    percent(used, limit) >= 80
}

fn consumes(floor: &AckFloor, subject: &Subject) -> bool {
    floor.filters.iter().any(|filter| filter.matches(subject))
}

/// Returns the number of events on each subject that will soon refuse publishers.
async fn full_subjects(
    task: &Maintenance,
    events: &Log,
) -> Result<BTreeMap<Subject, u64>, TransportError> {
    let is_stream_full = is_nearly_full(events.bytes, events.max_bytes);
    let is_full = |count| is_stream_full || is_nearly_full(count, events.max_per_subject);
    if !is_full(events.messages) {
        return Ok(BTreeMap::new());
    }
    let mut counts = task.admin.subjects(StreamName::Events).await?;
    counts.retain(|_, count| is_full(*count));
    Ok(counts)
}

/// Checks the conditions that need no further request.
fn is_candidate(floor: &AckFloor, counts: &BTreeMap<Subject, u64>) -> bool {
    if floor.ordered || floor.in_flight == 0 {
        return false;
    }
    // Another application's consumer could not receive a replay of the dead letter.
    let replays = consumer_name(floor).and_then(|name| Topology::event_filters(name, &[]).ok());
    let is_module = replays.is_some_and(|it| it.iter().all(|it| floor.filters.contains(it)));
    let consumed = counts.iter().filter(|(subject, _)| consumes(floor, subject));
    is_module && percent(floor.backlog, consumed.map(|(_, count)| count).sum()) < 10
}

impl Span {
    async fn read(
        task: &Maintenance,
        subject: &Subject,
        count: u64,
    ) -> Result<Option<Self>, TransportError> {
        let read = |position| task.admin.read(StreamName::Events, position);
        let next = |from| read(Position::Next { from, filter: Some(subject.clone().into()) });
        let first = next(1).await?;
        let last = read(Position::LastBySubject(subject.clone())).await?;
        let Some((first, last)) = first.zip(last) else { return Ok(None) };
        let Some(middle) = next(first.sequence.midpoint(last.sequence)).await? else {
            return Ok(None);
        };
        let size = |StoredMessage { message, .. }: &StoredMessage| {
            (subject.as_str().len() + message.headers().wire_bytes() + message.payload().len())
                as u64
        };
        let mut sizes = [&first, &middle, &last].map(size);
        sizes.sort_unstable();
        let bytes = sizes[1].saturating_mul(count);
        Ok(Some(Self { first: first.sequence, last: last.sequence, count, bytes }))
    }
}

impl<'a> Stuck<'a> {
    /// Measures what `floor` keeps stored. The events of `others` cannot be evicted.
    fn find(
        floor: &'a AckFloor,
        others: &[&AckFloor],
        spans: &BTreeMap<&Subject, Span>,
        events: &Log,
    ) -> Option<Self> {
        let mut held = Vec::new();
        for (subject, span) in spans {
            // A consumer with a higher floor has its turn once trimming has reached it.
            if floor.sequence >= span.first || !consumes(floor, subject) {
                continue;
            }
            let limits = others.iter().filter(|other| consumes(other, subject));
            let last = limits.map(|other| other.sequence).fold(span.last, u64::min);
            let freed = last.saturating_sub(span.first);
            if percent(freed, span.last.saturating_sub(span.first)) >= 10 {
                held.push(Span { last, ..*span });
            }
        }
        if percent(floor.backlog, held.iter().map(|span| span.count).sum()) >= 10 {
            return None;
        }
        let mut share = percent(held.iter().map(|span| span.count).max()?, events.max_per_subject);
        if !is_nearly_full(share, 100) {
            share = percent(held.iter().map(|span| span.bytes).sum(), events.max_bytes);
        }
        let first = held.iter().map(|span| span.first).min()?;
        let last = held.iter().map(|span| span.last).max()?;
        Some(Self { floor, percent: share, through: first.midpoint(last) })
    }

    /// Evicts the oldest events for up to one time slice. Returns `true` if the floor has moved.
    async fn evict(
        &self,
        task: &Maintenance,
        forwarder: &mut Forwarder,
        events: &Log,
    ) -> Result<bool, TransportError> {
        let Resource::Consumer(consumer) = &self.floor.consumer else { return Ok(false) };
        let deadline = task.clock().monotonic() + TIME_SLICE;
        let mut floor = self.floor.clone();
        let mut count = 0;
        // Events are delivered in order, so the first `in_flight` unsettled ones have been delivered.
        while count < floor.in_flight
            && let Some(oldest) = oldest_unsettled(&*task.admin, &floor).await?
            && oldest.sequence <= self.through
            && store_dead_letter(task, forwarder, consumer, oldest.sequence, events).await?
        {
            task.check_same_stream(events).await?;
            floor.sequence = task.admin.evict(consumer, oldest.sequence).await?;
            if floor.sequence < oldest.sequence {
                break;
            }
            count += 1;
            if task.clock().monotonic() >= deadline {
                break;
            }
        }
        if count > 0 {
            tracing::warn!(consumer = %consumer.consumer.display_name(), count,
                "dead-lettered events that kept EVENTS from being trimmed; see `mesh dlq list`");
        }
        Ok(count > 0)
    }
}

/// Returns `false` if the event is gone, or EVENTS_DEAD has no room for it.
async fn store_dead_letter(
    task: &Maintenance,
    forwarder: &mut Forwarder,
    consumer: &ConsumerRef,
    sequence: u64,
    events: &Log,
) -> Result<bool, TransportError> {
    if forwarder.evictions.contains(&consumer.consumer, sequence, events) {
        return Ok(true);
    }
    let event = task.admin.read(StreamName::Events, Position::Sequence(sequence)).await?;
    let Some(StoredMessage { message, .. }) = event else { return Ok(false) };
    let letter = DeadLetter {
        subject: Some(message.subject().clone()),
        consumer: consumer.clone(),
        sequence: Some(sequence),
        deliveries: None,
        reason: DeadLetterReason::Evicted,
        error: Some(Reason::new(
            "still failing or running when later events had filled the stream; \
             the module's log has the handler's error",
        )),
        time: task.clock().now(),
    };
    let is_stored = forwarder.store(task, &letter, Some(&message), events.created).await?;
    if is_stored {
        forwarder.evictions.add(letter, events);
    }
    Ok(is_stored)
}
