//! A temporary project directory, and the `mesh` processes that serve it.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use clap::ValueEnum;
use mesh_server::dir::BusDir;
use mesh_server::monitor::Monitor;
use mesh_tests::servers::rabbit::RabbitServer;
use mesh_tests::servers::{Port, install};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::Result;
use crate::usage::Process;

/// Runs a command until standard input ends, so that it also stops if this process is killed.
const SERVE: &str = r#""$0" "$@" & read -r _; kill $! 2>/dev/null; wait"#;
/// How long a daemon may take to become ready. The first start of a large mesh issues many credentials.
const START_TIMEOUT: Duration = Duration::from_secs(300);
const MEMBERS: [&str; 3] = ["a", "b", "c"];

/// Returns the manifest of module `m<index>` in a ring of `count` modules. Each module consumes the
/// events of the previous one and calls the tool of the next.
pub(crate) fn manifest(index: usize, count: usize) -> String {
    let previous = (index + count - 1) % count;
    let next = (index + 1) % count;
    format!(
        "name = 'm{index}'\nversion = '1'\nemits = ['placed']\nconsumes = ['m{previous}.placed']\n\
         calls = ['m{next}.echo']\ntools = [{{ name = 'echo', description = 'Returns its input.' }}]\n"
    )
}

/// The NATS servers of a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Bus {
    /// One server that syncs every event to disk.
    Default,
    /// One server that syncs every two minutes.
    SyncInterval,
    /// Three servers with their default settings.
    Cluster,
    /// Three servers that sync every two minutes.
    ClusterSyncInterval,
}

impl Bus {
    fn is_cluster(self) -> bool {
        matches!(self, Self::Cluster | Self::ClusterSyncInterval)
    }
}

/// A running mesh. Dropping it stops the mesh and removes its files.
pub(crate) struct Project {
    up: Daemon,
    /// The running members of a cluster, by name.
    members: BTreeMap<&'static str, Daemon>,
    /// The ports of each server: client, monitor, route and admin.
    ports: Vec<[Port; 4]>,
    pub(crate) dir: TempDir,
}

impl Project {
    /// Runs `mesh up` in `dir`. `mesh_file` names no broker. With `rabbitmq`, the mesh runs there,
    /// and `bus` is the target of a cutover.
    pub(crate) fn start(
        dir: TempDir,
        mesh_file: &str,
        bus: Bus,
        rabbitmq: Option<&RabbitServer>,
    ) -> Result<Self> {
        let members: &[_] = if bus.is_cluster() { &MEMBERS } else { &[] };
        let mut ports = Vec::new();
        for _ in 0..members.len().max(1) {
            ports.push([Port::reserve()?, Port::reserve()?, Port::reserve()?, Port::reserve()?]);
        }
        let tables = bus_tables(bus, &ports) + &rabbitmq.map(amqp_table).unwrap_or_default();
        fs::write(dir.path().join("mesh.toml"), mesh_file.to_owned() + &tables)?;
        if let Some(rabbitmq) = rabbitmq {
            DirBuilder::new().mode(0o700).create(dir.path().join(".mesh"))?;
            let login = json!({ "url": rabbitmq.management().url() });
            write_secret(&dir.path().join(".mesh/management.json"), &login.to_string())?;
            run_mesh(dir.path(), "apply --first-install")?;
        }

        let up = Daemon::start(dir.path(), "up --no-host", "up.log")?;
        let mut project = Self { up, members: BTreeMap::new(), ports, dir };
        for name in members {
            project.up.wait_for(&format!("members/{name}"))?;
            project.start_member(name)?;
        }
        project.up.wait_for("ready: ")?;
        Ok(project)
    }

    /// Starts a mesh of `count` modules with the [`manifest`] of a ring.
    pub(crate) fn ring(count: usize, bus: Bus, rabbitmq: Option<&RabbitServer>) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut mesh_file = "nodes = [{ name = 'n1' }]\n".to_owned();
        for index in 0..count {
            fs::write(dir.path().join(format!("m{index}.toml")), manifest(index, count))?;
            mesh_file += &format!(
                "[[assignments]]\nmodule = 'm{index}'\nmanifest = 'm{index}.toml'\nnodes = ['n1']\n"
            );
        }
        Self::start(dir, &mesh_file, bus, rabbitmq)
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn credentials(&self) -> PathBuf {
        self.path().join(".mesh/credentials")
    }

    /// Runs a `mesh` command, which must succeed, and returns its standard output.
    pub(crate) fn mesh(&self, arguments: &str) -> Result<String> {
        run_mesh(self.path(), arguments)
    }

    pub(crate) fn controller(&self) -> Result<Process> {
        let lock = fs::read_to_string(self.path().join(".mesh/controller/lock"))?;
        Ok(Process(lock.trim().parse()?))
    }

    /// Returns the single nats-server, or those of the cluster.
    pub(crate) fn servers(&self) -> Result<Vec<Process>> {
        if self.members.is_empty() {
            return Ok(vec![self.server_in(".mesh/bus")?]);
        }
        self.members.keys().map(|name| self.server_in(&member_dir(name))).collect()
    }

    fn server_in(&self, dir: &str) -> Result<Process> {
        let report = BusDir::new(self.path().join(dir)).report()?;
        Ok(Process(report.and_then(|report| report.pid).ok_or("nats-server is not running")?))
    }

    /// Starts a member of the cluster without waiting for it.
    pub(crate) fn start_member(&mut self, name: &'static str) -> Result {
        let arguments = format!("bus run --dir {}", member_dir(name));
        self.members.insert(name, Daemon::start(self.path(), &arguments, &format!("{name}.log"))?);
        Ok(())
    }

    /// Kills the nats-server of a member.
    pub(crate) fn kill_member(&mut self, name: &str) -> Result {
        self.server_in(&member_dir(name))?.kill()?;
        self.members.remove(name);
        Ok(())
    }

    /// Returns the member of the cluster that leads the stream `EVENTS`.
    pub(crate) async fn events_leader(&self) -> Result<&'static str> {
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let [_, monitor, ..] = &self.ports[0];
        let monitor = Monitor::new(monitor.address());
        let report: Value = monitor.get("/jsz?accounts=true&streams=true").await?;
        let accounts = list(&report["account_details"]);
        let mut streams = accounts.iter().flat_map(|account| list(&account["stream_detail"]));
        let events = streams.find(|stream| stream["name"] == "EVENTS").unwrap_or_default();
        let leader = MEMBERS.into_iter().find(|name| events["cluster"]["leader"] == *name);
        Ok(leader.ok_or("EVENTS has no leader")?)
    }
}

fn member_dir(name: &str) -> String {
    format!(".mesh/bus/members/{name}")
}

/// Returns the tables of the mesh file that describe `bus`.
fn bus_tables(bus: Bus, ports: &[[Port; 4]]) -> String {
    let mut tables = String::from("\n[bus]\n");
    if matches!(bus, Bus::SyncInterval | Bus::ClusterSyncInterval) {
        tables += "sync_interval = '2m'\n";
    }
    for (name, ports) in MEMBERS.iter().zip(ports) {
        let [client, monitor, route, admin] = ports.each_ref().map(Port::address);
        tables += &if bus.is_cluster() {
            format!(
                "\n[[bus.servers]]\nname = '{name}'\nclient = '{client}'\n\
                 route = '{route}'\nadmin = '{admin}'\n"
            )
        } else {
            format!("listen = '{client}'\n")
        };
        tables += &format!("monitor = '{monitor}'\n");
    }
    tables
}

fn amqp_table(rabbitmq: &RabbitServer) -> String {
    let address = rabbitmq.address();
    let fingerprint = rabbitmq.fingerprint();
    format!("[bus.amqp]\nurl = 'amqps://{address}/mesh'\nfingerprint = '{fingerprint}'\n")
}

pub(crate) fn write_secret(path: &Path, text: &str) -> Result {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    Ok(file.write_all(text.as_bytes())?)
}

/// A `mesh` command that runs until this value is dropped.
pub(crate) struct Daemon {
    shell: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts the command in `dir`, and appends its output to the file `log` there.
    pub(crate) fn start(dir: &Path, arguments: &str, log: &str) -> Result<Self> {
        let log = dir.join(log);
        let output = File::options().create(true).append(true).open(&log)?;
        let shell = Command::new("sh")
            .args(["-c", SERVE])
            .arg(mesh_binary()?)
            .args(arguments.split(' '))
            .current_dir(dir)
            .env("MESH_NATS_SERVER", install::ensure_nats_server()?)
            .env("MESH_BIN", mesh_binary()?)
            // Ctrl-C must not end the shell before it has stopped the command.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()?;
        Ok(Self { shell, log })
    }

    /// Waits until the command has printed `text`.
    pub(crate) fn wait_for(&self, text: &str) -> Result {
        let start = Instant::now();
        loop {
            let output = fs::read_to_string(&self.log)?;
            if output.contains(text) {
                return Ok(());
            }
            let has_failed = output.lines().any(|line| line.starts_with("error: "));
            if has_failed || start.elapsed() > START_TIMEOUT {
                return Err(format!("`mesh` did not print {text:?}:\n{output}").into());
            }
            thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Waiting closes standard input.
        let _ = self.shell.wait();
    }
}

/// Runs a `mesh` command in `dir`, which must succeed, and returns its standard output.
pub(crate) fn run_mesh(dir: &Path, arguments: &str) -> Result<String> {
    let mut command = Command::new(mesh_binary()?);
    let output = command.args(arguments.split(' ')).current_dir(dir).output()?;
    let stdout = String::from_utf8(output.stdout)?;
    if output.status.success() {
        return Ok(stdout);
    }
    let stderr = String::from_utf8(output.stderr)?;
    Err(format!("`mesh {arguments}` failed:\n{stdout}{stderr}").into())
}

pub(crate) fn mesh_binary() -> io::Result<PathBuf> {
    Ok(env::current_exe()?.with_file_name("mesh"))
}
