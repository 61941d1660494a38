//! A mesh on a NATS server that someone else runs.

use mesh_core::message::Message;
use mesh_core::port::{AppendOptions, ConsumeOptions};
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_policy::compose::Account;
use mesh_tests::servers::Authority;
use mesh_tests::servers::nats::{
    Cluster, FakeConfig, FakeNats, NatsConfig, NatsServer, Operator, RawNats,
};
use serde_json::json;

use super::*;

pub(super) const INCLUDE: &str = "include \"mesh-accounts.conf\"";
const ACCOUNTS_FILE: &str = ".mesh/mesh-accounts.conf";
const CLAIMS_FILE: &str = ".mesh/mesh-accounts.json";
const WITHOUT_WAITING: &str = "--timeout 0s";

/// Points a project at a server, without its monitoring port or files. `keys` go into
/// `[bus.adopted]`.
fn adopt_remotely(project: &Project, server: &NatsServer, keys: &str) {
    let mesh = project.read("mesh.toml").replace(", builder = true", "");
    let bus =
        format!("[bus]\naccount_prefix = 'M_'\n[bus.adopted]\nurl = '{}'\n{keys}\n", server.url());
    project.write("mesh.toml", mesh.split_once("[bus]").unwrap().0.to_owned() + &bus);
}

fn pin(project: &Project) -> String {
    format!("fingerprint = ['{}']", project.certificate.fingerprint())
}

/// Points a project at a server on the same machine. `mail` claims the broker seat.
fn adopt(project: &Project, server: &NatsServer) {
    let accounts = server.config_file().with_file_name("mesh-accounts.conf");
    adopt_remotely(project, server, &format!("accounts = {accounts:?}\n{}", pin(project)));
    let monitor = server.monitoring_url().replace("http://", "");
    project.edit("mesh.toml", "[bus]", &format!("[bus]\nmonitor = '{monitor}'"));
    project.write("mail.toml", format!("{MAIL}claims = ['mesh-broker']"));
}

/// Runs a command, and calls `act` whenever it waits for the server's owner. Returns its exit code
/// and output.
pub(super) async fn run_with_owner(
    mut command: Command,
    mut act: impl AsyncFnMut(),
) -> (i32, String) {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut output = String::new();
    for line in BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap) {
        if line.contains("waiting for the server's owner") {
            act().await;
        }
        output += &format!("{line}\n");
    }
    let result = child.wait_with_output().unwrap();
    (result.status.code().unwrap(), output + &text(&result.stdout))
}

/// Publishes events as `mail`, and receives and acknowledges them.
async fn assert_delivers(project: &Project, credential: &str, consumer: &str) {
    let mail = project.connect(credential).await.unwrap();
    let streams = mail.streams().unwrap();
    for _ in 0..3 {
        let event = Message::new("mesh.events.mail.sent".parse().unwrap(), "1");
        streams.append(event, AppendOptions::default()).await.unwrap();
    }
    let consumer = ConsumerRef::new(StreamName::Events, consumer.parse().unwrap());
    let mut deliveries = streams.consume(consumer, ConsumeOptions::default()).await.unwrap();
    for _ in 0..3 {
        let delivery = tokio::time::timeout(TIMEOUT, deliveries.next()).await.unwrap();
        delivery.unwrap().unwrap().ack().await.unwrap();
    }
    mail.transport().close(TIMEOUT).await;
}

/// Gives a project a RabbitMQ virtual host to move from. Its node is then called `node`, because
/// RabbitMQ's users are shared with other tests.
async fn start_on_rabbitmq(project: &Project, node: &str) -> impl Sized + use<> {
    let rabbitmq = mesh_tests::servers::rabbit::shared().await.unwrap();
    let host = rabbitmq.virtual_host().await.unwrap();
    let url = format!("amqps://{}/{}", rabbitmq.address(), host.name());
    let amqp = format!("amqp = {{ url = '{url}', fingerprint = '{}' }}", rabbitmq.fingerprint());
    project.edit("mesh.toml", "[bus]", &format!("[bus]\ncontroller = '{node}'\n{amqp}"));
    project.edit("mesh.toml", "'n1'", &format!("'{node}'"));
    project.write(".mesh/management.json", json!({ "url": host.management().url() }).to_string());
    host
}

/// A third party's server, with a stream, a consumer and a client.
pub(super) struct SharedServer {
    pub(super) server: NatsServer,
    client: RawNats,
    pub(super) project: Project,
}

impl SharedServer {
    fn config(project: &Project, more_accounts: &str) -> NatsConfig {
        let shop = "SHOP { jetstream: enabled, users: [{ user: shop, password: shop }] }";
        NatsConfig::new()
            .jetstream()
            .tls(project.certificate.clone())
            .with(format!("accounts {{\n{shop}\n{more_accounts}\n}}"))
    }

    pub(super) async fn start() -> Self {
        let project = Project::new("");
        let server = NatsServer::launch(Self::config(&project, "")).await.unwrap();
        adopt(&project, &server);
        let mut client = RawNats::connect(&server).await.unwrap();
        client.login("shop", "shop").await.unwrap();
        let mut shared = Self { server, client, project };
        shared
            .api("STREAM.CREATE.ORDERS", json!({ "name": "ORDERS", "subjects": ["orders.*"] }))
            .await;
        let consumer = json!({ "stream_name": "ORDERS", "config": { "durable_name": "till" , "ack_policy": "explicit" } });
        shared.api("CONSUMER.DURABLE.CREATE.ORDERS.till", consumer).await;
        shared.client.request("orders.new", "inbox.order", &[], b"order").await.unwrap();
        shared
    }

    async fn api(&mut self, operation: &str, body: Value) -> Value {
        let subject = format!("$JS.API.{operation}");
        let inbox = format!("inbox.{operation}");
        let reply =
            self.client.request(&subject, &inbox, &[], body.to_string().as_bytes()).await.unwrap();
        serde_json::from_slice(&reply.body).unwrap()
    }

    pub(super) async fn reload(&self, more_accounts: &str) {
        self.server.reload(Self::config(&self.project, more_accounts)).await.unwrap();
    }

    /// Runs a command that must succeed, and reloads the server whenever it asks for that.
    async fn follow(&self, parts: &[&str]) {
        let (code, output) =
            run_with_owner(self.project.command(parts), || self.reload(INCLUDE)).await;
        assert!(code == 0 && output.contains("reload"), "{parts:?}: {output}");
    }

    fn accounts(&self) -> Option<String> {
        fs::read_to_string(self.server.config_file().with_file_name("mesh-accounts.conf")).ok()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn shared_server_is_adopted_without_touching_other_accounts() {
    let mut shared = SharedServer::start().await;
    let project = &shared.project;
    let owner_config = fs::read(shared.server.config_file()).unwrap();
    assert_contains!(project.run(1, &[INSTALL, WITHOUT_WAITING]), "include", "sync_interval");
    assert_eq!(fs::read(shared.server.config_file()).unwrap(), owner_config);
    shared.reload(INCLUDE).await;
    assert_contains!(project.run(1, &[INSTALL, WITHOUT_WAITING]), "install");
    shared.follow(&[INSTALL]).await;

    let up = project.up();
    assert_contains!(project.ok(&["status"]), "healthy");
    let metrics = project.metrics();
    assert_contains!(&metrics, "backlog{consumer=\"n1.mail\"} 0");
    assert!(!metrics.contains("severity="), "{metrics}");
    project.ok(&["dlq list"]);
    assert_delivers(project, MAIL_FILE, "n1_mail").await;
    drop(up);

    let other = Project::new("");
    adopt(&other, &shared.server);
    other.edit("mesh.toml", "'M_'", "'N_'");
    other.edit("mesh.toml", &pin(&other), &pin(project));
    assert_contains!(other.fails(&[APPLY]), "file-exists", "seat-taken", "M_BUS");

    assert_eq!(shared.api("CONSUMER.INFO.ORDERS.till", json!({})).await["num_pending"], 1);
    assert_eq!(shared.api("STREAM.NAMES", json!({})).await["streams"], json!(["ORDERS"]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn credential_changes_succeed_only_after_the_owners_reload() {
    let shared = SharedServer::start().await;
    let project = &shared.project;
    shared.follow(&[INSTALL]).await;
    let accounts = shared.accounts();
    assert_contains!(project.fails(&[ROTATE, "mail --timeout 0s"]), "not live");
    assert_eq!(shared.accounts(), accounts);
    let mut interrupted = Supervisor::spawn(project.command(&[ROTATE, "mail"]));
    block_until(|| shared.accounts() != accounts);
    signal(interrupted.child.id(), Signal::INT);
    interrupted.child.wait().unwrap();
    assert_eq!(shared.accounts(), accounts);
    assert_contains!(project.run(1, &["status"]), "rotation of n1.mail is unfinished");
    project.write("old.json", project.read(MAIL_FILE));
    shared.follow(&[ROTATE, "mail"]).await;
    project.assert_denied("old.json").await;

    // Other commands do not undo an `apply` that is waiting for its reload.
    project.edit("mail.toml", ", 'lost'", "");
    project.run(1, &["apply --timeout 0s"]);
    assert_contains!(project.fails(&[REVOKE, "mail --timeout 0s"]), "not live");
    assert_contains!(project.run(1, &["status"]), "are not live");
    shared.reload(INCLUDE).await;
    project.assert_denied(MAIL_FILE).await;
    shared.follow(&[RESTORE, "mail"]).await;
    assert!(!shared.accounts().unwrap().contains("mail.lost"));
    // The server has had these exact files before, and must load them again.
    let unrevoked = shared.accounts().unwrap();
    shared.follow(&[REVOKE, "mail"]).await;
    fs::write(shared.server.config_file().with_file_name("mesh-accounts.conf"), unrevoked).unwrap();
    shared.reload(INCLUDE).await;
    assert_contains!(project.run(1, &["status"]), "restore the accounts file");
    shared.follow(&[APPLY]).await;
    shared.follow(&[RESTORE, "mail"]).await;
    project.connect(MAIL_FILE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn realm_added_after_adoption_gets_an_account_unless_the_name_is_taken() {
    let shared = SharedServer::start().await;
    let add_realm = |name: &str| {
        let realm = format!("[[realms]]\nname = '{name}.example'\ngateways = ['{name}']\n");
        shared.project.write("mesh.toml", shared.project.read("mesh.toml") + &realm);
    };
    shared.follow(&[INSTALL]).await;
    add_realm("acme");
    shared.follow(&[APPLY]).await;
    shared.project.connect("creds/gateway-local.acme.json").await.unwrap();

    let shop = Account::Realm(Account::realm_number(&"shop.example".parse().unwrap()));
    shared.reload(&format!("M_{shop} {{ users: [{{ user: a, password: a }}] }}\n{INCLUDE}")).await;
    add_realm("shop");
    let accounts = shared.accounts();
    assert_contains!(shared.project.fails(&[APPLY]), "account-exists");
    assert_eq!(shared.accounts(), accounts);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn server_with_data_in_the_global_account_is_rejected() {
    let project = Project::new("");
    let server = NatsServer::launch(NatsConfig::new().jetstream().tls(project.certificate.clone()))
        .await
        .unwrap();
    let mut client = RawNats::connect(&server).await.unwrap();
    client.login_with(&json!({})).await.unwrap();
    client.request("$JS.API.STREAM.CREATE.A", "inbox", &[], br#"{"name":"A"}"#).await.unwrap();
    adopt(&project, &server);
    assert_contains!(project.fails(&[APPLY]), "global-data", "global-clients", "anonymous");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn preflight_reports_settings_that_exclude_the_mesh() {
    let project = Project::new("");
    let tls = format!(
        "cert_file: {:?}, key_file: {:?}",
        project.path(".mesh/bus/tls/cert.pem"),
        project.path(".mesh/bus/tls/key.pem")
    );
    let config = NatsConfig::new().with(format!(
        "tls {{ {tls}, verify: true }}
         no_header_support: true
         jetstream {{ store_dir: {:?}, limits {{ duplicate_window: 30s, max_ack_pending: 9 }} }}
         accounts {{ A {{ jetstream: enabled, users: [{{ user: a, password: a }}] }} }}",
        project.path("js")
    ));
    let server = NatsServer::launch(config).await.unwrap();
    adopt(&project, &server);
    project.edit("mesh.toml", "url = 'nats://", "replicas = 3\nurl = 'tls://");
    assert_contains!(
        project.fails(&[APPLY]),
        "client-certificates",
        "max-ack-pending",
        "duplicate-window",
        "not-clustered",
        "no-headers"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn preflight_refuses_a_server_by_its_greeting() {
    let project = Project::new("");
    let apply = async |config: FakeConfig| {
        let server = FakeNats::start(config).await.unwrap();
        let mesh = project.read("mesh.toml");
        let url = format!("tls://{}", server.address());
        let bus = format!("[bus.adopted]\nurl = '{url}'\n{}", pin(&project));
        project.write("mesh.toml", mesh.split("[bus").next().unwrap().to_owned() + &bus);
        let output = project.fails(&[APPLY]);
        assert!(!project.path(ACCOUNTS_FILE).exists());
        output
    };
    let tls = || FakeConfig::new().tls(project.certificate.clone());

    let unsuitable = tls().version("2.11.0").info("jetstream", false).info("max_payload", 1024);
    assert_contains!(
        apply(unsuitable).await,
        "version: nats-server 2.11.0",
        "no-jetstream",
        "max-payload",
        "no-prefix"
    );
    assert_contains!(apply(FakeConfig::new()).await, "has no TLS");
    assert_contains!(apply(tls().handshake_first()).await, "`handshake_first`");

    // Only a mesh with hosts needs more than 2.12.
    assert_contains!(apply(tls().version("2.12.8")).await, "cannot serve hosts");
    project.edit("mesh.toml", ", builder = true", "");
    assert!(!apply(tls().version("2.12.8")).await.contains("2.12.8"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn renewed_certificate_of_a_shared_server_must_be_pinned_first() {
    let shared = SharedServer::start().await;
    let project = &shared.project;
    shared.follow(&[INSTALL]).await;
    let new = Certificate::local().unwrap();
    project.edit(
        "mesh.toml",
        "fingerprint = [",
        &format!("fingerprint = ['{}', ", new.fingerprint()),
    );
    project.ok(&[APPLY]);
    project.edit("mesh.toml", &format!("'{}'", project.certificate.fingerprint()), "");
    assert_contains!(project.fails(&[APPLY]), "`fingerprint`");
    shared.server.reload(SharedServer::config(project, INCLUDE).tls(new)).await.unwrap();
    project.ok(&[APPLY]);
    assert!(!project.read(MAIL_FILE).contains(&project.certificate.fingerprint()));
    project.connect(MAIL_FILE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_adopted_target_stays_idle_until_a_cutover_that_needs_no_controller() {
    let shared = SharedServer::start().await;
    let project = &shared.project;
    let monitor =
        project.read("mesh.toml").lines().find(|it| it.starts_with("monitor")).unwrap().to_owned();
    project.edit("mesh.toml", &monitor, "");
    let _host = start_on_rabbitmq(project, "adopt").await;
    shared.follow(&[INSTALL]).await;
    project.ok(&["status"]);

    // A rotation that the target has not confirmed changes nothing on the source either.
    let credential = project.read("creds/adopt.mail.json");
    project.fails(&[ROTATE, "mail --timeout 0s"]);
    assert_eq!(project.read("creds/adopt.mail.json"), credential);

    let early = project.connect(".mesh/cutover/credentials/adopt.mail.json").await.unwrap();
    assert_contains!(project.run(1, &["status"]), "mail", "is connected");
    early.transport().close(TIMEOUT).await;

    // No rotation reaches a target that was given up, so it gets new secrets when it is named again.
    project.write("leaked.json", project.read(".mesh/credentials/controller.json"));
    let with_target = project.read("mesh.toml");
    project.write("mesh.toml", with_target.split_once("[bus.adopted]").unwrap().0);
    assert_contains!(project.ok(&[APPLY]), "keeps the mesh's accounts");
    project.write("mesh.toml", with_target);
    shared.follow(&[INSTALL]).await;
    project.assert_denied("leaked.json").await;

    project.ok(&["cutover arm --restart-only mail"]);
    // Only the target's list of clients shows that such a module has been restarted.
    assert_contains!(project.run(1, &["cutover switch --timeout 5s"]), "adopt.mail is stopped");
    assert_contains!(project.metrics(), "mesh_cutover_phase{phase=\"", "consumer=\"adopt.mail\"");
    let _mail = project.connect("creds/adopt.mail.json").await.unwrap();
    for step in ["switch", "finish", "finish"] {
        project.ok(&["cutover", step]);
    }

    // Losing the journal must not send the mesh back.
    fs::remove_dir_all(project.path(".mesh/cutover")).unwrap();
    assert!(!project.ok(&[APPLY]).contains("issued"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_stopped_target_blocks_no_change_and_arm_brings_it_up_to_date() {
    let shared = SharedServer::start().await;
    let project = &shared.project;
    let _host = start_on_rabbitmq(project, "away").await;
    shared.follow(&[INSTALL]).await;
    let installed = shared.accounts().unwrap();
    project.write("old.json", project.read(".mesh/cutover/credentials/away.mail.json"));

    shared.server.stop().await.unwrap();
    let up = project.up_without_host();
    project.edit("mail.toml", "['mail.sent']", "['mail.lost', 'mail.sent']");
    let replace = format!("node add away --replace --keys {}", project.ok(&["node keygen"]));
    let commands = [ROTATE, REVOKE, RESTORE].map(|verb| format!("{verb} mail"));
    for command in commands.into_iter().chain([replace, APPLY.to_owned()]) {
        assert_contains!(project.ok(&[&command]), "`mesh cutover arm` brings it up to date");
    }

    // The owner starts the server with the copy that it had.
    let file = shared.server.config_file().with_file_name("mesh-accounts.conf");
    let latest = shared.accounts().unwrap();
    fs::write(&file, installed).unwrap();
    shared.server.start().await.unwrap();
    fs::write(&file, latest).unwrap();
    project.connect("old.json").await.unwrap();
    shared.follow(&["cutover arm"]).await;
    project.assert_denied("old.json").await;
    project.connect("creds/away.mail.json.move").await.unwrap();
    project.ok(&["cutover switch --without mail"]);
    assert!(!project.ok(&["apply --dry-run"]).contains("update"));

    // RabbitMQ shows nothing about a user that exists only on NATS.
    drop(up);
    let restored = project.json(0, &["controller restore .mesh"]);
    assert_eq!(restored["reactivated"], json!(["controller.away-edge"]));
}

/// A cluster whose owner installs a copy of the accounts file. Like the reloader of the Helm chart,
/// it reloads a member only when that member's copy changes.
struct RemoteCluster {
    cluster: Cluster,
    authority: Authority,
    project: Project,
    /// How often the first member's copy has changed.
    changes: std::cell::Cell<usize>,
}

impl RemoteCluster {
    fn config(authority: &Authority, more_accounts: &str) -> NatsConfig {
        let certificate = authority.issue("127.0.0.1").unwrap();
        let shop = "SHOP { users: [{ user: shop, password: shop }] }";
        let accounts = format!("accounts {{\n{shop}\n{more_accounts}\n}}");
        NatsConfig::new().jetstream().tls(certificate).with(accounts)
    }

    async fn start() -> Self {
        let authority = Authority::new().unwrap();
        let cluster = Cluster::launch(Self::config(&authority, "")).await.unwrap();
        let project = Project::new("");
        project.write("ca.pem", authority.pem() + project.certificate.key_pem());
        adopt_remotely(&project, &cluster.members()[0], "ca = 'ca.pem'");
        Self { cluster, authority, project, changes: 0.into() }
    }

    /// Installs the accounts on some members. Each reload also renews the member's certificate.
    async fn install(&self, members: std::ops::Range<usize>) {
        let accounts = self.project.read(ACCOUNTS_FILE);
        for index in members {
            let member = &self.cluster.members()[index];
            let copy = member.config_file().with_file_name("mesh-accounts.conf");
            if fs::read_to_string(&copy).ok().as_ref() != Some(&accounts) {
                fs::write(copy, &accounts).unwrap();
                member.reload(Self::config(&self.authority, INCLUDE)).await.unwrap();
                self.changes.set(self.changes.get() + usize::from(index == 0));
            }
        }
    }

    /// Runs a command that must succeed. Returns its output, and the number of changes that it needed.
    async fn follow(&self, parts: &[&str]) -> (String, usize) {
        let (code, output) =
            run_with_owner(self.project.command(parts), || self.install(0..3)).await;
        assert_eq!(code, 0, "{parts:?}: {output}");
        (output, self.changes.take())
    }

    async fn replicas(&self) -> Value {
        let mut client = RawNats::connect(&self.cluster.members()[0]).await.unwrap();
        let login = self.project.login(".mesh/credentials/controller.json");
        client.login(login.user(), login.password().expose()).await.unwrap();
        let info = client.request("$JS.API.STREAM.INFO.EVENTS", "_INBOX.controller.t", &[], b"");
        let info: Value = serde_json::from_slice(&info.await.unwrap().body).unwrap();
        info["config"]["num_replicas"].clone()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_remote_cluster_needs_one_reload_per_change_and_every_member_confirms_it() {
    let remote = RemoteCluster::start().await;
    let project = &remote.project;
    project.edit("mesh.toml", "[bus]", "[bus]\nevents.max_messages_per_subject = 4");
    let (output, changes) = remote.follow(&[INSTALL]).await;
    assert_eq!(changes, 2);
    assert_contains!(output, "not verified: the members' route denials");
    assert_contains!(project.read(ACCOUNTS_FILE), "$JS.API.STREAM.>");
    assert!(!project.read(MAIL_FILE).contains("PRIVATE KEY"));
    assert_eq!(remote.replicas().await, 3);

    let up = project.up();
    assert_delivers(project, MAIL_FILE, "n1_mail").await;
    // Maintenance trims the acknowledged events.
    block_until(|| {
        let status = project.command(&["status --json"]).output().unwrap();
        let status: Value = serde_json::from_slice(&status.stdout).unwrap();
        let streams = status["streams"].as_array().unwrap();
        let events = streams.iter().find(|stream| stream["stream"] == "EVENTS").unwrap();
        status["ok"] == true && events["messages"].as_u64() < Some(3)
    });
    drop(up);

    project.edit("mail.toml", ", 'lost'", "");
    project.run(1, &[APPLY, WITHOUT_WAITING]);
    remote.install(0..2).await;
    assert_contains!(project.run(1, &[APPLY, WITHOUT_WAITING]), "still missing on n3");
    assert_contains!(project.run(1, &["status"]), "still missing on n3");
    assert_eq!(remote.follow(&[APPLY]).await.1, 1);

    // A member that does not answer may still admit a revoked user.
    remote.cluster.members()[2].pause().unwrap();
    let (code, output) =
        run_with_owner(project.command(&[REVOKE, "mail"]), || remote.install(0..2)).await;
    assert_eq!(code, 1, "{output}");
    assert_contains!(output, "only n1, n2 answered");
    project.assert_denied(MAIL_FILE).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_member_that_misses_the_first_step_is_awaited_and_its_imports_are_checked() {
    let remote = RemoteCluster::start().await;
    let project = &remote.project;
    let third = &remote.cluster.members()[2];
    project.run(1, &[INSTALL, WITHOUT_WAITING]);
    remote.install(0..2).await;
    third.pause().unwrap();
    assert_contains!(project.run(1, &[INSTALL, WITHOUT_WAITING]), "only n1, n2 answered");
    assert_contains!(project.read(ACCOUNTS_FILE), "Generation: 0");
    third.resume().unwrap();
    remote.follow(&[INSTALL]).await;

    for accounts in ["", INCLUDE] {
        third.reload(RemoteCluster::config(&remote.authority, accounts)).await.unwrap();
    }
    assert_contains!(project.run(1, &["status"]), "does not pass between the accounts on n3");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_members_that_cannot_be_reached_are_reported_as_unchecked() {
    let remote = RemoteCluster::start().await;
    // With a list of addresses, a client ignores those that the cluster announces.
    let urls = remote.cluster.urls();
    remote.project.edit("mesh.toml", &format!("'{}'", urls[0]), &format!("{:?}", &urls[..2]));
    let unchecked = "that modules can publish through members other than n1, n2;";
    assert_contains!(remote.follow(&[INSTALL]).await.0, unchecked);
    assert_contains!(remote.project.run(1, &["status"]), unchecked);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_streams_that_no_longer_listen_are_reported_with_one_account_too() {
    let shared = SharedServer::start().await;
    let project = &shared.project;
    let accept = mesh_manifest::ONE_ACCOUNT_SENTENCE;
    let isolation = format!("[bus]\nisolation = 'one-account'\naccept_one_account = '{accept}'");
    project.edit("mesh.toml", "[bus]", &isolation);
    shared.follow(&[INSTALL]).await;
    assert_delivers(project, MAIL_FILE, "n1_mail").await;
    shared.reload("").await;
    shared.reload(INCLUDE).await;
    assert_contains!(project.fails(&[APPLY]), "no stream receives");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_fewer_replicas_on_a_remote_cluster_need_approval() {
    let remote = RemoteCluster::start().await;
    let project = &remote.project;
    remote.follow(&[INSTALL]).await;
    assert_contains!(project.run(1, &["status"]), "one member can be restarted");

    project.edit("mesh.toml", "ca = ", "replicas = 1\nca = ");
    assert_contains!(project.run(1, &[APPLY]), "--accept EVENTS.num_replicas");
    assert_eq!(remote.replicas().await, 3);
    project.run(1, &[APPLY, "--accept EVENTS.num_replicas"]);
    assert_eq!(remote.replicas().await, 1);
    let status = project.run(1, &["status"]);
    assert!(
        !status.contains("can be restarted") && status.contains("fewer than three"),
        "{status}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_broken_path_from_the_modules_to_the_streams_is_reported_and_repaired() {
    let shared = SharedServer::start().await;
    let project = &shared.project;
    shared.follow(&[INSTALL]).await;
    shared.reload("").await;
    shared.reload(INCLUDE).await;
    let status = project.run(1, &["status"]);
    assert_contains!(status, "does not pass between the accounts", "critical: no stream receives");
    assert_contains!(project.metrics(), r#"kind="server",severity="critical""#);
    let accounts = shared.accounts();
    let (code, output) = run_with_owner(project.command(&[APPLY]), || shared.reload(INCLUDE)).await;
    assert_ne!(shared.accounts(), accounts);

    // The streams have not survived the reload without their account either.
    assert_eq!(code, 2, "{output}");
    assert_contains!(output, "no stream receives", "restart the servers");
    shared.server.restart().await.unwrap();
    project.ok(&[APPLY]);
    assert_delivers(project, MAIL_FILE, "n1_mail").await;

    // The same accounts on another server are not the same mesh.
    let config = SharedServer::config(project, &shared.accounts().unwrap());
    let other = NatsServer::launch(config).await.unwrap();
    project.edit("mesh.toml", &shared.server.url(), &other.url());
    assert_contains!(project.fails(&[APPLY]), "does not have this mesh's events");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_only_the_current_directory_writes_accounts_until_another_is_restored() {
    let mut remote = RemoteCluster::start().await;
    let checkout = remote.project.copy();
    remote.follow(&[INSTALL]).await;
    assert_contains!(checkout.run(1, &[APPLY]), "use the directory that has its .mesh");
    let up = checkout.spawn_with_log(checkout.up_command(""));
    block_until(|| checkout.read("up.log").contains("use the directory that has its .mesh"));
    drop(up);
    for command in ["bus export out", "status"] {
        assert_contains!(checkout.fails(&[command]), "use the directory that has its .mesh");
    }
    assert!(!checkout.path(ACCOUNTS_FILE).exists() && !checkout.path("out").exists());
    assert_contains!(remote.project.fails(&[INSTALL]), "omit --first-install");

    // The revocation returns to accounts that the copy has had before.
    remote.follow(&[ISSUE, "ada --plain"]).await;
    let copy = remote.project.copy();
    remote.follow(&[REVOKE, "ada"]).await;
    let accounts = copy.read(ACCOUNTS_FILE);
    copy.assert_outdated("n1");
    let status = copy.run(1, &["status"]);
    assert!(status.contains("another copy") && !status.contains("and reload"), "{status}");
    assert_eq!(copy.read(ACCOUNTS_FILE), accounts);

    assert_contains!(copy.ok(&["controller restore .mesh"]), "cannot tell");
    let original = std::mem::replace(&mut remote.project, copy);
    remote.follow(&[APPLY]).await;
    remote.project.connect(ADA_FILE).await.unwrap();
    assert_contains!(original.fails(&[APPLY]), "another copy");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn backup_without_the_accounts_file_never_installs_empty_accounts() {
    let shared = SharedServer::start().await;
    let project = &shared.project;
    shared.follow(&[INSTALL]).await;
    project.ok(&["controller backup backup"]);
    shared.follow(&[ROTATE, "mail"]).await;
    fs::remove_file(shared.server.config_file().with_file_name("mesh-accounts.conf")).unwrap();
    fs::remove_dir_all(project.path(".mesh")).unwrap();
    fs::rename(project.path("backup"), project.path(".mesh")).unwrap();
    assert_contains!(project.fails(&[APPLY]), "another copy");

    fs::rename(project.path(".mesh"), project.path("backup")).unwrap();
    project.ok(&["controller restore backup"]);
    project.run(1, &[APPLY, WITHOUT_WAITING]);
    assert_contains!(shared.accounts().unwrap(), "mail.n1");
    // Any change that the server confirms turns the check on again.
    shared.follow(&[ISSUE, "ada --plain"]).await;
    assert_delivers(project, MAIL_FILE, "n1_mail").await;
    project.copy().fails(&[REVOKE, "ada", WITHOUT_WAITING]);
    assert_contains!(project.fails(&[APPLY]), "another copy");
}

/// A server with JWT accounts, whose owner follows the mesh's export.
pub(super) struct JwtServer {
    pub(super) server: NatsServer,
    operator: Operator,
    pub(super) project: Project,
    /// The users whose latest JWTs the owner has revoked.
    revoked: Vec<String>,
}

impl JwtServer {
    fn config(project: &Project, settings: &str) -> NatsConfig {
        NatsConfig::new().jetstream().tls(project.certificate.clone()).with(settings)
    }

    pub(super) async fn start() -> Self {
        let project = Project::new("");
        let mut operator = Operator::default();
        let config = Self::config(&project, &operator.configuration([]));
        let server = NatsServer::launch(config).await.unwrap();
        adopt_remotely(&project, &server, &format!("creds = 'jwts'\n{}", pin(&project)));
        Self { server, operator, project, revoked: Vec::new() }
    }

    fn export(&self) -> Value {
        serde_json::from_str(&self.project.read(CLAIMS_FILE)).unwrap()
    }

    /// Issues the users of `export` whose names contain `part`.
    fn issue(&mut self, export: &Value, part: &str) {
        for user in export["users"].as_array().unwrap() {
            let [name, account, creds] =
                ["name", "account", "creds"].map(|key| user[key].as_str().unwrap());
            if name.contains(part) {
                self.project
                    .write(creds, self.operator.issue_user(name, account, user["nats"].clone()));
            }
        }
    }

    fn next_config(&mut self, export: &Value) -> NatsConfig {
        let accounts = export["accounts"].as_array().unwrap().iter();
        let accounts =
            accounts.map(|it| (it["name"].as_str().unwrap().to_owned(), it["nats"].clone()));
        Self::config(&self.project, &self.operator.configuration(accounts))
    }

    async fn push(&mut self, export: &Value) {
        let config = self.next_config(export);
        self.server.reload(config).await.unwrap();
    }

    /// Issues and revokes whatever the export asks for, and pushes the accounts.
    pub(super) async fn follow_export(&mut self) {
        let export = self.export();
        let name = |user: &Value| user["name"].as_str().unwrap().to_owned();
        for user in export["users"].as_array().unwrap() {
            let has_file = self.project.path(user["creds"].as_str().unwrap()).exists();
            if !has_file || self.revoked.contains(&name(user)) {
                self.issue(&json!({ "users": [user] }), "");
            }
        }
        self.revoked = export["revoked"].as_array().unwrap().iter().map(name).collect();
        self.revoked.iter().for_each(|user| self.operator.revoke(user));
        // A reload updates the accounts in any order, but the exporting one must come first.
        self.push(&export).await;
        self.push(&export).await;
    }

    async fn push_to(&mut self, members: &[NatsServer], export: &Value) {
        let config = self.next_config(export);
        for member in members {
            member.reload(config.clone()).await.unwrap();
        }
    }

    #[track_caller]
    fn assert_waits_for(&self, step: &str) {
        let apply = if self.project.path(".mesh/applied.json").exists() { APPLY } else { INSTALL };
        assert_contains!(self.project.run(1, &[apply, WITHOUT_WAITING]), step);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn jwt_accounts_are_exported_and_verified_once_the_owner_has_issued_them() {
    let mut jwts = JwtServer::start().await;
    jwts.assert_waits_for("issue the JWTs");
    let export = jwts.export();
    assert_contains!(export["cluster_members"].to_string(), "$JS.API.STREAM.>");

    jwts.issue(
        &serde_json::from_str(&export.to_string().replace("M_EDGE", "M_BUS")).unwrap(),
        "controller",
    );
    jwts.assert_waits_for("in separate accounts");
    jwts.issue(&export, "controller");
    jwts.assert_waits_for("the server refuses controller");
    // The default response type would deliver one event for each pull.
    jwts.push(
        &serde_json::from_str(&export.to_string().replace(r#""Stream""#, r#""Singleton""#))
            .unwrap(),
    )
    .await;
    jwts.assert_waits_for("$JS.API.CONSUMER.MSG.NEXT.EVENTS.* does not pass");
    // A reload updates the accounts in any order, but the exporting one must come first.
    jwts.push(&export).await;
    jwts.push(&export).await;
    assert_contains!(
        jwts.project.ok(&[INSTALL]),
        "not verified: the users",
        "n1.mail",
        "exports are private"
    );

    jwts.issue(&export, "n1");
    assert!(!jwts.project.ok(&[APPLY]).contains("n1.mail"));
    let up = jwts.project.up();
    assert_delivers(&jwts.project, MAIL_FILE, "n1_mail").await;
    assert_contains!(jwts.project.ok(&["status"]), "healthy");
    let refusal = jwts.project.fails(&["node token n1"]);
    assert!(
        refusal.contains("no enrolment tokens") || refusal.contains("serve hosts"),
        "{refusal}"
    );
    drop(up);

    // Both files can be mounted together elsewhere.
    jwts.project
        .write("pod/mail.json", jwts.project.read(MAIL_FILE).replace("/jwts/", "/elsewhere/"));
    jwts.project.write("pod/n1.mail.creds", jwts.project.read("jwts/n1.mail.creds"));
    jwts.project.connect("pod/mail.json").await.unwrap();

    jwts.project.edit("mail.toml", ", 'lost'", "");
    jwts.assert_waits_for("issue n1.mail again");
    jwts.issue(&jwts.export(), "n1.mail");
    jwts.project.ok(&[APPLY]);

    assert_contains!(jwts.project.fails(&[REVOKE, "mail", WITHOUT_WAITING]), "revoke n1.mail");
    jwts.operator.revoke("n1.mail");
    jwts.push(&export).await;
    jwts.project.ok(&[REVOKE, "mail", WITHOUT_WAITING]);
    fs::remove_file(jwts.project.path("jwts/n1.mail.creds")).unwrap();
    assert_contains!(jwts.project.run(1, &[REVOKE, "mail"]), "cannot check that n1.mail has lost");
    assert_contains!(jwts.project.run(1, &["status"]), "not checked: the revocation of n1.mail");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_cutover_moves_a_mesh_to_jwt_accounts() {
    let mut jwts = JwtServer::start().await;
    let _host = start_on_rabbitmq(&jwts.project, "jwt").await;
    jwts.assert_waits_for("issue the JWTs");
    let export = jwts.export();
    jwts.issue(&export, "");
    jwts.push(&export).await;
    let project = &jwts.project;
    project.ok(&[APPLY]);

    let early = project.connect(".mesh/cutover/credentials/jwt.mail.json").await.unwrap();
    assert_contains!(project.run(1, &["status"]), "mail", "is connected");
    early.transport().close(TIMEOUT).await;
    for step in ["arm", "switch --without mail", "finish"] {
        project.ok(&["cutover", step]);
    }
    assert_delivers(project, "creds/jwt.mail.json", "jwt_mail").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_removal_of_a_jwt_user_fails_unless_every_member_can_confirm_it() {
    let mut jwts = JwtServer::start().await;
    let config = JwtServer::config(&jwts.project, &jwts.operator.configuration([]));
    let cluster = Cluster::launch(config).await.unwrap();
    jwts.project.edit("mesh.toml", &jwts.server.url(), &cluster.members()[0].url());
    jwts.assert_waits_for("issue the JWTs");
    let export = jwts.export();
    jwts.issue(&export, "controller");
    jwts.issue(&export, "n1.mail");
    jwts.push_to(cluster.members(), &export).await;
    jwts.project.ok(&[INSTALL]);

    // The host's .creds file is not on this machine.
    jwts.project.edit("mesh.toml", "{ name = 'n1' }", "{ name = 'n1' }, { name = 'n2' }");
    jwts.project.ok(&[APPLY]);
    jwts.project.edit("mesh.toml", ", { name = 'n2' }", "");
    assert_contains!(jwts.project.run(1, &[APPLY, "--prune"]), "cannot check that host.n2");

    jwts.operator.revoke("n1.mail");
    jwts.push_to(&cluster.members()[..2], &export).await;
    let revoke = [REVOKE, "mail", WITHOUT_WAITING];
    assert_contains!(jwts.project.fails(&revoke), "revoke n1.mail");
    cluster.members()[2].kill().unwrap();
    assert_contains!(jwts.project.run(1, &revoke), "only n1, n2 answered");
}
