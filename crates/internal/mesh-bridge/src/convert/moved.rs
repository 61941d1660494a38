//! The headers with which a message remembers its origin when it is moved to another queue.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, FieldTable, ShortString};

use super::headers::{DELIVERY_COUNTS, is_broker_header, value_text};
use super::property::PROPERTIES;
use super::{Unconvertible, as_text, fits_frame, header, text_header};
use crate::config::{Events, Incoming, Selector};
use crate::rabbitmq::{PERSISTENT, short, text};

const QUEUE: &str = "x-bridge-queue";
const EXCHANGE: &str = "x-bridge-exchange";
const KEY: &str = "x-bridge-key";
const REASON: &str = "x-bridge-reason";
const CC: &str = "x-bridge-cc";
pub(super) const ORIGIN_HEADERS: [&str; 4] = [QUEUE, EXCHANGE, KEY, REASON];

/// Why a route moves a message.
#[derive(Clone, Copy)]
pub(crate) enum Move<'a> {
    Held,
    Rest(&'a ShortString),
    Unconverted(&'a Unconvertible),
}

/// The exchange and the routing key that say what a message means.
pub(super) struct Origin<'a> {
    pub(super) exchange: &'a str,
    pub(super) key: &'a str,
    properties: &'a BasicProperties,
}

impl Origin<'_> {
    /// Returns the routing key, and the further ones of the header `CC`.
    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        let copies =
            ["CC", CC].into_iter().filter_map(|it| header(self.properties, it)?.as_array());
        [self.key].into_iter().chain(copies.flatten().filter_map(as_text))
    }
}

/// A retry loop or an operator can return a message under a key that only addresses the queue, and its
/// headers then have the original. They prove nothing otherwise: dead-lettering can also give a message
/// a new meaning, as when an unpaid order expires, and services copy headers.
pub(super) fn origin<'a>(route: &Incoming, message: &'a Delivery) -> Origin<'a> {
    let properties = &message.properties;
    let (queue, key) = (route.queue.as_str(), message.routing_key.as_str());
    let before_moving = || {
        text_header(properties, QUEUE).filter(|it| *it == queue)?;
        text_header(properties, EXCHANGE).zip(text_header(properties, KEY))
    };
    let before_retrying = || {
        let deaths = header(properties, "x-death")?.as_array()?;
        let deaths = Vec::from_iter(deaths.into_iter().filter_map(AMQPValue::as_field_table));
        let is_here = |it: &&FieldTable| it.inner().get("queue").and_then(as_text) == Some(queue);
        let is_returned = key == queue || deaths.iter().any(is_here);
        // The last entry is the oldest.
        let oldest = deaths.last().filter(|_| is_returned)?.inner();
        let key = oldest.get("routing-keys")?.as_array()?.as_slice().first()?;
        as_text(oldest.get("exchange")?).zip(as_text(key))
    };
    let is_listed = matches!((&route.by, &route.events),
        (Selector::Key, Events::Table(table)) if table.contains_key(key));
    // The queue's name can be a key of the table too.
    let original = (before_moving().filter(|_| !is_listed || message.exchange.as_str().is_empty()))
        .or_else(|| before_retrying().filter(|_| !is_listed));
    let (exchange, key) = original
        .filter(|(exchange, key)| exchange.len().max(key.len()) <= u8::MAX.into())
        .unwrap_or((message.exchange.as_str(), key));
    Origin { exchange, key, properties }
}

/// Returns the queue from which a route has moved a message.
pub(crate) fn source_queue(message: &Delivery) -> Option<ShortString> {
    short(text_header(&message.properties, QUEUE)?)
}

/// Returns the message's properties, with headers that say where it came from and why.
pub(crate) fn to_moved(route: &Incoming, message: &Delivery, why: Move<'_>) -> BasicProperties {
    let Origin { exchange, key, .. } = origin(route, message);
    let mut added = vec![(QUEUE, route.queue.as_str()), (EXCHANGE, exchange), (KEY, key)];
    let reason;
    if let Move::Unconverted(error) = why {
        reason = error.to_string();
        added.push((REASON, &reason));
    }
    let renamed = if matches!(why, Move::Rest(_)) { &["user-id"][..] } else { &ACTIVE_PROPERTIES };
    republished(&message.properties, &added, renamed)
}

/// Returns the properties with which a moved message is published once more.
pub(crate) fn to_returned(message: &Delivery) -> BasicProperties {
    republished(&message.properties, &[], &ACTIVE_PROPERTIES)
}

/// RabbitMQ would expire a message with the first, and refuse one with the second.
const ACTIVE_PROPERTIES: [&str; 2] = ["expiration", "user-id"];

/// Copies properties, with the headers in `added`. Those in `renamed` become headers.
fn republished(
    original: &BasicProperties,
    added: &[(&str, &str)],
    renamed: &[&str],
) -> BasicProperties {
    let mut headers = BTreeMap::from_iter(original.headers().iter().flatten().map(sendable_entry));
    headers.retain(|name, _| !DELIVERY_COUNTS.contains(&name.as_str()));
    headers.extend(added.iter().map(|(name, value)| ((*name).into(), text(value))));
    // RabbitMQ would route more copies.
    if let Some(keys) = headers.remove("CC") {
        headers.insert(CC.into(), keys);
    }
    // lapin cannot unset a property, so the others are copied one by one.
    let mut properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
    for property in PROPERTIES {
        if let Some(value) = property.get(original)
            && (renamed.contains(&property.name) || property.set(&mut properties, &value).is_err())
        {
            headers.insert(format!("x-bridge-{}", property.name).into(), text(&value));
        }
    }

    // A message that filled its frame gives up what the sender did not set. That is not enough only
    // if it came over another protocol, or exceeded the frame by the few bytes that RabbitMQ allows.
    loop {
        properties = properties.with_headers(headers.clone().into());
        let rank = |(name, value): &(&ShortString, &AMQPValue)| {
            let is_added =
                ORIGIN_HEADERS.contains(&name.as_str()) || is_broker_header(name.as_str());
            (!is_added, Reverse(name.len() + value_text(value).len()))
        };
        let excess = if fits_frame(&properties) { None } else { headers.iter().min_by_key(rank) };
        let Some(name) = excess.map(|(name, _)| name.clone()) else { return properties };
        tracing::warn!(header = ?name.as_str(), "dropping a header that does not fit into a frame");
        headers.remove(&name);
    }
}

/// RabbitMQ passes on a name with NUL, which lapin cannot send. An event would have `%00` there too.
fn sendable_entry((name, value): (&ShortString, &AMQPValue)) -> (ShortString, AMQPValue) {
    (ShortString::truncated(name.as_str().replace('\0', "%00")), sendable(value))
}

fn sendable(value: &AMQPValue) -> AMQPValue {
    match value {
        AMQPValue::FieldTable(table) => {
            AMQPValue::FieldTable(BTreeMap::from_iter(table.into_iter().map(sendable_entry)).into())
        }
        AMQPValue::FieldArray(array) => {
            AMQPValue::FieldArray(Vec::from_iter(array.into_iter().map(sendable)).into())
        }
        other => other.clone(),
    }
}
