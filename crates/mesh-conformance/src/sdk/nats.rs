//! The [`Wire`] for nats-server.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::stream::{RawMessageErrorKind, Stream};
use async_nats::{Client, ConnectOptions, HeaderMap, Subscriber, jetstream};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, Select};
use futures_util::{FutureExt as _, StreamExt as _};
use mesh_core::credential::Credential;
use mesh_core::name::NodeName;
use mesh_transport_util::tls::Tls;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::sdk::fixture::merge;
use crate::sdk::test_mesh::Environment;
use crate::sdk::wire::{Message, Mode, POLL_INTERVAL, Sender, Source, Wire, WireError};

/// Replaces the library's timeouts of 5 to 10 s, so that only the runner's limit ends a slow step.
const LIBRARY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Outlasts a step, so that a redelivery cannot make up for an event that the driver has dropped.
const ACK_WAIT: Duration = Duration::from_secs(120);

/// The runner's connections to nats-server.
#[derive(Debug)]
pub struct NatsWire {
    node: NodeName,
    monitor: SocketAddr,
    peer: Client,
    controller: jetstream::Context,
    controller_edge: Client,
    events: Stream,
    advisories: Stream,
    requests: Subscriber,
    replies: Select<Subscriber, Subscriber>,
    last_injected: Option<u64>,
    /// The resource that the current [`Mode`] has changed, and its original configuration.
    changed: Option<(Resource, Value)>,
}

/// A stream, by name, or the consumer of `sample`.
#[derive(Debug, Clone, Copy)]
enum Resource {
    Stream(&'static str),
    Consumer,
}

impl NatsWire {
    /// Connects as `peer` and as both controllers.
    ///
    /// # Errors
    /// Fails if a credential is invalid, or if the server is unreachable or lacks the streams.
    pub async fn connect(environment: &Environment) -> Result<Self, WireError> {
        let node = environment.node.clone();
        let peer = connect(&environment.peer, format!("_INBOX.peer.{node}.ack")).await?;
        let inbox = format!("_INBOX.controller.{node}.ack");
        let controller_edge = connect(&environment.controller_edge, inbox.clone()).await?;
        let jetstream = context(connect(&environment.controller, inbox).await?);
        Ok(Self {
            events: jetstream.get_stream("EVENTS").await?,
            advisories: jetstream.get_stream("ADVISORIES").await?,
            requests: peer.queue_subscribe("mesh.tools.peer.lookup", "serve".to_owned()).await?,
            replies: stream::select(
                peer.subscribe(format!("_INBOX.peer.{node}.sample.>")).await?,
                controller_edge.subscribe(format!("_INBOX.controller.{node}.sample.>")).await?,
            ),
            node,
            monitor: environment.monitor.ok_or("the environment has no monitoring address")?,
            controller: jetstream,
            peer,
            controller_edge,
            last_injected: None,
            changed: None,
        })
    }

    /// Returns a subject at which the driver receives events. Only the server knows its random part.
    async fn delivery_address(&self) -> Result<String, WireError> {
        let mut socket = TcpStream::connect(self.monitor).await?;
        socket.write_all(b"GET /subsz?subs=true&limit=100000 HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        socket.read_to_string(&mut response).await?;
        let (_, body) = response.split_once("\r\n\r\n").ok_or("invalid monitoring response")?;
        let body: Value = serde_json::from_str(body)?;
        let subscriptions = body["subscriptions_list"].as_array().into_iter().flatten();
        let prefix = format!("mesh.deliver.EVENTS.{}_sample.", self.node);
        let filter = subscriptions
            .filter_map(|subscription| subscription["subject"].as_str())
            .find(|subject| subject.starts_with(&prefix))
            .ok_or("the driver has not subscribed to its deliveries")?;
        Ok(filter.replace(['*', '>'], "1"))
    }

    async fn read_config(&self, resource: Resource) -> Result<Value, WireError> {
        let subject = match resource {
            Resource::Stream(name) => format!("STREAM.INFO.{name}"),
            Resource::Consumer => format!("CONSUMER.INFO.EVENTS.{}_sample", self.node),
        };
        Ok(self.call_api(subject, json!({})).await?["config"].take())
    }

    async fn write_config(&self, resource: Resource, config: Value) -> Result<(), WireError> {
        let (subject, request) = match resource {
            Resource::Stream(name) => (format!("STREAM.UPDATE.{name}"), config),
            Resource::Consumer => (
                format!("CONSUMER.CREATE.EVENTS.{}_sample", self.node),
                json!({ "stream_name": "EVENTS", "config": config }),
            ),
        };
        self.call_api(subject, request).await.map(drop)
    }

    /// Calls the JetStream API with plain JSON, which keeps the settings that async-nats lacks.
    async fn call_api(&self, subject: String, request: Value) -> Result<Value, WireError> {
        let reply: Value = self.controller.request(subject.clone(), &request).await?;
        match reply.get("error") {
            Some(error) => Err(format!("{subject} failed: {error}").into()),
            None => Ok(reply),
        }
    }
}

impl Wire for NatsWire {
    fn reset(&mut self) -> BoxFuture<'_, Result<(), WireError>> {
        Box::pin(async move {
            // A pull can outlive its driver until it expires, and would take the next case's event.
            let name = format!("{}_sample", self.node);
            while self.events.consumer_info(&name).await?.num_waiting > 0 {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            self.set_mode(Mode::Normal).await?;
            let mut consumer = self.read_config(Resource::Consumer).await?;
            merge(&mut consumer, &json!({ "ack_wait": ACK_WAIT.as_nanos() }));
            self.write_config(Resource::Consumer, consumer).await?;
            self.events.purge().await?;
            // This stream does not allow purging.
            while take_stored(&self.advisories, ">").await?.is_some() {}
            // An echo arrives after every earlier message, and confirms the subscriptions.
            for (client, name) in [(&self.peer, "peer"), (&self.controller_edge, "controller")] {
                let subject = format!("_INBOX.{name}.{}.echo.reset", self.node);
                let mut echo = client.subscribe(subject.clone()).await?;
                client.publish(subject, "".into()).await?;
                echo.next().await;
            }
            while let Some(Some(_)) = self.requests.next().now_or_never() {}
            while let Some(Some(_)) = self.replies.next().now_or_never() {}
            Ok(())
        })
    }

    fn set_mode(&mut self, mode: Mode) -> BoxFuture<'_, Result<(), WireError>> {
        Box::pin(async move {
            const SECOND: u64 = 1_000_000_000;
            if let Some((resource, original)) = self.changed.take() {
                self.write_config(resource, original).await?;
            }
            let (resource, changes) = match mode {
                Mode::Normal => return Ok(()),
                Mode::RefusesEvents => (Resource::Stream("EVENTS"), json!({ "max_msg_size": 1 })),
                Mode::RefusesRecords => {
                    (Resource::Stream("ADVISORIES"), json!({ "max_msg_size": 1 }))
                }
                Mode::OmitsConfirmations => (Resource::Stream("EVENTS"), json!({ "no_ack": true })),
                Mode::ShortAckWait => {
                    (Resource::Consumer, json!({ "ack_wait": 3 * SECOND, "max_deliver": 1 }))
                }
                Mode::Ordered => (
                    Resource::Consumer,
                    json!({
                        "ack_wait": 5 * SECOND,
                        "priority_groups": ["ordered"],
                        "priority_policy": "pinned_client",
                        "priority_timeout": 3 * SECOND,
                    }),
                ),
            };
            let mut config = self.read_config(resource).await?;
            self.changed = Some((resource, config.clone()));
            merge(&mut config, &changes);
            self.write_config(resource, config).await
        })
    }

    fn inject(
        &mut self,
        sender: Sender,
        mut message: Message,
    ) -> BoxFuture<'_, Result<(), WireError>> {
        Box::pin(async move {
            let client = if sender == Sender::Peer { &self.peer } else { &self.controller_edge };
            let subject =
                message.properties.remove("subject").ok_or("the message has no subject")?;
            let mut headers = HeaderMap::new();
            message.headers.into_iter().for_each(|(name, value)| headers.insert(name, value));
            let body = message.body.into();
            if subject.starts_with("mesh.events.") || subject.starts_with("mesh.replay.") {
                let jetstream = match sender {
                    Sender::Peer => context(client.clone()),
                    Sender::Controller => self.controller.clone(),
                };
                let confirmation = jetstream.publish_with_headers(subject, headers, body).await?;
                self.last_injected = Some(confirmation.await?.sequence);
            } else if let Some(reply) = message.properties.remove("reply") {
                client.publish_with_reply_and_headers(subject, reply, headers, body).await?;
            } else {
                client.publish_with_headers(subject, headers, body).await?;
            }
            Ok(())
        })
    }

    fn redirect<'a>(&'a mut self, address: &'a str) -> BoxFuture<'a, Result<(), WireError>> {
        Box::pin(async move {
            let address = match address {
                "<deliveries>" => self.delivery_address().await?,
                other => other.to_owned(),
            };
            let consumer = format!("{}_peer", self.node);
            let subject = format!("mesh.replay.{consumer}.sample.order.placed");
            self.controller.publish(subject, "\"redirected\"".into()).await?.await?;
            let pull = format!("$JS.API.CONSUMER.MSG.NEXT.EVENTS.{consumer}");
            let delivered = async || {
                self.events
                    .consumer_info(&consumer)
                    .await
                    .map(|info| info.delivered.consumer_sequence)
            };
            let before = delivered().await?;
            self.peer.publish_with_reply(pull, address, "1".into()).await?;
            while delivered().await? == before {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })
    }

    fn observe(&mut self, source: Source) -> BoxFuture<'_, Result<Message, WireError>> {
        Box::pin(async move {
            let received = match source {
                Source::Events => return await_stored(&self.events, "mesh.events.sample.>").await,
                Source::DeadLetters => return await_stored(&self.advisories, ">").await,
                Source::Requests => self.requests.next().await,
                Source::Replies => self.replies.next().await,
            };
            let received = received.ok_or("the connection is closed")?;
            if received.status.is_some() {
                return Err("no responders: the driver has not subscribed to the tool".into());
            }
            let headers = received.headers.unwrap_or_default();
            let mut message = to_message(&received.subject, &headers, &received.payload);
            message
                .properties
                .extend(received.reply.map(|reply| ("reply".into(), reply.to_string())));
            Ok(message)
        })
    }

    fn backlog(&mut self, _driver_running: bool) -> BoxFuture<'_, Result<u64, WireError>> {
        Box::pin(async move {
            let consumer = self.events.consumer_info(format!("{}_sample", self.node)).await?;
            Ok(consumer.num_pending + consumer.num_ack_pending as u64)
        })
    }

    fn last_sequence(&self) -> Option<u64> {
        self.last_injected
    }
}

async fn connect(credential: &Path, inbox: String) -> Result<Client, WireError> {
    let credential = Credential::parse(std::fs::read(credential)?)?;
    let server = credential.url().server().ok_or("the credential has no server")?;
    let login = server.login().ok_or("the credential has no login")?;
    let tls = Tls::new(credential.trust().into()).client_config()?;
    let options = ConnectOptions::new()
        .user_and_password(login.user().to_owned(), login.password().expose().to_owned())
        .tls_client_config(Arc::unwrap_or_clone(tls))
        .connection_timeout(LIBRARY_TIMEOUT)
        .request_timeout(Some(LIBRARY_TIMEOUT))
        .custom_inbox_prefix(inbox);
    Ok(options.connect(format!("tls://{}:{}", server.host(), server.port())).await?)
}

fn context(client: Client) -> jetstream::Context {
    let mut context = jetstream::new(client);
    context.set_timeout(LIBRARY_TIMEOUT);
    context
}

async fn await_stored(stream: &Stream, filter: &str) -> Result<Message, WireError> {
    loop {
        match take_stored(stream, filter).await? {
            Some(message) => return Ok(message),
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Removes and returns the first stored message that matches `filter`.
async fn take_stored(stream: &Stream, filter: &str) -> Result<Option<Message>, WireError> {
    let stored = match stream.get_first_raw_message_by_subject(filter, 1).await {
        Err(error) if error.kind() == RawMessageErrorKind::NoMessageFound => return Ok(None),
        result => result?,
    };
    stream.delete_message(stored.sequence).await?;
    Ok(Some(to_message(&stored.subject, &stored.headers, &stored.payload)))
}

fn to_message(subject: &str, headers: &HeaderMap, body: &[u8]) -> Message {
    let headers = headers.iter().map(|(name, values)| {
        let values: Vec<_> = values.iter().map(ToString::to_string).collect();
        (name.to_string(), values.join(", "))
    });
    Message {
        properties: [("subject".to_owned(), subject.to_owned())].into(),
        headers: headers.collect(),
        body: String::from_utf8_lossy(body).into_owned(),
    }
}
