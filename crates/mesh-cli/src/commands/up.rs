//! `mesh up`.

use std::net::SocketAddr;
use std::path::{self, Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::{env, fmt, io};

use clap::Args;
use mesh_core::credential::{MAX_DOCUMENT_BYTES, Secret};
use mesh_core::name::NodeName;
use mesh_core::text::Printable;
use mesh_deploy::{Launcher, LocalHost, Project, Ready, UpOptions, host};
use serde::Serialize;

use crate::args::{HostDirArgs, MeshArgs, STATE_DIR_VARIABLE};
use crate::service::{Service, ServiceArgs};
use crate::shell::signals::{ServerSignals, Signals};
use crate::shell::style::{GOOD, HINT, STRONG, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell, input};
use crate::{log, runtime};

const TOKEN_VARIABLE: &str = "MESH_TOKEN";
/// The number of credential files that the text form lists.
const LISTED: usize = 10;

const AFTER_HELP: &str = "\
The server is the executable in MESH_NATS_SERVER, or else nats-server in PATH. Its warnings and
errors are logged; MESH_LOG=info,nats_server=debug adds the rest of its log. The state is in the
directory MESH_DIR, or else in .mesh beside the mesh file.

Exit codes:
  0    stopped by SIGTERM
  1    the server had to be killed
  2    the bus, the controller or, with --join, the host could not be started
  130  stopped by Ctrl-C
  If the server exits by itself, its exit code, or 128 plus the number of the signal.";

/// Run the mesh's broker, its controller and this machine's modules.
///
/// The first start applies the mesh files. After that, only `mesh apply` deploys edits. A host
/// starts the modules that have a `[run]` table.
///
/// On RabbitMQ or an adopted server, this runs no broker, and waits until the mesh has been
/// installed with `mesh apply --first-install`. If the mesh file lists three servers, it writes a
/// directory for each member's `mesh bus run`, and waits for the members.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP, mut_arg("host_dir", |dir| dir.requires("join")))]
pub(crate) struct Up {
    #[command(flatten)]
    mesh: MeshArgs,
    /// The node that this machine hosts. Default: the same as last time, or else the first node.
    #[arg(long, value_name = "NODE")]
    node: Option<NodeName>,
    /// Do not run a host on this machine.
    #[arg(long, conflicts_with = "node")]
    no_host: bool,
    /// Run only a host, for a mesh whose bus and controller are on another machine.
    #[arg(long, conflicts_with_all = ["path", "node", "no_host"])]
    join: bool,
    /// The output of `mesh node token` or `mesh node add`, or `-` for stdin. Default: the text in
    /// MESH_TOKEN. Only the first start needs it.
    #[arg(long, value_name = "FILE", requires = "join")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    state: HostDirArgs,
    /// Run builds as `PROGRAM SOURCE REVISION`, if the node has `builder = true`.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "no_host")]
    build_command: Option<PathBuf>,
    /// Omit the ready message, which the parent `mesh up` prints.
    #[arg(long, hide = true, requires = "join")]
    supervised: bool,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(crate) fn run(args: &Up, shell: &mut Shell) -> Result<Exit, Failure> {
    if args.join {
        runtime::block_on(run_host(args, shell))
    } else {
        runtime::block_on(run_mesh(args, shell))
    }
}

async fn run_mesh(args: &Up, shell: &mut Shell) -> Result<Exit, Failure> {
    log::enable_by_default();
    let project = args.mesh.project_to_change(shell)?;
    let launcher = Subcommands::new(args, &project, shell).map_err(|error| {
        Failure::new(format!("cannot find this executable: {error}"), "run it by its full path")
    })?;
    let host = match &args.node {
        Some(node) => LocalHost::Node(node.clone()),
        None if args.no_host => LocalHost::Disabled,
        None => LocalHost::Automatic,
    };

    let mut signals = ServerSignals::new()?;
    let mut mesh =
        project.up(UpOptions { host, nats_server: None, launcher: Some(Arc::new(launcher)) });
    let commands = mesh.commands();
    let run = async {
        // `wait` reports a failed start. A broken stdout must not stop the server.
        if let Ok(ready) = mesh.ready().await {
            drop(shell.print(&Output(ready)));
        }
        mesh.wait().await
    };
    let shutdown = signals.forward(&commands, run).await?;
    match shutdown.filter(|shutdown| !shutdown.requested) {
        Some(shutdown) => {
            let message = format!("nats-server exited unexpectedly with {}", shutdown.status);
            shell.print_error(&Failure::new(message, "run `mesh up` again"));
        }
        None => tracing::info!("stopped"),
    }
    Ok(signals.exit(shutdown))
}

async fn run_host(args: &Up, shell: &mut Shell) -> Result<Exit, Failure> {
    let dir = args.state.open()?;
    let token = read_token(args.token_file.as_deref(), dir.identity().is_some())?;
    let mut signals = Signals::new()?;
    let service = Service::start(&args.service).await?;
    let node = tokio::select! {
        node = host::join(&dir, token.as_ref()) => node?,
        exit = signals.any() => return Ok(exit),
    };
    if !args.supervised {
        // A broken stdout must not stop the host.
        drop(shell.print(&Joined { node }));
    }
    let mut exit = Exit::Success;
    let shutdown = async { exit = signals.any().await };
    host::run(dir, args.build_command.as_deref(), |ready| service.set_ready(ready), shutdown)
        .await?;
    Ok(exit)
}

/// Returns the token, if there is one. The file may be deleted once the host has joined.
fn read_token(file: Option<&Path>, has_joined: bool) -> Result<Option<Secret>, Failure> {
    let text = match file {
        Some(file) if has_joined && file != input::STDIN && !file.exists() => String::new(),
        Some(file) => input::read_text(file, MAX_DOCUMENT_BYTES)?,
        None => env::var(TOKEN_VARIABLE).unwrap_or_default(),
    };
    Ok(Some(text.trim()).filter(|text| !text.is_empty()).map(Secret::new))
}

/// Runs the controller and the host as other commands of this executable.
#[derive(Debug)]
struct Subcommands {
    /// Read once, because the path changes when an upgrade replaces the executable.
    program: PathBuf,
    mesh_file: PathBuf,
    state_dir: PathBuf,
    json: bool,
    http: Option<SocketAddr>,
    build_command: Option<PathBuf>,
}

impl Subcommands {
    fn new(args: &Up, project: &Project, shell: &Shell) -> io::Result<Self> {
        Ok(Self {
            program: env::current_exe()?,
            mesh_file: path::absolute(project.mesh_file())?,
            state_dir: path::absolute(project.state_dir())?,
            json: shell.is_json(),
            http: args.service.http,
            // A bare name is looked up in PATH.
            build_command: match &args.build_command {
                Some(program) if program.components().count() > 1 => Some(path::absolute(program)?),
                other => other.clone(),
            },
        })
    }
}

impl Launcher for Subcommands {
    fn command(&self, service: mesh_deploy::Service) -> Command {
        let mut command = Command::new(&self.program);
        command.current_dir(self.mesh_file.with_file_name("")).env_remove(TOKEN_VARIABLE);
        // The variable may be relative to this process's directory.
        if env::var_os(STATE_DIR_VARIABLE).is_some() {
            command.env(STATE_DIR_VARIABLE, &self.state_dir);
        }
        if service == mesh_deploy::Service::Controller {
            command.args(["controller", "run", "--mesh"]).args(self.mesh_file.file_name());
            command.args(self.http.map(|address| format!("--http={address}")));
        } else {
            command.args(["up", "--join", "--supervised"]);
            if let Some(program) = &self.build_command {
                command.arg("--build-command").arg(program);
            }
        }
        command.args(self.json.then_some("--json"));
        command
    }
}

#[derive(Debug, Serialize)]
struct Output(Ready);

impl CommandOutput for Output {
    const SCHEMA: &'static str = "mesh.up/1";
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(ready) = self;
        let stops = if ready.servers.is_empty() {
            "what this command started"
        } else {
            "everything but the cluster's members"
        };
        writeln!(
            f,
            "{GOOD}ready{GOOD:#}: the bus is running at {}; Ctrl-C stops {stops}",
            ready.url
        )?;
        if ready.shares_user {
            let risk = "modules that run as this user can read all of .mesh";
            writeln!(f, "{HINT}note{HINT:#}: {risk}; {}", Ready::SHARED_USER_HINT)?;
        }
        if let Some(note) = &ready.cutover {
            return writeln!(f, "{HINT}note{HINT:#}: {note}");
        }
        if let Some(target) = &ready.target {
            writeln!(
                f,
                "\nNATS is idle at {target}. To move there, start with `mesh cutover plan`."
            )?;
        }
        if !ready.managed.is_empty() {
            writeln!(f, "\nHosts start the modules that have a [run] table.")?;
        }
        if !ready.credentials.is_empty() {
            let other = if ready.managed.is_empty() { "" } else { "other " };
            writeln!(f, "\nStart each {other}module with its credential:")?;
        }
        for path in ready.credentials.iter().take(LISTED) {
            writeln!(f, "  MESH_CREDENTIAL={}", Printable(&path.to_string_lossy()))?;
        }
        if ready.credentials.len() > LISTED {
            writeln!(f, "  and {} more", ready.credentials.len() - LISTED)?;
        }
        writeln!(f, "\nIn another terminal:")?;
        writeln!(f, "  {STRONG}mesh status{STRONG:#}    shows backlogs and warnings")?;
        writeln!(f, "  {STRONG}mesh apply{STRONG:#}     makes changes to the mesh files live")?;
        writeln!(f, "  {STRONG}mesh dlq list{STRONG:#}  shows the events that failed\n")?;
        if ready.needs_apply {
            writeln!(
                f,
                "{WARNING}warning{WARNING:#}: the mesh files have edits that are not live; run `mesh apply`"
            )?;
        }
        Ok(())
    }
}

#[derive(Debug, Serialize)]
struct Joined {
    node: NodeName,
}

impl CommandOutput for Joined {
    const SCHEMA: &'static str = "mesh.up.join/1";
}

impl fmt::Display for Joined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{GOOD}ready{GOOD:#}: this is the host of node {}; Ctrl-C stops it", self.node)
    }
}
