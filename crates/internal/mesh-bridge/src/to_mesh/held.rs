//! Keeps a quorum queue from discarding messages when the bridge restarts.
//!
//! Each time that a route loses its channel, the messages that it had prefetched come closer to the
//! queue's delivery limit, which the bridge cannot know. So it moves a message to a queue of its own,
//! the *held* queue, as soon as the message arrives a second time. The route forwards that queue before
//! anything newer, and does not attach while it has messages.
//!
//! A policy can give the held queue a limit too. Only its first message is ever fetched, and if that
//! has been fetched before, all are replaced with new copies.

use futures_util::future::join_all;
use lapin::Channel;
use lapin::message::Delivery;
use mesh_core::port::{Operation, TransportError};
use tokio::sync::watch;

use super::acks::Acks;
use super::forwarder::Forwarder;
use crate::convert::{Move, is_counted_redelivery};
use crate::rabbitmq::failed;

/// Forwards the held queue until it is empty, or `is_stopping` between two messages.
pub(super) async fn drain(
    forwarder: &Forwarder,
    channel: &Channel,
    is_stopping: impl Fn() -> bool + Send,
) -> Result<(), TransportError> {
    let fetch = || async {
        let fetched = channel.basic_get(forwarder.route.held.clone(), <_>::default()).await;
        fetched.map(|it| it.map(|it| it.delivery)).map_err(failed(Operation::Consume))
    };
    while !is_stopping()
        && let Some(first) = fetch().await?
    {
        let mut fetched = vec![first];
        if fetched[0].redelivered {
            while let Some(next) = fetch().await? {
                fetched.push(next);
            }
            forwarder.move_all(&fetched, Move::Held).await;
        } else if let Err(reason) = forwarder.forward(&fetched[0]).await {
            forwarder.set_aside(&fetched[0], &reason).await;
        }
        // If this is interrupted, the originals that remain are the oldest, so none overtakes a copy.
        for message in fetched.iter().rev() {
            message.ack(<_>::default()).await.map_err(failed(Operation::Consume))?;
        }
    }
    Ok(())
}

/// The held queue of an attached route.
pub(super) struct Held<'a> {
    forwarder: &'a Forwarder,
    channel: &'a Channel,
    state: watch::Sender<State>,
}

#[derive(Clone, Copy, Default)]
struct State {
    /// How often messages were added since the queue was last found empty.
    additions: usize,
    is_stopping: bool,
}

impl<'a> Held<'a> {
    pub(super) fn new(forwarder: &'a Forwarder, channel: &'a Channel) -> Self {
        Self { forwarder, channel, state: <_>::default() }
    }

    /// Moves the redelivered messages to the held queue, and returns the others once it is their turn.
    /// Returns `None` if the route stops before that.
    pub(super) async fn admit(
        &self,
        mut messages: Vec<Delivery>,
        acks: &Acks,
    ) -> Option<Vec<Delivery>> {
        let redelivered = Vec::from_iter(messages.extract_if(.., |it| is_counted_redelivery(it)));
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
