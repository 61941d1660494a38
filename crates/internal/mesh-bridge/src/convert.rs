//! Converts between messages and events, without I/O.
//!
//! Two marks prevent loops, also between different bridges:
//!
//! - An incoming event has its own name in [`FROM_RABBITMQ`], and never goes back.
//! - An outgoing message has a hash of the event's name and data in [`DIGEST`]. If a route would turn
//!   the message into that event again, it is an *echo*.
//!
//! Neither is a plain flag, because services often copy the headers of one message to the next.

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use mesh_core::event::{EventId, ExtraHeaderError, ExtraHeaders};
use mesh_core::name::{EventName, ModuleName};
use mesh_sdk::{OutgoingEvent, PublishError, ReceivedEvent};
use serde_json::value::RawValue;
use sha2::{Digest as _, Sha256};

use crate::config::{Events, Incoming, Mode};
use crate::rabbitmq::text;

const FROM_RABBITMQ: &str = "x-bridge-event";
const ROUTING_KEY: &str = "x-routing-key";
const DIGEST: &str = "x-bridge-digest";
/// The ID of an outgoing event, which can be too long for `message-id`.
const ID: &str = "x-bridge-id";
/// Where an unconverted message came from, and why.
const QUEUE: &str = "x-bridge-queue";
const EXCHANGE: &str = "x-bridge-exchange";
const KEY: &str = "x-bridge-key";
const REASON: &str = "x-bridge-reason";

/// The properties of a message must fit into one frame, which has 128 KiB by default.
const MAX_HEADER_BYTES: usize = 120 * 1024;

/// Why no retry can turn a message into an event.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unconvertible {
    #[error("the route has no event for the routing key {0:?}")]
    UnknownKey(String),
    #[error("the body is not JSON: {0}")]
    NotJson(#[from] serde_json::Error),
    #[error("the routing key cannot be a header: {0}")]
    Key(#[from] ExtraHeaderError),
    #[error(transparent)]
    Refused(#[from] PublishError),
}

/// Returns the event for a message with its data, or `None` if every consumer already has it.
pub(crate) fn to_event<'a>(
    route: &Incoming,
    message: &'a Delivery,
) -> Result<Option<(OutgoingEvent, &'a RawValue)>, Unconvertible> {
    let (exchange, key) = origin(route, message);
    let Some(event) = route.events.for_key(&key) else {
        return Err(Unconvertible::UnknownKey(key));
    };
    let data = serde_json::from_slice(&message.data)?;
    let name = full_name(&route.module, event);

    let is_echo = header(message, DIGEST).is_some_and(|it| it == digest(&name, &message.data));
    let echoed_id = header(message, ID).filter(|_| is_echo).and_then(|id| EventId::new(id).ok());
    let properties = &message.properties;
    let message_id = properties.message_id().as_ref().map(ShortString::as_str);
    // A binary ID arrives with some bytes replaced, so it may no longer be unique.
    let message_id = message_id.filter(|id| !id.is_empty() && !id.contains('\x1f'));
    let id = match (echoed_id, &route.mode, message_id) {
        (Some(_), Mode::Copy(_), _) => return Ok(None),
        // The queue's backlog can be older than its new consumer, which then lacks this event. With
        // the original ID, the consumers that have handled it skip it.
        (Some(id), Mode::Take, _) => id,
        // Producers reuse message IDs, so everything that tells messages apart counts.
        (None, _, Some(id)) => {
            let correlation = properties.correlation_id().as_ref().map_or("", ShortString::as_str);
            let texts = [&name, route.queue.as_str(), &exchange, &key, id, correlation];
            let time = properties.timestamp().unwrap_or_default().to_be_bytes();
            let hash = hash(texts.map(str::as_bytes).into_iter().chain([&time, &message.data[..]]));
            EventId::from_hash(std::array::from_fn(|index| hash[index]))
        }
        (None, _, None) => EventId::from_hash(rand::random()),
    };

    let mut headers = ExtraHeaders::default();
    headers.insert(FROM_RABBITMQ, &name)?;
    headers.insert(ROUTING_KEY, &key)?;
    Ok(Some((OutgoingEvent::new(event.clone()).id(id).extra_headers(headers), data)))
}

/// Returns the properties of the message for an event, or `None` if the event came from RabbitMQ.
pub(crate) fn to_message(received: &ReceivedEvent) -> Option<BasicProperties> {
    let ReceivedEvent { module, name, event, .. } = received;
    let name = full_name(module, name);
    if event.extra().text(FROM_RABBITMQ).is_some_and(|marked| marked == name) {
        return None;
    }
    let id = event.id().as_str();
    let mut headers = FieldTable::default();
    headers.insert(DIGEST.into(), text(&digest(&name, event.data().as_bytes())));
    headers.insert(ID.into(), text(id));
    let message_id = ShortString::try_new(id).unwrap_or_else(|_| digest(id, &[]).into());
    let properties = BasicProperties::default().with_content_type("application/json".into());
    Some(properties.with_message_id(message_id).with_headers(headers))
}

/// Returns the message's properties, with headers that say where it came from and why.
pub(crate) fn to_unconverted(
    route: &Incoming,
    message: &Delivery,
    reason: &Unconvertible,
) -> BasicProperties {
    let original = &message.properties;
    let (exchange, key) = origin(route, message);
    let mut headers = original.headers().clone().unwrap_or_default().inner().clone();
    let count = headers.len();
    let mut room = MAX_HEADER_BYTES;
    headers.retain(|name, value| {
        room.checked_sub(encoded_len(name.as_str(), value)).inspect(|left| room = *left).is_some()
    });
    let dropped = (headers.len() < count).then(|| text(&(count - headers.len()).to_string()));
    let added = [
        ("x-bridge-dropped-headers", dropped),
        (REASON, Some(text(&reason.to_string()))),
        (QUEUE, Some(text(route.queue.as_str()))),
        (EXCHANGE, Some(text(&exchange))),
        (KEY, Some(text(&key))),
        // RabbitMQ would act on these three: route more copies, expire the message, or refuse it.
        ("x-bridge-cc", headers.remove("CC")),
        ("x-bridge-expiration", original.expiration().as_ref().map(|it| text(it.as_str()))),
        ("x-bridge-user-id", original.user_id().as_ref().map(|it| text(it.as_str()))),
    ];
    headers.extend(added.into_iter().filter_map(|(name, value)| Some((name.into(), value?))));

    // lapin cannot unset a property, so the others are copied one by one.
    let mut properties = BasicProperties::default().with_headers(headers.into());
    macro_rules! copy {
        ($($get:ident => $set:ident),*) => {$(
            if let Some(value) = original.$get() {
                properties = properties.$set(value.to_owned());
            }
        )*};
    }
    copy! {
        content_type => with_content_type, content_encoding => with_content_encoding,
        priority => with_priority, correlation_id => with_correlation_id, reply_to => with_reply_to,
        message_id => with_message_id, timestamp => with_timestamp, kind => with_type,
        app_id => with_app_id, cluster_id => with_cluster_id
    }
    properties
}

/// Returns the exchange and the routing key that say what a message means.
///
/// A retry loop or an operator can return a message under a key that only addresses the queue, and its
/// headers then have the original. They prove nothing otherwise: dead-lettering can also give a message
/// a new meaning, as when an unpaid order expires, and services copy headers.
fn origin(route: &Incoming, message: &Delivery) -> (String, String) {
    let queue = route.queue.as_str();
    let key = message.routing_key.as_str();
    let before_moving = || {
        header(message, QUEUE).filter(|it| it == queue)?;
        header(message, EXCHANGE).zip(header(message, KEY))
    };
    let before_retrying = || {
        let deaths = message.properties.headers().as_ref()?.inner().get("x-death")?.as_array()?;
        let deaths = Vec::from_iter(deaths.as_slice().iter().filter_map(|it| it.as_field_table()));
        let is_here =
            |it: &&FieldTable| it.inner().get("queue").and_then(as_text).as_deref() == Some(queue);
        let is_returned = key == queue || deaths.iter().any(is_here);
        // The last entry is the oldest.
        let oldest = deaths.last().filter(|_| is_returned)?.inner();
        let key = oldest.get("routing-keys")?.as_array()?.as_slice().first()?;
        as_text(oldest.get("exchange")?).zip(as_text(key))
    };
    let is_listed = matches!(&route.events, Events::ByKey(table) if table.contains_key(key));
    let original = if is_listed { None } else { before_moving().or_else(before_retrying) };
    original
        .filter(|(exchange, key)| exchange.len().max(key.len()) <= u8::MAX.into())
        .unwrap_or_else(|| (message.exchange.to_string(), key.to_owned()))
}

/// Returns at least the number of bytes that a header takes in a frame.
fn encoded_len(name: &str, value: &AMQPValue) -> usize {
    let content = if let Some(table) = value.as_field_table() {
        table.inner().iter().map(|(name, value)| encoded_len(name.as_str(), value)).sum()
    } else if let Some(array) = value.as_array() {
        array.as_slice().iter().map(|value| encoded_len("", value)).sum()
    } else {
        let bytes = value.as_byte_array().map(|it| it.as_slice());
        bytes.or(value.as_long_string().map(|it| it.as_bytes())).map_or(0, <[u8]>::len)
    };
    // The name's length, the type, and the longest number.
    name.len() + 10 + content
}

fn header(message: &Delivery, name: &str) -> Option<String> {
    as_text(message.properties.headers().as_ref()?.inner().get(name)?)
}

fn as_text(value: &AMQPValue) -> Option<String> {
    value.as_long_string().map(ToString::to_string)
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
