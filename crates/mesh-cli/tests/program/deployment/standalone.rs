//! Service processes and the CLI on a stock broker, with only a URL.

use std::env;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;

use mesh_service::{Context, Event, Failure, Service, Tool};
use mesh_tests::servers::nats::{Cluster, NatsConfig, NatsServer};
use mesh_tests::servers::rabbit::{self, Account, RabbitConfig, RabbitServer, VirtualHost};
use serde::Deserialize;
use serde_json::{Value, json};

use super::first_mesh::Terminal;
use super::up::metrics_of;
use super::*;

/// Makes the test binary run the service, with its endpoints on this address.
const HTTP_VARIABLE: &str = "STANDALONE_HTTP";
pub(super) const ORDERED_VARIABLE: &str = "STANDALONE_ORDERED";

#[derive(Deserialize)]
struct Placed {
    id: u64,
}

impl Event for Placed {
    const NAME: &str = "shop.placed";
}

#[derive(Deserialize)]
struct Ping;

impl Tool for Ping {
    const NAME: &str = "stock.ping";
    type Output = &'static str;
}

/// Fails while the file `reject` exists, and waits while `hold` does.
async fn reserve(_: Context, Placed { id }: Placed) -> mesh_service::Result {
    if Path::new("reject").exists() {
        return Err(Failure::reject("closed for stocktaking").into());
    }
    fs::write(format!("started-{id}"), "")?;
    while Path::new("hold").exists() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(writeln!(File::options().append(true).open("handled")?, "{id}")?)
}

async fn ping(_: Context, _: Ping) -> mesh_service::Result<&'static str> {
    Ok("pong")
}

pub(super) struct Bus {
    pub(super) project: Project,
    pub(super) url: String,
    /// The variables that accompany the URL.
    pub(super) env: &'static [(&'static str, &'static str)],
}

impl Bus {
    pub(super) fn new(url: String) -> Self {
        let project = Project::empty();
        project.write("handled", "");
        Self { project, url, env: &[] }
    }

    pub(super) async fn on_rabbitmq(server: &RabbitServer, host: &VirtualHost) -> Self {
        host.account(&Account::new("standalone", "secret").all_permissions()).await.unwrap();
        let bus = Self::new(host.url_for("standalone", "secret"));
        bus.project.write("roots.pem", server.certificate().cert_pem());
        bus
    }

    /// Returns the command of a replica, which has its own store and the log `log-<index>`.
    fn replica(&self, index: usize) -> Command {
        let (_, module) = module_path!().split_once("::").unwrap();
        let test = format!("{module}::credential_never_falls_back_to_the_url");
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--nocapture", "--exact", &test]).current_dir(&self.project.dir).env_clear();
        command.env("MESH_URL", &self.url).env("MESH_STATE", format!("state-{index}"));
        command.env(HTTP_VARIABLE, self.project.ports[index].address().to_string());
        command.env("SSL_CERT_FILE", "roots.pem").envs(self.env.to_vec()).stdout(Stdio::null());
        command.stderr(File::create(self.project.path(&format!("log-{index}"))).unwrap());
        command
    }

    pub(super) fn start(&self, index: usize) -> Terminal {
        Terminal(self.replica(index).spawn().unwrap())
    }

    pub(super) fn wait_for_http(&self, index: usize, path: &str, expected: &str) {
        let get = || {
            let mut stream = TcpStream::connect(self.project.ports[index].address())?;
            write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
            std::io::read_to_string(stream)
        };
        block_until(|| get().is_ok_and(|response| response.contains(expected)));
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = self.project.command(&[arguments, "--url", &self.url]);
        command.env("SSL_CERT_FILE", "roots.pem").envs(self.env.to_vec());
        command
    }

    pub(super) fn mesh(&self, arguments: &str) -> String {
        let output = self.command(arguments).output().unwrap();
        text(&output.stdout) + &text(&output.stderr)
    }

    pub(super) fn place(&self, id: u64) {
        let output = self.mesh(&format!(r#"event publish shop.placed {{"id":{id}}}"#));
        assert_contains!(output, "published");
    }

    pub(super) fn wait_for_handled(&self, expected: &str) {
        block_until(|| self.project.read("handled") == expected);
    }

    /// Follows a service from its first event to its retirement.
    fn exercise(&self, first: Terminal) {
        let second = self.start(1);
        (0..2).for_each(|index| self.wait_for_http(index, "/readyz", "200 OK"));
        assert_eq!(self.mesh("tool call stock.ping"), "\"pong\"\n");
        self.replicas_share_events();
        self.dead_letters_keep_their_reason_and_can_be_replayed();
        drop(second);
        self.sigterm_drains(first);
        self.backlog_survives_until_the_consumer_is_removed();
    }

    fn replicas_share_events(&self) {
        let log = File::create(self.project.path("tail")).unwrap();
        let mut tail = self.command("event tail --count 1");
        let _tail = Terminal(tail.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
        block_until(|| self.project.read("tail").contains("listening"));
        self.place(1);
        self.wait_for_handled("1\n");
        block_until(|| self.project.read("tail").contains(r#"{"id":1}"#));
        assert_contains!(self.mesh("status"), "standalone.stock", "\nhealthy");
    }

    fn dead_letters_keep_their_reason_and_can_be_replayed(&self) {
        self.project.write("reject", "");
        self.place(2);
        self.mesh(r#"event publish shop.placed {"id":"x"}"#);
        block_until(|| self.mesh("status").contains("2 new dead letters"));
        assert_contains!(self.mesh("dlq list"), "stocktaking", "undecodable", "data.id: invalid");
        fs::remove_file(self.project.path("reject")).unwrap();
        assert_contains!(self.mesh("dlq drop --reason undecodable"), "dropped");
        assert_contains!(self.mesh("dlq replay --consumer stok"), "has no consumer stok");
        assert_contains!(self.mesh("dlq replay --consumer stock"), "replayed");
        self.wait_for_handled("1\n2\n");
    }

    /// Starts an ordered service, gives it two dead letters, and retires it. The conflict reaches
    /// another replica than the first event, with which it shares only the store.
    fn ordered_dead_letter_needs_a_flag_and_a_conflict_stays(&self) {
        let start = |index| {
            let variables = [(ORDERED_VARIABLE, "1"), ("MESH_STATE", "state-0")];
            let replica = Terminal(self.replica(index).envs(variables).spawn().unwrap());
            self.wait_for_http(index, "/readyz", "200 OK");
            replica
        };
        let publish = |id| {
            // Windows tools start a file with a byte order mark.
            self.project.write("order.json", format!("\u{feff}{{\"id\":{id}}}\r\n"));
            let output = self.mesh("event publish shop.placed --id order-7 --file order.json");
            assert_contains!(output, "published");
        };
        let mut first = start(0);
        self.project.write("handled", "");
        self.project.write("reject", "");
        self.place(6);
        block_until(|| self.mesh("dlq list").contains("stocktaking"));
        fs::remove_file(self.project.path("reject")).unwrap();
        publish(7);
        self.wait_for_handled("7\n");
        let second = start(1);
        signal(first.0.id(), Signal::TERM);
        first.0.wait().unwrap();
        publish(7);
        publish(8);
        block_until(|| self.mesh("dlq list").contains("conflict"));

        let kept = self.command("dlq replay --consumer stock").output().unwrap();
        assert_eq!(kept.status.code(), Some(1));
        assert_contains!(text(&kept.stdout), "the module is ordered", "under a new ID");
        assert_contains!(
            text(&kept.stderr),
            "mesh dlq replay --consumer='stock' --out-of-order --url"
        );
        assert_contains!(self.mesh("dlq replay --consumer stock --out-of-order"), "replayed");
        self.wait_for_handled("7\n6\n");
        drop(second);
        block_until(|| {
            self.mesh("consumer remove stock --force").contains("1 dead letter of stock stays")
        });
    }

    fn sigterm_drains(&self, mut replica: Terminal) {
        assert_contains!(self.mesh("consumer remove stock"), "still running");
        assert_contains!(self.mesh("consumer remove stock --pattern shop.placed"), "still handles");
        self.project.write("hold", "");
        self.place(3);
        block_until(|| self.project.path("started-3").exists());
        self.wait_for_http(0, "/metrics", "messaging_client_consumed_messages");
        // A backlog of 0 would make an autoscaler stop the replica that has the event.
        let metrics = metrics_of(self.command("status"));
        assert_contains!(&metrics, r#"mesh_consumer_ready{consumer="standalone.stock"} 0"#);
        assert!(!metrics.contains(r#"backlog{consumer="standalone.stock"} 0"#), "{metrics}");
        signal(replica.0.id(), Signal::TERM);
        self.wait_for_http(0, "/readyz", "not ready");
        fs::remove_file(self.project.path("hold")).unwrap();
        assert!(replica.0.wait().unwrap().success());
        assert_eq!(self.project.read("handled"), "1\n2\n3\n");
    }

    fn backlog_survives_until_the_consumer_is_removed(&self) {
        self.place(4);
        block_until(|| self.mesh("status").contains("1 pending messages and no subscriber"));
        assert_contains!(self.mesh("consumer remove stock"), "backlog of 1");
        let replica = self.start(0);
        self.wait_for_handled("1\n2\n3\n4\n");
        drop(replica);

        // The broker may not have noticed the kill, or received the last acknowledgement.
        let remove_pattern = "consumer remove stock --pattern shop.placed --force";
        block_until(|| self.mesh(remove_pattern).contains("removed shop"));
        // This would be a backlog, which prevents the removal.
        self.place(5);
        block_until(|| self.mesh("consumer remove stock").contains("removed the consumer"));
        assert!(!self.mesh("status").contains("stock"));
    }
}

#[tokio::test]
async fn credential_never_falls_back_to_the_url() {
    if let Ok(address) = env::var(HTTP_VARIABLE) {
        let stock = match env::var_os(ORDERED_VARIABLE) {
            Some(_) => Service::new("stock").on_ordered(reserve, |_| 0),
            None => Service::new("stock").on(reserve),
        };
        return stock.serve(ping).endpoints(address).run().await.unwrap();
    }
    let bus = Bus::new("invalid://user:s3cr3t@host".to_owned());
    for (credential, error) in
        [(Some("gone.json"), "gone.json"), (Some(""), "MESH_CREDENTIAL"), (None, "MESH_URL is")]
    {
        let credential = credential.map(|path| ("MESH_CREDENTIAL", path));
        assert!(!bus.replica(0).envs(credential).status().unwrap().success());
        let output = bus.project.read("log-0") + &bus.mesh("status");
        assert!(output.contains(error) && !output.contains("s3cr3t"), "{output}");
    }
    let printed = bus.replica(0).env("MESH_PRINT_MANIFEST", "1").stdout(Stdio::piped()).output();
    assert_contains!(text(&printed.unwrap().stdout), r#"consumes = ["shop.placed"]"#);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn service_waits_for_a_stock_nats_server_and_runs_on_it() {
    let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
    server.stop().await.unwrap();
    let bus = Bus::new(server.url());
    let replica = bus.start(0);
    block_until(|| bus.project.read("log-0").contains("waiting for the broker"));
    bus.wait_for_http(0, "/readyz", "not ready");
    server.start().await.unwrap();
    bus.exercise(replica);
    bus.ordered_dead_letter_needs_a_flag_and_a_conflict_stays();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn accounts_of_one_server_have_separate_stores() {
    let account =
        |name| format!("{name} {{ jetstream: enabled, users: [{{ user: {name}, password: p }}] }}");
    let accounts = format!("accounts {{ {}, {} }}", account("staging"), account("production"));
    let server = NatsServer::launch(NatsConfig::new().jetstream().with(accounts)).await.unwrap();
    let mut bus = Bus::new(String::new());
    for (user, handled) in [("staging", "7\n"), ("production", "7\n7\n")] {
        bus.url = server.url().replace("://", &format!("://{user}:p@"));
        let mut replica = bus.start(0);
        bus.wait_for_http(0, "/readyz", "200 OK");
        bus.mesh(r#"event publish shop.placed {"id":7} --id order-7"#);
        bus.wait_for_handled(handled);
        signal(replica.0.id(), Signal::TERM);
        replica.0.wait().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_service_runs_on_a_cluster_and_survives_the_loss_of_a_member() {
    let cluster = Cluster::launch(NatsConfig::new()).await.unwrap();
    let bus = Bus::new(cluster.urls().join(","));
    bus.exercise(bus.start(0));

    let _replica = bus.start(0);
    bus.wait_for_http(0, "/readyz", "200 OK");
    let report = cluster.members()[0].jsz().await.unwrap();
    let streams = report["account_details"][0]["stream_detail"].as_array().unwrap();
    assert!(streams.iter().all(|stream| stream["config"]["num_replicas"] == 3), "{report}");
    let events = streams.iter().find(|stream| stream["name"] == "EVENTS").unwrap();
    let leader = cluster.members().iter().find(|it| events["cluster"]["leader"] == it.name());
    leader.unwrap().kill().unwrap();
    // Publishing can fail until the others have elected a leader.
    block_until(|| bus.mesh(r#"event publish shop.placed {"id":6}"#).starts_with("published"));
    block_until(|| bus.project.read("handled").ends_with("6\n"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn service_runs_on_an_empty_virtual_host_and_restores_its_queue() {
    let server = rabbit::shared().await.unwrap();
    let host = server.virtual_host().await.unwrap();
    let bus = Bus::on_rabbitmq(server, &host).await;
    let replica = bus.start(0);
    bus.wait_for_http(0, "/readyz", "200 OK");
    assert!(!bus.mesh("status").contains("mesh.events.dead"));

    let queue = ["queues", host.name(), "standalone.stock.events"];
    host.management().delete(&queue).await.unwrap();
    let restored = wait_until(async || host.management().get(&queue).await).await;
    assert_contains!(bus.project.read("log-0"), "the queue was deleted");
    assert_eq!(restored["arguments"]["x-dead-letter-exchange"], "mesh.events.dead");
    bus.exercise(replica);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn dead_letter_queue_of_the_first_release_works_and_status_shows_its_age_limit() {
    let server = rabbit::shared().await.unwrap();
    let host = server.virtual_host().await.unwrap();
    create_first_dead_letter_queue(&host, json!({ "x-queue-type": "classic" })).await;
    let bus = Bus::on_rabbitmq(server, &host).await;
    bus.ordered_dead_letter_needs_a_flag_and_a_conflict_stays();
    assert_contains!(bus.mesh("status"), "deletes dead letters after 30 days");
}

/// Creates the queue with `arguments`, and with the limits that version 0.1.0 gives it.
pub(super) async fn create_first_dead_letter_queue(host: &VirtualHost, mut arguments: Value) {
    arguments["x-message-ttl"] = 2_592_000_000_u64.into();
    arguments["x-max-length-bytes"] = (64 << 20).into();
    arguments["x-overflow"] = "reject-publish".into();
    let queue = json!({ "durable": true, "arguments": arguments });
    host.management().put(&["queues", host.name(), "mesh.events.dead"], &queue).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_backlog_on_rabbitmq_is_reported_and_can_be_removed_during_an_alarm() {
    let server = RabbitServer::launch(RabbitConfig::new()).await.unwrap();
    let host = server.virtual_host().await.unwrap();
    let bus = Bus::on_rabbitmq(&server, &host).await;
    let replica = bus.start(0);
    bus.wait_for_http(0, "/readyz", "200 OK");
    // A replica prefetches 80 events, so the last one stays in the queue.
    bus.project.write("hold", "");
    (0..=80).for_each(|id| bus.place(id));
    assert_contains!(bus.mesh("status"), "not checked: whether standalone.stock is working");
    drop(replica);

    server.control(&["set_vm_memory_high_watermark", "absolute", "1000"]).await.unwrap();
    block_until(|| bus.mesh("status").contains("the broker accepts no events"));
    assert_contains!(bus.mesh("consumer remove stock --force"), "removed the consumer");
}
