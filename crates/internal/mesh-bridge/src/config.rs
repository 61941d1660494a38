//! The bridge's file, and the manifests that follow from it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use lapin::types::ShortString;
use mesh_admin::standalone::BRIDGE_SUFFIX;
use mesh_core::credential::redact_url;
use mesh_core::event::EventPattern;
use mesh_core::name::{EventName, ModuleName};
use mesh_core::text::Printable;
use mesh_manifest::{BRIDGE_SDK, ModuleManifest, from_toml};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use toml::Spanned;

use crate::convert::full_name;
use crate::rabbitmq::Address;

const MAX_CONCURRENCY: u16 = 256;
const REFERENCE: &str = "docs/reference/bridge.md describes every key";

/// A validated bridge file.
#[derive(Debug)]
pub struct Config {
    pub(crate) to_mesh: Option<Side<Incoming>>,
    pub(crate) to_rabbitmq: Option<Side<Outgoing>>,
    warnings: Vec<Warning>,
}

/// The routes of one direction, and the module that runs them.
#[derive(Debug)]
pub(crate) struct Side<R> {
    pub(crate) routes: Vec<R>,
    pub(crate) manifest: ModuleManifest,
    manifest_toml: String,
}

/// A route from a queue to the mesh.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) module: ModuleName,
    pub(crate) queue: ShortString,
    pub(crate) mode: Mode,
    pub(crate) events: Events,
    pub(crate) concurrency: u16,
    /// The queue for messages that cannot become events.
    pub(crate) unconverted: ShortString,
}

/// Whose queue an incoming route consumes.
#[derive(Debug)]
pub(crate) enum Mode {
    /// That of an old consumer.
    Take,
    /// The bridge's own, which has this binding.
    Copy(Address),
}

/// The events that the messages of a queue become.
#[derive(Debug)]
pub(crate) enum Events {
    Always(EventName),
    ByKey(BTreeMap<String, EventName>),
}

/// The routes from the events of one pattern to RabbitMQ.
#[derive(Debug, Clone)]
pub(crate) struct Outgoing {
    pub(crate) pattern: EventPattern,
    pub(crate) addresses: Vec<Address>,
}

/// An error in a bridge file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ConfigError {
    /// The byte range of the error in the file.
    pub span: Range<usize>,
    /// The cause.
    pub message: String,
    /// How to fix the error.
    pub hint: &'static str,
}

/// Routes that are valid, but often a mistake.
#[derive(Debug, thiserror::Error)]
enum Warning {
    /// This is right for a queue that is split by priority or into shards.
    #[error(
        "the queues {} and {} both become {event}, so a message that reaches both is handled \
         twice; one route serves any number of modules",
        Printable(queues[0].as_str()),
        Printable(queues[1].as_str())
    )]
    SharedEvent { queues: [ShortString; 2], event: String },
    /// This is right if the events of several modules must share one order.
    #[error(
        "{pattern} matches events of the module {emitter}; for those of {module}, write \
         {module}.{pattern}"
    )]
    OtherEmitter { pattern: EventPattern, emitter: ModuleName, module: ModuleName },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    module: Spanned<ModuleName>,
    #[serde(default)]
    to_mesh: Vec<Spanned<ToMesh>>,
    #[serde(default)]
    to_rabbitmq: Vec<ToRabbitMq>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ToMesh {
    take: Option<Spanned<String>>,
    copy: Option<Spanned<Address>>,
    event: Spanned<Events>,
    concurrency: Option<Spanned<i64>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ToRabbitMq {
    event: Spanned<EventPattern>,
    to: Spanned<Address>,
}

impl Config {
    /// Parses the text of a file.
    ///
    /// # Errors
    /// Returns the first error.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let File { module, to_mesh, to_rabbitmq } = from_toml(text)
            .map_err(|it| error(it.span().unwrap_or_default(), it.message(), REFERENCE))?;
        if to_mesh.is_empty() && to_rabbitmq.is_empty() {
            let hint = "add a `[[to_mesh]]` or a `[[to_rabbitmq]]` table";
            return Err(error(module.span(), "the file has no route", hint));
        }
        let mut incoming = Vec::new();
        for route in to_mesh {
            incoming.push(Incoming::new(&module, route, &incoming)?);
        }
        let emits: BTreeSet<_> = incoming.iter().flat_map(|route| route.events.names()).collect();
        let mut outgoing = Vec::new();
        for route in to_rabbitmq {
            route.add_to(&mut outgoing, &emits)?;
        }

        let emits = Vec::from_iter(emits.iter().map(|event| event.as_str()));
        let common = format!("version = \"0.1.0\"\nsdk = \"{BRIDGE_SDK}\"");
        let emitter = format!("name = \"{module}\"\n{common}\nemits = {emits:?}\n");
        let consumes = Vec::from_iter(outgoing.iter().map(|route| route.pattern.as_str()));
        // A handler waits for RabbitMQ, so it gets the longest timeout.
        let consumer = format!(
            "name = \"{module}{BRIDGE_SUFFIX}\"\n{common}\nconsumes = {consumes:?}\n\n\
             [delivery]\nordered = true\nhandler_timeout = \"24h\"\n"
        );
        Ok(Self {
            warnings: find_warnings(module.get_ref(), &incoming, &outgoing),
            to_mesh: Side::new(incoming, emitter, &module)?,
            to_rabbitmq: Side::new(outgoing, consumer, &module)?,
        })
    }

    /// Describes the routes that are valid, but often a mistake.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.warnings.iter().map(ToString::to_string)
    }

    /// Returns the manifest of each direction that has routes, with the text of its file.
    pub fn manifests(&self) -> impl Iterator<Item = (&ModuleManifest, &str)> {
        let emitter = self.to_mesh.iter().map(Side::manifest_and_text);
        emitter.chain(self.to_rabbitmq.iter().map(Side::manifest_and_text))
    }
}

impl<R> Side<R> {
    fn new(
        routes: Vec<R>,
        manifest_toml: String,
        module: &Spanned<ModuleName>,
    ) -> Result<Option<Self>, ConfigError> {
        if routes.is_empty() {
            return Ok(None);
        }
        let manifest = ModuleManifest::parse("manifest", &manifest_toml).map_err(|errors| {
            let hint = "choose another name for the module, or shorter names for its events";
            error(module.span(), format!("the bridge's manifest is invalid: {errors}"), hint)
        })?;
        Ok(Some(Self { routes, manifest, manifest_toml }))
    }

    fn manifest_and_text(&self) -> (&ModuleManifest, &str) {
        (&self.manifest, &self.manifest_toml)
    }
}

impl Incoming {
    fn new(
        module: &Spanned<ModuleName>,
        route: Spanned<ToMesh>,
        earlier: &[Self],
    ) -> Result<Self, ConfigError> {
        let route_span = route.span();
        let ToMesh { take, copy, event, concurrency } = route.into_inner();
        let unconverted = queue_name(format!("bridge-unconverted.{module}"), module.span())?;
        let (span, queue, mode) = match (take, copy) {
            (Some(queue), None) => (queue.span(), queue.into_inner(), Mode::Take),
            (None, Some(binding)) if binding.get_ref().is_direct() => {
                let message = "the default exchange accepts no bindings";
                return Err(error(binding.span(), message, "use `take`, or another exchange"));
            }
            (None, Some(binding)) => {
                let Address { exchange, key } = binding.get_ref();
                let queue = format!("bridge.{module}.{exchange}.{key}");
                (binding.span(), queue, Mode::Copy(binding.into_inner()))
            }
            (Some(_), Some(_)) | (None, None) => {
                return Err(error(route_span, "a route needs either `take` or `copy`", REFERENCE));
            }
        };
        let queue = queue_name(queue, span.clone())?;
        if queue == unconverted {
            let hint = "move its messages back to the queues that they came from";
            return Err(error(span, "the bridge cannot take its own unconverted messages", hint));
        }
        if earlier.iter().any(|other| other.queue == queue) {
            let hint = "use one route, with a table from routing keys to events";
            return Err(error(span, format!("two routes would share the queue {queue}"), hint));
        }

        let module = module.get_ref().clone();
        let events = Events::check(event, &module)?;
        let concurrency = concurrency.map_or(Ok(1), |value| {
            let valid = u16::try_from(*value.get_ref()).ok();
            valid.filter(|valid| (1..=MAX_CONCURRENCY).contains(valid)).ok_or_else(|| {
                let message = format!("`concurrency` must be from 1 to {MAX_CONCURRENCY}");
                error(value.span(), message, "omit it to keep the messages in order")
            })
        })?;
        Ok(Self { module, queue, mode, events, concurrency, unconverted })
    }
}

impl ToRabbitMq {
    /// A module has one handler for each pattern, so the routes of a pattern are merged.
    fn add_to(
        self,
        routes: &mut Vec<Outgoing>,
        emits: &BTreeSet<&EventName>,
    ) -> Result<(), ConfigError> {
        let Self { event, to } = self;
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
        if routes.iter().any(|it| overlaps(&it.pattern) && it.addresses.contains(to.get_ref())) {
            let message = "an earlier route sends some of these events to the same address";
            return Err(error(to.span(), message, "give each event one route to this address"));
        }
        match routes.iter_mut().find(|other| other.pattern.filters() == pattern.filters()) {
            Some(other) => other.addresses.push(to.into_inner()),
            None => routes.push(Outgoing { pattern, addresses: vec![to.into_inner()] }),
        }
        Ok(())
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
        if let Self::ByKey(table) = &events
            && (table.is_empty() || table.keys().any(|key| has_wildcard(key)))
        {
            let hint = "list each key, or give one event for the whole queue";
            return Err(error(span, "expected routing keys without wildcards", hint));
        }
        Ok(events)
    }

    pub(crate) fn names(&self) -> Box<dyn Iterator<Item = &EventName> + Send + '_> {
        match self {
            Self::Always(name) => Box::new(std::iter::once(name)),
            Self::ByKey(table) => Box::new(table.values()),
        }
    }

    pub(crate) fn for_key(&self, key: &str) -> Option<&EventName> {
        match self {
            Self::Always(name) => Some(name),
            Self::ByKey(table) => table.get(key),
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
                f.write_str("an event's name, or a table from routing keys to names")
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
                table.into_iter().map(entry).collect::<Result<_, _>>().map(Events::ByKey)
            }
        }

        deserializer.deserialize_any(NameOrTable)
    }
}

fn find_warnings(
    module: &ModuleName,
    incoming: &[Incoming],
    outgoing: &[Outgoing],
) -> Vec<Warning> {
    let mut warnings = Vec::new();
    let mut first_queues = BTreeMap::new();
    for Incoming { queue, events, .. } in incoming {
        for event in BTreeSet::from_iter(events.names()) {
            let first = *first_queues.entry(event).or_insert(queue);
            if first != queue {
                let queues = [first.clone(), queue.clone()];
                warnings.push(Warning::SharedEvent { queues, event: full_name(module, event) });
            }
        }
    }
    for Outgoing { pattern, .. } in outgoing {
        // A wildcard is not a valid name.
        let emitter = pattern.as_str().split('.').next().and_then(|it| ModuleName::new(it).ok());
        if let Some(emitter) = emitter.filter(|emitter| emitter != module) {
            let (pattern, module) = (pattern.clone(), module.clone());
            warnings.push(Warning::OtherEmitter { pattern, emitter, module });
        }
    }
    warnings
}

fn has_wildcard(key: &str) -> bool {
    key.split('.').any(|word| matches!(word, "*" | "#"))
}

fn queue_name(name: String, span: Range<usize>) -> Result<ShortString, ConfigError> {
    let message = format!("the queue's name has {} bytes, expected 1 to 255", name.len());
    let name = ShortString::try_new(name).ok().filter(|name| !name.as_str().is_empty());
    name.ok_or_else(|| error(span, message, REFERENCE))
}

fn error(span: Range<usize>, message: impl Into<String>, hint: &'static str) -> ConfigError {
    let message = message.into();
    // The parser's messages quote values, and someone may have put a URL with a login there.
    let message = if message.contains('@') { redact_url(&message) } else { message };
    ConfigError { span, message, hint }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_route_is_refused_at_its_line() {
        const START: &str = "module = 'shop'\n[[to_mesh]]\ntake = 'q'\nevent = 'order.placed'\n\
            [[to_rabbitmq]]\nevent = 'shop.>'\nto = { exchange = 'e', key = 'k' }\n";
        let incoming = |first: &str, last: &str| format!("[[to_mesh]]\n{first}\n{last}");
        let event = |value: &str| incoming("take = 'other'", &format!("event = {value}"));
        let source = |last: &str| incoming("event = 'a'", last);
        let outgoing = |first: &str, last: &str| format!("[[to_rabbitmq]]\n{first}\n{last}");
        let to = |value: &str| outgoing("event = 'shop.#'", &format!("to = {value}"));
        let to_e = "to = { exchange = 'e', key = '' }";
        let long = "x".repeat(256);
        for (route, expected) in [
            (event("'shop.placed'"), "emitted as `shop.shop.placed`"),
            (event("{ a = 'placed', b = 'shop.paid' }"), "emitted as `shop.shop.paid`"),
            (event("'order.*'"), "'*'"),
            (event("{ a = 'order.*' }"), "'*'"),
            (event("{ order.placed = 'placed' }"), "in quotes"),
            (event("{ 'order.*' = 'placed' }"), "without wildcards"),
            (event("{}"), "without wildcards"),
            (event("['placed']"), "or a table"),
            (source("take = 'q'"), "share the queue q"),
            (source("take = ''"), "0 bytes"),
            (source(&format!("take = '{long}'")), "256 bytes"),
            (source("take = 'bridge-unconverted.shop'"), "its own unconverted"),
            (source("copy = { exchange = '', key = 'q' }"), "no bindings"),
            (source("take = 'other'\nconcurrency = 0"), "from 1 to 256"),
            (source("queue = 'other'"), "unknown field"),
            ("[[to_mesh]]\nevent = 'a'".to_owned(), "either `take` or `copy`"),
            (outgoing(to_e, "event = 'placed'"), "matches no event"),
            (outgoing(to_e, "event = 'order.placed'"), "lacks the name"),
            (to("{ exchange = 'e', key = 'k' }"), "the same address"),
            (outgoing("event = '*.a'", "to = { exchange = 'e', key = 'k' }"), "the same address"),
            (to("{ exchange = 'e', key = 'order.*' }"), "has a wildcard"),
            (to("{ exchange = '', key = '' }"), "no queue"),
            (to(&format!("{{ exchange = 'e', key = '{long}' }}")), "255"),
        ] {
            let text = format!("{START}{route}");
            let ConfigError { span, message, .. } = Config::parse(&text).unwrap_err();
            assert!(message.contains(expected), "{route}: {message}");
            // A missing key is reported at its table, and any other mistake is in the last line.
            let lines = text[span.start..].lines().count();
            assert_eq!(lines, if expected.contains("either") { 2 } else { 1 }, "{route}");
        }
    }
}
