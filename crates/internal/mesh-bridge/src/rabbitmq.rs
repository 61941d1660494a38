//! A connection to the old services' RabbitMQ.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use lapin::options::{BasicPublishOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString, is_sendable_short_string};
use lapin::{BasicProperties, Channel, Confirmation, Connection, Consumer, Queue};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::AmqpArgument;
use mesh_sdk::Endpoint;
use mesh_transport_amqp::{connect_lapin, from_lapin};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::status::Obstacle;

pub(crate) const PERSISTENT: u8 = 2;
pub(crate) const SHORT_NAME: &str = "a name has at most 255 bytes, and no NUL";
const REPLY_SUCCESS: u16 = 200;
/// How long to wait for a message that was counted, but that may have expired or been taken since.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const BLOCKED_INTERVAL: Duration = Duration::from_millis(20);

/// An exchange and a routing key.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Address {
    #[serde(deserialize_with = "short_string")]
    pub(crate) exchange: ShortString,
    #[serde(deserialize_with = "short_string")]
    pub(crate) key: ShortString,
}

/// A message to publish.
#[derive(Debug)]
pub(crate) struct Message<'a> {
    pub(crate) to: Address,
    pub(crate) properties: BasicProperties,
    pub(crate) body: Cow<'a, [u8]>,
}

impl Address {
    pub(crate) fn queue(name: &ShortString) -> Self {
        Self { exchange: "".into(), key: name.clone() }
    }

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

pub(crate) fn short_string<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<ShortString, D::Error> {
    short(&String::deserialize(deserializer)?).ok_or_else(|| D::Error::custom(SHORT_NAME))
}

/// Returns a short string that lapin can send.
pub(crate) fn short(text: &str) -> Option<ShortString> {
    is_sendable_short_string(text).then(|| text.into())
}

/// Who fills one of the bridge's queues.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Publisher {
    /// It can wait, so under a policy's length limit the queue refuses messages instead of dropping any.
    Bridge,
    /// A copy must not make an old service fail.
    Producer,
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

    /// Returns the number of messages that wait in a queue, or `None` if it does not exist.
    pub(crate) async fn count(&self, name: &ShortString) -> Result<Option<u32>, TransportError> {
        let _turn = self.turn.lock().await;
        match inspect(&self.channel().await?, name).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            found => Ok(Some(found?.message_count())),
        }
    }

    /// Creates one of the bridge's own queues if it is missing. It is replicated, and discards nothing
    /// unless a policy says so.
    pub(crate) async fn ensure_queue(
        &self,
        name: &ShortString,
        publisher: Publisher,
    ) -> Result<(), TransportError> {
        if self.count(name).await?.is_some() {
            return Ok(());
        }
        let _turn = self.turn.lock().await;
        let mut arguments = FieldTable::default();
        arguments.insert(AmqpArgument::TYPE.into(), text("quorum"));
        arguments.insert(AmqpArgument::DELIVERY_LIMIT.into(), AMQPValue::LongInt(i32::MAX));
        if publisher == Publisher::Bridge {
            arguments.insert("x-overflow".into(), text("reject-publish"));
        }
        let channel = self.channel().await?;
        let declared =
            channel.queue_declare(name.clone(), QueueDeclareOptions::durable(), arguments);
        declared.await.map(drop).map_err(failed(Operation::Assert))
    }

    /// Declares an exclusive queue, which lasts as long as the connection. Without it, two copies that
    /// start together would both count no consumer. A user without the permission must run only one.
    pub(crate) async fn lock(&self, queue: &ShortString) -> Result<(), Obstacle> {
        let exclusive = QueueDeclareOptions { exclusive: true, ..QueueDeclareOptions::default() };
        let channel = self.channel().await?;
        let declared =
            channel.queue_declare(lock_name(queue), exclusive, FieldTable::default()).await;
        match declared.map_err(failed(Operation::Assert)) {
            Ok(_) => Ok(()),
            Err(error) if error.kind() == ErrorKind::Denied => Ok(()),
            Err(error) if error.kind() == ErrorKind::Broker => Err(Obstacle::OtherCopy(error)),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether RabbitMQ accepts messages now, which it does not in a resource alarm. The probe
    /// goes to the lock of `queue`, and expires at once. This fails only if the user may never publish.
    pub(crate) async fn can_publish(&self, queue: &ShortString) -> Result<bool, TransportError> {
        let channel = self.channel().await?;
        let probe = async {
            let _turn = self.turn.lock().await;
            // RabbitMQ blocks a connection only after its first message.
            for _ in 0..2 {
                let (key, options) = (lock_name(queue), BasicPublishOptions::default());
                let properties = BasicProperties::default().with_expiration("0".into());
                channel.basic_publish("".into(), key, options, &[], properties).await?.await?;
            }
            Ok(())
        };
        let blocked = async {
            while !self.open.lock().await.as_ref().is_some_and(|(it, _)| it.status().blocked()) {
                sleep(BLOCKED_INTERVAL).await;
            }
        };
        tokio::select! {
            () = blocked => Ok(false),
            confirmed = probe => match confirmed.map_err(failed(Operation::Publish)) {
                Err(error) if error.kind() == ErrorKind::Denied => Err(error),
                // LavinMQ closes the channel when its disk is full.
                confirmed => Ok(confirmed.is_ok()),
            },
        }
    }

    /// Publishes messages in order, and waits until every queue that they reach has stored them. After
    /// an error, any of them may be stored.
    pub(crate) async fn send(&self, messages: &[Message<'_>]) -> Result<(), Obstacle> {
        let _turn = self.turn.lock().await;
        let channel = self.channel().await?;
        let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
        let mut confirmations = Vec::with_capacity(messages.len());
        for Message { to, properties, body } in messages {
            let Address { exchange, key } = to.clone();
            let publish = channel.basic_publish(exchange, key, options, body, properties.clone());
            confirmations.push((to, publish.await.map_err(failed(Operation::Publish))?));
        }
        // All are awaited, so that a return cannot be attached to a message of the next turn.
        let mut result = Ok(());
        for (to, confirmation) in confirmations {
            result = result.and(match confirmation.await.map_err(failed(Operation::Publish))? {
                Confirmation::Ack(None) => Ok(()),
                Confirmation::Ack(Some(_)) => Err(Obstacle::Unroutable(to.clone())),
                Confirmation::Nack(_) | Confirmation::NotRequested => {
                    Err(Obstacle::Refused(to.clone()))
                }
            });
        }
        result
    }
}

fn lock_name(queue: &ShortString) -> ShortString {
    ShortString::truncated(format!("bridge-lock.{queue}"))
}

pub(crate) async fn consume(
    channel: &Channel,
    queue: &ShortString,
    prefetch: u16,
) -> Result<Consumer, TransportError> {
    channel.basic_qos(prefetch, <_>::default()).await.map_err(failed(Operation::Consume))?;
    // This is the default priority, but a stream refuses the argument. It must not be taken, because
    // the bridge would lose its position at every restart.
    let mut arguments = FieldTable::default();
    arguments.insert("x-priority".into(), AMQPValue::LongInt(0));
    let consume = channel.basic_consume(queue.clone(), "".into(), <_>::default(), arguments);
    consume.await.map_err(failed(Operation::Consume))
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

/// Returns the prefetched messages to their queue, after the acknowledgements that were sent.
pub(crate) async fn close(channel: &Channel) {
    let _ = channel.close(REPLY_SUCCESS, "OK".into()).await;
}

pub(crate) fn failed(operation: Operation) -> impl Fn(lapin::Error) -> TransportError {
    move |error| from_lapin(&error, operation)
}

pub(crate) fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.into())
}
