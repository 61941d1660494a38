//! `mesh up`.

mod children;
mod join;
mod members;

use std::fmt;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mesh_bus::dir::{BusDir, Outcome};
use mesh_bus::genesis::{DriftStatus, Mode};
use mesh_bus::secrets::{SecretStore, credential_file_name};
use mesh_bus::supervisor::{Event, LogSink, Settings};
use mesh_core::credential::ServerAddress;
use mesh_core::identity::Principal;
use mesh_core::manifest::Bus;
use mesh_core::name::{ModuleName, NodeName};
use mesh_core::text::Printable;
use mesh_policy::perm::Diff;
use serde::Serialize;
use tokio::task::block_in_place;

pub(crate) use self::join::HostDirArgs;
use crate::bus::genesis::{genesis_for, layout_warning};
use crate::bus::run::{self, Stopped};
use crate::bus::{certificate, cluster};
use crate::credential::certificate::pending_step;
use crate::credential::local;
use crate::log;
use crate::mesh_files::MeshArgs;
use crate::node::rollout::losses;
use crate::perm::files::LoadedMesh;
use crate::project::Project;
use crate::rabbitmq::{self, RabbitMqArgs};
use crate::runtime::{self, connect_broker};
use crate::service::ServiceArgs;
use crate::shell::style::{GOOD, HINT, STRONG, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const AFTER_HELP: &str = "\
The server is the executable in MESH_NATS_SERVER, or else nats-server in PATH. Its warnings and
errors are logged; MESH_LOG=info,nats_server=debug adds the rest of its log.

Exit codes:
  0    stopped by SIGTERM
  1    the server had to be killed
  2    the bus, the controller or, with --join, the host could not be started
  130  stopped by Ctrl-C
  If the server exits by itself, its exit code, or 128 plus the number of the signal.";

/// Run the mesh's broker, its controller and this machine's modules until they are stopped.
///
/// Creates the certificate, credentials, streams and consumers in .mesh/ if they are missing, runs
/// nats-server, the controller, and a host for the modules that have a `[run]` table. Changed mesh
/// files are applied at startup, unless they widen permissions or remove a grant or node: only
/// `mesh apply` does that.
///
/// If the mesh file lists three servers, this runs none of them: it writes a directory for each
/// member's `mesh bus run`, and waits for the members.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP, mut_arg("dir", |dir| dir.requires("join")))]
pub(crate) struct Up {
    #[command(flatten)]
    mesh: MeshArgs,
    /// The node that this machine hosts. Default: the same as last time, or else the first node.
    #[arg(long, value_name = "NAME")]
    node: Option<NodeName>,
    /// Do not run a host on this machine.
    #[arg(long, conflicts_with = "node")]
    no_host: bool,
    #[command(flatten)]
    join: join::JoinArgs,
    #[command(flatten)]
    rabbitmq: RabbitMqArgs,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(crate) fn run(args: &Up, shell: &mut Shell) -> Result<Exit, Failure> {
    if args.join.join {
        return join::run(args, shell);
    }
    let project = args.mesh.project()?;
    let edited = LoadedMesh::load(&project.mesh_file)?.require_valid()?;
    let dir = BusDir::new(project.bus_dir());
    let server =
        edited.mesh.bus().servers.is_empty().then(|| run::find_server(None)).transpose()?;
    run::check_stopped(&dir)?;

    let runtime = runtime::new()?;
    log::enable_by_default();
    let (controller, host) =
        children::prepare(args, &project, shell.is_json()).map_err(|error| {
            Failure::new(format!("cannot find this executable: {error}"), "run it by its full path")
        })?;
    // The store stays locked until genesis has finished, which makes `mesh apply` wait.
    let store = local::lock_store(&project, "mesh up", shell)?;
    local::refuse_rabbitmq(&project, &store)?;
    let applied = project.applied()?.map(LoadedMesh::new).transpose()?;
    let frozen = project.cutover_phase()?.is_active();
    let needs_approval = |LoadedMesh { mesh: old, .. }: &LoadedMesh| {
        Diff::new(old, &edited.mesh).widens() || !losses(old.mesh(), edited.mesh.mesh()).is_empty()
    };
    let kept = applied.filter(|applied| frozen || needs_approval(applied));
    let (needs_apply, loaded) = (kept.is_some() && !frozen, kept.unwrap_or(edited));
    if frozen && project.differs_from(&loaded.files) {
        tracing::warn!("a cutover is under way; starting with the last applied files");
    }
    if needs_apply {
        tracing::warn!("the mesh files need `mesh apply`; starting with the last applied files");
    }
    if let Some(node) = args.node.as_ref().filter(|node| !loaded.files.file.nodes.contains(node)) {
        let hint = "add it to the mesh file and run `mesh apply`, or pass another --node";
        return Err(Failure::new(format!("the mesh has no node {node}"), hint));
    }
    let is_new = cluster::check_members(&project, &dir, loaded.mesh.bus())?;
    // On a cluster, no supervisor excludes a second `mesh up`.
    let _lock = crate::controller::lock(dir.path())?;
    let server = if loaded.mesh.bus().servers.is_empty() {
        check_ports(loaded.mesh.bus())?;
        Some(server.map_or_else(|| run::find_server(None), Ok)?)
    } else {
        None
    };
    rabbitmq::start(&args.rabbitmq, &project, &loaded.files, shell)?;
    let store = prepare(&project, &loaded, store)?;

    let serve = async {
        let store = members::wait(&project, &loaded, store, is_new, shell).await?;
        run_genesis(&project, &loaded).await?;
        project.save_applied(&loaded.files)?;
        drop(store);
        let status = children::start_controller(&controller, &project).await?;
        let join = || join::join_locally(&project, args.node.as_ref(), &status);
        let joined = (!args.no_host).then(|| block_in_place(join)).transpose();
        let node = joined.unwrap_or_else(|failure| {
            shell.print_error(&failure);
            shell.print_note("running without a local host; pass --no-host if that is intended");
            None
        });
        let has_host = node.is_some();
        // A broken stdout must not stop the server.
        drop(shell.print(&Ready::new(&project, &loaded, node, needs_apply)));
        tokio::select! {
            never = controller.supervise() => Ok(never),
            never = host.supervise(), if has_host => Ok(never),
        }
    };
    // The host's last report needs the controller and the server.
    let stop = async {
        host.stop().await;
        controller.stop().await;
    };
    let Some(server) = server else {
        return runtime.block_on(members::run_until_signal(serve, stop));
    };
    let mut settings = Settings::new(dir, server);
    settings.log = LogSink::new(log_server_line);
    match runtime.block_on(run::supervise(settings, log_event, serve, stop))? {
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

pub(crate) async fn run_genesis(project: &Project, loaded: &LoadedMesh) -> Result<(), Failure> {
    let controller = connect_broker(&project.controller_credential()).await?;
    let report = genesis_for(&loaded.mesh, project).run(&controller, Mode::Reconcile).await;
    controller.transport().close(Duration::ZERO).await;
    report.error.map_or(Ok(()), Err)?;
    for drift in report.drift.iter().filter(|drift| drift.status != DriftStatus::Reconciled) {
        let (object, field) = (&drift.object, drift.field);
        tracing::warn!("{object}: {field} differs from the mesh files; see `mesh status`");
    }
    Ok(())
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
pub(crate) fn prepare(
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
            "the address has changed; replace any copies of the {updated} updated credentials, and \
             join the other nodes again with `mesh node token NODE --replace`"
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
pub(crate) fn log_server_line(line: &[u8]) {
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
    /// The client addresses of a cluster's members.
    servers: Vec<ServerAddress>,
    /// The node of the local host.
    node: Option<NodeName>,
    /// The modules that hosts start.
    managed: Vec<ModuleName>,
    /// The credential files of the other modules.
    credentials: Vec<PathBuf>,
    /// Whether the mesh files were not applied because they widen permissions or remove a grant or node.
    needs_apply: bool,
    cutover: Option<String>,
}

impl Ready {
    /// The number of credential files that the text form lists.
    const LISTED: usize = 10;

    fn new(
        project: &Project,
        loaded: &LoadedMesh,
        node: Option<NodeName>,
        needs_apply: bool,
    ) -> Self {
        let manifests = loaded.mesh.mesh().modules().map(|module| &module.manifest);
        let managed: Vec<_> =
            manifests.filter(|it| it.run.is_some()).map(|it| it.name.clone()).collect();
        let modules = loaded.mesh.users().iter().filter(|user| {
            matches!(user.principal(), Principal::Module { module, .. } if !managed.contains(module))
        });
        let settings = rabbitmq::Settings::read(project).ok().flatten();
        let dir = match settings {
            Some(_) => project.rabbitmq_credentials_dir(),
            None => project.credentials_dir(),
        };
        let files = modules.filter_map(|user| {
            let name = credential_file_name(&user.name().parse().ok()?, user.principal(), false);
            Some(dir.join(name))
        });
        let url = settings.map_or_else(|| local::url(loaded.mesh.bus()), |it| it.url);
        let cutover = project.cutover_note();
        let credentials = files.collect();
        let servers = loaded.mesh.bus().servers.iter().map(|it| it.client.clone()).collect();
        Self { url, servers, node, managed, credentials, needs_apply, cutover }
    }
}

impl CommandOutput for Ready {
    const SCHEMA: &'static str = "mesh.up/1";
}

impl fmt::Display for Ready {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stops =
            if self.servers.is_empty() { "it" } else { "everything but the cluster's members" };
        writeln!(
            f,
            "{GOOD}ready{GOOD:#}: the bus is running at {}; Ctrl-C stops {stops}",
            self.url
        )?;
        if let Some(note) = &self.cutover {
            return writeln!(f, "{HINT}note{HINT:#}: {note}");
        }
        if !self.managed.is_empty() {
            writeln!(f, "\nHosts start the modules that have a [run] table.")?;
        }
        if !self.credentials.is_empty() {
            let other = if self.managed.is_empty() { "" } else { "other " };
            writeln!(f, "\nStart each {other}module with its credential:")?;
        }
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
            let warning =
                "the mesh files widen permissions or remove a grant or node, and were not applied";
            writeln!(f, "{WARNING}warning{WARNING:#}: {warning}; run `mesh apply`")?;
        }
        Ok(())
    }
}
