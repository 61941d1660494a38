//! Keeps the controller or the local host running, as a task or as a child process.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use mesh_control::host::HostDir;
use mesh_control::process::Child;
use mesh_core::time::Backoff;
use mesh_manifest::Run;
use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinHandle;

use super::host;
use crate::error::Result;
use crate::project::Project;

const RESTART_BACKOFF: Backoff =
    Backoff { min: Duration::from_millis(250), max: Duration::from_secs(10) };
/// The time for a process to exit. A host has it after its modules have stopped, to send a last report.
const STOP_GRACE: Duration = Duration::from_secs(20);

/// What [`Project::up`] runs beside the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// [`Project::run_controller`].
    Controller,
    /// [`host::run`] in `.mesh/host`.
    Host,
}

/// Provides the programs for [`UpOptions::launcher`](crate::UpOptions::launcher).
pub trait Launcher: fmt::Debug + Send + Sync {
    /// Returns a command that runs the service until SIGTERM. It is killed if this process dies.
    fn command(&self, service: Service) -> Command;
}

enum Instance {
    Process(Box<Child>),
    /// Dropping the sender stops the task.
    Task(JoinHandle<Result<()>>, oneshot::Sender<()>),
}

pub(super) struct Supervised {
    service: Service,
    project: Project,
    launcher: Option<Arc<dyn Launcher>>,
    instance: Mutex<Option<Instance>>,
}

impl Supervised {
    pub(super) fn new(
        service: Service,
        project: &Project,
        launcher: Option<Arc<dyn Launcher>>,
    ) -> Self {
        Self { service, project: project.clone(), launcher, instance: Mutex::default() }
    }

    /// Starts the service unless it is running, and describes its exit. This is cancel safe.
    pub(super) async fn run(&self) -> String {
        let name = if self.service == Service::Host { "host" } else { "controller" };
        let mut slot = self.instance.lock().await;
        let instance = match slot.take().map_or_else(|| self.start(), Ok) {
            Ok(instance) => slot.insert(instance),
            Err(error) => return format!("cannot start the {name}: {error}"),
        };
        let exit = match instance {
            Instance::Process(child) => child.wait().await.to_string(),
            Instance::Task(task, _) => match task.await.unwrap_or_else(|panic| Err(panic.into())) {
                Ok(()) => "success".to_owned(),
                Err(error) => format!("an error: {error}"),
            },
        };
        *slot = None;
        format!("the {name} ended with {exit}")
    }

    fn start(&self) -> io::Result<Instance> {
        if let Some(launcher) = &self.launcher {
            return Ok(Instance::Process(Box::new(Child::spawn(launcher.command(self.service))?)));
        }
        let (stop, stopped) = oneshot::channel();
        Ok(Instance::Task(
            tokio::spawn(run_task(self.service, self.project.clone(), stopped)),
            stop,
        ))
    }

    /// Runs the service, and restarts it with backoff whenever it exits.
    pub(super) async fn supervise(&self) -> ! {
        let mut attempt = 0;
        loop {
            let started = Instant::now();
            let exit = self.run().await;
            if started.elapsed() > RESTART_BACKOFF.max {
                attempt = 0;
            }
            let delay = RESTART_BACKOFF.max_delay(attempt);
            tracing::warn!(restart_in = ?delay, "{exit}");
            tokio::time::sleep(delay).await;
            attempt = attempt.saturating_add(1);
        }
    }

    /// Stops the service. Drop the future of [`supervise`](Self::supervise) first.
    pub(super) async fn stop(&self) {
        match self.instance.lock().await.take() {
            Some(Instance::Process(mut child)) => _ = child.stop(self.stop_timeout()).await,
            Some(Instance::Task(task, stop)) => {
                drop(stop);
                let _ = task.await;
            }
            None => {}
        }
    }

    /// Returns the time between SIGTERM and SIGKILL. A host first waits for its slowest module.
    fn stop_timeout(&self) -> Duration {
        let applied = match self.service {
            Service::Host => self.project.applied().ok().flatten(),
            Service::Controller => return STOP_GRACE,
        };
        let modules = applied.iter().flat_map(|files| files.mesh().modules());
        let timeouts = modules.filter_map(|it| it.manifest.run.as_ref()).map(Run::stop_timeout);
        timeouts.fold(Run::default().stop_timeout(), Duration::max) + STOP_GRACE
    }
}

async fn run_task(
    service: Service,
    project: Project,
    stopped: oneshot::Receiver<()>,
) -> Result<()> {
    let stopped = async { _ = stopped.await };
    match service {
        Service::Host => host::run(HostDir::open(project.host_dir())?, None, drop, stopped).await,
        Service::Controller => tokio::select! {
            Err(error) = project.run_controller(drop) => Err(error),
            () = stopped => Ok(()),
        },
    }
}
