//! A mesh of real processes: `mesh up --no-host`, and one `mesh up --join` per node.

use std::collections::BTreeMap;

use mesh_control::controller::NodeStatus;
use mesh_tests::servers::Proxy;
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use serde_json::json;
use tempfile::TempDir;

use super::*;

/// The manifest keys of a module that serves the tool `node` and handles its own `tick` events.
pub(super) const WEB: &str = "emits = ['tick']\nconsumes = ['web.tick']
delivery.ordered = true
tools = [{ name = 'node', description = 'Returns the name of the node.' }]";

/// A mesh with the nodes `n1` and `n2`, which are both builders, and `n3` if a module is assigned
/// to it. Its modules are [probes](probe).
///
/// Each process has a name, which is also the name of its log: `up`, a node's name, or
/// `<node>.<module>`. Dropping the fixture stops them. After a panic, the logs are kept.
pub(super) struct Plane {
    processes: BTreeMap<String, Child>,
    /// The nodes of each module.
    assignments: BTreeMap<String, Vec<String>>,
    /// The private RabbitMQ node, and the proxy through which the mesh reaches it.
    pub(super) rabbit: Option<(RabbitServer, Proxy)>,
    /// The controller's directory.
    pub(super) project: Project,
    /// The logs, the artefacts, and a directory for each host.
    pub(super) machines: TempDir,
}

impl Plane {
    fn new(rabbit: Option<(RabbitServer, Proxy)>) -> Self {
        let machines = tempfile::Builder::new().prefix("mesh-plane-").tempdir().unwrap();
        fs::create_dir(machines.path().join("logs")).unwrap();
        let (processes, assignments) = Default::default();
        let plane = Self { processes, assignments, rabbit, project: Project::empty(), machines };
        plane.write_mesh_file();
        plane
    }

    /// Writes a mesh without modules. Nothing runs until [`start`](Self::start) or [`up`](Self::up).
    pub(super) fn on_nats() -> Self {
        Self::new(None)
    }

    /// Like [`on_nats`](Self::on_nats), but launches a RabbitMQ node and writes the administrator's login.
    pub(super) async fn on_rabbitmq(config: RabbitConfig) -> Self {
        let server = RabbitServer::launch(config).await.unwrap();
        let management = json!({ "url": server.management().url() });
        let proxy = Proxy::start(server.address()).await.unwrap();
        let plane = Self::new(Some((server, proxy)));
        plane.project.write(".mesh/management.json", management.to_string());
        plane
    }

    pub(super) fn write_mesh_file(&self) {
        let [listen, monitor] = self.project.ports.each_ref().map(Port::address);
        let assignments = self.assignments.iter().map(|(module, nodes)| {
            format!("{{ module = '{module}', manifest = '{module}.toml', nodes = {nodes:?} }}")
        });
        // On RabbitMQ, the mesh has no NATS server until a test names one.
        let broker = match &self.rabbit {
            Some((server, proxy)) => format!(
                "amqp = {{ url = 'amqps://{}/mesh', fingerprint = '{}' }}\n# ",
                proxy.address(),
                server.fingerprint()
            ),
            None => String::new(),
        };
        let has_third = self.assignments.values().flatten().any(|node| node == "n3");
        let third = if has_third { ", { name = 'n3' }" } else { "" };
        let mesh = format!(
            "nodes = [{{ name = 'n1', builder = true }}, {{ name = 'n2', builder = true }}{third}]\n\
             assignments = [{}]\n[bus]\n{broker}listen = '{listen}'\nmonitor = '{monitor}'\n",
            assignments.collect::<Vec<_>>().join(", ")
        );
        self.project.write("mesh.toml", mesh);
    }

    /// Adds or replaces a module in the mesh files, without applying them.
    pub(super) fn assign(&mut self, module: &str, version: &str, nodes: &[&str], keys: &str) {
        let command = format!("command = {:?}", probe::command());
        self.assign_with(module, version, nodes, keys, &command);
    }

    /// Like [`assign`](Self::assign), with the given `command` or `artefact` line under `[run]`.
    pub(super) fn assign_with(
        &mut self,
        module: &str,
        version: &str,
        nodes: &[&str],
        keys: &str,
        run: &str,
    ) {
        let manifest = format!("name = '{module}'\nversion = '{version}'\n{keys}\n");
        let logs = self.machines.path().join("logs").display().to_string();
        let env = format!("env.PROBE_VERSION = '{version}'\nenv.PROBE_LOGS = '{logs}'");
        let text = format!("{manifest}[run]\nstable_for = '0s'\n{run}\n{env}\n");
        self.project.write(&format!("{module}.toml"), text);
        self.assignments.insert(module.into(), nodes.iter().map(|&node| node.into()).collect());
        self.write_mesh_file();
    }

    /// Starts the controller's machine and both hosts, and waits until the modules are running.
    pub(super) fn start(&mut self) {
        self.up();
        self.join("n1");
        self.join("n2");
        self.apply();
    }

    pub(super) fn apply(&self) -> String {
        self.project.ok(&["apply --yes"])
    }

    /// Runs `mesh up --no-host` and waits until it is ready.
    pub(super) fn up(&mut self) {
        if self.rabbit.is_some() && !self.project.path(".mesh/applied.json").exists() {
            self.project.ok(&[INSTALL]);
        }
        let mut command = self.project.command(&["up --no-host"]);
        command.env("MESH_NATS_SERVER", find_program().unwrap());
        self.spawn_until_ready("up", command);
    }

    /// Enrols a node with a token, or registers its keys on RabbitMQ, and starts its host.
    pub(super) fn join(&mut self, node: &str) {
        let token = if self.rabbit.is_some() {
            let keys = stdout(self.on_machine(node, "node keygen"));
            stdout(self.project.command(&["node add", node, "--keys", &keys]))
        } else {
            self.token(node)
        };
        self.spawn_until_ready(node, self.join_command(node, &token));
    }

    pub(super) fn token(&self, node: &str) -> String {
        stdout(self.project.command(&["node token", node]))
    }

    /// Starts the host of a node that has joined before.
    pub(super) fn restart_host(&mut self, node: &str) {
        self.spawn_until_ready(node, self.host_command(node));
    }

    pub(super) fn join_command(&self, machine: &str, token: &str) -> Command {
        let mut command = self.host_command(machine);
        command.env("MESH_TOKEN", token.trim());
        command
    }

    fn host_command(&self, machine: &str) -> Command {
        let mut command = self.on_machine(machine, "up --join");
        command.arg("--build-command").arg(self.machines.path().join("build"));
        // The build command inherits this variable, but modules do not.
        command.env("PROBE_NODE", machine);
        command
    }

    /// Returns a command that uses a host's directory, and cannot see the controller's.
    fn on_machine(&self, machine: &str, arguments: &str) -> Command {
        let mut command = self.project.command(&[arguments, "--host-dir", machine]);
        command.current_dir(&self.machines);
        command
    }

    /// Starts a command in the background, with its output appended to the log `name`.
    pub(super) fn spawn(&mut self, name: &str, mut command: Command) {
        let log = File::options().create(true).append(true).open(self.log_file(name)).unwrap();
        let child = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        assert!(self.processes.insert(name.into(), child).is_none(), "{name} is running");
    }

    fn spawn_until_ready(&mut self, name: &str, command: Command) {
        let earlier = self.lines(name, "ready").len();
        self.spawn(name, command);
        block_until(|| {
            let exit = self.processes.get_mut(name).unwrap().try_wait().unwrap();
            assert_eq!(exit, None, "{name} has exited:\n{}", self.log(name));
            self.lines(name, "ready").len() > earlier
        });
    }

    pub(super) fn signal(&self, name: &str, sent: Signal) {
        signal(self.processes[name].id(), sent);
    }

    /// Waits until a background command has exited, and returns its exit code.
    #[track_caller]
    pub(super) fn wait(&mut self, name: &str) -> Option<i32> {
        block_until(|| self.processes.get_mut(name).unwrap().try_wait().unwrap().is_some());
        self.processes.remove(name).unwrap().wait().unwrap().code()
    }

    #[track_caller]
    pub(super) fn stop(&mut self, name: &str, sent: Signal) -> Option<i32> {
        self.signal(name, sent);
        self.wait(name)
    }

    fn log_file(&self, name: &str) -> PathBuf {
        self.machines.path().join("logs").join(name)
    }

    pub(super) fn log(&self, name: &str) -> String {
        fs::read_to_string(self.log_file(name)).unwrap_or_default()
    }

    /// Returns the rest of each line of a log that starts with `prefix`.
    pub(super) fn lines(&self, name: &str, prefix: &str) -> Vec<String> {
        let log = self.log(name);
        log.lines().filter_map(|line| Some(line.strip_prefix(prefix)?.trim().into())).collect()
    }

    /// Waits until a log contains `text`.
    #[track_caller]
    pub(super) fn expect(&self, name: &str, text: &str) {
        block_until(|| self.log(name).contains(text));
    }

    /// Waits until a log has one more line that starts with `prefix`.
    #[track_caller]
    pub(super) fn expect_next(&self, name: &str, prefix: &str) {
        let earlier = self.lines(name, prefix).len();
        block_until(|| self.lines(name, prefix).len() > earlier);
    }

    /// Returns the version of each start of a module, such as `n1.web`.
    pub(super) fn starts(&self, module: &str) -> Vec<String> {
        let starts = self.lines(module, "started");
        starts.iter().map(|start| start.split_once(' ').unwrap().0.into()).collect()
    }

    /// Returns the process ID of a module's latest start.
    pub(super) fn pid(&self, module: &str) -> u32 {
        self.lines(module, "started").last().unwrap().split_once(' ').unwrap().1.parse().unwrap()
    }

    /// Returns a node's entry in `mesh node list`.
    pub(super) fn node(&self, name: &str) -> NodeStatus {
        let list = self.project.json(0, &["node list"]);
        let node = list["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name);
        serde_json::from_value(node.unwrap().clone()).unwrap()
    }
}

impl Drop for Plane {
    #[expect(clippy::print_stderr, reason = "part of the test's failure message")]
    fn drop(&mut self) {
        // In name order, so the hosts stop while the bus is still running.
        for child in self.processes.values_mut() {
            if let Ok(None) = child.try_wait() {
                signal(child.id(), Signal::CONT);
            }
            terminate(child);
        }
        if std::thread::panicking() {
            drop(fs::write(self.log_file("commands"), &*self.project.output.borrow()));
            self.machines.disable_cleanup(true);
            eprintln!("the logs are in {}/logs", self.machines.path().display());
        }
    }
}

/// Runs a command that must succeed, and returns its stdout.
#[track_caller]
fn stdout(mut command: Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stdout)
}
