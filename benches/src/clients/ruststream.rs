//! RustStream's publishers and subscribers, without its application runtime.
//!
//! On NATS, it creates a pull consumer. On RabbitMQ, it acknowledges each event and request
//! separately, uses direct reply-to, and neither confirms calls nor checks for a responder.

use std::num::NonZeroU16;
use std::pin::pin;

use async_trait::async_trait;
use bytes::BytesMut;
use futures_util::TryStreamExt as _;
use ruststream::{
    Broker as _, HeaderMap, IncomingMessage as _, OutgoingMessage, Publisher as _,
    RequestReply as _, Str, Subscriber,
};
use ruststream_lapin::{
    ConfirmsPublisher, ConnectedLapinBroker, LapinBroker, LapinMessage, LapinPublish,
    LapinPublisher, LapinRequest, LapinRequester, RabbitQueue, RabbitQuorumQueue,
};
use ruststream_nats::{
    CoreSubject, JetStreamOptions, JetStreamPublish, JetStreamPublisher, JetStreamSubject,
    NatsBroker, NatsPublish, NatsPublisher,
};

use super::amqp::{EVENT_EXCHANGE, EVENT_KEY, EVENT_QUEUE, PREFETCH, TOOL_QUEUE};
use super::handler::EventHandler;
use super::nats::TOOL;
use super::{EVENT_ID, Header, REQUEST_HEADERS, echo, event_headers, random_id, spawn};
use crate::Result;
use crate::load::{Client, Order, TIMEOUT};

/// A subject that the mesh's own consumers ignore.
const EVENT: &str = "mesh.events.ruststream.placed";

fn headers(list: &[Header<'_>]) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(list.len());
    for &(name, value) in list {
        headers.insert(Str::from_static(name), value.to_owned());
    }
    headers
}

async fn handle_events(mut subscriber: impl Subscriber) -> Result {
    let mut events = pin!(subscriber.stream());
    let mut handler = EventHandler::in_memory();
    while let Some(event) = events.try_next().await? {
        handler.handle([(event.headers().get(EVENT_ID), event.payload())])?;
        event.ack().await?;
    }
    Ok(())
}

pub(crate) struct OnNats {
    events: JetStreamPublisher,
    calls: NatsPublisher,
}

impl OnNats {
    pub(crate) async fn start(url: &str) -> Result<Self> {
        let receiver = NatsBroker::new(url).connect().await?;
        let events = JetStreamSubject::new(EVENT, "EVENTS").durable("ruststream");
        spawn(handle_events(receiver.subscribe_with(events).await?));
        let mut calls =
            receiver.subscribe_with(CoreSubject::new(TOOL).queue_group("serve")).await?;
        receiver.client().flush().await?;
        spawn(async move {
            let mut calls = pin!(calls.stream());
            let replies = receiver.publisher(NatsPublish);
            while let Some(call) = calls.try_next().await? {
                let subject = call.headers().reply_to().ok_or("a request has no reply subject")?;
                let body = BytesMut::from(&echo(call.payload())?[..]);
                replies.publish(OutgoingMessage::produced(subject, body), None).await?;
            }
            Ok(())
        });
        let sender = NatsBroker::new(url).connect().await?;
        let events = sender.publisher(JetStreamPublish::default());
        Ok(Self { events, calls: sender.publisher(NatsPublish) })
    }
}

#[async_trait]
impl Client for OnNats {
    async fn publish(&self, order: &Order) -> Result {
        let id = random_id();
        let body = BytesMut::from(&serde_json::to_vec(order)?[..]);
        let message =
            OutgoingMessage::produced(EVENT, body).with_headers(headers(&event_headers(&id)));
        let options = JetStreamOptions { message_id: Some(id), ..Default::default() };
        Ok(self.events.publish(message, Some(&options)).await?)
    }

    async fn call(&self, order: &Order) -> Result<Order> {
        let body = BytesMut::from(&serde_json::to_vec(order)?[..]);
        let message = OutgoingMessage::produced(TOOL, body).with_headers(headers(&REQUEST_HEADERS));
        Ok(serde_json::from_slice(self.calls.request(message, TIMEOUT).await?.payload())?)
    }
}

pub(crate) struct OnAmqp {
    events: ConfirmsPublisher,
    calls: LapinRequester,
    _sender: ConnectedLapinBroker,
}

impl OnAmqp {
    pub(crate) async fn start(url: &str) -> Result<Self> {
        let prefetch = const { NonZeroU16::new(PREFETCH).unwrap() };
        let receiver = LapinBroker::new(url).prefetch(prefetch).connect().await?;
        spawn(handle_events(receiver.subscribe(RabbitQuorumQueue::new(EVENT_QUEUE)).await?));
        let mut calls = receiver.subscribe(RabbitQueue::new(TOOL_QUEUE)).await?;
        spawn(async move {
            let replies = receiver.publisher(LapinPublish::default().persistent(false));
            calls
                .stream()
                .err_into()
                .try_for_each_concurrent(None, |call| reply(&replies, call))
                .await
        });
        let sender = LapinBroker::new(url).connect().await?;
        let events = sender.publisher(LapinPublish::default().exchange(EVENT_EXCHANGE).confirms());
        let calls = sender.requester(LapinRequest::default().persistent(false));
        Ok(Self { events, calls, _sender: sender })
    }
}

async fn reply(replies: &LapinPublisher, call: LapinMessage) -> Result {
    let queue = call.headers().reply_to().ok_or("a request has no reply queue")?;
    let id = call.headers().correlation_id().ok_or("a request has no ID")?;
    let headers = headers(&[("correlation-id", id)]);
    let body = echo(call.payload())?;
    replies.publish(OutgoingMessage::new(queue, &body).with_headers(headers), None).await?;
    Ok(call.ack().await?)
}

#[async_trait]
impl Client for OnAmqp {
    async fn publish(&self, order: &Order) -> Result {
        let body = serde_json::to_vec(order)?;
        let message = OutgoingMessage::new(EVENT_KEY, &body)
            .with_headers(headers(&event_headers(&random_id())));
        Ok(self.events.publish(message, None).await?)
    }

    async fn call(&self, order: &Order) -> Result<Order> {
        let body = serde_json::to_vec(order)?;
        let message =
            OutgoingMessage::new(TOOL_QUEUE, &body).with_headers(headers(&REQUEST_HEADERS));
        Ok(serde_json::from_slice(self.calls.request(message, TIMEOUT).await?.payload())?)
    }
}
