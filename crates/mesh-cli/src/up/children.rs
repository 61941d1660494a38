//! The processes that `mesh up` runs beside the server: the controller and the local host.

use std::convert::Infallible;
use std::ffi::OsString;
use std::path::{self, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, io};

use mesh_control::controller::Status;
use mesh_control::process::{Child, ProcessRuntime};
use mesh_core::time::Backoff;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{Up, join::TOKEN_VARIABLE};
use crate::controller::admin::Client;
use crate::project::Project;
use crate::shell::Failure;

const RESTART_BACKOFF: Backoff =
    Backoff { min: Duration::from_millis(250), max: Duration::from_secs(10) };
/// The time between SIGTERM and SIGKILL, in which a host stops its modules and reports.
const STOP_GRACE: Duration = ProcessRuntime::STOP_GRACE.saturating_add(Duration::from_secs(20));

/// Another `mesh` command, which is killed if this process dies.
pub(super) struct Process {
    name: &'static str,
    program: PathBuf,
    dir: PathBuf,
    args: Vec<OsString>,
    child: Mutex<Option<Child>>,
}

/// Prepares the controller and the host, which run in the mesh file's directory.
pub(super) fn prepare(up: &Up, project: &Project, json: bool) -> io::Result<(Process, Process)> {
    // Read once, because the path changes when an upgrade replaces the executable.
    let (program, mesh_file) = (env::current_exe()?, path::absolute(&project.mesh_file)?);
    let process = |name, command: &str, options: &[(&str, Option<OsString>)]| {
        let mut args: Vec<OsString> = command.split(' ').map(Into::into).collect();
        args.extend(json.then(|| "--json".into()));
        for (option, value) in options {
            args.extend(value.iter().flat_map(|value| [option.into(), value.clone()]));
        }
        let dir = mesh_file.with_file_name("");
        Process { name, program: program.clone(), dir, args, child: Mutex::default() }
    };
    let http = up.service.http.map(|address| address.to_string().into());
    let controller = [("--mesh", mesh_file.file_name().map(Into::into)), ("--http", http)];
    // A bare name is looked up in PATH.
    let build = match &up.join.build_command {
        Some(program) if program.components().count() > 1 => Some(path::absolute(program)?),
        other => other.clone(),
    };
    let host = [("--build-command", build.map(Into::into))];
    Ok((
        process("controller", "controller run", &controller),
        process("host", "up --join --supervised", &host),
    ))
}

impl Process {
    /// Starts the process unless it is running, and describes its exit. This is cancel safe.
    async fn run(&self) -> String {
        let mut slot = self.child.lock().await;
        let child = match slot.take().map_or_else(|| self.spawn(), Ok) {
            Ok(child) => slot.insert(child),
            Err(error) => return format!("cannot start the {}: {error}", self.name),
        };
        let exit = child.wait().await;
        *slot = None;
        format!("the {} ended with {exit}", self.name)
    }

    fn spawn(&self) -> io::Result<Child> {
        let mut command = Command::new(&self.program);
        command.args(&self.args).current_dir(&self.dir).env_remove(TOKEN_VARIABLE);
        Child::spawn(command)
    }

    /// Runs the process, and restarts it with backoff whenever it exits.
    pub(super) async fn supervise(&self) -> Infallible {
        let mut attempt = 0;
        loop {
            let started = Instant::now();
            let exit = self.run().await;
            if started.elapsed() > RESTART_BACKOFF.max {
                attempt = 0;
            }
            let delay = RESTART_BACKOFF.max_delay(attempt);
            tracing::warn!(restart_in = ?delay, "{exit}");
            sleep(delay).await;
            attempt = attempt.saturating_add(1);
        }
    }

    /// Stops the process. Drop the future of [`supervise`](Self::supervise) first.
    pub(super) async fn stop(&self) {
        if let Some(mut child) = self.child.lock().await.take() {
            child.stop(STOP_GRACE).await;
        }
    }
}

/// Starts the controller, and returns its first status. Fails if the controller exits before that.
pub(super) async fn start_controller(
    controller: &Process,
    project: &Project,
) -> Result<Status, Failure> {
    let status = async {
        loop {
            let client = Client::new(project);
            if let Ok(Ok(status)) = spawn_blocking(move || client.status()).await {
                return status;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        exit = controller.run() => Err(Failure::new(exit, "see the controller's error above")),
        status = status => Ok(status),
    }
}
