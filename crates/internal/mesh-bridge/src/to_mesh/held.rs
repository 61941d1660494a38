//! Keeps a quorum queue from discarding messages when the bridge restarts.
//!
//! Each time that a route loses its channel, the messages that it had prefetched come closer to the
//! queue's delivery limit, which the bridge cannot know. So it moves a message to a queue of its own,
//! the *held* queue, as soon as the message arrives a second time. The route forwards that queue before
//! anything newer, and does not attach while it has messages.
//!
//! A policy can give the held queue a limit too, so a route [renews](renew) its messages first.
//!
//! In a resource alarm, nothing can be moved, and consuming must go on to relieve it.

use std::iter;
use std::pin::Pin;

use futures_util::future::join_all;
use futures_util::stream::Peekable;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use lapin::Channel;
use lapin::message::Delivery;
use lapin::options::BasicAckOptions;
use mesh_core::port::{ErrorKind, Operation, TransportError};
use tokio::sync::watch;
use tokio::time::timeout;

use super::acks::Acks;
use super::forwarder::Forwarder;
use crate::convert::{Move, is_counted_redelivery};
use crate::rabbitmq::{IDLE_TIMEOUT, close, consume, failed, inspect};

/// Replaces the held messages with copies that have never been delivered.
///
/// One consumer fetches them all, and one frame acknowledges them all. If this is interrupted, they
/// therefore return in their order, before any copies.
pub(super) async fn renew(forwarder: &Forwarder, channel: &Channel) -> Result<(), TransportError> {
    let queue = &forwarder.route.held;
    let count = inspect(channel, queue).await?.message_count();
    let Ok(count @ 1..) = u16::try_from(count) else { return Ok(()) };
    let mut deliveries = consume(channel, queue, count).await?;
    let mut messages = Vec::new();
    while messages.len() < count.into() {
        let Ok(Some(Ok(message))) = timeout(IDLE_TIMEOUT, deliveries.next()).await else {
            close(channel).await;
            return Err(TransportError::new(ErrorKind::TimedOut, Operation::Consume));
        };
        messages.push(message);
    }
    let cancel = channel.basic_cancel(deliveries.tag(), <_>::default());
    cancel.await.map_err(failed(Operation::Consume))?;
    forwarder.move_all(&messages, Move::Held).await;
    let ack = messages[messages.len() - 1].ack(BasicAckOptions { multiple: true });
    ack.await.map(drop).map_err(failed(Operation::Consume))
}

/// Forwards the held queue until it is empty, or `is_stopping` between two messages.
pub(super) async fn drain(
    forwarder: &Forwarder,
    channel: &Channel,
    is_stopping: impl Fn() -> bool + Send,
) -> Result<(), TransportError> {
    let fetch = || channel.basic_get(forwarder.route.held.clone(), <_>::default());
    while !is_stopping()
        && let Some(message) = fetch().await.map_err(failed(Operation::Consume))?
    {
        if let Err(reason) = forwarder.forward(&message).await {
            forwarder.set_aside(&message, &reason).await;
        }
        message.ack(<_>::default()).await.map_err(failed(Operation::Consume))?;
    }
    Ok(())
}

/// The held queue of an attached route.
pub(super) struct Held<'a> {
    forwarder: &'a Forwarder,
    channel: &'a Channel,
    can_move: bool,
    state: watch::Sender<State>,
}

#[derive(Clone, Copy, Default)]
struct State {
    /// How often messages were added since the queue was last found empty.
    additions: usize,
    is_stopping: bool,
}

impl<'a> Held<'a> {
    pub(super) fn new(forwarder: &'a Forwarder, channel: &'a Channel, can_move: bool) -> Self {
        Self { forwarder, channel, can_move, state: <_>::default() }
    }

    /// Moves redelivered messages to the held queue, and returns the next other one once it is its turn.
    /// Returns `None` if the deliveries end or the route stops before that.
    pub(super) async fn next<S: Stream<Item = Delivery> + Send + Unpin>(
        &self,
        deliveries: &mut Peekable<S>,
        acks: &Acks,
    ) -> Option<Delivery> {
        let must_move = |it: &Delivery| self.can_move && is_counted_redelivery(it);
        loop {
            let first = deliveries.next().await?;
            if !must_move(&first) {
                let is_empty = |state: &State| state.additions == 0;
                let is_first = is_empty(&self.state.borrow());
                return (is_first || is_empty(&self.wait_for(is_empty).await)).then_some(first);
            }
            let arrived = || Pin::new(&mut *deliveries).next_if(must_move).now_or_never()?;
            let messages = Vec::from_iter([first].into_iter().chain(iter::from_fn(arrived)));
            Box::pin(self.forwarder.move_all(&messages, Move::Held)).await;
            self.notify();
            join_all(messages.iter().map(|message| acks.send(message))).await;
        }
    }

    /// Notes that the queue has messages.
    pub(super) fn notify(&self) {
        self.state.send_modify(|state| state.additions += 1);
    }

    /// Makes [`Self::run`] return after the message in progress.
    pub(super) fn stop(&self) {
        self.state.send_modify(|state| state.is_stopping = true);
    }

    /// Forwards what is added to the queue, until it is stopped or the channel fails.
    pub(super) async fn run(&self) {
        let is_stopping = || self.state.borrow().is_stopping;
        loop {
            let State { additions, .. } = self.wait_for(|state| state.additions > 0).await;
            if drain(self.forwarder, self.channel, is_stopping).await.is_err() || is_stopping() {
                return self.stop();
            }
            self.state.send_modify(|state| state.additions -= additions);
        }
    }

    /// Returns the state once it meets the condition, or the route is stopping.
    async fn wait_for(&self, condition: impl Fn(&State) -> bool + Send + Sync) -> State {
        let mut states = self.state.subscribe();
        let state = states.wait_for(|state| condition(state) || state.is_stopping).await;
        state.map(|it| *it).unwrap_or_default()
    }
}
