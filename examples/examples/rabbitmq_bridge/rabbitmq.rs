//! What both directions share: confirmed publishing, and the trail that prevents loops.

use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::AMQPValue;
use lapin::{BasicProperties, Channel, Confirmation, Connection};
use mesh_service::Result;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

/// A header of events and messages: a JSON list of the event names and the addresses under which
/// this body has been published. No bridge sends a message to an address on its trail.
pub(crate) const TRAIL: &str = "x-bridge-trail";
/// The hash of the body that the trail belongs to, because services often copy the headers of one
/// message to the next.
pub(crate) const DIGEST: &str = "x-bridge-digest";

/// Where a message is published.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Address {
    pub(crate) exchange: String,
    pub(crate) key: String,
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "exchange '{}' with key '{}'", self.exchange, self.key)
    }
}

pub(crate) fn digest(body: &[u8]) -> String {
    format!("{:x}", Sha256::digest(body))
}

pub(crate) fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.into())
}

pub(crate) async fn confirming_channel(connection: &Connection) -> Result<Channel> {
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    Ok(channel)
}

/// Publishes a persistent message, and waits until a queue has stored it. Send one at a time on a
/// channel, because lapin may otherwise attach a returned message to the wrong confirmation.
pub(crate) async fn send(
    channel: &Channel,
    to: &Address,
    body: &[u8],
    properties: BasicProperties,
) -> Result {
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let persistent = properties.with_delivery_mode(2);
    let exchange = to.exchange.as_str().into();
    let sent = channel.basic_publish(exchange, to.key.as_str().into(), options, body, persistent);
    match sent.await?.await? {
        Confirmation::Ack(None) => Ok(()),
        Confirmation::Ack(Some(_)) => Err(format!("no queue is bound to {to}").into()),
        _ => Err(format!("a queue of {to} refused the message; it may be full").into()),
    }
}
