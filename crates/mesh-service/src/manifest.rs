//! The manifest that a service's code declares.
//!
//! It is written as TOML and then parsed, so code and files are validated by the same rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use mesh_core::event::DeliverySettings;
use mesh_core::json::JsonText;
use mesh_manifest::{DEFAULT_TIMEOUT, ModuleManifest};
use serde_json::{Value, json};

use crate::error::Error;
use crate::message::Tool;

/// The names are unchecked, and include the module.
#[derive(Debug, Default)]
pub(crate) struct Declarations {
    pub(crate) name: String,
    pub(crate) version: Option<String>,
    pub(crate) emits: BTreeSet<&'static str>,
    pub(crate) schemas: BTreeMap<&'static str, Value>,
    pub(crate) consumes: Vec<&'static str>,
    pub(crate) calls: BTreeSet<&'static str>,
    pub(crate) tools: Vec<(&'static str, Section)>,
    pub(crate) provides: Vec<Section>,
    pub(crate) requires: Vec<Section>,
    pub(crate) delivery: DeliverySettings,
}

/// The keys and values of a TOML table, in the order in which they are written.
pub(crate) type Section = Vec<(&'static str, toml::Value)>;

impl Declarations {
    pub(crate) fn to_manifest(&self) -> Result<ModuleManifest, Error> {
        let file = format!("{}.toml", self.name);
        ModuleManifest::parse(&file, &self.to_toml()?).map_err(Error::Invalid)
    }

    pub(crate) fn to_toml(&self) -> Result<String, Error> {
        let emits = self.emits.iter().map(|name| self.local_name(name));
        let lists = [
            ("emits", emits.collect::<Result<_, _>>()?),
            ("consumes", self.consumes.clone()),
            ("calls", self.calls.iter().copied().collect()),
        ];
        let version = self.version.as_deref().unwrap_or("0.1.0");
        let mut top = vec![("name", self.name.as_str().into()), ("version", version.into())];
        for (key, names) in lists.into_iter().filter(|(_, names)| !names.is_empty()) {
            top.push((key, names.into()));
        }
        let mut schemas = Vec::new();
        for (event, schema) in &self.schemas {
            schemas.push((self.local_name(event)?, json_string(schema)));
        }

        let mut text = String::new();
        write_section(&mut text, "", &top);
        write_section(&mut text, "\n[delivery]\n", &delivery_section(self.delivery));
        for (name, settings) in &self.tools {
            write_section(&mut text, "\n[[tools]]\n", &[("name", self.local_name(name)?.into())]);
            write_section(&mut text, "", settings);
        }
        for provision in &self.provides {
            write_section(&mut text, "\n[[provides]]\n", provision);
        }
        for requirement in &self.requires {
            write_section(&mut text, "\n[[requires]]\n", requirement);
        }
        write_section(&mut text, "\n[schemas]\n", &schemas);
        Ok(text)
    }

    /// Removes this module's name from the name of an event or a tool.
    pub(crate) fn local_name(&self, name: &'static str) -> Result<&'static str, Error> {
        let local = name.strip_prefix(&self.name).and_then(|rest| rest.strip_prefix('.'));
        local.ok_or_else(|| Error::ForeignName { module: self.name.clone(), name })
    }
}

fn write_section(text: &mut String, heading: &str, entries: &[(&str, toml::Value)]) {
    if !entries.is_empty() {
        text.push_str(heading);
    }
    // A table sorts its keys, so each entry is written as a table of its own.
    for (key, value) in entries {
        let _ = write!(text, "{}", toml::Table::from_iter([((*key).to_owned(), value.clone())]));
    }
}

pub(crate) fn tool_section<T: Tool>() -> Section {
    let mut section = vec![("description", T::DESCRIPTION.into())];
    if T::TIMEOUT != DEFAULT_TIMEOUT {
        section.push(("timeout", duration(T::TIMEOUT)));
    }
    if T::REPEATABLE {
        section.push(("repeatable", true.into()));
    }
    section
}

/// Returns the settings that differ from the defaults.
fn delivery_section(delivery: DeliverySettings) -> Section {
    let default = DeliverySettings::default();
    let mut section = Section::new();
    if delivery.retry != default.retry {
        section.extend(delivery.retry.max_attempts.map(|limit| ("max_attempts", limit.into())));
        section.push(("initial_delay", duration(delivery.retry.initial_delay)));
        section.push(("max_delay", duration(delivery.retry.max_delay)));
    }
    if delivery.handler_timeout != default.handler_timeout {
        section.push(("handler_timeout", duration(delivery.handler_timeout)));
    }
    if delivery.shutdown_timeout != default.shutdown_timeout {
        section.push(("shutdown_timeout", duration(delivery.shutdown_timeout)));
    }
    if let Some(limit) = delivery.max_in_flight {
        section.push(("max_in_flight", i64::try_from(limit).unwrap_or(i64::MAX).into()));
    }
    section.extend(delivery.rate.map(|rate| ("rate", rate.to_string().into())));
    if delivery.ordered {
        section.push(("ordered", true.into()));
    }
    if delivery.shared_store {
        section.push(("shared_store", true.into()));
    }
    section
}

fn duration(duration: Duration) -> toml::Value {
    match duration.subsec_millis() {
        0 => format!("{}s", duration.as_secs()).into(),
        _ => format!("{}ms", duration.as_millis()).into(),
    }
}

/// Writes JSON as a string, because a TOML table cannot contain `null`.
pub(crate) fn json_string(value: &Value) -> toml::Value {
    format!("{value:#}").into()
}

/// Returns the keys in which two manifests differ, apart from order and deployment fields.
pub(crate) fn differences(first: &ModuleManifest, second: &ModuleManifest) -> Vec<&'static str> {
    let pairs = comparable(first).into_iter().zip(comparable(second));
    pairs.filter(|(first, second)| first != second).map(|((key, _), _)| key).collect()
}

fn comparable(manifest: &ModuleManifest) -> [(&'static str, BTreeSet<String>); 9] {
    fn set(items: impl IntoIterator<Item: ToString>) -> BTreeSet<String> {
        items.into_iter().map(|item| item.to_string()).collect()
    }
    let sorted = |text: &JsonText| {
        let mut value: Value = text.decode().unwrap_or_default();
        value.sort_all_objects();
        value
    };
    let schemas = manifest.schemas.iter().map(|(event, schema)| json!([event, sorted(schema)]));
    let tools = manifest.tools.iter().map(|tool| {
        let schemas = (sorted(&tool.input), tool.output.as_ref().map(sorted));
        json!([tool.name, tool.description, tool.repeatable, tool.timeout, schemas])
    });
    let provides = manifest.provides.iter().map(|it| json!([it.name, set(&it.credential)]));
    let requires =
        manifest.requires.iter().map(|it| json!([it.provision, sorted(&it.contributes)]));
    [
        ("name", set([&manifest.name])),
        ("emits", set(&manifest.emits)),
        ("consumes", set(&manifest.consumes)),
        ("calls", set(&manifest.calls)),
        ("delivery", set([format!("{:?}", manifest.delivery)])),
        ("tools", set(tools)),
        ("provides", set(provides)),
        ("requires", set(requires)),
        ("schemas", set(schemas)),
    ]
}
