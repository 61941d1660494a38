//! The [`Wire`] for nats-server.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::stream::{RawMessageErrorKind, Stream};
use async_nats::{Client, ConnectOptions, HeaderMap, Subscriber, jetstream};
use async_trait::async_trait;
use futures_util::stream::{self, Select};
use futures_util::{FutureExt as _, StreamExt as _};
use mesh_core::credential::Credential;
use mesh_core::name::NodeName;
use mesh_transport_util::tls::{Tls, Trust};

use crate::sdk::test_mesh::Environment;
use crate::sdk::wire::{Message, POLL_INTERVAL, Sender, Source, Wire, WireError};

/// Replaces the library's timeouts of 5 to 10 s, so that only the runner's limit ends a slow step.
const LIBRARY_TIMEOUT: Duration = Duration::from_secs(3600);

/// The runner's connections to nats-server.
#[derive(Debug)]
pub struct NatsWire {
    node: NodeName,
    peer: Client,
    controller: jetstream::Context,
    controller_edge: Client,
    events: Stream,
    advisories: Stream,
    requests: Subscriber,
    replies: Select<Subscriber, Subscriber>,
    last_injected: Option<u64>,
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
            controller: jetstream,
            peer,
            controller_edge,
            last_injected: None,
        })
    }
}

#[async_trait]
impl Wire for NatsWire {
    async fn reset(&mut self) -> Result<(), WireError> {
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
    }

    async fn inject(&mut self, sender: Sender, mut message: Message) -> Result<(), WireError> {
        let client = if sender == Sender::Peer { &self.peer } else { &self.controller_edge };
        let subject = message.properties.remove("subject").ok_or("the message has no subject")?;
        let mut headers = HeaderMap::new();
        message.headers.into_iter().for_each(|(name, value)| headers.insert(name, value));
        let body = message.body.into();
        if subject.starts_with("mesh.events.") {
            let jetstream = context(client.clone());
            let confirmation = jetstream.publish_with_headers(subject, headers, body).await?;
            self.last_injected = Some(confirmation.await?.sequence);
        } else if let Some(reply) = message.properties.remove("reply") {
            client.publish_with_reply_and_headers(subject, reply, headers, body).await?;
        } else {
            client.publish_with_headers(subject, headers, body).await?;
        }
        Ok(())
    }

    async fn redirect(&mut self, address: &str) -> Result<(), WireError> {
        let consumer = format!("{}_peer", self.node);
        let subject = format!("mesh.replay.{consumer}.sample.order.placed");
        self.controller.publish(subject, "\"redirected\"".into()).await?.await?;
        let pull = format!("$JS.API.CONSUMER.MSG.NEXT.EVENTS.{consumer}");
        let delivered = async || {
            self.events.consumer_info(&consumer).await.map(|info| info.delivered.consumer_sequence)
        };
        let before = delivered().await?;
        self.peer.publish_with_reply(pull, address.to_owned(), "1".into()).await?;
        while delivered().await? == before {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn observe(&mut self, source: Source) -> Result<Message, WireError> {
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
        message.properties.extend(received.reply.map(|reply| ("reply".into(), reply.to_string())));
        Ok(message)
    }

    async fn backlog(&mut self, _driver_running: bool) -> Result<u64, WireError> {
        let consumer = self.events.consumer_info(format!("{}_sample", self.node)).await?;
        Ok(consumer.num_pending + consumer.num_ack_pending as u64)
    }

    fn last_sequence(&self) -> Option<u64> {
        self.last_injected
    }
}

async fn connect(credential: &Path, inbox: String) -> Result<Client, WireError> {
    let credential = Credential::parse(std::fs::read(credential)?)?;
    let server = credential.url().server().ok_or("the credential has no server")?;
    let login = server.login().ok_or("the credential has no login")?;
    let tls = Tls::new(Trust::Pinned(credential.fingerprints().clone())).client_config()?;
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
