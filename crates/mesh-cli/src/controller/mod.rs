//! `mesh controller`.

pub(crate) mod admin;
mod backup;
pub(crate) mod deployment;

use std::convert::Infallible;
use std::error::Error;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use clap::{Args, Subcommand};
use mesh_bus::dir::BusDir;
use mesh_bus::secrets::prepare_dir;
use mesh_control::controller::{Controller, Link, Ports, SqliteStore};
use mesh_core::manifest::Isolation;

use self::deployment::{ProjectDeployment, connect_source};
use crate::bus::{cluster, maintain};
use crate::mesh_files::MeshArgs;
use crate::perm::files::LoadedMesh;
use crate::project::Project;
use crate::runtime::{self, error_chain};
use crate::service::{Service, ServiceArgs, connect_when_available};
use crate::shell::signals::Signals;
use crate::shell::{Exit, Failure, Shell};

const DATABASE: &str = "state.db";

/// Back up or run the controller, which enrols nodes and rolls out changes.
#[derive(Debug, Args)]
pub(crate) struct ControllerCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Backup(backup::Backup),
    Run(Run),
}

/// Run the controller and bus maintenance. `mesh up` starts and restarts this command.
#[derive(Debug, Args)]
struct Run {
    #[command(flatten)]
    mesh: MeshArgs,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(crate) fn run(args: &ControllerCommand, shell: &mut Shell) -> Result<Exit, Failure> {
    match &args.command {
        Command::Backup(args) => backup::run(args, shell),
        Command::Run(args) => run_controller(args),
    }
}

fn run_controller(args: &Run) -> Result<Exit, Failure> {
    let project = args.mesh.project()?;
    let loaded = LoadedMesh::new(project.applied()?.ok_or_else(never_started)?)?;
    let _lock = lock(&project.controller_dir())?;
    let cluster = cluster::open(&BusDir::new(project.bus_dir()))?;
    runtime::new()?.block_on(async {
        let (mut signals, service) = (Signals::new()?, Service::start(&args.service).await?);
        tokio::select! {
            Err(failure) = serve(&project, loaded, &service) => Err(failure),
            // Independent of the broker connection, which may need the members to be updated.
            never = cluster::keep_synchronised(cluster) => match never {},
            exit = signals.any() => Ok(exit),
        }
    })
}

fn never_started() -> Failure {
    Failure::new("the mesh has never been started", "run `mesh up` first")
}

/// Locks a directory for the mesh's only controller, and records this process's ID in the lock file.
pub(crate) fn lock(dir: &Path) -> Result<File, Failure> {
    prepare_dir(dir)?;
    let path = dir.join("lock");
    let open = || -> io::Result<Option<File>> {
        let mut file = File::options().create(true).append(true).mode(0o600).open(&path)?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => return Ok(None),
            locked => locked?,
        }
        file.set_len(0)?;
        file.write_all(format!("{}\n", std::process::id()).as_bytes())?;
        Ok(Some(file))
    };
    open().map_err(|error| file_failure(&path, &error))?.ok_or_else(|| {
        let pid = fs::read_to_string(&path).unwrap_or_default();
        let message = format!("a controller is already running, as process {}", pid.trim());
        Failure::new(message, "stop it first; a mesh has only one controller")
            .with_location(dir.display())
    })
}

async fn serve(
    project: &Project,
    loaded: LoadedMesh,
    service: &Service,
) -> Result<Infallible, Failure> {
    let dir = project.controller_dir();
    let state_failure = |error: &(dyn Error + 'static)| {
        let hint = "check the permissions and the free disk space, or restore a backup";
        Failure::new(error_chain(error), hint).with_location(dir.display())
    };
    let store = SqliteStore::open(dir.join(DATABASE)).map_err(|error| state_failure(&*error))?;
    let target = connect(project, loaded.mesh.bus().isolation).await?;
    let streams = target.streams.clone();
    let ports = Ports {
        store: Arc::new(store),
        deployment: Arc::new(ProjectDeployment::new(project.clone())),
        target,
        source: connect_source(project).await?,
    };
    let controller = Controller::open(ports).await.map_err(|error| state_failure(&error))?;
    let controller = Arc::new(controller);
    let listener = admin::bind(&dir).map_err(|error| file_failure(&dir, &error))?;
    tracing::info!(pid = std::process::id(), "the controller is running");
    tokio::select! {
        () = controller.run() => Err(maintain::connection_closed()),
        never = admin::serve(listener, Arc::clone(&controller)) => Ok(never),
        result = maintain::run_until_closed(project, streams, loaded, service) => result,
    }
}

async fn connect(project: &Project, isolation: Isolation) -> Result<Link, Failure> {
    let streams = connect_when_available(&project.controller_credential()).await?;
    let requests = if isolation == Isolation::Split {
        connect_when_available(&project.credentials_dir().join("controller-edge.json")).await?
    } else {
        streams.clone()
    };
    Ok(Link { streams, requests })
}

fn file_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::new(error.to_string(), "check the path, its permissions and the free disk space")
        .with_location(path.display())
}
