//! `mesh bus status`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::{fmt, io};

use clap::Args;
use mesh_control::genesis::{Alarm, Status};
use mesh_control::monitor::{Health, Monitor, Varz};
use mesh_control::supervisor::{BusDir, Digest, FileError, Outcome, ReloadReport};
use mesh_core::manifest::Bus;
use mesh_core::text::Printable;
use mesh_core::time::Timestamp;
use serde::Serialize;

use super::genesis::{ControllerArgs, genesis_for, layout_warning, write_notes};
use crate::perm::files::LoadedMesh;
use crate::runtime::{connect_broker, until_interrupted};
use crate::shell::style::{ERROR, FAINT, GOOD, HINT, STRONG};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const AFTER_HELP: &str = "\
Exit codes:
  0  the bus is healthy
  1  there are alarms
  2  the bus could not be inspected";

/// Report the health of the bus without changing anything.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    controller: ControllerArgs,
    /// The bus directory. If given, checks that the server has loaded its nats-server.conf.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The server's monitoring address. Default: the one in DIR/reload.json or in the mesh file.
    #[arg(long, value_name = "ADDRESS")]
    monitor: Option<SocketAddr>,
    /// Raise no alarm for dead letters from before this RFC 3339 time.
    #[arg(long, value_name = "TIME")]
    ignore_dead_letters_before: Option<Timestamp>,
}

pub(super) fn run(args: &StatusArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let loaded = LoadedMesh::load(&args.controller.mesh.path)?;
    until_interrupted(async {
        let mut alarms = Vec::new();
        let server = Server::inspect(args, loaded.mesh.bus(), &mut alarms).await?;
        let controller =
            connect_broker(&args.controller.credential()?).await.inspect_err(|_| {
                // The server's alarms may explain why the connection failed.
                alarms.iter().for_each(|alarm| {
                    shell.print_error(&Failure::new(&alarm.message, &alarm.hint));
                });
            })?;
        let mut status = Status::inspect(
            &genesis_for(&loaded.mesh),
            &controller,
            args.ignore_dead_letters_before,
        )
        .await?;
        let invalid = |error| Alarm::new(format!("invalid manifest: {error}"), "run `mesh check`");
        alarms.extend(loaded.manifest_errors().iter().map(invalid));
        status.alarms.splice(..0, alarms);
        let ok = status.alarms.is_empty();
        shell.print(&Output { ok, server, status, warning: layout_warning(&loaded.mesh) })?;
        Ok(if ok { Exit::Success } else { Exit::Failed })
    })
}

#[derive(Debug, Serialize)]
struct Server {
    monitor: SocketAddr,
    varz: Option<Varz>,
    /// Why `varz` is not available.
    error: Option<String>,
    reload: Option<ReloadReport>,
    /// Whether the server runs with the composed file. `None` without `--dir`.
    live: Option<bool>,
}

impl Server {
    async fn inspect(
        args: &StatusArgs,
        bus: &Bus,
        alarms: &mut Vec<Alarm>,
    ) -> Result<Self, Failure> {
        let unreadable = |error: FileError| match error.source.kind() {
            io::ErrorKind::InvalidData => {
                Failure::new(error.to_string(), "the file is corrupt: remove it")
            }
            _ => error.into(),
        };
        let dir = args.dir.as_ref().map(BusDir::new);
        let reload = dir.as_ref().map_or(Ok(None), BusDir::report).map_err(unreadable)?;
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
            match Monitor::new(monitor).health().await {
                Ok(Health::Unrecovered(error)) => alarms.push(Alarm::new(
                    error,
                    "back up the stream's directory if it held data, then run `mesh bus genesis`",
                )),
                Ok(Health::Unhealthy(error)) => {
                    alarms.push(Alarm::new(error, "check the server's log"));
                }
                _ => {}
            }
        }
        let alarm = dir
            .map(|dir| reload_alarm(&dir, reload.as_ref(), varz.as_ref()))
            .transpose()
            .map_err(unreadable)?;
        let live = alarm.as_ref().map(Option::is_none);
        alarms.extend(alarm.flatten());
        Ok(Self { monitor, varz, error, reload, live })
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
        None => Alarm::new(
            format!("no supervisor is running in {path}"),
            format!("run `mesh bus run --dir {path}`"),
        ),
        Some(report) if report.file != composed => Alarm::new(
            "the latest nats-server.conf has not been processed yet",
            "try again in a few seconds",
        ),
        Some(ReloadReport { outcome: Outcome::Live, digest, .. }) => {
            if varz.is_none_or(|varz| varz.config_digest == *digest) {
                return Ok(None);
            }
            Alarm::new(
                "the server's configuration is not the one that `mesh bus run` last applied",
                "check whether another process reloads the server",
            )
        }
        Some(ReloadReport { outcome, error, .. }) => {
            let hint = match outcome {
                Outcome::NeedsRestart => "restart the bus, or revert the change",
                Outcome::Refused | Outcome::Missing => {
                    "fix the mesh files and run `mesh perm compose`"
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
    server: Server,
    #[serde(flatten)]
    status: Status,
    warning: Option<&'static str>,
}

impl CommandOutput for Output {
    const SCHEMA: &'static str = "mesh.bus.status/2";
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { server, status, .. } = self;
        let description = match &server.varz {
            Some(varz) => format!(
                "{}: nats-server {}, up {}, {} connections",
                varz.server_name, varz.version, varz.uptime, varz.connections
            ),
            None => status.broker.as_deref().unwrap_or("unknown").to_owned(),
        };
        let live = match server.live {
            Some(true) => "the composed file is live",
            Some(false) => "the composed file is not live",
            None => "pass --dir to check the composed file",
        };
        writeln!(
            f,
            "{STRONG}server{STRONG:#} {}; {live}\n{STRONG}streams{STRONG:#}",
            Printable(&description)
        )?;
        for stream in &status.streams {
            let counts = [
                (stream.messages, " messages"),
                (stream.bytes, " bytes"),
                (stream.bytes_percent, "% full"),
                (stream.consumers, " consumers"),
            ];
            write_counts(f, &stream.stream, stream.exists, &counts)?;
        }
        writeln!(f, "{STRONG}consumers{STRONG:#}")?;
        for consumer in &status.consumers {
            let counts = [
                (consumer.pending, " pending"),
                (consumer.in_flight, " in flight"),
                (consumer.redelivered, " redelivered"),
            ];
            write_counts(f, &consumer.consumer, consumer.exists, &counts)?;
        }
        writeln!(f, "{STRONG}dead letters{STRONG:#}")?;
        let letters = &status.dead_letters;
        let unreadable = Some(letters.unreadable).filter(|count| *count > 0);
        write_counts(
            f,
            &"total",
            true,
            &[
                (letters.count, " stored"),
                (letters.read, " inspected"),
                (unreadable, " unreadable"),
            ],
        )?;
        for group in &letters.groups {
            writeln!(
                f,
                "  {}, {}: {} since {}",
                group.consumer, group.reason, group.count, group.oldest
            )?;
        }
        write_notes(f, &status.genesis, self.warning)?;
        if let Some(error) = &server.error {
            writeln!(f, "{FAINT}not checked{FAINT:#}: monitoring port: {}", Printable(error))?;
        }
        for Alarm { message, hint } in &status.alarms {
            writeln!(
                f,
                "{ERROR}alarm{ERROR:#}: {}\n  {HINT}hint{HINT:#}: {}",
                Printable(message),
                Printable(hint)
            )?;
        }
        match status.alarms.len() {
            0 => writeln!(f, "{GOOD}healthy{GOOD:#}"),
            1 => writeln!(f, "{ERROR}unhealthy{ERROR:#}: 1 alarm"),
            count => writeln!(f, "{ERROR}unhealthy{ERROR:#}: {count} alarms"),
        }
    }
}

fn write_counts(
    f: &mut fmt::Formatter<'_>,
    name: &dyn fmt::Display,
    exists: bool,
    counts: &[(Option<u64>, &str)],
) -> fmt::Result {
    let known: Vec<String> =
        counts.iter().filter_map(|(count, unit)| Some(format!("{}{unit}", (*count)?))).collect();
    match exists {
        false => writeln!(f, "  {name}: {ERROR}missing{ERROR:#}"),
        true if known.is_empty() => writeln!(f, "  {name}: not reported by this broker"),
        true => writeln!(f, "  {name}: {}", known.join(", ")),
    }
}
