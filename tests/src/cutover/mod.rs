//! A mesh of module processes on a private RabbitMQ node and nats-server, which the cutover tests,
//! demo and benchmark move with the `mesh` binary.
//!
//! Most modules form a ring. Each publishes numbered `tick` events, handles those of the previous
//! module in order and calls the tool of the next. These have further duties:
//!
//! - `shop` publishes `echo` events from its handler, and a `slow` and a `flaky` event every second.
//!   It always has a 4 s call to `stock` in flight.
//! - `stock` has a standby. It retries some `flaky` events for 5 s, and rejects one event at startup
//!   to leave a dead letter.
//! - `audit` is unordered and has two replicas. It retries too, and takes 4 s for a `slow` event.
//!
//! Outside the ring, `ledger` only consumes, and `cron` only publishes, when a test asks it to. Each
//! process has its own deduplication store.

mod log;
mod module;
mod predecessor;
mod source;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

pub use log::{Backend, Logs, Record, now};
use mesh_server::dir::BusDir;
pub use module::run_module;
use module::{CONFIG_VARIABLE, Config, PING_FILE, Role, TRAFFIC_FILE};
pub use predecessor::{PREDECESSOR, Predecessor};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
pub use source::{Source, SourceKind};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::amqp::TIMEOUT;
use crate::schedule::{self, Weight};
use crate::servers::install::find_nats_server;
use crate::servers::process::ChildProcess;
use crate::servers::rabbit::{Management, RabbitServer};
use crate::servers::{Port, http};
use crate::wait::wait_until;

/// The first modules, which every mesh has. The others are `module4`, `module5` and so on.
const NAMES: [&str; 4] = ["shop", "stock", "audit", "mail"];
/// The modules with two processes. After a fault, one can repeat what the other has handled.
pub const REPLICATED: [&str; 2] = ["stock", "audit"];
const BUS_DIR: &str = ".mesh/bus";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs a command until standard input ends. `SIGKILL` would leave its nats-server running.
const SERVE: &str = r#""$0" "$@" & trap '' INT TERM HUP; read -r _; kill $! 2>/dev/null; wait"#;

#[derive(Debug, Clone)]
pub struct Setup {
    /// The path of the `mesh` binary.
    pub mesh: PathBuf,
    /// The arguments that make the current binary call [`run_module`].
    pub module_arguments: &'static [&'static str],
    /// The processes that use another SDK, each with its interpreter and script.
    pub programs: Vec<(&'static str, [OsString; 2])>,
    /// The number of modules in the ring, at least four.
    pub modules: usize,
    /// The number of `tick` events per second, from all modules together.
    pub rate: u32,
    /// A module that connects as one built with an older SDK does.
    pub restart_only: Option<&'static str>,
    pub source: SourceKind,
}

/// All processes end when this value is dropped or the current process is killed. After a panic,
/// the project directory is kept for its logs.
pub struct Rig {
    processes: BTreeMap<String, ChildProcess>,
    /// The commands that run a server, by the directory of that server.
    servers: BTreeMap<String, Child>,
    pub source: Source,
    pub dir: TempDir,
    /// One for each process.
    configs: Vec<Config>,
    logs: Logs,
    setup: Setup,
    ports: [Port; 3],
    /// The name and ports of each member, if the target is a cluster.
    members: Vec<(&'static str, [Port; 4])>,
}

impl Rig {
    /// Starts both brokers and the modules, and returns once events flow through RabbitMQ.
    pub async fn start(setup: Setup) -> Self {
        Self::start_with_members(setup, &[]).await
    }

    /// Like [`start`](Self::start), with a cluster of the named servers as the target.
    pub async fn start_with_members(setup: Setup, members: &[&'static str]) -> Self {
        schedule::declare(Weight::Heavy);
        let members =
            members.iter().map(|name| (*name, [(); 4].map(|()| Port::reserve().unwrap())));
        let ports = [(); 3].map(|()| Port::reserve().unwrap());
        let configs = workload(&setup);
        let users = configs.iter().map(|config| format!("n1.{}", config.name));
        let users = users.chain(["host.n1", "substrate", PREDECESSOR].map(String::from));
        let mut rig = Self {
            source: Source::start(setup.source, &ports[2], users.collect()).await,
            dir: tempfile::Builder::new().prefix("mesh-cutover-").tempdir().unwrap(),
            configs,
            processes: BTreeMap::new(),
            servers: BTreeMap::new(),
            logs: Logs::default(),
            setup,
            ports,
            members: members.collect(),
        };
        rig.write_project();
        // A classic queue lives on the node through which it was declared.
        let third = rig.source.nodes.get(2).map(RabbitServer::management);
        rig.write_login(third.unwrap_or(&rig.source.management));
        rig.expect(0, "mesh apply --first-install").await;
        rig.write_login(&rig.source.management);
        rig.start_nats().await;
        rig.configs.clone().iter().for_each(|config| rig.start_module(&config.process));
        rig.expect_healthy().await;
        rig.write(TRAFFIC_FILE, "");
        rig.expect_traffic(Backend::RabbitMq).await;
        rig
    }

    fn write_project(&mut self) {
        for name in ["logs", "modules", ".mesh"] {
            DirBuilder::new().mode(0o700).create(self.dir.path().join(name)).unwrap();
        }
        let [listen, monitor, _] = self.ports.each_ref().map(Port::address);
        let mut mesh = format!(
            "credentials = 'credentials'\nnodes = [{{ name = 'n1' }}]\n\
             [bus.amqp]\nurl = '{}'\nfingerprint = '{}'\n",
            self.source.url, self.source.fingerprint
        );
        if self.members.is_empty() {
            mesh += &format!("[bus]\nlisten = '{listen}'\nmonitor = '{monitor}'\n");
        }
        for (name, ports) in &self.members {
            mesh += &format!("[[bus.servers]]\nname = '{name}'\n");
            for (key, port) in ["client", "route", "admin", "monitor"].into_iter().zip(ports) {
                mesh += &format!("{key} = '{}'\n", port.address());
            }
        }
        for module in self.configs.iter().filter(|config| config.role != Role::Replica) {
            let name = &module.name;
            let file = format!("modules/{}.toml", module.name);
            mesh += &format!("[[assignments]]\nmodule = '{name}'\nmanifest = '{file}'\n");
            mesh += "nodes = ['n1']\n";
            self.write(&file, &module.manifest());
            self.logs.create(self.dir.path(), module);
        }
        self.write("mesh.toml", &mesh);
    }

    fn write_login(&self, management: &Management) {
        self.write(".mesh/management.json", &json!({ "url": management.url() }).to_string());
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    /// Writes a file that only its owner can read.
    pub fn write(&self, name: &str, text: &str) {
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(self.dir.path().join(name)).unwrap().write_all(text.as_bytes()).unwrap();
    }

    /// Opens the file for a process's output.
    fn output(&self, name: &str) -> File {
        let path = self.dir.path().join(format!("logs/{name}.log"));
        File::options().create(true).append(true).open(path).unwrap()
    }

    /// Returns the command for a line that starts with `mesh`.
    pub fn command(&self, line: &str) -> tokio::process::Command {
        writeln!(self.output("commands"), "{} $ {line}", now()).unwrap();
        let mut command = tokio::process::Command::new(&self.setup.mesh);
        command.args(line.split_whitespace().skip(1)).current_dir(&self.dir).kill_on_drop(true);
        command.env_remove("MESH_CREDENTIAL").stdin(Stdio::null());
        command
    }

    /// Runs a command, and returns its exit code and its stdout followed by its stderr.
    pub async fn run(&self, line: &str) -> (i32, String) {
        let output = self.command(line).output().await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        write!(self.output("commands"), "{text}").unwrap();
        (output.status.code().unwrap(), text)
    }

    /// Runs a command that must exit with `code`, and returns its output.
    pub async fn expect(&self, code: i32, line: &str) -> String {
        let (actual, output) = self.run(line).await;
        assert_eq!(actual, code, "{line}\n{output}");
        output
    }

    /// Repeats a command while it reports that it is waiting, and returns its last output.
    pub async fn complete(&self, line: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.run(line).await {
                (0, output) => return output,
                (1, _) if Instant::now() < deadline => sleep(POLL_INTERVAL * 5).await,
                (code, output) => panic!("`{line}` exited with {code}\n{output}"),
            }
        }
    }

    /// Runs `mesh up` and any members, and waits until the bus is ready.
    pub async fn start_nats(&mut self) {
        let log = self.output("up");
        let start = self.read("logs/up.log").len();
        self.serve(BUS_DIR, "up --no-host", log);
        for name in Vec::from_iter(self.members.iter().map(|(name, _)| *name)) {
            let dir = format!("{BUS_DIR}/members/{name}");
            wait_until(async || self.read("logs/up.log")[start..].contains(&dir)).await;
            let mut copy = Command::new("cp");
            assert!(
                copy.args(["-a", &dir, name]).current_dir(&self.dir).status().unwrap().success()
            );
            self.start_member(name);
        }
        wait_until(async || self.read("logs/up.log")[start..].contains("ready: ")).await;
    }

    /// Starts a member of the cluster without waiting for it.
    pub fn start_member(&mut self, name: &str) {
        self.serve(name, &format!("bus run --dir {name}"), self.output(name));
    }

    fn serve(&mut self, dir: &str, arguments: &str, log: File) {
        let mut command = Command::new("sh");
        command.args(["-c", SERVE]).arg(&self.setup.mesh).args(arguments.split(' '));
        command.env("MESH_NATS_SERVER", find_nats_server().unwrap()).env("NO_COLOR", "1");
        command.current_dir(&self.dir).stdin(Stdio::piped()).stdout(log.try_clone().unwrap());
        self.servers.insert(dir.to_owned(), command.stderr(log).spawn().unwrap());
    }

    /// Shuts `mesh up` down gracefully, with its nats-server.
    pub fn stop_nats(&mut self) {
        self.servers.remove(BUS_DIR).unwrap().wait().unwrap();
    }

    /// Returns the member of the cluster that considers itself the leader of `EVENTS`.
    pub async fn events_leader(&self) -> Option<&'static str> {
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        for (name, [.., monitor]) in &self.members {
            let response = http::get(monitor.address(), "/jsz?accounts=true&streams=true").await;
            let report: Value = serde_json::from_slice(&response.unwrap().1).unwrap();
            let accounts = list(&report["account_details"]);
            let mut streams = accounts.iter().flat_map(|account| list(&account["stream_detail"]));
            let events = streams.find(|stream| stream["name"] == "EVENTS");
            if events.is_some_and(|events| events["cluster"]["leader"] == *name) {
                return Some(name);
            }
        }
        None
    }

    /// Kills the single nats-server, which also ends `mesh up`.
    pub fn kill_nats(&mut self) {
        self.kill_server(BUS_DIR);
    }

    /// Kills the nats-server that runs in `dir`. A member's directory has the member's name.
    pub fn kill_server(&mut self, dir: &str) {
        self.signal_server(dir, Signal::KILL);
        self.servers.remove(dir).unwrap().wait().unwrap();
    }

    /// Sends a signal to the single nats-server.
    pub fn signal_nats(&self, signal: Signal) {
        self.signal_server(BUS_DIR, signal);
    }

    fn signal_server(&self, dir: &str, signal: Signal) {
        let report = BusDir::new(self.dir.path().join(dir)).report().unwrap().unwrap();
        let pid = Pid::from_raw(report.pid.unwrap().try_into().unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    /// Starts one process of a module, such as `stock` or `stock-2`. A running one is killed first.
    pub fn start_module(&mut self, name: &str) {
        self.processes.remove(name);
        let config = self.configs.iter().find(|config| config.process == name).unwrap();
        let Setup { programs, module_arguments, mesh, .. } = &self.setup;
        let (program, arguments) = match programs.iter().find(|(process, _)| *process == name) {
            Some((_, [interpreter, script])) => (interpreter.into(), vec![script.as_os_str()]),
            None => {
                (env::current_exe().unwrap(), module_arguments.iter().map(OsStr::new).collect())
            }
        };
        let log = self.output(name);
        let dir = self.dir.path();
        let process = ChildProcess::start_with(&program, &arguments, &log, dir, |command| {
            command.current_dir(dir).env(CONFIG_VARIABLE, json!(config).to_string());
            command.env("MESH_CREDENTIAL", format!("credentials/n1.{}.json", config.name));
            command.env("MESH_STATE", dir.join("state").join(name)).env("MESH_BIN", mesh);
        });
        self.processes.insert(name.to_owned(), process.unwrap());
    }

    /// Shuts a module down gracefully.
    pub async fn stop_module(&mut self, name: &str) {
        self.signal(name, Signal::TERM);
        let mut process = self.processes.remove(name).unwrap();
        wait_until(async || process.try_wait().unwrap().is_some()).await;
        assert!(process.try_wait().unwrap().unwrap().success(), "{name} failed");
    }

    pub fn signal(&self, module: &str, signal: Signal) {
        self.processes[module].signal(signal).unwrap();
    }

    pub fn logs(&mut self) -> &Logs {
        self.logs.read();
        &self.logs
    }

    /// Waits until `condition` holds for every running process. The time limit does not count while
    /// a module handles earlier events: on a saturated machine, one key can be minutes behind.
    async fn wait_for_processes(&mut self, goal: &str, condition: impl Fn(&Logs, &Config) -> bool) {
        let mut deadline = Instant::now() + TIMEOUT;
        let start = now();
        let is_backlog =
            |record: &_| matches!(record, Record::Handled { number, .. } if *number < start);
        self.logs.read();
        for config in &self.configs {
            let name = &config.process;
            let Some(process) = self.processes.get_mut(name) else { continue };
            loop {
                assert_eq!(process.try_wait().unwrap(), None, "{name} has exited");
                if condition(&self.logs, config) {
                    break;
                }
                assert!(Instant::now() < deadline, "timed out waiting for {name} to {goal}");
                let time = now();
                sleep(POLL_INTERVAL).await;
                self.logs.read();
                if self.logs.since(&config.name, time).any(is_backlog) {
                    deadline = Instant::now() + TIMEOUT;
                }
            }
        }
    }

    /// Waits until every running module with `role` has written a matching record after `time`.
    async fn wait_for_each(&mut self, role: Role, time: u64, matches: impl Fn(&Record) -> bool) {
        let has_record = move |logs: &Logs, config: &Config| {
            config.role != role || logs.since(&config.name, time).any(&matches)
        };
        self.wait_for_processes("make progress", has_record).await;
    }

    /// Waits until every running process reports that it is healthy.
    pub async fn expect_healthy(&mut self) {
        self.wait_for_processes("become healthy", Logs::is_healthy).await;
    }

    /// Restarts a process, and waits until it has subscribed and reports the expected health.
    pub async fn restart_module(&mut self, name: &str, is_healthy: bool) {
        self.processes.remove(name);
        let time = now();
        self.start_module(name);
        let is_expected =
            |record: &_| matches!(record, Record::Health { healthy, .. } if *healthy == is_healthy);
        let has_reported = |logs: &Logs, config: &Config| {
            config.process != name || logs.since(&config.name, time).any(is_expected)
        };
        self.wait_for_processes("report its health", has_reported).await;
    }

    /// Makes the idle publisher publish one event, and checks that `expected` confirms it.
    pub async fn expect_idle_publish(&mut self, expected: Backend) {
        let time = now();
        self.write(PING_FILE, "");
        let is_published = |record: &Record| match record {
            Record::Published { backend, .. } if *backend == expected => true,
            Record::Health { .. } => false,
            _ => panic!("the idle publisher did not publish on {expected:?}: {record:?}"),
        };
        self.wait_for_each(Role::IdlePublisher, time, is_published).await;
    }

    /// Waits until each module of the ring has published and handled a new event and called a tool,
    /// and checks that only `expected` confirmed the new events.
    pub async fn expect_traffic(&mut self, expected: Backend) {
        let time = now();
        let is_published = |record: &Record| match record {
            Record::Published { stream, backend, started, .. } if *started > time => {
                assert_eq!(*backend, expected, "{stream}");
                true
            }
            _ => false,
        };
        let is_handled =
            |record: &_| matches!(record, Record::Handled { number, .. } if *number > time);
        self.wait_for_each(Role::Ring, time, is_handled).await;
        self.wait_for_each(Role::ConsumeOnly, time, is_handled).await;
        self.wait_for_each(Role::Ring, time, |record| matches!(record, Record::Called)).await;
        self.wait_for_each(Role::Ring, time, is_published).await;
    }

    /// Ends the traffic, lets the modules handle their backlogs, and stops them.
    pub async fn stop(&mut self) -> &Logs {
        self.drain().await;
        // `shop` comes first, so its slow call ends before `stock` stops.
        for config in self.configs.clone() {
            self.stop_module(&config.process).await;
        }
        self.logs()
    }

    /// Ends the traffic, and waits until the backlogs are empty or have stopped shrinking.
    async fn drain(&mut self) {
        fs::remove_file(self.dir.path().join(TRAFFIC_FILE)).unwrap();
        self.wait_for_each(Role::Ring, now(), |record| matches!(record, Record::Idle)).await;
        let mut totals = self.logs().totals(&[]);
        let mut changed = Instant::now();
        while totals.lost > 0 && changed.elapsed() < TIMEOUT {
            sleep(POLL_INTERVAL * 5).await;
            let previous = std::mem::replace(&mut totals, self.logs().totals(&[]));
            if totals != previous {
                changed = Instant::now();
            }
        }
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        // Waiting closes the script's standard input.
        self.servers.values_mut().for_each(|server| drop(server.wait()));
        if thread::panicking() {
            for node in &self.source.nodes {
                let path = self.dir.path().join(format!("logs/{}.log", node.name()));
                drop(fs::write(path, node.log()));
            }
            self.dir.disable_cleanup(true);
            eprintln!("the logs are in {}/logs", self.dir.path().display());
        }
    }
}

/// Returns the configuration of each process.
fn workload(setup: &Setup) -> Vec<Config> {
    let count = setup.modules;
    let name = |index: usize| match NAMES.get(index % count) {
        Some(name) => (*name).to_owned(),
        None => format!("module{}", index % count),
    };
    let config = |index| {
        let mut consumes = vec![format!("{}.tick", name(index + count - 1))];
        let extra: &[_] = match name(index).as_str() {
            "stock" => &["echo", "flaky", "invalid"],
            "audit" => &["echo", "flaky", "slow"],
            _ => &[],
        };
        consumes.extend(extra.iter().map(|event| format!("shop.{event}")));
        Config {
            process: name(index),
            role: Role::Ring,
            ordered: name(index) != "audit",
            restart_only: setup.restart_only == Some(&name(index)),
            name: name(index),
            consumes,
            callee: name(index + 1),
            interval: Duration::from_secs(count as u64) / setup.rate,
        }
    };
    let ring = (0..count).map(config);
    let replicated = ring.clone().filter(|first| REPLICATED.contains(&first.name.as_str()));
    let replicas = replicated.map(|first| Config {
        process: format!("{}-2", first.name),
        role: Role::Replica,
        ..first
    });
    let outside_ring = |name: &str, role, consumes: &[&str]| Config {
        name: name.to_owned(),
        process: name.to_owned(),
        role,
        consumes: consumes.iter().map(ToString::to_string).collect(),
        restart_only: false,
        ..config(0)
    };
    let ledger = outside_ring("ledger", Role::ConsumeOnly, &["shop.tick", "cron.ping"]);
    let cron = outside_ring("cron", Role::IdlePublisher, &[]);
    ring.chain(replicas).chain([ledger, cron]).collect()
}
