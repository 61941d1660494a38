//! The table `[[to_rabbitmq]]`.

use std::collections::{BTreeMap, BTreeSet};

use lapin::BasicProperties;
use lapin::types::{AMQPValue, ShortString};
use mesh_core::event::EventPattern;
use mesh_core::name::EventName;
use mesh_sdk::JsonPointer;
use serde::Deserialize;
use toml::{Spanned, Value};

use super::{ConfigError, REFERENCE, error, has_wildcard};
use crate::convert::{BodyFormat, Property, is_bridge_header, value_text};
use crate::rabbitmq::{Address, SHORT_NAME, short, text};

/// The routes from the events of one pattern to RabbitMQ.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) pattern: EventPattern,
    pub(crate) destinations: Vec<Destination>,
}

/// Where a route sends its messages, and in what form.
#[derive(Debug)]
pub(crate) struct Destination {
    pub(crate) to: Address,
    pub(crate) body: BodyFormat,
    pub(crate) headers: Vec<(ShortString, Setting)>,
    pub(crate) properties: Vec<(&'static Property, Setting)>,
}

/// The value of a header or a property.
#[derive(Debug, Deserialize)]
#[serde(try_from = "Value")]
pub(crate) enum Setting {
    Constant(AMQPValue),
    FromEvent(Reference),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Reference {
    pub(crate) from: EventPart,
    /// Whether an event without this part is sent too.
    #[serde(default)]
    pub(crate) optional: bool,
}

#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
pub(crate) enum EventPart {
    Id,
    Header(String),
    Field(String, JsonPointer),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ToRabbitMq {
    event: Spanned<EventPattern>,
    to: Spanned<Address>,
    #[serde(default)]
    body: BodyFormat,
    #[serde(default)]
    headers: BTreeMap<String, Spanned<Setting>>,
    #[serde(default)]
    properties: BTreeMap<String, Spanned<Setting>>,
}

impl ToRabbitMq {
    /// A module has one handler for each pattern, so the routes of a pattern are merged.
    pub(super) fn add_to(
        self,
        routes: &mut Vec<Outgoing>,
        emits: &BTreeSet<&EventName>,
    ) -> Result<(), ConfigError> {
        let Self { event, to, body, headers, properties } = self;
        if emits.iter().any(|name| name.as_str() == event.get_ref().as_str()) {
            let message = format!("`{event}` lacks the name of the module that emits it");
            return Err(error(event.span(), message, "here, write `<module>.<event>`"));
        }
        if to.get_ref().is_direct() && to.get_ref().key.as_str().is_empty() {
            let hint = "with the exchange \"\", the key is the name of a queue";
            return Err(error(to.span(), "no queue has this address", hint));
        }
        if has_wildcard(to.get_ref().key.as_str()) {
            let hint = "write a route for each event, with the key that the old producer uses";
            return Err(error(
                to.span(),
                "the key has a wildcard, which would be sent as is",
                hint,
            ));
        }
        let pattern = event.into_inner();
        let overlaps = |other: &EventPattern| {
            other.filters().iter().any(|it| pattern.filters().iter().any(|own| own.overlaps(it)))
        };
        let has_address = |it: &Outgoing| it.destinations.iter().any(|it| it.to == *to.get_ref());
        if routes.iter().any(|it| overlaps(&it.pattern) && has_address(it)) {
            let message = "an earlier route sends some of these events to the same address";
            return Err(error(to.span(), message, "give each event one route to this address"));
        }
        let destination = Destination {
            to: to.into_inner(),
            body,
            headers: headers.into_iter().map(check_header).collect::<Result<_, _>>()?,
            properties: properties.into_iter().map(check_property).collect::<Result<_, _>>()?,
        };
        match routes.iter_mut().find(|other| other.pattern.filters() == pattern.filters()) {
            Some(other) => other.destinations.push(destination),
            None => routes.push(Outgoing { pattern, destinations: vec![destination] }),
        }
        Ok(())
    }
}

fn check_header(
    (name, setting): (String, Spanned<Setting>),
) -> Result<(ShortString, Setting), ConfigError> {
    let refuse = |message: &str| error(setting.span(), message, "use another name for the header");
    if matches!(&*name, "CC" | "BCC") {
        let message = "RabbitMQ would route further copies by this header";
        return Err(error(setting.span(), message, "write a route for each address"));
    }
    if is_bridge_header(&name) {
        return Err(refuse("the bridge sets this header itself"));
    }
    let name = short(&name).ok_or_else(|| refuse(SHORT_NAME))?;
    Ok((name, setting.into_inner()))
}

fn check_property(
    (name, setting): (String, Spanned<Setting>),
) -> Result<(&'static Property, Setting), ConfigError> {
    let refuse = |message: String| error(setting.span(), message, REFERENCE);
    let property = Property::find(&name).map_err(refuse)?;
    match setting.get_ref() {
        Setting::Constant(value) => property
            .set(&mut BasicProperties::default(), &value_text(value))
            .map_err(|error| refuse(error.to_string()))?,
        // One event with another name there would hold up all routes.
        Setting::FromEvent(_) if name == "user-id" => {
            return Err(refuse("RabbitMQ accepts only the bridge's own user here".to_owned()));
        }
        Setting::FromEvent(_) => {}
    }
    Ok((property, setting.into_inner()))
}

impl TryFrom<Value> for Setting {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        Ok(Self::Constant(match value {
            Value::String(value) => text(&value),
            Value::Integer(value) => AMQPValue::LongLongInt(value),
            Value::Float(value) if value.is_finite() => AMQPValue::Double(value),
            Value::Boolean(value) => AMQPValue::Boolean(value),
            Value::Table(table) if table.contains_key("from") => {
                return table.try_into().map(Self::FromEvent).map_err(|it| it.message().to_owned());
            }
            _ => {
                return Err(
                    "expected a string, a number, a boolean or `{ from = … }`; put a name \
                            with dots in quotes"
                        .to_owned(),
                );
            }
        }))
    }
}

impl TryFrom<String> for EventPart {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.strip_prefix("header:") {
            _ if text == "id" => Ok(Self::Id),
            _ if text.starts_with('/') => {
                text.parse().map(|it| Self::Field(text, it)).map_err(|error| format!("{error}"))
            }
            Some(name) if !name.is_empty() => Ok(Self::Header(name.to_owned())),
            _ => Err(r#"expected "id", "header:NAME" or "/field""#.to_owned()),
        }
    }
}
