//! The everyday commands on RabbitMQ. None of them needs nats-server or a controller.

use mesh_core::message::Message;
use mesh_core::port::AppendOptions;
use mesh_tests::servers::Proxy;
use mesh_tests::servers::rabbit::{self, RabbitServer, VirtualHost};
use serde_json::json;

use super::*;

/// A one-module mesh in its own virtual host of the shared broker.
pub(super) struct OnRabbit {
    pub(super) project: Project,
    pub(super) host: VirtualHost,
    /// User names are global, so the node, the controller and a person all have this name.
    name: &'static str,
}

impl OnRabbit {
    pub(super) async fn new(name: &'static str) -> Self {
        Self::on(rabbit::shared().await.unwrap(), name).await
    }

    pub(super) async fn on(server: &RabbitServer, name: &'static str) -> Self {
        let host = server.virtual_host().await.unwrap();
        let project = Project::empty();
        let mesh = format!(
            "credentials = 'creds'\nnodes = [{{ name = '{name}' }}]\n\
             people = [{{ name = '{name}', tools = [] }}]\n\
             assignments = [{}]\n[bus]\ncontroller = '{name}'\n\
             [bus.amqp]\nurl = 'amqps://{}/{}'\nfingerprint = ['{}']\n",
            MAIL_ASSIGNMENT.replace("n1", name),
            server.address(),
            host.name(),
            server.fingerprint()
        );
        project.write("mesh.toml", mesh);
        project.write("mail.toml", MAIL);
        let mesh = Self { project, host, name };
        mesh.write_login();
        mesh
    }

    pub(super) fn write_login(&self) {
        let login = json!({ "url": self.host.management().url() });
        self.project.write(".mesh/management.json", login.to_string());
    }

    pub(super) fn mail_file(&self) -> String {
        format!("creds/{}.mail.json", self.name)
    }

    async fn admits(&self, file: &str) -> bool {
        mesh_sdk::connect_without_store(self.project.path(file)).await.is_ok()
    }

    async fn publish(&self, event: &str) {
        let mail =
            mesh_sdk::connect_without_store(self.project.path(&self.mail_file())).await.unwrap();
        let event = Message::new(format!("mesh.events.mail.{event}").parse().unwrap(), "1");
        mail.streams().unwrap().append(event, AppendOptions::default()).await.unwrap();
    }

    async fn queues(&self) -> String {
        self.host.management().get(&["definitions", self.host.name()]).await.unwrap()["queues"]
            .to_string()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn apply_removes_bindings_and_prunes_queues_with_their_real_backlog() {
    let mesh = OnRabbit::new("prune").await;
    let project = &mesh.project;
    project.edit(
        "mail.toml",
        "'mail.sent']",
        "'mail.sent', 'mail.lost']\ntools = [{ name = 'a', description = 'A.' }]",
    );
    assert_contains!(project.ok(&[INSTALL]), "issued prune.mail", "the bus matches");
    assert_contains!(project.ok(&["status"]), "prune.mail  0", "healthy");
    let metrics = project.metrics();
    assert_contains!(&metrics, "backlog{consumer=\"prune.mail\"} 0");
    assert!(!metrics.contains("severity="), "{metrics}");

    let dead = ["queues", mesh.host.name(), "mesh.events.dead"];
    mesh.host.management().delete(&dead).await.unwrap();
    let quorum = json!({ "x-queue-type": "quorum", "x-delivery-limit": i32::MAX });
    standalone::create_first_dead_letter_queue(&mesh.host, quorum).await;
    project.write("mail.toml", MAIL);
    assert_contains!(project.ok(&["apply"]), "unbind prune.mail.events from", "mail.lost");
    assert!(!mesh.queues().await.contains("serve.mail.a"));
    assert_contains!(project.ok(&["status"]), "deletes dead letters after 30 days", "healthy");
    for event in ["lost", "sent", "sent"] {
        mesh.publish(event).await;
    }

    let foreign = ["queues", mesh.host.name(), "other.app.events"];
    mesh.host.management().put(&foreign, &json!({ "durable": true })).await.unwrap();
    project.edit("mesh.toml", "nodes = ['prune']", "nodes = []");
    let queue = "the queue of prune.mail with a backlog of 2";
    block_until(|| project.ok(&["apply --dry-run"]).contains(queue));
    for command in ["apply", "status"] {
        assert_contains!(project.ok(&[command]), &format!("keep {queue}"));
    }
    assert!(!mesh.admits(&mesh.mail_file()).await);
    assert_contains!(project.ok(&["apply --prune"]), &format!("deleted {queue}"));
    // The management API reports a queue's policy with a delay.
    let policy_is_removed = async || {
        let queue = mesh.host.management().get(&foreign).await.unwrap();
        queue["effective_policy_definition"] == json!({})
    };
    poll_every(Duration::from_millis(100), policy_is_removed).await;
    let queues = mesh.queues().await;
    assert!(!queues.contains("prune.mail") && queues.contains("other.app"), "{queues}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_credentials_change_on_rabbitmq_and_on_a_target_that_is_named_later() {
    let mesh = OnRabbit::new("rotate").await;
    let project = &mesh.project;
    let file = &mesh.mail_file();
    project.ok(&[INSTALL]);
    project.chmod(file, 0o640);
    assert_contains!(project.ok(&[ROTATE, "mail controller"]), "the change is live");
    assert_eq!(project.mode(file), 0o640);

    project.ok(&[ISSUE, "rotate --plain"]);
    project.ok(&[REVOKE, "rotate.mail"]);

    // Naming a target skips the checks of RabbitMQ only if its management API does not answer.
    let server = "listen = '127.0.0.1:1'";
    project.edit("mesh.toml", "[bus]", &format!("[bus]\n{server}"));
    let controller = project.edit(".mesh/credentials/substrate.json", "@", "wrong@");
    project.fails(&[APPLY]);
    project.write(".mesh/credentials/substrate.json", controller);
    project.ok(&[APPLY]);
    let on_target = |login: &str| project.config().contains(&format!("user: \"{login}\""));
    assert!(on_target("person.rotate") && !on_target("mail.rotate"));
    project.ok(&[RESTORE, "mail"]);
    assert!(mesh.admits(file).await && on_target("mail.rotate"));
    project.ok(&[REVOKE, "person.rotate"]);
    assert!(!on_target("person.rotate"));

    // Like the stopped server, a cluster that has never been started need not confirm anything.
    let members = [1, 2, 3].map(|n| {
        let at = format!("127.0.0.1:{n}");
        format!("{{ name = 'm{n}', client = '{at}', route = '{at}0', monitor = '{at}5' }}")
    });
    project.edit("mesh.toml", server, &format!("servers = [{}]", members.join(", ")));
    project.ok(&[APPLY]);
    for command in [REVOKE, ROTATE] {
        assert_contains!(project.ok(&[command, "mail --timeout 1s"]), "the change is live");
    }

    // A pin that does not match the broker never reaches a credential.
    let other_pin = project.certificate.fingerprint();
    let original =
        project.edit("mesh.toml", "fingerprint = [", &format!("fingerprint = '{other_pin}' #"));
    assert_contains!(project.fails(&[APPLY]), "`fingerprint`");
    assert!(mesh.admits(file).await);
    project.write(
        "mesh.toml",
        original.replace("fingerprint = [", &format!("fingerprint = ['{other_pin}', ")),
    );
    project.ok(&[APPLY]);
    assert_contains!(project.read(file), &other_pin);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn existing_users_are_taken_over_only_with_their_credentials() {
    let mesh = OnRabbit::new("taken").await;
    let project = &mesh.project;
    project.ok(&["bus export definitions.json --first-install"]);
    let definitions = serde_json::from_str(&project.read("definitions.json")).unwrap();
    mesh.host.management().post(&["definitions"], &definitions).await.unwrap();
    mesh.publish("sent").await;
    let controller = project.read(".mesh/credentials/substrate.json");
    let mail = project.read(&mesh.mail_file());
    fs::remove_dir_all(project.path(".mesh")).unwrap();
    mesh.write_login();

    let second = OnRabbit::new("taken").await;
    assert_contains!(
        second.project.fails(&[APPLY]),
        "controller.taken, host.taken",
        "`controller = "
    );
    assert_eq!(second.queues().await, "[]");

    assert_contains!(project.fails(&[APPLY]), "lose access: controller.taken\n");
    assert_contains!(project.fails(&[REVOKE, "mail"]), "never been started");
    project.write("creds/controller.taken.json", controller);
    assert_contains!(project.run(1, &["apply --first-install"]), "take over taken.mail", "--yes");
    let mut up = project.spawn_with_log(project.up_command("--no-host"));
    block_until(|| project.read("up.log").contains("--first-install"));
    project.ok(&[INSTALL]);
    up.wait_for_line("ready");
    drop(up);
    assert_eq!(project.read(&mesh.mail_file()), mail);
    assert!(
        mesh.admits(&mesh.mail_file()).await && mesh.admits("creds/controller.taken.json").await
    );
    assert_contains!(project.run(1, &["status"]), "taken.mail  1");

    project.ok(&[ROTATE, "mail"]);
    let mesh_id = |text| Credential::parse(text).unwrap().mesh_id();
    assert_eq!(mesh_id(project.read(&mesh.mail_file())), mesh_id(mail));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn status_reports_access_that_differs_from_the_mesh() {
    let mesh = OnRabbit::new("access").await;
    let project = &mesh.project;
    project.ok(&[INSTALL]);
    project.edit(".mesh/management.json", "@", "wrong@");
    project.fails(&[REVOKE, "mail"]);
    mesh.write_login();
    mesh.host
        .management()
        .delete(&["topic-permissions", mesh.host.name(), "host.access"])
        .await
        .unwrap();
    assert_contains!(project.run(1, &["status"]), "access.mail still has access", "host.access");
    assert_contains!(project.ok(&[LIST]), "access.mail: revoked (unconfirmed)", "access: live,");
    // An open channel would keep the permissions that it has used.
    let _host =
        mesh_sdk::connect_without_store(project.path("creds/host.access.json")).await.unwrap();
    let connections = async || {
        mesh.host.management().get(&["connections", "username", "host.access"]).await.unwrap()
    };
    let pause = Duration::from_millis(100);
    poll_every(pause, async || connections().await != json!([])).await;
    let first = connections().await[0]["name"].to_string();
    assert_contains!(project.ok(&[APPLY]), "reset the permissions of host.access");
    poll_every(pause, async || !connections().await.to_string().contains(&first)).await;
    project.ok(&["status"]);

    // The broker's own backup brings back a password that was rotated.
    let user = ["users", "host.access"];
    let export = mesh.host.management().get(&["definitions"]).await.unwrap();
    let mut users = export["users"].as_array().unwrap().iter();
    let backup = users.find(|row| row["name"] == "host.access").unwrap();
    project.ok(&[ROTATE, "host.access"]);
    mesh.host.management().put(&user, backup).await.unwrap();
    assert_contains!(project.run(1, &["status"]), "another password for host.access");
    assert_contains!(project.ok(&[LIST]), "host.access: live (unconfirmed)");
    project.ok(&[ROTATE, "host.access"]);
    project.ok(&["status"]);

    // Without a credential to try, `apply` must not take over a person's other password.
    project.ok(&[ISSUE, "access --plain"]);
    fs::remove_file(project.path("creds/person.access.json")).unwrap();
    let old = json!({ "password": "old", "tags": "" });
    mesh.host.management().put(&["users", "person.access"], &old).await.unwrap();
    assert_contains!(project.fails(&[APPLY]), "another password for person.access");
    project.ok(&[ROTATE, "person.access"]);
    project.ok(&[APPLY]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn password_that_was_changed_on_the_broker_is_not_reset() {
    let mesh = OnRabbit::new("changed").await;
    let project = &mesh.project;
    let file = &mesh.mail_file();
    project.ok(&[INSTALL]);
    let user = json!({ "password": "new", "tags": "administrator" });
    mesh.host.management().put(&["users", "changed.mail"], &user).await.unwrap();
    assert_contains!(project.fails(&[APPLY]), "cannot log in");
    project.edit(file, project.login(file).password().expose(), "new");
    assert_contains!(project.ok(&[APPLY]), "take over changed.mail");
    assert_contains!(project.fails(&[ROTATE, "mail"]), "used outside the mesh");
    assert!(mesh.admits(file).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn virtual_host_has_one_mesh_which_leaves_it_only_with_approval() {
    let first = OnRabbit::new("first").await;
    let second = OnRabbit::new("second").await;
    first.project.ok(&[INSTALL]);
    second.project.edit("mesh.toml", second.host.name(), first.host.name());
    assert_contains!(second.project.fails(&[APPLY]), "another mesh");

    first.project.write("old.json", first.project.read(&first.mail_file()));
    first.project.edit("mesh.toml", first.host.name(), second.host.name());
    assert_contains!(first.project.run(1, &[APPLY]), "stay behind", "--prune");
    first.project.ok(&[APPLY, "--prune"]);
    assert!(first.admits(&first.mail_file()).await && !first.admits("old.json").await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn existing_classic_queue_is_healthy_once_a_policy_covers_it() {
    let mesh = OnRabbit::new("classic").await;
    let queue = ["queues", mesh.host.name(), "classic.mail.events"];
    mesh.host.management().put(&queue, &json!({ "durable": true })).await.unwrap();
    assert_contains!(mesh.project.ok(&[INSTALL]), "keep their arguments");
    // RabbitMQ 3.10 reports policies with a delay.
    block_until(|| mesh.project.command(&["status"]).output().unwrap().status.success());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn outdated_copy_is_refused_until_it_is_restored() {
    let mesh = OnRabbit::new("copied").await;
    let project = &mesh.project;
    project.ok(&[INSTALL]);
    let copy = project.copy();
    // This changes nothing, so both stay current.
    copy.ok(&[APPLY]);
    project.write("old.json", project.read(&mesh.mail_file()));
    project.ok(&[ROTATE, "mail controller"]);
    copy.assert_outdated("copied");
    assert!(!mesh.admits("old.json").await);

    // A restore overrides only the changes that it has seen.
    copy.ok(&["controller restore .mesh"]);
    project.ok(&[REVOKE, "host.copied"]);
    assert_contains!(copy.fails(&[APPLY]), "another copy");

    let restored = copy.ok(&["controller restore .mesh"]);
    assert_contains!(restored, "issued controller.copied", "issued copied.mail", "no old");
    assert_contains!(copy.ok(&[LIST]), "host.copied: revoked,");
    assert_contains!(copy.fails(&[RESTORE, "host.copied"]), "issues a new secret");
    copy.ok(&[APPLY]);
    project.write("new.json", copy.read(&mesh.mail_file()));
    assert!(!mesh.admits("old.json").await && mesh.admits("new.json").await);
    assert_contains!(project.fails(&[APPLY]), "another copy");

    // An empty bus has no ID.
    mesh.host.management().delete(&["vhosts", mesh.host.name()]).await.unwrap();
    assert_contains!(copy.run(1, &["apply"]), "recreate copied.mail");
    copy.ok(&[APPLY]);
    assert!(mesh.admits("new.json").await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_backup_from_before_a_cutover_reaches_the_events_on_nats() {
    let mesh = OnRabbit::new("early").await;
    let project = &mesh.project;
    // The mesh reaches RabbitMQ only through this, so that it can lose the shared broker.
    let broker = rabbit::shared().await.unwrap().address();
    let proxy = Proxy::start(broker).await.unwrap();
    project.edit("mesh.toml", &broker.to_string(), &proxy.address().to_string());
    project.ok(&[INSTALL]);
    project.ok(&["controller backup backup"]);
    let [listen, monitor] = project.ports.each_ref().map(Port::address);
    let target = format!("[bus]\nlisten = '{listen}'\nmonitor = '{monitor}'");
    project.edit("mesh.toml", "[bus]", &target);
    project.ok(&[APPLY]);
    let copy = project.copy();
    let up = project.up_without_host();
    for step in ["arm", "switch --without mail", "finish"] {
        project.ok(&["cutover", step]);
    }
    for _ in 0..2 {
        mesh.publish("sent").await;
    }
    drop(up);
    assert_contains!(copy.fails(&["cutover arm"]), "another copy");

    assert_contains!(project.ok(&["controller restore backup"]), "NATS has stored events");
    assert_contains!(project.fails(&["status"]), "NATS has stored events");
    assert_contains!(project.run(1, &[APPLY]), "recreate early.mail", "without its events");
    assert_contains!(project.fails(&[ROTATE, "mail"]), "no longer has these users");

    drop(proxy);
    project.write(".mesh/management.json", r#"{"url": "http://a:b@127.0.0.1:1"}"#);
    project.ok(&[APPLY]);
    let mut up = Supervisor::spawn(project.up_command("--no-host"));
    block_until(|| project.fails(&["status"]).contains("a backlog of 2 events"));
    assert_contains!(project.run(1, &["cutover finish --source-lost"]), "--abandon early.mail");
    let finished = project.ok(&["cutover finish --source-lost --abandon mail"]);
    assert_contains!(finished, "early.mail needs the new", "mesh node token early --replace");
    up.wait_for_line("ready");
    mesh.publish("sent").await;
    assert_contains!(project.run(1, &["status"]), "early.mail  3");
}

#[test]
fn export_needs_no_broker_follows_the_legacy_marks_and_stages_no_secret() {
    let project = Project::empty();
    project.write(".gitignore", "");
    assert_contains!(project.fails(&["init --amqp amqp://bus/first"]), "requires TLS");
    project.ok(&["init --amqp amqps://bus/first --fingerprint", &"0".repeat(64)]);
    assert_contains!(project.fails(&["apply"]), ".mesh/management.json");
    project.write(".mesh/management.json", "{}");
    project.edit("mesh.toml", "\nnodes =", "\ncredentials = 'creds'\nnodes =");
    let read = |file| serde_json::from_str::<Value>(&project.read(file)).unwrap();
    project.ok(&["bus export .mesh/out.json --first-install"]);
    assert_eq!(read(".mesh/out.json")["vhosts"][0]["name"], "first");
    let url = read("creds/n1.stock.json")["url"].clone();

    project.edit("mesh.toml", "module = \"shop\"", "legacy = true, module = 'shop'");
    project.ok(&["bus export .mesh/out.json"]);
    assert_eq!(read("creds/n1.stock.json")["legacy"][0], "shop");
    assert_eq!(read("creds/n1.stock.json")["url"], url);

    let mut git = Command::new("sh");
    git.args(["-c", "git init -q && git add . && git ls-files"]).current_dir(&project.dir);
    let staged = ".gitignore\ncreds/.gitignore\nmesh.toml\nmodules/shop.toml\nmodules/stock.toml\n";
    assert_eq!(text(&git.output().unwrap().stdout), staged);
}
