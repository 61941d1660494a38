//! Replaces an AMQP consumer whose prefetch is filled by events that only wait (protocol §7).
//!
//! RabbitMQ has no delayed nak, so an event that waits for a retry stays unacknowledged, and counts
//! towards the prefetch. A few such events would stop all others. A large prefetch is no cure,
//! because one replica would take the whole backlog into its memory.
//!
//! The prefetch applies to each AMQP consumer, however, and the deliveries of a cancelled one can
//! still be settled on its channel. So when the application asks for a message and the prefetch is
//! full, the channel starts another consumer and cancels the old one.
//!
//! An ordered subscriber never does this. After a crash, RabbitMQ returns the messages of each
//! consumer separately, which reorders them. The election also relies on the number of consumers.
//!
//! # Older brokers
//!
//! A cancelled consumer stays in a quorum queue until its deliveries are settled. If more than 32
//! are lost at once, with their channel or their node, older versions of RabbitMQ return their messages
//! in an arbitrary order. That order can differ when the broker replays its log after a restart, and
//! the logged acknowledgements then remove the wrong messages ([upstream fix]).
//!
//! On those versions, the subscriber first counts the queue's consumers, including those of other
//! processes. If there are too many, it moves to a new channel with a larger prefetch instead. That
//! is the last resort, because the broker then redelivers everything that the old channel held.
//!
//! [upstream fix]: https://github.com/rabbitmq/rabbitmq-server/pull/13971

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lapin::options::{BasicCancelOptions, BasicConsumeOptions};
use mesh_core::port::TransportError;
use tokio::time::Instant;

use super::channel::{ConsumerChannel, Start, take_buffered};
use super::{CONSUME, Consumer, State};
use crate::counts::reported;
use crate::release::Release;
use crate::session::Session;

/// The number of consumers at which an older broker's queue gets no more. If nine processes all
/// renew at once, and then all open a new channel, the queue still has fewer than 32.
const MAX_CONSUMERS: u32 = 10;
/// The factor by which each new channel raises the prefetch.
const PREFETCH_GROWTH: usize = 4;

impl Consumer {
    /// Returns whether the application waits for a message that only a renewal can bring.
    pub(super) fn needs_renewal(&self, state: &State) -> bool {
        // The channel has no source during isolation or a renewal, or once the stream is dropped.
        let Some(current) = state.channel.as_ref().filter(|it| it.sources.len() == 1) else {
            return false;
        };
        let unsettled = current.acks.unsettled();
        let prefetch = usize::from(self.prefetch());
        state.is_awaited
            && (prefetch..self.max_in_flight).contains(&unsettled.len())
            && unsettled.range(current.renewed_after + 1..).count() >= prefetch
    }

    /// Makes room for more deliveries. After an error, the channel must be replaced.
    pub(super) async fn renew(
        &self,
        session: &Arc<Session>,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let _guard = self.subscribing.lock().await;
        // `close` may have cancelled the consumer while this waited for the lock.
        if !self.needs_renewal(&self.state.lock()) {
            return Ok(());
        }
        if self.may_add_consumer(session, deadline).await? {
            self.replace_consumer(session, deadline).await
        } else {
            self.replace_channel(session, deadline).await
        }
    }

    /// Returns whether a channel can safely have more than one AMQP consumer.
    pub(super) async fn may_add_consumer(
        &self,
        session: &Session,
        deadline: Instant,
    ) -> Result<bool, TransportError> {
        let release = session.consuming.broker.as_deref().and_then(Release::of_broker);
        if release.is_some_and(Release::allows_many_consumers) {
            return Ok(true);
        }
        let Some(queue) = self.reference.amqp_queues().into_iter().next() else { return Ok(true) };
        // If the queue has no leader, the new consumer waits for one. A process then adds only one
        // too many, for which the limit leaves room.
        let counts = reported(session, CONSUME, deadline, &queue).await?;
        Ok(counts.is_none_or(|counts| counts.consumers < MAX_CONSUMERS))
    }

    async fn replace_channel(
        &self,
        session: &Arc<Session>,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let raised = (usize::from(self.prefetch()) * PREFETCH_GROWTH).min(self.max_in_flight);
        let prefetch = raised.try_into().unwrap_or(u16::MAX);
        self.prefetch.store(prefetch, Ordering::Relaxed);
        tracing::warn!(
            consumer = %self.reference.display_name(),
            prefetch,
            "raising the prefetch because many events are waiting; they will be redelivered"
        );
        let queues = self.reference.amqp_queues();
        let session = Arc::clone(session);
        let channel =
            ConsumerChannel::open(session, deadline, &queues, prefetch, Start::Consuming).await?;
        // Unconfirmed acknowledgements would be reported as lost with the old channel.
        self.flush(CONSUME, deadline).await?;
        self.state.lock().set_channel(Some(channel));
        Ok(())
    }

    async fn replace_consumer(
        &self,
        session: &Session,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let (channel, mut old) = {
            let Some(current) = &mut self.state.lock().channel else { return Ok(()) };
            let Some(old) = current.sources.pop() else { return Ok(()) };
            current.renewed_after = current.newest_tag;
            (current.channel.clone(), old)
        };
        // The new consumer comes first. Without any, a queue whose messages are all unacknowledged
        // would look empty and unused to a command that is about to delete it.
        let queue = old.queue();
        let consume = session.consume(&channel, queue.as_str(), BasicConsumeOptions::default());
        let mut new = session.call(CONSUME, deadline, consume).await?;
        let cancel = channel.basic_cancel(old.tag(), BasicCancelOptions::default());
        session.call(CONSUME, deadline, cancel).await?;

        let state = &mut *self.state.lock();
        state.wake();
        let Some(current) = &mut state.channel else { return Ok(()) };
        take_buffered(&mut old, &mut current.fetched);
        current.cancelled |= !take_buffered(&mut new, &mut current.fetched);
        // A batched acknowledgement covers all lower tags, so none of those may still be unread.
        current.fetched.make_contiguous().sort_unstable_by_key(|delivery| delivery.delivery_tag);
        current.sources.push(new);
        Ok(())
    }
}
