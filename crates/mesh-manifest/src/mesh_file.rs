//! The mesh file: nodes, assignments and people.

use mesh_core::credential::{LegacyModules, Successors};
use mesh_core::name::{ConsumerName, ModuleName, NodeName, PersonName};
use mesh_core::time::Timestamp;
use mesh_core::tool::ToolRef;

use super::bus::read_bus;
use super::bus::read_choice;
use super::field::{
    Field, expect_distinct_when_folded, expect_unique, read_file, strings, strings_at_key,
};
use super::module::{read_module_name, read_tool_ref};
use super::realms::read_realms;
use super::sdk::read_sdks;
use super::source::Source;
use super::successors::read_successors;
use super::{Bus, Diagnostic, DiagnosticKind, Diagnostics, Realm, Sdk, Severity};

/// A parsed mesh file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MeshFile {
    /// The nodes.
    pub nodes: Vec<NodeName>,
    /// The nodes that have `builder = true`, and may therefore take build requests.
    pub builders: Vec<NodeName>,
    /// The assignments of modules to nodes.
    pub assignments: Vec<Assignment>,
    /// The people who may call tools.
    pub people: Vec<Person>,
    /// The SDKs that manifests may name, besides the [built-in ones](Sdk::built_in_capabilities).
    pub sdks: Vec<Sdk>,
    /// The federation realms hosted on the mesh's server.
    pub realms: Vec<Realm>,
    /// The server configuration.
    pub bus: Bus,
    /// The directory from which modules read their credentials, relative to the mesh file. Default:
    /// `.mesh/credentials`.
    pub credentials: Option<String>,
    pub(super) source: Source,
}

/// A module and the nodes that run it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Assignment {
    /// The module.
    pub module: ModuleName,
    /// The manifest path, relative to the mesh file.
    pub manifest: String,
    /// The nodes that run the module. May be empty.
    pub nodes: Vec<NodeName>,
    /// Whether the module implements only the legacy AMQP protocol (protocol §7). Default: `false`.
    /// It has no effect on NATS.
    pub legacy: bool,
    /// The consumer that the nodes share, so that one of them handles each event. It is the key
    /// `consumer`, or the module's name with `shared = true`. By default, each node receives a copy
    /// through its own consumer, `<node>_<module>`. Only for NATS.
    pub consumer: Option<ConsumerName>,
    /// The key `shared`, if it is present.
    pub shared: Option<bool>,
    /// The time from which a new consumer receives retained events. `"oldest"` is the Unix epoch.
    /// The default, `"new"`, is `None`. Only for NATS.
    pub start_from: Option<Timestamp>,
    /// The key `for`: the modules for which a bridge with this module's credential may take queues.
    pub successors: Successors,
}

/// A person and their access.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Person {
    /// The person's name.
    pub name: PersonName,
    /// The tools that a person may call.
    pub access: Access,
    /// `inspect`: what the person may read through the controller. Default: nothing, even for an
    /// administrator.
    pub inspect: Option<Inspect>,
}

/// What a person may read about a running mesh. Each grant includes the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Inspect {
    /// The status, and which events are dead letters.
    Status,
    /// Also the headers and bodies of dead letters, the errors of handlers and the output of modules.
    Contents,
}

impl Inspect {
    /// Returns the value in the mesh file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Status => "status",
            Self::Contents => "contents",
        }
    }
}

/// The tools that a person may call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Access {
    /// All tools except the two provisioning tools.
    Administrator,
    /// Only the listed tools.
    Tools(Vec<ToolRef>),
}

impl MeshFile {
    /// Parses a mesh file. `file` is the name used in diagnostics.
    ///
    /// # Errors
    /// Returns every [`Diagnostic`] found, in file order.
    pub fn parse(file: &str, text: &str) -> Result<Self, Diagnostics> {
        read_file(file, text, read_mesh_file)
    }

    /// Returns the file name given to [`parse`](Self::parse).
    #[must_use]
    pub fn file(&self) -> &str {
        &self.source.file
    }

    /// Returns what `person` may read through the controller.
    #[must_use]
    pub fn inspect_grant(&self, person: &PersonName) -> Option<Inspect> {
        self.people.iter().find(|entry| entry.name == *person)?.inspect
    }

    /// Returns the modules that an assignment or the `[bus]` table marks as legacy.
    #[must_use]
    pub fn legacy_modules(&self) -> LegacyModules {
        if self.bus.legacy {
            return LegacyModules::All;
        }
        let marked = self.assignments.iter().filter(|assignment| assignment.legacy);
        LegacyModules::Listed(marked.map(|assignment| assignment.module.clone()).collect())
    }

    /// Returns the line and column, from 1, of the field at `path` or of its closest ancestor.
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

    /// Creates the diagnostic for an unreadable manifest `file` of the assignment at `index`.
    #[must_use]
    pub fn unreadable_manifest(&self, index: usize, file: &str, error: &str) -> Diagnostic {
        let kind = DiagnosticKind::Unreadable { file: file.to_owned(), error: error.to_owned() };
        self.diagnostic(Severity::Error, &format!("assignments[{index}].manifest"), kind)
    }
}

fn read_mesh_file(root: &Field<'_>) -> Option<MeshFile> {
    root.expect_keys(
        &["nodes"],
        &["assignments", "people", "sdks", "realms", "bus", "credentials"],
    );
    let nodes = root.get("nodes").tables(&["name"], &["builder"]);
    let builders = nodes.iter().filter(|table| table.get("builder").bool() == Some(true));
    let assignments = root.get("assignments").tables(
        &["module", "manifest", "nodes"],
        &["legacy", "consumer", "shared", "start_from", "for"],
    );
    let people = root.get("people").tables(&["name"], &["administrator", "tools", "inspect"]);
    for (tables, key) in [(&nodes, "name"), (&assignments, "module"), (&people, "name")] {
        expect_unique(strings_at_key(tables, key));
    }
    expect_distinct_when_folded(assignments.iter().flat_map(|table| {
        let module = table.get("module").peek().unwrap_or_default();
        let nodes = strings(&table.get("nodes")).into_iter();
        nodes.map(move |(node, field)| (format!("{node}_{module}"), field))
    }));
    Some(MeshFile {
        nodes: nodes.iter().filter_map(|table| table.get("name").parse()).collect(),
        builders: builders.filter_map(|table| table.get("name").peek()?.parse().ok()).collect(),
        assignments: assignments.iter().filter_map(read_assignment).collect(),
        people: people.iter().filter_map(read_person).collect(),
        sdks: read_sdks(&root.get("sdks")),
        realms: read_realms(&root.get("realms")),
        bus: read_bus(&root.get("bus")),
        credentials: root.get("credentials").text(),
        source: root.source(),
    })
}

fn read_assignment(table: &Field<'_>) -> Option<Assignment> {
    let module = read_module_name(&table.get("module"));
    let manifest = table.get("manifest").text();
    let nodes = table.get("nodes").list(Field::parse);
    let legacy = table.get("legacy").bool().unwrap_or_default();
    let shared = table.get("shared").bool();
    let consumer = read_consumer(table, shared, module.as_ref());
    let start_from = read_start(&table.get("start_from"));
    let successors = read_successors(&table.get("for"));
    Some(Assignment {
        module: module?,
        manifest: manifest?,
        nodes,
        legacy,
        consumer,
        shared,
        start_from,
        successors,
    })
}

fn read_consumer(
    table: &Field<'_>,
    shared: Option<bool>,
    module: Option<&ModuleName>,
) -> Option<ConsumerName> {
    let field = table.get("consumer");
    let consumer: ConsumerName = match shared {
        Some(true) if field.value.is_none() => module?.as_str().parse().ok()?,
        _ => field.parse()?,
    };
    field.check(match consumer.as_str() {
        _ if shared == Some(false) => Err(DiagnosticKind::UnsharedConsumer),
        "cutover" => Err(DiagnosticKind::ReservedConsumer(consumer)),
        _ => Ok(consumer),
    })
}

fn read_start(field: &Field<'_>) -> Option<Timestamp> {
    match field.text()?.as_str() {
        "new" => None,
        "oldest" => Some(Timestamp::from_millis(0)),
        time => field.check(time.parse().or(Err(DiagnosticKind::StartFrom))),
    }
}

fn read_person(table: &Field<'_>) -> Option<Person> {
    table.value?.as_table()?;
    let name = table.get("name").parse();
    let tools = table.get("tools");
    let grant = table.get("inspect");
    let inspect =
        read_choice(&grant, [Inspect::Status, Inspect::Contents].map(|it| (it.as_str(), it)));
    let access = match (table.get("administrator").bool(), tools.value) {
        (Some(true), None) => Access::Administrator,
        (Some(false) | None, Some(_)) => Access::Tools(tools.list(read_tool_ref)),
        (Some(false) | None, None) if grant.value.is_some() => Access::Tools(Vec::new()),
        _ => return table.check(Err(DiagnosticKind::Access)),
    };
    Some(Person { name: name?, access, inspect })
}
