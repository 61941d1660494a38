//! `mesh status`.

use std::fmt;
use std::io::{self, IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use futures_util::TryFutureExt as _;
use mesh_admin::genesis::{Alarm, ConsumerStatus, Replication, Report, Severity, StreamStatus};
use mesh_admin::standalone;
use mesh_core::text::Printable;
use mesh_core::time::Timestamp;
use mesh_core::topology::StreamName;
use mesh_deploy::inspection::Query;
use mesh_deploy::{Member, Server};
use mesh_server::cluster::MemberState;
use mesh_server::monitor::Varz;
use serde::Serialize;

use crate::remote::{Source, SourceArgs};
use crate::runtime::{block_on, until_interrupted};
use crate::service::{Service, ServiceArgs};
use crate::shell::signals::Signals;
use crate::shell::style::{ERROR, FAINT, GOOD, HINT, STRONG, WARNING};
use crate::shell::table::cell;
use crate::shell::{CommandOutput, Exit, Failure, Shell, table};
use crate::standalone::Bus;
use crate::view::changes::write_change;
use crate::view::nodes::Nodes;

const AFTER_HELP: &str = "\
A `-` in a table is a value that the broker does not report.

Exit codes:
  0  the bus is healthy, although there may be notes
  1  there are warnings, critical or not
  2  the bus could not be inspected";

const WATCH_INTERVAL: Duration = Duration::from_secs(2);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// Show nodes, backlogs, dead letters, stream usage and warnings.
///
/// Without the state directory, it asks the controller, as a person who has an `inspect` grant.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct StatusArgs {
    /// Refresh every two seconds until Ctrl-C.
    #[arg(long, short)]
    watch: bool,
    #[command(flatten)]
    source: SourceArgs,
    /// Do not warn about dead letters from before this RFC 3339 time.
    #[arg(long, value_name = "TIME")]
    ignore_dead_letters_before: Option<Timestamp>,
    /// Print nothing, and keep serving the figures as Prometheus /metrics on this address, such as
    /// 127.0.0.1:9464. `mesh up --http` includes them.
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["watch", "ignore_dead_letters_before"])]
    http: Option<SocketAddr>,
}

pub(crate) fn run(args: &StatusArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let source = args.source.select(shell)?;
    if args.http.is_some() {
        return block_on(serve_metrics(&source, &ServiceArgs { http: args.http }));
    }
    until_interrupted(async {
        loop {
            let result = inspect(&source, args.ignore_dead_letters_before).await.map(Output);
            if !args.watch {
                let output = result?;
                shell.print(&output)?;
                return Ok(Exit::success_if(output.0.ok));
            }
            if !shell.is_json() {
                let separator = if io::stdout().is_terminal() { CLEAR_SCREEN } else { "\n" };
                // Also fails when the reader of a pipe has gone.
                let written =
                    write!(io::stdout(), "{separator}").and_then(|()| io::stdout().flush());
                written.map_err(Failure::from_write_error)?;
            }
            match result {
                Ok(output) => shell.print(&output)?,
                Err(failure) => shell.print_error(&failure),
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    })
}

async fn serve_metrics(source: &Source, args: &ServiceArgs) -> Result<Exit, Failure> {
    let mut signals = Signals::new()?;
    let service = Service::start(args).await?;
    service.set_ready(true);
    let publish = service.status_publisher();
    let export = async {
        match source {
            Source::Direct(Bus::Managed(project)) => project.export_status(publish).await,
            _ => {
                let status = || inspect(source, None).map_err(|failure| failure.message());
                mesh_deploy::export_status(status, || None, publish).await
            }
        }
    };
    tokio::select! {
        never = export => never,
        exit = signals.any() => Ok(exit),
    }
}

async fn inspect(
    source: &Source,
    ignore_before: Option<Timestamp>,
) -> Result<mesh_deploy::Status, Failure> {
    match source {
        Source::Direct(Bus::Managed(project)) => Ok(project.status(ignore_before).await?),
        Source::Remote(remote) => {
            remote.read(Query::Status { ignore_dead_letters_before: ignore_before }).await
        }
        Source::Direct(Bus::Standalone(bus)) => {
            let status =
                bus.with_controller(async |it| standalone::status(it, ignore_before).await);
            Ok(status.await?.into())
        }
    }
}

#[derive(Debug, Serialize)]
struct Output(mesh_deploy::Status);

impl CommandOutput for Output {
    const SCHEMA: &'static str = "mesh.status/1";
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(mesh @ mesh_deploy::Status { server, bus: status, .. }) = self;
        let description = match server.as_ref().and_then(|server| server.varz.as_ref()) {
            Some(Varz { server_name, version, uptime, connections, .. }) => {
                let connections = count(*connections, "connection");
                format!("{server_name}: nats-server {version}, up {uptime}, {connections}")
            }
            None => status.broker.as_deref().unwrap_or("unknown").to_owned(),
        };
        writeln!(f, "{STRONG}server{STRONG:#} {}\n", Printable(&description))?;
        write_members(f, &mesh.members, status.replication.as_ref())?;
        mesh.controller.iter().try_for_each(|nodes| writeln!(f, "{}", Nodes(nodes)))?;

        // The control plane's consumers are left out while they are idle or the nodes are shown.
        let consumers = status.consumers.iter().filter(|it| match it.consumer.stream {
            StreamName::Events => true,
            StreamName::Nodes | StreamName::Control if mesh.controller.is_some() => !it.exists,
            _ => !it.exists || it.pending > Some(0),
        });
        let header = ["CONSUMER", "BACKLOG", "IN FLIGHT", "DEAD LETTERS", "SUBSCRIBER"];
        table::write(f, header, consumers.map(consumer_row))?;
        writeln!(f)?;

        let letters = &status.dead_letters;
        if let Some(total) = letters.count {
            writeln!(f, "{STRONG}dead letters{STRONG:#}: {total}")?;
        }
        for group in &letters.groups {
            let consumer = group.consumer.replace('_', ".");
            let reason = &group.reason;
            writeln!(f, "  {consumer}, {reason}: {} since {}", group.count, group.oldest)?;
        }
        self.write_findings(f)?;
        writeln!(f)?;

        let streams = status.streams.iter().map(stream_row);
        table::write(f, ["STREAM", "MESSAGES", "SIZE", "USED", "CONSUMERS"], streams)?;
        writeln!(f)?;
        self.write_verdict(f)
    }
}

impl Output {
    /// Writes the alarms, the most severe first, and then the other notes.
    fn write_findings(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(mesh @ mesh_deploy::Status { server, bus: status, .. }) = self;
        for Alarm { severity, message, hint, .. } in &status.alarms {
            let (style, label) = match severity {
                Severity::Info => (HINT, "note"),
                Severity::Warning => (WARNING, "warning"),
                Severity::Critical => (ERROR, "critical"),
            };
            writeln!(f, "{style}{label}{style:#}: {}", Printable(message))?;
            writeln!(f, "  {HINT}hint{HINT:#}: {}", Printable(hint))?;
        }
        mesh.leftovers.iter().try_for_each(|change| write_change(f, change, &[]))?;
        write_notes(f, &status.genesis)?;
        if let Some(Server { error: Some(error), live: Some(_), .. }) = server {
            writeln!(f, "{FAINT}not checked{FAINT:#}: monitoring port: {}", Printable(error))?;
        }
        for consumer in status.consumers.iter().filter(|it| is_progress_unknown(it)) {
            let name = consumer.consumer.display_name();
            writeln!(
                f,
                "{FAINT}not checked{FAINT:#}: whether {name} is working through its backlog; AMQP \
                 does not report that, so check the module's own health"
            )?;
        }
        if mesh.unapplied {
            writeln!(f, "{HINT}note{HINT:#}: the mesh files have changed; run `mesh apply`")?;
        }
        mesh.certificate.iter().try_for_each(|step| writeln!(f, "{HINT}note{HINT:#}: {step}"))?;
        mesh.cutover.iter().try_for_each(|note| writeln!(f, "{HINT}note{HINT:#}: {note}"))
    }

    fn write_verdict(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(mesh @ mesh_deploy::Status { bus: status, .. }) = self;
        let from = |least| status.alarms.iter().filter(|it| it.severity >= least).count() as u64;
        let warnings = count(from(Severity::Warning), "warning");
        match from(Severity::Critical) {
            _ if mesh.ok => writeln!(f, "{GOOD}healthy{GOOD:#}"),
            0 => writeln!(f, "{ERROR}unhealthy{ERROR:#}: {warnings}"),
            critical => writeln!(f, "{ERROR}unhealthy{ERROR:#}: {warnings} ({critical} critical)"),
        }
    }
}

fn is_progress_unknown(status: &ConsumerStatus) -> bool {
    let is_read =
        status.consumer.stream == StreamName::Events && status.has_subscriber == Some(true);
    // Without the management API, the events that a module holds are not even counted.
    let may_have_backlog = status.pending > Some(0) || status.in_flight.is_none();
    is_read && may_have_backlog && status.redelivered.is_none()
}

fn consumer_row(status: &ConsumerStatus) -> [String; 5] {
    let name = status.consumer.display_name();
    let backlog = if status.exists { cell(status.pending) } else { "missing".to_owned() };
    let subscriber = status.has_subscriber.map(|subscribed| if subscribed { "yes" } else { "no" });
    let subscriber = if status.paused { Some("paused") } else { subscriber };
    [name, backlog, cell(status.in_flight), cell(status.dead_letters), cell(subscriber)]
}

fn stream_row(status: &StreamStatus) -> [String; 5] {
    [
        status.stream.to_string(),
        if status.exists { cell(status.messages) } else { "missing".to_owned() },
        cell(status.bytes.map(size)),
        cell(status.bytes_percent.map(|percent| format!("{percent}%"))),
        cell(status.consumers),
    ]
}

fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

fn size(bytes: u64) -> String {
    let units = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match units.into_iter().find(|(_, unit)| bytes >= *unit) {
        Some((name, unit)) => format!("{:.2} {name}", bytes as f64 / unit as f64),
        None => format!("{bytes} B"),
    }
}

/// Writes the unmanaged resources and the unsupported checks.
fn write_notes(f: &mut fmt::Formatter<'_>, report: &Report) -> fmt::Result {
    for resource in &report.unmanaged {
        write!(f, "{WARNING}unmanaged{WARNING:#} {}", Printable(&resource.object.to_string()))?;
        match resource.pending {
            Some(pending) => {
                writeln!(f, ": {pending} pending messages; `mesh apply --prune` deletes it")?;
            }
            None => writeln!(f)?,
        }
    }
    for check in &report.unsupported {
        writeln!(f, "{FAINT}not checked{FAINT:#}: {check}")?;
    }
    Ok(())
}

/// Writes the table of members, and whether one of them can be restarted.
fn write_members(
    f: &mut fmt::Formatter<'_>,
    members: &[Member],
    replication: Option<&Replication>,
) -> fmt::Result {
    if !members.is_empty() {
        let header = ["MEMBER", "CONFIGURATION", "UPTIME", "CONNECTIONS", "LAGGING", "LEADER OF"];
        table::write(f, header, members.iter().map(|member| member_row(member, replication)))?;
        writeln!(f)?;
    }
    if replication.is_some_and(Replication::is_current) && members.iter().all(|it| it.healthy) {
        // The routes of someone else's cluster are not visible.
        let condition = if members.is_empty() { ", if each has a route to all others" } else { "" };
        writeln!(f, "all replicas are current: one member can be restarted{condition}\n")?;
    }
    if let Some(streams) = replication.map(|it| &it.unprotected).filter(|it| !it.is_empty()) {
        let risk = "restarting a member stops the streams with fewer than three replicas";
        writeln!(f, "{WARNING}warning{WARNING:#}: {risk}: {}\n", streams.join(", "))?;
    }
    Ok(())
}

fn member_row(member: &Member, replication: Option<&Replication>) -> [String; 6] {
    let name = member.status.name.as_str();
    let configuration = match member.status.state {
        MemberState::Confirmed => "loaded",
        MemberState::Pending => "pending",
        MemberState::NeedsRestart => "needs restart",
        MemberState::Failed => "failed",
        MemberState::Unreachable => "unreachable",
        MemberState::Superseded => "other controller",
        MemberState::Diverged => "other copy",
    };
    [
        name.to_owned(),
        configuration.to_owned(),
        cell(member.varz.as_ref().map(|varz| Printable(&varz.uptime))),
        cell(member.varz.as_ref().map(|varz| varz.connections)),
        cell(replication.map(|it| it.lagging.get(name).map_or(0, Vec::len))),
        cell(replication.and_then(|it| Some(it.leaders.get(name)?.join(", ")))),
    ]
}
