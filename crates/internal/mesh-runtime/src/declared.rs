//! The module's manifest, against which each of its requests is checked.

use std::fmt::{self, Display};
use std::{env, fs};

use mesh_core::event::EventPattern;
use mesh_core::name::{EventName, ToolName};
use mesh_core::port::ErrorKind;
use mesh_core::tool::ToolRef;
use mesh_manifest::ModuleManifest;
use mesh_sdk::SubscribeOptions;

use crate::error::Error;
use crate::ordering_key;

pub(crate) struct Declared {
    pub(crate) manifest: ModuleManifest,
    pub(crate) source: ManifestSource,
}

/// Where the manifest comes from, and so where the user changes it.
pub(crate) enum ManifestSource {
    File(String),
    Service,
}

impl Display for ManifestSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => f.write_str(path),
            Self::Service => f.write_str("the `Service`"),
        }
    }
}

impl Declared {
    pub(crate) fn read(path: String) -> Result<Self, Error> {
        // A host provides the manifest as it was applied. The module's own copy may be missing on this
        // node, or belong to another release.
        let path = env::var("MESH_MANIFEST").unwrap_or(path);
        let text = fs::read_to_string(&path)
            .map_err(|error| Error::invalid(format!("cannot read the manifest {path}: {error}")))?;
        let manifest = ModuleManifest::parse(&path, &text).map_err(Error::invalid)?;
        Ok(Self { manifest, source: ManifestSource::File(path) })
    }

    pub(crate) fn own_event(&self, name: &str) -> Result<&EventName, Error> {
        let ModuleManifest { name: module, emits, .. } = &self.manifest;
        module.find_own(name, emits).ok_or_else(|| self.undeclared(name, "emits", emits.iter()))
    }

    pub(crate) fn called_tool(&self, name: &str) -> Result<&ToolRef, Error> {
        let calls = &self.manifest.calls;
        let tool = calls.iter().find(|tool| tool.to_string() == name);
        tool.ok_or_else(|| self.undeclared(name, "calls", calls.iter()))
    }

    pub(crate) fn own_tool(&self, name: &str) -> Result<ToolName, Error> {
        let tools = Vec::from_iter(self.manifest.tools.iter().map(|tool| tool.name.clone()));
        let tool = self.manifest.name.find_own(name, &tools).cloned();
        tool.ok_or_else(|| self.undeclared(name, "tools", tools.iter()))
    }

    /// Refuses what the manifest lacks, even on a broker without permissions, so that the manifest
    /// is always complete.
    fn undeclared(&self, name: &str, key: &str, declared: impl Iterator<Item: Display>) -> Error {
        let source = &self.source;
        let declared: Vec<_> = declared.map(|name| name.to_string()).collect();
        let message = format!(
            "{name:?} is not declared; add it to `{key}` in {source}, which has {declared:?}"
        );
        Error::new(ErrorKind::Denied, message)
    }

    pub(crate) fn subscribe_options(
        &self,
        pattern: &str,
        ordered_by: Option<String>,
        schema: Option<&str>,
    ) -> Result<SubscribeOptions, Error> {
        let invalid = |error: &dyn Display| {
            let expected = "expected `<module>.<event>`, such as shop.order.*";
            Error::invalid(format!("invalid event pattern {pattern:?}: {error}; {expected}"))
        };
        EventPattern::new(pattern).map_err(|error| invalid(&error))?;
        let options = SubscribeOptions::try_from(pattern).map_err(|error| invalid(&error))?;
        let Some(pointer) = ordered_by else { return Ok(options) };
        let pointer = pointer.parse().map_err(Error::invalid)?;
        if !self.manifest.delivery.ordered {
            let remedy = format!("set `ordered = true` under `[delivery]` in {}", self.source);
            return Err(Error::invalid(format!("cannot order {pattern} by key: {remedy}")));
        }
        let schema = schema.and_then(|schema| serde_json::from_str(schema).ok());
        if schema.is_some_and(|schema| !ordering_key::may_exist(&pointer, &schema)) {
            return Err(Error::invalid(format!(
                "cannot order {pattern} by {pointer}: the type of its payload has no such field; \
                 correct the key, or add the field to the type"
            )));
        }
        Ok(options.ordered_by_pointer(pointer))
    }
}
