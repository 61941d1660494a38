//! `mesh controller`.

use std::fmt;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use mesh_core::text::Printable;
use serde::Serialize;

use crate::args::MeshArgs;
use crate::runtime::block_on;
use crate::service::{Service, ServiceArgs};
use crate::shell::signals::Signals;
use crate::shell::{CommandOutput, Exit, Failure, Shell};

/// Back up or run the controller, which enrols nodes and rolls out changes.
#[derive(Debug, Args)]
pub(crate) struct Controller {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    mesh: MeshArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Copy the controller's state, the credentials and the certificate, also while the mesh runs.
    ///
    /// The copy contains secrets, but neither the streams nor the modules' data. To restore it, put it
    /// beside the mesh files as .mesh, and run `mesh up`. Do not delete an existing .mesh: rename it,
    /// and move its bus/jetstream, floors.json and host/modules into the restored directory first.
    Backup {
        /// The directory to create.
        dir: PathBuf,
    },
    /// Run the controller and bus maintenance. `mesh up` starts and restarts this command.
    Run(ServiceArgs),
}

pub(crate) fn run(args: &Controller, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = args.mesh.project(shell)?;
    match &args.command {
        Command::Backup { dir } => {
            block_on(project.backup(dir))?;
            shell.print(&Saved { dir: dir.clone() }).map(|()| Exit::Success)
        }
        Command::Run(args) => block_on(async {
            let mut signals = Signals::new()?;
            let service = Service::start(args).await?;
            if args.http.is_some() {
                // A task of its own, so that inspecting a large mesh does not delay the controller.
                let project = project.clone();
                let publish = service.status_publisher();
                tokio::spawn(async move { project.export_status(publish).await });
            }
            tokio::select! {
                Err(error) = project.run_controller(|ready| service.set_ready(ready)) => Err(Failure::from(error)),
                exit = signals.any() => Ok(exit),
            }
        }),
    }
}

#[derive(Debug, Serialize)]
struct Saved {
    dir: PathBuf,
}

impl CommandOutput for Saved {
    const SCHEMA: &'static str = "mesh.controller.backup/1";
}

impl fmt::Display for Saved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dir = self.dir.to_string_lossy();
        writeln!(f, "saved a backup in {}; it contains secrets", Printable(&dir))
    }
}
