//! The victim module `svc`, running on the SDK, and helpers that send it events.

use mesh_core::port::Connection;
use mesh_sdk::{Broker, ReceivedEvent, SubscribeError, ToolCall};
use mesh_testkit::fixtures::filter;
use mesh_tests::servers::nats::RawNats;
use serde_json::Value;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::helpers::{poll_until, wait_for};
use crate::split::{FixtureResult, MeshFixture};

/// A module that runs until this value is dropped.
pub struct Victim {
    pub connection: Connection,
    _broker: Broker,
}

/// Starts `svc` with an `echo` tool and an event handler. The receiver yields the handled events.
pub async fn start_victim(
    fixture: &MeshFixture,
) -> FixtureResult<(Victim, UnboundedReceiver<ReceivedEvent>)> {
    start_victim_on(fixture.connect("svc.n1").await?).await
}

/// Like [`start_victim`], on an existing connection.
pub async fn start_victim_on(
    connection: Connection,
) -> FixtureResult<(Victim, UnboundedReceiver<ReceivedEvent>)> {
    let (sender, handled) = unbounded_channel();
    let broker = Broker::builder(connection.clone())
        .consumes([filter("evil.>"), filter("mute.y")])
        .build()?;
    broker.handle("echo", |call: ToolCall| async move { call.decode::<Value>() }).await?;
    for pattern in ["evil.>", "mute.y"] {
        poll_until("a subscription", async || try_subscribe(&broker, pattern, &sender).await)
            .await?;
    }
    Ok((Victim { connection, _broker: broker }, handled))
}

/// Subscribes, or returns `None` after a retryable error such as a disconnect.
async fn try_subscribe(
    broker: &Broker,
    pattern: &str,
    sender: &UnboundedSender<ReceivedEvent>,
) -> FixtureResult<Option<()>> {
    let sender = sender.clone();
    let handler = move |event| {
        let sent = sender.send(event);
        async move { Ok(sent.map_err(std::io::Error::other)?) }
    };
    match broker.subscribe(pattern, handler).await {
        Err(SubscribeError::Transport(error)) if error.is_retryable() => Ok(None),
        subscribed => Ok(Some(subscribed?)),
    }
}

/// Publishes a well-formed event on the subject of `evil`, with `source` in its `x-source` header.
pub async fn emit(
    client: &mut RawNats,
    source: &str,
    id: &str,
    extra_headers: &[(&str, &str)],
) -> FixtureResult<()> {
    emit_to(client, "mesh.events.evil.x", source, id, extra_headers).await
}

/// Like [`emit`], on another subject.
pub async fn emit_to(
    client: &mut RawNats,
    subject: &str,
    source: &str,
    id: &str,
    extra_headers: &[(&str, &str)],
) -> FixtureResult<()> {
    let mut headers = event_headers(source, id).to_vec();
    headers.extend_from_slice(extra_headers);
    client.publish(subject, None, &headers, b"{}").await?;
    match client.flush().await?.errors.as_slice() {
        [] => Ok(()),
        errors => Err(format!("{errors:?}").into()),
    }
}

/// Returns the required headers of an event.
pub const fn event_headers<'a>(source: &'a str, id: &'a str) -> [(&'a str, &'a str); 5] {
    [
        ("x-event-id", id),
        ("x-source", source),
        ("x-node", "n1"),
        ("x-time", "2026-01-02T03:04:05.678Z"),
        ("content-type", "application/json"),
    ]
}

/// Returns the ID of the next handled event.
pub async fn next_event_id(
    handled: &mut UnboundedReceiver<ReceivedEvent>,
) -> FixtureResult<String> {
    let event = wait_for("an event", handled.recv()).await?.ok_or("the handler was dropped")?;
    Ok(event.event.id().to_string())
}

/// Decodes the body of a message returned by the JetStream API.
pub fn stored_body(stored: &Value) -> FixtureResult<Vec<u8>> {
    decode_base64(&stored["data"])
}

/// Decodes the header block of a message returned by the JetStream API.
pub fn stored_headers(stored: &Value) -> FixtureResult<Vec<u8>> {
    decode_base64(&stored["hdrs"])
}

fn decode_base64(text: &Value) -> FixtureResult<Vec<u8>> {
    use base64::Engine as _;
    Ok(base64::engine::general_purpose::STANDARD.decode(text.as_str().unwrap_or_default())?)
}
