//! Turns the messages of a queue into events, one at a time and in order.

use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use lapin::message::Delivery;
use lapin::options::{BasicConsumeOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection};
use mesh_core::event::{EventId, ExtraHeaders};
use mesh_core::name::ModuleName;
use mesh_core::port::ErrorKind;
use mesh_sdk::{Broker, OutgoingEvent, PublishError};
use mesh_service::Result;
use serde_json::value::RawValue;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;

use crate::rabbitmq::{Address, DIGEST, TRAIL, confirming_channel, digest, send, text};
use crate::routes::ToMesh;

const PREFETCH: u16 = 16;

/// A queue that the bridge consumes.
pub(crate) struct Source {
    converter: Converter,
    consuming: Channel,
    publishing: Channel,
    deliveries: BoxStream<'static, lapin::Result<Delivery>>,
    /// The queue for messages that cannot become events.
    unconverted: Address,
}

impl Source {
    pub(crate) async fn open(
        module: &ModuleName,
        route: ToMesh,
        consuming: &Connection,
        publishing: &Connection,
    ) -> Result<Self> {
        let consuming = consuming.create_channel().await?;
        let publishing = confirming_channel(publishing).await?;
        let event = format!("{module}.{}", route.event);
        let queue = match (&route.take, &route.copy) {
            (Some(queue), None) => queue.clone(),
            (None, Some(Address { exchange, key })) => {
                let queue = declare(&consuming, format!("bridge.{event}")).await?;
                let [name, exchange, key] = [&queue, exchange, key].map(|it| it.as_str().into());
                consuming.queue_bind(name, exchange, key, <_>::default(), <_>::default()).await?;
                queue
            }
            _ => return Err(format!("the route to {event} needs either `take` or `copy`").into()),
        };
        let deliveries = consume(&consuming, &queue).await;
        let deliveries = deliveries.map_err(|error| format!("cannot consume {queue}: {error}"))?;
        let key = declare(&consuming, format!("bridge-unconverted.{module}")).await?;
        let unconverted = Address { exchange: String::new(), key };
        let converter = Converter { route, event, queue };
        Ok(Self { converter, consuming, publishing, deliveries, unconverted })
    }

    pub(crate) fn channels(&self) -> [Channel; 2] {
        [self.consuming.clone(), self.publishing.clone()]
    }

    /// Forwards messages until `stop` is closed, or fails if RabbitMQ stops delivering.
    pub(crate) async fn run(mut self, mesh: Broker, mut stop: watch::Receiver<()>) -> Result {
        let queue = &self.converter.queue;
        loop {
            let next = tokio::select! {
                biased;
                _ = stop.changed() => return Ok(()),
                next = self.deliveries.next() => next,
            };
            let message =
                next.ok_or_else(|| format!("RabbitMQ cancelled the consumer of {queue}"))??;
            if let Err(reason) = self.converter.publish(&mesh, &message).await {
                // Rejecting the message would discard it, or send it round the queue's retry loop.
                tracing::warn!(queue, %reason, "moving a message to {}", self.unconverted.key);
                let properties = unconverted_properties(&message, queue, &reason.to_string());
                send(&self.publishing, &self.unconverted, &message.data, properties).await?;
            }
            message.ack(<_>::default()).await?;
        }
    }
}

/// Declares one of the bridge's own queues, which is replicated and never discards a message.
async fn declare(channel: &Channel, queue: String) -> Result<String> {
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), text("quorum"));
    arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(i32::MAX));
    channel.queue_declare(queue.as_str().into(), QueueDeclareOptions::durable(), arguments).await?;
    Ok(queue)
}

/// Becomes the only consumer of an existing queue.
async fn consume(
    channel: &Channel,
    queue: &str,
) -> Result<BoxStream<'static, lapin::Result<Delivery>>> {
    let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    if channel.queue_declare(queue.into(), passive, <_>::default()).await?.consumer_count() > 0 {
        return Err("it has another consumer; stop that first, or use `copy`".into());
    }
    // A stream refuses this call, as it should: the bridge would lose its place at every restart.
    let first = channel.basic_get(queue.into(), <_>::default()).await?;
    channel.basic_qos(PREFETCH, <_>::default()).await?;
    let exclusive = BasicConsumeOptions { exclusive: true, ..BasicConsumeOptions::default() };
    let rest = channel.basic_consume(queue.into(), "".into(), exclusive, <_>::default()).await?;
    Ok(stream::iter(first.map(|message| Ok(message.delivery))).chain(rest).boxed())
}

struct Converter {
    route: ToMesh,
    /// The event's name, including the module.
    event: String,
    queue: String,
}

impl Converter {
    /// Returns once the mesh has the event. An error means that no retry can convert the message.
    async fn publish(&self, mesh: &Broker, message: &Delivery) -> Result {
        let data: &RawValue = serde_json::from_slice(&message.data)
            .map_err(|error| format!("the body is not JSON: {error}"))?;
        let Some(event) = self.outgoing(message)? else { return Ok(()) };
        loop {
            match mesh.publish(event.clone(), data).await {
                Ok(_) => return Ok(()),
                Err(PublishError::Transport(error)) if error.kind() != ErrorKind::TooLarge => {
                    tracing::warn!(queue = self.queue, %error, "cannot publish; retrying");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the event for a message, or `None` if the mesh already has it.
    fn outgoing(&self, message: &Delivery) -> Result<Option<OutgoingEvent>> {
        let origin = origin(message);
        let digest = digest(&message.data);
        let mut trail: Vec<String> = header(message, TRAIL)
            .filter(|_| header(message, DIGEST).as_ref() == Some(&digest))
            .and_then(|trail| serde_json::from_str(&trail).ok())
            .unwrap_or_default();
        let is_echo = trail.contains(&self.event);
        if is_echo && self.route.copy.is_some() {
            return Ok(None);
        }

        let message_id = message.properties.message_id().as_ref().map(|id| id.as_str());
        // A binary ID arrives with some bytes replaced, so it may no longer be unique.
        let id = match message_id.filter(|id| !id.is_empty() && !id.contains('\x1f')) {
            // The queue's backlog can be older than its new consumer, which then lacks this event.
            // With the original ID, the consumers that have handled it skip it.
            Some(id) if is_echo => EventId::new(id)?,
            // Producers reuse message IDs, so everything that tells messages apart counts.
            Some(id) => {
                let identity = (&self.event, &self.queue, origin.to_string(), id, digest);
                let hash = Sha256::digest(serde_json::to_vec(&identity)?);
                EventId::from_hash(hash[..16].try_into()?)
            }
            None => EventId::from_hash(rand::random()),
        };

        trail.push(origin.to_string());
        // The binding's key can differ from the message's, as on a fanout exchange.
        trail.extend(self.route.copy.as_ref().map(Address::to_string));
        let mut headers = ExtraHeaders::default();
        headers.insert(TRAIL, &serde_json::to_string(&trail)?)?;
        headers.insert("x-routing-key", &origin.key)?;
        Ok(Some(OutgoingEvent::new(self.route.event.clone()).id(id).extra_headers(headers)))
    }
}

fn header(message: &Delivery, name: &str) -> Option<String> {
    as_text(message.properties.headers().as_ref()?.inner().get(name)?)
}

fn as_text(value: &AMQPValue) -> Option<String> {
    value.as_long_string().map(ToString::to_string)
}

/// Returns where the producer sent a message. Dead-lettering changes the address, and records the
/// original one in the last entry of `x-death`.
fn origin(message: &Delivery) -> Address {
    let before_dead_lettering = || {
        let deaths = message.properties.headers().as_ref()?.inner().get("x-death")?.as_array()?;
        let oldest = deaths.as_slice().last()?.as_field_table()?.inner();
        let key = oldest.get("routing-keys")?.as_array()?.as_slice().first()?;
        Some(Address { exchange: as_text(oldest.get("exchange")?)?, key: as_text(key)? })
    };
    before_dead_lettering().unwrap_or_else(|| Address {
        exchange: message.exchange.to_string(),
        key: message.routing_key.to_string(),
    })
}

/// Returns the message's properties, with headers that say where it came from and why.
fn unconverted_properties(message: &Delivery, queue: &str, reason: &str) -> BasicProperties {
    let original = &message.properties;
    let origin = origin(message);
    let mut headers = original.headers().clone().unwrap_or_default().inner().clone();
    headers.insert("x-bridge-reason".into(), text(reason));
    headers.insert("x-bridge-queue".into(), text(queue));
    headers.insert("x-bridge-exchange".into(), text(&origin.exchange));
    headers.insert("x-bridge-key".into(), text(&origin.key));

    // RabbitMQ would act on these three: route more copies, expire the message, or refuse it.
    let displaced = [
        ("x-bridge-cc", headers.remove("CC")),
        ("x-bridge-expiration", original.expiration().as_ref().map(|it| text(it.as_str()))),
        ("x-bridge-user-id", original.user_id().as_ref().map(|it| text(it.as_str()))),
    ];
    headers.extend(displaced.into_iter().filter_map(|(name, value)| Some((name.into(), value?))));

    // lapin cannot unset a property, so the others are copied one by one.
    let mut properties = BasicProperties::default().with_headers(headers.into());
    macro_rules! copy {
        ($($get:ident => $set:ident),*) => {$(
            if let Some(value) = original.$get() {
                properties = properties.$set(value.to_owned());
            }
        )*};
    }
    copy! {
        content_type => with_content_type, content_encoding => with_content_encoding,
        priority => with_priority, correlation_id => with_correlation_id, reply_to => with_reply_to,
        message_id => with_message_id, timestamp => with_timestamp, kind => with_type,
        app_id => with_app_id, cluster_id => with_cluster_id
    }
    properties
}
