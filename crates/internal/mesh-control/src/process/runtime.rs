//! Modules as child processes.

use std::collections::BTreeMap;
use std::path::{self, Path, PathBuf};
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{env, fs, io};

use async_trait::async_trait;
use futures_util::future::{FutureExt as _, OptionFuture};
use mesh_core::credential::redact_url;
use mesh_core::name::{ModuleName, ToolName};
use mesh_core::tool::ToolHealth;
use mesh_manifest::Artefact;
use parking_lot::Mutex;

use super::output::{self, RecentOutput};
use super::{Child, artefacts};
use crate::host::{Output, Process, ProcessState, Runtime, RuntimeError};

/// The time for a host to start its modules after a reboot, during which no artefact is removed.
const BOOT_PERIOD: Duration = Duration::from_secs(10 * 60);
/// Limits the wait for a process's last output, because a daemon can keep the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// The time after which the log explains why a rollout or a shutdown is waiting.
const SLOW_STOP: Duration = Duration::from_secs(1);
/// The host's environment variables that modules inherit, apart from those that start with `LC_`.
const INHERITED: [&str; 10] = [
    "HOME",
    "LANG",
    "LOGNAME",
    "MESH_BIN",
    "PATH",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
    "TMPDIR",
    "TZ",
    "USER",
];

/// Runs each module as a [`Child`] in the host's working directory.
///
/// Of the host's environment, a module inherits only `PATH`, the user, the locale, the time zone and
/// the locations of temporary files, CA certificates and `mesh`. Its output goes to the host's
/// standard error, with its name before each line.
///
/// An artefact is a file of at most 1 GiB, whose digest is verified before every start. After a
/// download, the artefacts that no module uses and that were not started for a day are removed.
#[derive(Debug)]
pub struct ProcessRuntime {
    artefacts_dir: PathBuf,
    pub(super) boot_ends: Instant,
    modules: Mutex<BTreeMap<ModuleName, Arc<Module>>>,
}

#[derive(Debug)]
struct Module {
    /// Stays in the map while it is stopping, so that a cancelled call does not kill it.
    child: tokio::sync::Mutex<Child>,
    artefact: Option<PathBuf>,
    ready_file: PathBuf,
    stop_timeout: Duration,
    /// The tools whose last call succeeded in the previous process.
    proven_tools: Vec<ToolName>,
    /// Passed on to the module's next process.
    output: Arc<Mutex<RecentOutput>>,
    reader: JoinHandle<()>,
}

impl ProcessRuntime {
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

    fn module(&self, name: &ModuleName) -> Option<Arc<Module>> {
        self.modules.lock().get(name).cloned()
    }
}

impl Module {
    /// Returns the tools for which the process reports `health`.
    fn tools(&self, health: ToolHealth) -> Vec<ToolName> {
        let files = fs::read_dir(self.ready_file.with_added_extension(ToolHealth::EXTENSION));
        let matching = files.into_iter().flatten().flatten().filter(|file| {
            file.metadata().is_ok_and(|it| it.is_file() && it.len() == 1)
                && fs::read(file.path()).is_ok_and(|content| content == [health as u8])
        });
        matching.filter_map(|file| file.file_name().to_str()?.parse().ok()).collect()
    }

    /// Waits until the output of a process that has exited is complete.
    async fn finish_reading(&self) {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while !self.reader.is_finished() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

fn command(process: &Process, artefact: Option<&Path>) -> Result<Command, RuntimeError> {
    let mut arguments = process.run.command.iter().map(|argument| match artefact {
        Some(path) => argument.replace(Artefact::PLACEHOLDER, &path.to_string_lossy()),
        None => argument.clone(),
    });
    let mut command = Command::new(arguments.next().ok_or("the command is empty")?);
    command.args(arguments);

    let is_inherited = |name: &str| INHERITED.contains(&name) || name.starts_with("LC_");
    let inherited = env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_inherited));
    command.env_clear().envs(inherited);
    // Python holds back what it writes to a pipe, and loses it if the process is killed.
    command.env("PYTHONUNBUFFERED", "1").envs(&process.run.env);
    command.envs(process.secrets.iter().map(|(name, value)| (name, value.expose())));
    for (name, path) in [
        ("MESH_CREDENTIAL", &process.credential),
        ("MESH_MANIFEST", &process.manifest),
        ("MESH_PROVISIONS", &process.provisions),
        ("MESH_READY_FILE", &process.ready_file),
        ("MESH_STATE", &process.state),
    ] {
        command.env(name, path::absolute(path)?);
    }
    Ok(command)
}

#[async_trait]
impl Runtime for ProcessRuntime {
    async fn start(&self, process: &Process) -> Result<(), RuntimeError> {
        let install = process.run.artefact.as_ref().map(|artefact| self.install(artefact));
        let artefact = OptionFuture::from(install).await.transpose()?;
        let mut command = command(process, artefact.as_deref())?;
        let output = self.module(&process.name).map(|old| Arc::clone(&old.output));
        let output = output.unwrap_or_default();
        // Before the stop, which can make the last calls fail.
        let proven_tools = self.module(&process.name).map(|old| old.tools(ToolHealth::Succeeded));
        let proven_tools = proven_tools.unwrap_or_default();

        self.stop(&process.name).await;
        // Only now can the old process no longer create the file.
        match fs::remove_file(&process.ready_file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(format!("cannot remove MESH_READY_FILE: {error}").into());
            }
            _ => {}
        }
        let tools = process.ready_file.with_added_extension(ToolHealth::EXTENSION);
        drop(fs::remove_dir_all(&tools));
        if let Err(error) = fs::create_dir(tools) {
            tracing::warn!(module = %process.name, %error, "cannot watch the module's tools");
        }
        let (pipe, reader) = output::capture(process, Arc::clone(&output))?;
        command.stdout(pipe.try_clone()?).stderr(pipe);
        let program = command.get_program().display().to_string();
        let child = Child::spawn(command).map_err(|e| format!("cannot start {program}: {e}"))?;
        let module = Module {
            child: child.into(),
            artefact,
            ready_file: process.ready_file.clone(),
            stop_timeout: process.run.stop_timeout(),
            proven_tools,
            output,
            reader,
        };
        self.modules.lock().insert(process.name.clone(), Arc::new(module));
        Ok(())
    }

    async fn stop(&self, name: &ModuleName) {
        if let Some(module) = self.module(name) {
            let limit = module.stop_timeout;
            let mut stop = pin!(async { module.child.lock().await.stop(limit).await });
            if tokio::time::timeout(SLOW_STOP, &mut stop).await.is_err() {
                tracing::info!(module = %name, "waiting up to {limit:?} for the module to stop");
                stop.await;
            }
            module.finish_reading().await;
            self.modules.lock().remove(name);
        }
    }

    fn list(&self) -> Vec<ModuleName> {
        self.modules.lock().keys().cloned().collect()
    }

    async fn state(&self, name: &ModuleName) -> Option<ProcessState> {
        let module = self.module(name)?;
        let exit = module.child.try_lock().ok().and_then(|mut child| child.wait().now_or_never());
        Some(match exit {
            Some(exit) => {
                module.finish_reading().await;
                ProcessState::Exited(format!("the process ended with {exit}"))
            }
            None if module.ready_file.exists() => ProcessState::Ready,
            None => ProcessState::Starting,
        })
    }

    fn broken_tool(&self, name: &ModuleName) -> Option<ToolName> {
        let module = self.module(name)?;
        module
            .tools(ToolHealth::Broken)
            .into_iter()
            .filter(|it| module.proven_tools.contains(it))
            .min()
    }

    fn output(&self, name: &ModuleName) -> Output {
        self.module(name).map(|module| module.output.lock().read()).unwrap_or_default()
    }
}
