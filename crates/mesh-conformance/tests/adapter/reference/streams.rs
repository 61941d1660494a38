//! The streams port of the reference broker.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream;
use mesh_core::message::Message;
use mesh_core::port::{
    AckKind, Acker, AppendAck, AppendOptions, Backlog, Capability, ConsumeOptions, Deliveries,
    Delivery, ErrorKind, Operation, ReceiveError, RefusalReason, Streams, SubscriberState,
    TransportError,
};
use mesh_core::topology::{ConsumerConfig, ConsumerRef, DeliverySubject, Retention};
use tokio::sync::oneshot;

use super::Broker;
use super::client::Client;
use super::consumer::Reader;
use super::state::State;

/// An ack, nak or termination that has not been applied yet.
#[derive(Debug)]
pub struct PendingAck {
    consumer_ref: ConsumerRef,
    sequence: u64,
    token: u64,
    kind: AckKind,
}

impl State {
    /// Applies the pending acknowledgement, if there is one.
    pub fn apply_pending_ack(&mut self) {
        let Some(PendingAck { consumer_ref, sequence, token, kind }) = self.pending_ack.take()
        else {
            return;
        };
        if self.in_flight_mut(&consumer_ref, sequence, token).is_none() {
            if kind == AckKind::Ack {
                self.handle_late_ack(&consumer_ref, sequence);
            }
            return;
        }
        match kind {
            AckKind::Ack if self.has_defect("ignores acks") => {}
            AckKind::Ack => self.remove_acked(&consumer_ref, sequence),
            AckKind::Nak { .. } if self.has_defect("ignores naks") => {}
            AckKind::Nak { delay } => {
                let delay = delay.unwrap_or_default();
                let ignores = self.has_defect("ignores nak delays");
                self.requeue(&consumer_ref, sequence, if ignores { Duration::ZERO } else { delay });
            }
            AckKind::Terminate(_) if self.has_defect("treats terminate as a nak") => {
                self.requeue(&consumer_ref, sequence, Duration::ZERO);
            }
            AckKind::Terminate(reason) => {
                self.dead_letter(&consumer_ref, sequence, reason.kind().as_str(), Some(&reason));
                self.remove_acked(&consumer_ref, sequence);
            }
        }
    }
}

impl State {
    /// Handles an ack that arrives after its ack wait. Only a defective broker acts on it.
    fn handle_late_ack(&mut self, consumer_ref: &ConsumerRef, sequence: u64) {
        assert!(!self.has_defect("panics at a late ack"), "injected panic");
        if self.has_defect("applies a late ack to another message") {
            let consumer = self.consumers.get(consumer_ref);
            let mut unacked =
                consumer.into_iter().flat_map(|consumer| consumer.unacked.keys().copied());
            if let Some(other) = unacked.find(|other| *other != sequence) {
                self.remove_acked(consumer_ref, other);
            }
        }
        if self.has_defect("treats a late ack as a nak") {
            self.requeue(consumer_ref, sequence, Duration::ZERO);
        }
        if self.has_defect("dead-letters on a late ack") {
            self.dead_letter(consumer_ref, sequence, "max-deliver", None);
        }
    }
}

/// The broker's side of a delivery.
struct DeliveryAcker {
    broker: Arc<Broker>,
    consumer_ref: ConsumerRef,
    sequence: u64,
    token: u64,
}

#[async_trait]
impl Acker for DeliveryAcker {
    async fn settle(self: Box<Self>, kind: AckKind) -> Result<(), TransportError> {
        let delayed = matches!(kind, AckKind::Nak { delay: Some(_) });
        let allowed = self.broker.require(Capability::DelayedNak, Operation::Settle);
        if delayed && allowed.is_err() {
            self.release();
            return allowed;
        }
        let Self { broker, consumer_ref, sequence, token } = *self;
        let mut state = broker.lock();
        state.apply_pending_ack();
        state.pending_ack = Some(PendingAck { consumer_ref, sequence, token, kind });
        if !state.has_defect("does not flush acks") {
            state.apply_pending_ack();
        }
        Ok(())
    }

    async fn progress(&self) -> Result<(), TransportError> {
        if !self.broker.has_defect("ignores progress") {
            let mut state = self.broker.lock();
            state.extend(&self.consumer_ref, self.sequence, self.token);
        }
        Ok(())
    }

    fn release(self: Box<Self>) {
        let mut state = self.broker.lock();
        if state.in_flight_mut(&self.consumer_ref, self.sequence, self.token).is_none() {
            return;
        }
        if state.has_defect("acks dropped deliveries") {
            state.remove_acked(&self.consumer_ref, self.sequence);
        } else {
            state.requeue(&self.consumer_ref, self.sequence, Duration::ZERO);
        }
    }
}

/// One reader of a consumer. Dropping it requeues the messages that it refused.
struct DeliveryStream {
    broker: Arc<Broker>,
    consumer_ref: ConsumerRef,
    reader: Reader,
    options: ConsumeOptions,
    ended: bool,
    timer: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Drop for DeliveryStream {
    fn drop(&mut self) {
        let mut state = self.broker.lock();
        if state.has_defect("assigns messages to a dropped reader") {
            while state.next_delivery(&self.consumer_ref, self.reader).is_some() {}
        }
        let reader_id = self.reader.id;
        state.readers.remove(&reader_id);
        let all = state.has_defect("requeues held deliveries when a reader is dropped");
        state.release_all(|in_flight| in_flight.reader == reader_id && (all || !in_flight.yielded));
    }
}

impl DeliveryStream {
    fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Delivery, ReceiveError>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        loop {
            let broker = Arc::clone(&self.broker);
            let mut state = broker.lock();
            if state.closed.contains(&self.reader.connection) {
                self.ended = true;
                return Poll::Ready(None);
            }
            let silent = state.has_defect("does not notify readers of retirement")
                || state.has_defect("accepts unknown consumers");
            if !state.consumers.contains_key(&self.consumer_ref) && !silent {
                self.ended = true;
                let error = TransportError::new(ErrorKind::NotFound, Operation::Consume);
                return Poll::Ready(Some(Err(ReceiveError::Ended(error))));
            }
            if let Some(mut next) = state.next_delivery(&self.consumer_ref, self.reader) {
                if !broker.implements(Capability::Sequences) {
                    next.info.sequence = None;
                }
                let subject = next.message.subject().clone();
                let patterns = &self.options.patterns;
                let expected = patterns.is_empty() || patterns.iter().any(|p| p.matches(&subject));
                if !expected && state.has_defect("refuses deliveries that match no filter") {
                    let reason = RefusalReason::UnexpectedSubject;
                    return Poll::Ready(Some(Err(ReceiveError::Refused { subject, reason })));
                }
                let acker = DeliveryAcker {
                    broker: Arc::clone(&broker),
                    consumer_ref: self.consumer_ref.clone(),
                    sequence: next.sequence,
                    token: next.token,
                };
                let delivery = Delivery::new(next.message, next.info, Box::new(acker));
                return Poll::Ready(Some(Ok(delivery)));
            }
            state.wakers.push(context.waker().clone());
            let due = state.next_due().map(|due| due - state.now);
            drop(state);
            let Some(due) = due else {
                self.timer = None;
                return Poll::Pending;
            };
            let clock = Arc::clone(&broker.clock);
            let timer = self.timer.insert(Box::pin(async move { clock.sleep(due).await }));
            if timer.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
        }
    }
}

impl Client {
    fn store(
        &self,
        message: Message,
        options: &AppendOptions,
    ) -> Result<AppendAck, TransportError> {
        let mut state = self.broker.lock();
        let newest = state.streams.values().any(|store| {
            let newest = store.spec.retention == Retention::NewestPerSubject;
            newest && store.captures(message.subject())
        });
        if newest {
            self.broker.require(Capability::NewestPerSubject, Operation::Append)?;
        }
        let appended = state.append(message, options);
        appended.map_err(|kind| TransportError::new(kind, Operation::Append))
    }

    fn start_reader(
        &self,
        consumer_ref: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, TransportError> {
        let config = options.config.unwrap_or(ConsumerConfig::for_stream(consumer_ref.stream));
        let rule = DeliverySubject::new(consumer_ref.clone()).rule(config.shared);
        if !self.has_defect("ignores consume permissions") {
            self.check_subscribe(&rule.filter, rule.group.as_ref(), Operation::Consume)?;
        }
        let mut state = self.broker.lock();
        if !state.consumers.contains_key(&consumer_ref)
            && !state.has_defect("accepts unknown consumers")
        {
            return Err(TransportError::new(ErrorKind::NotFound, Operation::Consume));
        }
        let id = state.allocate_id();
        let prefetch = options.prefetch.get();
        state.readers.insert(id, consumer_ref.clone());
        drop(state);
        let mut delivery_stream = DeliveryStream {
            broker: Arc::clone(&self.broker),
            consumer_ref,
            reader: Reader { id, connection: self.id, prefetch, config },
            options,
            ended: false,
            timer: None,
        };
        Ok(Deliveries::new(stream::poll_fn(move |context| delivery_stream.poll_next(context))))
    }
}

#[async_trait]
impl Streams for Client {
    async fn backlog(&self, _: &ConsumerRef, _: Duration) -> Result<Backlog, TransportError> {
        if self.has_defect("always claims to have caught up") {
            return Ok(Backlog { caught_up: true, unsettled: 1 });
        }
        Err(TransportError::new(ErrorKind::Unsupported, Operation::Inspect))
    }

    fn subscriber_state(&self, _: &ConsumerRef) -> Option<SubscriberState> {
        let ordered = self.has_defect("claims ordered consumers");
        Some(SubscriberState { ordered, ..SubscriberState::default() })
    }

    async fn append(
        &self,
        message: Message,
        options: AppendOptions,
    ) -> Result<AppendAck, TransportError> {
        self.broker.require(Capability::DurableConsumers, Operation::Append)?;
        self.ensure_open(Operation::Append, "accepts appends after close")?;
        if options.expected_last.is_some() {
            self.broker.require(Capability::Sequences, Operation::Append)?;
        }
        if options.require_deduplication {
            self.broker.require(Capability::Deduplication, Operation::Append)?;
        }
        let message = self.validate(message, Operation::Append)?;
        let mut appended = self.store(message, &options)?;
        if self.has_defect("mixes up append confirmations") {
            self.confirmations.lock().push_back(appended);
            self.round_trip().await;
            appended = self.confirmations.lock().pop_front().unwrap_or(appended);
        } else {
            self.round_trip().await;
        }
        appended.sequence =
            appended.sequence.filter(|_| self.broker.implements(Capability::Sequences));
        Ok(appended)
    }

    async fn consume(
        &self,
        consumer_ref: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, TransportError> {
        self.broker.require(Capability::DurableConsumers, Operation::Consume)?;
        self.ensure_open(Operation::Consume, "consumes after close")?;
        let deliveries = self.start_reader(consumer_ref, options)?;
        if !self.has_defect("keeps consuming after cancellation") {
            self.round_trip().await;
            return Ok(deliveries);
        }
        let (complete, completed) = oneshot::channel();
        let task = tokio::spawn(consume_in_background(deliveries, completed));
        self.round_trip().await;
        let _ = complete.send(());
        let returned = task.await.ok().flatten();
        returned.ok_or_else(|| TransportError::new(ErrorKind::Closed, Operation::Consume))
    }
}

/// Holds deliveries until the `consume` call completes. If the call is cancelled, it holds them
/// forever.
async fn consume_in_background(
    mut deliveries: Deliveries,
    mut completed: oneshot::Receiver<()>,
) -> Option<Deliveries> {
    let mut unacked = Vec::new();
    let mut cancelled = false;
    loop {
        tokio::select! {
            biased;
            completed = &mut completed, if !cancelled => match completed {
                Ok(()) => return Some(deliveries),
                Err(_) => cancelled = true,
            },
            delivery = deliveries.next() => unacked.push(delivery?),
        }
    }
}
