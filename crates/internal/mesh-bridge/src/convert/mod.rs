//! Converts between messages and events, without I/O.
//!
//! Two marks prevent loops, also between different bridges:
//!
//! - An incoming event has its own name in [`FROM_RABBITMQ`], and never goes back.
//! - An outgoing message has a hash of the event's name and data in [`DIGEST`]. If a route would turn
//!   the message into that event again, it is an *echo*.
//!
//! Neither is a plain flag, because services often copy the headers of one message to the next.

mod body;
mod event;
mod headers;
mod message;
mod moved;
mod property;
#[cfg(test)]
mod tests;

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::protocol::basic::gen_properties;
use lapin::types::AMQPValue;
use mesh_core::name::{EventName, ModuleName};
use sha2::{Digest as _, Sha256};

pub(crate) use self::body::BodyFormat;
pub(crate) use self::event::{Conversion, Unconvertible, to_event};
pub(crate) use self::headers::value_text;
pub(crate) use self::message::to_message;
pub(crate) use self::moved::{Move, source_queue, to_moved, to_returned};
pub(crate) use self::property::Property;

const FROM_RABBITMQ: &str = "x-bridge-event";
const DIGEST: &str = "x-bridge-digest";
/// The ID of an outgoing event, which can be too long for `message-id`.
const ID: &str = "x-bridge-id";

/// The properties of a message must fit into one frame, which has 128 KiB by default.
const MAX_PROPERTIES_BYTES: usize = 128 * 1024 - 20;

/// Returns whether only a bridge may set a header.
pub(crate) fn is_bridge_header(name: &str) -> bool {
    name.get(..9).is_some_and(|start| start.eq_ignore_ascii_case("x-bridge-"))
}

/// Returns whether a quorum queue has delivered this message before. It counts such deliveries, and
/// discards the message at a limit.
pub(crate) fn is_counted_redelivery(message: &Delivery) -> bool {
    message.redelivered
        && headers::DELIVERY_COUNTS.iter().any(|name| header(&message.properties, name).is_some())
}

fn fits_frame(properties: &BasicProperties) -> bool {
    let encoded = gen_properties(properties)(Vec::new().into());
    encoded.is_ok_and(|it| it.into_inner().0.len() <= MAX_PROPERTIES_BYTES)
}

fn header<'a>(properties: &'a BasicProperties, name: &str) -> Option<&'a AMQPValue> {
    properties.headers().as_ref()?.inner().get(name)
}

fn text_header<'a>(properties: &'a BasicProperties, name: &str) -> Option<&'a str> {
    as_text(header(properties, name)?)
}

fn as_text(value: &AMQPValue) -> Option<&str> {
    str::from_utf8(value.as_long_string()?.as_bytes()).ok()
}

pub(crate) fn full_name(module: &ModuleName, event: &EventName) -> String {
    format!("{module}.{event}")
}

pub(crate) fn digest(name: &str, body: &[u8]) -> String {
    hex::encode(hash([name.as_bytes(), body]))
}

/// Hashes each part with its length, so that different lists cannot run together into the same bytes.
fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> sha2::digest::Output<Sha256> {
    let add = |hasher: Sha256, part: &[u8]| {
        hasher.chain_update((part.len() as u64).to_be_bytes()).chain_update(part)
    };
    parts.into_iter().fold(Sha256::new(), add).finalize()
}
