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
use crate::shell::style::{HINT, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell};
use crate::view::changes::write_issued;

/// Back up, restore or run the controller, which enrols nodes and rolls out changes.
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
    /// The copy contains secrets, but neither the streams nor the modules' data.
    Backup {
        /// The directory to create.
        dir: PathBuf,
    },
    /// Make a backup the current state, and keep the events and the modules' data.
    ///
    /// Later revocations and secrets stay, as far as the surviving .mesh or RabbitMQ shows them. Other
    /// changes are undone, and newer nodes must enrol again. Stop `mesh up` first. The bus changes at the next `mesh up` or `mesh apply`,
    /// and then refuses every other copy of .mesh.
    Restore {
        /// A directory from `mesh controller backup`. Pass .mesh to make an outdated copy current.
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
        Command::Restore { dir } => {
            shell.audit(&project);
            let restored = block_on(project.restore_backup(dir))?;
            shell.print(&Restored(restored)).map(|()| Exit::Success)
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

#[derive(Debug, Serialize)]
struct Restored(mesh_deploy::Restored);

impl CommandOutput for Restored {
    const SCHEMA: &'static str = "mesh.controller.restore/1";
}

impl fmt::Display for Restored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(restored) = self;
        writeln!(f, "restored the state; the bus has not changed yet")?;
        if let Some(dir) = &restored.replaced {
            writeln!(f, "the previous state is in {}", Printable(&dir.to_string_lossy()))?;
        }
        for (what, users) in [("revocation", &restored.revoked), ("secret", &restored.rotated)] {
            if !users.is_empty() {
                writeln!(f, "kept the later {what} of {}", users.join(", "))?;
            }
        }
        write_issued(f, &restored.issued)?;
        if !restored.issued.is_empty() {
            writeln!(
                f,
                "these users have new secrets, so replace any copies of their credentials"
            )?;
        }
        if restored.reactivated.is_empty() {
            writeln!(f, "no old credential comes back")?;
        } else {
            writeln!(
                f,
                "{WARNING}warning{WARNING:#}: cannot tell whether these users were revoked or rotated \
                 after the backup; repeat that before the bus starts: {}",
                restored.reactivated.join(", ")
            )?;
        }
        for warning in &restored.warnings {
            writeln!(f, "{WARNING}warning{WARNING:#}: {}", Printable(warning))?;
        }
        let next = if restored.needs_apply { "mesh apply" } else { "mesh up" };
        if restored.warnings.is_empty() {
            writeln!(f, "{HINT}next{HINT:#}: {next}")?;
        }
        Ok(())
    }
}
