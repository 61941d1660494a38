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

use std::sync::Arc;

use lapin::options::{BasicCancelOptions, BasicConsumeOptions};
use mesh_core::port::TransportError;
use tokio::time::Instant;

use super::channel::take_buffered;
use super::{CONSUME, Consumer, State};

impl Consumer {
    /// Returns whether the application waits for a message that only a renewal can bring.
    pub(super) fn needs_renewal(&self, state: &State) -> bool {
        // The channel has no source during isolation or a renewal, or once the stream is dropped.
        let Some(current) = state.channel.as_ref().filter(|it| it.sources.len() == 1) else {
            return false;
        };
        let unsettled = current.acks.unsettled();
        let prefetch = usize::from(self.prefetch);
        state.is_awaited
            && (prefetch..self.max_in_flight).contains(&unsettled.len())
            && unsettled.range(current.renewed_after + 1..).count() >= prefetch
    }

    /// Replaces the AMQP consumer. After an error, the channel must be replaced.
    pub(super) async fn renew(&self, deadline: Instant) -> Result<(), TransportError> {
        let _guard = self.subscribing.lock().await;
        let (session, channel, mut old) = {
            let Some(current) = &mut self.state.lock().channel else { return Ok(()) };
            let Some(old) = current.sources.pop() else { return Ok(()) };
            current.renewed_after = current.newest_tag;
            (Arc::clone(&current.session), current.channel.clone(), old)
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
