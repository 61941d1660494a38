//! Turns an event into a message.

use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use mesh_core::event::{CAUSATION_ID, Event, SCHEMA, decode_header};
use serde_json::Value;
use serde_json::value::RawValue;

use super::body::BodyError;
use super::property::InvalidProperty;
use super::{DIGEST, FROM_RABBITMQ, ID, digest, fits_frame, is_bridge_header, value_text};
use crate::config::{Destination, EventPart, Reference, Setting};
use crate::rabbitmq::{Message, PERSISTENT, short, text};

/// Why no retry can turn an event into a message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unsendable {
    #[error(
        "the event has no value in the {0}; correct the route's `from`, or add `optional = true`"
    )]
    Missing(String),
    #[error("the headers would exceed 128 KiB")]
    TooLarge,
    #[error(transparent)]
    Property(#[from] InvalidProperty),
    #[error(transparent)]
    Body(#[from] BodyError),
}

/// Returns the message for the event with the full name `name`, or `None` if it came from RabbitMQ.
pub(crate) fn to_message<'a>(
    destination: &Destination,
    name: &str,
    event: &'a Event,
) -> Result<Option<Message<'a>>, Unsendable> {
    if event.extra().text(FROM_RABBITMQ).is_some_and(|marked| marked == name) {
        return Ok(None);
    }
    let (body, content_type) = destination.body.to_body(event.data())?;
    let id = event.id().as_str();
    let own = own_headers(event);
    let mut headers = own.clone();
    for (name, setting) in &destination.headers {
        if let Some(value) = resolve(setting, event, &own)? {
            headers.insert(name.clone(), value);
        }
    }
    headers.insert(DIGEST.into(), text(&digest(name, &body)));
    headers.insert(ID.into(), text(id));

    let mut properties = BasicProperties::default()
        .with_delivery_mode(PERSISTENT)
        .with_content_type(content_type.into())
        .with_message_id(short(id).unwrap_or_else(|| digest(id, &[]).into()))
        .with_headers(headers);
    for (property, setting) in &destination.properties {
        if let Some(value) = resolve(setting, event, &own)? {
            property.set(&mut properties, &value_text(&value))?;
        }
    }
    destination.body.check_declaration(&properties)?;
    if !fits_frame(&properties) {
        return Err(Unsendable::TooLarge);
    }
    Ok(Some(Message { to: destination.to.clone(), properties, body }))
}

/// Returns the headers that the emitter has set.
fn own_headers(event: &Event) -> FieldTable {
    let trace = event.trace().clone().sanitised();
    let extra = event.extra().iter().filter(|(name, _)| !is_bridge_header(name));
    let defined =
        [(SCHEMA, event.schema()), (CAUSATION_ID, event.causation().map(|it| it.as_str()))];
    let defined = defined.into_iter().filter_map(|(name, value)| Some((name, value?)));

    let mut headers = FieldTable::default();
    for (name, value) in extra {
        if !headers.contains_key(name) {
            let is_encoded = name.starts_with("x-") || name.starts_with("X-");
            let value = if is_encoded { decode_header(value) } else { value.into() };
            headers.insert(name.into(), text(&value));
        }
    }
    for (name, value) in trace.headers().chain(defined) {
        headers.insert(name.into(), text(value));
    }
    headers
}

fn resolve(
    setting: &Setting,
    event: &Event,
    headers: &FieldTable,
) -> Result<Option<AMQPValue>, Unsendable> {
    let Reference { from, optional } = match setting {
        Setting::Constant(value) => return Ok(Some(value.clone())),
        Setting::FromEvent(reference) => reference,
    };
    let (value, kind, name) = match from {
        EventPart::Id => return Ok(Some(text(event.id().as_str()))),
        EventPart::Header(name) => {
            let found = headers.into_iter().find(|(it, _)| it.as_str().eq_ignore_ascii_case(name));
            (found.map(|(_, value)| value.clone()), "header", name)
        }
        EventPart::Field(path, pointer) => {
            let field = event.data().decode().ok().and_then(|data| pointer.select(data));
            (field.and_then(field_value), "field", path)
        }
    };
    if value.is_none() && !optional {
        return Err(Unsendable::Missing(format!("{kind} {name}")));
    }
    Ok(value)
}

/// Keeps the type of a string, a boolean or a number. Anything else stays JSON text, including an
/// integer beyond 64 bits, which a double would round.
fn field_value(field: &RawValue) -> Option<AMQPValue> {
    let json = field.get();
    Some(match serde_json::from_str(json) {
        Ok(Value::Null) => return None,
        Ok(Value::String(value)) => text(&value),
        Ok(Value::Bool(value)) => AMQPValue::Boolean(value),
        Ok(Value::Number(number)) if json.contains(['.', 'e', 'E']) => {
            AMQPValue::Double(number.as_f64()?)
        }
        _ => json.parse().map_or_else(|_| text(json), AMQPValue::LongLongInt),
    })
}
