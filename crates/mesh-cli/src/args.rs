//! The options that several commands share.

use std::env;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use mesh_control::host::HostDir;
use mesh_core::time::parse_duration;
use mesh_deploy::{BrokerKind, Event, MeshFiles, Project, find_mesh_file};
use mesh_secrets::{CryptoError, Recipient};

use crate::shell::{Failure, Shell, secret_file};
use crate::view::progress;

pub(crate) const STATE_DIR_VARIABLE: &str = "MESH_DIR";

#[derive(Debug, Default, Args)]
pub(crate) struct MeshArgs {
    /// The mesh file, or a directory that contains one. Default: the nearest mesh.toml in the
    /// current directory or above.
    #[arg(long = "mesh", global = true, value_name = "FILE")]
    path: Option<PathBuf>,
}

impl MeshArgs {
    pub(crate) fn path(&self) -> Result<PathBuf, Failure> {
        Ok(find_mesh_file(self.path.as_deref())?)
    }

    /// Reads the current mesh file and its manifests.
    pub(crate) fn read(&self) -> Result<MeshFiles, Failure> {
        Ok(MeshFiles::read(&self.path()?)?)
    }

    /// Returns whether the option is on the command line.
    pub(crate) fn is_given(&self) -> bool {
        self.path.is_some()
    }

    /// Opens the project, whose progress is printed.
    pub(crate) fn project(&self, shell: &Shell) -> Result<Project, Failure> {
        let print = progress::printer(shell.options());
        let project = open_project(self.path()?)?;
        let beside = project.mesh_file().with_file_name(".mesh");
        if beside.canonicalize().is_ok_and(|it| project.state_dir().canonicalize().ok() != Some(it))
        {
            print(Event::Note(format!(
                "using {STATE_DIR_VARIABLE} instead of {}",
                beside.display()
            )));
        }
        let project = project.with_observer(print);
        project.remove_group_access()?;
        for broker in [BrokerKind::Amqp, BrokerKind::Nats] {
            secret_file::warn_if_exposed(&project.controller_credential(broker));
        }
        Ok(project)
    }

    /// Opens the project for a command that changes the mesh, which its audit log then records.
    pub(crate) fn project_to_change(&self, shell: &mut Shell) -> Result<Project, Failure> {
        self.project(shell).inspect(|project| shell.audit(project))
    }
}

/// Opens the project of a mesh file or its directory, with the state directory in `MESH_DIR`.
pub(crate) fn open_project(path: impl AsRef<Path>) -> mesh_deploy::Result<Project> {
    state_dir_from_env().into_iter().try_fold(Project::open(path)?, Project::with_state_dir)
}

pub(crate) fn state_dir_from_env() -> Option<PathBuf> {
    env::var_os(STATE_DIR_VARIABLE).filter(|dir| !dir.is_empty()).map(Into::into)
}

#[derive(Debug, Args)]
pub(crate) struct TimeoutArgs {
    /// How long to wait for the broker and the nodes.
    #[arg(long, global = true, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct HostDirArgs {
    /// The host's state directory. Default: `host` in MESH_DIR, or else .mesh/host.
    #[arg(long, value_name = "DIR")]
    host_dir: Option<PathBuf>,
}

impl HostDirArgs {
    /// Creates the directory and the node's keys if necessary, and locks the directory.
    pub(crate) fn open(&self) -> Result<HostDir, Failure> {
        let default = || state_dir_from_env().unwrap_or_else(|| ".mesh".into()).join("host");
        let dir = self.host_dir.clone().unwrap_or_else(default);
        Ok(HostDir::open(dir).map_err(mesh_deploy::Error::from)?)
    }
}

#[derive(Debug, Args)]
pub(crate) struct RecipientArgs {
    /// An age public key (`age1…`) to encrypt the credentials to. May be repeated.
    #[arg(long, value_name = "KEY")]
    recipient: Vec<String>,
}

impl RecipientArgs {
    /// Parses the keys. clap would echo an invalid value, which may be a secret key.
    pub(crate) fn keys(&self) -> Result<Vec<Recipient>, Failure> {
        let hint = "`mesh operator keygen` prints a public key to pass to --recipient";
        let invalid = |error: CryptoError| Failure::new(error.to_string(), hint);
        self.recipient.iter().map(|text| text.parse().map_err(invalid)).collect()
    }
}
