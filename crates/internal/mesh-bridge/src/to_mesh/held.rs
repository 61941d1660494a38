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

use futures_util::StreamExt as _;
use futures_util::future::join_all;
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

    /// Moves the redelivered messages to the held queue, and returns the others once it is their turn.
    /// Returns `None` if the route stops before that.
    pub(super) async fn admit(
        &self,
        mut messages: Vec<Delivery>,
        acks: &Acks,
    ) -> Option<Vec<Delivery>> {
        let must_move = |it: &mut Delivery| self.can_move && is_counted_redelivery(it);
        let redelivered = Vec::from_iter(messages.extract_if(.., must_move));
        if !redelivered.is_empty() {
            self.forwarder.move_all(&redelivered, Move::Held).await;
            self.notify();
            join_all(redelivered.iter().map(|message| acks.send(message))).await;
        }
        // Without new messages, further redelivered ones must not wait.
        let may_go = |state: &State| messages.is_empty() || state.additions == 0;
        may_go(&self.wait_for(may_go).await).then_some(messages)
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
