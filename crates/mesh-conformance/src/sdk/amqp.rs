//! The runner's access to RabbitMQ, with lapin.
//!
//! RabbitMQ does not show one client's acknowledgements to another. They are inferred from the
//! messages that return to the module's queue when the driver exits.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use async_rs::Runtime;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
    ConfirmSelectOptions, QueueBindOptions, QueueDeclareOptions, QueueDeleteOptions,
    QueuePurgeOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::uri::{AMQPUri, AMQPUserInfo};
use lapin::{
    AsyncTcpStream, BasicProperties, Channel, Connection, ConnectionProperties, Consumer, Queue,
};
use mesh_core::credential::{BrokerUrl, Credential, Server, ServerTrust};
use mesh_core::name::NodeName;
use mesh_transport_util::tls::Tls;
use mesh_transport_util::{connect_tcp, read_credential_file};
use tokio::net::TcpListener;

use crate::sdk::test_mesh::Environment;
use crate::sdk::wire::{Message, Mode, POLL_INTERVAL, Sender, Source, Wire, WireError};

/// The number of unobserved messages that the runner buffers per queue.
const PREFETCH: u16 = 16;
/// The queues of the driver's tools.
const TOOL_QUEUES: [&str; 3] =
    ["serve.sample.echo", "serve.sample.provision_grant", "serve.sample.provision_withdraw"];
/// A queue without room. RabbitMQ refuses every message that it routes there.
const FULL_QUEUE: &str = "conformance.full";

/// A [`Wire`] to a RabbitMQ virtual host that has the test mesh's users and queues.
///
/// The controller's user must be unrestricted, because it reads all the queues.
#[derive(Debug)]
pub struct AmqpWire {
    node: NodeName,
    peer: User,
    controller: User,
    /// The channel of `consumers`. Each case has a new one.
    channel: Channel,
    consumers: Vec<(Source, Consumer)>,
}

impl AmqpWire {
    /// Connects as the module `peer` and as the controller. The caller must add a timeout.
    ///
    /// # Errors
    /// Fails if a credential is unreadable or not for RabbitMQ, or a connection fails.
    pub async fn connect(environment: &Environment) -> Result<Self, WireError> {
        let peer = User::connect(&environment.peer).await?;
        let controller = User::connect(&environment.controller).await?;
        let channel = controller.connection.create_channel().await?;
        // The controller is the only user that declares its own reply queue.
        let replies = ShortString::try_new(format!("reply.{}", controller.name))?;
        let exclusive = QueueDeclareOptions::exclusive();
        let none = FieldTable::default;
        channel.queue_declare(replies.clone(), exclusive, none()).await?;
        let options = QueueBindOptions::default();
        channel.queue_bind(replies.clone(), "mesh.rpc".into(), replies, options, none()).await?;
        let node = environment.node.clone();
        Ok(Self { node, peer, controller, channel, consumers: Vec::new() })
    }

    fn event_queue(&self, module: &str) -> String {
        format!("{}.{module}.events", self.node)
    }

    fn observed_queues(&self) -> [(Source, String); 5] {
        [
            (Source::Events, self.event_queue("peer")),
            (Source::Requests, "serve.peer.lookup".to_owned()),
            (Source::Replies, format!("reply.{}", self.peer.name)),
            (Source::Replies, format!("reply.{}", self.controller.name)),
            (Source::DeadLetters, "mesh.events.dead".to_owned()),
        ]
    }

    async fn inspect(&self, queue: &str) -> lapin::Result<Queue> {
        let options = QueueDeclareOptions::default().passive();
        self.channel.queue_declare(queue.into(), options, FieldTable::default()).await
    }

    /// Waits until the broker has removed a queue's consumers and requeued their deliveries.
    async fn wait_until_unused(&self, queue: &str) -> lapin::Result<()> {
        while self.inspect(queue).await?.consumer_count() > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn purge(&self, queue: &str) -> lapin::Result<()> {
        self.wait_until_unused(queue).await?;
        self.channel.queue_purge(queue.into(), QueuePurgeOptions::default()).await.map(drop)
    }
}

impl Wire for AmqpWire {
    fn reset(&mut self) -> BoxFuture<'_, Result<(), WireError>> {
        Box::pin(async move {
            // This fails if the broker has closed the channel in an earlier case.
            let _ = self.channel.close(200, "OK".into()).await;
            self.consumers.clear();
            self.channel = self.controller.connection.create_channel().await?;
            self.channel.basic_qos(PREFETCH, BasicQosOptions::default()).await?;
            self.set_mode(Mode::Normal).await?;
            for queue in TOOL_QUEUES {
                self.purge(queue).await?;
            }
            self.purge(&self.event_queue("sample")).await?;
            for (source, queue) in self.observed_queues() {
                self.purge(&queue).await?;
                let options = BasicConsumeOptions::default();
                let arguments = FieldTable::default();
                let consumer =
                    self.channel.basic_consume(queue.into(), "".into(), options, arguments);
                self.consumers.push((source, consumer.await?));
            }
            Ok(())
        })
    }

    fn set_mode(&mut self, mode: Mode) -> BoxFuture<'_, Result<(), WireError>> {
        Box::pin(async move {
            self.channel.queue_delete(FULL_QUEUE.into(), QueueDeleteOptions::default()).await?;
            if mode == Mode::RefusesEvents {
                let mut limits = FieldTable::default();
                limits.insert("x-max-length".into(), AMQPValue::LongInt(0));
                limits.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
                let channel = &self.channel;
                channel
                    .queue_declare(FULL_QUEUE.into(), QueueDeclareOptions::exclusive(), limits)
                    .await?;
                let options = QueueBindOptions::default();
                let none = FieldTable::default();
                channel
                    .queue_bind(
                        FULL_QUEUE.into(),
                        "mesh.events".into(),
                        "sample.#".into(),
                        options,
                        none,
                    )
                    .await?;
            }
            Ok(())
        })
    }

    fn inject(&mut self, sender: Sender, message: Message) -> BoxFuture<'_, Result<(), WireError>> {
        Box::pin(async move {
            match sender {
                Sender::Peer => self.peer.publish(message).await,
                Sender::Controller => self.controller.publish(message).await,
            }
        })
    }

    fn observe(&mut self, source: Source) -> BoxFuture<'_, Result<Message, WireError>> {
        Box::pin(async move {
            let consumers = self.consumers.iter_mut().filter(|(other, _)| *other == source);
            let mut deliveries = stream::select_all(consumers.map(|(_, consumer)| consumer));
            let delivery = deliveries.next().await.ok_or("RabbitMQ cancelled the consumer")??;
            delivery.ack(BasicAckOptions::default()).await?;
            Ok(decode(&delivery))
        })
    }

    fn backlog(&mut self, driver_running: bool) -> BoxFuture<'_, Result<u64, WireError>> {
        Box::pin(async move {
            let queue = self.event_queue("sample");
            if !driver_running {
                self.wait_until_unused(&queue).await?;
            }
            Ok(self.inspect(&queue).await?.message_count().into())
        })
    }
}

/// A connection and its login name.
#[derive(Debug)]
struct User {
    name: String,
    connection: Connection,
}

impl User {
    async fn connect(credential: &Path) -> Result<Self, WireError> {
        let credential = Credential::parse(read_credential_file(credential)?)?;
        let BrokerUrl::Amqps { server, vhost } = credential.url() else {
            return Err("the credential is not for RabbitMQ".into());
        };
        let login = server.login().ok_or("the credential has no login")?;
        let name = login.user().to_owned();
        let mut uri = AMQPUri { vhost: vhost.as_str().to_owned(), ..AMQPUri::default() };
        uri.authority.userinfo =
            AMQPUserInfo { username: name.clone(), password: login.password().expose().into() };
        let tunnel = open_tunnel(server, credential.trust()).await?;
        let connector = async move |_: AMQPUri, runtime: Runtime<_>| {
            // This is lapin's I/O thread, which would log the password at TRACE level.
            std::mem::forget(tracing::dispatcher::set_default(&tracing::Dispatch::none()));
            Ok(AsyncTcpStream::connect(&runtime, tunnel).await?)
        };
        let runtime = Runtime::tokio_current();
        let properties = ConnectionProperties::default();
        Ok(Self {
            name,
            connection: Connection::connector(uri, runtime, connector, properties).await?,
        })
    }

    /// Publishes a message with this user's `user_id`, and waits for the confirmation.
    async fn publish(&self, message: Message) -> Result<(), WireError> {
        let (exchange, key, properties) = encode(&message, &self.name)?;
        let channel = self.connection.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        let options = BasicPublishOptions::default();
        let body = message.body.as_bytes();
        let confirmation = channel.basic_publish(exchange, key, options, body, properties).await?;
        if !confirmation.await?.is_ack() {
            return Err("RabbitMQ refused the message".into());
        }
        Ok(channel.close(200, "OK".into()).await?)
    }
}

/// Connects to the broker over TLS, and forwards the first connection to the returned loopback
/// address there. lapin cannot pin a certificate itself.
async fn open_tunnel(server: &Server, trust: &ServerTrust) -> Result<SocketAddr, WireError> {
    let stream = connect_tcp(&server.into()).await?;
    let mut broker = Tls::new(trust.into()).handshake(server.host(), stream).await?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await?;
        drop(listener);
        client.set_nodelay(true)?;
        tokio::io::copy_bidirectional(&mut client, &mut broker).await
    });
    Ok(address)
}

/// Returns the exchange, the routing key and the properties of a message from `user`. An empty
/// `user_id` omits that property.
fn encode(
    message: &Message,
    user: &str,
) -> Result<(ShortString, ShortString, BasicProperties), WireError> {
    let mut headers = FieldTable::default();
    for (name, value) in &message.headers {
        let text = AMQPValue::LongString(value.as_str().into());
        // RabbitMQ expects an array in these headers.
        let value = match name.as_str() {
            "CC" | "BCC" => AMQPValue::FieldArray(vec![text].into()),
            "x-death" => AMQPValue::FieldArray(Vec::new().into()),
            _ => text,
        };
        headers.insert(ShortString::try_new(name)?, value);
    }
    let mut properties = BasicProperties::default().with_headers(headers);
    if !message.properties.contains_key("user_id") {
        properties = properties.with_user_id(ShortString::try_new(user)?);
    }
    let (mut exchange, mut key) = Default::default();
    for (name, value) in &message.properties {
        let value = ShortString::try_new(value)?;
        match name.as_str() {
            "exchange" => exchange = value,
            "routing_key" => key = value,
            "content_type" => properties = properties.with_content_type(value),
            "correlation_id" => properties = properties.with_correlation_id(value),
            "delivery_mode" => properties = properties.with_delivery_mode(value.as_str().parse()?),
            "reply_to" => properties = properties.with_reply_to(value),
            "user_id" if value.as_str().is_empty() => {}
            _ => return Err(format!("cannot inject the AMQP property {name}").into()),
        }
    }
    Ok((exchange, key, properties))
}

fn decode(Delivery { exchange, routing_key, properties, data, .. }: &Delivery) -> Message {
    let text = |value: &Option<ShortString>| value.as_ref().map(ShortString::to_string);
    let fields = [
        ("exchange", Some(exchange.to_string())),
        ("routing_key", Some(routing_key.to_string())),
        ("content_type", text(properties.content_type())),
        ("correlation_id", text(properties.correlation_id())),
        ("delivery_mode", properties.delivery_mode().map(|mode| mode.to_string())),
        ("expiration", text(properties.expiration())),
        ("message_id", text(properties.message_id())),
        ("reply_to", text(properties.reply_to())),
        ("user_id", text(properties.user_id())),
    ];
    let fields = fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    let headers = properties.headers().iter().flat_map(FieldTable::inner);
    Message {
        properties: fields.collect(),
        headers: headers.map(|(name, value)| (name.to_string(), header_text(value))).collect(),
        body: String::from_utf8_lossy(data).into_owned(),
    }
}

/// Returns a string's text. Other values include their type, so they match no fixture.
fn header_text(value: &AMQPValue) -> String {
    match value {
        AMQPValue::LongString(text) => String::from_utf8_lossy(text.as_bytes()).into_owned(),
        other => format!("{other:?}"),
    }
}
