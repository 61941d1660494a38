//! Hand-written code on async-nats, which uses the same stream and pull consumer as the SDK.

use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::{self};
use async_nats::{HeaderMap, HeaderName, Subject};
use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _};

use super::handler::EventHandler;
use super::{BATCH_SIZE, EVENT_ID, Header, REQUEST_HEADERS, echo, event_headers, random_id, spawn};
use crate::Result;
use crate::load::{Client, Order};

pub(super) const EVENT: Subject = Subject::from_static("mesh.events.m0.placed");
pub(super) const TOOL: &str = "mesh.tools.m1.echo";

pub(crate) struct Nats {
    pub(super) client: async_nats::Client,
    jetstream: jetstream::Context,
}

impl Nats {
    pub(crate) async fn start(url: &str, mut handler: EventHandler) -> Result<Self> {
        let receiver = async_nats::connect(url).await?;
        let jetstream = jetstream::new(receiver.clone());
        let consumer: PullConsumer = jetstream.get_consumer_from_stream("n1_m1", "EVENTS").await?;
        let mut batches = consumer.messages().await?.try_ready_chunks(BATCH_SIZE);
        let mut calls = receiver.queue_subscribe(TOOL, "serve".to_owned()).await?;
        receiver.flush().await?;
        spawn(async move {
            while let Some(events) = batches.try_next().await? {
                handler.handle(events.iter().map(|event| {
                    let id = event.headers.as_ref().and_then(|headers| headers.get(EVENT_ID));
                    (id.map(|id| id.as_str().as_bytes()), &*event.payload)
                }))?;
                for event in events {
                    event.ack().await?;
                }
            }
            Ok(())
        });
        spawn(async move {
            while let Some(call) = calls.next().await {
                let reply = call.reply.ok_or("a request has no reply subject")?;
                receiver.publish(reply, echo(&call.payload)?.into()).await?;
            }
            Ok(())
        });
        let client = async_nats::connect(url).await?;
        Ok(Self { jetstream: jetstream::new(client.clone()), client })
    }
}

pub(super) fn headers(list: &[Header<'_>]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for &(name, value) in list {
        headers.insert(HeaderName::from_static(name), value);
    }
    headers
}

/// Publishes an event, and waits until the broker has stored it.
pub(super) async fn append(
    jetstream: &jetstream::Context,
    subject: Subject,
    id: String,
    payload: Vec<u8>,
) -> Result {
    let mut headers = headers(&event_headers(&id));
    headers.insert(async_nats::header::NATS_MESSAGE_ID, id);
    jetstream.publish_with_headers(subject, headers, payload.into()).await?.await?;
    Ok(())
}

#[async_trait]
impl Client for Nats {
    async fn publish(&self, order: &Order) -> Result {
        append(&self.jetstream, EVENT, random_id(), serde_json::to_vec(order)?).await
    }

    async fn call(&self, order: &Order) -> Result<Order> {
        let headers = headers(&REQUEST_HEADERS);
        let payload = serde_json::to_vec(order)?;
        let reply = self.client.request_with_headers(TOOL, headers, payload.into()).await?;
        Ok(serde_json::from_slice(&reply.payload)?)
    }
}
