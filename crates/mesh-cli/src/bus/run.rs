//! `mesh bus run`, and the parts that `mesh up` shares with it.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, future};

use clap::Args;
use mesh_bus::cluster::Cluster;
use mesh_bus::dir::{BusDir, Outcome, ReloadReport};
use mesh_bus::supervisor::{Command, Event, Program, Settings, Shutdown, StartError, Supervisor};
use mesh_core::text::Printable;
use mesh_core::time::parse_duration;
use mesh_transport_util::SystemClock;
use serde::Serialize;
use tokio::signal::unix::SignalKind;
use tokio::sync::mpsc;

use crate::credential::certificate::check_first_start;
use crate::runtime;
use crate::shell::signals::{self, SignalEvent, Signals};
use crate::shell::style::{ERROR, FAINT, GOOD, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const AFTER_HELP: &str = "\
The server reads running.conf, a validated copy of nats-server.conf. The outcome of each reload goes
to stdout and reload.json. The server's log goes to stderr.

Signals:
  HUP        reload the configuration
  TERM, INT  stop after the --lame-duck period; a second signal ends that period
  USR2       accept no new clients, and stop when the last one has left

Exit codes:
  0    stopped by SIGTERM
  1    nats-server.conf is invalid and no earlier copy is usable, or the server had to be killed
  2    the server could not be started
  130  stopped by Ctrl-C
  If the server exits by itself, its exit code, or 128 plus the number of the signal.";

/// Run a nats-server and reload it whenever its configuration changes.
///
/// This command watches nats-server.conf, which `mesh perm compose` writes. A change that is
/// invalid or needs a restart is reported and not applied. The server is never restarted.
/// Unlike `mesh up`, this needs neither the mesh files nor any credential.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Run {
    /// The bus directory, or a cluster member's directory. It contains nats-server.conf.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The nats-server executable. Default: the path in MESH_NATS_SERVER, or the first supported
    /// one in PATH.
    #[arg(long, value_name = "PATH")]
    server: Option<PathBuf>,
    /// How often to check nats-server.conf for changes.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    interval: Duration,
    /// How long requests in flight may continue at shutdown.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_duration)]
    lame_duck: Duration,
}

pub(super) fn run(args: &Run, shell: &mut Shell) -> Result<Exit, Failure> {
    if !(Duration::from_millis(1)..=Duration::from_secs(86_400)).contains(&args.interval) {
        return Err(Failure::new(
            "--interval must be between 1ms and 24h",
            "use a value such as 1s",
        ));
    }
    let mut settings = Settings::new(BusDir::new(&args.dir), find_server(args.server.as_deref())?);
    if Cluster::open(&settings.dir)?.is_some() {
        let hint = "pass one of the directories in its `members` to --dir, or a copy of one";
        let failure = Failure::new("is the directory of a cluster, not of a member", hint);
        return Err(failure.with_location(args.dir.display()));
    }
    check_first_start(&settings.dir)?;
    (settings.interval, settings.lame_duck) = (args.interval, args.lame_duck);
    let on_event = |event| {
        let output = match event {
            Event::Report(report) => Output::Report { report },
            Event::WriteFailed(error) => Output::Warning { message: error.to_string() },
            Event::LameDuck => Output::LameDuck,
        };
        // A broken stdout must not stop the server.
        shell.print(&output).unwrap_or_else(|failure| shell.print_error(&failure));
    };
    match runtime::new()?.block_on(supervise(settings, on_event, future::pending(), async {}))? {
        Stopped::Starting(exit) => Ok(exit),
        Stopped::Server(Shutdown { status, requested, killed, .. }, exit) => {
            shell.print(&Output::Exited { status: status.to_string(), requested, killed })?;
            Ok(exit)
        }
        Stopped::Refused(error) => shell.print(&Output::Refused { error }).map(|()| Exit::Failed),
    }
}

pub(crate) fn find_server(path: Option<&Path>) -> Result<Program, Failure> {
    let hint = "install version 2.15 or later with `brew install nats-server` or from \
                https://github.com/nats-io/nats-server/releases, and put it in PATH or set \
                MESH_NATS_SERVER to its path";
    Program::find(path).map_err(|error| Failure::new(error.to_string(), hint))
}

/// Fails if a supervisor, or a server that outlived its supervisor, runs in the directory.
pub(crate) fn check_stopped(dir: &BusDir) -> Result<(), Failure> {
    if dir.is_supervised()? {
        return Err(start_failure(&StartError::Supervised(dir.path().to_owned())));
    }
    if dir.has_server()? {
        let pid = dir.report().ok().flatten().and_then(|report| report.pid);
        return Err(start_failure(&StartError::Orphaned(pid)));
    }
    Ok(())
}

/// How [`supervise`] ended.
pub(crate) enum Stopped {
    /// A signal arrived before the server was ready.
    Starting(Exit),
    /// The configuration is invalid.
    Refused(String),
    Server(Shutdown, Exit),
}

/// Runs the server until it exits or a signal stops it. `task` runs from when the server is ready
/// until it is asked to stop. If `task` fails, the server is stopped.
///
/// `cleanup` runs after `task` has been dropped. The server stops once `cleanup` has finished, or
/// at a second signal.
pub(crate) async fn supervise(
    settings: Settings,
    on_event: impl FnMut(Event) + Send,
    task: impl Future<Output = Result<Infallible, Failure>>,
    cleanup: impl Future<Output = ()>,
) -> Result<Stopped, Failure> {
    // Registered before the server starts, so that no signal is lost.
    let (mut signals, mut lame_duck) =
        (Signals::new()?, signals::register(SignalKind::user_defined2())?);
    let started = tokio::select! {
        started = Supervisor::start(settings, Arc::new(SystemClock::new()), on_event) => started,
        exit = signals.shutdown() => return Ok(Stopped::Starting(exit)),
    };
    let supervisor = match started {
        Err(StartError::Invalid(error)) => return Ok(Stopped::Refused(error)),
        started => started.map_err(|error| start_failure(&error))?,
    };
    let (commands, receiver) = mpsc::channel(8);
    let (mut running, mut task) = (pin!(supervisor.run(receiver)), pin!(Some(task)));
    let (mut cleanup, mut result) = (pin!(Some(cleanup)), Ok(Exit::Success));
    let shutdown = loop {
        let is_stopping = task.is_none();
        let command = tokio::select! {
            shutdown = &mut running => break shutdown,
            Some(Err(failure)) = async { Some(task.as_mut().as_pin_mut()?.await) } => {
                result = Err(failure);
                Command::Stop
            }
            Some(()) = async { cleanup.as_mut().as_pin_mut()?.await; Some(()) }, if is_stopping => {
                Command::Stop
            }
            _ = lame_duck.recv() => Command::LameDuck,
            signal = signals.next() => match signal {
                SignalEvent::HangUp => Command::Reload,
                SignalEvent::Shutdown(exit) => {
                    result = result.and(Ok(exit));
                    Command::Stop
                }
            },
        };
        if command == Command::Stop && !is_stopping {
            task.set(None);
            continue;
        }
        if command == Command::Stop {
            cleanup.set(None);
        }
        // The channel is full only while earlier signals are still being handled.
        let _ = commands.try_send(command);
    };
    task.set(None);
    if let Some(cleanup) = cleanup.as_pin_mut() {
        cleanup.await;
    }
    let exit = match (shutdown.requested, shutdown.killed, result?) {
        (false, ..) => Exit::Code(shutdown.status.code()),
        (true, true, _) => Exit::Failed,
        (true, false, exit) => exit,
    };
    Ok(Stopped::Server(shutdown, exit))
}

pub(crate) fn start_failure(error: &StartError) -> Failure {
    let hint = match error {
        StartError::Missing(_) => {
            "check the path; for a cluster member, copy its directory from .mesh/bus/members on \
             the controller's machine; for a single server, run `mesh perm compose` first"
        }
        StartError::Supervised(_) => {
            "the bus is already running: see `mesh status`, or stop that process"
        }
        StartError::Orphaned(Some(pid)) => {
            &format!("stop process {pid} with `kill {pid}`, then run this command again")
        }
        StartError::Orphaned(None) => "stop that nats-server first",
        StartError::AddressInUse(..) => {
            "stop that server, or change `monitor` under `[bus]` in the mesh file"
        }
        StartError::StoreInUse(_) => "set another `store_dir` under `[bus]` in the mesh file",
        StartError::File(_) | StartError::Unchecked(_) => "check permissions and free disk space",
        _ => "see the server's log above",
    };
    Failure::new(error.to_string(), hint)
}

#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
enum Output {
    Report { report: Box<ReloadReport> },
    Warning { message: String },
    LameDuck,
    Refused { error: String },
    Exited { status: String, requested: bool, killed: bool },
}

impl CommandOutput for Output {
    const SCHEMA: &'static str = "mesh.bus.run/2";
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let indented = |f: &mut fmt::Formatter<'_>, text: &str| {
            text.lines().try_for_each(|line| writeln!(f, "  {}", Printable(line)))
        };
        match self {
            Self::Report { report } => match (report.outcome, report.digest.zip(report.pid)) {
                (Outcome::Ended, _) => Ok(()),
                (Outcome::Live, Some((digest, pid))) => {
                    writeln!(
                        f,
                        "{FAINT}{}{FAINT:#} {GOOD}live{GOOD:#}: {digest} in process {pid}",
                        report.at
                    )?;
                    report
                        .warnings
                        .iter()
                        .try_for_each(|warning| indented(f, &format!("warning: {warning}")))
                }
                (outcome, _) => {
                    writeln!(
                        f,
                        "{FAINT}{}{FAINT:#} {ERROR}{outcome}{ERROR:#}: the file is not in effect",
                        report.at
                    )?;
                    indented(f, report.error.as_deref().unwrap_or_default())
                }
            },
            Self::Warning { message } => {
                writeln!(f, "{WARNING}warning{WARNING:#}: {}", Printable(message))
            }
            Self::LameDuck => writeln!(f, "lame-duck mode: the server accepts no new clients"),
            Self::Refused { error } => {
                writeln!(f, "{ERROR}refused{ERROR:#}: the server was not started")?;
                indented(f, error)
            }
            Self::Exited { status, requested: false, .. } => {
                writeln!(f, "the server exited unexpectedly with {status}")
            }
            Self::Exited { killed: true, .. } => writeln!(f, "the server had to be killed"),
            Self::Exited { status, .. } => writeln!(f, "the server stopped with {status}"),
        }
    }
}
