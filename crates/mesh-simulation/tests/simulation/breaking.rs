//! Transports and stores that do the wrong thing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use mesh_core::identity::Responder;
use mesh_core::message::Message;
use mesh_core::port::{
    AppendOptions, Appended, Calls, Capabilities, Clock, CloseReport, Connection, ConnectionStates,
    ConsumeOptions, Deliveries, Delivery, ErrorKind, Incoming, Operation, PublishOptions, Requests,
    ServeOptions, Settlement, Streams, SubscribeOptions, Subscription, Transport, TransportError,
    Verdict,
};
use mesh_core::store::{Handled, HandledKey, HandledStore, StoreError};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_simulation::Around;

/// What is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Breaking {
    Nothing,
    /// Some appends are confirmed and not stored.
    Appends,
    /// What was handled is not remembered.
    Store,
    /// An old declaration says that it is the newest.
    Declarations,
    /// A module is shown what it doesn't consume.
    Grants,
    /// Some calls get the answer to the first one.
    Answers,
    /// Some calls come twice.
    Calls,
    /// Some questions between realms come twice, as if they were two.
    Questions,
    /// Some deliveries are held for ever.
    Acks,
    /// The first tool can't be served, which is told a second later.
    Start,
}

pub(crate) fn around(how: Breaking) -> Around {
    let count = Arc::<AtomicU64>::default();
    Arc::new(move |inner: Connection| {
        let broken = Arc::new(Broken { how, count: Arc::clone(&count), inner: inner.clone() });
        let (who, clock) = (inner.principal().clone(), Arc::clone(inner.clock()));
        let made = Connection::new(who, clock, broken.clone());
        let made = made.with_streams(broken.clone()).with_requests(broken);
        match inner.administration() {
            Ok(administration) => made.with_administration(Arc::clone(administration)),
            Err(_) => made,
        }
    })
}

#[derive(Debug)]
struct Broken {
    how: Breaking,
    count: Arc<AtomicU64>,
    inner: Connection,
}

impl Broken {
    /// Whether this is to go wrong: each fourth of those that are asked about.
    fn now(&self, how: Breaking) -> bool {
        self.how == how && self.count.fetch_add(1, Ordering::Relaxed) % 4 == 3
    }

    fn is(&self, who: &str) -> bool {
        self.inner.principal().to_string().contains(who)
    }
}

/// The same with another body.
fn with_body(message: &Message, change: impl FnOnce(String) -> String) -> Message {
    let body = change(String::from_utf8(message.payload().to_vec()).unwrap());
    Message::new(message.subject().clone(), body).with_headers(message.headers().clone())
}

#[async_trait]
impl Transport for Broken {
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
        let body = String::from_utf8_lossy(message.payload());
        let asks = body.contains(r#""Cmd""#) && body.contains("desk.accepts.question");
        if self.is("edge") && asks && self.now(Breaking::Questions) {
            let other = |body: String| {
                let body = body.replace(r#""msgId":""#, r#""msgId":"again-"#);
                body.replace(r#""correlationId":""#, r#""correlationId":"again-"#)
            };
            let again = with_body(&message, other);
            self.inner.transport().publish(again, options.clone()).await?;
        }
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
impl Streams for Broken {
    async fn append(
        &self,
        message: Message,
        options: AppendOptions,
    ) -> Result<Appended, TransportError> {
        if self.is("shop") && self.now(Breaking::Appends) {
            return Ok(Appended {
                stream: StreamName::Events,
                sequence: Some(7),
                duplicate: false,
            });
        }
        let streams = self.inner.streams()?;
        // The fourth is the second once more.
        if self.is("controller") && self.now(Breaking::Declarations) {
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
        let (how, clock) = (self.how, Arc::clone(self.inner.clock()));
        if !self.is("mail") {
            return Ok(deliveries);
        }
        let mut number = 0;
        Ok(Incoming::new(deliveries.map(move |arrival| {
            number += 1;
            let clock = Arc::clone(&clock);
            arrival.map(|delivery| match how {
                Breaking::Grants if number == 3 => shown(delivery),
                Breaking::Acks if number == 3 => kept(delivery, clock),
                _ => delivery,
            })
        })))
    }
}

/// A delivery that says it were of an event which its reader does not consume.
fn shown(delivery: Delivery) -> Delivery {
    let subject = Subject::new("mesh.events.shop.left").unwrap();
    let (message, info) = (delivery.message(), *delivery.info());
    let headers = message.headers().clone();
    let message = Message::new(subject, message.payload().clone()).with_headers(headers);
    Delivery::new(message, info, Box::new(Settling(Some(delivery), None)))
}

/// A delivery whose verdict never reaches the broker, while its claim is renewed for ever.
fn kept(delivery: Delivery, clock: Arc<dyn Clock>) -> Delivery {
    let (message, info) = (delivery.message().clone(), *delivery.info());
    Delivery::new(message, info, Box::new(Settling(Some(delivery), Some(clock))))
}

struct Settling(Option<Delivery>, Option<Arc<dyn Clock>>);

#[async_trait]
impl Settlement for Settling {
    async fn settle(mut self: Box<Self>, verdict: Verdict) -> Result<(), TransportError> {
        let Some(delivery) = self.0.take() else { return Ok(()) };
        let Some(clock) = self.1.take() else { return delivery.settle(verdict).await };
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
impl Requests for Broken {
    async fn request(
        &self,
        responder: Responder,
        message: Message,
        timeout: Duration,
    ) -> Result<Message, TransportError> {
        let requests = self.inner.requests()?;
        if self.now(Breaking::Calls) {
            let (to, again) = (responder.clone(), message.clone());
            requests.request(to, again, timeout).await?;
        }
        let answer = requests.request(responder, message, timeout).await?;
        if self.now(Breaking::Answers) {
            let mut headers = answer.headers().clone();
            headers.set("x-simulated-call".parse().unwrap(), "1".parse().unwrap());
            let (subject, payload) = (answer.subject().clone(), answer.payload().clone());
            return Ok(Message::new(subject, payload).with_headers(headers));
        }
        Ok(answer)
    }

    async fn serve(&self, filter: Filter, options: ServeOptions) -> Result<Calls, TransportError> {
        if self.how == Breaking::Start && self.count.fetch_add(1, Ordering::Relaxed) == 0 {
            self.inner.clock().sleep(Duration::from_secs(1)).await;
            return Err(TransportError::new(ErrorKind::Denied, Operation::Serve));
        }
        self.inner.requests()?.serve(filter, options).await
    }
}

/// A store that never remembers anything.
#[derive(Debug)]
pub(crate) struct Forgetful;

#[async_trait]
impl HandledStore for Forgetful {
    async fn begin(&self, _: &HandledKey) -> Result<Handled, StoreError> {
        Ok(Handled::No)
    }

    async fn record(&self, _: HandledKey) -> Result<(), StoreError> {
        Ok(())
    }

    async fn forget(&self, _: &HandledKey) -> Result<(), StoreError> {
        Ok(())
    }

    fn window(&self) -> Duration {
        Duration::from_secs(86_400)
    }
}
