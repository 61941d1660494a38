//! The bridge's file, and the manifests that follow from it.

mod incoming;
mod outgoing;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use lapin::types::ShortString;
use mesh_admin::standalone::BRIDGE_SUFFIX;
use mesh_core::credential::{Successors, redact_url};
use mesh_core::event::EventPattern;
use mesh_core::name::ModuleName;
use mesh_core::text::Printable;
use mesh_manifest::{BRIDGE_SDK, ModuleManifest, from_toml, successors_toml};
use serde::Deserialize;
use toml::Spanned;

use self::incoming::ToMesh;
pub(crate) use self::incoming::{Events, Incoming, Mode, Selector};
use self::outgoing::ToRabbitMq;
pub(crate) use self::outgoing::{Destination, EventPart, Outgoing, Reference, Setting};
use crate::convert::full_name;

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
        let successors = successors_line(&incoming);
        let emitter = format!("name = \"{module}\"\n{common}\nemits = {emits:?}\n{successors}");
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

/// Returns the line `for` of the manifest, if a route names a module.
fn successors_line(routes: &[Incoming]) -> String {
    let mut successors = Successors::new();
    for Incoming { successor, events, .. } in routes {
        if let Some(successor) = successor {
            successors.entry(successor.clone()).or_default().extend(events.names().cloned());
        }
    }
    if successors.is_empty() { String::new() } else { successors_toml(&successors) + "\n" }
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
        const START: &str = "module = 'shop'\n[[to_mesh]]\ntake = 'q'\nfor = 'stock'\nevent = 'order.placed'\n\
            [[to_rabbitmq]]\nevent = 'shop.>'\nto = { exchange = 'e', key = 'k' }\n";
        let incoming = |first: &str, last: &str| format!("[[to_mesh]]\nfor = 'm'\n{first}\n{last}");
        let event = |value: &str| incoming("take = 'other'", &format!("event = {value}"));
        let source = |last: &str| incoming("event = 'a'", last);
        let outgoing = |first: &str, last: &str| format!("[[to_rabbitmq]]\n{first}\n{last}");
        let to = |value: &str| outgoing("event = 'shop.#'", &format!("to = {value}"));
        let to_e = "to = { exchange = 'e', key = '' }";
        let table = |last: &str| incoming("take = 'other'\nevent = { k = 'a' }", last);
        let set = |last: &str| outgoing(&format!("event = 'shop.a'\n{to_e}"), last);
        let long = "x".repeat(256);
        for (route, expected) in [
            (event("'shop.placed'"), "emitted as `shop.shop.placed`"),
            (event("{ a = 'placed', b = 'shop.paid' }"), "emitted as `shop.shop.paid`"),
            (event("'order.*'"), "'*'"),
            (event("{ a = 'order.*' }"), "'*'"),
            (event("{ order.placed = 'placed' }"), "in quotes"),
            (event("{ 'order.*' = 'placed' }"), "without wildcards"),
            (event("{}"), "has no event"),
            (event("['placed']"), "or a table"),
            (source("take = 'q'"), "share the queue q"),
            (source("take = ''"), "0 bytes"),
            (source(&format!("take = '{long}'")), "256 bytes"),
            (source("take = 'bridge-unconverted.shop'"), "own unconverted"),
            (source("copy = { exchange = '', key = 'q' }"), "no bindings"),
            (source("take = 'other'\nconcurrency = 0"), "from 1 to 256"),
            (source("queue = 'other'"), "unknown field"),
            ("[[to_mesh]]\nevent = 'a'".to_owned(), "either `take` or `copy`"),
            ("[[to_mesh]]\ntake = 'other'\nevent = 'a'".to_owned(), "which module inherits"),
            ("[[to_mesh]]\ntake = 'r'\nevent = 'a'\nfor = 'shop-to-rabbitmq'".to_owned(), "skip"),
            (source("copy = { exchange = 'e', queue = 'q.stock' }"), "must start with"),
            (source("take = 'other'\nby = '/type'"), "nothing to choose from"),
            (table("by = 'task'"), "header:NAME"),
            (table("by = 'property:kind'"), "correlation-id"),
            (table("body = 'text'\nby = '/type'"), "only a JSON body"),
            (table("rest = 'old'"), "needs `by`"),
            (table("by = '/type'\nrest = 'other'"), "that the bridge takes"),
            (table("by = '/type'\nrest = 'q'"), "that the bridge takes"),
            (set("headers.CC = 'other'"), "further copies"),
            (set("headers.X-Bridge-Id = 'a'"), "sets this header itself"),
            (set("headers.NServiceBus.MessageId = 'a'"), "in quotes"),
            (set("headers.id = { from = 'ID' }"), "header:NAME"),
            (set("properties.expiration = '1h'"), "milliseconds"),
            (set("properties.user-id = { from = '/user' }"), "own user"),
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
            let is_missing = expected.contains("either") || expected.contains("inherits");
            assert_eq!(lines, if is_missing { route.lines().count() } else { 1 }, "{route}");
        }
    }
}
