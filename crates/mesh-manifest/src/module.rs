//! Module manifests.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::catalog;
use mesh_core::credential::Successors;
use mesh_core::event::{DeliverySettings, EventPattern};
use mesh_core::json::JsonText;
use mesh_core::name::{
    EventName, ModuleName, NameError, NameErrorKind, ProvisionName, SdkName, SeatName, ToolName,
};
use mesh_core::provision::is_reserved_tool;
use mesh_core::subject::MAX_SUBJECT_BYTES;
use mesh_core::time::parse_duration;
use mesh_core::tool::ToolRef;
use serde_json::{Map, Number, Value, json};
use toml::de::{DeTable, DeValue};

use super::delivery::read_delivery;
use super::field::{
    Field, as_i64, expect_distinct_when_folded, expect_unique, read_file, strings, strings_at_key,
};
use super::run::{Run, read_run};
use super::source::Source;
use super::successors::read_successors;
use super::{Diagnostic, DiagnosticKind, Diagnostics, Severity};

/// A parsed module manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ModuleManifest {
    /// The module's name.
    pub name: ModuleName,
    /// The module's version, in any format.
    pub version: String,
    /// The SDK that the module is written with. Without it, no capabilities are checked.
    pub sdk: Option<SdkName>,
    /// The events that the module emits.
    pub emits: Vec<EventName>,
    /// The JSON Schemas of some or all of those events. They are documentation, and not enforced.
    pub schemas: BTreeMap<EventName, JsonText>,
    /// The events that the module consumes.
    pub consumes: Vec<EventPattern>,
    /// The tools that the module calls.
    pub calls: Vec<ToolRef>,
    /// The tools that the module serves.
    pub tools: Vec<Tool>,
    /// The resources that the module provides.
    pub provides: Vec<Provision>,
    /// The resources that the module requires.
    pub requires: Vec<Requirement>,
    /// The seats that the module claims. Each seat has one holder per mesh.
    pub claims: Vec<SeatName>,
    /// The retry, timeout and flow-control settings of the module's event handlers.
    pub delivery: DeliverySettings,
    /// The process that hosts run. Without it, the operator starts the module.
    pub run: Option<Run>,
    /// The key `for` of a bridge, which its [assignment](super::Assignment::successors) must repeat.
    pub successors: Successors,
    pub(super) source: Source,
}

/// A resource, such as a database, that a module provides. Each module that requires it (a
/// consumer) gets its own instance.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Provision {
    /// The provision name.
    pub name: ProvisionName,
    /// The names of the fields in the credential that a consumer receives. It must have exactly
    /// these.
    pub credential: Vec<String>,
}

/// A resource that a module requires.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Requirement {
    /// The provision name.
    pub provision: ProvisionName,
    /// The provider, if specified. Required when several modules offer the provision.
    pub from: Option<ModuleName>,
    /// The JSON object that the consumer passes to the provider.
    pub contributes: JsonText,
}

impl ModuleManifest {
    /// Parses a manifest. `file` is the name used in diagnostics.
    ///
    /// # Errors
    /// Returns every [`Diagnostic`] found, in file order.
    pub fn parse(file: &str, text: &str) -> Result<Self, Diagnostics> {
        read_file(file, text, read_manifest)
    }

    /// Returns the file name given to [`parse`](Self::parse).
    #[must_use]
    pub fn file(&self) -> &str {
        &self.source.file
    }

    /// Returns the line and column, from 1, of the field at `path` or of its closest ancestor.
    ///
    /// ```
    /// use mesh_manifest::ModuleManifest;
    ///
    /// let text = "name = 'mail'\nversion = '1'\nemits = ['sent', 'read']";
    /// let mail = ModuleManifest::parse("mail.toml", text)?;
    /// assert_eq!(mail.location("emits[1]"), (3, 18));
    /// # Ok::<(), mesh_manifest::Diagnostics>(())
    /// ```
    #[must_use]
    pub fn location(&self, path: &str) -> (usize, usize) {
        let found = self.source.locate(path);
        (found.line, found.column)
    }

    /// Creates a diagnostic for the field at `path`.
    #[must_use]
    pub fn diagnostic(&self, severity: Severity, path: &str, kind: DiagnosticKind) -> Diagnostic {
        self.source.diagnostic(severity, path, kind)
    }

    /// Returns the named tool.
    #[must_use]
    pub fn tool(&self, name: &ToolName) -> Option<&Tool> {
        self.tools.iter().find(|tool| tool.name == *name)
    }
}

fn read_manifest(root: &Field<'_>) -> Option<ModuleManifest> {
    root.expect_keys(
        &["name", "version"],
        &[
            "emits", "consumes", "calls", "tools", "provides", "requires", "claims", "delivery",
            "run", "sdk", "schemas", "for",
        ],
    );
    let name = read_module_name(&root.get("name"));
    let version = root.get("version").text();
    let module = root.get("name").peek().unwrap_or_default();

    let emits = root.get("emits").list(|field| {
        let event: EventName = field.parse()?;
        let length = format!("mesh.events.{module}.{event}").len();
        if length > MAX_SUBJECT_BYTES {
            field.error(DiagnosticKind::SubjectTooLong(length));
        }
        Some(event)
    });
    expect_distinct_when_folded(strings(&root.get("emits")));
    let calls = root.get("calls").list(|field| {
        let tool = read_tool_ref(field)?;
        if tool.module.as_str() == module {
            field.error(DiagnosticKind::OwnTool(tool.clone()));
        }
        Some(tool)
    });

    let tools = root
        .get("tools")
        .tables(&["name", "description"], &["input", "output", "repeatable", "timeout"]);
    let provides = root.get("provides").tables(&["name", "credential"], &[]);
    let requires = root.get("requires").tables(&["provision"], &["from", "contributes"]);
    expect_unique(strings_at_key(&tools, "name"));
    expect_distinct_when_folded(strings_at_key(&tools, "name"));
    expect_unique(strings_at_key(&provides, "name"));
    expect_unique(strings_at_key(&requires, "provision"));

    let delivery = read_delivery(&root.get("delivery"));

    // The fields that use `?` come last, so that an early return cannot skip the checks of the
    // others.
    Some(ModuleManifest {
        schemas: read_schemas(&root.get("schemas"), &emits),
        emits,
        calls,
        sdk: root.get("sdk").parse(),
        consumes: root.get("consumes").list(Field::parse),
        tools: tools.iter().filter_map(read_tool).collect(),
        provides: provides.iter().filter_map(read_provision).collect(),
        requires: requires.iter().filter_map(read_requirement).collect(),
        claims: root.get("claims").list(Field::parse),
        delivery,
        run: read_run(&root.get("run"), &delivery),
        successors: read_successors(&root.get("for")),
        source: root.source(),
        name: name?,
        version: version?,
    })
}

/// Reads the name of a manifest or an assignment. The catalogue's name is valid in subjects, so
/// [`ModuleName`] accepts it.
pub(super) fn read_module_name(field: &Field<'_>) -> Option<ModuleName> {
    if field.peek() == Some(catalog::MODULE) {
        let error = NameError::new("module name", NameErrorKind::Reserved);
        field.error(DiagnosticKind::Name { found: catalog::MODULE.to_owned(), error });
    }
    field.parse()
}

/// Reads a reference to a tool that a module or a person may call.
pub(super) fn read_tool_ref(field: &Field<'_>) -> Option<ToolRef> {
    let reference: ToolRef = field.parse()?;
    reject_reserved(field, &reference.tool);
    Some(reference)
}

fn reject_reserved(field: &Field<'_>, tool: &ToolName) {
    if is_reserved_tool(tool.as_str()) {
        field.error(DiagnosticKind::ReservedTool(tool.to_string()));
    }
}

fn read_schemas(table: &Field<'_>, emits: &[EventName]) -> BTreeMap<EventName, JsonText> {
    let read = |key: &str| {
        let field = table.get(key);
        let event = emits.iter().find(|event| event.as_str() == key);
        let event = field.check(event.ok_or(SchemaError::NotEmitted))?;
        Some((event.clone(), read_json(&field, Ok)?))
    };
    let keys = table.table().into_iter().flat_map(DeTable::keys);
    keys.filter_map(|key| read(key.get_ref())).collect()
}

fn read_tool(table: &Field<'_>) -> Option<Tool> {
    let name = table.get("name").parse().inspect(|name| reject_reserved(&table.get("name"), name));
    let description = table.get("description").text();
    let output = table.get("output");
    let output = output.value.and_then(|_| read_json(&output, Ok));
    let repeatable = table.get("repeatable").bool().unwrap_or(false);
    let timeout = table.get("timeout").convert(parse_timeout).unwrap_or(DEFAULT_TIMEOUT);
    let input = read_json(&table.get("input"), complete_input_schema)?;
    Some(Tool { name: name?, description: description?, input, output, repeatable, timeout })
}

fn read_provision(table: &Field<'_>) -> Option<Provision> {
    let credential = table.get("credential").list(Field::text);
    Some(Provision { name: table.get("name").parse()?, credential })
}

fn read_requirement(table: &Field<'_>) -> Option<Requirement> {
    let provision = table.get("provision").parse();
    let from = table.get("from").parse();
    let contributes = read_json(&table.get("contributes"), Ok)?;
    Some(Requirement { provision: provision?, from, contributes })
}

/// The tool timeout if the manifest sets none.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum tool timeout.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// A tool that a module serves.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tool {
    /// The name, unique within the module.
    pub name: ToolName,
    /// A description for callers.
    pub description: String,
    /// The JSON Schema of the input, always an object with `properties`.
    pub input: JsonText,
    /// The JSON Schema of the output.
    pub output: Option<JsonText>,
    /// Whether the tool is idempotent.
    pub repeatable: bool,
    /// The timeout, from 1 ms to [`MAX_TIMEOUT`].
    pub timeout: Duration,
}

/// The error for a table that is not valid JSON or not a valid schema.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SchemaError {
    /// A TOML date or time, which JSON cannot represent.
    #[error("dates and times cannot be represented in JSON")]
    Date,
    /// `nan` or `inf`.
    #[error("the number cannot be represented in JSON")]
    NotFinite,
    /// An input that is not an object.
    #[error("an input schema must have `type = \"object\"`")]
    NotAnObject,
    /// `properties` that is not a table.
    #[error("`properties` must be a table")]
    Properties,
    /// A string that does not contain a JSON object. Holds the parser's message.
    #[error("expected a table, or a JSON object in a string: {0}")]
    Json(String),
    /// A key of `[schemas]` that is not in `emits`.
    #[error("the module does not emit this event")]
    NotEmitted,
    /// A violation of the JSON Schema specification, which `mesh check` reports.
    #[error("invalid JSON Schema: {0}")]
    Invalid(String),
}

type JsonObject = Map<String, Value>;

/// Reads a JSON object from a table or a string, and applies `adjust`. The default is empty.
fn read_json(
    field: &Field<'_>,
    adjust: fn(JsonObject) -> Result<JsonObject, SchemaError>,
) -> Option<JsonText> {
    let object = match field.value {
        None => Ok(Map::new()),
        Some(DeValue::String(text)) => mesh_core::json::from_slice(text.as_bytes())
            .map_err(|error| SchemaError::Json(error.to_string())),
        Some(_) => json_object(field.table()?),
    };
    let encode = |object| JsonText::from_value(&object).map_err(|_| SchemaError::NotFinite);
    field.check(object.and_then(adjust).and_then(encode))
}

/// Adds `type = "object"` and empty `properties` to an input schema that omits them.
fn complete_input_schema(mut schema: JsonObject) -> Result<JsonObject, SchemaError> {
    if *schema.entry("type").or_insert_with(|| json!("object")) != "object" {
        return Err(SchemaError::NotAnObject);
    }
    if !schema.entry("properties").or_insert_with(|| json!({})).is_object() {
        return Err(SchemaError::Properties);
    }
    Ok(schema)
}

fn json_object(table: &DeTable<'_>) -> Result<JsonObject, SchemaError> {
    table
        .iter()
        .map(|(key, value)| Ok((key.get_ref().to_string(), json_value(value.get_ref())?)))
        .collect()
}

fn json_value(value: &DeValue<'_>) -> Result<Value, SchemaError> {
    match value {
        DeValue::String(text) => Ok(text.as_ref().into()),
        DeValue::Boolean(flag) => Ok((*flag).into()),
        DeValue::Integer(_) => as_i64(value).map(Value::from).ok_or(SchemaError::NotFinite),
        DeValue::Float(float) => {
            let number = float.as_str().parse().ok().and_then(Number::from_f64);
            number.map(Value::Number).ok_or(SchemaError::NotFinite)
        }
        DeValue::Datetime(_) => Err(SchemaError::Date),
        DeValue::Array(items) => items.iter().map(|item| json_value(item.get_ref())).collect(),
        DeValue::Table(table) => json_object(table).map(Value::Object),
    }
}

fn parse_timeout(text: &str) -> Result<Duration, DiagnosticKind> {
    let in_range = |timeout: &Duration| (Duration::from_millis(1)..=MAX_TIMEOUT).contains(timeout);
    parse_duration(text)
        .ok()
        .filter(in_range)
        .ok_or_else(|| DiagnosticKind::Timeout(text.to_owned()))
}
