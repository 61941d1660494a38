//! `mesh tool`.

use std::fmt;
use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_core::catalog::CatalogEntry;
use mesh_core::identity::Principal;
use mesh_core::name::NameError;
use mesh_core::text::Printable;
use mesh_core::time::parse_duration;
use mesh_core::tool::{ToolFailure, ToolRef};
use mesh_deploy::Project;
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::time::timeout;

use crate::client::{
    CallError, CallErrorKind, Client, CredentialFiles, DEFAULT_TIMEOUT, JsonInput, Role,
};
use crate::runtime::until_interrupted;
use crate::select::{ClientArgs, Options, Selected, UrlArgs};
use crate::shell::style::STRONG;
use crate::shell::{CommandOutput, Exit, Failure, Shell, json, table};
use crate::standalone::{self, Standalone};

/// How long `call` waits for the catalogue, which it can work without.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// List, describe and call the tools that you may use.
///
/// In the directory of a mesh, it acts as the person `operator`, whom `mesh init` puts in the mesh
/// file, unless an option or the environment selects something else.
#[derive(Debug, Args)]
pub(crate) struct ToolArgs {
    #[command(subcommand)]
    command: ToolCommand,
}

#[derive(Debug, Subcommand)]
enum ToolCommand {
    /// List the tools that you may call.
    List(RouteArgs),
    /// Show a tool's description, timeout and JSON Schemas.
    Describe {
        /// The tool, as MODULE.TOOL.
        tool: ToolRef,
        #[command(flatten)]
        route: RouteArgs,
    },
    Call(Call),
}

/// Call a tool, and print its output as one line of JSON.
///
/// Exits with 1 if the tool replies with a failure, and with 2 after any other error.
#[derive(Debug, Args)]
struct Call {
    /// The tool, as MODULE.TOOL.
    tool: ToolRef,
    #[command(flatten)]
    input: JsonInput,
    /// How long to wait for the reply. Default: the timeout in the tool's manifest, or 30s if the
    /// controller is not running.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    route: RouteArgs,
}

pub(crate) fn run(args: &ToolArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let (ToolCommand::List(route)
    | ToolCommand::Describe { route, .. }
    | ToolCommand::Call(Call { route, .. })) = &args.command;
    let caller = match route.select(shell) {
        Ok(caller) => caller,
        Err(error) => return Ok(report(error, CallErrorKind::Connection, shell)),
    };
    let list = async {
        match &caller {
            Caller::Person(files) => with_client(files, async |client| client.tools().await).await,
            Caller::Standalone(_) => Err(standalone::no_catalogue().into()),
        }
    };
    match &args.command {
        ToolCommand::List(_) => {
            finish(list, shell, |tools, shell| shell.print(&ToolList { tools }))
        }
        ToolCommand::Describe { tool, .. } => {
            finish(list, shell, |tools, shell| describe(tool, &tools, shell))
        }
        ToolCommand::Call(args) => {
            let input = match args.input.read() {
                Ok(input) => input,
                Err(error) => return Ok(report(error, CallErrorKind::Invalid, shell)),
            };
            let send = async {
                match &caller {
                    Caller::Person(files) => {
                        with_client(files, async |client| call(client, args, &input).await).await
                    }
                    Caller::Standalone(bus) => call_standalone(bus, args, &input).await,
                }
            };
            finish(send, shell, |output, shell| {
                shell.print_raw(format!("{}\n", json::compact(&output)).as_bytes()).map(drop)
            })
        }
    }
}

#[derive(Debug, Args)]
struct RouteArgs {
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    url: UrlArgs,
}

enum Caller {
    Person(CredentialFiles),
    Standalone(Box<Standalone>),
}

impl RouteArgs {
    fn select(&self, shell: &mut Shell) -> Result<Caller, Failure> {
        let options = Options { mesh: None, url: Some(&self.url), client: Some(&self.client) };
        match options.select(Role::Person, shell)? {
            Selected::Credential(files) => Ok(Caller::Person(files)),
            Selected::Url(bus) => Ok(Caller::Standalone(bus)),
            Selected::Directory(project) => operator(&project).map(Caller::Person),
        }
    }
}

/// Returns the credential of the person `operator`.
fn operator(project: &Project) -> Result<CredentialFiles, Failure> {
    // This reports state that another version has written.
    project.files()?;
    let file = project.credential_file(Project::OPERATOR).ok().filter(|file| file.exists());
    let missing = "the mesh in this directory has no credential for the person `operator`";
    let credential = file.ok_or_else(|| Failure::new(missing, Role::Person.hint()))?;
    let files = CredentialFiles { credential, identity: None };
    Role::Person.check(&files).map(|()| files)
}

/// Connects, runs `request`, and closes the connection.
async fn with_client<T>(
    files: &CredentialFiles,
    request: impl AsyncFnOnce(&Client) -> Result<T, CallError>,
) -> Result<T, CallError> {
    let client = Client::connect(files).await?;
    let result = request(&client).await;
    client.close().await;
    result
}

/// A standalone bus has no catalogue, and does not check who the caller is.
async fn call_standalone(
    bus: &Standalone,
    args: &Call,
    input: &RawValue,
) -> Result<Box<RawValue>, CallError> {
    let invalid =
        |error: NameError| Failure::new(error.to_string(), "this is a bug; please report it");
    let caller = Principal::Person { name: "operator".parse().map_err(invalid)? };
    let client = Client::new(bus.connect(caller).await?)?;
    let result = client.call(&args.tool, input, args.timeout.unwrap_or(DEFAULT_TIMEOUT)).await;
    client.close().await;
    result
}

/// Awaits `request`, and prints its result.
fn finish<T>(
    request: impl Future<Output = Result<T, CallError>>,
    shell: &mut Shell,
    print: impl FnOnce(T, &mut Shell) -> Result<(), Failure>,
) -> Result<Exit, Failure> {
    until_interrupted(async {
        match request.await {
            Ok(output) => print(output, shell).map(|()| Exit::Success),
            Err(CallError { kind, message, hint, failure }) => {
                shell.print_error(&FailedCall {
                    error: Failure::new(message, hint),
                    kind,
                    failure,
                });
                Ok(if kind == CallErrorKind::ToolFailed { Exit::Failed } else { Exit::Error })
            }
        }
    })
}

/// Prints an error that occurred before connecting.
fn report(error: Failure, kind: CallErrorKind, shell: &mut Shell) -> Exit {
    shell.print_error(&FailedCall { error, kind, failure: None });
    Exit::Error
}

fn describe(tool: &ToolRef, tools: &[CatalogEntry], shell: &mut Shell) -> Result<(), Failure> {
    let entry = find(tool, tools).ok_or_else(|| {
        Failure::new(format!("{tool} is not one of your tools"), suggestion(tool, tools))
    })?;
    shell.print(&Description(entry))
}

async fn call(client: &Client, args: &Call, input: &RawValue) -> Result<Box<RawValue>, CallError> {
    let tool = &args.tool;
    let catalog = timeout(LOOKUP_TIMEOUT, client.tools()).await.ok().and_then(Result::ok);
    let entry = catalog.as_ref().and_then(|tools| find(tool, tools));
    let default = entry.map_or(DEFAULT_TIMEOUT, |entry| Duration::from_millis(entry.timeout_ms));
    let mut result = client.call(tool, input, args.timeout.unwrap_or(default)).await;
    // The broker cannot distinguish a misspelt name from a forbidden or stopped tool.
    if let Err(error) = &mut result
        && matches!(error.kind, CallErrorKind::Denied | CallErrorKind::NoResponders)
        && let (Some(tools), None) = (&catalog, entry)
    {
        error.hint = format!("{tool} is not one of your tools; {}", suggestion(tool, tools));
    }
    result
}

fn find<'a>(tool: &ToolRef, tools: &'a [CatalogEntry]) -> Option<&'a CatalogEntry> {
    tools.iter().find(|entry| entry.name() == *tool)
}

/// Returns the hint for a tool that is not in the person's catalogue.
fn suggestion(tool: &ToolRef, tools: &[CatalogEntry]) -> String {
    let name = tool.to_string();
    let distance = |other: &String| strsim::damerau_levenshtein(other, &name);
    let closest = tools.iter().map(|entry| entry.name().to_string()).min_by_key(distance);
    match closest.filter(|other| distance(other) <= 2) {
        Some(other) => format!("did you mean {other}?"),
        None => "see `mesh tool list`, or ask the operator for access".to_owned(),
    }
}

/// A [`Failure`] with additional keys in its JSON form.
#[derive(Debug, Serialize)]
struct FailedCall {
    #[serde(flatten)]
    error: Failure,
    kind: CallErrorKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<Box<ToolFailure>>,
}

impl CommandOutput for FailedCall {
    const SCHEMA: &'static str = Failure::SCHEMA;
}

impl fmt::Display for FailedCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)
    }
}

#[derive(Debug, Serialize)]
struct ToolList {
    tools: Vec<CatalogEntry>,
}

impl CommandOutput for ToolList {
    const SCHEMA: &'static str = "mesh.tool.list/1";
}

impl fmt::Display for ToolList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.tools.is_empty() {
            return writeln!(f, "no tools; ask the operator for access");
        }
        let rows = self.tools.iter().map(|entry| {
            let summary = entry.description.trim().lines().next().unwrap_or_default();
            [entry.name().to_string(), Printable(summary).to_string()]
        });
        table::write(f, ["TOOL", "DESCRIPTION"], rows)
    }
}

#[derive(Debug, Serialize)]
struct Description<'a>(&'a CatalogEntry);

impl CommandOutput for Description<'_> {
    const SCHEMA: &'static str = "mesh.tool.describe/1";
}

impl fmt::Display for Description<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entry = self.0;
        writeln!(f, "{STRONG}{}{STRONG:#}", entry.name())?;
        entry.description.lines().try_for_each(|line| writeln!(f, "{}", Printable(line)))?;
        writeln!(f, "\ntimeout: {:?}", Duration::from_millis(entry.timeout_ms))?;
        writeln!(f, "repeatable: {}", if entry.repeatable { "yes" } else { "no" })?;
        for (label, schema) in [("input", Some(&entry.input)), ("output", entry.output.as_ref())] {
            let Some(schema) = schema else { continue };
            let text = serde_json::to_string_pretty(schema).unwrap_or_default();
            write!(f, "{label}: ")?;
            text.lines().try_for_each(|line| writeln!(f, "{}", Printable(line)))?;
        }
        Ok(())
    }
}
