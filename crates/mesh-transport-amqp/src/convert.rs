//! Conversions between mesh messages and lapin messages (protocol §3).

#[cfg(test)]
mod tests;

use std::time::Duration;

use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable, LongString, ShortString};
use mesh_core::event;
use mesh_core::message::{
    HeaderName, HeaderValue, Headers, Message, MessageParts, is_reserved, names,
};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;

/// Encodes headers into the header table. The content type also becomes a property.
pub(crate) fn encode_headers(headers: &Headers) -> BasicProperties {
    let mut properties = BasicProperties::default();
    let mut table = FieldTable::default();
    for (name, value) in headers.entries() {
        if *name == names::CONTENT_TYPE
            && let Ok(value) = ShortString::try_new(value.as_str())
        {
            properties = properties.with_content_type(value);
        }
        if let Ok(name) = ShortString::try_new(name.as_str()) {
            table.insert(name, AMQPValue::LongString(LongString::from(value.as_str())));
        }
    }
    if table.inner().is_empty() { properties } else { properties.with_headers(table) }
}

/// Returns the properties for publishing `message` as `user`. `persistent` asks the broker to write
/// it to disk.
pub(crate) fn encode_properties(
    message: &Message,
    user: Option<&ShortString>,
    persistent: bool,
) -> BasicProperties {
    let mut properties =
        encode_headers(message.headers()).with_delivery_mode(if persistent { 2 } else { 1 });
    if let Some(user) = user {
        properties = properties.with_user_id(user.clone());
    }
    match message.reply().map(|reply| ShortString::try_new(reply.as_str())) {
        Some(Ok(reply)) => properties.with_reply_to(reply),
        _ => properties,
    }
}

/// Decodes a message received on `subject`, without the headers that are reserved for the broker.
///
/// Returns `None` if `with_reply` is set and `reply_to` is not a valid subject.
pub(crate) fn decode_message(
    subject: Subject,
    properties: &BasicProperties,
    payload: Vec<u8>,
    with_reply: bool,
) -> Option<Message> {
    let reply = match properties.reply_to().as_ref().filter(|_| with_reply) {
        Some(reply) => Some(Subject::new(reply.as_str()).ok()?),
        None => None,
    };
    let headers = decode_headers(properties);
    Some(MessageParts { subject, reply, headers, payload: payload.into() }.into())
}

/// Decodes received headers, skipping those that are reserved for the broker or invalid. An invalid
/// header must not make the whole message unreadable.
pub(crate) fn decode_headers(properties: &BasicProperties) -> Headers {
    let table = properties.headers().as_ref().map(FieldTable::inner);
    let mut headers = Headers::with_capacity(table.map_or(0, |table| table.len()) + 1);
    for (name, value) in table.into_iter().flatten() {
        let time = (name.as_str() == event::TIME).then(|| number_to_time(value)).flatten();
        let name = match HeaderName::known(name.as_str()) {
            Some(name) => Ok(name),
            None if is_reserved(name.as_str()) => continue,
            None => HeaderName::new(name.to_string()),
        };
        let Some(text) = time.or_else(|| value_to_text(value)) else {
            tracing::debug!("skipped a header that is not text");
            continue;
        };
        match name.and_then(|name| Ok((HeaderValue::received(&name, text)?, name))) {
            Ok((value, name)) => headers.append(name, value),
            Err(error) => tracing::debug!(%error, "skipped an invalid header"),
        }
    }
    // The header takes precedence, because some clients give the property a default value.
    let content_type = properties.content_type().as_ref().filter(|text| !text.as_str().is_empty());
    if headers.value(names::CONTENT_TYPE.as_str()).is_none()
        && let Some(value) = content_type.and_then(|text| HeaderValue::new(text.to_string()).ok())
    {
        headers.append(names::CONTENT_TYPE, value);
    }
    headers
}

/// Converts seconds or milliseconds since the Unix epoch to RFC 3339.
fn number_to_time(value: &AMQPValue) -> Option<String> {
    /// The year 5138 in seconds, and 1973 in milliseconds.
    const MIN_MILLIS: f64 = 1e11;
    if matches!(value, AMQPValue::LongString(_) | AMQPValue::ShortString(_)) {
        return None;
    }
    let number: f64 = value_to_text(value)?.parse().ok()?;
    let seconds = if number < MIN_MILLIS { number } else { number / 1000.0 };
    let millis = Duration::try_from_secs_f64(seconds + 0.0005).ok()?.as_millis();
    Some(Timestamp::from_millis(millis.try_into().ok()?).to_string())
}

/// Converts a string, byte array, boolean or number to text. Binary data becomes hexadecimal.
fn value_to_text(value: &AMQPValue) -> Option<String> {
    match value {
        AMQPValue::LongString(text) => String::from_utf8(text.as_bytes().to_vec()).ok(),
        AMQPValue::ShortString(text) => Some(text.to_string()),
        AMQPValue::ByteArray(bytes) => Some(match str::from_utf8(bytes.as_slice()) {
            Ok(text) if !text.contains(char::is_control) => text.to_owned(),
            _ => bytes
                .as_slice()
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<Vec<_>>()
                .concat(),
        }),
        AMQPValue::Boolean(value) => Some(value.to_string()),
        AMQPValue::ShortShortInt(value) => Some(value.to_string()),
        AMQPValue::ShortShortUInt(value) => Some(value.to_string()),
        AMQPValue::ShortInt(value) => Some(value.to_string()),
        AMQPValue::ShortUInt(value) => Some(value.to_string()),
        AMQPValue::LongInt(value) => Some(value.to_string()),
        AMQPValue::LongUInt(value) => Some(value.to_string()),
        AMQPValue::LongLongInt(value) => Some(value.to_string()),
        AMQPValue::Float(value) => Some(value.to_string()),
        AMQPValue::Double(value) => Some(value.to_string()),
        AMQPValue::Timestamp(value) => Some(value.to_string()),
        _ => None,
    }
}
