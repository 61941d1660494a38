use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use mesh_core::credential::{EnrolmentToken, Fingerprint, Secret};
use mesh_core::identity::Principal;
use mesh_core::json::JsonText;
use mesh_core::permissions::Permissions;
use mesh_core::topology::StreamName;
use mesh_manifest::Mesh;
use mesh_testkit::fixtures::{consumer, filter, host, message, node, subject};
use mesh_transport_mem::InMemoryMesh;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::*;
use crate::messages::{
    EnrolmentDecision, EnrolmentReply, Heartbeat, Membership, NodeKeys, Sealed, Signed as _,
};
use crate::signed::{Declaration, SigningKey};

/// Holds the program of each process. `slow` never starts, `crash` exits at once, and `silent`
/// never signals readiness.
#[derive(Debug, Default)]
struct FakeRuntime(Mutex<BTreeMap<ModuleName, String>>);

#[async_trait::async_trait]
impl Runtime for FakeRuntime {
    async fn start(&self, process: &Process) -> Result<(), RuntimeError> {
        if process.run.command == ["slow"] {
            std::future::pending::<()>().await;
        }
        self.0.lock().insert(process.name.clone(), process.run.command.concat());
        Ok(())
    }

    async fn stop(&self, module: &ModuleName) {
        self.0.lock().remove(module);
    }

    fn list(&self) -> Vec<ModuleName> {
        self.0.lock().keys().cloned().collect()
    }

    async fn state(&self, module: &ModuleName) -> Option<ProcessState> {
        Some(match self.0.lock().get(module)?.as_str() {
            "crash" => ProcessState::Exited("exit code 1".into()),
            "silent" => ProcessState::Starting,
            _ => ProcessState::Ready,
        })
    }

    fn output(&self, module: &ModuleName) -> Output {
        Output { earlier: String::new(), latest: format!("{module} says hello\n").repeat(500) }
    }
}

/// The running host of `n1`, and the controller's side of its mesh.
struct Fixture {
    host: Arc<Host>,
    mesh: InMemoryMesh,
    key: SigningKey,
    root: tempfile::TempDir,
}

fn credential(dir: &HostDir, kind: &str, module: &str) -> Sealed {
    let pin = "ab".repeat(32);
    let text =
        json!({"url": "mem:", "fingerprint": pin, "kind": kind, "node": "n1", "module": module});
    Sealed::new(&Secret::new(text.to_string()), &dir.keys()).unwrap()
}

impl Fixture {
    async fn start() -> Self {
        let mesh = InMemoryMesh::start(Mesh::on_one_node(&node("n1"), []).unwrap()).await.unwrap();
        let root = tempfile::tempdir().unwrap();
        let key = SigningKey::generate();
        let dir = HostDir::open(&root).unwrap();
        let credential = credential(&dir, "host", "-");
        let controller_key = key.verifying_key();
        dir.join(&Membership { node: node("n1"), credential, staged: None, controller_key })
            .unwrap();
        let broker = mesh.clone();
        let clock = Arc::clone(mesh.controller().clock());
        let connect = move || std::future::ready(broker.connect(host("n1")));
        let host = Arc::new(Host::new(dir, Arc::new(FakeRuntime::default()), clock).unwrap());
        let running = Arc::clone(&host);
        tokio::spawn(async move { running.run(connect, std::future::pending::<()>()).await });
        Self { host, mesh, key, root }
    }

    fn module(&self, name: &str, program: &str) -> Value {
        let credential = credential(&self.host.dir, "module", name);
        let readiness = json!({"signals": true, "timeoutMs": 60_000, "stableForMs": 0});
        let run = json!({"command": [program], "readiness": readiness});
        json!({"name": name, "version": "1", "run": run, "credential": credential})
    }

    async fn declare(&self, version: u64, modules: &[Value], key: &SigningKey) {
        let content = JsonText::new(json!({"modules": modules}).to_string()).unwrap();
        let revision = DeclarationRevision { epoch: 1, version };
        let message = Declaration { node: node("n1"), revision, content }.sign(key).unwrap();
        self.mesh.controller().streams().unwrap().append(message, <_>::default()).await.unwrap();
    }

    /// Waits, and then takes the queued reports.
    async fn reports_after(&self, seconds: u64) -> Vec<Report> {
        let clock = &*self.host.clock;
        let streams = self.mesh.controller().streams().unwrap();
        clock.sleep(Duration::from_secs(seconds)).await;
        let queue = streams.consume(consumer(StreamName::Control, "controller"), <_>::default());
        let mut queue = queue.await.unwrap();
        let mut reports = Vec::new();
        while let Some(Some(Ok(item))) =
            timeout(clock, Duration::from_millis(9), queue.next()).await
        {
            reports.push(Report::verify(item.message(), |_| Some(self.host.dir.keys().signing)));
            item.ack().await.unwrap();
        }
        reports.into_iter().map(Result::unwrap).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn stale_forged_and_foreign_credential_declarations_change_nothing() {
    use DeclarationResult::{Stale, Unverifiable};
    let fixture = Fixture::start().await;
    fixture.declare(2, &[fixture.module("mail", "serve")], &fixture.key).await;
    let [applied] = &fixture.reports_after(20).await[..] else { panic!("expected one report") };
    assert_eq!(applied.modules[0].state, ModuleState::Running);
    let mut foreign = fixture.module("web", "serve");
    foreign["name"] = "mail".into();
    for (version, modules, key, result) in [
        (1, vec![], &fixture.key, Stale),
        (3, vec![], &SigningKey::generate(), Unverifiable),
        (3, vec![foreign], &fixture.key, Unverifiable),
    ] {
        fixture.declare(version, &modules, key).await;
        let report = fixture.reports_after(20).await.remove(0);
        assert_eq!((report.result, report.applied), (result, applied.applied));
        assert_eq!(report.modules, applied.modules);
        assert!(fixture.root.path().join("modules/mail/credential.json").exists());
    }
}

#[tokio::test(start_paused = true)]
async fn slow_and_crashing_modules_delay_nothing_and_cause_few_reports() {
    let fixture = Fixture::start().await;
    let modules =
        [fixture.module("a", "slow"), fixture.module("b", "crash"), fixture.module("c", "serve")];
    fixture.declare(1, &modules, &fixture.key).await;
    let reports = fixture.reports_after(3600).await;
    assert!(reports.len() < 45, "{} reports", reports.len());
    let last = &reports.last().unwrap().modules;
    let states = Vec::from_iter(last.iter().map(|module| module.state));
    assert_eq!(states, [ModuleState::Starting, ModuleState::Failed, ModuleState::Running]);
    assert!((60..70).contains(&last[1].restarts), "{last:?}");

    fixture.declare(2, &[fixture.module("a", "serve")], &fixture.key).await;
    assert_eq!(
        fixture.reports_after(11).await.pop().unwrap().modules[0].state,
        ModuleState::Running
    );
    assert_eq!(fixture.host.runtime.list().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn module_is_stable_after_it_is_ready_and_fails_if_it_never_is() {
    use ModuleState::{Failed, Running, Starting};
    let fixture = Fixture::start().await;
    let mut modules = [
        fixture.module("a", "serve"),
        fixture.module("b", "silent"),
        fixture.module("c", "silent"),
    ];
    modules[0]["run"]["readiness"]["stableForMs"] = 30_000.into();
    modules[2]["run"]["readiness"]["signals"] = false.into();
    fixture.declare(1, &modules, &fixture.key).await;
    for (seconds, expected) in [
        (20, [(Running, false), (Starting, false), (Running, true)]),
        (20, [(Running, true), (Starting, false), (Running, true)]),
        (30, [(Running, true), (Failed, false), (Running, true)]),
    ] {
        let modules = fixture.reports_after(seconds).await.pop().unwrap().modules;
        assert_eq!(Vec::from_iter(modules.iter().map(|it| (it.state, it.stable))), expected);
        assert_eq!(modules[1].output.starts_with("b says"), modules[1].state == Failed);
    }
    assert_eq!(fixture.host.runtime.list().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn time_without_the_broker_does_not_count_against_readiness() {
    let fixture = Fixture::start().await;
    fixture.declare(1, &[fixture.module("mail", "silent")], &fixture.key).await;
    fixture.reports_after(20).await;
    fixture.mesh.revoke(&host("n1"));
    sleep(Duration::from_secs(600)).await;
    assert!(fixture.host.status.borrow().modules.values().all(|it| it.error.is_none()));
}

#[tokio::test(start_paused = true)]
async fn output_never_makes_a_report_too_large() {
    let fixture = Fixture::start().await;
    let modules = Vec::from_iter((0..70).map(|it| fixture.module(&format!("m{it}"), "crash")));
    fixture.declare(1, &modules, &fixture.key).await;
    assert_eq!(fixture.reports_after(6).await.pop().unwrap().modules.len(), 70);
}

#[tokio::test(start_paused = true)]
async fn files_follow_declaration_without_restart() {
    let fixture = Fixture::start().await;
    let path = |name| fixture.root.path().join("modules/mail").join(name);
    let mut mail = fixture.module("mail", "serve");
    mail["move"] = mail["credential"].clone();
    mail["grants"] = json!({"db": mail["credential"]});
    fixture.declare(1, &[mail], &fixture.key).await;
    fixture.reports_after(20).await;
    for name in ["credential.json", "credential.json.move", "provisions/db.json"] {
        assert_eq!(fs::metadata(path(name)).unwrap().mode() & 0o777, 0o600);
    }
    let inode = fs::metadata(path("credential.json")).unwrap().ino();
    fixture.declare(2, &[fixture.module("mail", "serve")], &fixture.key).await;
    assert_eq!(fixture.reports_after(1).await[0].modules[0].state, ModuleState::Running);
    assert_eq!(fs::metadata(path("credential.json")).unwrap().ino(), inode);
    assert!(!path("credential.json.move").exists() && !path("provisions/db.json").exists());
    fixture.declare(3, &[], &fixture.key).await;
    assert!(fixture.reports_after(20).await[0].modules.is_empty());
    assert!(!path("credential.json").exists() && path("state").exists());
}

#[tokio::test(start_paused = true)]
async fn unwritable_files_are_reported_and_retried() {
    let fixture = Fixture::start().await;
    fs::write(fixture.root.path().join("modules"), "").unwrap();
    fixture.declare(1, &[fixture.module("mail", "serve")], &fixture.key).await;
    let reports = fixture.reports_after(60).await;
    assert!(reports.len() == 1 && reports[0].error.is_some(), "{reports:?}");
    fs::remove_file(fixture.root.path().join("modules")).unwrap();
    assert_eq!(fixture.reports_after(20).await[0].error, None);
}

#[tokio::test(start_paused = true)]
async fn declaration_is_redelivered_until_stored() {
    let fixture = Fixture::start().await;
    let record = fixture.root.path().join("host.json");
    fs::remove_file(&record).and_then(|()| fs::create_dir(&record)).unwrap();
    fixture.declare(1, &[], &fixture.key).await;
    let report = fixture.reports_after(30).await.remove(0);
    assert!(report.applied.is_none() && report.error.is_some());
    fs::remove_dir(record).unwrap();
    let report = fixture.reports_after(30).await.pop().unwrap();
    assert!(report.applied.is_some() && report.error.is_none());
}

#[test]
fn directory_that_anyone_can_write_is_refused() {
    let root = tempfile::tempdir().unwrap();
    fs::set_permissions(&root, fs::Permissions::from_mode(0o1777)).unwrap();
    assert!(HostDir::open(&root).unwrap_err().to_string().contains("another user"));
}

#[tokio::test(start_paused = true)]
async fn boot_converges_without_broker_and_shutdown_reports() {
    let fixture = Fixture::start().await;
    fixture.declare(1, &[fixture.module("mail", "serve")], &fixture.key).await;
    let first = fixture.reports_after(20).await.remove(0);
    assert!(HostDir::open(&fixture.root).is_err());
    let copy = tempfile::tempdir().unwrap();
    for name in ["keys.json", "host.json"] {
        fs::copy(fixture.root.path().join(name), copy.path().join(name)).unwrap();
    }
    let dir = HostDir::open(&copy).unwrap();
    let clock = Arc::clone(&fixture.host.clock);
    let second = Host::new(dir, Arc::new(FakeRuntime::default()), clock).unwrap();
    let up_at = Instant::now() + Duration::from_secs(60);
    let connect = || async {
        if Instant::now() < up_at {
            Err("down")
        } else {
            Ok(fixture.mesh.connect(host("n1")).unwrap())
        }
    };
    let shutdown = async {
        sleep(Duration::from_secs(30)).await;
        assert!(!second.is_connected() && second.runtime.list().len() == 1);
        sleep(Duration::from_secs(60)).await;
        assert!(second.is_connected());
    };
    second.run(connect, shutdown).await;
    assert!(second.runtime.list().is_empty());
    let reports = fixture.reports_after(0).await;
    let states = Vec::from_iter(reports.iter().map(|report| report.modules[0].state));
    assert_eq!(states, [ModuleState::Running, ModuleState::Stopped]);
    assert!(first.counter < reports[0].counter && reports[0].counter < reports[1].counter);
}

#[tokio::test(start_paused = true)]
async fn full_queue_is_retried_with_latest_snapshot() {
    let fixture = Fixture::start().await;
    let streams = fixture.mesh.connect(host("n1")).unwrap().streams().unwrap().clone();
    while streams.append(message("mesh.control.n1.report", ""), <_>::default()).await.is_ok() {}
    for version in [1, 2] {
        fixture.declare(version, &[], &fixture.key).await;
        sleep(Duration::from_secs(21)).await;
    }
    let queue = consumer(StreamName::Control, "controller");
    let controller = fixture.mesh.controller().streams().unwrap();
    let mut queue = controller.consume(queue, <_>::default()).await.unwrap();
    for _ in 0..250 {
        queue.next().await.unwrap().unwrap().ack().await.unwrap();
    }
    drop(queue);
    let reports = fixture.reports_after(20).await;
    assert_eq!(Vec::from_iter(reports.iter().map(|it| it.applied.unwrap().version)), [2]);
}

#[tokio::test(start_paused = true)]
async fn host_without_declaration_sends_heartbeats_and_asks() {
    let fixture = Fixture::start().await;
    let controller = fixture
        .mesh
        .broker()
        .connect(fixture.mesh.controller().principal().clone(), Permissions::allow_all());
    let controller = controller.unwrap();
    let start = Instant::now();
    let beats = controller.transport().subscribe(filter("mesh.control.*.alive"), <_>::default());
    let mut beats = beats.await.unwrap();
    let asks = controller.requests().unwrap().serve(filter("mesh.ask.*.*"), <_>::default());
    let mut asks = asks.await.unwrap();
    for second in [0, 10] {
        let beat = beats.next().await.unwrap().unwrap();
        let beat: Heartbeat = serde_json::from_slice(beat.payload()).unwrap();
        assert_eq!((start.elapsed().as_secs(), beat.counter > 0), (second, second > 0));
    }
    asks.next().await.unwrap().unwrap();
    asks.next().await.unwrap().unwrap();
    assert!(start.elapsed() >= Duration::from_secs(30));
    fixture.declare(1, &[], &fixture.key).await;
    assert!(timeout(&*fixture.host.clock, Duration::from_secs(300), asks.next()).await.is_none());
}

#[tokio::test(start_paused = true)]
async fn modules_keep_running_after_refused_login() {
    let fixture = Fixture::start().await;
    fixture.declare(1, &[fixture.module("mail", "serve")], &fixture.key).await;
    fixture.reports_after(20).await;
    fixture.mesh.broker().disconnect(&host("n1"));
    assert_eq!(fixture.reports_after(20).await.len(), 1);
    fixture.mesh.revoke(&host("n1"));
    assert!(fixture.reports_after(100).await.is_empty() && !fixture.host.is_connected());
    assert_eq!(fixture.host.runtime.list().len(), 1);
}

fn token(fixture: &Fixture, name: &str, key: &SigningKey) -> (EnrolmentToken, Connection) {
    let pin: Fingerprint = "ab".repeat(32).parse().unwrap();
    let id = "t1".parse().unwrap();
    let url = "tls://bus:4222".parse().unwrap();
    let key = key.verifying_key().into();
    let token =
        EnrolmentToken::new(id, Secret::new("s"), node(name), url, pin.into(), key).unwrap();
    let user = Principal::Enrolment { token: token.id().clone() };
    let connection = fixture.mesh.broker().connect(user, Permissions::for_enrolment(token.id()));
    (token, connection.unwrap())
}

async fn reply(fixture: &Fixture, keys: NodeKeys, decision: EnrolmentDecision, key: &SigningKey) {
    sleep(Duration::from_secs(10)).await;
    let reply = EnrolmentReply { keys, decision }.sign(subject("_INBOX.enrol.t1.reply"), key);
    fixture.mesh.controller().transport().publish(reply.unwrap(), <_>::default()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn enrolment_with_rebuilt_controller_repeats_and_ignores_foreign_replies() {
    let fixture = Fixture::start().await;
    let key = SigningKey::generate();
    fixture.declare(1, &[], &fixture.key).await;
    fixture.reports_after(20).await;
    let dir = &*fixture.host.dir;
    let (token, connection) = token(&fixture, "n1", &key);
    let requests = fixture.mesh.broker().connect(host("spy"), Permissions::allow_all()).unwrap();
    let requests = requests.transport().subscribe(filter("mesh.control.enrol"), <_>::default());
    let mut requests = requests.await.unwrap();
    let controller = async {
        for _ in 0..3 {
            requests.next().await.unwrap().unwrap();
        }
        let refused = || EnrolmentDecision::Refused("no".into());
        reply(&fixture, dir.keys(), refused(), &fixture.key).await;
        reply(&fixture, NodeKeys { signing: key.verifying_key(), ..dir.keys() }, refused(), &key)
            .await;
        let credential = credential(dir, "host", "-");
        let controller_key = key.verifying_key();
        let membership = Membership { node: node("n1"), credential, staged: None, controller_key };
        reply(&fixture, dir.keys(), EnrolmentDecision::Accepted(membership.into()), &key).await;
    };
    tokio::join!(enrol(dir, &token, &connection, None), controller).0.unwrap();
    assert_eq!(dir.identity(), Some((node("n1"), key.verifying_key())));
    assert!(dir.is_enrolled_with(&token) && dir.record.lock().declared.is_none());
}

#[tokio::test(start_paused = true)]
async fn enrolment_fails_if_refused_disconnected_or_for_other_node() {
    let fixture = Fixture::start().await;
    let dir = &*fixture.host.dir;
    let (other, _) = token(&fixture, "n2", &fixture.key);
    let (token, connection) = token(&fixture, "n1", &fixture.key);
    assert!(matches!(enrol(dir, &other, &connection, None).await, Err(HostError::OtherNode(..))));
    let refuse =
        reply(&fixture, dir.keys(), EnrolmentDecision::Refused("spent".into()), &fixture.key);
    let result = tokio::join!(enrol(dir, &token, &connection, None), refuse).0;
    assert!(matches!(result, Err(HostError::Refused(reason)) if reason == "spent"));
    let remove = async {
        sleep(Duration::from_secs(9)).await;
        fixture.mesh.broker().disconnect(connection.principal());
    };
    let result = tokio::join!(enrol(dir, &token, &connection, None), remove).0;
    assert!(matches!(result, Err(HostError::TokenRejected(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn joining_with_same_credential_keeps_declaration() {
    let fixture = Fixture::start().await;
    fixture.declare(1, &[], &fixture.key).await;
    fixture.reports_after(20).await;
    for (variant, is_kept) in [("-", true), ("other", false)] {
        let credential = credential(&fixture.host.dir, "host", variant);
        let controller_key = fixture.key.verifying_key();
        fixture
            .host
            .dir
            .join(&Membership { node: node("n1"), credential, staged: None, controller_key })
            .unwrap();
        assert_eq!(fixture.host.dir.record.lock().declared.is_some(), is_kept);
    }
}
