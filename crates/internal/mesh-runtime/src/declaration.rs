//! The manifest that a service's code declares.
//!
//! It is written as TOML and then parsed, so code and files are validated by the same rules.
//!
//! Its JSON Schemas come from the service's libraries, and are only documentation. One that is not
//! valid in a manifest is therefore left out, with a warning.

use std::collections::BTreeMap;

use mesh_core::name::ModuleName;
use mesh_manifest::ModuleManifest;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::error::Error;

/// The fields of a manifest, in the order in which they are written.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Declaration {
    name: String,
    #[serde(default = "first_version")]
    version: String,
    sdk: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    emits: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    consumes: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    calls: Vec<String>,
    #[serde(default, skip_serializing_if = "toml::Table::is_empty")]
    delivery: toml::Table,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tools: Vec<Tool>,
    #[serde(skip_deserializing, skip_serializing_if = "BTreeMap::is_empty")]
    schemas: BTreeMap<String, String>,
}

#[derive(Clone, Deserialize, Serialize)]
struct Tool {
    name: String,
    description: String,
    #[serde(skip_deserializing)]
    input: Option<String>,
    #[serde(skip_deserializing)]
    output: Option<String>,
}

/// A JSON Schema, and what it describes.
#[derive(Deserialize)]
pub(crate) struct Schema {
    of: Payload,
    /// The name of the event or the tool, as it is declared.
    name: String,
    text: String,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Payload {
    Data,
    Input,
    Output,
}

fn first_version() -> String {
    "0.1.0".to_owned()
}

impl Declaration {
    /// Returns the manifest, and the text of its file.
    pub(crate) fn into_manifest(mut self) -> Result<(ModuleManifest, String), Error> {
        let module = ModuleName::new(&self.name).map_err(Error::invalid)?;
        let local = |name: &str| module.strip_from(name).unwrap_or(name).to_owned();
        let tools = self.tools.iter_mut().map(|tool| &mut tool.name);
        for name in self.emits.iter_mut().chain(tools) {
            *name = local(name);
        }
        self.schemas = self.schemas.into_iter().map(|(name, text)| (local(&name), text)).collect();
        let text = toml::to_string(&self).map_err(Error::invalid)?;
        let manifest = ModuleManifest::parse(&format!("{module}.toml"), &text);
        Ok((manifest.map_err(mesh_service::Error::Invalid)?, text))
    }

    /// Returns the text of the manifest file, with each of the `schemas` that it can hold.
    pub(crate) fn into_file(mut self, schemas: Vec<Schema>) -> Result<String, Error> {
        let (_, mut text) = self.clone().into_manifest()?;
        for schema in schemas {
            match self.with_schema(&schema) {
                Ok(extended) => (self, text) = extended,
                Err(error) => {
                    let Schema { of, name, .. } = schema;
                    tracing::warn!(name, payload = ?of, "omitting a schema: {error}");
                }
            }
        }
        Ok(text)
    }

    fn with_schema(&self, schema: &Schema) -> Result<(Self, String), Error> {
        let text = compile(&schema.text)?;
        let mut extended = self.clone();
        let tool = extended.tools.iter_mut().find(|tool| tool.name == schema.name);
        match (schema.of, tool) {
            (Payload::Data, _) => _ = extended.schemas.insert(schema.name.clone(), text),
            (Payload::Input, Some(tool)) => tool.input = Some(text),
            (Payload::Output, Some(tool)) => tool.output = Some(text),
            (Payload::Input | Payload::Output, None) => return Err(Error::invalid("no such tool")),
        }
        let (_, file) = extended.clone().into_manifest()?;
        Ok((extended, file))
    }
}

/// Checks a schema as `mesh check` does, and returns it as readable text.
fn compile(text: &str) -> Result<String, Error> {
    let schema = mesh_core::json::from_slice(text.as_bytes());
    let mut schema: Map<String, Value> = schema.map_err(Error::invalid)?;
    // A recursive type is only a reference to its definition, but callers look for `properties`.
    let name = schema.get("$ref").and_then(|it| it.as_str()?.strip_prefix("#/$defs/"));
    if let Some(definition) = name.and_then(|name| schema.get("$defs")?[name].as_object().cloned())
    {
        schema.remove("$ref");
        schema.extend(definition);
    }
    let schema = Value::Object(schema);
    jsonschema::validator_for(&schema).map_err(Error::invalid)?;
    Ok(format!("{schema:#}"))
}
