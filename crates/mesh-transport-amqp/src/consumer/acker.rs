//! Settles one delivery.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::dead_letter::DeadLetter;
use mesh_core::message::Message;
use mesh_core::port::{
    AckKind, Acker, AppendOptions, ErrorKind, Operation, Reason, TransportError,
};
use mesh_core::topology::StreamName;
use mesh_transport_util::{closed_error, runtime_shutdown_error};
use tokio::time::Instant;

use super::{Action, Consumer, DeliveryId};
use crate::delegate::delegate;
use crate::publish::append;

pub(super) struct AmqpAcker {
    pub(super) consumer: Arc<Consumer>,
    pub(super) id: DeliveryId,
    pub(super) received_at: Instant,
    /// The delivered event, if this client may publish its dead letter itself.
    pub(super) event: Option<Message>,
}

impl AmqpAcker {
    /// Publishes a dead letter, because a rejection cannot carry the reason. If that fails, the
    /// event is rejected after all.
    async fn terminate(&self, event: &Message, reason: Reason) -> Result<(), TransportError> {
        // An event that will be redelivered must not get a dead letter yet.
        let is_held = self.progress().await.is_ok();
        let client = &self.consumer.client;
        let letter = DeadLetter {
            subject: Some(event.subject().clone()),
            consumer: self.consumer.reference.clone(),
            sequence: None,
            deliveries: None,
            reason: reason.kind(),
            error: Some(reason.clone()),
            time: client.clock.now(),
        };
        let letter = letter.to_message(Some(event), client.capabilities.limits());
        let is_complete = letter.payload().len() == event.payload().len();
        let is_stored = is_held
            && is_complete
            && append(client, &letter, &AppendOptions::default()).await.is_ok();
        self.apply(&if is_stored { AckKind::Ack } else { AckKind::Terminate(reason) })
    }

    fn apply(&self, kind: &AckKind) -> Result<(), TransportError> {
        let consumer = &self.consumer;
        let state = &mut *consumer.state.lock();
        // The stream has stopped reading at the limit, and now has room again.
        if state.in_flight.len() >= consumer.max_in_flight {
            state.wake();
        }
        if !state.in_flight.remove(&self.id) {
            return Err(closed_error(Operation::Settle));
        }
        // The task may be waiting to end, or to fetch the next message.
        if state.in_flight.is_empty() || state.isolating {
            consumer.changed.notify_one();
        }

        let superseded = consumer.reference.stream == StreamName::Nodes
            && state.channel.as_ref().is_some_and(|current| self.id.tag < current.newest_tag);
        let mut result = Ok(());
        let action = match kind {
            AckKind::Ack => Action::Ack,
            AckKind::Terminate(_) => Action::Reject,
            // A superseded declaration must not be redelivered.
            AckKind::Nak { .. } if superseded => Action::Ack,
            AckKind::Nak { delay: Some(delay) } if !delay.is_zero() => {
                self.delayed_requeue(*delay).unwrap_or_else(|error| {
                    result = Err(error);
                    Action::Requeue
                })
            }
            AckKind::Nak { .. } => Action::Requeue,
        };
        if !consumer.send(state, self.id, action) {
            return Err(consumer.channel_lost(Operation::Settle));
        }
        if consumer.needs_renewal(state) {
            consumer.changed.notify_one();
        }
        result
    }

    /// Fails if the broker would close the channel for holding the delivery that long.
    fn delayed_requeue(&self, delay: Duration) -> Result<Action, TransportError> {
        let limit = self.consumer.client.options.consumer_timeout;
        if self.received_at.elapsed().saturating_add(delay) >= limit {
            let detail = format!(
                "a delay of {delay:?} plus the handling time exceeds consumer_timeout \
                 ({limit:?}); the message was requeued immediately"
            );
            return Err(
                TransportError::new(ErrorKind::Invalid, Operation::Settle).with_detail(detail)
            );
        }
        // The next subscriber of a work queue must receive this message first.
        let outlives_stream = self.consumer.reference.stream == StreamName::Events;
        Ok(Action::RequeueAt { due: Instant::now() + delay, outlives_stream })
    }
}

impl Acker for AmqpAcker {
    delegate! {
        fn settle(self: Box<AmqpAcker>, kind: AckKind) -> Result<(), TransportError>;
        fn progress<'a>(self: &'a AmqpAcker) -> Result<(), TransportError>;
        fn revoked<'a>(self: &'a AmqpAcker) -> ();
    }

    fn release(self: Box<Self>) {
        // If the channel is lost, the broker has requeued the message already.
        let _ = self.apply(&AckKind::Nak { delay: None });
    }
}

impl AmqpAcker {
    async fn settle(mut self: Box<Self>, kind: AckKind) -> Result<(), TransportError> {
        if let Some(event) = self.event.take()
            && let AckKind::Terminate(reason) = kind
        {
            // Spawned so that the delivery is settled even if the caller stops waiting.
            let runtime = self.consumer.client.slot.runtime().clone();
            let task = runtime.spawn(async move { self.terminate(&event, reason).await });
            return task.await.unwrap_or_else(|_| Err(runtime_shutdown_error(Operation::Settle)));
        }
        self.apply(&kind).map_err(|error| error.with_subject(self.consumer.reference.to_string()))
    }

    /// RabbitMQ has no ack deadline to extend, so this only checks that the channel is open.
    async fn progress(&self) -> Result<(), TransportError> {
        let mut state = self.consumer.state.lock();
        if state.in_flight.contains(&self.id) && state.channel_of(self.id).is_some() {
            return Ok(());
        }
        Err(self.consumer.channel_lost(Operation::Progress))
    }

    async fn revoked(&self) {
        let replaced = {
            let mut state = self.consumer.state.lock();
            if state.channel_of(self.id).is_none() {
                return;
            }
            Arc::clone(&state.replaced).notified_owned()
        };
        replaced.await;
    }
}
