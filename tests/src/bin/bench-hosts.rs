//! Usage: `bench-hosts [N]`
//!
//! Runs `mesh up --no-host` with the `mesh` binary in the same directory, and N hosts (default:
//! 1,000) in this process. Each host has its own connection and one module, which a no-op runtime
//! starts. Measures the first rollout, an upgrade and the controller's memory. Linux only.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line program")]

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, fs, future, io, thread};

use async_trait::async_trait;
use mesh_control::controller::{NodeStatus, Rollout, Status};
use mesh_control::host::{Host, HostDir, Process, Runtime, RuntimeError};
use mesh_core::name::ModuleName;
use mesh_tests::servers::{Port, install};
use mesh_transport_util::SystemClock;
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const TIMEOUT: Duration = Duration::from_secs(600);
/// Runs `mesh up` until standard input ends, so that it also stops if this process is killed.
const UP: &str = r#""$0" up --no-host & exec >&-; trap '' INT TERM HUP; read -r _; kill $!; wait"#;

#[derive(Debug, Default)]
struct NoOpRuntime(Mutex<BTreeMap<ModuleName, std::result::Result<(), String>>>);

#[async_trait]
impl Runtime for NoOpRuntime {
    async fn start(&self, process: &Process) -> std::result::Result<(), RuntimeError> {
        self.0.lock().insert(process.name.clone(), Ok(()));
        Ok(())
    }

    async fn stop(&self, module: &ModuleName) {
        self.0.lock().remove(module);
    }

    async fn list(&self) -> BTreeMap<ModuleName, std::result::Result<(), String>> {
        self.0.lock().clone()
    }
}

/// A running `mesh up`, which stops when this value is dropped.
struct Up(Child);

impl Up {
    fn start(mesh: &Path, dir: &Path) -> Result<Self> {
        let mut command = Command::new("sh");
        command.args(["-c", UP]).arg(mesh).current_dir(dir).env("NO_COLOR", "1");
        command.env("MESH_NATS_SERVER", install::ensure_nats_server()?);
        let mut up = Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let mut stdout = BufReader::new(up.0.stdout.take().ok_or("no pipe from `mesh up`")?);
        let mut lines = (&mut stdout).lines().map_while(io::Result::ok);
        lines.find(|line| line.starts_with("ready")).ok_or("`mesh up` failed to start")?;
        thread::spawn(move || io::copy(&mut stdout, &mut io::sink()));
        Ok(up)
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        // Waiting closes standard input.
        let _ = self.0.wait();
    }
}

fn main() -> ExitCode {
    let Err(error) = run() else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

fn run() -> Result<()> {
    let count = env::args().nth(1).map_or(Ok(1000), |count| count.parse::<usize>());
    let count = count.map_err(|_| "usage: bench-hosts [N]")?;
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let (project, mesh) = (tempfile::tempdir()?, env::current_exe()?.with_file_name("mesh"));
    let (dir, ports) = (project.path(), [Port::reserve()?, Port::reserve()?]);
    let nodes: Vec<_> = (1..=count).map(|number| format!("n{number}")).collect();
    write_mesh_file(dir, &nodes, &ports)?;
    write_manifest(dir, "1")?;

    let _up = timed("start `mesh up`", || Up::start(&mesh, dir))?;
    let hosts: Vec<_> = timed(&format!("register {count} hosts"), || {
        nodes.iter().map(|node| register(dir, node)).collect()
    })?;
    let runtime = tokio::runtime::Runtime::new()?;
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
    timed("upgrade (target: 30 s)", || {
        let apply = Command::new(&mesh).arg("apply").current_dir(dir).output()?;
        if !apply.status.success() {
            let output = [apply.stdout, apply.stderr].concat();
            return Err(format!("`mesh apply` failed:\n{}", String::from_utf8(output)?).into());
        }
        wait_for_rollout(dir, "2")
    })?;
    println!("{:<40}{:>6.1} MB", "controller's peak RSS (target: 200 MB)", peak_megabytes(dir)?);
    Ok(())
}

fn timed<T>(label: &str, step: impl FnOnce() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    step().inspect(|_| println!("{label:<40}{:>6.1} s", start.elapsed().as_secs_f64()))
}

fn write_mesh_file(dir: &Path, nodes: &[String], ports: &[Port; 2]) -> io::Result<()> {
    let tables: Vec<_> = nodes.iter().map(|node| format!("{{ name = '{node}' }}")).collect();
    let (tables, [listen, monitor]) = (tables.join(", "), ports.each_ref().map(Port::address));
    let text = format!(
        "nodes = [{tables}]
        assignments = [{{ module = 'web', manifest = 'web.toml', nodes = {nodes:?} }}]
        bus = {{ listen = '{listen}', monitor = '{monitor}' }}"
    );
    fs::write(dir.join("mesh.toml"), text)
}

fn write_manifest(dir: &Path, version: &str) -> io::Result<()> {
    let text = format!("name = 'web'\nversion = '{version}'\nrun.command = ['web-{version}']");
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

fn wait_for_rollout(dir: &Path, version: &str) -> Result<()> {
    let is_complete = |node: &NodeStatus| {
        node.rollout == Rollout::Complete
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

fn peak_megabytes(dir: &Path) -> Result<f64> {
    let pid = fs::read_to_string(dir.join(".mesh/controller/lock"))?;
    let status = fs::read_to_string(format!("/proc/{}/status", pid.trim()))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    Ok(line.ok_or("no VmHWM in the process status")?.trim().parse::<f64>()? * 1024.0 / 1e6)
}
