//! `mesh bus`.

mod run;

use std::fmt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use mesh_core::text::Printable;
use mesh_deploy::{Approval, CertificateReport, CertificateStep, IssuedFile};
use serde::Serialize;

use crate::args::{MeshArgs, TimeoutArgs};
use crate::runtime::block_on;
use crate::shell::style::{HINT, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell};
use crate::view::changes::write_issued;

/// Export the broker's configuration, rotate its certificate, or run one server.
#[derive(Debug, Args)]
pub(crate) struct Bus {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write the broker's configuration to a file, without changing the broker.
    ///
    /// The file holds RabbitMQ's definitions, the accounts for an adopted server, or the
    /// nats-server.conf of a federation without nodes, with password hashes. It describes the mesh
    /// files as last applied, or the current ones if they never were. For such a federation, it always
    /// takes the current files. Users that have no credential yet get one.
    Export {
        /// The file to write, with mode 600.
        file: PathBuf,
        /// Declare that RabbitMQ or the adopted server has never had this mesh.
        #[arg(long)]
        first_install: bool,
        #[command(flatten)]
        mesh: MeshArgs,
    },
    /// Rotate the certificate of the NATS server that the mesh runs, without an outage.
    ///
    /// Run `stage`, distribute the credentials, and run `switch` and `finish`. Each step can be
    /// repeated. For RabbitMQ or an adopted server, change `fingerprint` or `ca` in the mesh file.
    Certificate {
        #[command(subcommand)]
        step: Step,
        #[command(flatten)]
        mesh: MeshArgs,
        #[command(flatten)]
        wait: TimeoutArgs,
    },
    Run(run::Run),
}

#[derive(Debug, Subcommand)]
enum Step {
    /// Add the fingerprint of the mesh file's certificate to the issued credentials.
    Stage {
        /// First replace the self-signed certificate with a new one.
        #[arg(long)]
        generate: bool,
    },
    /// Make the server present the staged certificate, once every enrolled node has received it.
    Switch,
    /// Remove the old fingerprint from the issued credentials.
    Finish,
    /// Return to the old certificate, at any time before `finish`.
    Rollback,
}

pub(crate) fn run(args: &Bus, shell: &mut Shell) -> Result<Exit, Failure> {
    match &args.command {
        Command::Run(args) => return block_on(run::run(args, shell)),
        Command::Export { file, first_install, mesh } => {
            let approvals = Vec::from_iter(first_install.then_some(Approval::Install));
            let issued = block_on(mesh.project_to_change(shell)?.export(file, &approvals))?;
            shell.print(&Exported { file, issued })?;
        }
        Command::Certificate { step, mesh, wait } => {
            let step = match step {
                Step::Stage { generate: false } => CertificateStep::Stage,
                Step::Stage { generate: true } => CertificateStep::StageGenerated,
                Step::Switch => CertificateStep::Switch,
                Step::Finish => CertificateStep::Finish,
                Step::Rollback => CertificateStep::Rollback,
            };
            let project = mesh.project_to_change(shell)?.with_timeout(wait.timeout);
            let report = block_on(project.rotate_certificate(step))?;
            shell.print(&Rotation(report))?;
        }
    }
    Ok(Exit::Success)
}

#[derive(Debug, Serialize)]
struct Exported<'a> {
    file: &'a Path,
    issued: Vec<IssuedFile>,
}

impl CommandOutput for Exported<'_> {
    const SCHEMA: &'static str = "mesh.bus.export/1";
}

impl fmt::Display for Exported<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_issued(f, &self.issued)?;
        writeln!(
            f,
            "wrote {}, which contains password hashes",
            Printable(&self.file.to_string_lossy())
        )
    }
}

#[derive(Debug, Serialize)]
struct Rotation(CertificateReport);

impl CommandOutput for Rotation {
    const SCHEMA: &'static str = "mesh.bus.certificate/1";
}

impl fmt::Display for Rotation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fingerprints.iter().try_for_each(|pin| writeln!(f, "fingerprint {pin}"))?;
        for file in &self.0.files {
            writeln!(f, "updated {}", Printable(&file.to_string_lossy()))?;
        }
        for user in &self.0.not_updated {
            let hint =
                "set `fingerprint` in its credential to this list, or use `mesh credential rotate`";
            writeln!(f, "{WARNING}not updated{WARNING:#} {user}: {hint}")?;
        }
        writeln!(f, "{HINT}note{HINT:#}: {}", self.0.message)
    }
}
