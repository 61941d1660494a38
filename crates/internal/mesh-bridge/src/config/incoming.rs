//! The table `[[to_mesh]]`.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use lapin::types::ShortString;
use mesh_admin::standalone::BRIDGE_SUFFIX;
use mesh_core::name::{EventName, ModuleName};
use mesh_sdk::JsonPointer;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use toml::Spanned;

use super::{ConfigError, REFERENCE, error, has_wildcard};
use crate::convert::{BodyFormat, Property};
use crate::rabbitmq::{short, short_string};

const MAX_CONCURRENCY: u16 = 256;
const COPY_PREFIX: &str = "bridge.";
const HELD_PREFIX: &str = "bridge-held.";
const UNCONVERTED_PREFIX: &str = "bridge-unconverted.";

/// A route from a queue to the mesh.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) module: ModuleName,
    pub(crate) queue: ShortString,
    pub(crate) mode: Mode,
    /// The module that must consume the events. For a copy, any module may do.
    pub(crate) successor: Option<ModuleName>,
    pub(crate) events: Events,
    pub(crate) by: Selector,
    /// The queue for messages that `events` does not list.
    pub(crate) rest: Option<ShortString>,
    pub(crate) body: BodyFormat,
    pub(crate) has_unique_ids: bool,
    pub(crate) concurrency: u16,
    /// The queue for messages that a quorum queue has delivered again.
    pub(crate) held: ShortString,
    /// The queue for messages that cannot become events.
    pub(crate) unconverted: ShortString,
}

/// Whose queue an incoming route consumes.
#[derive(Debug)]
pub(crate) enum Mode {
    /// That of an old consumer.
    Take,
    /// The bridge's own, which has this binding.
    Copy(Binding),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Binding {
    #[serde(deserialize_with = "short_string")]
    pub(crate) exchange: ShortString,
    #[serde(default, deserialize_with = "optional_key")]
    key: Option<ShortString>,
    queue: Option<String>,
}

/// The events that the messages of a queue become.
#[derive(Debug)]
pub(crate) enum Events {
    Always(EventName),
    Table(BTreeMap<String, EventName>),
}

/// The part of a message that selects its event from a table.
#[derive(Debug, Default, Deserialize)]
#[serde(try_from = "String")]
pub(crate) enum Selector {
    #[default]
    Key,
    Header(String),
    Property(&'static Property),
    Field(String, JsonPointer),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ToMesh {
    take: Option<Spanned<String>>,
    copy: Option<Spanned<Binding>>,
    #[serde(rename = "for")]
    successor: Option<Spanned<ModuleName>>,
    event: Spanned<Events>,
    by: Option<Spanned<Selector>>,
    rest: Option<Spanned<String>>,
    #[serde(default)]
    body: BodyFormat,
    #[serde(default)]
    unique_message_id: bool,
    concurrency: Option<Spanned<i64>>,
}

impl Incoming {
    pub(super) fn new(
        module: &Spanned<ModuleName>,
        route: Spanned<ToMesh>,
        earlier: &[Self],
    ) -> Result<Self, ConfigError> {
        let route_span = route.span();
        let route = route.into_inner();
        let unconverted = queue_name(&format!("{UNCONVERTED_PREFIX}{module}"), module.span())?;
        let module = module.get_ref().clone();
        let (span, queue, mode) = match (route.take, route.copy) {
            (Some(queue), None) => (queue.span(), queue.into_inner(), Mode::Take),
            (None, Some(copy)) => {
                (copy.span(), Binding::queue(&copy, &module)?, Mode::Copy(copy.into_inner()))
            }
            (Some(_), Some(_)) | (None, None) => {
                return Err(error(route_span, "a route needs either `take` or `copy`", REFERENCE));
            }
        };
        let queue = ordinary_queue(&queue, span.clone())?;
        if earlier.iter().any(|other| other.queue == queue) {
            let hint = "use one route, with a table of events";
            return Err(error(span, format!("two routes would share the queue {queue}"), hint));
        }
        if earlier.iter().any(|other| other.rest.as_ref() == Some(&queue)) {
            return Err(rest_is_taken(span));
        }

        let by = check_selector(route.by, &route.event, route.body)?;
        let is_taken =
            |rest: &ShortString| *rest == queue || earlier.iter().any(|other| other.queue == *rest);
        Ok(Self {
            events: Events::check(route.event, &module)?,
            rest: route.rest.map(|rest| check_rest(&rest, &by, is_taken)).transpose()?,
            concurrency: route.concurrency.as_ref().map_or(Ok(1), check_concurrency)?,
            held: queue_name(&format!("{HELD_PREFIX}{queue}"), span)?,
            successor: check_successor(route.successor, &mode, route_span)?,
            body: route.body,
            has_unique_ids: route.unique_message_id,
            module,
            queue,
            mode,
            by,
            unconverted,
        })
    }
}

fn check_successor(
    successor: Option<Spanned<ModuleName>>,
    mode: &Mode,
    route: Range<usize>,
) -> Result<Option<ModuleName>, ConfigError> {
    match (successor, mode) {
        (None, Mode::Take) => Err(error(
            route,
            "the route does not say which module inherits the queue",
            "add the line `for = \"NAME\"`, with the name of the module that replaces its consumer",
        )),
        (Some(name), _) if name.get_ref().as_str().ends_with(BRIDGE_SUFFIX) => Err(error(
            name.span(),
            "outgoing routes skip the events that came from RabbitMQ",
            "name the service that handles the events",
        )),
        (successor, _) => Ok(successor.map(Spanned::into_inner)),
    }
}

fn check_selector(
    by: Option<Spanned<Selector>>,
    events: &Spanned<Events>,
    body: BodyFormat,
) -> Result<Selector, ConfigError> {
    let (span, by) = by.map_or((events.span(), Selector::Key), |it| (it.span(), it.into_inner()));
    let (message, hint) = match (&by, events.get_ref()) {
        (Selector::Key, Events::Table(table)) if table.keys().any(|key| has_wildcard(key)) => (
            "expected routing keys without wildcards",
            "list each key, or give one event for the whole queue",
        ),
        (Selector::Key, _) => return Ok(by),
        (_, Events::Always(_)) => {
            ("`by` has nothing to choose from", "make `event` a table from its values to events")
        }
        (Selector::Field(..), _) if body != BodyFormat::Json => {
            ("only a JSON body has fields", "choose by a header or a property, or remove `body`")
        }
        _ => return Ok(by),
    };
    Err(error(span, message, hint))
}

fn check_rest(
    rest: &Spanned<String>,
    by: &Selector,
    is_taken: impl Fn(&ShortString) -> bool,
) -> Result<ShortString, ConfigError> {
    let span = rest.span();
    if matches!(by, Selector::Key) {
        let message =
            "`rest` needs `by`, because a message that is passed on loses its routing key";
        return Err(error(
            span,
            message,
            "bind the old consumer's queue to the other keys instead",
        ));
    }
    let rest = ordinary_queue(rest.get_ref(), span.clone())?;
    if is_taken(&rest) { Err(rest_is_taken(span)) } else { Ok(rest) }
}

fn rest_is_taken(span: Range<usize>) -> ConfigError {
    error(span, "`rest` names a queue that the bridge takes", "give the old consumer a new queue")
}

fn check_concurrency(value: &Spanned<i64>) -> Result<u16, ConfigError> {
    let valid = u16::try_from(*value.get_ref()).ok();
    valid.filter(|valid| (1..=MAX_CONCURRENCY).contains(valid)).ok_or_else(|| {
        let message = format!("`concurrency` must be from 1 to {MAX_CONCURRENCY}");
        error(value.span(), message, "omit it to keep the messages in order")
    })
}

fn ordinary_queue(name: &str, span: Range<usize>) -> Result<ShortString, ConfigError> {
    if [UNCONVERTED_PREFIX, HELD_PREFIX].iter().any(|prefix| name.starts_with(prefix)) {
        let message = "a route cannot use a bridge's own unconverted or held messages";
        return Err(error(span, message, "`mesh bridge FILE --requeue` returns them"));
    }
    queue_name(name, span)
}

fn queue_name(name: &str, span: Range<usize>) -> Result<ShortString, ConfigError> {
    let message =
        format!("the queue's name has {} bytes, expected 1 to 255 without NUL", name.len());
    let name = short(name).filter(|name| !name.as_str().is_empty());
    name.ok_or_else(|| error(span, message, REFERENCE))
}

fn optional_key<'de, D: Deserializer<'de>>(key: D) -> Result<Option<ShortString>, D::Error> {
    short_string(key).map(Some)
}

impl Binding {
    fn queue(copy: &Spanned<Self>, module: &ModuleName) -> Result<String, ConfigError> {
        let binding @ Self { exchange, queue, .. } = copy.get_ref();
        if exchange.as_str().is_empty() {
            let message = "the default exchange accepts no bindings";
            return Err(error(copy.span(), message, "use `take`, or another exchange"));
        }
        match queue {
            None => Ok(format!("{COPY_PREFIX}{module}.{exchange}.{}", binding.pattern())),
            Some(queue) if queue.starts_with(COPY_PREFIX) => Ok(queue.clone()),
            Some(_) => {
                let message = format!("the queue of a copy must start with `{COPY_PREFIX}`");
                Err(error(copy.span(), message, "use `take` for the queue of an old consumer"))
            }
        }
    }

    /// Returns the topic pattern that routing keys must match, which is empty if any key will do.
    pub(crate) fn pattern(&self) -> &str {
        self.key.as_ref().map_or("", ShortString::as_str)
    }

    /// Returns the keys to bind. Without a key, `#` serves a topic exchange, and `""` a direct one.
    pub(crate) fn keys(&self) -> Vec<ShortString> {
        self.key.clone().map_or_else(|| vec!["".into(), "#".into()], |key| vec![key])
    }
}

impl TryFrom<String> for Selector {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.split_once(':') {
            _ if text == "key" => Ok(Self::Key),
            _ if text.starts_with('/') => {
                text.parse().map(|it| Self::Field(text, it)).map_err(|error| format!("{error}"))
            }
            Some(("header", name)) if !name.is_empty() => Ok(Self::Header(name.to_owned())),
            Some(("property", name)) => Property::find(name).map(Self::Property),
            _ => Err(r#"expected "key", "header:NAME", "property:NAME" or "/field""#.to_owned()),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key => f.write_str("routing key"),
            Self::Header(name) => write!(f, "header {name}"),
            Self::Property(property) => write!(f, "property {}", property.name),
            Self::Field(pointer, _) => write!(f, "field {pointer}"),
        }
    }
}

impl Events {
    fn check(events: Spanned<Self>, module: &ModuleName) -> Result<Self, ConfigError> {
        let span = events.span();
        let events = events.into_inner();
        // A consumer with a wildcard would receive such an event, and so hide the mistake.
        if let Some(name) = events.names().find(|name| module.strip_from(name.as_str()).is_some()) {
            let message = format!("the event would be emitted as `{module}.{name}`");
            return Err(error(span, message, "omit the module's name, which the bridge adds"));
        }
        if events.names().next().is_none() {
            return Err(error(span, "the table has no event", REFERENCE));
        }
        Ok(events)
    }

    pub(crate) fn names(&self) -> Box<dyn Iterator<Item = &EventName> + Send + '_> {
        match self {
            Self::Always(name) => Box::new(std::iter::once(name)),
            Self::Table(table) => Box::new(table.values()),
        }
    }
}

/// Unlike an untagged enum, this says what is wrong with an invalid name.
impl<'de> Deserialize<'de> for Events {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct NameOrTable;

        impl<'de> Visitor<'de> for NameOrTable {
            type Value = Events;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an event's name, or a table of names")
            }

            fn visit_str<E: serde::de::Error>(self, name: &str) -> Result<Events, E> {
                EventName::new(name).map(Events::Always).map_err(E::custom)
            }

            fn visit_map<M: MapAccess<'de>>(self, map: M) -> Result<Events, M::Error> {
                let table = toml::Table::deserialize(MapAccessDeserializer::new(map))?;
                let entry = |(key, value): (String, toml::Value)| match value.as_str() {
                    Some(name) => Ok((key, EventName::new(name).map_err(M::Error::custom)?)),
                    None => Err(M::Error::custom(format!(
                        "expected an event's name for `{key}`; put a key with dots in quotes"
                    ))),
                };
                table.into_iter().map(entry).collect::<Result<_, _>>().map(Events::Table)
            }
        }

        deserializer.deserialize_any(NameOrTable)
    }
}
