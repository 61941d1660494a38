//! `mesh up`.

use std::fmt;
use std::net::TcpListener;
use std::path::PathBuf;

use clap::Args;
use mesh_control::genesis::{DriftStatus, Mode};
use mesh_control::perm::Diff;
use mesh_control::secrets::{SecretStore, credential_file_name};
use mesh_control::supervisor::{BusDir, Event, LogSink, Outcome, Settings};
use mesh_core::identity::Principal;
use mesh_core::manifest::Bus;
use mesh_core::text::Printable;
use serde::Serialize;

use crate::bus::genesis::{genesis_for, layout_warning};
use crate::bus::run::{self, Stopped};
use crate::bus::{certificate, maintain};
use crate::credential::certificate::pending_step;
use crate::credential::local;
use crate::mesh_files::MeshArgs;
use crate::perm::files::LoadedMesh;
use crate::project::Project;
use crate::runtime::{self, connect_broker};
use crate::service::{Service, ServiceArgs};
use crate::shell::style::{GOOD, HINT, STRONG, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const AFTER_HELP: &str = "\
The server is the executable in MESH_NATS_SERVER, or else nats-server in PATH. Its warnings and
errors are logged; MESH_LOG=info,nats_server=debug adds the rest of its log.

Exit codes:
  0    stopped by SIGTERM
  1    the server had to be killed
  2    the bus could not be started
  130  stopped by Ctrl-C
  If the server exits by itself, its exit code, or 128 plus the number of the signal.";

/// Run the mesh's broker until it is stopped.
///
/// Creates the certificate, credentials, streams and consumers in .mesh/ if they are missing, runs
/// nats-server, forwards dead letters and trims handled events. Changed mesh files are applied at
/// startup, unless they widen permissions: only `mesh apply` does that.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Up {
    #[command(flatten)]
    mesh: MeshArgs,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(crate) fn run(args: &Up, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = args.mesh.project()?;
    let edited = LoadedMesh::load(&project.mesh_file)?.require_valid()?;
    let mut settings = Settings::new(BusDir::new(project.bus_dir()), run::find_server(None)?);
    settings.log = LogSink::new(log_server_line);
    run::check_stopped(&settings.dir)?;

    let runtime = runtime::new()?;
    let service = runtime.block_on(Service::start(&args.service))?;
    // The store stays locked until startup has finished, which makes `mesh apply` wait.
    let store = local::lock_store(&project, "mesh up", shell)?;
    local::refuse_rabbitmq(&project, &store)?;
    let applied = project.applied()?.map(LoadedMesh::new).transpose()?;
    let frozen = project.cutover_phase()?.is_active();
    let kept = applied.filter(|applied| frozen || Diff::new(&applied.mesh, &edited.mesh).widens());
    let (needs_apply, loaded) = (kept.is_some() && !frozen, kept.unwrap_or(edited));
    if frozen && project.differs_from(&loaded.files) {
        tracing::warn!("a cutover is under way; starting with the last applied files");
    }
    if needs_apply {
        tracing::warn!("the mesh files widen permissions; starting with the last applied files");
    }
    check_ports(loaded.mesh.bus())?;
    let store = prepare(&project, &loaded, store)?;

    let serve = async {
        let controller = connect_broker(&project.controller_credential()).await?;
        let report = genesis_for(&loaded.mesh, &project).run(&controller, Mode::Reconcile).await;
        report.error.map_or(Ok(()), Err)?;
        for drift in report.drift.iter().filter(|drift| drift.status != DriftStatus::Reconciled) {
            let (object, field) = (&drift.object, drift.field);
            tracing::warn!("{object}: {field} differs from the mesh files; see `mesh status`");
        }
        project.save_applied(&loaded.files)?;
        drop(store);
        service.set_ready(true);
        // A broken stdout must not stop the server.
        drop(shell.print(&Ready::new(&project, &loaded, needs_apply)));
        maintain::run_until_closed(&project, controller, loaded, |ok| service.set_ready(ok)).await
    };
    match runtime.block_on(run::supervise(settings, log_event, serve))? {
        Stopped::Refused(error) => Err(Failure::new(error, "fix `[bus]` in the mesh file")),
        Stopped::Server(shutdown, exit) if !shutdown.requested => {
            let message = format!("nats-server exited unexpectedly with {}", shutdown.status);
            shell.print_error(&Failure::new(message, "run `mesh up` again"));
            Ok(exit)
        }
        Stopped::Server(_, exit) | Stopped::Starting(exit) => {
            tracing::info!("stopped");
            Ok(exit)
        }
    }
}

fn check_ports(bus: &Bus) -> Result<(), Failure> {
    for (key, address) in [("listen", bus.listen), ("monitor", bus.monitor)] {
        TcpListener::bind(address).map_err(|error| {
            let hint = format!("free the port, or change `{key}` under `[bus]` in the mesh file");
            Failure::new(format!("cannot listen on {address}: {error}"), hint)
        })?;
    }
    Ok(())
}

/// Writes the certificate, the credentials and the server's configuration.
fn prepare(
    project: &Project,
    loaded: &LoadedMesh,
    mut store: SecretStore,
) -> Result<SecretStore, Failure> {
    let bus = loaded.mesh.bus();
    if certificate::create_default(&project.bus_dir(), &bus.tls, false)? {
        tracing::info!("generated a self-signed certificate");
    }
    if let Some(step) = pending_step(&BusDir::new(project.bus_dir()), &bus.tls) {
        tracing::warn!("{step}");
    }
    let updated = local::update_address(project, bus)?;
    if updated > 0 {
        tracing::warn!(
            "the address has changed; replace any copies of the {updated} updated credentials"
        );
    }
    let report = local::compose(project, &loaded.files, &mut store)?;
    for user in &report.deactivated {
        tracing::info!("deactivated {user}, which is no longer in the mesh files");
    }
    for warning in report.warnings.iter().map(String::as_str).chain(layout_warning(&loaded.mesh)) {
        tracing::warn!("{}", Printable(warning));
    }
    Ok(store)
}

/// Logs the server's warnings and errors as such, and everything else at `debug`.
fn log_server_line(line: &[u8]) {
    let line = String::from_utf8_lossy(line);
    // The format is `[pid] date time [level] message`.
    let parts = line.split_once(" [").and_then(|(_, rest)| rest.split_once(']'));
    let (level, message) = parts.unwrap_or(("ERR", &line));
    // The supervisor's own probes fail until the server is ready.
    let is_probe = message.starts_with(" Healthcheck failed");
    let message = Printable(message.trim());
    match level {
        "WRN" if !is_probe => tracing::warn!(target: "nats_server", "{message}"),
        "ERR" | "FTL" => tracing::error!(target: "nats_server", "{message}"),
        _ => tracing::debug!(target: "nats_server", "{message}"),
    }
}

fn log_event(event: Event) {
    match event {
        Event::Report(report) => match (report.outcome, report.error) {
            (Outcome::Ended, _) => {}
            (outcome, Some(error)) => {
                tracing::warn!("the configuration is not live ({outcome}): {}", Printable(&error));
            }
            (_, None) => {
                tracing::info!(pid = report.pid, "nats-server has loaded the configuration");
                for warning in &report.warnings {
                    tracing::warn!("{}", Printable(warning));
                }
            }
        },
        Event::WriteFailed(error) => tracing::warn!("{error}"),
        Event::LameDuck => tracing::info!("lame-duck mode: the server accepts no new clients"),
    }
}

#[derive(Debug, Serialize)]
struct Ready {
    url: String,
    /// The credential files of the modules.
    credentials: Vec<PathBuf>,
    /// Whether the mesh files were not applied because they widen permissions.
    needs_apply: bool,
    cutover: Option<String>,
}

impl Ready {
    /// The number of credential files that the text form lists.
    const LISTED: usize = 10;

    fn new(project: &Project, loaded: &LoadedMesh, needs_apply: bool) -> Self {
        let users = loaded.mesh.users().iter();
        let modules = users.filter(|user| matches!(user.principal(), Principal::Module { .. }));
        let files = modules.filter_map(|user| {
            let name = credential_file_name(&user.name().parse().ok()?, user.principal(), false);
            Some(project.credentials_dir().join(name))
        });
        let (url, cutover) = (local::url(loaded.mesh.bus()), project.cutover_note());
        Self { url, credentials: files.collect(), needs_apply, cutover }
    }
}

impl CommandOutput for Ready {
    const SCHEMA: &'static str = "mesh.up/1";
}

impl fmt::Display for Ready {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{GOOD}ready{GOOD:#}: the bus is running at {}; Ctrl-C stops it", self.url)?;
        if let Some(note) = &self.cutover {
            return writeln!(f, "{HINT}note{HINT:#}: {note}");
        }
        writeln!(f, "\nStart each module with its credential:")?;
        for path in self.credentials.iter().take(Self::LISTED) {
            writeln!(f, "  MESH_CREDENTIAL={}", Printable(&path.to_string_lossy()))?;
        }
        if self.credentials.len() > Self::LISTED {
            writeln!(f, "  and {} more", self.credentials.len() - Self::LISTED)?;
        }
        writeln!(f, "\nIn another terminal:")?;
        writeln!(f, "  {STRONG}mesh status{STRONG:#}    shows backlogs and warnings")?;
        writeln!(f, "  {STRONG}mesh apply{STRONG:#}     makes changes to the mesh files live")?;
        writeln!(f, "  {STRONG}mesh dlq list{STRONG:#}  shows the events that failed\n")?;
        if self.needs_apply {
            let warning = "the mesh files widen permissions and were not applied";
            writeln!(f, "{WARNING}warning{WARNING:#}: {warning}; run `mesh apply`")?;
        }
        Ok(())
    }
}
