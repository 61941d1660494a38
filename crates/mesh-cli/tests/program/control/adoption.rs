//! A mesh on a NATS server that someone else runs.

use mesh_core::message::Message;
use mesh_core::port::AppendOptions;
use mesh_policy::compose::Account;
use mesh_tests::servers::nats::{NatsConfig, NatsServer, RawNats};
use serde_json::json;

use super::*;

const INCLUDE: &str = "include \"mesh-accounts.conf\"";

/// Points a project at a server. `mail` claims the broker seat.
fn adopt(project: &Project, server: &NatsServer) {
    let mesh = project.read("mesh.toml");
    let bus = format!(
        "[bus]\naccount_prefix = 'M_'\nmonitor = '{}'\n\
         [bus.adopted]\nurl = '{}'\nconfig = {:?}\nfingerprint = ['{}']\n",
        server.monitoring_url().trim_start_matches("http://"),
        server.url(),
        server.config_file(),
        project.certificate.fingerprint()
    );
    project.write("mesh.toml", mesh.split_once("[bus]").unwrap().0.to_owned() + &bus);
    project.write("mail.toml", format!("{MAIL}claims = ['mesh-broker']"));
}

/// A third party's server, with a stream, a consumer and a client.
struct SharedServer {
    server: NatsServer,
    client: RawNats,
    project: Project,
}

impl SharedServer {
    fn config(project: &Project, more_accounts: &str) -> NatsConfig {
        let shop = "SHOP { jetstream: enabled, users: [{ user: shop, password: shop }, { user: controller, password: c }] }";
        NatsConfig::new()
            .jetstream()
            .tls(project.certificate.clone())
            .with(format!("accounts {{\n{shop}\n{more_accounts}\n}}"))
    }

    async fn start() -> Self {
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

        assert_contains!(shared.project.fails(&[APPLY]), "already has a user controller");
        assert_eq!(shared.accounts(), None);
        shared.project.edit("mesh.toml", "[bus]", "[bus]\ncontroller = 'm'");
        shared
    }

    async fn api(&mut self, operation: &str, body: Value) -> Value {
        let (subject, inbox) = (format!("$JS.API.{operation}"), format!("inbox.{operation}"));
        let reply =
            self.client.request(&subject, &inbox, &[], body.to_string().as_bytes()).await.unwrap();
        serde_json::from_slice(&reply.body).unwrap()
    }

    async fn reload(&self, more_accounts: &str) {
        self.server.reload(Self::config(&self.project, more_accounts)).await.unwrap();
    }

    /// Runs a command that must succeed, and reloads the server whenever it asks for that.
    async fn follow(&self, parts: &[&str]) {
        let mut child = self
            .project
            .command(parts)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut notes = String::new();
        for line in BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap) {
            if line.contains("waiting for the server's owner") {
                self.reload(INCLUDE).await;
            }
            notes += &line;
        }
        assert!(child.wait().unwrap().success() && notes.contains("reload"), "{parts:?}: {notes}");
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
    assert_contains!(project.run(1, &["apply --timeout 0s"]), INCLUDE, "sync_interval");
    assert_eq!(fs::read(shared.server.config_file()).unwrap(), owner_config);
    shared.reload(INCLUDE).await;
    assert_contains!(project.run(1, &["apply --timeout 0s"]), "reload the server again");
    shared.follow(&[APPLY]).await;

    let up = project.up();
    assert_contains!(project.ok(&["status"]), "healthy");
    project.ok(&["dlq list"]);
    let mail = project.connect(MAIL_FILE).await.unwrap();
    let event = Message::new("mesh.events.mail.lost".parse().unwrap(), "1");
    mail.streams().unwrap().append(event, AppendOptions::default()).await.unwrap();
    drop(up);

    let other = Project::new("");
    adopt(&other, &shared.server);
    other.edit("mesh.toml", "'M_'", "'N_'");
    assert_contains!(other.fails(&[APPLY]), "file-exists", "seat-taken", "M_BUS");

    assert_eq!(shared.api("CONSUMER.INFO.ORDERS.till", json!({})).await["num_pending"], 1);
    assert_eq!(shared.api("STREAM.NAMES", json!({})).await["streams"], json!(["ORDERS"]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn credential_changes_succeed_only_after_the_owners_reload() {
    let shared = SharedServer::start().await;
    let project = &shared.project;
    shared.follow(&[APPLY]).await;
    let accounts = shared.accounts();
    assert_contains!(project.fails(&[ROTATE, "mail --timeout 0s"]), "not live");
    assert_eq!(shared.accounts(), accounts);
    let mut interrupted = Supervisor::spawn(project.command(&[ROTATE, "mail"]));
    wait_until(|| shared.accounts() != accounts);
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
    assert_contains!(project.run(1, &["status"]), "has not loaded");
    shared.reload(INCLUDE).await;
    project.assert_denied(MAIL_FILE).await;
    shared.follow(&[RESTORE, "mail"]).await;
    assert!(!shared.accounts().unwrap().contains("mail.lost"));
    // The server has had these exact files before, and must load them again.
    shared.follow(&[REVOKE, "mail"]).await;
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
    shared.follow(&[APPLY]).await;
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
        "tls {{ {tls}, verify: true, handshake_first: true }}
         jetstream {{ store_dir: {:?}, limits {{ duplicate_window: 30s, max_ack_pending: 9 }} }}
         accounts {{ A {{ jetstream: enabled, users: [{{ user: a, password: a }}] }} }}",
        project.path("js")
    ));
    let server = NatsServer::launch(config).await.unwrap();
    adopt(&project, &server);
    project.edit("mesh.toml", "nats://", "tls://");
    assert_contains!(
        project.fails(&[APPLY]),
        "client-certificates",
        "max-ack-pending",
        "duplicate-window",
        "tls-first"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn renewed_certificate_of_a_shared_server_must_be_pinned_first() {
    let shared = SharedServer::start().await;
    let project = &shared.project;
    shared.follow(&[APPLY]).await;
    let new = Certificate::local().unwrap();
    let files =
        mesh_bus::adoption::SharedConfig::new(shared.server.config_file()).values(&["cert_file"]);
    fs::write(files.unwrap().first().unwrap(), new.cert_pem()).unwrap();
    for command in [APPLY, "credential rotate mail --timeout 0s"] {
        assert_contains!(project.fails(&[command]), "certificate-not-pinned");
    }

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
#[ignore = "requires a broker"]
async fn adopted_target_stays_idle_until_a_cutover_that_needs_no_controller() {
    let shared = SharedServer::start().await;
    let project = &shared.project;
    let rabbitmq = mesh_tests::servers::rabbit::shared().await.unwrap();
    let host = rabbitmq.virtual_host().await.unwrap();
    let url = format!("amqps://{}/{}", rabbitmq.address(), host.name());
    project.edit(
        "mesh.toml",
        "[bus]",
        &format!("[bus]\namqp = {{ url = '{url}', fingerprint = '{}' }}", rabbitmq.fingerprint()),
    );
    project.edit("mesh.toml", ", builder = true", "");
    project.edit("mesh.toml", "'n1'", "'adopt'");
    project.write(".mesh/management.json", json!({ "url": host.management().url() }).to_string());
    shared.follow(&[APPLY]).await;
    project.ok(&["status"]);

    // A rotation that the target has not confirmed changes nothing on the source either.
    let credential = project.read("creds/adopt.mail.json");
    project.fails(&[ROTATE, "mail --timeout 0s"]);
    assert_eq!(project.read("creds/adopt.mail.json"), credential);

    let early = project.connect(".mesh/cutover/credentials/adopt.mail.json").await.unwrap();
    assert_contains!(project.run(1, &["status"]), "is connected to M_EDGE");
    early.transport().close(TIMEOUT).await;
    for step in ["arm", "switch --without mail", "finish", "finish"] {
        project.ok(&["cutover", step]);
    }
    project.connect("creds/adopt.mail.json").await.unwrap();

    // Losing the journal must not send the mesh back.
    fs::remove_dir_all(project.path(".mesh/cutover")).unwrap();
    assert!(!project.ok(&[APPLY]).contains("issued"));
}
