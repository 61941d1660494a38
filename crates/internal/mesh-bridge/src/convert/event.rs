//! Turns a message into an event.

use std::borrow::Cow;

use lapin::message::Delivery;
use lapin::types::ShortString;
use mesh_core::event::{EventId, ExtraHeaders, TraceContext};
use mesh_core::name::EventName;
use mesh_sdk::PublishError;
use serde_json::value::RawValue;

use super::body::BodyError;
use super::headers::{self, HeaderError, value_text};
use super::moved::{Origin, origin, source_queue};
use super::{DIGEST, ID, digest, full_name, hash, text_header};
use crate::config::{Events, Incoming, Mode, Selector};

/// What a route does with a message.
#[derive(Debug)]
pub(crate) enum Conversion<'a> {
    Event(Box<Converted<'a>>),
    /// Every consumer already has the event.
    Echo,
    /// The message is for the old consumer of this queue.
    Rest(&'a ShortString),
}

#[derive(Debug)]
pub(crate) struct Converted<'a> {
    pub(crate) name: &'a EventName,
    pub(crate) id: EventId,
    pub(crate) headers: ExtraHeaders,
    pub(crate) trace: TraceContext,
    pub(crate) data: Cow<'a, RawValue>,
}

/// Why no retry can turn a message into an event.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unconvertible {
    #[error("the message has no {0}, by which the route chooses its event")]
    NoValue(String),
    #[error("the route has no event for the {0} {1:?}")]
    UnknownValue(String, String),
    #[error(
        "the routing key {key:?} does not match the copy's key {pattern:?}; fanout and headers \
         exchanges ignore that key"
    )]
    OtherKey { key: String, pattern: String },
    #[error("the route has no event for the message, which its `rest` queue {0} has passed to it")]
    RestLoop(ShortString),
    #[error(transparent)]
    Header(#[from] HeaderError),
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error(transparent)]
    Refused(#[from] PublishError),
}

pub(crate) fn to_event<'a>(
    route: &'a Incoming,
    message: &'a Delivery,
) -> Result<Conversion<'a>, Unconvertible> {
    let origin = origin(route, message);
    if let Mode::Copy(binding) = &route.mode
        && let pattern = binding.pattern()
        && !pattern.is_empty()
        && !origin.keys().any(|key| topic_matches(pattern, key))
    {
        return Err(Unconvertible::OtherKey { key: origin.key.into(), pattern: pattern.into() });
    }

    // A message for the old consumer may have any body, so this is decoded only when it is needed.
    let decode = || route.body.to_data(&message.properties, &message.data);
    let data = matches!(route.by, Selector::Field(..)).then(decode).transpose()?;
    let event = match (choose(route, message, origin.key, data.as_deref()), &route.rest) {
        (Err(_), Some(rest)) if source_queue(message).as_ref() == Some(rest) => {
            return Err(Unconvertible::RestLoop(rest.clone()));
        }
        (Err(_), Some(rest)) => return Ok(Conversion::Rest(rest)),
        (event, _) => event?,
    };
    let name = full_name(&route.module, event);
    let id = match (echoed_id(&name, message), &route.mode) {
        (Some(_), Mode::Copy(_)) => return Ok(Conversion::Echo),
        // The queue's backlog can be older than its new consumer, which then lacks this event. With
        // the original ID, the consumers that have handled it skip it.
        (Some(id), Mode::Take) => id,
        (None, _) => derived_id(route, &name, &origin, message)
            .unwrap_or_else(|| EventId::from_hash(rand::random())),
    };
    let data = data.map_or_else(decode, Ok)?;
    let (headers, trace) = headers::convert(&name, origin.key, &message.properties)?;
    Ok(Conversion::Event(Box::new(Converted { name: event, id, headers, trace, data })))
}

fn choose<'a>(
    route: &'a Incoming,
    message: &Delivery,
    key: &str,
    data: Option<&RawValue>,
) -> Result<&'a EventName, Unconvertible> {
    let table = match &route.events {
        Events::Always(event) => return Ok(event),
        Events::Table(table) => table,
    };
    let value = match &route.by {
        Selector::Key => Some(key.into()),
        Selector::Header(name) => (message.properties.headers().iter().flatten())
            .find(|(found, _)| found.as_str().eq_ignore_ascii_case(name))
            .map(|(_, value)| value_text(value)),
        Selector::Property(property) => property.get(&message.properties).map(Cow::Owned),
        Selector::Field(_, pointer) => data
            .and_then(|data| pointer.select(data))
            .map(|it| serde_json::from_str(it.get()).map_or(it.get().into(), Cow::Owned)),
    };
    let value = value.ok_or_else(|| Unconvertible::NoValue(route.by.to_string()))?;
    let unknown = || Unconvertible::UnknownValue(route.by.to_string(), format!("{value:.255}"));
    table.get(&*value).ok_or_else(unknown)
}

/// Matches as a topic exchange does: `*` is one word, and `#` any number of them.
fn topic_matches(pattern: &str, key: &str) -> bool {
    let words = if key.is_empty() { Vec::new() } else { key.split('.').collect() };
    // Whether the pattern so far matches the first so many words.
    let mut matched = Vec::from_iter((0..=words.len()).map(|count| count == 0));
    for part in pattern.split('.') {
        if part == "#" {
            (1..matched.len()).for_each(|count| matched[count] |= matched[count - 1]);
        } else {
            for (index, word) in words.iter().enumerate().rev() {
                matched[index + 1] = matched[index] && (part == "*" || part == *word);
            }
            matched[0] = false;
        }
    }
    matched[words.len()]
}

fn echoed_id(name: &str, message: &Delivery) -> Option<EventId> {
    text_header(&message.properties, DIGEST).filter(|it| *it == digest(name, &message.data))?;
    EventId::new(text_header(&message.properties, ID)?).ok()
}

/// Returns an ID that only repeats of the message share, if the route says that there is one.
fn derived_id(
    route: &Incoming,
    name: &str,
    Origin { exchange, key, .. }: &Origin<'_>,
    Delivery { properties, data, .. }: &Delivery,
) -> Option<EventId> {
    let id = properties.message_id().as_ref().filter(|_| route.has_unique_ids)?.as_str();
    // A long binary ID arrives with some bytes replaced, so it may no longer be unique.
    if id.is_empty() || id.contains('\x1f') {
        return None;
    }
    // Everything else that tells messages apart counts too, in case the route is mistaken.
    let correlation = properties.correlation_id().as_ref().map_or("", ShortString::as_str);
    let texts = [name, route.queue.as_str(), exchange, key, id, correlation];
    let time = properties.timestamp().unwrap_or_default().to_be_bytes();
    let hash = hash(texts.map(str::as_bytes).into_iter().chain([&time, &data[..]]));
    Some(EventId::from_hash(std::array::from_fn(|index| hash[index])))
}
