//! `mesh status`.

mod members;

use std::fmt;
use std::io::{self, IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use indicatif::HumanBytes;
use mesh_bus::cluster::Cluster;
use mesh_bus::digest::Digest;
use mesh_bus::dir::{BusDir, FileError, Outcome, ReloadReport};
use mesh_bus::genesis::{Alarm, ConsumerStatus, Report, Status, StreamStatus};
use mesh_bus::monitor::{Health, Monitor, Varz};
use mesh_core::manifest::Bus;
use mesh_core::port::BrokerAccounts as _;
use mesh_core::text::Printable;
use mesh_core::time::Timestamp;
use mesh_core::topology::StreamName;
use mesh_transport_amqp::management::ManagementApi;
use serde::Serialize;

use self::members::Member;
use crate::bus::genesis::{genesis_for, layout_warning, write_notes};
use crate::controller::admin::Client;
use crate::credential::certificate::pending_step;
use crate::node::view::{self, Nodes};
use crate::perm::files::LoadedMesh;
use crate::project::{ControllerArgs, Project, is_same_file, require_controller};
use crate::rabbitmq::vhost;
use crate::runtime::{connect_broker, until_interrupted};
use crate::shell::style::{ERROR, FAINT, GOOD, HINT, STRONG, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell, table};

const AFTER_HELP: &str = "\
A `-` in a table is a value that the broker does not report.

Exit codes:
  0  the bus is healthy
  1  there are warnings
  2  the bus could not be inspected";

const START_HINT: &str = "start the bus with `mesh up` or `mesh bus run`";
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// Show nodes, backlogs, dead letters, stream usage and warnings.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct StatusArgs {
    /// Refresh every two seconds until Ctrl-C.
    #[arg(long, short)]
    watch: bool,
    #[command(flatten)]
    controller: ControllerArgs,
    /// Check that the server has loaded the nats-server.conf in this bus directory. Default:
    /// .mesh/bus, if it exists and the credential is the default one.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The server's monitoring address. Default: the one in DIR/reload.json or in the mesh file.
    #[arg(long, value_name = "ADDRESS")]
    monitor: Option<SocketAddr>,
    /// Do not warn about dead letters from before this RFC 3339 time.
    #[arg(long, value_name = "TIME")]
    ignore_dead_letters_before: Option<Timestamp>,
    /// Check the queues of legacy modules, using the RabbitMQ management URL in this JSON file.
    #[arg(long, value_name = "FILE")]
    management: Option<PathBuf>,
}

pub(crate) fn run(args: &StatusArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    until_interrupted(async {
        loop {
            let result = inspect(args, shell).await;
            if !args.watch {
                let output = result?;
                shell.print(&output)?;
                return Ok(if output.ok { Exit::Success } else { Exit::Failed });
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

async fn inspect(args: &StatusArgs, shell: &mut Shell) -> Result<Output, Failure> {
    let project = args.controller.mesh.project()?;
    let applied = project.applied()?;
    let unapplied = applied.as_ref().is_some_and(|applied| project.differs_from(applied));
    let loaded = LoadedMesh::new(applied.map_or_else(|| args.controller.mesh.read(), Ok)?)?;
    let credential = args.controller.credential_or(Project::active_credential)?;
    let is_local = is_same_file(&credential, &project.controller_credential());
    let own_dir = Some(project.bus_dir()).filter(|dir| is_local && dir.is_dir());
    let dir = args.dir.clone().or(own_dir).map(BusDir::new);

    let certificate = dir.as_ref().and_then(|dir| pending_step(dir, &loaded.mesh.bus().tls));
    let mut alarms = Vec::new();
    let (mut server, members) = match dir.as_ref().map_or(Ok(None), Cluster::open)? {
        Some(cluster) => (None, members::inspect(&cluster, &mut alarms).await),
        None => {
            let server = Server::inspect(args, dir.as_ref(), loaded.mesh.bus(), &mut alarms);
            (Some(server.await?), Vec::new())
        }
    };
    // The servers' alarms may explain why the bus cannot be inspected.
    let mut explain = |failure: Failure| {
        for alarm in &alarms {
            shell.print_error(&Failure::new(&alarm.message, &alarm.hint));
        }
        failure
    };
    let controller = connect_broker(&credential).await.map_err(|failure| {
        if server.is_some() && dir.is_some_and(|dir| dir.has_server().is_ok_and(|runs| !runs)) {
            return Failure::new("the bus is not running", START_HINT);
        }
        explain(failure)
    })?;
    let (controller, genesis) =
        (require_controller(controller)?, genesis_for(&loaded.mesh, &project));
    if let Some(server) = server.as_mut().filter(|_| controller.system() != "nats") {
        server.varz = None;
    }
    let status = Status::inspect(&genesis, &controller, args.ignore_dead_letters_before).await;
    let mut status = status.map_err(|error| explain(error.into()))?;
    status.broker.get_or_insert_with(|| controller.system().to_owned());
    if let Some(file) = &args.management {
        let failure = |error| Failure::new(format!("{error}"), "check the --management file");
        let vhost = vhost(&credential, "omit --management")?;
        let api = ManagementApi::from_file(file, &vhost).map_err(failure)?;
        for spec in loaded.mesh.topology().consumers().iter().filter(|spec| spec.legacy) {
            let queue = api.queue(&spec.reference).await.map_err(failure)?;
            if queue.is_some_and(|queue| queue.dead_letter_exchange.is_none()) {
                let message = format!("{} has no dead-letter exchange", spec.reference);
                alarms.push(Alarm::new(message, "rejected events are lost: import the policies"));
            }
        }
        status.genesis.unsupported.retain(|check| *check != Report::POLICIES_UNSUPPORTED);
    }
    let invalid = |error| Alarm::new(format!("invalid manifest: {error}"), "run `mesh check`");
    alarms.extend(loaded.manifest_errors().iter().map(invalid));
    let is_own = is_local || is_same_file(&credential, &project.substrate_credential());
    let nodes = (is_own && project.controller_dir().exists())
        .then(|| tokio::task::block_in_place(|| Client::new(&project).status()));
    alarms.extend(nodes.iter().flat_map(view::alarms));
    status.alarms.splice(..0, alarms);
    let (ok, warning) = (status.alarms.is_empty(), layout_warning(&loaded.mesh));
    let cutover = project.cutover_note();
    let controller = nodes.and_then(Result::ok).map(Nodes);
    Ok(Output { ok, server, members, controller, status, unapplied, certificate, cutover, warning })
}

#[derive(Debug, Serialize)]
struct Server {
    monitor: SocketAddr,
    varz: Option<Varz>,
    /// Why `varz` is not available.
    error: Option<String>,
    reload: Option<ReloadReport>,
    /// Whether the server runs with the composed file. `None` without a bus directory.
    live: Option<bool>,
}

impl Server {
    async fn inspect(
        args: &StatusArgs,
        dir: Option<&BusDir>,
        bus: &Bus,
        alarms: &mut Vec<Alarm>,
    ) -> Result<Self, Failure> {
        let unreadable = |error: FileError| match error.source.kind() {
            io::ErrorKind::InvalidData => {
                Failure::new(error.to_string(), "the file is corrupt: remove it")
            }
            _ => error.into(),
        };
        // The controller reloads the server after an enrolment, which should cause no warning.
        drop(dir.and_then(|dir| dir.wait(Digest::compute(dir.read().ok()??), WATCH_INTERVAL).ok()));
        let reload = dir.map_or(Ok(None), BusDir::report).map_err(unreadable)?;
        let monitor = args
            .monitor
            .or(reload.as_ref().and_then(|report| report.monitor))
            .unwrap_or(bus.monitor);
        let (varz, error) = match (Monitor::new(monitor).varz().await, args.monitor) {
            (Ok(varz), None) if varz.server_name != bus.name.as_str() => {
                (None, Some(format!("{monitor} belongs to server {:?}", varz.server_name)))
            }
            (Ok(varz), _) => (Some(varz), None),
            (Err(error), None) => (None, Some(error.to_string())),
            (Err(error), Some(_)) => {
                return Err(Failure::new(
                    error.to_string(),
                    "run this command on the server's machine",
                ));
            }
        };
        if varz.is_some() {
            alarms.extend(health_alarm(&Monitor::new(monitor)).await);
        }
        let alarm = dir
            .map(|dir| reload_alarm(dir, reload.as_ref(), varz.as_ref()))
            .transpose()
            .map_err(unreadable)?;
        let live = alarm.as_ref().map(Option::is_none);
        alarms.extend(alarm.flatten());
        Ok(Self { monitor, varz, error, reload, live })
    }
}

async fn health_alarm(monitor: &Monitor) -> Option<Alarm> {
    match monitor.health().await.ok()? {
        Health::Unrecovered(error) => Some(Alarm::new(
            error,
            "back up the stream's directory if it held data, then run `mesh bus genesis`",
        )),
        Health::Unhealthy(error) => Some(Alarm::new(error, "check the server's log")),
        _ => None,
    }
}

/// Returns an alarm unless the server runs with the composed file.
fn reload_alarm(
    dir: &BusDir,
    report: Option<&ReloadReport>,
    varz: Option<&Varz>,
) -> Result<Option<Alarm>, FileError> {
    let (path, composed, supervised) =
        (dir.path().display(), dir.read()?.map(Digest::compute), dir.is_supervised()?);
    Ok(Some(match report.filter(|_| supervised) {
        _ if composed.is_none() => Alarm::new(
            format!("{path} has no nats-server.conf"),
            "check --dir, or run `mesh perm compose`",
        ),
        None => Alarm::new(format!("no supervisor is running in {path}"), START_HINT),
        Some(report) if report.file != composed => Alarm::new(
            "the latest nats-server.conf has not been processed yet",
            "try again in a few seconds",
        ),
        Some(ReloadReport { outcome: Outcome::Live, digest, .. }) => {
            if varz.is_none_or(|varz| varz.config_digest == *digest) {
                return Ok(None);
            }
            Alarm::new(
                "the server's configuration is not the one that its supervisor last applied",
                "check whether another process reloads the server",
            )
        }
        Some(ReloadReport { outcome, error, .. }) => {
            let hint = match outcome {
                Outcome::NeedsRestart => "restart the bus, or revert the change",
                Outcome::Refused | Outcome::Missing => {
                    "fix the mesh files, then run `mesh apply` or `mesh perm compose`"
                }
                _ => "check the server's log",
            };
            Alarm::new(
                format!(
                    "the composed file is not live ({outcome}): {}",
                    error.as_deref().unwrap_or_default()
                ),
                hint,
            )
        }
    }))
}

#[derive(Debug, Serialize)]
struct Output {
    ok: bool,
    /// `None` for a cluster, which has `members` instead.
    server: Option<Server>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    members: Vec<Member>,
    /// `None` without a running controller.
    controller: Option<Nodes>,
    #[serde(flatten)]
    status: Status,
    /// Whether the mesh files differ from those last applied.
    unapplied: bool,
    /// The next step of a certificate rotation.
    certificate: Option<&'static str>,
    cutover: Option<String>,
    warning: Option<&'static str>,
}

impl CommandOutput for Output {
    const SCHEMA: &'static str = "mesh.status/1";
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { server, status, .. } = self;
        let description = match server.as_ref().and_then(|server| server.varz.as_ref()) {
            Some(Varz { server_name, version, uptime, connections, .. }) => {
                let connections = count(*connections, "connection");
                format!("{server_name}: nats-server {version}, up {uptime}, {connections}")
            }
            None => status.broker.as_deref().unwrap_or("unknown").to_owned(),
        };
        writeln!(f, "{STRONG}server{STRONG:#} {}\n", Printable(&description))?;
        members::write(f, &self.members, status.replication.as_ref())?;
        self.controller.iter().try_for_each(|nodes| writeln!(f, "{nodes}"))?;

        // The control plane's consumers are left out while they are idle or the nodes are shown.
        let consumers = status.consumers.iter().filter(|it| match it.consumer.stream {
            StreamName::Events => true,
            StreamName::Nodes | StreamName::Control if self.controller.is_some() => !it.exists,
            _ => !it.exists || it.pending > Some(0),
        });
        let header = ["CONSUMER", "BACKLOG", "IN FLIGHT", "DEAD LETTERS", "SUBSCRIBER"];
        table::write(f, header, consumers.map(consumer_row))?;
        writeln!(f)?;
        let streams = status.streams.iter().map(stream_row);
        table::write(f, ["STREAM", "MESSAGES", "SIZE", "USED", "CONSUMERS"], streams)?;
        writeln!(f)?;

        let letters = &status.dead_letters;
        if let Some(total) = letters.count {
            writeln!(f, "{STRONG}dead letters{STRONG:#}: {total}")?;
        }
        for group in &letters.groups {
            let (consumer, reason) = (&group.consumer, group.reason);
            writeln!(f, "  {consumer}, {reason}: {} since {}", group.count, group.oldest)?;
        }
        write_notes(f, &status.genesis, self.warning, "`mesh apply --prune`")?;
        if let Some(Server { error: Some(error), live: Some(_), .. }) = server {
            writeln!(f, "{FAINT}not checked{FAINT:#}: monitoring port: {}", Printable(error))?;
        }
        if self.unapplied {
            writeln!(f, "{HINT}note{HINT:#}: the mesh files have changed; run `mesh apply`")?;
        }
        self.certificate.iter().try_for_each(|step| writeln!(f, "{HINT}note{HINT:#}: {step}"))?;
        self.cutover.iter().try_for_each(|note| writeln!(f, "{HINT}note{HINT:#}: {note}"))?;
        for Alarm { message, hint } in &status.alarms {
            writeln!(f, "{WARNING}warning{WARNING:#}: {}", Printable(message))?;
            writeln!(f, "  {HINT}hint{HINT:#}: {}", Printable(hint))?;
        }
        match status.alarms.len() as u64 {
            0 => writeln!(f, "{GOOD}healthy{GOOD:#}"),
            alarms => writeln!(f, "{ERROR}unhealthy{ERROR:#}: {}", count(alarms, "warning")),
        }
    }
}

fn consumer_row(status: &ConsumerStatus) -> [String; 5] {
    let name = match status.consumer.stream {
        StreamName::Events => status.consumer.consumer.to_string(),
        _ => status.consumer.to_string(),
    };
    let backlog = if status.exists { cell(status.pending) } else { "missing".to_owned() };
    let subscriber = status.has_subscriber.map(|subscribed| if subscribed { "yes" } else { "no" });
    let subscriber = if status.paused { Some("paused") } else { subscriber };
    [name, backlog, cell(status.in_flight), cell(status.dead_letters), cell(subscriber)]
}

fn stream_row(status: &StreamStatus) -> [String; 5] {
    [
        status.stream.to_string(),
        if status.exists { cell(status.messages) } else { "missing".to_owned() },
        cell(status.bytes.map(HumanBytes)),
        cell(status.bytes_percent.map(|percent| format!("{percent}%"))),
        cell(status.consumers),
    ]
}

pub(crate) fn cell(value: Option<impl fmt::Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
