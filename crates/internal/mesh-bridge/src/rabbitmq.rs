//! A connection to the old services' RabbitMQ.

use std::fmt;

use lapin::options::{BasicPublishOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Confirmation, Connection, Queue};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::AmqpArgument;
use mesh_sdk::Endpoint;
use mesh_transport_amqp::{connect_lapin, from_lapin};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use tokio::sync::Mutex;

use crate::status::Obstacle;

const PERSISTENT: u8 = 2;

/// An exchange and a routing key.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Address {
    #[serde(deserialize_with = "short_string")]
    pub(crate) exchange: ShortString,
    #[serde(deserialize_with = "short_string")]
    pub(crate) key: ShortString,
}

impl Address {
    /// Returns whether this is the default exchange, whose keys are the names of queues.
    pub(crate) fn is_direct(&self) -> bool {
        self.exchange.as_str().is_empty()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "exchange '{}' with key '{}'", self.exchange, self.key)
    }
}

fn short_string<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ShortString, D::Error> {
    let text = String::deserialize(deserializer)?;
    ShortString::try_new(text).map_err(|_| D::Error::custom("a name has at most 255 bytes"))
}

/// A connection with one channel. Each is opened when it is needed, and again after a failure.
pub(crate) struct Client {
    endpoint: Endpoint,
    open: Mutex<Option<(Connection, Channel)>>,
    /// Admits one operation at a time. The failure of one closes the channel, and with two messages in
    /// flight, lapin may attach a return to the wrong confirmation.
    turn: Mutex<()>,
}

impl Client {
    pub(crate) fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, open: Mutex::default(), turn: Mutex::default() }
    }

    pub(crate) async fn channel(&self) -> Result<Channel, TransportError> {
        let mut open = self.open.lock().await;
        if let Some((_, channel)) = open.as_ref().filter(|(_, it)| it.status().connected()) {
            return Ok(channel.clone());
        }
        let connection = match open.take() {
            Some((connection, _)) if connection.status().connected() => connection,
            _ => connect_lapin(&self.endpoint).await?,
        };
        let channel = connection.create_channel().await.map_err(failed(Operation::Connect))?;
        channel.confirm_select(<_>::default()).await.map_err(failed(Operation::Connect))?;
        *open = Some((connection, channel.clone()));
        Ok(channel)
    }

    /// Creates one of the bridge's own queues if it is missing. It is replicated, and discards nothing.
    pub(crate) async fn ensure_queue(&self, name: &ShortString) -> Result<(), TransportError> {
        let _turn = self.turn.lock().await;
        match inspect(&self.channel().await?, name).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            found => return found.map(drop),
        }
        let mut arguments = FieldTable::default();
        arguments.insert(AmqpArgument::TYPE.into(), text("quorum"));
        arguments.insert(AmqpArgument::DELIVERY_LIMIT.into(), AMQPValue::LongInt(i32::MAX));
        let channel = self.channel().await?;
        let declared =
            channel.queue_declare(name.clone(), QueueDeclareOptions::durable(), arguments);
        declared.await.map(drop).map_err(failed(Operation::Assert))
    }

    /// Publishes a persistent message, and waits until every queue that it reaches has stored it.
    pub(crate) async fn send(
        &self,
        to: &Address,
        body: &[u8],
        properties: BasicProperties,
    ) -> Result<(), Obstacle> {
        let _turn = self.turn.lock().await;
        let channel = self.channel().await?;
        let Address { exchange, key } = to.clone();
        let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
        let properties = properties.with_delivery_mode(PERSISTENT);
        let publish = channel.basic_publish(exchange, key, options, body, properties);
        match async { publish.await?.await }.await.map_err(failed(Operation::Publish))? {
            Confirmation::Ack(None) => Ok(()),
            Confirmation::Ack(Some(_)) => Err(Obstacle::Unroutable(to.clone())),
            Confirmation::Nack(_) | Confirmation::NotRequested => {
                Err(Obstacle::Refused(to.clone()))
            }
        }
    }
}

/// Returns the counts of a queue. A quorum queue without a leader reports zeros.
pub(crate) async fn inspect(
    channel: &Channel,
    name: &ShortString,
) -> Result<Queue, TransportError> {
    let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    let declared = channel.queue_declare(name.clone(), passive, FieldTable::default());
    declared.await.map_err(failed(Operation::Inspect))
}

pub(crate) fn failed(operation: Operation) -> impl Fn(lapin::Error) -> TransportError {
    move |error| from_lapin(&error, operation)
}

pub(crate) fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.into())
}
