//! Hand-written code on lapin, which uses the same exchanges and quorum queue as the SDK.
//!
//! Like the SDK, it acknowledges up to 16 events together. Unlike it, it has every reply confirmed, and
//! checks before every request that the tool has a consumer.

use std::collections::HashMap;
use std::sync::Arc;
use std::{env, fs};

use async_trait::async_trait;
use futures_util::TryStreamExt as _;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, QueueDeclareOptions,
};
use lapin::tcp::OwnedTLSConfig;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Connection, Consumer};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::handler::EventHandler;
use super::{BATCH_SIZE, EVENT_ID, Header, REQUEST_HEADERS, echo, event_headers, random_id, spawn};
use crate::Result;
use crate::load::{Client, Order};

/// An account without restrictions.
pub(crate) const USER: &str = "baseline";
pub(crate) const TOOL_QUEUE: &str = "baseline.echo";
pub(super) const EVENT_QUEUE: &str = "n1.m1.events";
pub(crate) const RPC_EXCHANGE: &str = "mesh.rpc";
pub(super) const EVENT_EXCHANGE: &str = "mesh.events";
pub(super) const EVENT_KEY: &str = "m0.placed";
/// The SDK's prefetch count with default settings.
pub(super) const PREFETCH: u16 = 80;

pub(crate) struct Amqp {
    sender: Channels,
    reply_queue: ShortString,
    pending: Arc<Mutex<HashMap<ShortString, oneshot::Sender<Vec<u8>>>>>,
}

/// Publishing and consuming use separate connections, because RabbitMQ blocks publishing
/// connections when it is low on memory.
struct Channels {
    publishing: Channel,
    consuming: Channel,
    lookups: Channel,
    _connections: [Connection; 2],
}

impl Channels {
    async fn open(url: &str) -> Result<Self> {
        let certificate = fs::read_to_string(env::var("SSL_CERT_FILE")?)?;
        let connect = async || {
            let tls = OwnedTLSConfig { cert_chain: Some(certificate.clone()), identity: None };
            let runtime = lapin::runtime::default_runtime()?;
            Connection::connect_with_config(url, Default::default(), tls, runtime).await
        };
        let connections = [connect().await?, connect().await?];
        let publishing = connections[0].create_channel().await?;
        publishing.confirm_select(Default::default()).await?;
        let consuming = connections[1].create_channel().await?;
        consuming.basic_qos(PREFETCH, Default::default()).await?;
        let lookups = connections[1].create_channel().await?;
        Ok(Self { publishing, consuming, lookups, _connections: connections })
    }

    async fn consume(&self, queue: &str, no_ack: bool) -> Result<Consumer> {
        let options = BasicConsumeOptions { no_ack, ..Default::default() };
        let arguments = FieldTable::default();
        Ok(self.consuming.basic_consume(queue.into(), "".into(), options, arguments).await?)
    }

    async fn send(&self, exchange: &str, key: &str, body: &[u8], with: BasicProperties) -> Result {
        let options = BasicPublishOptions { mandatory: true, ..Default::default() };
        let with = with.with_user_id(USER.into());
        let sent = self.publishing.basic_publish(exchange.into(), key.into(), options, body, with);
        if sent.await?.await?.is_ack() { Ok(()) } else { Err("RabbitMQ refused a message".into()) }
    }

    async fn reply(&self, call: Delivery) -> Result {
        let queue = call.properties.reply_to().as_ref().ok_or("a request has no reply queue")?;
        let properties = BasicProperties::default().with_correlation_id(correlation_id(&call)?);
        self.send(RPC_EXCHANGE, queue.as_str(), &echo(&call.data)?, properties).await
    }
}

impl Amqp {
    pub(crate) async fn start(url: &str, mut handler: EventHandler) -> Result<Self> {
        let receiver = Channels::open(url).await?;
        let mut batches = receiver.consume(EVENT_QUEUE, false).await?.try_ready_chunks(BATCH_SIZE);
        let calls = receiver.consume(TOOL_QUEUE, true).await?;
        spawn(async move {
            while let Some(events) = batches.try_next().await? {
                handler.handle(events.iter().map(|event| {
                    let headers = event.properties.headers().as_ref();
                    let id =
                        headers.and_then(|table| table.inner().get(EVENT_ID)?.as_long_string());
                    (id.map(|id| id.as_bytes()), &*event.data)
                }))?;
                if let Some(last) = events.last() {
                    last.ack(BasicAckOptions { multiple: true }).await?;
                }
            }
            Ok(())
        });
        spawn(async move {
            calls.err_into().try_for_each_concurrent(None, |call| receiver.reply(call)).await
        });

        let sender = Channels::open(url).await?;
        let exclusive = QueueDeclareOptions { exclusive: true, ..Default::default() };
        let name = ShortString::from(format!("reply.{}", random_id()));
        let channel = &sender.consuming;
        let exchange = RPC_EXCHANGE.into();
        channel.queue_declare(name.clone(), exclusive, Default::default()).await?;
        channel
            .queue_bind(
                name.clone(),
                exchange,
                name.clone(),
                Default::default(),
                Default::default(),
            )
            .await?;
        let mut replies = sender.consume(name.as_str(), true).await?;
        let client = Self { sender, reply_queue: name, pending: Arc::default() };
        let pending = Arc::clone(&client.pending);
        spawn(async move {
            while let Some(reply) = replies.try_next().await? {
                let caller = pending.lock().remove(&correlation_id(&reply)?);
                let _ = caller.ok_or("a reply has no request")?.send(reply.data);
            }
            Ok(())
        });
        Ok(client)
    }
}

fn correlation_id(delivery: &Delivery) -> Result<ShortString> {
    Ok(delivery.properties.correlation_id().clone().ok_or("a message has no correlation ID")?)
}

fn properties(list: &[Header<'_>]) -> BasicProperties {
    let mut headers = FieldTable::default();
    for &(name, value) in list {
        headers.insert(name.into(), AMQPValue::LongString(value.into()));
    }
    BasicProperties::default().with_headers(headers)
}

#[async_trait]
impl Client for Amqp {
    async fn publish(&self, order: &Order) -> Result {
        let persistent = properties(&event_headers(&random_id())).with_delivery_mode(2);
        self.sender.send(EVENT_EXCHANGE, EVENT_KEY, &serde_json::to_vec(order)?, persistent).await
    }

    async fn call(&self, order: &Order) -> Result<Order> {
        let passive = QueueDeclareOptions { passive: true, ..Default::default() };
        let queue =
            self.sender.lookups.queue_declare(TOOL_QUEUE.into(), passive, Default::default());
        if queue.await?.consumer_count() == 0 {
            return Err("no responders".into());
        }
        let id = random_id();
        let (sender, reply) = oneshot::channel();
        self.pending.lock().insert(id.as_str().into(), sender);
        let properties = properties(&REQUEST_HEADERS)
            .with_expiration("30000".into())
            .with_reply_to(self.reply_queue.clone())
            .with_correlation_id(id.into());
        self.sender.send(RPC_EXCHANGE, TOOL_QUEUE, &serde_json::to_vec(order)?, properties).await?;
        Ok(serde_json::from_slice(&reply.await?)?)
    }
}
