//! Iteration over the stored dead letters, by sequence number or by consuming a queue.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::time::Duration;

use mesh_core::message::{Message, names};
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    Connection, ConsumeOptions, Deliveries, Delivery, Position, ReceiveError, timeout,
};
use mesh_core::topology::{ConsumerConfig, ConsumerRef, StreamName};
use sha2::{Digest as _, Sha256};

use super::{Entry, ScanError, Selection};

const STREAM: StreamName = StreamName::EventsDead;

/// The time limit for the next delivery, for a flush, and for another client to unsubscribe.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The deliveries that one subscription holds. AMQP limits the prefetch to 65,535, so a long queue
/// needs several subscriptions.
const WINDOW: NonZeroUsize = NonZeroUsize::MIN.saturating_add(1_999);

/// A position in the dead letters that existed when the cursor was opened.
///
/// On AMQP, the cursor holds the messages that it has read until it is [closed](Self::close).
pub struct Cursor<'a> {
    controller: &'a Connection,
    selection: &'a Selection,
    source: Source,
}

enum Source {
    Log(Log),
    Queue(Queue),
}

impl<'a> Cursor<'a> {
    /// Opens a cursor over the dead letters that match `selection`.
    ///
    /// # Errors
    /// Fails if the dead letters are missing, unreadable or held by another client.
    pub async fn open(
        controller: &'a Connection,
        selection: &'a Selection,
    ) -> Result<Self, ScanError> {
        let state = controller.administration()?.inspect(STREAM).await?;
        let source = match state.ok_or(ScanError::Missing)?.last_sequence {
            Some(last) => {
                let ids = selection.ids.iter().filter_map(|id| id.parse().ok());
                let wanted = (!selection.ids.is_empty()).then(|| ids.collect());
                Source::Log(Log { current: 0, last, wanted })
            }
            None => {
                let name = ConsumerName::new("controller").map_err(|_| ScanError::Missing)?;
                return Self::backlog(controller, selection, ConsumerRef::new(STREAM, name)).await;
            }
        };
        Ok(Self { controller, selection, source })
    }

    /// Opens a cursor over the messages that are ready for `consumer`.
    ///
    /// # Errors
    /// Fails if the consumer is missing, unreadable or in use by another client.
    pub async fn backlog(
        controller: &'a Connection,
        selection: &'a Selection,
        consumer: ConsumerRef,
    ) -> Result<Self, ScanError> {
        let source = Source::Queue(Queue::open(controller, consumer).await?);
        Ok(Self { controller, selection, source })
    }

    /// Skips to a [position](Self::position). A queue cannot, and ignores this.
    pub(super) fn seek(&mut self, position: u64) {
        if let Source::Log(log) = &mut self.source {
            log.current = position;
        }
    }

    /// Returns the sequence number of the last dead letter that was read, or its place in the queue.
    pub(super) fn position(&self) -> u64 {
        match &self.source {
            Source::Log(log) => log.current,
            Source::Queue(queue) => queue.received,
        }
    }

    /// Returns the next selected dead letter.
    ///
    /// # Errors
    /// Fails if the broker does not deliver it.
    pub async fn next(&mut self) -> Result<Option<Entry>, ScanError> {
        loop {
            let next = match &mut self.source {
                Source::Log(log) => log.next(self.controller).await?,
                Source::Queue(queue) => queue.next(self.controller).await?,
            };
            let Some((id, message)) = next else { return Ok(None) };
            let entry = Entry::new(id, message);
            if self.selection.matches(&entry) {
                return Ok(Some(entry));
            }
        }
    }

    /// Deletes the dead letter that [`next`](Self::next) has just returned.
    ///
    /// # Errors
    /// Fails if the broker is unavailable or denies the deletion.
    pub async fn remove(&mut self) -> Result<(), ScanError> {
        match &mut self.source {
            Source::Log(log) => {
                self.controller.require_log()?.delete(STREAM, log.current).await?;
            }
            Source::Queue(queue) => {
                if let Some(delivery) = queue.held.pop() {
                    delivery.ack().await?;
                }
            }
        }
        Ok(())
    }

    /// Confirms the removals and releases the other dead letters.
    ///
    /// # Errors
    /// Fails if the broker does not confirm the removals within 10 seconds.
    pub async fn close(self) -> Result<(), ScanError> {
        if let Source::Queue(Queue { consumer, subscription, held, .. }) = self.source {
            // Unsubscribe first, or the broker would deliver the released messages again.
            drop(subscription);
            self.controller.transport().flush(TIMEOUT).await?;
            release(self.controller, &consumer, held).await?;
        }
        Ok(())
    }
}

/// Returns deliveries to their queue, in their order.
///
/// RabbitMQ orders returned messages by their arrival, and each subscription returns its own on a
/// separate channel. One window must therefore be back in the queue before the next follows. Only
/// the queue's length shows that, because the broker does not confirm a return.
async fn release(
    controller: &Connection,
    consumer: &ConsumerRef,
    held: Vec<Delivery>,
) -> Result<(), ScanError> {
    let clock = controller.clock();
    let length = async || -> Result<u64, ScanError> {
        let state = controller.administration()?.inspect_consumer(consumer).await?;
        Ok(state.ok_or(ScanError::Missing)?.pending)
    };
    let mut held = held.into_iter();
    while held.len() > WINDOW.get() {
        let expected = length().await? + WINDOW.get() as u64;
        held.by_ref().take(WINDOW.get()).for_each(drop);
        let deadline = clock.monotonic() + TIMEOUT;
        while length().await? < expected {
            // Another client is taking the messages, so their order changes in any case.
            if clock.monotonic() >= deadline {
                return Ok(());
            }
            clock.sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// A stream with sequence numbers.
struct Log {
    current: u64,
    last: u64,
    /// The only sequence numbers to read, if the selection has IDs.
    wanted: Option<BTreeSet<u64>>,
}

impl Log {
    async fn next(
        &mut self,
        controller: &Connection,
    ) -> Result<Option<(String, Message)>, ScanError> {
        let after = self.current.saturating_add(1);
        let from = match &self.wanted {
            Some(wanted) => wanted.range(after..).next().copied(),
            None => Some(after),
        };
        let Some(from) = from.filter(|from| *from <= self.last) else { return Ok(None) };
        let position = Position::Next { from, filter: None };
        let stored = controller.require_log()?.read(STREAM, position).await?;
        Ok(stored.filter(|stored| stored.sequence <= self.last).map(|stored| {
            self.current = stored.sequence;
            (stored.sequence.to_string(), stored.message)
        }))
    }
}

/// A queue, whose deliveries stay unsettled so that each is received once.
struct Queue {
    consumer: ConsumerRef,
    expected: u64,
    received: u64,
    /// The current subscription, and the length of `held` at which its window is full.
    subscription: Option<(Deliveries, usize)>,
    held: Vec<Delivery>,
}

impl Queue {
    /// Waits until the queue has no subscriber, because its length excludes unsettled deliveries.
    async fn open(controller: &Connection, consumer: ConsumerRef) -> Result<Self, ScanError> {
        let clock = controller.clock();
        let deadline = clock.monotonic() + TIMEOUT;
        loop {
            let state = controller.administration()?.inspect_consumer(&consumer).await?;
            let state = state.ok_or(ScanError::Missing)?;
            if state.has_subscriber != Some(true) {
                let expected = state.pending;
                let held = Vec::new();
                return Ok(Self { consumer, expected, received: 0, subscription: None, held });
            }
            if clock.monotonic() >= deadline {
                return Err(ScanError::Busy);
            }
            clock.sleep(POLL_INTERVAL).await;
        }
    }

    async fn next(
        &mut self,
        controller: &Connection,
    ) -> Result<Option<(String, Message)>, ScanError> {
        let Self { expected, received, .. } = *self;
        if received == expected {
            return Ok(None);
        }
        let (mut deliveries, limit) = match self.subscription.take() {
            Some((deliveries, limit)) if self.held.len() < limit => (deliveries, limit),
            _ => (self.subscribe(controller).await?, self.held.len() + WINDOW.get()),
        };
        let mut delivery = match timeout(&**controller.clock(), TIMEOUT, deliveries.next()).await {
            Some(Some(Ok(delivery))) => delivery,
            Some(Some(Err(ReceiveError::Ended(error)))) => return Err(error.into()),
            _ => return Err(ScanError::Incomplete { received, expected }),
        };
        // This fails after a reconnect, when the broker would deliver the held messages again.
        if let Some(oldest) = self.held.first() {
            oldest.progress().await?;
        }
        // Without their messages, the held deliveries need little memory however large the events.
        let message = delivery.take_message();
        self.held.push(delivery);
        self.received += 1;
        self.subscription = Some((deliveries, limit));
        Ok(Some((content_id(&message, 6), message)))
    }

    async fn subscribe(&self, controller: &Connection) -> Result<Deliveries, ScanError> {
        let defaults = ConsumerConfig::for_stream(self.consumer.stream);
        let config = ConsumerConfig { max_ack_pending: WINDOW.get(), ..defaults };
        let options =
            ConsumeOptions { prefetch: WINDOW, config: Some(config), ..ConsumeOptions::default() };
        Ok(controller.streams()?.consume(self.consumer.clone(), options).await?)
    }
}

/// Returns a hash of a dead letter that is the same on every read, as `bytes` bytes (at most 32)
/// in hexadecimal. The time of dead-lettering is not part of it, because the adapter substitutes
/// the current time for an implausible one.
#[must_use]
pub fn content_id(message: &Message, bytes: usize) -> String {
    let mut hash = Sha256::new();
    for name in [names::DEAD_CONSUMER, names::DEAD_SUBJECT, names::EVENT_ID, names::REPLAY_ID] {
        hash.update(message.headers().value(name.as_str()).unwrap_or_default());
        hash.update("\n");
    }
    hash.update(message.payload());
    hex::encode(&hash.finalize()[..bytes])
}
