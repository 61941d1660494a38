//! Turns failure records into dead letters. A record is deleted only after its dead letter is stored.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mesh_core::dead_letter::{DeadLetter, DeadLetterReason, FailureRecord};
use mesh_core::message::Message;
use mesh_core::name::ConsumerName;
use mesh_core::port::{AckFloor, AppendOptions, ErrorKind, Position, Reason, TransportError};
use mesh_core::subject::{Filter, Subject};
use mesh_core::time::Timestamp;
use mesh_core::topology::StreamName;
use metrics::{counter, gauge};

use super::{DEAD_LETTERS, FORGED, Maintenance, QUEUED};
use crate::genesis::floors::{Log, consumer_name};

/// The time after which forwarding pauses, so that a flood of records cannot delay trimming.
const TIME_SLICE: Duration = Duration::from_secs(1);
/// The delay before a consumer's held records are tried again.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The time allowed for each read of repeated work, which limits it to 100 reads per second.
const READ_COST: Duration = Duration::from_millis(10);
/// The time after which the search for the evictions of other tasks pauses.
const SCAN_TIME_SLICE: Duration = Duration::from_secs(2);
/// The largest window of a consumer.
const MAX_REMEMBERED: usize = 10_000;

/// An in-memory index of the records in ADVISORIES.
#[derive(Default)]
pub(super) struct Forwarder {
    /// The creation time of ADVISORIES, and the last sequence number that is indexed.
    scanned: Option<(Timestamp, u64)>,
    queues: BTreeMap<ConsumerName, Queue>,
    shares: Shares,
    pub(super) evictions: Evictions,
    /// The number of discarded records since the last log line, and the latest one's description.
    discarded: (u64, String),
}

#[derive(Default)]
struct Queue {
    new: VecDeque<Entry>,
    /// The records whose dead letter could not be stored.
    held: VecDeque<Entry>,
    retry_at: Duration,
}

struct Entry {
    /// The sequence number in ADVISORIES.
    position: u64,
    time: Timestamp,
    record: FailureRecord,
    /// The event's subject, once it has been checked against the consumer's filters.
    subject: Option<Subject>,
}

impl Forwarder {
    pub(super) async fn run(&mut self, task: &Maintenance) -> Result<bool, TransportError> {
        self.scan(task).await?;
        self.drain(task).await
    }

    /// Forwards indexed records for up to one time slice. Returns `true` if that was not enough.
    pub(super) async fn drain(&mut self, task: &Maintenance) -> Result<bool, TransportError> {
        let deadline = task.clock().monotonic() + TIME_SLICE;
        let delay = RETRY_DELAY + READ_COST * u32::try_from(self.queues.len()).unwrap_or(u32::MAX);
        let mut listed = None;
        let mut result = Ok(());
        // Consumers take turns, starting with the one that has the fewest records.
        let mut turns: Vec<_> = self.queues.iter().collect();
        turns.sort_by_key(|(_, queue)| queue.new.len());
        let mut turns: VecDeque<_> = turns.into_iter().map(|(name, _)| name.clone()).collect();
        while task.clock().monotonic() < deadline
            && let Some(name) = turns.pop_front()
        {
            let queue = self.queues.entry(name.clone()).or_default();
            let is_due = task.clock().monotonic() >= queue.retry_at;
            let was_holding = !queue.held.is_empty();
            let next = queue.new.pop_front().or_else(|| queue.held.pop_front_if(|_| is_due));
            let Some(mut entry) = next else { continue };
            let outcome = self.forward(task, &mut entry, &mut listed).await;
            if matches!(outcome, Ok(false)) && !was_holding {
                tracing::warn!(consumer = %name.display_name(),
                    "no room in EVENTS_DEAD; holding failed events");
            }
            if !matches!(outcome, Ok(true)) {
                let queue = self.queues.entry(name.clone()).or_default();
                queue.held.push_back(entry);
                queue.retry_at = task.clock().monotonic() + delay;
            }
            result = result.and(outcome.map(drop));
            turns.push_back(name);
        }
        self.queues.retain(|_, queue| !(queue.new.is_empty() && queue.held.is_empty()));
        gauge!(QUEUED).set(self.entries().count() as f64);
        if let (count @ 1.., latest) = std::mem::take(&mut self.discarded) {
            tracing::warn!(count, latest, "deleted invalid or forged failure records");
        }
        result.map(|()| !turns.is_empty())
    }

    /// Indexes ADVISORIES up to its current end.
    pub(super) async fn scan(&mut self, task: &Maintenance) -> Result<(), TransportError> {
        let log = task.inspect(StreamName::Advisories).await?;
        let mut scanned = match self.scanned {
            Some((created, scanned))
                if created == log.created && scanned <= log.last && !self.queues.is_empty() =>
            {
                scanned
            }
            _ => {
                self.queues.clear();
                0
            }
        };
        while log.messages > 0 && scanned < log.last {
            let next = Position::Next { from: scanned + 1, filter: None };
            let Some(stored) = task.admin.read(StreamName::Advisories, next).await? else { break };
            let position = stored.sequence;
            let time = stored.time;
            match FailureRecord::parse(&stored.message) {
                Ok(record) => {
                    let queue = self.queues.entry(record.consumer.clone()).or_default();
                    queue.new.push_back(Entry { position, time, record, subject: None });
                }
                Err(error) => {
                    let description = format!("{}: {error}", stored.message.subject());
                    self.discard(task, position, description).await?;
                }
            }
            scanned = position;
            self.scanned = Some((log.created, scanned));
        }
        Ok(())
    }

    /// Returns the filters whose events must be kept for the indexed records, each with the highest
    /// sequence number that may be purged.
    pub(super) fn holds(&self, consumers: &[AckFloor]) -> BTreeMap<Filter, u64> {
        let filters: BTreeMap<_, _> = consumers
            .iter()
            .filter_map(|floor| Some((consumer_name(floor)?, &floor.filters)))
            .collect();
        let mut holds = BTreeMap::new();
        for Entry { record, subject, .. } in self.entries() {
            // An event that has not been read yet can be on any of the consumer's subjects.
            let held = match (subject, filters.get(&record.consumer)) {
                (Some(subject), _) => vec![Filter::from(subject.clone())],
                (None, Some(filters)) => (*filters).clone(),
                (None, None) => continue,
            };
            for filter in held {
                let through = holds.entry(filter).or_insert(u64::MAX);
                *through = record.sequence.saturating_sub(1).min(*through);
            }
        }
        holds
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.queues.values().flat_map(|queue| queue.new.iter().chain(&queue.held))
    }

    /// Returns `true` if the record is gone, or `false` if EVENTS_DEAD has no room for it.
    async fn forward(
        &mut self,
        task: &Maintenance,
        entry: &mut Entry,
        listed: &mut Option<Vec<AckFloor>>,
    ) -> Result<bool, TransportError> {
        let admin = &task.admin;
        let record = &entry.record;
        let event = admin.read(StreamName::Events, Position::Sequence(record.sequence)).await?;
        // These requests follow the read. The first detects that EVENTS was recreated before it, and
        // the second that another task has forwarded the record and may have trimmed the event.
        let events = task.inspect(StreamName::Events).await?;
        let current =
            admin.read(StreamName::Advisories, Position::Sequence(entry.position)).await?;
        if current.is_none_or(|current| current.time != entry.time) {
            return Ok(true);
        }

        // nats-server 2.12 can report a later creation time after a restart. An event from before
        // that time proves that the stream is still the same.
        let is_same_stream = event.as_ref().is_some_and(|event| event.time < events.created);
        let is_stale = entry.time < events.created && !is_same_stream;
        let event = event.filter(|_| !is_stale);
        let is_genuine = match &event {
            Some(_) if entry.subject.is_some() => true,
            Some(event) => {
                let filters = filters_of(task, &record.consumer, &events, listed).await?;
                filters.iter().any(|filter| filter.matches(event.message.subject()))
            }
            None => is_stale || (1..=events.last).contains(&record.sequence),
        };
        if !is_genuine {
            let description = format!(
                "event {} matches no current pattern of {}",
                record.sequence, record.consumer
            );
            return self.discard(task, entry.position, description).await.map(|()| true);
        }

        // A handler can still fail after its event has been evicted, possibly by another task.
        if event.is_none() {
            self.evictions.scan(task, &events).await?;
        }
        if !is_stale && self.evictions.contains(&record.consumer, record.sequence, &events) {
            return admin.delete(StreamName::Advisories, entry.position).await.map(|_| true);
        }

        let mut letter = record.to_dead_letter(entry.time);
        entry.subject = event.as_ref().map(|event| event.message.subject().clone());
        letter.subject.clone_from(&entry.subject);
        match &event {
            None => letter.reason = DeadLetterReason::AgedOut,
            Some(event) if event.malformed => {
                letter.reason = DeadLetterReason::Undecodable;
                letter.error = Some(Reason::undecodable("invalid stored subject or headers"));
            }
            Some(_) => {}
        }
        // The ID of a stale record must not suppress a dead letter from the current stream.
        let epoch = if is_stale { entry.time } else { events.created };
        if !self.store(task, &letter, event.as_ref().map(|event| &event.message), epoch).await? {
            return Ok(false);
        }
        admin.delete(StreamName::Advisories, entry.position).await.map(|_| true)
    }

    /// Appends a dead letter. Returns `false` if EVENTS_DEAD or the consumer's share of it is full.
    pub(super) async fn store(
        &mut self,
        task: &Maintenance,
        letter: &DeadLetter,
        event: Option<&Message>,
        epoch: Timestamp,
    ) -> Result<bool, TransportError> {
        let consumer = &letter.consumer.consumer;
        if !self.shares.has_room(task, consumer).await? {
            return Ok(false);
        }
        let streams = task.controller.streams()?;
        let limits = task.controller.transport().capabilities().limits();
        let options = AppendOptions { id: letter.publish_id(epoch), ..AppendOptions::default() };
        let mut result = streams.append(letter.to_message(event, limits), options.clone()).await;
        if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::TooLarge) {
            result = streams.append(letter.to_message(None, limits), options).await;
        }
        match result {
            Err(error) if error.kind() == ErrorKind::Full => return Ok(false),
            Err(error) => return Err(error),
            Ok(ack) if ack.duplicate => return Ok(true),
            Ok(_) => {}
        }
        let group = consumer.to_string();
        let reason = letter.reason.as_str();
        tracing::info!(consumer = %consumer.display_name(), sequence = letter.sequence, reason,
            "stored a dead letter");
        counter!(DEAD_LETTERS, "messaging.consumer.group.name" => group, "mesh.reason" => reason)
            .increment(1);
        Ok(true)
    }

    async fn discard(
        &mut self,
        task: &Maintenance,
        position: u64,
        description: String,
    ) -> Result<(), TransportError> {
        task.admin.delete(StreamName::Advisories, position).await?;
        counter!(FORGED).increment(1);
        self.discarded = (self.discarded.0 + 1, description);
        Ok(())
    }
}

/// Returns a consumer's filters on the broker, or else its recorded and declared filters. `listed`
/// caches the broker's listing.
async fn filters_of(
    task: &Maintenance,
    consumer: &ConsumerName,
    events: &Log,
    listed: &mut Option<Vec<AckFloor>>,
) -> Result<Vec<Filter>, TransportError> {
    let find = |floors: &[AckFloor]| {
        let floor = floors.iter().find(|floor| consumer_name(floor) == Some(consumer));
        floor.map(|floor| floor.filters.clone())
    };
    let listed = match listed {
        Some(listed) => listed,
        None => listed.insert(task.admin.ack_floors(StreamName::Events).await?),
    };
    match find(listed) {
        Some(filters) => Ok(filters),
        None => Ok(find(&task.with_missing(Vec::new(), events).await?).unwrap_or_default()),
    }
}

/// The bytes that each consumer occupies in EVENTS_DEAD, counted while it is at least half full.
#[derive(Default)]
struct Shares {
    bytes: BTreeMap<ConsumerName, u64>,
    letters: u64,
    /// The last sequence number that was counted.
    scanned: u64,
    /// The monotonic time at which counting started.
    started: Duration,
}

impl Shares {
    /// Returns `false` if the consumer occupies more than the remaining free space, or if one time
    /// slice was not enough to find out.
    async fn has_room(
        &mut self,
        task: &Maintenance,
        consumer: &ConsumerName,
    ) -> Result<bool, TransportError> {
        let log = task.inspect(StreamName::EventsDead).await?;
        let free = log.max_bytes.saturating_sub(log.bytes);
        let now = task.clock().monotonic();
        if log.bytes < free {
            *self = Self { started: now, ..Self::default() };
            return Ok(true);
        }
        while self.scanned < log.last {
            if task.clock().monotonic() >= now + TIME_SLICE {
                return Ok(false);
            }
            let next = Position::Next { from: self.scanned + 1, filter: None };
            let Some(stored) = task.admin.read(StreamName::EventsDead, next).await? else { break };
            if let Ok(letter) = DeadLetter::parse(&stored.message) {
                let size = stored.message.payload().len() + stored.message.headers().wire_bytes();
                *self.bytes.entry(letter.consumer.consumer).or_default() += size as u64;
            }
            (self.scanned, self.letters) = (stored.sequence, self.letters + 1);
        }
        let has_room = self.bytes.get(consumer).is_none_or(|bytes| *bytes <= free);
        // The counts include dead letters that were removed since. Recount for the next retry.
        let cost = READ_COST * u32::try_from(log.messages).unwrap_or(u32::MAX);
        if !has_room && self.letters > log.messages && now >= self.started + RETRY_DELAY + cost {
            *self = Self { started: now, ..Self::default() };
        }
        Ok(has_room)
    }
}

/// The latest evicted events, which must not get a second dead letter.
#[derive(Default)]
pub(super) struct Evictions {
    /// The sequence number and the consumer of each, and the creation time of their stream.
    events: VecDeque<(u64, ConsumerName, Timestamp)>,
    /// The last sequence number that was read from EVENTS_DEAD.
    scanned: u64,
}

impl Evictions {
    pub(super) fn contains(&self, consumer: &ConsumerName, sequence: u64, events: &Log) -> bool {
        self.events.contains(&(sequence, consumer.clone(), events.created))
    }

    /// Adds the evictions of other tasks, from the latest dead letters, for up to one time slice.
    async fn scan(&mut self, task: &Maintenance, events: &Log) -> Result<(), TransportError> {
        let last = task.inspect(StreamName::EventsDead).await?.last;
        self.scanned = self.scanned.clamp(last.saturating_sub(MAX_REMEMBERED as u64), last);
        let deadline = task.clock().monotonic() + SCAN_TIME_SLICE;
        while self.scanned < last && task.clock().monotonic() < deadline {
            let next = Position::Next { from: self.scanned + 1, filter: None };
            let Some(stored) = task.admin.read(StreamName::EventsDead, next).await? else { break };
            if let Ok(letter) = DeadLetter::parse(&stored.message)
                && letter.reason == DeadLetterReason::Evicted
                && stored.time >= events.created
            {
                self.add(letter, events);
            }
            self.scanned = stored.sequence;
        }
        Ok(())
    }

    pub(super) fn add(&mut self, letter: DeadLetter, events: &Log) {
        let Some(sequence) = letter.sequence else { return };
        self.events.push_front((sequence, letter.consumer.consumer, events.created));
        self.events.truncate(MAX_REMEMBERED);
    }
}
