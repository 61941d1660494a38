//! The layout of a mesh's directory, from which the commands take their default paths.
//!
//! ```text
//! mesh.toml
//! .mesh/            the state directory, mode 700
//!   applied.json    the mesh files as last applied
//!   bus/            the server's configuration, certificate and streams
//!   controller/     the controller's database, lock and admin socket
//!   credentials/    one file per user
//!   cutover/        the journal of `mesh cutover`
//!   floors.json     the consumers' acknowledgement floors
//!   host/           the state of this machine's host
//!   rabbitmq/       the settings, secret store and credentials of `mesh up --amqp`
//!   secrets/        the secret store
//! ```

#![cfg_attr(not(unix), allow(dead_code, reason = "only Unix runs a server"))]

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use clap::Args;
use mesh_core::credential::{Credential, MAX_DOCUMENT_BYTES};
use mesh_core::identity::Principal;
use mesh_core::port::Connection;
use mesh_cutover::Phase;

use crate::mesh_files::{MESH_FILE, MeshArgs, MeshFiles, Sources, resolve_mesh_file};
use crate::shell::{Failure, Shell, input};

/// A mesh file and the state directory beside it. Neither needs to exist.
#[derive(Debug, Clone)]
pub(crate) struct Project {
    pub(crate) mesh_file: PathBuf,
}

impl Project {
    /// Uses `path`, which is a mesh file or its directory, or else the nearest `mesh.toml` in the
    /// current directory or above.
    pub(crate) fn locate(path: Option<&Path>) -> Result<Self, Failure> {
        if let Some(path) = path {
            return Ok(Self { mesh_file: resolve_mesh_file(path)? });
        }
        let depth = env::current_dir().map_or(1, |dir| dir.ancestors().count());
        let mut candidates = (0..depth).map(|up| PathBuf::from("../".repeat(up)).join(MESH_FILE));
        let mesh_file = candidates.find(|file| file.exists()).ok_or_else(|| {
            Failure::new(
                format!("no {MESH_FILE} in the current directory or above"),
                "pass the mesh file's path, or create a mesh with `mesh init`",
            )
        })?;
        Ok(Self { mesh_file })
    }

    pub(crate) fn state_dir(&self) -> PathBuf {
        self.mesh_file.with_file_name(".mesh")
    }

    pub(crate) fn applied_file(&self) -> PathBuf {
        self.state_dir().join("applied.json")
    }

    pub(crate) fn bus_dir(&self) -> PathBuf {
        self.state_dir().join("bus")
    }

    pub(crate) fn controller_dir(&self) -> PathBuf {
        self.state_dir().join("controller")
    }

    pub(crate) fn host_dir(&self) -> PathBuf {
        self.state_dir().join("host")
    }

    pub(crate) fn credentials_dir(&self) -> PathBuf {
        self.state_dir().join("credentials")
    }

    pub(crate) fn controller_credential(&self) -> PathBuf {
        self.credentials_dir().join("controller.json")
    }

    pub(crate) fn floors_file(&self) -> PathBuf {
        self.state_dir().join("floors.json")
    }

    pub(crate) fn store_dir(&self) -> PathBuf {
        self.state_dir().join("secrets")
    }

    /// Returns the store for a command without `--store`. On RabbitMQ, fails with `hint`, because
    /// a change to the NATS accounts would appear to have worked.
    pub(crate) fn default_store(&self, hint: &str) -> Result<PathBuf, Failure> {
        if !self.is_on_rabbitmq() {
            return Ok(self.store_dir());
        }
        let failure =
            Failure::new("the mesh is on RabbitMQ, but the default store is for NATS", hint);
        Err(failure.with_location(self.mesh_file.display()))
    }

    pub(crate) fn rabbitmq_dir(&self) -> PathBuf {
        self.state_dir().join("rabbitmq")
    }

    pub(crate) fn rabbitmq_settings_file(&self) -> PathBuf {
        self.rabbitmq_dir().join("settings.json")
    }

    pub(crate) fn rabbitmq_store_dir(&self) -> PathBuf {
        self.rabbitmq_dir().join("secrets")
    }

    pub(crate) fn rabbitmq_credentials_dir(&self) -> PathBuf {
        self.rabbitmq_dir().join("credentials")
    }

    pub(crate) fn substrate_credential(&self) -> PathBuf {
        self.rabbitmq_credentials_dir().join("substrate.json")
    }

    /// Returns whether the mesh was started with `--amqp`, and its cutover has not finished.
    pub(crate) fn is_on_rabbitmq(&self) -> bool {
        self.rabbitmq_settings_file().exists() && self.cutover_phase() != Ok(Phase::Finished)
    }

    /// Returns the controller's credential for the broker that carries the events.
    pub(crate) fn active_credential(&self) -> PathBuf {
        match self.cutover_phase() {
            Ok(Phase::Switched | Phase::Finishing) => self.controller_credential(),
            _ if self.is_on_rabbitmq() => self.substrate_credential(),
            _ => self.controller_credential(),
        }
    }

    pub(crate) fn cutover_dir(&self) -> PathBuf {
        self.state_dir().join("cutover")
    }

    pub(crate) fn cutover_phase(&self) -> Result<Phase, Failure> {
        #[cfg(not(unix))]
        return Ok(Phase::Idle);
        #[cfg(unix)]
        mesh_cutover::FileJournal::phase(&self.cutover_dir()).map_err(|error| {
            let hint = "restore the journal; the state of the cutover is unknown without it";
            Failure::new(error.to_string(), hint).with_location(self.cutover_dir().display())
        })
    }

    /// Fails during a cutover, which depends on unchanged accounts, credentials and consumers.
    pub(crate) fn refuse_during_cutover(&self, action: &str) -> Result<(), Failure> {
        if !self.cutover_phase()?.is_active() {
            return Ok(());
        }
        let hint = "finish the cutover or roll it back first; see `mesh cutover status`";
        Err(Failure::new(format!("cannot {action} during a cutover"), hint))
    }

    /// Explains why consumers may be paused and EVENTS fenced. `None` if no cutover is the cause.
    pub(crate) fn cutover_note(&self) -> Option<String> {
        let state = match self.cutover_phase() {
            Ok(Phase::Idle) if self.is_on_rabbitmq() => return None,
            Ok(Phase::Idle) if self.cutover_dir().join("journal.json").exists() => {
                "was rolled back, so this bus delivers no events".to_owned()
            }
            Ok(Phase::Idle | Phase::Finished) => return None,
            Ok(phase) => format!("is {phase}, so consumers may be paused"),
            Err(_) => "journal is unreadable".to_owned(),
        };
        Some(format!("the cutover {state}; see `mesh cutover status`"))
    }

    /// Returns the files that `mesh up` or `mesh apply` last applied, if any.
    pub(crate) fn applied(&self) -> Result<Option<MeshFiles>, Failure> {
        let path = self.applied_file();
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => {
                bytes.map_err(|error| input::read_error(&input::display_name(&path), &error))?
            }
        };
        let files = serde_json::from_slice(&bytes).ok().map(Sources::parse).and_then(Result::ok);
        files.map(Some).ok_or_else(|| {
            let hint = "remove the file; the next `mesh up` applies the mesh files without asking";
            Failure::new("invalid snapshot", hint).with_location(path.display())
        })
    }

    /// Records the files as applied. The caller must hold the lock on the secret store.
    #[cfg(unix)]
    pub(crate) fn save_applied(&self, files: &MeshFiles) -> Result<(), Failure> {
        use mesh_bus::secrets::{Overwrite, StoreError, write_private};
        use mesh_core::credential::Secret;

        let path = self.applied_file();
        let json = serde_json::to_string(&files.sources)
            .map_err(|error| StoreError::Io(path.clone(), error.into()))?;
        Ok(write_private(&path, &Secret::new(json), Overwrite::Replace).map(drop)?)
    }

    /// Returns the applied files, or the current files if none were ever applied. Commands that
    /// change the bus use this, so that only `mesh apply` makes an edit live.
    pub(crate) fn read_applied(&self, shell: &mut Shell) -> Result<MeshFiles, Failure> {
        let Some(applied) = self.applied()? else { return MeshFiles::read(&self.mesh_file) };
        if self.differs_from(&applied) {
            shell.print_note("ignoring the changes to the mesh files until `mesh apply` has run");
        }
        Ok(applied)
    }

    /// Returns whether the current files are unreadable or have other contents.
    pub(crate) fn differs_from(&self, files: &MeshFiles) -> bool {
        !MeshFiles::read(&self.mesh_file).is_ok_and(|current| current.has_same_text(files))
    }

    /// Returns the files that belong to a secret store: the applied ones for the project's own.
    pub(crate) fn read_for(&self, store: &Path, shell: &mut Shell) -> Result<MeshFiles, Failure> {
        if is_same_file(store, &self.store_dir()) {
            self.read_applied(shell)
        } else {
            MeshFiles::read(&self.mesh_file)
        }
    }
}

pub(crate) fn is_same_file(first: &Path, second: &Path) -> bool {
    first.canonicalize().is_ok_and(|first| second.canonicalize().is_ok_and(|other| first == other))
}

// The options of commands that connect as the controller.
#[derive(Debug, Args)]
pub(crate) struct ControllerArgs {
    #[command(flatten)]
    pub(crate) mesh: MeshArgs,
    /// The controller's credential file. Default: the path in MESH_CREDENTIAL if that is a
    /// controller's credential, or else the one that `mesh up` has issued.
    #[arg(long, value_name = "FILE")]
    credential: Option<PathBuf>,
}

impl ControllerArgs {
    /// Returns the path of the controller's credential. The default is for NATS.
    pub(crate) fn credential(&self) -> Result<PathBuf, Failure> {
        self.credential_or(Project::controller_credential)
    }

    /// Returns the path of the controller's credential, with another default.
    pub(crate) fn credential_or(
        &self,
        default: fn(&Project) -> PathBuf,
    ) -> Result<PathBuf, Failure> {
        // In a developer's shell, the variable often names a module's credential.
        let from_env = || mesh_sdk::credential_path().ok().filter(|path| !is_other_user(path));
        if let Some(path) = self.credential.clone().or_else(from_env) {
            return Ok(path);
        }
        let path = default(&self.mesh.project()?);
        if path.exists() {
            return Ok(path);
        }
        let hint = "run `mesh up` first, or pass the controller's --credential";
        Err(Failure::new("no controller credential", hint).with_location(path.display()))
    }
}

/// Fails unless the connection is a controller's.
pub(crate) fn require_controller(connection: Connection) -> Result<Connection, Failure> {
    match connection.principal() {
        Principal::Controller { .. } => Ok(connection),
        other => Err(Failure::new(
            format!("{other} may not administer the bus"),
            "pass the controller's credential to --credential",
        )),
    }
}

/// Returns whether the file is a valid credential of a user other than the controller.
fn is_other_user(path: &Path) -> bool {
    let document = input::read_regular(path, MAX_DOCUMENT_BYTES).unwrap_or_default();
    Credential::parse(document)
        .is_ok_and(|credential| !matches!(credential.principal(), Principal::Controller { .. }))
}
