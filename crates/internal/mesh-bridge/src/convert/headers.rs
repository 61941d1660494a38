//! Turns the headers and properties of a message into those of an event.
//!
//! Each name gets the prefix `x-`. Properties get `x-amqp-`, and so does a header whose name would be
//! reserved, which includes all that start with `x-amqp-`. No header can therefore pass for a property,
//! or for one that the mesh or the bridge has set.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt::Write as _;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use lapin::BasicProperties;
use lapin::types::{AMQPValue, DecimalValue};
use mesh_core::event::{
    BAGGAGE, ExtraHeaderError, ExtraHeaders, TRACEPARENT, TRACESTATE, TraceContext,
};
use serde_json::{Number, Value};

use super::moved::ORIGIN_HEADERS;
use super::property::PROPERTIES;
use super::{DIGEST, FROM_RABBITMQ, ID, is_bridge_header};

const ROUTING_KEY: &str = "x-routing-key";
const AMQP_PREFIX: &str = "x-amqp-";
/// RabbitMQ 4.3 added the second, which counts every return.
pub(super) const DELIVERY_COUNTS: [&str; 2] = ["x-delivery-count", "x-acquired-count"];

#[derive(Debug, thiserror::Error)]
pub(crate) enum HeaderError {
    #[error("the headers {0:?} and {1:?} have different values, and would both become {2}")]
    Collision(String, String, String),
    #[error("the header {0:?} does not fit into an event: {1}")]
    Unfit(String, ExtraHeaderError),
}

/// Returns the headers and the trace of the event `name`.
pub(super) fn convert(
    name: &str,
    key: &str,
    properties: &BasicProperties,
) -> Result<(ExtraHeaders, TraceContext), HeaderError> {
    let mut extra = ExtraHeaders::default();
    let mut add = |name: &str, value: &str| {
        extra.insert(name, value).map_err(|error| HeaderError::Unfit(name.to_owned(), error))
    };
    add(FROM_RABBITMQ, name)?;
    add(ROUTING_KEY, key)?;
    for property in PROPERTIES {
        if let Some(value) = property.get(properties) {
            add(&[AMQP_PREFIX, property.name].concat(), &value)?;
        }
    }

    let headers = Vec::from_iter(
        (properties.headers().iter().flatten())
            .filter(|(name, _)| !stays_behind(name.as_str()))
            .map(|(name, value)| (name.as_str(), value_text(value))),
    );
    let is_trace = |name: &str| {
        [TRACEPARENT, TRACESTATE, BAGGAGE].iter().any(|it| it.eq_ignore_ascii_case(name))
    };
    let trace = headers.iter().filter(|(name, _)| is_trace(name));
    let trace = TraceContext::read(trace.map(|(name, value)| (*name, &**value))).sanitised();

    let mut taken = HashMap::with_capacity(headers.len());
    for (original, value) in &headers {
        if trace.headers().any(|(name, it)| name.eq_ignore_ascii_case(original) && it == value) {
            continue;
        }
        let name = event_name(original);
        match taken.get(&name) {
            Some(&(_, same)) if same == value => continue,
            Some(&(other, _)) => {
                return Err(HeaderError::Collision(String::from(other), (*original).into(), name));
            }
            None => {}
        }
        insert_foreign(&mut extra, &name, value)
            .map_err(|error| HeaderError::Unfit((*original).to_owned(), error))?;
        taken.insert(name, (*original, value));
    }
    Ok((extra, trace))
}

/// Returns whether RabbitMQ adds a header when it delivers or dead-letters a message.
pub(super) fn is_broker_header(name: &str) -> bool {
    name == "x-death"
        || DELIVERY_COUNTS.contains(&name)
        || ["x-first-death-", "x-last-death-"].iter().any(|prefix| name.starts_with(prefix))
}

fn stays_behind(name: &str) -> bool {
    is_broker_header(name) || [DIGEST, ID].contains(&name) || ORIGIN_HEADERS.contains(&name)
}

/// Returns the name in lowercase, with the prefix `x-`, and with the bytes that an HTTP header cannot
/// have in its name percent-encoded. Symfony's names, for example, contain backslashes.
fn event_name(original: &str) -> String {
    let mut name = String::with_capacity(original.len() + 2);
    if !original.starts_with("x-") && !original.starts_with("X-") {
        name.push_str("x-");
    }
    for byte in original.bytes() {
        if byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte) {
            name.push(byte.to_ascii_lowercase().into());
        } else {
            let _ = write!(name, "%{byte:02x}");
        }
    }
    name
}

fn insert_foreign(
    extra: &mut ExtraHeaders,
    name: &str,
    value: &str,
) -> Result<(), ExtraHeaderError> {
    let is_own = name == ROUTING_KEY || name.starts_with(AMQP_PREFIX) || is_bridge_header(name);
    match if is_own { Err(ExtraHeaderError::Reserved) } else { extra.insert(name, value) } {
        Err(ExtraHeaderError::Reserved) => {
            extra.insert(&name.replacen("x-", AMQP_PREFIX, 1), value)
        }
        result => result,
    }
}

/// Returns a string as it is, a null as the empty string, and any other value as JSON.
pub(crate) fn value_text(value: &AMQPValue) -> Cow<'_, str> {
    if let AMQPValue::LongString(text) = value {
        return bytes_text(text.as_bytes());
    }
    match to_json(value) {
        Value::Null => "".into(),
        Value::String(text) => text.into(),
        other => other.to_string().into(),
    }
}

fn to_json(value: &AMQPValue) -> Value {
    let float = |text: String| text.parse::<Number>().map_or_else(|_| text.into(), Value::Number);
    match value {
        AMQPValue::Void => Value::Null,
        AMQPValue::Boolean(it) => (*it).into(),
        AMQPValue::ShortShortInt(it) => (*it).into(),
        AMQPValue::ShortShortUInt(it) => (*it).into(),
        AMQPValue::ShortInt(it) => (*it).into(),
        AMQPValue::ShortUInt(it) => (*it).into(),
        AMQPValue::LongInt(it) => (*it).into(),
        AMQPValue::LongUInt(it) => (*it).into(),
        AMQPValue::LongLongInt(it) => (*it).into(),
        AMQPValue::Timestamp(it) => (*it).into(),
        // By way of text, 0.1 stays 0.1 as a double, and NaN becomes a string.
        AMQPValue::Float(it) => float(it.to_string()),
        AMQPValue::Double(it) => float(it.to_string()),
        AMQPValue::DecimalValue(DecimalValue { scale, value }) => {
            float(format!("{}e-{scale}", value.cast_signed()))
        }
        AMQPValue::ShortString(it) => it.as_str().into(),
        AMQPValue::LongString(it) => bytes_text(it.as_bytes()).into(),
        AMQPValue::ByteArray(it) => bytes_text(it.as_slice()).into(),
        AMQPValue::FieldArray(it) => it.into_iter().map(to_json).collect(),
        AMQPValue::FieldTable(it) => {
            it.into_iter().map(|(name, value)| (name.to_string(), to_json(value))).collect()
        }
    }
}

fn bytes_text(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes)
        .map_or_else(|_| format!("base64:{}", BASE64_STANDARD.encode(bytes)).into(), Cow::Borrowed)
}
