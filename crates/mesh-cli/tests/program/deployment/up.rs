//! `mesh init`, `mesh up`, `mesh apply` and `mesh controller run`, in the default layout.

use std::io::Write as _;
use std::net::{TcpListener, TcpStream};

use mesh_core::credential::EnrolmentToken;
use mesh_core::message::Message;
use mesh_core::port::AppendOptions;
use mesh_manifest::ModuleManifest;
use mesh_sdk::Broker;
use mesh_tests::servers::install::ensure_promtool;
use rcgen::{CertificateParams, CustomExtension, KeyPair};

use super::*;

const SHOP: &str = "modules/shop.toml";
const SHOP_FILE: &str = ".mesh/credentials/n1.shop.json";
const STOCK_FILE: &str = ".mesh/credentials/n1.stock.json";
const CONFIG: &str = ".mesh/bus/nats-server.conf";
const STOCK_ASSIGNMENT: &str =
    r#"{ module = "stock", manifest = "modules/stock.toml", nodes = ["n1"] },"#;

impl Project {
    /// Runs `mesh init`, and moves the mesh to free ports.
    pub(super) fn initialised() -> Self {
        let project = Self::empty();
        project.ok(&["init"]);
        for (default, port) in ["127.0.0.1:4222", "127.0.0.1:8222"].iter().zip(&project.ports) {
            project.edit("mesh.toml", default, &port.address().to_string());
        }
        project
    }

    pub(super) fn up_command(&self, extra: &str) -> Command {
        let mut command = self.command(&["up", extra]);
        command.env("MESH_NATS_SERVER", find_program().unwrap());
        command
    }

    pub(super) fn up(&self) -> Supervisor {
        let mut up = Supervisor::spawn(self.up_command(""));
        up.wait_for_line("ready");
        up
    }

    /// Starts a `mesh up` whose server can become an [`Orphan`]. An orphan dies of SIGPIPE when it next
    /// logs, as it would about a host that was killed during its TLS handshake.
    pub(super) fn up_without_host(&self) -> Supervisor {
        let mut up = Supervisor::spawn(self.up_command("--no-host"));
        up.wait_for_line("ready");
        up
    }

    /// Starts a command with its standard error in `up.log`.
    pub(super) fn spawn_with_log(&self, mut command: Command) -> Supervisor {
        let log = File::create(self.path("up.log")).unwrap();
        let mut child = command.stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        Supervisor { stdout: BufReader::new(child.stdout.take().unwrap()), child }
    }

    #[track_caller]
    fn up_error(&self) -> String {
        let mut up = self.spawn_with_log(self.up_command(""));
        assert!(up.stdout.fill_buf().unwrap().is_empty(), "`mesh up` has started");
        assert_eq!(up.wait().0, Some(2));
        self.read("up.log")
    }

    /// Returns the metrics of `mesh status --http`, once it has inspected the bus.
    pub(super) fn metrics(&self) -> String {
        metrics_of(self.command(&["status"]))
    }

    pub(super) fn up_server_pid(&self) -> u32 {
        BusDir::new(self.path(".mesh/bus")).report().unwrap().unwrap().pid.unwrap()
    }

    async fn place_order(&self) {
        let shop = self.connect(SHOP_FILE).await.unwrap();
        let event = Message::new("mesh.events.shop.order.placed".parse().unwrap(), "1");
        shop.streams().unwrap().append(event, AppendOptions::default()).await.unwrap();
    }
}

/// Makes a `mesh status` command serve its metrics, and scrapes them.
pub(super) fn metrics_of(mut status: Command) -> String {
    let http = Port::reserve().unwrap();
    status.args(["--http", &http.address().to_string()]);
    let _exporter = Supervisor::spawn(status);
    scrape_until(&http, "mesh_broker_up 1")
}

/// Returns the HTTP response, which is empty if the request fails.
fn get(port: &Port, path: &str) -> String {
    let request = |mut stream: TcpStream| {
        let mut response = String::new();
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        stream.read_to_string(&mut response).map(|_| response)
    };
    TcpStream::connect(port.address()).and_then(request).unwrap_or_default()
}

/// Returns the first response of `/metrics` that has this line.
fn scrape_until(port: &Port, line: &str) -> String {
    let mut metrics = String::new();
    block_until(|| {
        metrics = get(port, "/metrics");
        metrics.lines().any(|it| it == line)
    });
    metrics
}

fn is_ready(port: &Port) -> bool {
    get(port, "/readyz").contains(" 200 ")
}

#[test]
fn init_writes_a_valid_mesh_and_overwrites_nothing() {
    let project = Project::empty();
    project.write("new/.gitignore", "target\n");
    assert_contains!(project.ok(&["init new"]), "run mesh up in new");
    assert_eq!(project.read("new/.gitignore"), "target\n");
    let mut check = project.command(&["check --deny-warnings"]);
    assert!(check.current_dir(project.path("new/modules")).output().unwrap().status.success());

    project.write(SHOP, "mine");
    assert_contains!(project.fails(&["init"]), "shop.toml: already exists");
    assert!(project.read(SHOP) == "mine" && !project.path("mesh.toml").exists());
}

#[test]
fn up_without_a_server_or_with_invalid_files_creates_nothing() {
    let project = Project::initialised();
    let output = project.command(&["up"]).env_remove("MESH_NATS_SERVER").env("PATH", "").output();
    assert_contains!(text(&output.unwrap().stderr), "no usable nats-server", "install");
    project.write(SHOP, "name = ");
    assert_contains!(project.fails(&["up"]), "shop.toml", "mesh check");
    assert!(!project.path(".mesh").exists());
}

#[test]
#[ignore = "requires a broker"]
fn cutover_freezes_the_mesh() {
    let project = Project::initialised();
    drop(project.up());
    let journal = r#"{"version": 3, "state": {"phase": "armed", "controller": "", "modules": {},
        "staged": [], "without": [], "restart_only": [], "stopped": false, "switched_at": 0,
        "closing": {}, "unordered": false, "abandoned": [], "silent_since": {}, "drained": [],
        "source_lost": false, "was_unarmed": false, "is_returning": false}}"#;
    project.write(".mesh/cutover/journal.json", journal);
    let original = project.edit("mesh.toml", STOCK_ASSIGNMENT, "");
    let _up = project.up();
    assert_contains!(project.ok(&["status"]), "the cutover is armed", "mesh files have changed");
    let encrypt = format!("{ROTATE} shop --recipient {}", project.ok(&["operator keygen key"]));
    for command in ["apply", "bus certificate stage", "dlq replay --all", &encrypt] {
        assert_contains!(project.fails(&[command]), "during a cutover");
    }
    project.write("mesh.toml", original.replace("[bus.events]", "[bus.events]\nmax_age = '8d'"));
    assert_contains!(project.ok(&["apply"]), "max_age", "applied");
    project.write(".mesh/cutover/journal.json", journal.replacen("armed", "switched", 1));
    project.ok(&["dlq replay --all"]);

    // Without the applied files, the releases come from the manifests, and secrets need approval.
    fs::remove_file(project.path(".mesh/applied.json")).unwrap();
    project.write("key", "s3cr3t");
    let run = "run = { command = ['true'], env.KEY.file = '../key' }";
    project.write(SHOP, format!("{run}\n{}", project.read(SHOP)));
    assert_contains!(project.run(1, &["apply"]), "the file key", "not applied");
}

#[test]
#[ignore = "requires a broker"]
fn up_explains_conflicts_and_recovers_from_kills() {
    let project = Project::initialised();
    let taken = TcpListener::bind(project.ports[0].address()).unwrap();
    assert_contains!(project.up_error(), "cannot listen", "change `listen`");
    drop(taken);

    let http = Port::reserve().unwrap();
    let mut up = Supervisor::spawn(project.up_command(&format!("--http {}", http.address())));
    block_until(|| is_ready(&http));
    assert_contains!(project.ok(&["status"]), "n1.stock  0        0          0             no");
    up.wait_for_line("can read all of .mesh");
    up.wait_for_line(SHOP_FILE);
    assert_eq!([".mesh", SHOP_FILE].map(|name| project.mode(name)), [0o700, 0o600]);
    assert_contains!(project.up_error(), "already running");
    let credential = project.read(SHOP_FILE);

    signal(project.up_server_pid(), Signal::KILL);
    assert_eq!(up.wait().0, Some(137));
    let mut up = project.up_without_host();
    // The server does not outlive its supervisor.
    up.child.kill().unwrap();
    up.wait();
    let bus = BusDir::new(project.path(".mesh/bus"));
    block_until(|| !bus.has_server().unwrap());

    let mut watch = Supervisor::spawn(project.command(&["status --watch"]));
    let up = project.up();
    watch.wait_for_line("healthy");
    signal(up.child.id(), Signal::TERM);
    assert_eq!(up.wait().0, Some(0));
    assert!(!bus.has_server().unwrap());
    assert_eq!(project.read(SHOP_FILE), credential);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn second_checkout_cannot_pretend_to_change_a_running_mesh() {
    let running = Project::initialised();
    let checkout = running.copy();
    checkout.write("key", "s3cr3t");
    let run = "run = { command = ['true'], env.KEY.file = '../key' }";
    let plain = checkout.edit(SHOP, "name = \"shop\"", &format!("{run}\nname = \"shop\""));
    checkout.ok(&["apply --dry-run"]);
    assert!(!checkout.path(".mesh").exists());
    checkout.write(SHOP, plain);

    // One checkout gets a state of its own while the mesh is stopped, and another has none.
    let fresh = checkout.copy();
    checkout.ok(&[APPLY]);
    let _up = running.up_without_host();
    for project in [&fresh, &checkout] {
        assert_contains!(project.fails(&[APPLY]), "belongs to another mesh");
    }
    assert!(!fresh.path(".mesh").exists());
    running.ok(&["controller backup", fresh.path(".mesh").to_str().unwrap()]);
    assert_contains!(fresh.fails(&[ROTATE, "shop"]), "another copy");
    assert_contains!(checkout.fails(&[ROTATE, "shop"]), "belongs to another mesh");
    assert_contains!(checkout.fails(&[REVOKE, "shop"]), "recorded here, but is not confirmed");
    assert_eq!(checkout.state("shop.n1"), Some(State::Revoked));

    let port = Port::reserve().unwrap();
    checkout.edit(
        "mesh.toml",
        &running.ports[0].address().to_string(),
        &port.address().to_string(),
    );
    // A server that cannot be reached is not taken for one that is stopped.
    assert_contains!(checkout.ok(&[APPLY]), "no server has confirmed", "running elsewhere");
    for command in [ROTATE, REVOKE] {
        assert_contains!(checkout.run(1, &[command, "shop"]), "not confirmed", "running elsewhere");
    }
    running.connect(SHOP_FILE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn controller_runs_and_restarts_as_in_a_pod() {
    let project = Project::initialised();
    project.edit("mesh.toml", "[bus]", "[bus]\nadvertise = 'mesh.invalid'");
    let in_pod = |mut command: Command| {
        command.env("MESH_DIR", "state");
        command
    };
    let mesh = |arguments| crate::sdks::run(&mut in_pod(project.command(&[arguments])));
    let start = || {
        let mut up = project.spawn_with_log(in_pod(project.up_command("--no-host")));
        up.wait_for_line("ready");
        up
    };
    drop(start());

    project.write("outside", "");
    project.chmod("outside", 0o660);
    std::os::unix::fs::symlink("../outside", project.path("state/link")).unwrap();
    crate::sdks::run(
        Command::new("chmod").args(["-R", "g+rwX", "state"]).current_dir(&project.dir),
    );
    let _up = start();
    assert_contains!(project.read("up.log"), "it is private again");
    let files = ["state", "state/credentials/n1.shop.json", "outside"];
    assert_eq!(files.map(|file| project.mode(file)), [0o700, 0o600, 0o660]);
    for command in [
        "credential rotate shop",
        "apply",
        "status",
        "bus certificate stage --generate",
        "bus certificate switch",
    ] {
        mesh(command);
    }
    assert_contains!(project.read(files[1]), "mesh.invalid");
    assert!(!project.path(".mesh").exists());

    let refused = project.command(&["apply"]).env("MESH_DIR", "modules").output().unwrap();
    assert_contains!(text(&refused.stderr), "not a state directory");
}

#[test]
#[ignore = "requires a broker"]
fn only_a_confirmed_apply_widens_permissions() {
    let project = Project::initialised();
    drop(project.up());
    let narrow = project.edit(SHOP, "# calls", "calls");
    project.edit("modules/stock.toml", "shop.order.placed", "shop.>");
    let grants = || project.read(CONFIG).matches("mesh.tools.stock.count").count();
    let before = grants();
    assert_contains!(project.fails(&["apply --yes"]), "EVENTS/n1_stock: the bus is not running");

    let mut up = project.up();
    up.wait_for_line("run `mesh apply`");
    for command in ["credential rotate n1.shop", "status"] {
        assert_contains!(project.ok(&[command]), "mesh apply");
    }
    assert_contains!(project.run(1, &["apply"]), "calls the tool stock.count", "--yes");
    assert_contains!(project.ok(&["apply --dry-run --yes"]), "update EVENTS/n1_stock: filters");
    for (valid, invalid) in [("version", "vresion"), ("\"count\"", "\"renamed\"")] {
        let stock = project.edit("modules/stock.toml", valid, invalid);
        assert_contains!(project.fails(&["apply --yes"]), "invalid manifests");
        project.write("modules/stock.toml", stock);
    }
    assert_eq!(grants(), before);

    assert_contains!(project.ok(&["apply --yes"]), "applied");
    assert!(grants() > before);
    assert_eq!(project.json(0, &["status"])["unapplied"], false);

    // A restart deploys no edit, even if it widens nothing or is invalid.
    drop(up);
    for edit in [&narrow, "name = "] {
        project.write(SHOP, edit);
        project.up().wait_for_line("run `mesh apply`");
        assert!(grants() > before);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn restore_keeps_the_events_and_module_data_of_a_surviving_directory() {
    // The module counts its starts in its state directory, and shows a copy to the test.
    const MODULE: &str = "echo start >> $MESH_STATE/starts; cp $MESH_STATE/starts .; \
        touch $MESH_READY_FILE; exec sleep 3600";
    let project = Project::initialised();
    let run = format!("[run]\ncommand = ['sh', '-c', '{MODULE}']\n");
    project.write(SHOP, project.read(SHOP) + &run);
    project.write("starts", "");
    let up = project.up();
    block_until(|| project.read("starts") == "start\n");
    project.ok(&["controller backup monday"]);
    project.place_order().await;
    project.write("old.json", project.read(STOCK_FILE));
    project.ok(&[ROTATE, "stock"]);
    project.ok(&[REVOKE, "operator"]);
    assert_contains!(project.fails(&["controller restore monday"]), "already running");
    assert_contains!(project.copy().fails(&[REVOKE, "shop"]), "another copy");
    drop(up);

    assert_contains!(project.fails(&["controller restore modules"]), "not a backup");
    let floors = project.read(".mesh/floors.json");
    let restored = project.ok(&["controller restore monday"]);
    assert_contains!(restored, "revocation of person.operator", "secret of n1.stock", "no old");
    assert!(!project.config().contains("person.operator"));
    // An interrupted restore leaves a part of the files.
    fs::rename(project.path(".mesh/credentials"), project.path(".mesh/restoring")).unwrap();
    assert_contains!(project.up_error(), "restore is unfinished");
    assert_contains!(project.ok(&["controller restore monday"]), "cannot tell");
    assert_eq!(project.read(".mesh/floors.json"), floors);
    project.write("starts", "");
    let _up = project.up();
    assert_contains!(project.run(1, &["status"]), "n1.stock  1");
    project.connect(STOCK_FILE).await.unwrap();
    project.assert_denied("old.json").await;
    project.assert_denied(".mesh/credentials/person.operator.json").await;
    block_until(|| !project.read("starts").is_empty());
    assert_contains!(project.read("starts"), "start\nstart\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn apply_adds_modules_and_prunes_only_on_request() {
    let project = Project::initialised();
    let _up = project.up();
    project.write("audit.toml", "name = 'audit'\nversion = '1'\nconsumes = ['shop.>']");
    let audit = "{ module = 'audit', manifest = 'audit.toml', nodes = ['n1'] },";
    project.edit("mesh.toml", STOCK_ASSIGNMENT, &format!("{STOCK_ASSIGNMENT}{audit}"));
    // The stream's new size exceeds the account's old limit.
    project.edit("mesh.toml", "4294967296", "5368709120");
    assert_contains!(project.ok(&["apply --yes"]), "create EVENTS/n1_audit", "issued n1.audit");
    project.connect(".mesh/credentials/n1.audit.json").await.unwrap();
    project.place_order().await;

    // A misspelt pattern must not discard the backlog of the correct one.
    project.edit("modules/stock.toml", "shop.order.placed", "shop.order.plcaed");
    let refused = project.command(&["apply --yes"]).output().unwrap();
    assert_eq!(refused.status.code(), Some(1));
    assert_contains!(text(&refused.stdout), "shop.order.placed would be dropped", "--prune");
    assert_contains!(text(&refused.stderr), "stock.toml", "warning", "restart stock");
    assert_contains!(project.run(1, &["status"]), "n1.stock  1");
    assert_contains!(project.ok(&["apply --yes --prune"]), "applied");

    let connection = project.connect(".mesh/credentials/n1.audit.json").await.unwrap();
    let manifest = ModuleManifest::parse("", &project.read("audit.toml")).unwrap();
    let broker = Broker::builder(connection).manifest(&manifest).build().unwrap();
    let reject = |_| std::future::ready(Err(mesh_sdk::HandlerError::reject("no")));
    broker.subscribe("shop.>", reject).await.unwrap();
    block_until(|| project.ok(&["dlq list"]).contains("n1.audit"));
    broker.close(TIMEOUT).await;
    project.place_order().await;

    project.edit("mesh.toml", audit, "");
    let consumer = "the consumer of n1.audit with a backlog of 1";
    block_until(|| {
        let plan = project.ok(&["apply --prune --dry-run"]);
        plan.contains(&format!("delete {consumer}\n  1 dead letter of n1.audit stays"))
    });
    assert_contains!(project.ok(&["apply"]), &format!("keep {consumer}"), "deactivated n1.audit");
    project.assert_denied(".mesh/credentials/n1.audit.json").await;
    assert_contains!(project.ok(&["apply --prune"]), &format!("deleted {consumer}"));
    assert!(!project.ok(&["apply"]).contains("audit"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn restart_moves_the_bus_and_its_credentials_to_a_new_port() {
    let project = Project::initialised();
    let port = Port::reserve().unwrap();
    let up = project.up();
    project.place_order().await;
    let login = project.login(SHOP_FILE);
    let original = project.edit("mesh.toml", "[bus]", "[bus]\nadvertise = '127.0.0.2'");
    project.fails(&[APPLY]);
    assert!(!project.read(SHOP_FILE).contains("127.0.0.2"));
    project.write("mesh.toml", original);
    project.edit("mesh.toml", &project.ports[0].address().to_string(), &port.address().to_string());
    project.edit(SHOP, "# calls", "calls");
    assert_contains!(project.run(1, &["apply --yes"]), "restart `mesh up`");
    drop(up);
    project.edit("mesh.toml", "[bus]", "[bus]\nsync_interval = '2m'");
    assert_contains!(project.ok(&["apply"]), "bus.sync_interval", "no server has confirmed");

    let _up = project.up();
    assert_eq!(project.login(SHOP_FILE), login);
    project.place_order().await;
    block_until(|| project.run(1, &["status"]).contains("n1.stock  2"));
    assert_contains!(project.ok(&["apply"]), "permissions are unchanged", "applied");
}

#[test]
#[ignore = "requires a broker"]
fn running_server_has_a_memory_limit_and_staging_and_apply_turns_its_batches_off() {
    let project = Project::initialised();
    let _up = project.up();
    assert_contains!(get(&project.ports[1], "/varz"), "gomemlimit");
    let streams = || get(&project.ports[1], "/jsz?streams=true&config=true");
    assert_contains!(streams(), "allow_atomic");
    if cfg!(target_os = "linux") {
        let link = project.path(".mesh/bus/jetstream/jetstream/BUS/streams/EVENTS/batches");
        block_until(|| link.is_symlink());
    }
    project.edit("mesh.toml", "[bus.events]", "[bus.events]\nbatches = false");
    assert_contains!(project.ok(&["apply"]), "bus.events.batches");
    assert!(!streams().contains("allow_atomic"));
    assert!(!project.ok(&["status"]).contains("allow_atomic"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn renewed_certificate_is_not_activated_as_a_side_effect() {
    let project = Project::initialised();
    project.edit("mesh.toml", r#"name = "n1""#, "name = 'n1', builder = true");
    // This test revokes the host's account, after which a local host could not apply anything.
    let mut up = Supervisor::spawn(project.up_command("--no-host"));
    up.wait_for_line("ready");
    let credential = project.read(SHOP_FILE);
    project.write(".mesh/bus/tls/cert.pem", project.certificate.cert_pem());
    assert_contains!(project.fails(&["bus certificate stage"]), "key.pem");
    project.write(".mesh/bus/tls/key.pem", project.certificate.key_pem());
    signal(up.child.id(), Signal::HUP);
    for command in ["credential revoke builder.n1", "apply", "credential rotate n1.stock"] {
        project.ok(&[command]);
        project.connect(".mesh/credentials/n1.stock.json").await.unwrap();
    }
    for command in ["apply", "status"] {
        assert_contains!(project.ok(&[command]), "certificate is waiting");
    }
    signal(project.up_server_pid(), Signal::KILL);
    up.child.wait().unwrap();
    let _up = project.up();
    assert_eq!(project.read(SHOP_FILE), credential);
    project.place_order().await;
    assert_contains!(project.ok(&["bus certificate stage"]), &project.certificate.fingerprint());
}

#[test]
#[ignore = "requires a broker"]
fn full_tier_certificate_that_the_server_has_not_loaded_never_stays_active() {
    let project = Project::initialised();
    let active = ".mesh/bus/active.pem";
    let up = project.up();
    let original = project.read(active);
    // Only the server rejects a repeated extension.
    let mut params = CertificateParams::default();
    let key = KeyPair::generate().unwrap();
    params.custom_extensions = vec![CustomExtension::from_oid_content(&[1, 2, 3], vec![5, 0]); 2];
    project.write(".mesh/bus/tls/cert.pem", params.self_signed(&key).unwrap().pem());
    project.write(".mesh/bus/tls/key.pem", key.serialize_pem());
    project.ok(&["bus certificate stage"]);
    assert_contains!(project.fails(&["bus certificate switch"]), "x509");
    project.ok(&["credential revoke host.n1"]);
    project.ok(&["bus certificate rollback"]);

    assert_contains!(project.fails(&["bus certificate stage --generate"]), "unused key");
    fs::remove_file(project.path(".mesh/bus/tls/key.pem")).unwrap();
    project.ok(&["bus certificate stage --generate"]);
    project.edit("mesh.toml", "[bus]", "[bus]\nsync_interval = '2m'");
    project.run(1, &["apply --yes"]);
    assert_contains!(project.fails(&["bus certificate switch"]), "needs a restart");
    drop(up);
    assert_contains!(project.fails(&["bus certificate switch"]), "not running");
    assert_eq!(project.read(active), original);

    // An interrupted switch leaves these files.
    project.write(".mesh/bus/previous.pem", original);
    project.write(active, project.read(".mesh/bus/next.pem"));
    assert_contains!(project.fails(&["bus certificate finish"]), "not running");
    project.ok(&["bus certificate rollback"]);

    fs::remove_file(project.path(active)).unwrap();
    let mut run = project.command(&["bus run --dir .mesh/bus"]);
    run.env("MESH_NATS_SERVER", find_program().unwrap());
    let mut run = Supervisor::spawn(run);
    block_until(|| run.child.try_wait().unwrap().is_some());
    assert_eq!((run.wait().0, project.path(active).exists()), (Some(2), false));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn full_tier_client_publishes_and_reconnects_throughout_a_certificate_rotation() {
    let project = Project::initialised();
    project.edit("mesh.toml", r#"{ name = "n1" }"#, "{ name = 'n1' }, { name = 'n3' }");
    project.edit("mesh.toml", "# { name", "{ name");
    let mut up = project.up();
    project.ok(&["operator issue ada --plain"]);
    fs::rename(project.path(".mesh/credentials/person.ada.json"), project.path("ada.json"))
        .unwrap();
    let manifest = ModuleManifest::parse("shop.toml", &project.read(SHOP)).unwrap();
    let connection = project.connect(SHOP_FILE).await.unwrap();
    let shop = Broker::builder(connection).manifest(&manifest).build().unwrap();
    let login = project.login(SHOP_FILE);
    let original = project.read(SHOP_FILE);

    // Each step has the steps that are out of order before it, and the resulting number of pins.
    for (rejected, step, pins) in [
        ("switch rollback stage", "stage --generate", 2),
        ("finish", "switch", 2),
        ("", "rollback", 1),
        ("switch", "stage", 2),
        ("", "switch", 2),
        ("", "finish", 1),
    ] {
        for step in rejected.split_whitespace() {
            project.fails(&["bus certificate", step]);
        }
        let output = project.ok(&["bus certificate", step]);
        let expected = if step == "switch" { "rollback" } else { SHOP_FILE };
        assert_contains!(output, expected, "not updated person.ada");
        project.run(if step == "rollback" { 2 } else { 0 }, &["bus certificate", step]);
        assert_eq!(project.read(SHOP_FILE) == original, step == "rollback");
        project.ok(&["credential rotate n1.stock"]);
        let stock = project.read(".mesh/credentials/n1.stock.json");
        let token = project.ok(&["node token n3"]);
        let token = token.lines().next().unwrap();
        let shown =
            project.fails(&["credential revoke", token]) + &project.read(".mesh/audit.jsonl");
        assert!(shown.contains("revoke --node n3") && !shown.contains(token), "{shown}");
        let token = EnrolmentToken::parse(token).unwrap();
        assert_eq!(token.trust().pins().unwrap().iter().len(), pins, "{step}");
        assert_eq!(Credential::parse(stock).unwrap().trust(), token.trust());
        // Ada's credential pins only the first certificate.
        let is_switched = ["switch", "finish"].contains(&step);
        assert_eq!(project.connect("ada.json").await.is_err(), is_switched, "{step}");

        shop.publish("order.placed", &step).await.unwrap();
        drop(up);
        up = project.up();
        let deadline = Instant::now() + TIMEOUT;
        while let Err(error) = shop.publish("order.placed", &step).await {
            assert!(Instant::now() < deadline, "{step}: {error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    assert_eq!(project.login(SHOP_FILE), login);
    assert_eq!(project.json(1, &["status"])["certificate"], Value::Null);
}

#[test]
#[ignore = "requires a broker"]
fn controller_waits_for_the_broker_and_stops_on_sigterm() {
    let project = Project::composed("");
    let http = Port::reserve().unwrap();
    let flags = format!("--http {}", http.address());
    let controller = Supervisor::spawn(project.command(&["controller run", &flags]));
    block_until(|| TcpStream::connect(http.address()).is_ok());
    assert!(!is_ready(&http));
    let supervisor = project.start();
    project.ok(&[APPLY]);
    block_until(|| is_ready(&http));
    assert!(project.path(".mesh/floors.json").exists());
    scrape_until(&http, "mesh_consumer_backlog{consumer=\"n1.mail\"} 0");
    drop(supervisor);
    assert!(!scrape_until(&http, "mesh_broker_up 0").contains("mesh_consumer"));
    signal(controller.child.id(), Signal::TERM);
    assert_eq!(controller.wait().0, Some(0));
}

/// Returns the name and the label names of a series such as `a{b="c"} 1`, without the labels that
/// Prometheus adds.
fn series_shape(series: &str) -> Vec<&str> {
    let parts = series.split(' ').next().unwrap().split(['{', ',', '}']);
    let names = parts.map(|part| part.split('=').next().unwrap());
    let mut names = Vec::from_iter(names.filter(|name| !["", "job", "instance"].contains(name)));
    names.sort_unstable();
    names
}

/// Runs `stock` with a handler that succeeds for the first order only, until `mesh status` warns.
/// Returns the service's metrics.
async fn failing_service_metrics(project: &Project) -> String {
    let http = Port::reserve().unwrap();
    let endpoints = mesh_service::Endpoints::bind(&http.address().to_string()).await.unwrap();
    tokio::spawn(endpoints.serve(|| true));
    let connection = project.connect(".mesh/credentials/n1.stock.json").await.unwrap();
    let manifest = ModuleManifest::parse("stock", &project.read("modules/stock.toml")).unwrap();
    let stock = Broker::builder(connection).manifest(&manifest).build().unwrap();
    let handler = async |event: mesh_sdk::ReceivedEvent| match event.decode()? {
        0 => Ok(()),
        _ => Err(mesh_sdk::HandlerError::retry("the database is down")),
    };
    stock.subscribe("shop.order.placed", handler).await.unwrap();
    let shop = Broker::builder(project.connect(SHOP_FILE).await.unwrap()).build().unwrap();
    for order in 0..10 {
        shop.publish("order.placed", &order).await.unwrap();
    }
    // The warning is due after a minute without a success.
    tokio::time::sleep(Duration::from_secs(60)).await;
    block_until(|| project.run(1, &["status"]).contains("and keeps retrying 9"));
    get(&http, "/metrics")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_alert_rules_match_a_real_scrape() {
    let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/prometheus");
    let promtool = ensure_promtool().unwrap();
    for arguments in [["check", "rules", "alerts.yml"], ["test", "rules", "alerts.test.yml"]] {
        crate::sdks::run(Command::new(&promtool).args(arguments).current_dir(rules));
    }

    let project = Project::initialised();
    let http = Port::reserve().unwrap();
    let mut up = Supervisor::spawn(project.up_command(&format!("--http {}", http.address())));
    up.wait_for_line("ready");
    project.place_order().await;
    scrape_until(&http, "mesh_consumer_backlog{consumer=\"n1.stock\"} 1");
    let metrics = scrape_until(&http, "mesh_node_state{node=\"n1\",state=\"complete\"} 1");
    let warning = r#"warnings{kind="no-subscriber",severity="critical",object="n1.stock"} 1"#;
    assert_contains!(&metrics, "subscribed{consumer=\"n1.stock\"} 0", warning);

    // Every rule fires on these series in promtool's test, so each must have a real counterpart.
    let metrics = metrics + &failing_service_metrics(&project).await;
    let real = Vec::from_iter(metrics.lines().map(series_shape));
    let tests = fs::read_to_string(format!("{rules}/alerts.test.yml")).unwrap();
    let inputs = tests.split("series: '").skip(1).map(|rest| rest.split('\'').next().unwrap());
    let inputs = Vec::from_iter(inputs.filter(|series| !series.starts_with("up")));
    assert!(inputs.len() >= 10);
    for series in inputs {
        assert!(real.contains(&series_shape(series)), "no {series} in:\n{metrics}");
    }

    project.edit("mesh.toml", STOCK_ASSIGNMENT, "");
    project.ok(&["apply --yes --prune"]);
    block_until(|| !scrape_until(&http, "mesh_broker_up 1").contains("n1.stock"));
}

#[test]
#[ignore = "requires a broker"]
fn wiped_storage_is_critical_and_later_a_note() {
    let project = Project::initialised();
    drop(project.up_without_host());
    fs::remove_dir_all(project.path(".mesh/bus/jetstream")).unwrap();
    // The alarm outlasts a restart.
    drop(project.up_without_host());
    let up = project.up_without_host();
    assert_contains!(project.run(1, &["status"]), "critical: NATS had lost its data");

    drop(up);
    let mut floors: Value = serde_json::from_str(&project.read(".mesh/floors.json")).unwrap();
    let time: mesh_core::time::Timestamp = floors["recreated"].as_str().unwrap().parse().unwrap();
    floors["recreated"] = time.saturating_sub(Duration::from_secs(3600)).to_string().into();
    project.write(".mesh/floors.json", floors.to_string());
    let _up = project.up_without_host();
    assert_contains!(project.ok(&["status"]), "note: NATS had lost its data");
}

#[test]
fn other_formats_are_refused() {
    let project = Project::composed("");
    project.ok(&["controller backup backup"]);
    project.ok(&["node keygen"]);
    for (dir, commands) in [
        ("backup", &["controller restore backup"][..]),
        (".mesh/host", &["up --join"]),
        (".mesh", &[APPLY, "up", "status", "credential revoke mail", "node list", "tool list"]),
    ] {
        let file = format!("{dir}/format");
        let current: u64 = project.read(&file).trim().parse().unwrap();
        for (found, next_step) in [(current - 1, "that wrote it"), (current + 1, "upgrade mesh")] {
            project.write(&file, found.to_string());
            for command in commands {
                assert_contains!(project.fails(&[command]), next_step);
            }
            assert_eq!(project.read(&file), found.to_string());
        }
    }
    fs::remove_file(project.path(".mesh/format")).unwrap();
    assert_contains!(project.fails(&[APPLY]), "format is 1");
}

#[test]
fn restore_warns_that_hosts_return_to_an_old_release() {
    let project = Project::new("");
    project.edit("mail.toml", "emits", "run.command = ['mail']\nemits");
    project.ok(&[APPLY]);
    project.ok(&["controller backup backup"]);
    project.edit("mail.toml", "'1'", "'2'");
    project.ok(&[APPLY]);
    for _ in ["with the later state", "on a new machine"] {
        let restored = project.ok(&["controller restore backup"]);
        assert_contains!(restored, "return mail from version 2 to 1", "`mesh apply` before");
        fs::remove_dir_all(project.path(".mesh")).unwrap();
    }
}

#[test]
#[ignore = "requires a broker"]
fn restore_warns_of_an_old_signing_key_and_a_later_enrolment() {
    let project = Project::composed("");
    let up = project.up_without_host();
    project.ok(&["controller backup backup"]);
    project.ok(&["node add n1 --keys", &project.ok(&["node keygen --host-dir machine"])]);
    drop(up);
    project.run(1, &["credential rotate --key signing"]);
    let restored = project.ok(&["controller restore backup"]);
    assert_contains!(restored, "its old signing key", "latest enrolment of n1");
}

#[test]
fn restore_warns_of_another_mesh_and_of_another_store() {
    let project = Project::composed("");
    project.ok(&["controller backup backup"]);
    project.edit("mesh.toml", "[bus]", "[bus]\nstore_dir = 'data'");
    project.ok(&[APPLY]);
    project.write(".mesh/bus/data/jetstream/events", "kept");
    assert_contains!(project.ok(&["controller restore backup"]), "the events are in data");
    assert_eq!(project.read(".mesh/bus/data/jetstream/events"), "kept");

    let other = Project::composed("");
    let credential = other.read(MAIL_FILE);
    let restored = other.json(0, &["controller restore", project.path("backup").to_str().unwrap()]);
    assert_contains!(restored["warnings"].to_string(), "another mesh");
    assert_ne!(other.read(MAIL_FILE), credential);
    other.ok(&["controller restore", restored["replaced"].as_str().unwrap()]);
    assert_eq!(other.read(MAIL_FILE), credential);
}

#[test]
fn restore_replaces_a_secret_whose_later_credential_is_lost_and_names_what_it_cannot_know() {
    let project = Project::composed("");
    project.ok(&["controller backup backup"]);
    let old = project.login(MAIL_FILE);
    project.unconfirmed(&[ROTATE, "mail"]);
    for lost in [MAIL_FILE, ".mesh/secrets/nats/.mesh-id"] {
        fs::remove_file(project.path(lost)).unwrap();
    }
    let restored = project.json(0, &["controller restore backup"]);
    assert_eq!(restored["issued"][0]["user"], "n1.mail");
    assert_ne!(project.login(MAIL_FILE), old);

    fs::remove_dir_all(project.path(".mesh")).unwrap();
    assert_contains!(project.ok(&["controller restore backup"]), "cannot tell", "n1.mail");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn status_names_the_publisher_that_fills_the_stream_and_its_hints_work() {
    let project = Project::initialised();
    project.edit("mesh.toml", "4294967296", "67108864");
    project.edit(SHOP, "# calls", "calls");
    project.edit(
        "modules/stock.toml",
        "consumes = [",
        "emits = ['low']\nconsumes = ['stock.low', ",
    );
    let _up = project.up_without_host();
    let publisher = async |file, subject: &'static str| {
        let connection = project.connect(file).await.unwrap();
        async move |bytes| {
            let event = Message::new(subject.parse().unwrap(), "1".repeat(bytes));
            connection.streams().unwrap().append(event, AppendOptions::default()).await
        }
    };
    let shop = publisher(SHOP_FILE, "mesh.events.shop.order.placed").await;
    let stock = publisher(STOCK_FILE, "mesh.events.stock.low").await;
    // The innocent module has more events.
    for _ in 0..150 {
        stock(10).await.unwrap();
    }
    while shop(500_000).await.is_ok() {}
    assert_eq!(stock(500_000).await.unwrap_err().kind(), ErrorKind::Full);

    let status = project.run(1, &["status"]);
    assert_contains!(&status, "shop takes the most space", "`mesh credential revoke n1.shop`");
    assert_contains!(&status, "remove the patterns from its `consumes`", "`mesh apply --prune`");
    project.ok(&[REVOKE, "n1.shop"]);
    project.edit("modules/stock.toml", ", \"shop.order.placed\"", "");
    project.ok(&["apply --prune"]);
    poll_every(Duration::from_millis(250), async || stock(500_000).await.is_ok()).await;
}
