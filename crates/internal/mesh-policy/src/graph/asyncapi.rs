//! The export as an AsyncAPI 3 document.

use std::collections::BTreeMap;

use mesh_core::event::decode_header;
use mesh_core::json::JsonText;
use mesh_manifest::{Mesh, Tool};
use serde_json::{Map, Value, json};

use super::model::{Graph, Link, LinkKind};
use crate::compose::Composition;

/// The newest JSON Schema dialect that every AsyncAPI tool must support.
const SCHEMA_FORMAT: &str = "application/schema+json;version=draft-07";

/// Describes the events and tools of a mesh as an AsyncAPI 3.0 document in JSON.
///
/// Each event and tool is a channel. Each module or person has one operation for each channel that
/// it uses, which is tagged with its name. The operations of a tool have a reply.
#[must_use]
pub fn to_asyncapi(composition: &Composition, title: &str) -> String {
    let graph = Graph::new(composition);
    let mut document = Document::default();
    document.add_declared_channels(composition.mesh());
    for link in &graph.links {
        document.add_operations(&graph, link);
    }
    let document = json!({
        "asyncapi": "3.0.0",
        // The field is required, but only modules have versions.
        "info": { "title": title, "version": "unversioned" },
        "defaultContentType": "application/json",
        "channels": document.channels,
        "operations": document.operations,
        "components": { "schemas": document.schemas },
    });
    format!("{document:#}\n")
}

#[derive(Default)]
struct Document {
    channels: BTreeMap<String, Value>,
    operations: BTreeMap<String, Value>,
    schemas: BTreeMap<String, Value>,
}

impl Document {
    fn add_declared_channels(&mut self, mesh: &Mesh) {
        for manifest in mesh.modules().map(|module| &module.manifest) {
            for event in &manifest.emits {
                let id = format!("events.{}.{event}", manifest.name);
                let mut message = self.message(&id, manifest.schemas.get(event));
                message["headers"] = event_headers();
                let address = format!("mesh.{id}");
                let channel = json!({ "address": address, "messages": { "event": message } });
                self.channels.insert(id, channel);
            }
            for tool in &manifest.tools {
                self.add_tool(&format!("tools.{}.{}", manifest.name, tool.name), tool);
            }
        }
    }

    fn add_tool(&mut self, id: &str, tool: &Tool) {
        let requests = json!({
            "address": format!("mesh.{id}"),
            "description": tool.description,
            "messages": { "input": self.message(&format!("{id}.input"), Some(&tool.input)) },
        });
        let error = json!({
            "type": "object",
            "required": ["code", "message"],
            "properties": { "code": { "type": "string" }, "message": { "type": "string" }, "details": {} },
        });
        let failure =
            json!({ "type": "object", "required": ["error"], "properties": { "error": error } });
        let replies = json!({
            // Each request names its own reply address.
            "address": null,
            "messages": {
                "output": self.message(&format!("{id}.output"), tool.output.as_ref()),
                "failure": { "name": format!("{id}.failure"), "payload": failure },
            },
        });
        self.channels.insert(id.to_owned(), requests);
        self.channels.insert(format!("{id}.reply"), replies);
    }

    /// Stores the schema under `name`, and returns a message that refers to it.
    fn message(&mut self, name: &str, schema: Option<&JsonText>) -> Value {
        let Some(text) = schema else { return json!({ "name": name }) };
        let location = format!("#/components/schemas/{name}");
        let schema = embed(text, &format!("{location}/schema")).unwrap_or_else(|| {
            let description = "AsyncAPI cannot express this schema. x-json-schema has its text.";
            json!({ "description": description, "x-json-schema": text.as_str() })
        });
        let schema = json!({ "schemaFormat": SCHEMA_FORMAT, "schema": schema });
        self.schemas.insert(name.to_owned(), schema);
        json!({ "name": name, "payload": { "$ref": location } })
    }

    fn add_operations(&mut self, graph: &Graph, link: &Link) {
        let (id, provider_action, user_action) = match link.kind {
            LinkKind::Event => (format!("events.{}", link.name), "send", "receive"),
            LinkKind::Tool => (format!("tools.{}", link.name), "receive", "send"),
            LinkKind::Provision => return,
        };
        // The parser takes `#` in a channel's ID for the start of a URL fragment.
        let id = id.replace('#', "**");
        self.channels.entry(id.clone()).or_insert_with(|| {
            // A pattern is not an address.
            let address = (!id.contains(['*', '>'])).then(|| format!("mesh.{id}"));
            json!({ "address": address, "description": link.label() })
        });

        let provider = link.provider.iter().map(|row| (row, provider_action));
        for (row, action) in provider.chain(link.users.iter().map(|row| (row, user_action))) {
            let row = &graph.rows[*row];
            // A person may have the name of a module.
            let is_person = graph.groups[row.group].is_people;
            let name = if is_person { format!("person.{}", row.name) } else { row.name.clone() };
            let mut operation = json!({ "action": action, "channel": channel_ref(&id), "tags": [{ "name": name }] });
            if link.kind == LinkKind::Tool && link.provider.is_some() {
                operation["reply"] = json!({ "channel": channel_ref(&format!("{id}.reply")) });
            }
            self.operations.insert(format!("{name}.{action}.{id}"), operation);
        }
    }
}

/// Returns the schema of the headers without which an event is undecodable (protocol §3).
fn event_headers() -> Value {
    let properties = json!({
        "content-type": { "const": "application/json" },
        "x-event-id": { "type": "string", "description": "A unique ID, by default a UUIDv7" },
        "x-node": { "type": "string", "description": "The publishing node" },
        "x-source": { "type": "string", "description": "The publishing module" },
        "x-time": { "type": "string", "format": "date-time" },
    });
    let required = Vec::from_iter(properties.as_object().into_iter().flat_map(Map::keys));
    json!({ "type": "object", "required": required, "properties": properties })
}

fn channel_ref(id: &str) -> Value {
    json!({ "$ref": format!("#/channels/{}", id.replace('>', "%3E")) })
}

/// Returns a schema in the form that it needs at `location`, or `None` if it would make the
/// document invalid there.
fn embed(text: &JsonText, location: &str) -> Option<Value> {
    let mut schema: Map<String, Value> = text.decode().ok()?;
    // The document decides the dialect and the base of references.
    schema.remove("$schema");
    schema.remove("$id");
    let mut schema = Value::Object(schema);
    adapt(&mut schema, location)?;

    let is_resolved = |pointer: &str| schema.pointer(&decode_header(pointer)).is_some();
    let mut pending = vec![&schema];
    while let Some(value) = pending.pop() {
        if let Some(reference) = value.get("$ref") {
            reference.as_str()?.strip_prefix(location).filter(|pointer| is_resolved(pointer))?;
        }
        pending.extend(value.as_array().into_iter().flatten());
        pending.extend(value.as_object().into_iter().flat_map(Map::values));
    }
    Some(schema)
}

/// Moves references to `location`, and writes tuples as in draft 7.
fn adapt(value: &mut Value, location: &str) -> Option<()> {
    let object = match value {
        Value::Object(object) => object,
        Value::Array(items) => return items.iter_mut().try_for_each(|it| adapt(it, location)),
        _ => return Some(()),
    };
    let is_draft_4 = ["exclusiveMinimum", "exclusiveMaximum"]
        .iter()
        .any(|keyword| object.get(*keyword).is_some_and(Value::is_boolean));
    if is_draft_4 {
        return None;
    }
    // Parsers follow every `$ref`, even in an example, and would read the files that it names.
    if let Some(reference) = object.get_mut("$ref") {
        *reference = format!("{location}{}", reference.as_str()?.strip_prefix('#')?).into();
    }
    if object.get("prefixItems").is_some_and(Value::is_array) {
        let tuple = object.remove("prefixItems")?;
        if let Some(rest) = object.insert("items".to_owned(), tuple) {
            object.insert("additionalItems".to_owned(), rest);
        }
    }
    object.values_mut().try_for_each(|value| adapt(value, location))
}
