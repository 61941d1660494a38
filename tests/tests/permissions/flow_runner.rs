//! Runs a [`Flow`] through the transport ports, against a peer that has all permissions.

use std::pin::pin;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{Either, select};
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::port::{Connection, ServeOptions};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{Account, ConsumerRef, Inbox, StreamName};

use super::flows::Flow;

/// The time limit of a flow. It allows for a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A broker on which flows run.
#[async_trait]
pub trait Backend: Send + Sync {
    /// Connects a peer with all permissions in `account`.
    async fn connect_peer(&self, account: Account, principal: Principal) -> Connection;

    /// Recreates a consumer, which discards its pending messages.
    async fn reset_consumer(&self, consumer: &ConsumerRef);
}

type FlowResult = Result<(), String>;

fn describe(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn peer_principal() -> Principal {
    Principal::Person { name: "peer".parse().unwrap() }
}

/// Runs `flow` as the principal of `connection`.
pub async fn run_flow(flow: &Flow, connection: &Connection, backend: &dyn Backend) -> FlowResult {
    let run = async {
        match flow {
            Flow::Echo => echo(connection).await,
            Flow::Append(subject) => append(connection, subject).await,
            Flow::Publish(subject) => {
                let peer = backend.connect_peer(Account::Edge, peer_principal()).await;
                let bus = backend.connect_peer(Account::Bus, peer_principal()).await;
                let is_on_bus =
                    ["mesh.control.", "$JS.ACK."].iter().any(|it| subject.as_str().starts_with(it));
                let subscriber = if is_on_bus { bus } else { peer };
                publish_and_receive(
                    connection,
                    subject,
                    &subscriber,
                    &Filter::from(subject.clone()),
                )
                .await
            }
            Flow::Subscribe(subject, filter) => {
                let peer = backend.connect_peer(Account::Edge, peer_principal()).await;
                publish_and_receive(&peer, subject, connection, filter).await
            }
            Flow::Consume(consumer, subject) => {
                backend.reset_consumer(consumer).await;
                let publisher =
                    backend.connect_peer(Account::Bus, super::flows::controller()).await;
                consume(connection, consumer, subject, &publisher).await
            }
            Flow::Request(subject, target) => {
                let peer = backend.connect_peer(Account::Edge, target.clone()).await;
                request_and_reply(
                    connection,
                    subject,
                    target,
                    &peer,
                    &Filter::from(subject.clone()),
                )
                .await
            }
            Flow::Serve(filter, subject, caller) => {
                let peer = backend.connect_peer(Account::Edge, caller.clone()).await;
                request_and_reply(&peer, subject, connection.principal(), connection, filter).await
            }
            Flow::Administer => {
                let administration = connection.administration().map_err(describe)?;
                administration.inspect(StreamName::Events).await.map(drop).map_err(describe)
            }
        }
    };
    tokio::time::timeout(TIMEOUT, run).await.map_err(describe)?
}

fn message(subject: &Subject) -> Message {
    Message::new(subject.clone(), "{}")
}

async fn echo(connection: &Connection) -> FlowResult {
    let inbox = Inbox::for_principal(connection.principal());
    publish_and_receive(connection, &inbox.echo(7), connection, &inbox.filter()).await
}

async fn publish_and_receive(
    publisher: &Connection,
    subject: &Subject,
    subscriber: &Connection,
    filter: &Filter,
) -> FlowResult {
    let subscription = subscriber.transport().subscribe(filter.clone(), Default::default()).await;
    let mut subscription = subscription.map_err(describe)?;
    publisher.transport().publish(message(subject), Default::default()).await.map_err(describe)?;
    loop {
        let message =
            subscription.next().await.ok_or("the subscription ended")?.map_err(describe)?;
        if message.subject() == subject {
            return Ok(());
        }
    }
}

async fn append(connection: &Connection, subject: &Subject) -> FlowResult {
    let streams = connection.streams().map_err(describe)?;
    streams.append(message(subject), Default::default()).await.map(drop).map_err(describe)
}

async fn consume(
    connection: &Connection,
    consumer: &ConsumerRef,
    subject: &Subject,
    publisher: &Connection,
) -> FlowResult {
    let streams = connection.streams().map_err(describe)?;
    let deliveries = streams.consume(consumer.clone(), Default::default()).await;
    let mut deliveries = deliveries.map_err(describe)?;
    append(publisher, subject)
        .await
        .map_err(|error| format!("the peer failed to append: {error}"))?;
    let delivery = deliveries.next().await.ok_or("the delivery stream ended")?.map_err(describe)?;
    delivery.progress().await.map_err(describe)?;
    delivery.ack().await.map_err(describe)
}

/// Serves `filter` on `server` and checks that a request from `caller` receives a reply.
async fn request_and_reply(
    caller: &Connection,
    subject: &Subject,
    target: &Principal,
    server: &Connection,
    filter: &Filter,
) -> FlowResult {
    let mut options = ServeOptions::default();
    if subject.as_str().starts_with("mesh.ask.") {
        options.group = mesh_core::port::QueueGroup::new("controller").unwrap();
    }
    let calls = server.requests().map_err(describe)?.serve(filter.clone(), options).await;
    let mut calls = calls.map_err(describe)?;
    let requests = caller.requests().map_err(describe)?;
    let responder = target.responder_for(filter).unwrap();
    let request = requests.request(responder, message(subject), TIMEOUT / 2);
    let replying = async {
        loop {
            let call = calls.next().await.ok_or("the call stream ended")?.map_err(describe)?;
            call.reply(Default::default(), "{}".into()).await.map_err(describe)?;
        }
    };
    match select(pin!(request), pin!(replying)).await {
        Either::Left((reply, _)) => reply.map(drop).map_err(describe),
        Either::Right((result, _)) => result,
    }
}
