//! At-most-once delivery: a filter index of subscribers, each with a bounded buffer.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::index::{EntryId, FilterIndex};
use mesh_core::message::Message;
use mesh_core::port::{ErrorKind, Operation, QueueGroup, ReceiveError, TransportError};
use mesh_core::subject::Filter;
use mesh_core::topology::Account;
use parking_lot::Mutex;

use crate::access::{Access, Origin};

/// A published message and its metadata.
#[derive(Debug, Clone)]
pub(crate) struct Publication {
    pub(crate) message: Message,
    pub(crate) origin: Origin,
    /// `None` for the broker's own messages.
    pub(crate) publisher: Option<Arc<Principal>>,
    /// The publish time on the monotonic clock.
    pub(crate) time: Duration,
}

/// The reason why a subscription or consumer ended: an error, or `None` if its owner closed it.
pub(crate) type EndReason = Option<TransportError>;

/// One subscription.
#[derive(Debug)]
pub(crate) struct Subscriber {
    pub(crate) id: u64,
    pub(crate) filter: Filter,
    pub(crate) group: Option<QueueGroup>,
    /// [`Operation::Subscribe`], or [`Operation::Serve`] for a subscription to requests.
    pub(crate) operation: Operation,
    pub(crate) capacity: usize,
    pub(crate) account: Account,
    pub(crate) access: Arc<Access>,
    pub(crate) buffer: Mutex<Buffer>,
}

#[derive(Debug, Default)]
pub(crate) struct Buffer {
    items: VecDeque<Result<Publication, ReceiveError>>,
    /// The number of `items` that are messages.
    messages: usize,
    /// The number of messages read so far.
    read: u64,
    /// Whether a message was dropped since the last read. Publishers then stop waiting for space.
    stalled: bool,
    /// The sequence number of the last delivery to this subscriber. A queue group prefers the
    /// member with the lowest number, which has waited longest.
    last_delivery: u64,
    /// Set when the subscription has ended. The reader takes the error out.
    end: Option<EndReason>,
    waker: Option<Waker>,
}

impl Buffer {
    fn count_lost(&mut self) {
        match self.items.back_mut() {
            Some(Err(ReceiveError::Lagged { lost })) => *lost += 1,
            _ => self.items.push_back(Err(ReceiveError::Lagged { lost: 1 })),
        }
    }
}

impl Subscriber {
    /// Changes the buffer and wakes the reader.
    fn update(&self, change: impl FnOnce(&mut Buffer)) {
        let mut buffer = self.buffer.lock();
        change(&mut buffer);
        let waker = buffer.waker.take();
        drop(buffer);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Buffers a message, or reports it as lost if the buffer is full.
    fn push(&self, publication: &Publication, sequence: u64) {
        self.update(|buffer| {
            buffer.last_delivery = sequence;
            if buffer.messages >= self.capacity {
                buffer.stalled = true;
                return buffer.count_lost();
            }
            if let Some(reply) = publication.message.reply() {
                self.access.grant_reply(reply, publication.time);
            }
            buffer.messages += 1;
            buffer.items.push_back(Ok(publication.clone()));
        });
    }

    /// Reports an error that does not end the subscription.
    pub(crate) fn report(&self, error: ReceiveError) {
        self.update(|buffer| match buffer.end {
            Some(_) => {}
            None if buffer.items.len() < self.capacity.saturating_mul(2).max(16) => {
                buffer.items.push_back(Err(error));
            }
            None => buffer.count_lost(),
        });
    }

    /// Ends the subscription after the buffered items. The first reason applies.
    pub(crate) fn end(&self, reason: EndReason) {
        self.update(|buffer| _ = buffer.end.get_or_insert(reason));
    }

    /// Removes and returns the buffered messages.
    pub(crate) fn drain(&self) -> Vec<Publication> {
        let mut buffer = self.buffer.lock();
        buffer.messages = 0;
        buffer.items.drain(..).flatten().collect()
    }

    pub(crate) fn poll_next(
        &self,
        context: &Context<'_>,
    ) -> Poll<Option<Result<Publication, ReceiveError>>> {
        let mut buffer = self.buffer.lock();
        if let Some(item) = buffer.items.pop_front() {
            if item.is_ok() {
                buffer.messages -= 1;
                buffer.read += 1;
                buffer.stalled = false;
            }
            return Poll::Ready(Some(item));
        }
        if let Some(reason) = &mut buffer.end {
            return Poll::Ready(reason.take().map(|error| Err(ReceiveError::Ended(error))));
        }
        buffer.waker = Some(context.waker().clone());
        Poll::Pending
    }
}

/// All subscribers of a broker.
///
/// One lock covers matching and buffering, so a removed subscriber never receives a message.
#[derive(Debug)]
pub(crate) struct Subscribers(Mutex<Index>);

#[derive(Debug)]
struct Index {
    filters: FilterIndex<Arc<Subscriber>>,
    entries: BTreeMap<u64, EntryId>,
    deliveries: u64,
}

impl Subscribers {
    /// The number of times a publisher yields to a subscriber that has a full buffer and is not
    /// reading, before the message is dropped.
    const MAX_IDLE_YIELDS: u32 = 64;

    pub(crate) fn new() -> Self {
        let index = Index { filters: FilterIndex::new(), entries: BTreeMap::new(), deliveries: 0 };
        Self(Mutex::new(index))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().entries.len()
    }

    pub(crate) fn add(&self, subscriber: &Arc<Subscriber>) -> Result<(), TransportError> {
        let mut index = self.0.lock();
        let filter = &subscriber.filter;
        let entry = index.filters.add(filter, Arc::clone(subscriber)).map_err(|full| {
            TransportError::new(ErrorKind::Broker, Operation::Subscribe)
                .with_subject(filter)
                .with_source(full)
        })?;
        index.entries.insert(subscriber.id, entry);
        Ok(())
    }

    pub(crate) fn remove(&self, subscriber: &Subscriber) {
        let mut index = self.0.lock();
        if let Some(entry) = index.entries.remove(&subscriber.id) {
            index.filters.remove(entry);
        }
    }

    /// Delivers a message without waiting, to one queue group only if `group` is given.
    ///
    /// Returns whether any subscriber matched.
    pub(crate) fn deliver_now(
        &self,
        publication: &Publication,
        group: Option<&QueueGroup>,
    ) -> bool {
        let mut index = self.0.lock();
        let mut receivers = index.receivers(publication);
        receivers.retain(|receiver| group.is_none() || receiver.group.as_ref() == group);
        index.push(&receivers, publication)
    }

    /// Delivers a message and returns whether any subscriber matched.
    ///
    /// An in-process publisher can outrun any reader, so this function yields for as long as a
    /// subscriber has a full buffer but is still reading. The wait does not use the clock, which a
    /// test may have stopped.
    pub(crate) async fn deliver(&self, publication: Publication) -> bool {
        /// Completes the delivery if the publish is cancelled, so that no loss goes unreported.
        struct Undelivered<'a>(&'a Subscribers, Option<&'a Publication>);

        impl Drop for Undelivered<'_> {
            fn drop(&mut self) {
                if let Some(publication) = self.1 {
                    self.0.deliver_now(publication, None);
                }
            }
        }

        let mut undelivered = Undelivered(self, Some(&publication));
        let mut idle_yields = 0;
        let mut last_progress = None;
        loop {
            {
                let mut index = self.0.lock();
                let receivers = index.receivers(&publication);
                let blocking = receivers.iter().filter_map(|receiver| {
                    let buffer = receiver.buffer.lock();
                    (buffer.messages >= receiver.capacity && !buffer.stalled).then_some(buffer.read)
                });
                let progress = blocking.reduce(u64::wrapping_add);
                idle_yields = if progress == last_progress { idle_yields + 1 } else { 0 };
                last_progress = progress;
                if progress.is_none() || idle_yields == Self::MAX_IDLE_YIELDS {
                    undelivered.1 = None;
                    return index.push(&receivers, &publication);
                }
            }
            tokio::task::yield_now().await;
        }
    }
}

impl Index {
    /// Returns the matching plain subscribers and one member of each matching queue group, in
    /// subscription order.
    fn receivers(&self, publication: &Publication) -> Vec<Arc<Subscriber>> {
        let subject = publication.message.subject();
        let mut receivers = Vec::new();
        let mut groups = BTreeMap::<&str, (_, &Arc<Subscriber>)>::new();
        self.filters.for_each_match(subject, |subscriber| {
            if !publication.origin.is_visible_in(subscriber.account, subject)
                || !subscriber.access.receives(subject)
            {
                return;
            }
            let Some(group) = &subscriber.group else {
                return receivers.push(Arc::clone(subscriber));
            };
            // Members are served round-robin, preferring those with buffer space.
            let buffer = subscriber.buffer.lock();
            let full = buffer.messages >= subscriber.capacity;
            let rank = (full, buffer.stalled, buffer.last_delivery, subscriber.id);
            if groups.get(group.as_str()).is_none_or(|(best, _)| rank < *best) {
                groups.insert(group.as_str(), (rank, subscriber));
            }
        });
        receivers.extend(groups.into_values().map(|(_, member)| Arc::clone(member)));
        receivers.sort_unstable_by_key(|receiver| receiver.id);
        receivers
    }

    fn push(&mut self, receivers: &[Arc<Subscriber>], publication: &Publication) -> bool {
        self.deliveries += 1;
        for receiver in receivers {
            receiver.push(publication, self.deliveries);
        }
        !receivers.is_empty()
    }
}
