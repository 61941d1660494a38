//! The port through which a host runs modules.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use async_trait::async_trait;
use mesh_core::credential::Secret;
use mesh_core::name::{ModuleName, ToolName};
use mesh_manifest::Run;

/// The error of a [`Runtime`]. Its text is reported to the controller, so it must hold no secret.
pub type RuntimeError = Box<dyn std::error::Error + Send + Sync>;

/// A module's process and the paths that it is given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process {
    /// The module's name.
    pub name: ModuleName,
    /// The version in its manifest.
    pub version: String,
    /// The command, environment and artefact.
    pub run: Run,
    /// The values of the environment variables in [`Run::secrets`].
    pub secrets: BTreeMap<String, Secret>,
    /// The applied manifest, for `MESH_MANIFEST`.
    pub manifest: PathBuf,
    /// The file that the process creates when it is ready, for `MESH_READY_FILE`.
    pub ready_file: PathBuf,
    /// The credential file, for `MESH_CREDENTIAL`.
    pub credential: PathBuf,
    /// The directory of granted credentials, for `MESH_PROVISIONS`.
    pub provisions: PathBuf,
    /// The module's private directory, for `MESH_STATE`.
    pub state: PathBuf,
}

/// What a [`Runtime`] observes of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessState {
    /// The process is running, but has not signalled readiness.
    Starting,
    /// The process is running, and has signalled readiness.
    Ready,
    /// The process has exited, as described.
    Exited(String),
}

/// The recent output of a module, as whole lines of at most
/// [`MAX_OUTPUT_BYTES`](crate::messages::MAX_OUTPUT_BYTES) in all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Output {
    /// What the module's earlier processes wrote.
    pub earlier: String,
    /// What its latest process wrote.
    pub latest: String,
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

    /// Returns the modules that were started and not stopped.
    fn list(&self) -> Vec<ModuleName>;

    /// Returns the state of the module's process, or `None` if it is not [listed](Self::list).
    async fn state(&self, module: &ModuleName) -> Option<ProcessState>;

    /// Returns a tool whose last call succeeded in the module's previous process, and that only
    /// fails in its current one. Default: none.
    fn broken_tool(&self, _module: &ModuleName) -> Option<ToolName> {
        None
    }

    /// Returns the module's recent output, without the values of its secrets. Default: none.
    fn output(&self, _module: &ModuleName) -> Output {
        Output::default()
    }
}
