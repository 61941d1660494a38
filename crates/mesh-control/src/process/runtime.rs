//! Modules as child processes.

use std::collections::BTreeMap;
use std::path::{self, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::future::{FutureExt as _, OptionFuture};
use mesh_core::credential::redact_url;
use mesh_core::manifest::Artefact;
use mesh_core::name::ModuleName;
use parking_lot::Mutex;

use super::{Child, TOKEN_VARIABLE, artefacts};
use crate::host::{Process, Runtime, RuntimeError};

/// The time for a host to start its modules after a reboot, during which no artefact is removed.
const BOOT_PERIOD: Duration = Duration::from_secs(10 * 60);

/// Runs each module as a [`Child`] with the host's working directory, output and environment.
///
/// An artefact is a file of at most 1 GiB, whose digest is verified before every start. After a
/// download, the artefacts that no module uses and that were not started for a day are removed.
#[derive(Debug)]
pub struct ProcessRuntime {
    artefacts_dir: PathBuf,
    pub(super) boot_ends: Instant,
    modules: Mutex<BTreeMap<ModuleName, Module>>,
}

#[derive(Debug)]
struct Module {
    /// Stays in the map while it is stopping, so that a cancelled call does not kill it.
    child: Arc<tokio::sync::Mutex<Child>>,
    artefact: Option<PathBuf>,
}

impl ProcessRuntime {
    /// The time between SIGTERM and SIGKILL, in which a module can close its broker.
    pub const STOP_GRACE: Duration = Duration::from_secs(15);

    /// Creates a runtime that installs artefacts in `artefacts_dir`, which must hold nothing else.
    #[must_use]
    pub fn new(artefacts_dir: impl Into<PathBuf>) -> Self {
        let boot_ends = Instant::now() + BOOT_PERIOD;
        Self { artefacts_dir: artefacts_dir.into(), boot_ends, modules: Mutex::default() }
    }

    async fn install(&self, artefact: &Artefact) -> Result<PathBuf, RuntimeError> {
        let dir = path::absolute(&self.artefacts_dir)?;
        let path = dir.join(artefact.sha256());
        let is_new = artefacts::install(artefact, path.clone())
            .await
            .map_err(|error| format!("cannot install {}: {error}", redact_url(artefact.url())))?;
        if is_new && Instant::now() >= self.boot_ends {
            let modules = self.modules.lock();
            let in_use = Vec::from_iter(modules.values().filter_map(|it| it.artefact.clone()));
            artefacts::remove_unused(&dir, &in_use);
        }
        Ok(path)
    }
}

#[async_trait]
impl Runtime for ProcessRuntime {
    async fn start(&self, process: &Process) -> Result<(), RuntimeError> {
        let install = process.run.artefact.as_ref().map(|artefact| self.install(artefact));
        let artefact = OptionFuture::from(install).await.transpose()?;
        let mut arguments = process.run.command.iter().map(|argument| match &artefact {
            Some(path) => argument.replace(Artefact::PLACEHOLDER, &path.to_string_lossy()),
            None => argument.clone(),
        });
        let program = arguments.next().ok_or("the command is empty")?;
        let mut command = Command::new(&program);
        command.args(arguments).env_remove(TOKEN_VARIABLE).envs(&process.run.env);
        command.env("MESH_CREDENTIAL", path::absolute(&process.credential)?);
        command.env("MESH_PROVISIONS", path::absolute(&process.provisions)?);
        command.env("MESH_STATE", path::absolute(&process.state)?);

        self.stop(&process.name).await;
        let child = Child::spawn(command).map_err(|e| format!("cannot start {program}: {e}"))?;
        let module = Module { child: Arc::new(child.into()), artefact };
        self.modules.lock().insert(process.name.clone(), module);
        Ok(())
    }

    async fn stop(&self, module: &ModuleName) {
        let child = self.modules.lock().get(module).map(|module| Arc::clone(&module.child));
        if let Some(child) = child {
            child.lock().await.stop(Self::STOP_GRACE).await;
            self.modules.lock().remove(module);
        }
    }

    async fn list(&self) -> BTreeMap<ModuleName, Result<(), String>> {
        let state = |module: &Module| {
            let exit = module.child.try_lock().ok().and_then(|mut it| it.wait().now_or_never());
            exit.map_or(Ok(()), |exit| Err(format!("the process ended with {exit}")))
        };
        self.modules.lock().iter().map(|(name, module)| (name.clone(), state(module))).collect()
    }
}
