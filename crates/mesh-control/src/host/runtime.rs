//! The port through which a host runs modules.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use async_trait::async_trait;
use mesh_core::manifest::Run;
use mesh_core::name::ModuleName;

/// The error of a [`Runtime`]. Its text is reported to the controller, so it must hold no secret.
pub type RuntimeError = Box<dyn std::error::Error + Send + Sync>;

/// A module's process and the paths that it is given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process {
    /// The module's name.
    pub name: ModuleName,
    /// The command, environment and artefact.
    pub run: Run,
    /// The credential file, for `MESH_CREDENTIAL`.
    pub credential: PathBuf,
    /// The directory of granted credentials, for `MESH_PROVISIONS`.
    pub provisions: PathBuf,
    /// The module's private directory, for `MESH_STATE`.
    pub state: PathBuf,
}

/// Starts and stops modules. The host decides when to restart them.
///
/// Calls for different modules can be concurrent, and any future can be dropped.
#[async_trait]
pub trait Runtime: Send + Sync + fmt::Debug {
    /// Installs and verifies the artefact, stops the module's current process, and starts the new
    /// one. If the installation fails, the current process keeps running.
    async fn start(&self, process: &Process) -> Result<(), RuntimeError>;

    /// Stops the module's process, if it has one, and waits until it has exited.
    async fn stop(&self, module: &ModuleName);

    /// Returns each module that was started and not stopped: `Ok` while its process is running, and
    /// otherwise a description of the exit.
    async fn list(&self) -> BTreeMap<ModuleName, Result<(), String>>;
}
