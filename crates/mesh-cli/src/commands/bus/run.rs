//! `mesh bus run`.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use mesh_core::text::Printable;
use mesh_core::time::parse_duration;
use mesh_server::dir::{BusDir, Outcome, ReloadReport};
use mesh_server::supervisor::{Event, Shutdown, StartError, Supervisor};
use mesh_transport_util::SystemClock;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::log;
use crate::shell::signals::ServerSignals;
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
/// This command watches nats-server.conf, which `mesh apply` writes. A change that is
/// invalid or needs a restart is reported and not applied. The server is never restarted.
/// Unlike `mesh up`, this needs only the directory. A cluster's member also trims the events and
/// stores dead letters, so that both continue without the controller.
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

pub(super) async fn run(args: &Run, shell: &mut Shell) -> Result<Exit, Failure> {
    if !(Duration::from_millis(1)..=Duration::from_secs(86_400)).contains(&args.interval) {
        return Err(Failure::new(
            "--interval must be between 1ms and 24h",
            "use a value such as 1s",
        ));
    }
    log::enable_warnings_by_default();
    let dir = BusDir::new(&args.dir);
    let mut settings = mesh_deploy::server::settings(dir.clone(), args.server.as_deref())?;
    settings.interval = args.interval;
    settings.lame_duck = args.lame_duck;
    let mut printer = Shell::new(shell.options());
    let on_event = |event| {
        let output = match event {
            Event::Report(report) => Output::Report { report },
            Event::WriteFailed(error) => Output::Warning { message: error.to_string() },
            Event::LameDuck => Output::LameDuck,
        };
        // A broken stdout must not stop the server.
        printer.print(&output).unwrap_or_else(|failure| printer.print_error(&failure));
    };

    let mut signals = ServerSignals::new()?;
    let started = tokio::select! {
        started = Supervisor::start(settings, Arc::new(SystemClock::new()), on_event) => started,
        exit = signals.signals.shutdown() => return Ok(exit),
    };
    let supervisor = match started {
        Err(StartError::Invalid(error)) => {
            return shell.print(&Output::Refused { error }).map(|()| Exit::Failed);
        }
        started => started.map_err(mesh_deploy::Error::from)?,
    };
    let (commands, receiver) = mpsc::channel(8);
    let shutdown = tokio::select! {
        shutdown = signals.forward(&commands, supervisor.run(receiver)) => shutdown,
        never = Box::pin(mesh_deploy::server::maintain(&dir)) => never,
    };
    let Shutdown { status, requested, killed, .. } = shutdown;
    shell.print(&Output::Exited { status: status.to_string(), requested, killed })?;
    Ok(signals.exit(Some(shutdown)))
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
    const SCHEMA: &'static str = "mesh.bus.run/1";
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
