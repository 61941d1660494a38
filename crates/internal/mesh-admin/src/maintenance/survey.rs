//! Records the consumers' ack floors, and reports events that aged out before they were settled.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::name::ConsumerName;
use mesh_core::port::{AckFloor, Reason, TransportError};
use mesh_core::topology::{ConsumerRef, StreamName};

use super::Maintenance;
use super::forward::Forwarder;
use crate::genesis::floors::{Floors, Log, consumer_name, oldest_unsettled};

/// The time between surveys, to which each consumer adds [`CONSUMER_COST`].
const INTERVAL: Duration = Duration::from_secs(2);
const CONSUMER_COST: Duration = Duration::from_millis(20);
/// The time between surveys while no event is published, settled or removed.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The time between two reports while a consumer's backlog keeps ageing out.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Survey {
    previous: Option<Previous>,
    /// The monotonic time of each consumer's latest report.
    reported: BTreeMap<ConsumerName, Duration>,
}

struct Previous {
    time: Duration,
    events: Log,
    floors: Floors,
    /// Whether the floors were the same as in the survey before.
    is_idle: bool,
}

impl Survey {
    /// Surveys the consumers if that is due.
    pub(super) async fn run(
        &mut self,
        task: &Maintenance,
        forwarder: &mut Forwarder,
    ) -> Result<(), TransportError> {
        if !self.is_due(task).await? {
            return Ok(());
        }
        // Only updates the gauge. Forwarding reports the errors.
        drop(task.inspect(StreamName::EventsDead).await);
        let lock = match &task.floors {
            Some(file) => Some(file.lock(task.clock()).await?),
            None => None,
        };
        let events = task.inspect(StreamName::Events).await?;
        let previous = self.previous.as_ref().map(|previous| previous.floors.clone());
        let mut floors = match (&lock, &previous) {
            (Some(lock), _) => lock.file.read(&*task.admin, &events).await?,
            (None, Some(floors)) if floors.stream_created == events.created => floors.clone(),
            (None, _) => Floors::new(events.created),
        };
        let listed = task.admin.ack_floors(StreamName::Events).await?;
        floors.record(&listed);
        self.count_aged_out(task, &mut floors, &listed, &events);
        for floor in listed.iter().filter(|floor| floor.backlog > 0) {
            if let Some(record) = consumer_name(floor).and_then(|it| floors.consumers.get_mut(it))
                && record.oldest.is_none()
            {
                record.oldest = oldest_unsettled(&*task.admin, floor).await?;
            }
        }
        let result = self.report_aged_out(task, forwarder, &mut floors, &events).await;
        if let Some(lock) = lock {
            lock.write(&floors)?;
        }
        let is_idle = previous.as_ref() == Some(&floors);
        self.previous = Some(Previous { time: task.clock().monotonic(), events, floors, is_idle });
        result
    }

    async fn is_due(&self, task: &Maintenance) -> Result<bool, TransportError> {
        let Some(previous) = &self.previous else { return Ok(true) };
        let elapsed = task.clock().monotonic().saturating_sub(previous.time);
        let consumers = u32::try_from(previous.floors.consumers.len()).unwrap_or(u32::MAX);
        if elapsed < INTERVAL + CONSUMER_COST * consumers {
            return Ok(false);
        }
        // A backlog can be settled without any change to the stream.
        let has_backlog = previous.floors.consumers.values().any(|floor| floor.oldest.is_some());
        if !previous.is_idle || has_backlog || elapsed >= IDLE_INTERVAL {
            return Ok(true);
        }
        let events = task.inspect(StreamName::Events).await?;
        Ok((events.created, events.last) != (previous.events.created, previous.events.last))
    }

    /// Clears each consumer's oldest unsettled event if it is settled or gone. The broker does not
    /// count the events that age out, so their number is taken from the fall of the backlog.
    fn count_aged_out(
        &self,
        task: &Maintenance,
        floors: &mut Floors,
        listed: &[AckFloor],
        events: &Log,
    ) {
        let max_age = task.topology().stream(StreamName::Events).and_then(|spec| spec.max_age);
        let time = task.clock().now();
        let backlogs: BTreeMap<_, _> =
            listed.iter().filter_map(|it| Some((consumer_name(it)?, it.backlog))).collect();
        for (name, floor) in &mut floors.consumers {
            let backlog = backlogs.get(name).copied().unwrap_or(0);
            let fall = std::mem::replace(&mut floor.backlog, backlog).saturating_sub(backlog);
            let Some(oldest) = floor.oldest else { continue };
            let is_passed = floor.sequence >= oldest.sequence;
            let is_gone = oldest.sequence < events.first;
            let is_expired = max_age.is_some_and(|age| time.saturating_since(oldest.time) >= age);
            // A floor also passes an event that has aged out. That is the likely cause only if the
            // event was still unsettled a moment ago, and not before a restart of maintenance.
            if is_gone && (!is_passed || (is_expired && self.previous.is_some())) {
                floor.aged_out += fall.clamp(1, events.first - oldest.sequence);
            }
            if is_passed || is_gone {
                floor.oldest = None;
            }
        }
    }

    /// Stores a dead letter with the count when a backlog starts to age out, once an hour after
    /// that, and when none of it is left.
    async fn report_aged_out(
        &mut self,
        task: &Maintenance,
        forwarder: &mut Forwarder,
        floors: &mut Floors,
        events: &Log,
    ) -> Result<(), TransportError> {
        let now = task.clock().monotonic();
        self.reported.retain(|_, reported| now < *reported + REPORT_INTERVAL);
        for (name, floor) in &mut floors.consumers {
            let is_due = floor.backlog == 0 || !self.reported.contains_key(name);
            if floor.aged_out == 0 || !is_due {
                continue;
            }
            let error = format!(
                "about {} events reached `max_age` before they were acknowledged, and {} remain",
                floor.aged_out, floor.backlog
            );
            let letter = DeadLetter {
                subject: None,
                consumer: ConsumerRef::new(StreamName::Events, name.clone()),
                sequence: Some(events.first.saturating_sub(1)),
                deliveries: None,
                reason: DeadLetterReason::AgedOut,
                error: Some(Reason::new(error)),
                time: task.clock().now(),
            };
            if forwarder.store(task, &letter, None, events.created).await? {
                floor.aged_out = 0;
                self.reported.insert(name.clone(), now);
            }
        }
        Ok(())
    }
}
