//! The catalogue, which lists the tools that a person may call (protocol §6).
//!
//! Callers use it like any tool, as `mesh-catalog.catalog_tools`. The controller serves it.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::name::{ModuleName, PersonName, ToolName};
use crate::subject::Filter;
use crate::tool::ToolRef;

/// The module name under which the controller serves the catalogue. No manifest may use it.
pub const MODULE: &str = "mesh-catalog";
/// The catalogue's only tool.
pub const TOOL: &str = "catalog_tools";
/// The subject of the catalogue's requests.
pub const SUBJECT: &str = "mesh.tools.mesh-catalog.catalog_tools";

/// Returns `mesh-catalog.catalog_tools`.
#[must_use]
pub fn tool() -> ToolRef {
    ToolRef { module: ModuleName::from_checked(MODULE), tool: ToolName::from_checked(TOOL) }
}

/// Returns the filter that matches only [`SUBJECT`].
#[must_use]
pub fn filter() -> Filter {
    Filter::from_checked(SUBJECT.to_owned())
}

/// The catalogue's input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogRequest {
    /// The person whose tools are listed, who must be the caller.
    pub person: PersonName,
    /// The previous page's [`next`](CatalogPage::next). Default: the first page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// Asks for a [`ReadingPart`] instead of the tools.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inspect: Option<InspectRequest>,
}

/// A request for a part of a *reading*: the controller's answer to a query about the running mesh.
/// It needs an `inspect` grant in the mesh file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InspectRequest {
    /// What to read.
    pub query: Value,
    /// The [reading](ReadingPart::reading) of the previous reply. Default: a recent one.
    pub reading: Option<u32>,
    /// The number of its bytes that the caller already has.
    #[serde(default)]
    pub offset: usize,
}

/// The reply to an [`InspectRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadingPart {
    /// The reading's ID, or `None` while the person's previous query is unfinished.
    pub reading: Option<u32>,
    /// The next part of its JSON text. It is empty until the reading has been taken.
    pub text: String,
    /// Whether this is the last part.
    pub done: bool,
}

/// The catalogue's output: as many tools as fit in one reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogPage {
    /// The tools, sorted by module and name. The catalogue does not list itself.
    pub tools: Vec<CatalogEntry>,
    /// The cursor for the next page, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// A tool, as its module's manifest describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CatalogEntry {
    /// The module that serves the tool.
    pub module: ModuleName,
    /// The tool's name.
    pub tool: ToolName,
    /// A description for callers.
    pub description: String,
    /// The JSON Schema of the input, always an object with `properties`.
    pub input: Map<String, Value>,
    /// The JSON Schema of the output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<Map<String, Value>>,
    /// Whether the tool is idempotent.
    pub repeatable: bool,
    /// How long a caller should wait for the reply, in milliseconds.
    pub timeout_ms: u64,
}

impl CatalogEntry {
    /// Returns `<module>.<tool>`.
    #[must_use]
    pub fn name(&self) -> ToolRef {
        ToolRef { module: self.module.clone(), tool: self.tool.clone() }
    }
}
