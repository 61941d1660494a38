//! The manifest that a service's code declares.
//!
//! It is written as TOML and then parsed, so code and files are validated by the same rules.

use mesh_core::name::ModuleName;
use mesh_manifest::ModuleManifest;
use serde::{Deserialize, Serialize};

use crate::error::Error;

/// The fields of a manifest, in the order in which they are written.
#[derive(Deserialize, Serialize)]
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
}

#[derive(Deserialize, Serialize)]
struct Tool {
    name: String,
    description: String,
}

fn first_version() -> String {
    "0.1.0".to_owned()
}

impl Declaration {
    /// Returns the manifest, and the text of its file.
    pub(crate) fn into_manifest(mut self) -> Result<(ModuleManifest, String), Error> {
        let module = ModuleName::new(&self.name).map_err(Error::invalid)?;
        let tools = self.tools.iter_mut().map(|tool| &mut tool.name);
        for name in self.emits.iter_mut().chain(tools) {
            *name = module.strip_from(name).unwrap_or(name).to_owned();
        }
        let text = toml::to_string(&self).map_err(Error::invalid)?;
        let manifest = ModuleManifest::parse(&format!("{module}.toml"), &text);
        Ok((manifest.map_err(mesh_service::Error::Invalid)?, text))
    }
}
