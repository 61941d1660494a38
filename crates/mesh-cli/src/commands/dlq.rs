//! `mesh dlq`: inspects, replays and drops dead letters.

mod replay;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use mesh_admin::dead_letters::{self, Entry, Group, Groups, Refusal, ScanError, Selection};
use mesh_admin::standalone;
use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::event::{EVENT_ID, EventPattern};
use mesh_core::name::{ConsumerName, NameError};
use mesh_core::port::{Clock as _, Connection, ErrorKind, Reason};
use mesh_core::text::Printable;
use mesh_core::time::{Timestamp, parse_duration};
use mesh_core::topology::{ConsumerRef, StreamName, Topology};
use mesh_deploy::{MeshFiles, error_chain, inspection};
use mesh_transport_util::SystemClock;
use serde::Serialize;

use self::replay::{ReplayArgs, Withheld};
use crate::remote::{Remote, Source, SourceArgs};
use crate::runtime::until_interrupted;
use crate::shell::style::{ERROR, GOOD, STRONG};
use crate::shell::{CommandOutput, Exit, Failure, Shell, table};
use crate::standalone::Bus;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of characters of an error that fit into the table.
const MAX_ERROR_CHARS: usize = 60;

const FILTERS: [&str; 8] =
    ["ids", "consumer", "group", "event", "error", "reason", "since", "before"];

const AFTER_HELP: &str = "\
Exit codes:
  0  success
  1  a replay was refused, and its dead letter was kept
  2  an ID is unknown, or not every dead letter could be read";

/// Inspect, replay and drop dead letters: events that a consumer failed to handle.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Dlq {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Count dead letters by consumer, event and error, largest group first.
    ///
    /// In an error, each word that contains a digit is shown as `*`, so that errors which differ
    /// only in numbers or IDs form one group. Pass a group's ID to --group of the other commands.
    Groups(SelectArgs),
    /// List dead letters, oldest first.
    List(SelectArgs),
    /// Print the headers and bodies of dead letters.
    Show(SelectArgs),
    /// Send dead letters back to the consumers that failed, which handle them with fresh attempts.
    ///
    /// Those of ordered modules, and those that are over 30 days old, are kept unless you pass a flag.
    Replay(ReplayArgs),
    /// Delete dead letters permanently.
    Drop(ChangeArgs),
}

#[derive(Debug, Args)]
struct SelectArgs {
    /// Only the dead letters with these IDs, which `mesh dlq list` prints.
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// Only those of this module on one node (n1.stock) or on any node (stock).
    #[arg(long, value_name = "NAME", value_parser = parse_consumer)]
    consumer: Option<ConsumerName>,
    /// Only those in this group, whose ID `mesh dlq groups` prints.
    #[arg(long, value_name = "ID")]
    group: Option<String>,
    /// Only those of this event (shop.order.placed) or of these events ('shop.>').
    #[arg(long, value_name = "PATTERN")]
    event: Option<EventPattern>,
    /// Only those whose error contains this text. With a mesh file, RabbitMQ records no errors.
    // An empty text, such as an unset shell variable, would select every dead letter with an error.
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    error: Option<String>,
    /// Only those with this reason. With a mesh file, RabbitMQ records only rejected,
    /// max-deliver or aged-out.
    #[arg(long, value_parser = PossibleValuesParser::new(DeadLetterReason::ALL.map(DeadLetterReason::as_str))
        .try_map(|name| parse_reason(&name)))]
    reason: Option<DeadLetterReason>,
    /// Only those from this time on: an RFC 3339 time, or a duration ago such as 2h.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Timestamp>,
    /// Only those from before this time.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    before: Option<Timestamp>,
    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Debug, Args)]
struct ChangeArgs {
    #[command(flatten)]
    select: SelectArgs,
    /// Select all dead letters. Required if there is no ID and no filter.
    #[arg(long, conflicts_with_all = FILTERS)]
    all: bool,
}

fn parse_consumer(text: &str) -> Result<ConsumerName, NameError> {
    match text.split_once('.') {
        Some((node, module)) => Ok(ConsumerName::for_module(&node.parse()?, &module.parse()?)),
        None => text.parse(),
    }
}

fn parse_reason(name: &str) -> Result<DeadLetterReason, &'static str> {
    DeadLetterReason::ALL.into_iter().find(|reason| reason.as_str() == name).ok_or("unknown reason")
}

fn parse_time(text: &str) -> Result<Timestamp, &'static str> {
    let ago = |_| parse_duration(text).map(|ago| SystemClock::new().now().saturating_sub(ago));
    let expected = "expected a time such as 2026-01-31T12:00:00Z, or a duration such as 2h";
    text.parse::<Timestamp>().or_else(ago).map_err(|_| expected)
}

pub(crate) fn run(Dlq { command }: &Dlq, shell: &mut Shell) -> Result<Exit, Failure> {
    let (args, change) = match command {
        Command::Groups(args) | Command::List(args) | Command::Show(args) => (args, None),
        Command::Replay(ReplayArgs { change, .. }) | Command::Drop(change) => {
            (&change.select, Some(change))
        }
    };
    let takes_all = change.is_some_and(|change| change.all);
    let mut selection = Selection {
        ids: args.ids.iter().cloned().collect(),
        consumer: args.consumer.clone(),
        group: args.group.clone(),
        event: args.event.clone(),
        error: args.error.clone(),
        reason: args.reason,
        since: args.since,
        before: args.before,
    };
    if change.is_some() && !takes_all && selection == Selection::default() {
        let hint = "pass IDs from `mesh dlq list`, a filter such as --consumer, or --all";
        return Err(Failure::new("no dead letters selected", hint));
    }
    let source = args.source.select(shell)?;
    let source_words = match &source {
        Source::Direct(bus) => args.source.to_shell_words(bus),
        Source::Remote(_) => String::new(),
    };
    let request = Request { command, source_words };
    let project = match source {
        Source::Direct(Bus::Managed(project)) => project,
        Source::Direct(Bus::Standalone(bus)) => {
            return until_interrupted(bus.with_controller(async |controller| {
                let topology = standalone::topology(controller).await?;
                execute(&request, Store::Standalone(controller, &topology), &selection, shell).await
            }));
        }
        Source::Remote(remote) => {
            return until_interrupted(execute(&request, Store::Remote(&remote), &selection, shell));
        }
    };
    if change.is_some() {
        shell.audit(&project);
    }
    let files = project.files()?;
    selection.consumer = selection.consumer.map(|name| inspection::resolve_consumer(&files, name));
    if matches!(command, Command::Replay(_)) {
        project.check_replay()?;
    }
    until_interrupted(async {
        if !takes_all {
            project.check_listing().await?;
        }
        let controller = project.connect().await?;
        if let Some(note) = inspection::cutover_note(&project, controller.system()) {
            shell.print_note(&note);
        }
        let result =
            execute(&request, Store::Managed(&controller, &files), &selection, shell).await;
        controller.transport().close(CLOSE_TIMEOUT).await;
        result
    })
}

struct Request<'a> {
    command: &'a Command,
    /// The options with which a later command selects the same bus.
    source_words: String,
}

/// Where the dead letters and the list of consumers come from.
#[derive(Clone, Copy)]
enum Store<'a> {
    Managed(&'a Connection, &'a MeshFiles),
    Standalone(&'a Connection, &'a Topology),
    Remote(&'a Remote),
}

impl<'a> Store<'a> {
    /// Returns the connection that can change the dead letters.
    fn direct(self) -> Result<(&'a Connection, &'a Topology), Failure> {
        match self {
            Self::Managed(controller, files) => Ok((controller, files.composition().topology())),
            Self::Standalone(controller, topology) => Ok((controller, topology)),
            Self::Remote(_) => Err(Failure::new(
                "a person's credential can only read dead letters",
                "run this command on the controller's machine, with --mesh",
            )),
        }
    }

    /// Calls `visit` for each selected dead letter, and returns any notes about them.
    async fn list(
        self,
        command: &Command,
        selection: &Selection,
        visit: impl FnMut(Entry) + Send,
    ) -> Result<Vec<String>, Failure> {
        if let Self::Remote(remote) = self {
            let with_events = matches!(command, Command::Show(_));
            return remote.dead_letters(selection, with_events, visit).await;
        }
        dead_letters::list(self.direct()?.0, selection, visit).await?;
        Ok(Vec::new())
    }

    /// Fails unless `name` is a consumer or a module.
    fn check_name(self, name: &ConsumerName) -> Result<(), Failure> {
        match self {
            Self::Managed(_, files) => Ok(inspection::check_consumer(files, name)?),
            Self::Standalone(_, topology) if !inspection::has_consumer(topology, name) => {
                Err(Failure::new(
                    format!("the bus has no consumer {}", name.as_str().replace('_', ".")),
                    "`mesh status` lists them",
                ))
            }
            // The controller has checked it for a remote listing.
            _ => Ok(()),
        }
    }
}

async fn execute(
    Request { command, source_words }: &Request<'_>,
    store: Store<'_>,
    selection: &Selection,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    let mut notes = Vec::new();
    let mut printer = Printer { shell, unseen: selection.ids.clone(), count: 0, result: Ok(()) };
    let mut exit = Exit::Success;
    match command {
        Command::Groups(_) => {
            let mut groups = Groups::default();
            let visit = |entry| {
                printer.record(&entry);
                groups.add(&entry);
            };
            notes = store.list(command, selection, visit).await?;
            if printer.count > 0 || printer.shell.is_json() {
                printer.print(&Grouping::new(&groups));
            }
        }
        Command::List(_) => {
            let mut rows = Vec::new();
            let visit = |entry| rows.push(printer.record(&entry));
            let result = store.list(command, selection, visit).await;
            if !rows.is_empty() || result.is_ok() && printer.shell.is_json() {
                printer.print(&Listing { complete: result.is_ok(), dead_letters: rows });
            }
            notes = result?;
        }
        Command::Show(_) => {
            let visit = |entry| {
                let summary = printer.record(&entry);
                printer.print(&Details::new(summary, &entry));
            };
            notes = store.list(command, selection, visit).await?;
        }
        Command::Replay(args) => {
            let mut withheld = Withheld::default();
            let visit = |entry, result: Result<(), Refusal>| {
                if let Err(Refusal::Risky(risks)) = &result {
                    withheld.add(&entry, risks);
                }
                let refusal = result.err().map(|refusal| refusal.to_string());
                let outcome = if refusal.is_some() { "kept" } else { "replayed" };
                exit = if refusal.is_some() { Exit::Failed } else { exit };
                let summary = printer.record(&entry);
                printer.print(&Change { outcome, summary, refusal });
            };
            let (controller, topology) = store.direct()?;
            dead_letters::replay(controller, topology, selection, &args.accepted(), visit).await?;
            notes.extend(withheld.advice(args, source_words));
        }
        Command::Drop(_) => {
            let visit = |entry| {
                let summary = printer.record(&entry);
                printer.print(&Change { outcome: "dropped", summary, refusal: None });
            };
            dead_letters::remove(store.direct()?.0, selection, visit).await?;
        }
    }
    notes.iter().for_each(|note| printer.shell.print_note(note));
    // A removed module may still have dead letters, so the name is checked only if it has none.
    if let Some(name) = selection.consumer.as_ref().filter(|_| printer.count == 0) {
        store.check_name(name)?;
    }
    printer.finish(selection).map(|()| exit)
}

/// Prints results as they arrive, and tracks which IDs were found.
struct Printer<'a> {
    shell: &'a mut Shell,
    unseen: BTreeSet<String>,
    count: usize,
    /// The first failure to print.
    result: Result<(), Failure>,
}

impl Printer<'_> {
    fn record(&mut self, entry: &Entry) -> Summary {
        self.unseen.remove(&entry.id);
        self.count += 1;
        Summary::new(entry)
    }

    fn print(&mut self, output: &impl CommandOutput) {
        if self.result.is_ok() {
            self.result = self.shell.print(output);
        }
    }

    fn finish(self, selection: &Selection) -> Result<(), Failure> {
        self.result?;
        if !self.unseen.is_empty() {
            let ids = Vec::from_iter(self.unseen).join(", ");
            let hint = "`mesh dlq list` prints the IDs, which must also match the filters; a \
                        group's ID goes after --group";
            return Err(Failure::new(format!("no dead letter with ID {ids}"), hint));
        }
        if self.count == 0 && !self.shell.is_json() {
            let suffix = if *selection == Selection::default() { "" } else { " match the filters" };
            self.shell.print_raw(format!("no dead letters{suffix}\n").as_bytes())?;
        }
        Ok(())
    }
}

impl From<ScanError> for Failure {
    fn from(error: ScanError) -> Self {
        let hint = match &error {
            ScanError::Missing => {
                "run `mesh up` or `mesh apply` first; with --url, start a service"
            }
            ScanError::Transport(error) => match error.kind() {
                ErrorKind::Full => {
                    "a replay needs space: raise the limits under `[bus.events]`, run `mesh apply` \
                     (with --url: `nats stream edit EVENTS`), then run this command again"
                }
                _ => "check `mesh status`, then run the command again",
            },
            _ => "wait until other `mesh dlq` commands have ended, then run the command again",
        };
        Self::new(error_chain(&error), hint)
    }
}

/// The metadata of a dead letter. An unreadable one has only an ID, a reason and an error.
#[derive(Debug, Serialize)]
struct Summary {
    id: String,
    time: Option<String>,
    consumer: Option<String>,
    event: Option<String>,
    /// The ID that the publisher has given the event, and under which the module has logged it.
    event_id: Option<String>,
    reason: &'static str,
    attempts: Option<u32>,
    error: Option<String>,
}

impl Summary {
    fn new(entry: &Entry) -> Self {
        let letter = entry.letter.as_ref().ok();
        Self {
            id: entry.id.clone(),
            time: letter.map(|letter| letter.time.to_string()),
            consumer: letter.map(|letter| letter.consumer.display_name()),
            event: entry.event().map(str::to_owned),
            event_id: entry.message.headers().value(EVENT_ID).map(str::to_owned),
            reason: entry.reason(),
            attempts: letter.and_then(|letter| letter.error.as_ref()).and_then(Reason::attempts),
            error: entry.error(),
        }
    }

    /// Returns the escaped text of each of [`COLUMNS`].
    fn cells(&self) -> [String; 8] {
        let attempts = self.attempts.map(|attempts| attempts.to_string());
        let cells = [
            Some(self.id.as_str()),
            self.time.as_deref(),
            self.consumer.as_deref(),
            self.event.as_deref(),
            self.event_id.as_deref(),
            Some(self.reason),
            attempts.as_deref(),
            self.error.as_deref(),
        ];
        cells.map(|cell| Printable(cell.unwrap_or("-")).to_string())
    }
}

const COLUMNS: [&str; 8] =
    ["ID", "TIME", "CONSUMER", "EVENT", "EVENT ID", "REASON", "ATTEMPTS", "ERROR"];

#[derive(Debug, Serialize)]
struct Listing {
    complete: bool,
    dead_letters: Vec<Summary>,
}

impl CommandOutput for Listing {
    const SCHEMA: &'static str = "mesh.dlq.list/1";
}

impl fmt::Display for Listing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        table::write(f, COLUMNS, self.dead_letters.iter().map(Summary::cells).map(shorten_error))
    }
}

/// Shortens the last cell of a row.
fn shorten_error<const N: usize>(mut cells: [String; N]) -> [String; N] {
    if let Some(error) = cells.last_mut().filter(|it| it.chars().count() > MAX_ERROR_CHARS) {
        *error = format!("{error:.MAX_ERROR_CHARS$}…");
    }
    cells
}

#[derive(Debug, Serialize)]
struct Grouping {
    groups: Vec<GroupRow>,
    ungrouped: u64,
}

#[derive(Debug, Serialize)]
struct GroupRow {
    id: String,
    count: u64,
    first: Option<String>,
    last: Option<String>,
    consumer: Option<String>,
    event: Option<String>,
    reason: &'static str,
    error: Option<String>,
}

impl Grouping {
    fn new(groups: &Groups) -> Self {
        let display_name = |name| ConsumerRef::new(StreamName::Events, name).display_name();
        let row = |group: &Group| GroupRow {
            id: group.id.clone(),
            count: group.count,
            first: group.first.map(|time| time.to_string()),
            last: group.last.map(|time| time.to_string()),
            consumer: group.consumer.clone().map(display_name),
            event: group.event.clone(),
            reason: group.reason,
            error: group.error.clone(),
        };
        let rows = groups.largest_first().into_iter().map(row).collect();
        Self { groups: rows, ungrouped: groups.ungrouped() }
    }
}

impl CommandOutput for Grouping {
    const SCHEMA: &'static str = "mesh.dlq.groups/1";
}

impl fmt::Display for Grouping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.groups.iter().map(|group| {
            let count = group.count.to_string();
            let cells = [
                Some(group.id.as_str()),
                Some(count.as_str()),
                group.last.as_deref(),
                group.consumer.as_deref(),
                group.event.as_deref(),
                Some(group.reason),
                group.error.as_deref(),
            ];
            shorten_error(cells.map(|cell| Printable(cell.unwrap_or("-")).to_string()))
        });
        table::write(f, ["GROUP", "COUNT", "LAST", "CONSUMER", "EVENT", "REASON", "ERROR"], rows)?;
        if self.ungrouped > 0 {
            writeln!(f, "{} more are in other groups; add a filter to see them", self.ungrouped)?;
        }
        Ok(())
    }
}

#[derive(Debug, Serialize)]
struct Details {
    #[serde(flatten)]
    summary: Summary,
    headers: Vec<(String, String)>,
    /// `utf-8`, or `hex` for any other body.
    encoding: &'static str,
    body: String,
}

impl Details {
    fn new(summary: Summary, Entry { message, .. }: &Entry) -> Self {
        let headers = message.headers().iter().map(|(name, value)| (name.into(), value.into()));
        let (encoding, body) = match str::from_utf8(message.payload()) {
            Ok(text) => ("utf-8", text.to_owned()),
            Err(_) => ("hex", format!("{:x}", message.payload())),
        };
        Self { summary, headers: headers.collect(), encoding, body }
    }
}

impl CommandOutput for Details {
    const SCHEMA: &'static str = "mesh.dlq.show/1";
}

impl fmt::Display for Details {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (column, cell) in COLUMNS.iter().zip(self.summary.cells()) {
            writeln!(f, "{STRONG}{column:8}{STRONG:#}  {cell}")?;
        }
        writeln!(f, "{STRONG}HEADERS{STRONG:#}")?;
        for (name, value) in &self.headers {
            writeln!(f, "  {}: {}", Printable(name), Printable(value))?;
        }
        writeln!(f, "{STRONG}BODY{STRONG:#} ({})", self.encoding)?;
        self.body
            .split_terminator('\n')
            .try_for_each(|line| writeln!(f, "  {}", Printable(line)))?;
        writeln!(f)
    }
}

#[derive(Debug, Serialize)]
struct Change {
    outcome: &'static str,
    #[serde(flatten)]
    summary: Summary,
    refusal: Option<String>,
}

impl CommandOutput for Change {
    const SCHEMA: &'static str = "mesh.dlq.change/1";
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = self.outcome;
        let [id, _, consumer, event, ..] = self.summary.cells();
        match &self.refusal {
            Some(refusal) => writeln!(f, "{ERROR}{outcome}{ERROR:#} {id}: {}", Printable(refusal)),
            None => writeln!(f, "{GOOD}{outcome}{GOOD:#} {id}: {event} for {consumer}"),
        }
    }
}
