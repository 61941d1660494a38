//! Turns events into messages on existing exchanges.

use lapin::options::ExchangeDeclareOptions;
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, ExchangeKind};
use mesh_sdk::{HandlerError, Handlers, ReceivedEvent, SubscribeOptions};
use mesh_service::Result;

use crate::rabbitmq::{Address, DIGEST, TRAIL, digest, send, text};
use crate::routes::ToRabbitMq;

/// Checks that the route's exchange exists, and adds a handler that sends to it on `channel`.
pub(crate) async fn add_handler(
    handlers: Handlers,
    route: ToRabbitMq,
    channel: Channel,
) -> Result<Handlers> {
    let ToRabbitMq { event, to } = route;
    if !to.exchange.is_empty() {
        let passive = ExchangeDeclareOptions { passive: true, ..ExchangeDeclareOptions::default() };
        let name = to.exchange.as_str().into();
        channel
            .exchange_declare(name, ExchangeKind::Direct, passive, FieldTable::default())
            .await?;
    }
    // One key for the whole route: its events are sent one at a time, in order.
    let options = SubscribeOptions::new(event.parse()?).ordered_by(move |_| event.clone());
    Ok(handlers.on(options, move |received| {
        let channel = channel.clone();
        let to = to.clone();
        async move {
            let sent = forward(&channel, &to, &received).await;
            sent.map_err(|error| HandlerError::retry(error.to_string()))
        }
    }))
}

async fn forward(channel: &Channel, to: &Address, received: &ReceivedEvent) -> Result {
    let event = &received.event;
    let trail = event.extra().text(TRAIL).unwrap_or_default();
    let mut trail: Vec<String> = serde_json::from_str(&trail).unwrap_or_default();
    if trail.contains(&to.to_string()) {
        // The event came from there, so the consumers already have it.
        return Ok(());
    }
    trail.extend([format!("{}.{}", received.module, received.name), to.to_string()]);

    let body = event.data().as_bytes();
    let mut headers = FieldTable::default();
    headers.insert(TRAIL.into(), text(&serde_json::to_string(&trail)?));
    headers.insert(DIGEST.into(), text(&digest(body)));
    // An event's ID can be longer than the 255 bytes of a message ID.
    let id = event.id().as_str();
    let id = if id.len() > 255 { digest(id.as_bytes()) } else { id.to_owned() };
    let properties = BasicProperties::default()
        .with_content_type("application/json".into())
        .with_message_id(id.into())
        .with_headers(headers);
    send(channel, to, body, properties).await
}
