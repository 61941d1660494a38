//! `mesh event`: publishes an event as a module, or watches events as the operator.

mod feed;

use std::error::Error;
use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

use clap::{Args, Subcommand};
use feed::{Feed, Item};
use mesh_admin::standalone;
use mesh_core::event::{Event, EventId, EventPattern};
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::name::EventName;
use mesh_core::port::{Connection, ErrorKind};
use mesh_core::text::Printable;
use mesh_core::topology::MeshSubject;
use mesh_deploy::{Project, error_chain};
use mesh_sdk::{Broker, OutgoingEvent, PublishError};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::args::MeshArgs;
use crate::client::{JsonInput, Role};
use crate::runtime::{self, until_interrupted};
use crate::select::{ClientArgs, Options, Selected, UrlArgs};
use crate::shell::{CommandOutput, Exit, Failure, Shell, json};
use crate::standalone::Bus;

/// Publish an event, or watch events as they are published.
#[derive(Debug, Args)]
pub(crate) struct EventArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Publish an event as a module, and wait for the broker's confirmation.
    Publish(PublishArgs),
    /// Print new events, one per line. Consumers still receive them.
    Tail(TailArgs),
}

#[derive(Debug, Args)]
struct PublishArgs {
    /// The event's name, such as shop.order.placed. With a credential, the module may be omitted.
    event: EventName,
    #[command(flatten)]
    data: JsonInput,
    /// The event ID. Consumers skip a repeat of the same name and ID. Default: a new UUID.
    #[arg(long)]
    id: Option<EventId>,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    url: UrlArgs,
}

#[derive(Debug, Args)]
struct TailArgs {
    /// Only events that match a pattern, written as in `consumes`: shop.order.placed or 'shop.>'.
    #[arg(value_name = "PATTERN")]
    patterns: Vec<EventPattern>,
    /// Exit after this many events.
    #[arg(long, value_name = "N")]
    count: Option<NonZeroU64>,
    #[command(flatten)]
    mesh: MeshArgs,
    #[command(flatten)]
    url: UrlArgs,
}

pub(crate) fn run(args: &EventArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    match &args.command {
        Command::Publish(args) => publish(args, shell),
        Command::Tail(args) => tail(args, shell),
    }
}

fn publish(args: &PublishArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let data = args.data.read()?;
    until_interrupted(async {
        let (connection, name) = connect_as_emitter(args, shell).await?;
        let (name, fallback) = candidate_names(connection.principal(), name);
        let broker = Broker::builder(connection).build();
        let broker = broker.map_err(|error| Failure::new(error.to_string(), "check the URL"))?;
        let publish = |name| {
            let event = OutgoingEvent::new(name);
            let event = if let Some(id) = &args.id { event.id(id.clone()) } else { event };
            broker.publish(event, &data)
        };
        let result = match (publish(name).await, fallback) {
            (Err(PublishError::Transport(error)), Some(name))
                if error.kind() == ErrorKind::Denied =>
            {
                publish(name).await
            }
            (result, _) => result,
        };
        broker.close(Duration::from_secs(1)).await;
        let id = result.map_err(|error| publish_failure(&error))?.id.to_string();
        shell.print(&Published { id }).map(|()| Exit::Success)
    })
}

/// Returns the connection of the emitting module, and the event's name within that module.
async fn connect_as_emitter(
    args: &PublishArgs,
    shell: &mut Shell,
) -> Result<(Connection, EventName), Failure> {
    let options = Options { mesh: None, url: Some(&args.url), client: Some(&args.client) };
    let bus = match options.select(Role::Module, shell)? {
        Selected::Url(bus) => bus,
        Selected::Credential(files) => return Ok((files.connect().await?, args.event.clone())),
        Selected::Directory(_) => {
            return Err(Failure::new("only a module can publish an event", Role::Module.hint()));
        }
    };
    let (module, name) = args.event.as_str().split_once('.').unwrap_or_default();
    let (Ok(module), Ok(name)) = (module.parse(), name.parse()) else {
        let message = format!("{} does not start with the name of a module", args.event);
        return Err(Failure::new(message, "write MODULE.EVENT, such as shop.order.placed"));
    };
    Ok((bus.connect(standalone::module(&module)).await?, name))
}

/// Returns the name to publish, and another to try if the broker denies it.
///
/// A name that starts with the module's means itself if the manifest declares it, and otherwise the
/// rest. The manifest is at hand only beside the mesh file. Asking the broker makes it log an error.
fn candidate_names(emitter: &Principal, name: EventName) -> (EventName, Option<EventName>) {
    let Principal::Module { module, .. } = emitter else { return (name, None) };
    let Some(Ok(rest)) = module.strip_from(name.as_str()).map(EventName::new) else {
        return (name, None);
    };
    let files = crate::args::open_project(".").and_then(|project| project.files()).ok();
    let assigned = files.as_ref().and_then(|files| files.mesh().module(module));
    let declared = assigned.and_then(|it| module.find_own(name.as_str(), &it.manifest.emits));
    if declared == Some(&rest) { (rest, Some(name)) } else { (name, Some(rest)) }
}

fn publish_failure(error: &PublishError) -> Failure {
    let kind = if let PublishError::Transport(error) = error { Some(error.kind()) } else { None };
    let hint = match kind {
        Some(ErrorKind::Denied) => {
            "use a name from the module's `emits`; with --url, give its user the permissions in \
             docs/reference/brokers.md"
        }
        Some(ErrorKind::NotFound) => "run `mesh apply` first; with --url, start a service",
        Some(ErrorKind::Full) => "check `mesh status` for a backlog, or raise `[bus.events]`",
        Some(ErrorKind::TooLarge | ErrorKind::Invalid) | None => "check the data and the ID",
        Some(ErrorKind::NoQuorum) => {
            "check the members with `mesh status`; repeating a publish is safe only with --id"
        }
        Some(_) => "the event may have been stored; repeating a publish is safe only with --id",
    };
    Failure::new(error_chain(error), hint)
}

#[derive(Debug, Serialize)]
struct Published {
    id: String,
}

impl CommandOutput for Published {
    const SCHEMA: &'static str = "mesh.event.publish/1";
}

impl fmt::Display for Published {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "published {}", Printable(&self.id))
    }
}

/// Installs no signal handler, so Ctrl-C also ends a blocked write. Nothing needs cleaning up.
fn tail(args: &TailArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let options = Options { mesh: Some(&args.mesh), url: Some(&args.url), client: None };
    let bus = match options.select(Role::Person, shell)? {
        Selected::Directory(project) => {
            note_unmatched(&args.patterns, &project, shell);
            Bus::Managed(project)
        }
        Selected::Url(bus) => Bus::Standalone(bus),
        Selected::Credential(_) => {
            let hint = "run this command on the controller's machine, with --mesh";
            return Err(Failure::new("a person's credential cannot read events", hint));
        }
    };
    let (items, mut receiver) = tokio::sync::mpsc::channel(64);
    let feed = Feed { items, bus };
    let runtime = runtime::new()?;
    let task = runtime.spawn(feed.run());
    let mut printed = 0;
    while let Some(item) = receiver.blocking_recv() {
        match item {
            Item::Note(note) => shell.print_note(&note),
            Item::Message(message) => match Line::decode(&message, &args.patterns) {
                Ok(Some(line)) => {
                    shell.print(&line)?;
                    printed += 1;
                }
                Ok(None) => {}
                Err(error) => shell.print_note(&format!("{}: {error}", message.subject())),
            },
        }
        if shell.is_stdout_closed || args.count.is_some_and(|count| printed == count.get()) {
            return Ok(Exit::Success);
        }
    }
    runtime.block_on(task).map_or(Ok(Exit::Error), |result| result.map(|()| Exit::Success))
}

/// Prints a note for each pattern that matches no event of the applied mesh, if that is readable.
fn note_unmatched(patterns: &[EventPattern], project: &Project, shell: &mut Shell) {
    let Ok(applied) = project.files() else { return };
    for pattern in patterns {
        let mut manifests = applied.mesh().modules().map(|module| &module.manifest);
        if !manifests.any(|it| it.emits.iter().any(|event| pattern.matches(&it.name, event))) {
            shell.print_note(&format!(
                "{pattern} matches no declared event; write MODULE.EVENT, where `*` matches one \
                 token and a final `>` the rest"
            ));
        }
    }
}

#[derive(Debug, Serialize)]
struct Line {
    time: String,
    event: String,
    id: String,
    node: String,
    data: Box<RawValue>,
}

impl Line {
    /// Returns `None` for a replayed dead letter, and for an event that matches no pattern.
    fn decode(message: &Message, only: &[EventPattern]) -> Result<Option<Self>, Box<dyn Error>> {
        let subject = MeshSubject::parse(message.subject())?;
        let MeshSubject::Event { module, event: name } = subject else { return Ok(None) };
        if !only.is_empty() && !only.iter().any(|pattern| pattern.matches(&module, &name)) {
            return Ok(None);
        }
        let event = Event::decode(message.headers().iter(), message.payload().clone())?;
        Ok(Some(Self {
            time: event.time().to_string(),
            event: format!("{module}.{name}"),
            id: event.id().to_string(),
            node: event.node().to_owned(),
            data: json::compact(event.data().decode()?),
        }))
    }
}

impl CommandOutput for Line {
    const SCHEMA: &'static str = "mesh.event.tail/1";
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} {} {} {}", self.time, self.event, Printable(&self.id), self.data)
    }
}
