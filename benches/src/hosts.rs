//! Measures the first rollout to many hosts, an upgrade and the controller's memory.
//!
//! The hosts run in this process. Each has its own connection and one module, which a no-op runtime
//! starts.

use std::collections::BTreeSet;
use std::io::{BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, future, io, thread};

use async_trait::async_trait;
use mesh_control::controller::{NodeState, NodeStatus, Status};
use mesh_control::host::{Host, HostDir, Process, ProcessState, Runtime, RuntimeError};
use mesh_core::name::ModuleName;
use mesh_transport_util::SystemClock;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::Result;
use crate::project::{Bus, Project};

const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
struct NoOpRuntime(Mutex<BTreeSet<ModuleName>>);

#[async_trait]
impl Runtime for NoOpRuntime {
    async fn start(&self, process: &Process) -> std::result::Result<(), RuntimeError> {
        self.0.lock().insert(process.name.clone());
        Ok(())
    }

    async fn stop(&self, module: &ModuleName) {
        self.0.lock().remove(module);
    }

    fn list(&self) -> Vec<ModuleName> {
        self.0.lock().iter().cloned().collect()
    }

    async fn state(&self, module: &ModuleName) -> Option<ProcessState> {
        self.0.lock().contains(module).then_some(ProcessState::Ready)
    }
}

pub(crate) fn run(runtime: &tokio::runtime::Runtime, count: usize) -> Result {
    let dir = tempfile::tempdir()?;
    let nodes = Vec::from_iter((1..=count).map(|n| format!("n{n}")));
    write_manifest(dir.path(), "1")?;
    let project =
        timed("start `mesh up`", || Project::start(dir, &mesh_file(&nodes), Bus::Default, None))?;
    let dir = project.path();
    let hosts: Vec<_> = timed(&format!("register {count} hosts"), || {
        nodes.iter().map(|node| register(dir, node)).collect()
    })?;
    timed("first rollout (target: 30 s)", || {
        for host_dir in hosts {
            let credential = host_dir.credential_path();
            let clock = Arc::new(SystemClock::new());
            let host = Host::new(host_dir, Arc::new(NoOpRuntime::default()), clock)?;
            runtime.spawn(async move {
                host.run(|| mesh_sdk::connect(&credential), future::pending::<()>()).await;
            });
        }
        wait_for_rollout(dir, "1")
    })?;
    write_manifest(dir, "2")?;
    timed("upgrade (target: 60 s)", || {
        project.mesh("apply")?;
        wait_for_rollout(dir, "2")
    })?;
    let memory = project.controller()?.peak_memory()?;
    println!("{:<40}{memory:>6.1} MB", "controller's peak RSS (target: 200 MB)");
    Ok(())
}

fn timed<T>(label: &str, step: impl FnOnce() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    step().inspect(|_| println!("{label:<40}{:>6.1} s", start.elapsed().as_secs_f64()))
}

fn mesh_file(nodes: &[String]) -> String {
    let tables: Vec<_> = nodes.iter().map(|node| format!("{{ name = '{node}' }}")).collect();
    format!(
        "nodes = [{}]
        assignments = [{{ module = 'web', manifest = 'web.toml', nodes = {nodes:?} }}]",
        tables.join(", ")
    )
}

fn write_manifest(dir: &Path, version: &str) -> io::Result<()> {
    let run = format!("run = {{ command = ['web-{version}'], stable_for = '1s' }}");
    let text = format!("name = 'web'\nversion = '{version}'\n{run}");
    fs::write(dir.join("web.toml"), text)
}

/// Sends one request to the controller's admin socket, without the cost of starting `mesh`.
fn request<T: DeserializeOwned>(dir: &Path, request: &Value) -> Result<T> {
    let mut socket = UnixStream::connect(dir.join(".mesh/controller/admin.sock"))?;
    socket.write_all(format!("{request}\n").as_bytes())?;
    let reply: std::result::Result<T, Value> = serde_json::from_reader(BufReader::new(socket))?;
    Ok(reply.map_err(|error| format!("the controller replied {error}"))?)
}

fn register(dir: &Path, node: &str) -> Result<HostDir> {
    let host_dir = HostDir::open(dir.join("hosts").join(node))?;
    host_dir.join(&request(dir, &json!({ "add-node": [node, host_dir.keys()] }))?)?;
    Ok(host_dir)
}

fn wait_for_rollout(dir: &Path, version: &str) -> Result {
    let is_complete = |node: &NodeStatus| {
        node.state == NodeState::Complete
            && node.modules.iter().any(|module| module.version.as_deref() == Some(version))
    };
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let status: Status = request(dir, &json!("status"))?;
        let Some(node) = status.nodes.iter().find(|node| !is_complete(node)) else { return Ok(()) };
        if Instant::now() > deadline {
            return Err(format!("the rollout is incomplete after {TIMEOUT:?}: {node:?}").into());
        }
        thread::sleep(Duration::from_millis(500));
    }
}
