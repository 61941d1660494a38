//! `mesh bus adopt` on real servers.

use mesh_core::message::Message;
use mesh_core::port::AppendOptions;
use mesh_policy::compose::Account;
use mesh_tests::servers::nats::{NatsConfig, NatsServer, RawNats};
use serde_json::json;

use super::*;

const CREDENTIAL: &str = "--credential creds/controller.json";
const INCLUDE: &str = "include \"mesh-accounts.conf\"";

/// Returns a project in which `mail` claims the broker seat.
fn project(extra: &str) -> Project {
    let project = Project::new(extra);
    project.write("mail.toml", format!("{MAIL}claims = ['mesh-broker']"));
    project
}

/// Runs `mesh bus adopt`, checks the codes of its findings, and returns its report.
#[track_caller]
fn adopt(project: &Project, args: &[&str], expected: &[&str]) -> String {
    let report = project.json(i32::from(!expected.is_empty()), &[&["bus adopt"], args].concat());
    let codes: Vec<_> =
        report["findings"].as_array().unwrap().iter().map(|finding| &finding["code"]).collect();
    assert_eq!(json!(codes), json!(expected), "{report}");
    report.to_string()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn seat_on_a_new_server_is_claimed_once() {
    let project = project("");
    project.ok(&[COMPOSE, "--credentials creds"]);
    let [prepare, verify] = [["--dir bus --prepare"], ["--dir bus --verify"]];
    let (claim, release) = (["--dir bus", CREDENTIAL], ["--dir bus --release", CREDENTIAL]);
    adopt(&project, &prepare, &[]);
    assert_contains!(project.fails(&["bus adopt", verify[0]]), "cannot inspect the server");

    let _supervisor = project.start();
    project.ok(&[GENESIS]);
    adopt(&project, &prepare, &["port-in-use", "port-in-use", "store-not-empty"]);
    adopt(&project, &verify, &["no-seat"]);
    assert_contains!(adopt(&project, &claim, &[]), "mail on n1 of mesh bus");
    adopt(&project, &claim, &["seat-taken"]);
    let mesh = project.edit("mesh.toml", "[bus]", "[bus]\nname = 'other'");
    adopt(&project, &claim, &["seat-taken"]);
    adopt(&project, &release, &["seat-taken"]);
    project.write("mesh.toml", mesh);
    adopt(&project, &verify, &[]);
    assert_eq!(project.json(0, &[GENESIS, "--dry-run"])["unmanaged"], json!([]));

    let mail = project.connect(MAIL_FILE).await.unwrap();
    assert_contains!(adopt(&project, &verify, &["not-idle"]), "is connected to EDGE");
    let event = Message::new("mesh.events.mail.lost".parse().unwrap(), "1");
    mail.streams().unwrap().append(event, AppendOptions::default()).await.unwrap();
    mail.transport().close(TIMEOUT).await;
    wait_until(|| !project.run(1, &["bus adopt", verify[0]]).contains("is connected"));

    // Releasing is idempotent and changes only the seat.
    adopt(&project, &release, &[]);
    adopt(&project, &release, &[]);
    assert_contains!(
        adopt(&project, &verify, &["not-idle", "no-seat"]),
        "BUS/EVENTS has received 1"
    );
    project.ok(&[GENESIS, "--dry-run"]);
}

/// A third party's server, with a stream, a consumer and a client.
struct SharedServer {
    server: NatsServer,
    client: RawNats,
    project: Project,
    /// The `--dir` and `--into` arguments.
    target: String,
}

impl SharedServer {
    fn config(project: &Project, more_accounts: &str) -> NatsConfig {
        let shop = "SHOP { jetstream: enabled, users: [{ user: shop, password: shop }] }";
        NatsConfig::new()
            .jetstream()
            .tls(project.certificate.clone())
            .with(format!("accounts {{\n{shop}\n{more_accounts}\n}}"))
    }

    async fn start() -> Self {
        let project = project("account_prefix = 'M_'");
        let server = NatsServer::launch(Self::config(&project, "")).await.unwrap();
        let mut client = RawNats::connect(&server).await.unwrap();
        client.login("shop", "shop").await.unwrap();
        let (dir, monitor) =
            (server.config_file().parent().unwrap().display().to_string(), server.monitoring_url());
        let target = format!("--dir {dir} --into {}", monitor.trim_start_matches("http://"));
        let mut shared = Self { server, client, project, target };
        shared
            .api("STREAM.CREATE.ORDERS", json!({ "name": "ORDERS", "subjects": ["orders.*"] }))
            .await;
        let consumer = json!({ "stream_name": "ORDERS", "config": { "durable_name": "till" , "ack_policy": "explicit" } });
        shared.api("CONSUMER.DURABLE.CREATE.ORDERS.till", consumer).await;
        shared.client.request("orders.new", "inbox.order", &[], b"order").await.unwrap();
        shared.mint();
        shared
    }

    async fn api(&mut self, operation: &str, body: Value) -> Value {
        let (subject, inbox) = (format!("$JS.API.{operation}"), format!("inbox.{operation}"));
        let reply =
            self.client.request(&subject, &inbox, &[], body.to_string().as_bytes()).await.unwrap();
        serde_json::from_slice(&reply.body).unwrap()
    }

    fn mint(&self) {
        self.project.ok(&[COMPOSE, "--credentials creds --url", &self.server.url()]);
    }

    async fn reload(&self, more_accounts: &str) {
        self.server.reload(Self::config(&self.project, more_accounts)).await.unwrap();
    }

    #[track_caller]
    fn adopt(&self, args: &str, expected: &[&str]) -> String {
        adopt(&self.project, &[&self.target, "--store store", CREDENTIAL, args], expected)
    }

    fn accounts(&self) -> Option<String> {
        fs::read_to_string(self.server.config_file().with_file_name("mesh-accounts.conf")).ok()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn shared_server_is_adopted_without_touching_other_accounts() {
    let mut shared = SharedServer::start().await;
    let owner_config = fs::read(shared.server.config_file()).unwrap();
    assert_contains!(shared.adopt("--prepare", &[]), "mesh-accounts.conf", "sync_interval");
    assert_eq!(fs::read(shared.server.config_file()).unwrap(), owner_config);
    shared.adopt("", &["digest", "account-missing", "account-missing"]);

    shared.reload(INCLUDE).await;
    shared.adopt("", &["imports-inactive"]);
    shared.reload(INCLUDE).await;
    shared.adopt(&format!("--digest sha256:{}", "0".repeat(64)), &["digest"]);
    let varz = shared.server.varz().await.unwrap();
    shared.adopt(&format!("--digest {}", varz["config_digest"].as_str().unwrap()), &[]);
    shared.project.ok(&[GENESIS]);
    shared.adopt("--verify", &[]);
    let mail = shared.project.connect(MAIL_FILE).await.unwrap();
    let event = Message::new("mesh.events.mail.lost".parse().unwrap(), "1");
    mail.streams().unwrap().append(event, AppendOptions::default()).await.unwrap();

    let other = project("name = 'other'\naccount_prefix = 'N_'");
    other.ok(&[COMPOSE, "--credentials creds"]);
    let into = &shared.target[shared.target.find("--into").unwrap()..];
    assert_contains!(
        adopt(&other, &["--prepare --store store --dir .", into], &["seat-taken"]),
        "M_BUS"
    );

    assert_eq!(shared.api("CONSUMER.INFO.ORDERS.till", json!({})).await["num_pending"], 1);
    assert_eq!(shared.api("STREAM.NAMES", json!({})).await["streams"], json!(["ORDERS"]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn realm_added_after_adoption_gets_an_account_unless_the_name_is_taken() {
    let shared = SharedServer::start().await;
    let add_realm = |name: &str| {
        let realm = format!("[[realms]]\nname = '{name}.example'\ngateways = ['{name}']\n");
        shared.project.write("mesh.toml", shared.project.read("mesh.toml") + &realm);
        shared.mint();
    };
    shared.adopt("--prepare", &[]);
    shared.reload(INCLUDE).await;
    shared.reload(INCLUDE).await;
    shared.adopt("", &[]);

    let account = |realm: &str| Account::Realm(Account::realm_number(&realm.parse().unwrap()));
    let (acme, shop) = (account("acme.example"), account("shop.example"));
    add_realm("acme");
    assert!(!shared.adopt("--prepare", &[]).contains("before-adoption"));
    assert_contains!(
        shared.adopt("--verify", &["account-missing", "account-missing"]),
        &format!("M_{acme} does not exist")
    );
    shared.reload(&format!("M_{shop} {{ users: [{{ user: a, password: a }}] }}\n{INCLUDE}")).await;
    shared.adopt("--verify", &[]);

    add_realm("shop");
    let accounts = shared.accounts();
    shared.adopt("--prepare", &["account-exists"]);
    assert_eq!(shared.accounts(), accounts);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn server_with_data_in_the_global_account_is_rejected() {
    let project = project("");
    project.ok(&[COMPOSE, "--credentials creds"]);
    let server = NatsServer::launch(NatsConfig::new().jetstream().tls(project.certificate.clone()))
        .await
        .unwrap();
    let mut client = RawNats::connect(&server).await.unwrap();
    client.login_with(&json!({})).await.unwrap();
    client.request("$JS.API.STREAM.CREATE.A", "inbox", &[], br#"{"name":"A"}"#).await.unwrap();
    let monitor = server.monitoring_url();
    let args = ["--prepare --store store --dir . --into", monitor.trim_start_matches("http://")];
    adopt(&project, &args, &["global-data", "global-clients", "anonymous"]);
    assert!(
        !project.path("mesh-accounts.conf").exists()
            && !project.path("before-adoption.json").exists()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn preflight_reports_settings_that_exclude_the_mesh() {
    let project = project("");
    project.ok(&[COMPOSE, "--credentials creds"]);
    let tls = format!(
        "cert_file: {:?}, key_file: {:?}",
        project.path("bus/tls/cert.pem"),
        project.path("bus/tls/key.pem")
    );
    let config = NatsConfig::new().with(format!(
        "tls {{ {tls}, verify: true, handshake_first: true }}
         jetstream {{ store_dir: {:?}, limits {{ duplicate_window: 30s, max_ack_pending: 9 }} }}
         accounts {{ A {{ jetstream: enabled, users: [{{ user: a, password: a }}] }} }}",
        project.path("js")
    ));
    let server = NatsServer::launch(config).await.unwrap();
    let monitor = server.monitoring_url();
    let args = [
        "--prepare --store store --dir .",
        CREDENTIAL,
        "--into",
        monitor.trim_start_matches("http://"),
    ];
    adopt(
        &project,
        &args,
        &["client-certificates", "max-ack-pending", "duplicate-window", "tls-first"],
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn renewed_certificate_of_a_shared_server_must_be_pinned_first() {
    let shared = SharedServer::start().await;
    let (project, new) = (&shared.project, Certificate::local().unwrap());
    project.write("new.pem", new.cert_pem());
    project.edit("mesh.toml", "[bus]", &format!("[bus]\ntls.cert = {:?}", project.path("new.pem")));
    let compose = format!("{COMPOSE} --credentials creds --url {}", shared.server.url());
    assert_contains!(project.fails(&[&compose]), "lock out", "--pin");
    shared.adopt("--prepare", &["certificate-not-pinned"]);

    let pin = "bus certificate --store store --credentials creds --pin new.pem";
    assert_contains!(project.fails(&[pin]), "certificate in use");
    project.ok(&[pin, "--pin bus/tls/cert.pem"]);
    project.ok(&[&compose, "--certificate bus/tls/cert.pem --certificate new.pem"]);
    shared.adopt("--prepare", &[]);
    shared.server.reload(SharedServer::config(project, INCLUDE).tls(new)).await.unwrap();
    project.ok(&[pin]);
    assert!(!project.read(MAIL_FILE).contains(&project.certificate.fingerprint()));
    project.connect(MAIL_FILE).await.unwrap();
}
