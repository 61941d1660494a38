//! Rollouts to several scripted hosts.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::credential::Secret;
use mesh_manifest::{MeshFile, ModuleManifest};
use mesh_testkit::fixtures;

use super::fixture::{module_report, with_releases};
use super::*;

/// The seconds in which a scripted module becomes ready, and then stable.
const READY_AFTER: u32 = 3;
const STABLE_AFTER: u32 = 6;

/// Hosts `n1` to `nN`, which run `web`.
struct Hosts {
    fixture: Fixture,
    /// The version that each host runs, and its age in seconds.
    processes: BTreeMap<NodeName, (String, u32)>,
    offline: BTreeSet<NodeName>,
    /// The versions and nodes on which the process exits as soon as it is ready.
    broken: Vec<(&'static str, &'static str)>,
    /// The nodes that started a version in the same second.
    batches: Vec<String>,
    /// The lowest number of ready processes since the last `apply`.
    fewest_ready: usize,
    counter: u64,
}

impl Hosts {
    async fn start(count: usize) -> Self {
        let names = (1..=count).map(|number| node(&format!("n{number}")));
        let mut hosts = Self {
            fixture: Fixture::start().await,
            processes: names.map(|name| (name, Default::default())).collect(),
            offline: BTreeSet::new(),
            broken: Vec::new(),
            batches: Vec::new(),
            fewest_ready: 0,
            counter: 0,
        };
        hosts.apply("1");
        hosts.enrol().await;
        hosts.run(40).await;
        hosts
    }

    async fn enrol(&self) {
        for name in self.processes.keys() {
            let keys = self.fixture.keys(&self.fixture.key);
            self.fixture.controller.add_node(name.clone(), keys).await.unwrap();
        }
    }

    fn apply(&mut self, version: &str) {
        let names = Vec::from_iter(self.processes.keys().map(NodeName::as_str));
        let nodes = String::from_iter(names.iter().map(|name| format!("{{ name = '{name}' }},")));
        let assignment = format!("{{ module = 'web', manifest = 'web', nodes = {names:?} }}");
        let file =
            MeshFile::parse("mesh", &format!("nodes = [{nodes}]\nassignments = [{assignment}]"));
        let web = format!("name = 'web'\nversion = '{version}'\nrun.command = ['v{version}']");
        let mesh = Mesh::resolve(&file.unwrap(), &[ModuleManifest::parse("web", &web).unwrap()]);
        let user = UserCredentials { credential: Secret::new("s"), staged: None };
        let users = names.iter().flat_map(|it| [fixtures::host(it), fixtures::module(it, "web")]);
        let mut desired =
            with_releases(mesh.unwrap(), users.map(|it| (it, user.clone())).collect());
        desired.releases.attempt = self.counter;
        self.fixture.apply(desired);
        self.batches.clear();
        self.fewest_ready = usize::MAX;
    }

    /// Lets each online host follow its declaration and report, once a second.
    async fn run(&mut self, seconds: u32) {
        for _ in 0..seconds {
            sleep(Duration::from_secs(1)).await;
            let mut started = Vec::new();
            let mut ready = 0;
            for name in Vec::from_iter(self.processes.keys().cloned()) {
                if !self.offline.contains(&name) {
                    let state = self.run_host(&name, &mut started).await;
                    ready += usize::from(state == ModuleState::Running);
                }
            }
            self.batches.extend((!started.is_empty()).then(|| started.join(" ")));
            self.fewest_ready = self.fewest_ready.min(ready);
        }
    }

    async fn run_host(&mut self, name: &NodeName, started: &mut Vec<String>) -> ModuleState {
        let declared = self.fixture.controller.state.lock().host(name).unwrap().declared.clone();
        let declared = declared.unwrap();
        let spec = &declared.spec.modules[0];
        let (version, age) = self.processes.get_mut(name).unwrap();
        *age += 1;
        if *version != spec.version {
            version.clone_from(&spec.version);
            *age = 0;
            started.push(format!("{name}:{version}"));
        }
        let state = match *age {
            ..READY_AFTER => ModuleState::Starting,
            _ if self.broken.contains(&(version, name.as_str())) => ModuleState::Failed,
            _ => ModuleState::Running,
        };
        let mut web = module_report(spec, state).unwrap();
        web.stable &= *age >= STABLE_AFTER;
        self.counter += 1;
        let report = Report {
            version: None,
            user: None,
            node: name.clone(),
            counter: self.counter,
            applied: Some(declared.revision),
            result: DeclarationResult::Applied,
            modules: vec![web],
            error: None,
            logs: declared.spec.logs.iter().map(|it| (it.clone(), format!("on {name}"))).collect(),
        };
        let subject = format!("mesh.control.{name}.report");
        self.fixture.send(signed(&subject, &report, &self.fixture.key)).await;
        state
    }

    async fn releases(&self) -> Vec<ReleaseStatus> {
        self.fixture.controller.status().await.unwrap().releases
    }
}

#[tokio::test(start_paused = true)]
async fn one_node_goes_first_and_batches_follow_across_restarts() {
    let mut hosts = Hosts::start(8).await;
    hosts.apply("2");
    for _ in 0..10 {
        hosts.run(5).await;
        hosts.fixture.restart().await;
    }
    assert_eq!(hosts.batches, ["n1:2", "n2:2 n3:2", "n4:2 n5:2", "n6:2 n7:2", "n8:2"]);
    assert_eq!((hosts.fewest_ready, hosts.releases().await), (6, vec![]));
}

#[tokio::test(start_paused = true)]
async fn failure_restores_node_by_node_and_is_retried_only_by_a_new_attempt() {
    let mut hosts = Hosts::start(3).await;
    hosts.broken.push(("2", "n3"));
    hosts.apply("2");
    for _ in 0..10 {
        hosts.run(7).await;
        hosts.fixture.restart().await;
    }
    assert_eq!(hosts.batches, ["n1:2", "n2:2", "n3:2", "n3:1", "n1:1", "n2:1"]);
    assert_eq!(hosts.fewest_ready, 2);
    let release = hosts.releases().await.remove(0);
    assert_eq!((release.is_active, release.failure.unwrap().node), (false, node("n3")));

    hosts.broken.clear();
    hosts.apply("2");
    hosts.run(30).await;
    assert_eq!(hosts.batches, ["n1:2", "n2:2", "n3:2"]);
}

#[tokio::test(start_paused = true)]
async fn last_working_node_is_not_restored_to_a_release_that_no_longer_starts() {
    let mut hosts = Hosts::start(2).await;
    hosts.broken = vec![("2", "n2"), ("1", "n2")];
    hosts.apply("2");
    hosts.run(60).await;
    assert_eq!(hosts.batches, ["n1:2", "n2:2", "n2:1"]);
    assert!(!hosts.releases().await[0].is_active);
}

#[tokio::test(start_paused = true)]
async fn offline_nodes_do_not_halt_a_rollout_and_catch_up_in_batches() {
    let mut hosts = Hosts::start(3).await;
    hosts.offline = ["n1", "n2"].map(node).into();
    hosts.run(30).await;
    hosts.apply("2");
    hosts.run(10).await;
    assert_eq!(hosts.releases().await, []);
    hosts.offline.clear();
    hosts.run(20).await;
    assert_eq!(hosts.batches, ["n3:2", "n1:2", "n2:2"]);
}

#[tokio::test(start_paused = true)]
async fn release_that_takes_two_machines_down_is_halted() {
    let mut hosts = Hosts::start(3).await;
    hosts.apply("2");
    for _ in 0..100 {
        hosts.run(1).await;
        let victims = hosts.processes.iter().filter(|(_, (version, _))| version == "2");
        hosts.offline = victims.map(|(name, _)| name.clone()).collect();
    }
    assert_eq!(hosts.batches, ["n1:2", "n2:2"]);
    assert!(hosts.releases().await[0].failure.is_some());
}

#[tokio::test(start_paused = true)]
async fn release_that_keeps_killing_its_host_is_halted() {
    let mut hosts = Hosts::start(2).await;
    hosts.apply("2");
    for process in 0..4 {
        hosts.run(1).await;
        let applied = hosts.fixture.n1().await.applied;
        let heartbeat = serde_json::to_string(&Heartbeat { counter: 0, applied, process });
        let heartbeat = message("mesh.control.n1.alive", &heartbeat.unwrap());
        hosts.fixture.client.transport().publish(heartbeat, <_>::default()).await.unwrap();
    }
    hosts.run(20).await;
    assert_eq!(hosts.batches, ["n1:2", "n1:1"]);
}

#[tokio::test(start_paused = true)]
async fn new_node_runs_the_accepted_release_until_its_turn() {
    let mut hosts = Hosts::start(1).await;
    hosts.processes.extend(["n2", "n3"].map(|name| (node(name), Default::default())));
    hosts.apply("2");
    hosts.enrol().await;
    hosts.run(30).await;
    assert_eq!(hosts.batches, ["n1:2 n2:1 n3:1", "n2:2", "n3:2"]);
}

#[tokio::test(start_paused = true)]
async fn revoking_every_replica_does_not_accept_a_release() {
    let mut hosts = Hosts::start(1).await;
    hosts.apply("2");
    let desired = hosts.fixture.ports.desired.lock().clone();
    hosts
        .fixture
        .apply(with(&*desired, |it| _ = it.credentials.remove(&fixtures::module("n1", "web"))));
    hosts.run(10).await;
    let accepted = hosts.fixture.controller.accepted_release(&"web".parse().unwrap());
    assert_eq!(accepted.unwrap().version, "1");
}

#[tokio::test(start_paused = true)]
async fn outage_of_the_bus_pauses_a_rollout() {
    let mut hosts = Hosts::start(3).await;
    hosts.apply("2");
    // The nodes go quiet one after another, and return in the same way.
    for name in ["n1", "n2", "n3"] {
        hosts.run(2).await;
        hosts.offline.insert(node(name));
    }
    hosts.run(60).await;
    for name in ["n1", "n2", "n3"] {
        assert!(hosts.releases().await[0].is_active);
        hosts.offline.remove(&node(name));
        hosts.run(8).await;
    }
    hosts.run(20).await;
    assert_eq!(hosts.batches, ["n1:2", "n2:2", "n3:2"]);
}

#[tokio::test(start_paused = true)]
async fn logs_come_from_a_bounded_number_of_nodes_starting_with_failures() {
    let mut hosts = Hosts::start(12).await;
    hosts.broken.push(("1", "n9"));
    hosts.run(2).await;
    hosts.offline.insert(node("n1"));
    let controller = Arc::clone(&hosts.fixture.controller);
    let web = "web".parse().unwrap();
    let logs = tokio::join!(controller.logs(&web, None), hosts.run(20)).0.unwrap();
    assert_eq!((logs.nodes.len(), logs.omitted), (9, 2));
    assert_eq!((&*logs.nodes[&node("n9")], &*logs.unreachable), ("on n9", &[node("n1")][..]));
}
