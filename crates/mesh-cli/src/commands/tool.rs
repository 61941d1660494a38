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
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::time::timeout;

use crate::client::{
    CallError, CallErrorKind, Client, ClientArgs, DEFAULT_TIMEOUT, JsonInput, Role,
};
use crate::runtime::until_interrupted;
use crate::shell::style::STRONG;
use crate::shell::{CommandOutput, Exit, Failure, Shell, json, table};
use crate::standalone::{Standalone, UrlArgs};

/// How long `call` waits for the catalogue, which it can work without.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// List, describe and call the tools that you may use.
///
/// Without a credential or a context, a command in a mesh's directory acts as the person `operator`,
/// whom `mesh init` puts in the mesh file.
#[derive(Debug, Args)]
pub(crate) struct ToolArgs {
    #[command(subcommand)]
    command: ToolCommand,
}

#[derive(Debug, Subcommand)]
enum ToolCommand {
    /// List the tools that you may call.
    List(ClientArgs),
    /// Show a tool's description, timeout and JSON Schemas.
    Describe {
        /// The tool, as MODULE.TOOL.
        tool: ToolRef,
        #[command(flatten)]
        client: ClientArgs,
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
    client: ClientArgs,
    #[command(flatten)]
    url: UrlArgs,
}

pub(crate) fn run(args: &ToolArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let list = async |client: &Client| client.tools().await;
    match &args.command {
        ToolCommand::List(client) => {
            with_client(client, shell, list, |tools, shell| shell.print(&ToolList { tools }))
        }
        ToolCommand::Describe { tool, client } => {
            with_client(client, shell, list, |tools, shell| describe(tool, &tools, shell))
        }
        ToolCommand::Call(args) => {
            let input = match args.input.read() {
                Ok(input) => input,
                Err(error) => return Ok(report(error, CallErrorKind::Invalid, shell)),
            };
            let print = |output: Box<RawValue>, shell: &mut Shell| {
                shell.print_raw(format!("{}\n", json::compact(&output)).as_bytes()).map(drop)
            };
            let send = async |client: &Client| call(client, args, &input).await;
            match args.url.select(args.client.given(), shell) {
                Ok(Some(bus)) => finish(call_standalone(&bus, args, &input), shell, print),
                Ok(None) => with_client(&args.client, shell, send, print),
                Err(error) => Ok(report(error, CallErrorKind::Connection, shell)),
            }
        }
    }
}

/// Connects, runs `request`, and prints the result.
fn with_client<T>(
    args: &ClientArgs,
    shell: &mut Shell,
    request: impl AsyncFnOnce(&Client) -> Result<T, CallError>,
    print: impl FnOnce(T, &mut Shell) -> Result<(), Failure>,
) -> Result<Exit, Failure> {
    let files = match args.resolve(Role::PersonOrOperator) {
        Ok(files) => files,
        Err(error) => return Ok(report(error, CallErrorKind::Connection, shell)),
    };
    if args.defaults_to_other_mesh(&files) {
        let file = files.credential.display();
        shell.print_note(&format!("using {file}, which is not for the mesh in this directory"));
    }
    let connect_and_request = async {
        let client = Client::connect(&files).await?;
        let result = request(&client).await;
        client.close().await;
        result
    };
    finish(connect_and_request, shell, print)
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
