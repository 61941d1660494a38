//! The client side of a durable consumer.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use mesh_core::port::{
    AckKind, Acker, ConsumeOptions, Deliveries, Delivery, ErrorKind, Incoming, Operation,
    ReceiveError, TransportError,
};
use mesh_core::topology::{ConsumerRef, DeliverySubject};
use tokio::task::coop;

use crate::access::Origin;
use crate::broker::{Client, interrupted};
use crate::stream::{DeliveryTag, Next, ReaderHandle};

/// Starts reading from a consumer.
pub(crate) fn consume(
    client: &Arc<Client>,
    consumer: ConsumerRef,
    options: &ConsumeOptions,
) -> Result<Deliveries, TransportError> {
    let broker = &client.broker;
    // Not every stream's deliveries are exported from the BUS account.
    let subject = DeliverySubject::new(consumer.clone()).to_subject();
    let shared = broker.with_consumer(&consumer, |consumer, _, _| consumer.spec.config.shared);
    let shared = shared.filter(|_| {
        consumer.stream.is_pulled() || Origin::BUS.is_visible_in(client.account, &subject)
    });
    let handle = Arc::new(ReaderHandle::new(broker.next_id(), consumer, shared.unwrap_or(true)));
    // Permissions are checked first, so a client without them cannot probe for consumers.
    client.add_reader(&handle, || {
        let error = |kind| {
            TransportError::new(kind, Operation::Consume).with_subject(handle.consumer.to_string())
        };
        let added = shared.and_then(|_| {
            broker.with_consumer(&handle.consumer, |consumer, _, _| {
                consumer.add_reader(handle.id, options)
            })
        });
        match added {
            Some(true) => Ok(()),
            Some(false) => {
                Err(error(ErrorKind::Broker).with_detail("the consumer allows only one reader"))
            }
            None => Err(error(ErrorKind::NotFound)),
        }
    })?;
    let reader = Reader { client: Arc::clone(client), handle };
    Ok(Incoming::new(DeliveryStream { reader, ended: false }))
}

#[derive(Debug, Clone)]
struct Reader {
    client: Arc<Client>,
    handle: Arc<ReaderHandle>,
}

impl Reader {
    /// Checks that deliveries can still be settled. Otherwise they have already been requeued.
    fn check(&self, operation: Operation) -> Result<(), TransportError> {
        self.client.check_open(operation)?;
        // A reader ends when it loses the permission to acknowledge, so only a reader that has
        // ended needs this check.
        let consumer = &self.handle.consumer;
        if self.handle.end.get().is_some() && !self.client.access.may_acknowledge(consumer) {
            return Err(TransportError::new(ErrorKind::Denied, operation)
                .with_subject(consumer.to_string()));
        }
        Ok(())
    }

    /// Unregisters an ended reader once its last delivery is settled.
    fn unregister_if_done(&self) {
        let Self { client, handle } = self;
        let has_unacked = || {
            client
                .broker
                .with_consumer(&handle.consumer, |consumer, _, _| consumer.has_unacked(handle.id))
        };
        if handle.end.get().is_some() && has_unacked() != Some(true) {
            client.unregister_reader(handle);
        }
    }
}

/// Takes a message from the consumer only when polled, so the ack wait never runs for a buffered
/// message.
struct DeliveryStream {
    reader: Reader,
    ended: bool,
}

impl futures_util::Stream for DeliveryStream {
    type Item = Result<Delivery, ReceiveError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let budget = ready!(coop::poll_proceed(context));
        let reader = self.reader.clone();
        let broker = &reader.client.broker;
        let handle = &reader.handle;
        let now = broker.clock.monotonic();
        let next = broker.with_consumer(&handle.consumer, |consumer, log, effects| {
            consumer.next(handle.id, log, now, context.waker(), effects)
        });
        let item = match next.flatten() {
            Some(Next::Pending) => return Poll::Pending,
            Some(Next::Message(message, info, tag)) => {
                let acker = MemoryAcker { session: reader.client.session(), reader, tag };
                Some(Ok(Delivery::new(message, info, Box::new(acker))))
            }
            None => {
                self.ended = true;
                let reason = handle.end.get().cloned().unwrap_or_else(|| {
                    let error = TransportError::new(ErrorKind::NotFound, Operation::Consume);
                    Some(
                        error
                            .with_subject(handle.consumer.to_string())
                            .with_detail("the consumer was deleted"),
                    )
                });
                reason.map(|error| Err(ReceiveError::Ended(error)))
            }
        };
        budget.made_progress();
        Poll::Ready(item)
    }
}

impl Drop for DeliveryStream {
    fn drop(&mut self) {
        let Reader { client, handle } = &self.reader;
        handle.end.get_or_init(|| None);
        client.broker.with_consumer(&handle.consumer, |consumer, log, effects| {
            consumer.remove_reader(handle.id, false, log, effects)
        });
        self.reader.unregister_if_done();
    }
}

/// Settles one delivery.
struct MemoryAcker {
    reader: Reader,
    tag: DeliveryTag,
    session: u64,
}

impl MemoryAcker {
    fn check(&self, operation: Operation) -> Result<(), TransportError> {
        self.reader.check(operation)?;
        if self.is_stale() { Err(interrupted(operation)) } else { Ok(()) }
    }

    /// Returns whether the delivery was requeued when an earlier session ended.
    fn is_stale(&self) -> bool {
        self.session != self.reader.client.session()
    }

    fn apply(&self, kind: AckKind) {
        let Reader { client, handle } = &self.reader;
        let now = client.broker.clock.monotonic();
        client.broker.with_consumer(&handle.consumer, |consumer, log, effects| {
            consumer.settle(handle.id, self.tag, kind, log, now, effects);
        });
        self.reader.unregister_if_done();
    }
}

#[async_trait]
impl Acker for MemoryAcker {
    async fn settle(self: Box<Self>, kind: AckKind) -> Result<(), TransportError> {
        self.check(Operation::Settle)?;
        self.apply(kind);
        Ok(())
    }

    async fn progress(&self) -> Result<(), TransportError> {
        self.check(Operation::Progress)?;
        let Reader { client, handle } = &self.reader;
        let now = client.broker.clock.monotonic();
        client
            .broker
            .with_consumer(&handle.consumer, |consumer, _, _| consumer.progress(self.tag, now));
        Ok(())
    }

    async fn revoked(&self) {
        let mut states = self.reader.client.state.subscribe();
        // This cannot fail while the client holds the sender.
        let _ = states.wait_for(|state| !state.is_connected() || self.is_stale()).await;
    }

    fn release(self: Box<Self>) {
        if !self.is_stale() {
            self.apply(AckKind::Nak { delay: None });
        }
    }
}
