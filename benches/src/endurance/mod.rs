//! Passes a million events through a mesh while it is deployed, moved and killed.
//!
//! Six modules form a ring: an ordered and an unordered one in each of Rust, TypeScript and Python.
//! Each handles the events of the previous one. The mesh starts on RabbitMQ with three modules on each
//! of two nodes, and [`SCHEDULE`] lists what then happens to it. All settings are the defaults.
//!
//! `module` describes the workload, and `check` judges the logs that the modules leave.

mod check;
mod log;
mod memory;
mod module;
mod timeline;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use mesh_tests::servers::install;
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use tokio::runtime::Runtime;

use self::check::{Kill, Report, Victim};
use self::log::{Logs, Millis, Outcome, Record, now};
use self::memory::Sampler;
pub(crate) use self::module::run as run_module;
use crate::Result;
use crate::project::{Bus, Daemon, Project, run_mesh, write_secret};
use crate::usage::Process;

/// The ring. A name gives the module's language, and whether it is ordered.
const MODULES: [&str; 6] =
    ["rust", "typescript-ordered", "python", "rust-ordered", "typescript", "python-ordered"];
const NODES: [&str; 2] = ["n1", "n2"];
/// The modules publish while this file exists in the project's directory.
const TRAFFIC_FILE: &str = "traffic";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a killed member of the cluster stays down.
const MEMBER_DOWNTIME: Duration = Duration::from_secs(10);
/// How far a deployment has come when a kill interrupts it.
const INTO_DEPLOYMENT: Duration = Duration::from_secs(10);
/// How long the mesh may make no progress before the run fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);
/// Longer than the brokers wait before they deliver an unacknowledged event again.
const REDELIVERY_WAIT: Duration = Duration::from_secs(40);

#[derive(Debug, Clone, Copy)]
enum Step {
    /// Rolls out a new release of every module.
    Deploy,
    /// Sends `SIGKILL` to the process of each module that handled its latest event.
    KillModules,
    KillController,
    /// Kills the member of the cluster that leads `EVENTS`, and starts it again later.
    KillLeader,
    /// Runs `mesh cutover arm` and `switch`.
    Switch,
    Finish,
    /// Adds a replica of each module on the other node. The two share a consumer, but no store.
    /// RabbitMQ does not allow this.
    AddReplicas,
    DeployAndKillController,
    DeployAndKillLeader,
}

/// Each step, and the percentage of the events that precede it. The replicas double the rate.
const SCHEDULE: [(usize, Step); 14] = [
    (3, Step::Deploy),
    (7, Step::KillModules),
    (10, Step::KillController),
    (12, Step::Switch),
    (15, Step::KillModules),
    (18, Step::KillLeader),
    (22, Step::Finish),
    (25, Step::AddReplicas),
    (32, Step::Deploy),
    (42, Step::KillModules),
    (52, Step::KillLeader),
    (62, Step::DeployAndKillController),
    (74, Step::DeployAndKillLeader),
    (88, Step::KillModules),
];

/// Runs the schedule over `events` events, prints the results, and plots them if `plot_file` is set.
pub(crate) fn run(
    runtime: &Runtime,
    events: usize,
    interval: Millis,
    plot_file: Option<&Path>,
) -> Result {
    let mut mesh = Mesh::start(runtime, interval)?;
    // A run that fails leaves its logs behind.
    mesh.project.dir.disable_cleanup(true);
    eprintln!("the logs are in {}", mesh.project.path().display());

    let sampler = Sampler::start();
    let traffic = mesh.project.path().join(TRAFFIC_FILE);
    fs::write(&traffic, "")?;
    for (percent, step) in SCHEDULE {
        mesh.wait_for_events(events * percent / 100)?;
        let start = Instant::now();
        mesh.perform(step)?;
        eprintln!("{step:?} took {:.1?}", start.elapsed());
        mesh.wait_for_every_module()?;
    }
    mesh.wait_for_events(events)?;
    fs::remove_file(&traffic)?;
    let memory = sampler.stop()?;

    let report = mesh.drain()?;
    println!("{report}");
    println!("{}", timeline::waits_table(&mesh.logs, &mesh.marks));
    println!("{}", memory::table(&memory));
    if let Some(file) = plot_file {
        fs::write(file, timeline::plot(&mesh.logs, &mesh.marks, &memory)?)?;
    }
    if !report.violations.is_empty() {
        return Err(format!("{} events broke a guarantee", report.violations.len()).into());
    }
    mesh.check_dead_letters()?;
    mesh.project.dir.disable_cleanup(false);
    Ok(())
}

/// The running mesh. Its fields are dropped in this order, so the modules stop before the brokers.
struct Mesh<'a> {
    _hosts: Vec<Daemon>,
    project: Project,
    /// The old broker, until the cutover has finished.
    rabbitmq: Option<RabbitServer>,
    runtime: &'a Runtime,
    logs: Logs,
    /// The shortest time between two events of a key.
    interval: Millis,
    /// The version of the modules' latest release.
    release: u32,
    kills: Vec<Kill>,
    /// The start of each step so far.
    marks: Vec<(Millis, Step)>,
}

impl<'a> Mesh<'a> {
    /// Starts the brokers and the hosts, which start the modules on RabbitMQ.
    fn start(runtime: &'a Runtime, interval: Millis) -> Result<Self> {
        install::ensure_rabbitmq()?;
        let rabbitmq = runtime.block_on(RabbitServer::launch(RabbitConfig::new()))?;
        let dir = tempfile::Builder::new().prefix("mesh-endurance-").tempdir()?;
        let logs = Logs::create(dir.path())?;
        write_manifests(dir.path(), 1, interval)?;
        let project = Project::start(dir, &mesh_file(), Bus::Cluster, Some(&rabbitmq))?;
        let hosts = NODES.iter().map(|node| start_host(&project, node)).collect::<Result<_>>()?;
        Ok(Self {
            _hosts: hosts,
            project,
            rabbitmq: Some(rabbitmq),
            runtime,
            logs,
            interval,
            release: 1,
            kills: Vec::new(),
            marks: Vec::new(),
        })
    }

    fn perform(&mut self, step: Step) -> Result {
        self.marks.push((now(), step));
        match step {
            Step::Deploy => self.deploy_during(|_| Ok(())),
            Step::KillModules => self.kill_modules(),
            Step::KillController => self.kill_controller(),
            Step::KillLeader => self.kill_leader(),
            Step::Switch => self.switch(),
            Step::Finish => self.finish(),
            Step::AddReplicas => self.add_replicas(),
            Step::DeployAndKillController => self.deploy_during(Self::kill_controller),
            Step::DeployAndKillLeader => self.deploy_during(Self::kill_leader),
        }
    }

    /// Rolls out a new release, and runs `fault` while the rollout is under way.
    fn deploy_during(&mut self, fault: impl FnOnce(&mut Self) -> Result) -> Result {
        self.release += 1;
        let dir = self.project.path().to_owned();
        write_manifests(&dir, self.release, self.interval)?;
        let apply = thread::spawn(move || run_mesh(&dir, "apply"));
        sleep(INTO_DEPLOYMENT);
        fault(self)?;
        apply.join().map_err(|_| "the thread of `mesh apply` panicked")??;
        Ok(())
    }

    fn kill_modules(&mut self) -> Result {
        self.logs.read()?;
        for process in self.logs.active_processes() {
            self.kills.push(Kill { at: now(), victim: Victim::Module { process } });
            Process(process).kill()?;
        }
        Ok(())
    }

    /// Kills the controller, which `mesh up` restarts. This excuses no repeat.
    fn kill_controller(&mut self) -> Result {
        self.project.controller()?.kill()
    }

    fn kill_leader(&mut self) -> Result {
        let leader = self.runtime.block_on(self.project.events_leader())?;
        self.kills.push(Kill { at: now(), victim: Victim::Server });
        self.project.kill_member(leader)?;
        sleep(MEMBER_DOWNTIME);
        self.project.start_member(leader)?;

        // The next kill must not cost the cluster its quorum.
        let restarted = Instant::now();
        loop {
            // The rejected events make the command fail, and its error includes the output.
            let status = self.project.mesh("status").unwrap_or_else(|error| error.to_string());
            if status.contains("all replicas are current") {
                return Ok(());
            }
            if restarted.elapsed() > STALL_TIMEOUT {
                return Err(format!("member {leader} did not recover: {status}").into());
            }
            sleep(Duration::from_secs(1));
        }
    }

    fn add_replicas(&self) -> Result {
        let path = self.project.path().join("mesh.toml");
        let mut file = fs::read_to_string(&path)?;
        for (module, node) in MODULES.iter().zip(NODES.iter().cycle()) {
            let shared = format!("nodes = {NODES:?}\nconsumer = '{node}_{module}'");
            file = file.replace(&assignment(module, &only_on(node)), &assignment(module, &shared));
        }
        fs::write(path, file)?;
        self.project.mesh("apply --yes")?;
        Ok(())
    }

    fn switch(&self) -> Result {
        self.project.mesh("cutover arm")?;
        self.project.mesh("cutover switch")?;
        Ok(())
    }

    fn finish(&mut self) -> Result {
        self.project.mesh("cutover finish")?;
        self.rabbitmq = None;
        Ok(())
    }

    /// Waits until the brokers have confirmed `count` events in all.
    fn wait_for_events(&mut self, count: usize) -> Result {
        let mut last_progress = Instant::now();
        while self.logs.confirmed < count {
            sleep(POLL_INTERVAL);
            let before = self.logs.confirmed;
            self.logs.read()?;
            if self.logs.confirmed > before {
                last_progress = Instant::now();
            } else if last_progress.elapsed() > STALL_TIMEOUT {
                return Err(format!("no event was confirmed for {STALL_TIMEOUT:?}").into());
            }
        }
        Ok(())
    }

    /// Waits until every module has handled an event that was published after this call.
    fn wait_for_every_module(&mut self) -> Result {
        let start = now();
        for module in MODULES {
            while !self.logs.has_handled_new_event(module, start) {
                if Duration::from_millis(now().saturating_sub(start)) > STALL_TIMEOUT {
                    return Err(
                        format!("{module} handled no new event for {STALL_TIMEOUT:?}").into()
                    );
                }
                sleep(POLL_INTERVAL);
                self.logs.read()?;
            }
        }
        Ok(())
    }

    /// Checks what the modules cannot see: that each event that they rejected is a dead letter.
    fn check_dead_letters(&self) -> Result {
        let letters = self.project.mesh("dlq show --json")?;
        for Record { tick, .. } in self.logs.with_outcome(Outcome::Rejected) {
            let id = format!("\"{}-{}\"", tick.key, tick.sequence);
            if !letters.contains(&id) {
                return Err(format!("the rejected event {id} is not a dead letter").into());
            }
        }
        println!("Every rejected event is among the {} dead letters.", letters.lines().count());
        Ok(())
    }

    /// Waits until the logs stop growing, so that they also contain the last repeats, and checks them.
    fn drain(&mut self) -> Result<Report> {
        loop {
            sleep(REDELIVERY_WAIT);
            if self.logs.read()? == 0 {
                return Ok(check::check(&self.logs.modules, &self.kills));
            }
        }
    }
}

fn consumer_of(module: &str) -> &'static str {
    let next = MODULES.into_iter().skip_while(|name| *name != module).nth(1);
    next.unwrap_or(MODULES[0])
}

fn is_ordered(module: &str) -> bool {
    module.ends_with("-ordered")
}

fn mesh_file() -> String {
    let mut file = String::new();
    for node in NODES {
        file += &format!("[[nodes]]\nname = '{node}'\n");
    }
    for (module, node) in MODULES.iter().zip(NODES.iter().cycle()) {
        file += &assignment(module, &only_on(node));
    }
    file
}

fn assignment(module: &str, placement: &str) -> String {
    format!("[[assignments]]\nmodule = '{module}'\nmanifest = '{module}.toml'\n{placement}\n")
}

fn only_on(node: &str) -> String {
    format!("nodes = ['{node}']")
}

fn write_manifests(dir: &Path, release: u32, interval: Millis) -> Result {
    let source = |path: &str| Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    let programs = BTreeMap::from([
        ("rust", [std::env::current_exe()?, "endurance-module".into()]),
        ("typescript", [install::find_node()?.join("node"), source("typescript/endurance.mjs")]),
        ("python", [install::ensure_python()?, source("python/endurance.py")]),
    ]);
    let python_sdk = source("../sdks/python");
    for previous in MODULES {
        let name = consumer_of(previous);
        let ordered = is_ordered(name);
        let command = &programs[name.trim_end_matches("-ordered")];
        let manifest = format!(
            "name = '{name}'\nversion = '{release}'\nemits = ['tick']\n\
             consumes = ['{previous}.tick']\ndelivery.ordered = {ordered}\n\
             [run]\ncommand = {command:?}\n\
             [run.env]\nMODULE = '{name}'\nCONSUMES = '{previous}.tick'\nINTERVAL_MS = '{interval}'\n\
             PYTHONPATH = {python_sdk:?}\nPYTHONDONTWRITEBYTECODE = '1'\n"
        );
        fs::write(dir.join(format!("{name}.toml")), manifest)?;
    }
    Ok(())
}

/// Registers a node and starts its host. The host and its modules run in a directory with the
/// node's name, inside the project's.
fn start_host(project: &Project, node: &str) -> Result<Daemon> {
    let dir = project.path().join(node);
    fs::create_dir(&dir)?;
    let keys = run_mesh(&dir, "node keygen --host-dir host")?;
    let token = project.mesh(&format!("node add {node} --keys {}", keys.trim()))?;
    write_secret(&dir.join("token"), &token)?;
    let host = Daemon::start(&dir, "up --join --host-dir host --token-file token", "host.log")?;
    host.wait_for("ready: ")?;
    Ok(host)
}
