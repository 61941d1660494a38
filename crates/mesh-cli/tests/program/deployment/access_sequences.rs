//! Random sequences of the commands that change access, on real brokers.
//!
//! The test keeps a copy of every secret that was ever issued, and tries each after every step. Set
//! `PROPTEST_RNG_SEED` for other sequences.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::{RngSeed, TestRunner};

use super::rabbitmq::OnRabbit;
use super::*;

const STEPS: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum User {
    Module,
    Person,
    Host,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Revoke(User),
    Rotate(User),
    Restore(User),
    RevokeNode,
    RestoreNode,
    ReplaceNode,
    RemoveNode,
    Backup,
    /// Restores one of the backups beside the surviving directory.
    RestoreBackup(usize),
    /// The cutover's next step.
    Forward,
    Rollback,
}

fn step() -> impl Strategy<Value = Step> {
    let user = || prop_oneof![2 => Just(User::Module), 1 => Just(User::Person)];
    prop_oneof![
        3 => user().prop_map(Step::Revoke),
        3 => user().prop_map(Step::Rotate),
        2 => user().prop_map(Step::Restore),
        1 => Just(Step::RevokeNode),
        1 => Just(Step::RestoreNode),
        2 => Just(Step::ReplaceNode),
        1 => Just(Step::RemoveNode),
        2 => Just(Step::Backup),
        4 => (0..STEPS).prop_map(Step::RestoreBackup),
        5 => Just(Step::Forward),
        1 => Just(Step::Rollback),
    ]
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    MayWork,
    /// Only `credential restore` may revive it.
    Revoked,
    Replaced,
}

struct Secret {
    user: User,
    is_amqp: bool,
    fate: Fate,
}

struct Run<'a> {
    up: Option<Supervisor>,
    project: &'a Project,
    /// The names of the node and the person.
    names: [&'a str; 2],
    has_cutover: bool,
    /// By the name of a copy of its credential.
    secrets: BTreeMap<String, Secret>,
    /// The users that nothing but a command with their name may admit again.
    revoked_by_name: BTreeSet<User>,
    backups: usize,
}

impl Run<'_> {
    fn name(&self, user: User) -> String {
        let [node, person] = self.names;
        match user {
            User::Module => format!("{node}.mail"),
            User::Person => format!("person.{person}"),
            User::Host => format!("host.{node}"),
        }
    }

    /// Runs a command that may be refused with this text. Returns whether it has succeeded.
    fn attempt(&self, parts: &[&str], refusal: &str) -> bool {
        let output = self.project.command(parts).output().unwrap();
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(output.status.success() || printed.contains(refusal), "{parts:?}: {printed}");
        output.status.success()
    }

    fn mark(&mut self, is_affected: impl Fn(&Secret) -> bool, fate: Fate) {
        for secret in self.secrets.values_mut().filter(|it| is_affected(it)) {
            let is_revived = (secret.fate, fate) == (Fate::Revoked, Fate::MayWork);
            secret.fate = if is_revived { fate } else { secret.fate.max(fate) };
        }
    }

    fn phase(&self) -> String {
        let journal = fs::read(self.project.path(".mesh/cutover/journal.json")).unwrap_or_default();
        let journal: Value = serde_json::from_slice(&journal).unwrap_or_default();
        let first = if self.has_cutover { "idle" } else { "finished" };
        journal["state"]["phase"].as_str().unwrap_or(first).to_owned()
    }

    fn take(&mut self, step: Step) {
        let project = self.project;
        let [node, _] = self.names;
        let on_node = |secret: &Secret| secret.user != User::Person;
        match step {
            Step::Revoke(user) => {
                project.ok(&[REVOKE, &self.name(user)]);
                self.revoked_by_name.insert(user);
                self.mark(|it| it.user == user, Fate::Revoked);
            }
            Step::Rotate(user) => {
                project.ok(&[ROTATE, &self.name(user)]);
                self.revoked_by_name.remove(&user);
                self.mark(|it| it.user == user, Fate::Replaced);
            }
            Step::Restore(user) => {
                if self.attempt(&[RESTORE, &self.name(user)], "`mesh credential rotate`") {
                    self.revoked_by_name.remove(&user);
                    self.mark(|it| it.user == user, Fate::MayWork);
                }
            }
            Step::RevokeNode => {
                project.ok(&[REVOKE, "--node", node]);
                self.mark(on_node, Fate::Revoked);
            }
            Step::RestoreNode => {
                project.ok(&[RESTORE, "--node", node]);
                let by_name = self.revoked_by_name.clone();
                self.mark(|it| on_node(it) && !by_name.contains(&it.user), Fate::MayWork);
            }
            Step::ReplaceNode => {
                let keys = project.ok(&["node keygen --host-dir machine"]);
                project.ok(&["node add --replace", node, "--keys", &keys]);
                self.mark(on_node, Fate::Replaced);
            }
            Step::RemoveNode => {
                project.ok(&["node remove", node]);
                self.mark(on_node, Fate::Replaced);
            }
            Step::Backup => {
                project.ok(&[&format!("controller backup backup-{}", self.backups)]);
                self.backups += 1;
            }
            Step::RestoreBackup(index) => self.restore_backup(index % self.backups),
            Step::Forward => self.move_forward(),
            Step::Rollback if ["armed", "switched"].contains(&&*self.phase()) => {
                project.ok(&["cutover rollback"]);
            }
            Step::Rollback => {}
        }
    }

    fn restore_backup(&mut self, index: usize) {
        self.up = None;
        let restore = format!("controller restore backup-{index}");
        let is_restored = self.attempt(&[&restore], "finish the cutover first");
        if is_restored && self.has_cutover && !self.attempt(&[APPLY], "pass --prune") {
            self.project.ok(&[APPLY, "--prune"]);
        }
        self.up = Some(self.project.up_without_host());
    }

    fn move_forward(&mut self) {
        let [node, _] = self.names;
        match &*self.phase() {
            "idle" => {
                if !self.attempt(&["cutover arm"], "if it is revoked, rotate") {
                    self.take(Step::Rotate(User::Module));
                    self.project.ok(&["cutover arm"]);
                }
            }
            "armed" => {
                let switch = "cutover switch --without mail";
                if !self.attempt(&[switch], "repeat `arm`") {
                    self.project.ok(&["cutover arm"]);
                    self.project.ok(&[switch]);
                }
            }
            "switched" => {
                self.project.ok(&[&format!("cutover finish --abandon host.{node}")]);
                self.mark(|it| it.is_amqp, Fate::Replaced);
            }
            phase => assert_eq!(phase, "finished"),
        }
    }

    /// Copies the secrets that are new in a user's files.
    fn collect(&mut self, user: User) {
        let name = self.name(user);
        for dir in ["creds", ".mesh/cutover/credentials"] {
            let file = format!("{dir}/{name}.json");
            let Ok(document) = fs::read_to_string(self.project.path(&file)) else { continue };
            let copy = format!("copies/{}", self.project.login(&file).password().expose());
            self.project.write(&copy, &document);
            let is_amqp = document.contains("amqps://");
            self.secrets.entry(copy).or_insert(Secret { user, is_amqp, fate: Fate::MayWork });
        }
    }

    async fn admits(&self, file: &str) -> bool {
        let connection = mesh_sdk::connect_without_store(self.project.path(file)).await;
        let Ok(connection) = connection else { return false };
        connection.transport().close(TIMEOUT).await;
        true
    }

    async fn check(&mut self) {
        let list = self.project.json(0, &[LIST]);
        for user in [User::Module, User::Person, User::Host] {
            self.collect(user);
            let name = self.name(user);
            let entry = list["users"].as_array().unwrap().iter().find(|it| it["user"] == name);
            let entry = entry.unwrap_or_else(|| panic!("{name} is missing from {list}"));
            let is_live = entry["state"] == "live";
            assert_eq!(entry["confirmed"], true, "{entry}");
            assert!(!is_live || !self.revoked_by_name.contains(&user), "{entry}");
            assert_eq!(self.admits(&format!("creds/{name}.json")).await, is_live, "{entry}");

            let (kind, rest) = name.split_once('.').unwrap();
            let inbox = if user == User::Module { format!("{rest}.{kind}") } else { name.clone() };
            let query = format!("perm can-i {name} subscribe _INBOX.{inbox}.x");
            self.project.run((!is_live).into(), &[&query]);
            for (copy, secret) in self.secrets.iter().filter(|(_, it)| it.user == user) {
                let may_work = is_live && secret.fate == Fate::MayWork;
                assert!(may_work || !self.admits(copy).await, "{name}: {:?}", secret.fate);
            }
        }
        // Neither refuses the state, and the cutover names its next command.
        self.project.ok(&["apply --dry-run"]);
        if self.phase() != "finished" {
            let status = self.project.command(&["cutover status"]).output().unwrap();
            assert_contains!(text(&status.stdout), "next: mesh cutover");
        }
    }
}

#[expect(clippy::print_stdout, reason = "part of the test's failure message")]
async fn run(project: &Project, names: [&str; 2], has_cutover: bool, steps: Vec<Step>) {
    let up = Some(project.up_without_host());
    project.ok(&[ISSUE, names[1], "--plain"]);
    let (secrets, revoked_by_name) = Default::default();
    let mut run = Run { up, project, names, has_cutover, secrets, revoked_by_name, backups: 0 };
    // From wherever the steps have led, everyone gets access again, and the cutover ends.
    let way_out = [Step::ReplaceNode, Step::Rotate(User::Module), Step::Rotate(User::Person)];
    println!("a new mesh");
    for step in [Step::Backup].into_iter().chain(steps).chain(way_out).chain([Step::Forward; 3]) {
        if run.phase() == "finished" && matches!(step, Step::Forward | Step::Rollback) {
            continue;
        }
        println!("{}: {step:?}", run.phase());
        run.take(step);
        run.check().await;
    }
    assert_eq!(run.phase(), "finished");
    assert!(!project.ok(&[LIST]).contains("revoked"));
}

fn sequences() -> Vec<Vec<Step>> {
    let mut config = ProptestConfig::default();
    if config.rng_seed == RngSeed::Random {
        config.rng_seed = RngSeed::Fixed(1);
    }
    let mut runner = TestRunner::new(config);
    let strategy = prop::collection::vec(step(), STEPS);
    let count = mesh_tests::by_tier(1, 2);
    Vec::from_iter((0..count).map(|_| strategy.new_tree(&mut runner).unwrap().current()))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_access_stays_closed_on_the_own_server() {
    for steps in sequences() {
        run(&Project::composed(""), ["n1", "ada"], false, steps).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_access_stays_closed_on_the_way_from_rabbitmq() {
    // Chance rarely restores a backup in a phase far from its own. Backup 0 is from before `arm`.
    let mut phases = [Step::Forward, Step::Backup].repeat(3);
    for (backup, steps_forward) in [(2, 1), (1, 0), (3, 0), (2, 0), (1, 1), (0, 0), (2, 1), (0, 3)]
    {
        phases.extend([Step::Rotate(User::Module), Step::Revoke(User::Person)]);
        phases.push(Step::RestoreBackup(backup));
        phases.extend([Step::Forward].repeat(steps_forward));
    }
    for (index, steps) in [phases].into_iter().chain(sequences()).enumerate() {
        let name = format!("walk{index}").leak();
        let mesh = OnRabbit::new(name).await;
        let [listen, monitor] = mesh.project.ports.each_ref().map(Port::address);
        let target = format!("[bus]\nlisten = '{listen}'\nmonitor = '{monitor}'");
        mesh.project.edit("mesh.toml", "[bus]", &target);
        mesh.project.ok(&[INSTALL]);
        run(&mesh.project, [name; 2], true, steps).await;
    }
}
