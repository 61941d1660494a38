//! Transports and stores with deliberate defects.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use mesh_core::identity::Responder;
use mesh_core::message::Message;
use mesh_core::port::{
    AckKind, Acker, AppendAck, AppendOptions, Calls, Capabilities, Clock, CloseReport, Connection,
    ConnectionStates, ConsumeOptions, Deliveries, Delivery, ErrorKind, Incoming, Operation,
    PublishOptions, Requests, ServeOptions, Streams, SubscribeOptions, Subscription, Transport,
    TransportError,
};
use mesh_core::store::{DedupStatus, DedupStore, RunHistory, RunKey, RunOutcome, StoreError};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{ConsumerRef, StreamName};

use crate::simulator::ConnectionWrapper;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Defect {
    None,
    /// Some appends are confirmed but not stored.
    LostAppend,
    /// The deduplication store keeps nothing.
    NoopStore,
    /// The second event is requeued until it reaches the delivery limit.
    RepeatedRequeue,
    /// An old declaration claims to be the newest.
    ForgedDeclaration,
    /// A module receives an event that it does not consume.
    ForeignEvent,
    /// Some requests get the reply to the first request.
    WrongReply,
    /// Some requests are sent twice.
    RepeatedRequest,
    /// One delivery is never acked.
    WithheldAck,
    /// The first attempt to serve a tool fails after one second.
    FailedStart,
}

pub(crate) fn inject(defect: Defect) -> ConnectionWrapper {
    let count = Arc::<AtomicU64>::default();
    Arc::new(move |inner: Connection| {
        let port = Arc::new(Defective { defect, count: Arc::clone(&count), inner: inner.clone() });
        let principal = inner.principal().clone();
        let clock = Arc::clone(inner.clock());
        let outer = Connection::new(principal, clock, port.clone());
        let outer = outer.with_streams(port.clone()).with_requests(port);
        match inner.log() {
            Some(log) => outer.with_log(Arc::clone(log)),
            None => outer,
        }
    })
}

#[derive(Debug)]
struct Defective {
    defect: Defect,
    count: Arc<AtomicU64>,
    inner: Connection,
}

impl Defective {
    /// Returns `true` on every fourth call for the active defect.
    fn triggers(&self, defect: Defect) -> bool {
        self.defect == defect && self.count.fetch_add(1, Ordering::Relaxed) % 4 == 3
    }

    fn is_principal(&self, principal: &str) -> bool {
        self.inner.principal().to_string().contains(principal)
    }
}

fn with_body(message: &Message, change: impl FnOnce(String) -> String) -> Message {
    let body = change(String::from_utf8(message.payload().to_vec()).unwrap());
    Message::new(message.subject().clone(), body).with_headers(message.headers().clone())
}

#[async_trait]
impl Transport for Defective {
    fn capabilities(&self) -> &Capabilities {
        self.inner.transport().capabilities()
    }

    fn states(&self) -> ConnectionStates {
        self.inner.transport().states()
    }

    async fn publish(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<(), TransportError> {
        self.inner.transport().publish(message, options).await
    }

    async fn subscribe(
        &self,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<Subscription, TransportError> {
        self.inner.transport().subscribe(filter, options).await
    }

    async fn flush(&self, timeout: Duration) -> Result<(), TransportError> {
        self.inner.transport().flush(timeout).await
    }

    async fn close(&self, timeout: Duration) -> CloseReport {
        self.inner.transport().close(timeout).await
    }
}

#[async_trait]
impl Streams for Defective {
    async fn append(
        &self,
        message: Message,
        options: AppendOptions,
    ) -> Result<AppendAck, TransportError> {
        if self.is_principal("shop") && self.triggers(Defect::LostAppend) {
            return Ok(AppendAck {
                stream: StreamName::Events,
                sequence: Some(7),
                duplicate: false,
            });
        }
        let streams = self.inner.streams()?;
        // The fourth append replays the second declaration.
        if self.is_principal("controller") && self.triggers(Defect::ForgedDeclaration) {
            let forge = |body: String| body.replace(r#""version":2"#, r#""version":99"#);
            return streams.append(with_body(&message, forge), options).await;
        }
        streams.append(message, options).await
    }

    async fn consume(
        &self,
        consumer: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, TransportError> {
        let deliveries = self.inner.streams()?.consume(consumer, options).await?;
        let defect = self.defect;
        let clock = Arc::clone(self.inner.clock());
        if !self.is_principal("mail") {
            return Ok(deliveries);
        }
        let deliveries = deliveries.filter(move |item| {
            let is_second = item.as_ref().is_ok_and(|next| next.info().sequence == Some(2));
            std::future::ready(!(defect == Defect::RepeatedRequeue && is_second))
        });
        let mut number = 0;
        Ok(Incoming::new(deliveries.map(move |item| {
            number += 1;
            let clock = Arc::clone(&clock);
            item.map(|delivery| match defect {
                Defect::ForeignEvent if number == 3 => relabel(delivery),
                Defect::WithheldAck if number == 3 => withhold(delivery, clock),
                _ => delivery,
            })
        })))
    }
}

/// Relabels a delivery as an event that its module does not consume.
fn relabel(delivery: Delivery) -> Delivery {
    let subject = Subject::new("mesh.events.shop.left").unwrap();
    let message = delivery.message();
    let info = *delivery.info();
    let headers = message.headers().clone();
    let message = Message::new(subject, message.payload().clone()).with_headers(headers);
    Delivery::new(message, info, Box::new(ForwardingAcker(Some(delivery), None)))
}

/// Withholds the ack and extends the ack wait forever.
fn withhold(delivery: Delivery, clock: Arc<dyn Clock>) -> Delivery {
    let message = delivery.message().clone();
    let info = *delivery.info();
    Delivery::new(message, info, Box::new(ForwardingAcker(Some(delivery), Some(clock))))
}

struct ForwardingAcker(Option<Delivery>, Option<Arc<dyn Clock>>);

#[async_trait]
impl Acker for ForwardingAcker {
    async fn settle(mut self: Box<Self>, ack_kind: AckKind) -> Result<(), TransportError> {
        let Some(delivery) = self.0.take() else { return Ok(()) };
        let Some(clock) = self.1.take() else { return delivery.settle(ack_kind).await };
        tokio::spawn(async move {
            while delivery.progress().await.is_ok() {
                clock.sleep(Duration::from_secs(10)).await;
            }
        });
        Ok(())
    }

    async fn progress(&self) -> Result<(), TransportError> {
        match &self.0 {
            Some(delivery) => delivery.progress().await,
            None => Ok(()),
        }
    }

    fn release(self: Box<Self>) {}
}

#[async_trait]
impl Requests for Defective {
    async fn request(
        &self,
        responder: Responder,
        message: Message,
        timeout: Duration,
    ) -> Result<Message, TransportError> {
        let requests = self.inner.requests()?;
        if self.triggers(Defect::RepeatedRequest) {
            let to = responder.clone();
            let repeated = message.clone();
            requests.request(to, repeated, timeout).await?;
        }
        let reply = requests.request(responder, message, timeout).await?;
        if self.triggers(Defect::WrongReply) {
            let mut headers = reply.headers().clone();
            headers.set("x-trace-request".parse().unwrap(), "1".parse().unwrap());
            let subject = reply.subject().clone();
            let payload = reply.payload().clone();
            return Ok(Message::new(subject, payload).with_headers(headers));
        }
        Ok(reply)
    }

    async fn serve(&self, filter: Filter, options: ServeOptions) -> Result<Calls, TransportError> {
        if self.defect == Defect::FailedStart && self.count.fetch_add(1, Ordering::Relaxed) == 0 {
            self.inner.clock().sleep(Duration::from_secs(1)).await;
            return Err(TransportError::new(ErrorKind::Denied, Operation::Serve));
        }
        self.inner.requests()?.serve(filter, options).await
    }
}

#[derive(Debug)]
pub(crate) struct NoopStore;

#[async_trait]
impl DedupStore for NoopStore {
    async fn begin(&self, _: &RunKey, _: &RunHistory) -> Result<DedupStatus, StoreError> {
        Ok(DedupStatus::Started)
    }

    async fn finish(&self, _: &RunKey, _: RunOutcome) -> Result<(), StoreError> {
        Ok(())
    }

    fn window(&self) -> Duration {
        Duration::from_secs(86_400)
    }
}
