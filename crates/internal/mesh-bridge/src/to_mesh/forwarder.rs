//! Stores each message of a route where it belongs: in the mesh, or in another queue.

use std::sync::{Arc, Once};

use lapin::message::Delivery;
use mesh_core::text::Printable;
use mesh_sdk::OutgoingEvent;
use metrics::Counter;
use parking_lot::Mutex;

use super::emitter::Emitter;
use crate::Module;
use crate::config::Incoming;
use crate::convert::{Conversion, Move, Unconvertible, to_event, to_moved};
use crate::rabbitmq::{Address, Client, Message, Publisher};
use crate::status::{Obstacle, Peer, Status, Wait};

/// A route that has converted a message is not ready again once it fails with this many in a row.
const MAX_UNCONVERTED: u32 = 10;

pub(super) struct Forwarder {
    pub(super) route: Incoming,
    pub(super) emitter: Emitter,
    pub(super) status: Arc<Status>,
    /// A resource alarm blocks a connection that publishes, and consuming must go on to relieve it.
    publishing: Arc<Client>,
    forwarded: Counter,
    skipped: Counter,
    passed: Counter,
    unconverted: Counter,
    streak: Mutex<Streak>,
    reply_warning: Once,
}

/// Keeps a route from being ready while only unconverted messages arrive.
#[derive(Default)]
struct Streak {
    /// How many more of them leave the route ready.
    tolerance: u32,
    wait: Option<Wait>,
}

impl Forwarder {
    pub(super) fn new(
        route: Incoming,
        mesh: &Module,
        publishing: &Arc<Client>,
        status: &Arc<Status>,
    ) -> Self {
        Self {
            emitter: Emitter::new(mesh, &route),
            route,
            status: Arc::clone(status),
            publishing: Arc::clone(publishing),
            forwarded: status.counter("forwarded"),
            skipped: status.counter("skipped"),
            passed: status.counter("passed"),
            unconverted: status.counter("unconverted"),
            streak: Mutex::default(),
            reply_warning: Once::new(),
        }
    }

    /// Returns once the message is stored, or with the reason why it must be [set aside](Self::set_aside).
    pub(super) async fn forward(&self, message: &Delivery) -> Result<(), Unconvertible> {
        let outcome = self.store(message).await;
        let mut streak = self.streak.lock();
        if outcome.is_ok() {
            *streak = Streak { tolerance: MAX_UNCONVERTED - 1, wait: None };
        } else if streak.tolerance > 0 {
            streak.tolerance -= 1;
        } else if streak.wait.is_none() {
            let obstacle = Obstacle::NothingConverted(self.route.unconverted.clone());
            streak.wait = Some(self.status.wait_for(&obstacle));
        }
        outcome.map(|counter| counter.increment(1))
    }

    /// Returns the counter of the outcome.
    async fn store(&self, message: &Delivery) -> Result<&Counter, Unconvertible> {
        let converted = match to_event(&self.route, message)? {
            Conversion::Event(converted) => *converted,
            Conversion::Echo => return Ok(&self.skipped),
            Conversion::Rest(queue) => {
                // This keeps the future of an ordinary message small.
                Box::pin(self.move_all([message], Move::Rest(queue))).await;
                return Ok(&self.passed);
            }
        };
        if message.properties.reply_to().is_some() {
            self.reply_warning.call_once(|| {
                tracing::warn!(
                    queue = %Printable(self.route.queue.as_str()),
                    "a message has `reply-to`, but the bridge never replies; see \"Move a call\" in \
                     docs/guides/from-rabbitmq.md"
                );
            });
        }
        let event = OutgoingEvent::new(converted.name.clone())
            .id(converted.id)
            .extra_headers(converted.headers)
            .trace_context(converted.trace);
        let publish = || self.emitter.publish(&event, &converted.data);
        self.status.retry(|| self.status.answer_of(Peer::Mesh, publish())).await?;
        Ok(&self.forwarded)
    }

    /// Moves a message to the unconverted queue. Rejecting it would discard it, or send it round the
    /// queue's retry loop.
    pub(super) async fn set_aside(&self, message: &Delivery, reason: &Unconvertible) {
        let Incoming { queue, unconverted, .. } = &self.route;
        let (queue, text) = (Printable(queue.as_str()), reason.to_string());
        tracing::warn!(%queue, reason = %Printable(&text), "moving a message to {unconverted}");
        self.move_all([message], Move::Unconverted(reason)).await;
        self.unconverted.increment(1);
    }

    /// Returns whether RabbitMQ would accept moved messages now.
    pub(super) async fn can_move(&self) -> Result<bool, Obstacle> {
        let can_move = self.publishing.can_publish(&self.route.queue).await?;
        if !can_move {
            tracing::warn!(
                queue = %Printable(self.route.queue.as_str()),
                "RabbitMQ accepts no messages, so a restart now counts towards any delivery limit"
            );
        }
        Ok(can_move)
    }

    /// Returns once another queue has stored copies of the messages, in their order.
    pub(super) async fn move_all<'a>(
        &self,
        messages: impl IntoIterator<Item = &'a Delivery> + Send,
        why: Move<'_>,
    ) {
        let queue = match why {
            Move::Held => &self.route.held,
            Move::Rest(queue) => queue,
            Move::Unconverted(_) => &self.route.unconverted,
        };
        let copies = Vec::from_iter(messages.into_iter().map(|message| Message {
            to: Address::queue(queue),
            properties: to_moved(&self.route, message, why),
            body: message.data.as_slice().into(),
        }));
        let send = || async {
            let sent = self.publishing.send(&copies).await;
            if matches!(sent, Err(Obstacle::Unroutable(_))) && !matches!(why, Move::Rest(_)) {
                self.publishing.ensure_queue(queue, Publisher::Bridge).await?;
            }
            sent
        };
        self.status.retry(|| self.status.answer_of(Peer::RabbitMq, send())).await;
    }
}
