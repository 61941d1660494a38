//! A mesh of module processes on a private RabbitMQ node and nats-server, which the cutover tests,
//! demo and benchmark move with the `mesh` binary.
//!
//! The modules form a ring. Each publishes numbered `tick` events, handles those of the previous
//! module and calls the tool of the next. The handler of `shop` publishes `echo` events, which
//! `stock` and `audit` both handle. `stock` rejects one event at startup, to leave a dead letter.

mod log;
mod module;
mod predecessor;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

pub use log::{Backend, Logs, Record, now};
use mesh_bus::dir::BusDir;
pub use module::run_module;
use module::{CONFIG_VARIABLE, Config, TRAFFIC_FILE};
pub use predecessor::{PREDECESSOR, Predecessor};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;
use tokio::time::sleep;

use crate::amqp::{TIMEOUT, wait_until};
use crate::servers::Port;
use crate::servers::install::find_nats_server;
use crate::servers::process::ChildProcess;
use crate::servers::rabbit::{RabbitConfig, RabbitServer};

/// The first modules, which every mesh has. The others are `module4`, `module5` and so on.
const NAMES: [&str; 4] = ["shop", "stock", "audit", "mail"];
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
    /// At least four.
    pub modules: usize,
    /// The number of `tick` events per second, from all modules together.
    pub rate: u32,
    /// A module that connects as one built with an older SDK does.
    pub restart_only: Option<&'static str>,
}

/// All processes end when this value is dropped or the current process is killed. After a panic,
/// the project directory is kept for its logs.
pub struct Rig {
    processes: BTreeMap<String, ChildProcess>,
    /// The commands that run a server, by the directory of that server.
    servers: BTreeMap<String, Child>,
    pub predecessor: Predecessor,
    pub rabbit: RabbitServer,
    pub dir: TempDir,
    modules: Vec<Config>,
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
        let members =
            members.iter().map(|name| (*name, [(); 4].map(|()| Port::reserve().unwrap())));
        let ports = [(); 3].map(|()| Port::reserve().unwrap());
        let config = RabbitConfig::new().plain_listener(ports[2].address());
        // RabbitMQ's default, which the fixture shortens.
        let config = config.with("collect_statistics_interval = 5000");
        let rabbit = RabbitServer::launch(config.definitions(Predecessor::definitions()));
        let mut rig = Self {
            rabbit: rabbit.await.unwrap(),
            predecessor: Predecessor::connect(ports[2].address()).await,
            dir: tempfile::Builder::new().prefix("mesh-cutover-").tempdir().unwrap(),
            modules: ring(&setup),
            processes: BTreeMap::new(),
            servers: BTreeMap::new(),
            logs: Logs::default(),
            setup,
            ports,
            members: members.collect(),
        };
        rig.write_project();
        rig.start_nats().await;
        rig.modules.clone().iter().for_each(|module| rig.start_module(&module.name));
        rig.wait_for_each(0, |record| matches!(record, Record::Idle)).await;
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
             [bus.amqp]\nurl = 'amqps://{}/mesh'\nfingerprint = '{}'\n",
            self.rabbit.address(),
            self.rabbit.fingerprint()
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
        for module in &self.modules {
            let (name, file) = (&module.name, format!("modules/{}.toml", module.name));
            mesh += &format!("[[assignments]]\nmodule = '{name}'\nmanifest = '{file}'\n");
            mesh += "nodes = ['n1']\n";
            self.write(&file, &module.manifest());
            self.logs.create(self.dir.path(), module);
        }
        self.write("mesh.toml", &mesh);
        let management = json!({ "url": self.rabbit.management().url() });
        self.write(".mesh/management.json", &management.to_string());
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
            wait_until(|| self.read("logs/up.log")[start..].contains(&dir)).await;
            let mut copy = Command::new("cp");
            assert!(
                copy.args(["-a", &dir, name]).current_dir(&self.dir).status().unwrap().success()
            );
            self.start_member(name);
        }
        wait_until(|| self.read("logs/up.log")[start..].contains("ready: ")).await;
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

    /// Kills the single nats-server, which also ends `mesh up`.
    pub fn kill_nats(&mut self) {
        self.kill_server(BUS_DIR);
    }

    /// Kills the nats-server that runs in `dir`. A member's directory has the member's name.
    pub fn kill_server(&mut self, dir: &str) {
        let report = BusDir::new(self.dir.path().join(dir)).report().unwrap().unwrap();
        let pid = Pid::from_raw(report.pid.unwrap().try_into().unwrap()).unwrap();
        kill_process(pid, Signal::KILL).unwrap();
        self.servers.remove(dir).unwrap().wait().unwrap();
    }

    /// Starts a module. If it is running, it is killed first.
    pub fn start_module(&mut self, name: &str) {
        self.processes.remove(name);
        let config = self.modules.iter().find(|module| module.name == name).unwrap();
        let arguments: Vec<_> = self.setup.module_arguments.iter().map(OsStr::new).collect();
        let (program, log, dir) = (env::current_exe().unwrap(), self.output(name), self.dir.path());
        let process = ChildProcess::start_with(&program, &arguments, &log, dir, |command| {
            command.current_dir(dir).env(CONFIG_VARIABLE, json!(config).to_string());
            command.env("MESH_CREDENTIAL", format!("credentials/n1.{name}.json"));
            command.env("MESH_STATE", dir.join("state"));
        });
        self.processes.insert(name.to_owned(), process.unwrap());
    }

    /// Shuts a module down gracefully.
    pub async fn stop_module(&mut self, name: &str) {
        self.signal(name, Signal::TERM);
        let mut process = self.processes.remove(name).unwrap();
        wait_until(|| process.try_wait().unwrap().is_some()).await;
        assert!(process.try_wait().unwrap().unwrap().success(), "{name} failed");
    }

    pub fn signal(&self, module: &str, signal: Signal) {
        self.processes[module].signal(signal).unwrap();
    }

    pub fn logs(&mut self) -> &Logs {
        self.logs.read();
        &self.logs
    }

    /// Waits until every running module has written a matching record after `time`.
    async fn wait_for_each(&mut self, time: u64, matches: impl Fn(&Record) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        for (name, process) in &mut self.processes {
            while !self.logs.since(name, time).any(&matches) {
                assert_eq!(process.try_wait().unwrap(), None, "{name} has exited");
                assert!(Instant::now() < deadline, "{name} makes no progress");
                sleep(POLL_INTERVAL).await;
                self.logs.read();
            }
        }
    }

    /// Waits until every module has published and handled a new event and called a tool, and checks
    /// that only `expected` confirmed the new events.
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
        self.wait_for_each(time, is_handled).await;
        self.wait_for_each(time, |record| matches!(record, Record::Called)).await;
        self.wait_for_each(time, is_published).await;
    }

    /// Ends the traffic, lets the modules handle their backlogs, and stops them.
    pub async fn stop(&mut self) -> &Logs {
        fs::remove_file(self.dir.path().join(TRAFFIC_FILE)).unwrap();
        self.wait_for_each(now(), |record| matches!(record, Record::Idle)).await;
        let (mut totals, mut changed) = (self.logs().totals(&[]), Instant::now());
        while totals.lost > 0 && changed.elapsed() < TIMEOUT {
            sleep(POLL_INTERVAL * 5).await;
            let previous = std::mem::replace(&mut totals, self.logs().totals(&[]));
            if totals != previous {
                changed = Instant::now();
            }
        }
        for module in self.modules.clone() {
            self.stop_module(&module.name).await;
        }
        self.logs()
    }
}

impl Drop for Rig {
    #[expect(clippy::print_stderr, reason = "part of the test's failure message")]
    fn drop(&mut self) {
        // Waiting closes the script's standard input.
        self.servers.values_mut().for_each(|server| drop(server.wait()));
        if thread::panicking() {
            drop(fs::write(self.dir.path().join("logs/rabbitmq.log"), self.rabbit.log()));
            self.dir.disable_cleanup(true);
            eprintln!("the logs are in {}/logs", self.dir.path().display());
        }
    }
}

fn ring(setup: &Setup) -> Vec<Config> {
    let count = setup.modules;
    let name = |index: usize| match NAMES.get(index % count) {
        Some(name) => (*name).to_owned(),
        None => format!("module{}", index % count),
    };
    let config = |index| {
        let mut consumes = vec![format!("{}.tick", name(index + count - 1))];
        consumes.extend(matches!(index, 1 | 2).then(|| "shop.echo".to_owned()));
        consumes.extend((index == 1).then(|| "shop.invalid".to_owned()));
        Config {
            restart_only: setup.restart_only == Some(&name(index)),
            name: name(index),
            consumes,
            callee: name(index + 1),
            interval: Duration::from_secs(count as u64) / setup.rate,
        }
    };
    (0..count).map(config).collect()
}
