//! `mesh bus maintain`, and the part that the controller shares with it.

use std::convert::Infallible;
use std::time::Duration;

use clap::Args;
use mesh_bus::genesis::FloorFile;
use mesh_bus::maintenance::Maintenance;
use mesh_core::port::Connection;

use crate::perm::files::LoadedMesh;
use crate::project::{ControllerArgs, Project, require_controller};
use crate::runtime;
use crate::service::{Service, ServiceArgs, connect_when_available};
use crate::shell::signals::Signals;
use crate::shell::{Exit, Failure, Shell};

/// How often the snapshot of the applied files is read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Forward dead letters and trim handled events, on a server that `mesh up` does not run.
///
/// Waits for the broker, and runs until SIGTERM or Ctrl-C. Restart it after changing the mesh
/// files. /readyz fails while maintenance fails.
#[derive(Debug, Args)]
pub(super) struct Maintain {
    #[command(flatten)]
    controller: ControllerArgs,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(super) fn run(args: &Maintain, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = args.controller.mesh.project()?;
    // The consumer of a module with an invalid manifest would be missing from the topology.
    let loaded = LoadedMesh::new(project.read_applied(shell)?)?.require_valid()?;
    let credential = args.controller.credential()?;
    runtime::new()?.block_on(async {
        let (mut signals, service) = (Signals::new()?, Service::start(&args.service).await?);
        let maintain = async {
            let controller = require_controller(connect_when_available(&credential).await?)?;
            run_until_closed(&project, controller, loaded, &service).await
        };
        tokio::select! {
            Err(failure) = maintain => Err(failure),
            exit = signals.shutdown() => Ok(exit),
        }
    })
}

/// Runs maintenance and follows `mesh apply`. The service is ready while there are no errors.
pub(crate) async fn run_until_closed(
    project: &Project,
    controller: Connection,
    mut loaded: LoadedMesh,
    service: &Service,
) -> Result<Infallible, Failure> {
    let maintenance = Maintenance::new(controller, loaded.mesh.topology().clone())
        .map_err(|error| Failure::new(error.to_string(), "run this command only for NATS"))?
        .with_floors(FloorFile::new(project.floors_file()));
    let follow = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            service.set_ready(maintenance.last_error().is_none());
            // `mesh apply` and `mesh status` report an unreadable snapshot.
            if let Ok(Some(files)) = project.applied()
                && !files.has_same_text(&loaded.files)
                && let Ok(applied) = LoadedMesh::new(files)
            {
                maintenance.set_topology(applied.mesh.topology().clone());
                loaded = applied;
                tracing::info!("loaded the applied mesh files");
            }
        }
    };
    tokio::select! {
        () = maintenance.run() => {}
        () = follow => {}
    }
    Err(connection_closed())
}

pub(crate) fn connection_closed() -> Failure {
    Failure::new("the controller's connection was closed", "check the log, then start again")
}
