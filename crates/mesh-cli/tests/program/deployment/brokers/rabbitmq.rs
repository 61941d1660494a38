//! The policies, limits and clusters of other people's RabbitMQ brokers.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::{Arc, Mutex};

use mesh_sdk::{Broker, RequestError, ToolCall};
use mesh_tests::servers::rabbit::{self, MemberChange, RabbitConfig, RabbitServer, VirtualHost};
use serde_json::json;

use super::super::rabbitmq::OnRabbit;
use super::super::standalone::ORDERED_VARIABLE;
use super::*;

const BOOK: &str = include_str!("../../../../../../docs/reference/brokers.md");

/// A catch-all policy, or a limit of the virtual host.
#[derive(Clone, Copy)]
enum Setting {
    Policy(&'static str),
    OperatorPolicy(&'static str),
    Limit(&'static str, u32),
}

use Setting::{Limit, OperatorPolicy, Policy};

/// A name for the mesh's users, the setting, what `apply` says about it, and what a service with a
/// URL logs. An empty text means that it works.
const TABLE: &[(&str, Setting, &str, &str)] = &[
    ("expires", Policy(r#"{"expires": 15000}"#), "sets `expires` to 15000", ""),
    ("limit", Policy(r#"{"delivery-limit": 5}"#), "lets listings destroy dead letters", ""),
    ("ttl", Policy(r#"{"message-ttl": 3600000}"#), "sets `message-ttl`", ""),
    ("dlx", Policy(r#"{"dead-letter-exchange": "amq.topic"}"#), "can displace", ""),
    ("head", Policy(r#"{"max-length": 999, "overflow": "drop-head"}"#), "sets `overflow`", ""),
    ("operator", OperatorPolicy(r#"{"delivery-limit": 5}"#), "ask the broker's owner", ""),
    ("length", OperatorPolicy(r#"{"max-length": 999}"#), "", ""),
    ("queues", Limit("max-queues", 2), "limit", "queue limit"),
    // RabbitMQ can admit both connections of a pair when it has room for one, so the limit is even.
    ("few", Limit("max-connections", 2), "", "connection limit"),
];

impl Setting {
    async fn apply(self, host: &VirtualHost) {
        let policy = |definition: &str| {
            let definition: Value = serde_json::from_str(definition).unwrap();
            json!({ "pattern": ".*", "apply-to": "queues", "definition": definition })
        };
        let (collection, name, body) = match self {
            Policy(definition) => ("policies", "provider", policy(definition)),
            OperatorPolicy(definition) => ("operator-policies", "provider", policy(definition)),
            Limit(name, value) => ("vhost-limits", name, json!({ "value": value })),
        };
        host.management().put(&[collection, host.name(), name], &body).await.unwrap();
    }

    fn has(self, key: &str) -> bool {
        matches!(self, Policy(definition) | OperatorPolicy(definition) if definition.contains(key))
    }
}

/// Sets the book's policies, whose lines have the form `exempt NAME PRIORITY 'PATTERN' 'DEFINITION'`.
async fn exempt(host: &VirtualHost) {
    for line in BOOK.replace("\\\n", "").lines().filter(|line| line.starts_with("exempt ")) {
        let [words, pattern, _, definition, _] = Vec::from_iter(line.split('\''))[..] else {
            panic!("{line}")
        };
        let [_, name, priority] = Vec::from_iter(words.split_whitespace())[..] else {
            panic!("{line}")
        };
        let policy = json!({
            "pattern": pattern,
            "apply-to": "queues",
            "priority": priority.parse::<i32>().unwrap(),
            "definition": serde_json::from_str::<Value>(definition).unwrap(),
        });
        host.management().put(&["policies", host.name(), name], &policy).await.unwrap();
    }
}

/// Waits until the broker has deleted an idle queue of each type.
async fn outlast_expiry(host: &VirtualHost) {
    let api = host.management();
    for kind in ["quorum", "classic"] {
        let queue = json!({ "durable": true, "arguments": { "x-queue-type": kind } });
        api.put(&["queues", host.name(), &format!("idle-{kind}")], &queue).await.unwrap();
    }
    let is_gone = async || {
        !api.get(&["definitions", host.name()]).await.unwrap().to_string().contains("idle-")
    };
    poll_every(Duration::from_millis(500), is_gone).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_service_with_a_url_works_or_names_the_setting() {
    // Closing a user's connections would disturb the other tests of a shared node.
    let server = RabbitServer::launch(RabbitConfig::new()).await.unwrap();
    for &(name, setting, _, logged) in TABLE {
        let host = server.virtual_host().await.unwrap();
        setting.apply(&host).await;
        let mut bus = Bus::on_rabbitmq(&server, &host).await;
        bus.url += "?heartbeat=60&cacertfile=roots.pem";
        bus.env = &[(ORDERED_VARIABLE, "1"), ("SSL_CERT_FILE", "missing.pem")];
        if !logged.is_empty() {
            bus.assert_logs(logged);
            continue;
        }
        let replica = bus.assert_works();
        bus.mesh(r#"event publish shop.placed {"id":"x"}"#);
        block_until(|| bus.mesh("dlq list").contains("undecodable"));
        if setting.has("expires") {
            outlast_expiry(&host).await;
        }
        host.management().delete(&["connections", "username", "standalone"]).await.unwrap();
        bus.place(2);
        bus.wait_for_handled("1\n2\n");
        for _ in 0..7 {
            assert!(bus.mesh("dlq list").contains("undecodable"), "{name}");
        }

        if setting.has("expires") {
            drop(replica);
            outlast_expiry(&host).await;
            assert_contains!(bus.mesh("status"), "mesh.consumers is missing", "`expires`");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_deleted_queues_of_a_url_service_are_reported_or_restored() {
    let server = rabbit::shared().await.unwrap();
    let host = server.virtual_host().await.unwrap();
    let bus = Bus::on_rabbitmq(server, &host).await;
    let delete =
        async |queue| host.management().delete(&["queues", host.name(), queue]).await.unwrap();
    let replica = bus.assert_works();
    delete("mesh.consumers").await;
    block_until(|| bus.mesh("status").contains("standalone.stock"));

    drop(replica);
    delete("standalone.stock.events").await;
    assert_contains!(bus.mesh("status"), "the events for stock are lost");
    assert_contains!(bus.mesh("consumer remove stock"), "removed");
    assert_contains!(bus.mesh("status"), "\nhealthy");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_queue_without_a_leader_is_neither_healthy_nor_deleted() {
    let server = rabbit::shared().await.unwrap();
    let mesh = OnRabbit::on(server, "silent").await;
    mesh.project.ok(&[INSTALL]);
    let host = server.virtual_host().await.unwrap();
    let bus = Bus::on_rabbitmq(server, &host).await;
    drop(bus.assert_works());
    for (host, queue) in [
        (&mesh.host, "silent.mail.events"),
        (&mesh.host, "mesh.events.dead"),
        (&host, "standalone.stock.events"),
    ] {
        server.change_member(host.name(), queue, MemberChange::Stop).await.unwrap();
    }

    let status = mesh.project.run(1, &["status"]);
    assert_contains!(status, "silent.mail.events does not", "mesh.events.dead does not");
    assert_contains!(mesh.project.fails(&["dlq list"]), "does not answer");
    mesh.project.edit("mesh.toml", "nodes = ['silent']", "nodes = []");
    assert_contains!(mesh.project.fails(&[APPLY, "--prune"]), "does not answer");
    for command in ["status", "consumer remove stock"] {
        assert_contains!(bus.mesh(command), "standalone.stock.events does not answer");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_mesh_with_a_file_works_or_names_the_setting() {
    let server = rabbit::shared().await.unwrap();
    for &(name, setting, reported, _) in TABLE {
        let mesh = OnRabbit::on(server, name).await;
        let project = &mesh.project;
        setting.apply(&mesh.host).await;
        match setting {
            Limit("max-queues", _) => {
                assert_contains!(project.fails(&[INSTALL]), reported);
                continue;
            }
            // The next test fills this limit with a module's connections.
            Limit(..) => continue,
            Policy(_) | OperatorPolicy(_) => {}
        }
        assert_contains!(project.ok(&[INSTALL]), reported);
        if reported.is_empty() {
            block_until(|| project.any_status().contains("\nhealthy"));
            continue;
        }
        assert_contains!(project.run(1, &["status"]), reported);
        if setting.has("delivery-limit") {
            assert_contains!(project.fails(&["dlq list"]), "delivery limit of 5", "replay --all");
            project.ok(&["dlq replay --all"]);
        }
        if let Policy(_) = setting {
            exempt(&mesh.host).await;
            // This restores any queue that has expired meanwhile.
            assert!(!project.ok(&[APPLY]).contains("policy"), "{name}");
            project.ok(&["status"]);
            project.ok(&["dlq list"]);
        }
        project.ok(&[REVOKE, "mail"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_broker_without_statistics_runs_a_mesh_but_blocks_its_cutover() {
    let config = RabbitConfig::new().with("management_agent.disable_metrics_collector = true");
    let server = RabbitServer::launch(config).await.unwrap();
    let mesh = OnRabbit::on(&server, "plain").await;
    let project = &mesh.project;
    let [listen, monitor] = project.ports.each_ref().map(Port::address);
    project.edit(
        "mesh.toml",
        "[bus]",
        &format!("[bus]\nlisten = '{listen}'\nmonitor = '{monitor}'"),
    );
    project.ok(&[INSTALL]);
    let _up = project.up_without_host();
    project.ok(&["status"]);
    assert_contains!(project.run(1, &["cutover plan"]), "disable_metrics_collector");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_status_names_the_user_that_has_used_up_the_connections() {
    let mesh = OnRabbit::new("leaky").await;
    let project = &mesh.project;
    project.ok(&[INSTALL]);

    // Each process has two connections, so this leaves none for `mesh status`.
    Limit("max-connections", 4).apply(&mesh.host).await;
    let connect = async || mesh_sdk::connect_without_store(project.path(&mesh.mail_file())).await;
    let _leaked = [wait_until(connect).await, wait_until(connect).await];
    // From RabbitMQ 4.3, the list of connections lags.
    block_until(|| project.any_status().contains(r#"4 of them by "leaky.mail""#));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_calls_survive_the_loss_of_a_node_or_are_unavailable() {
    schedule::declare(Weight::Heavy);
    let first = RabbitServer::launch(RabbitConfig::new()).await.unwrap();
    let second = first.launch_peer("rabbit2").await.unwrap();
    let third = first.launch_peer("rabbit3").await.unwrap();

    // An import creates the classic queues, and a quorum queue's leader, on its own node.
    let mesh = OnRabbit::on(&first, "nodes").await;
    let project = &mesh.project;
    project.edit(
        "mail.toml",
        "emits",
        "tools = [{ name = 'echo', description = 'Echoes.' }]\nemits",
    );
    project.write("shop.toml", "name = 'shop'\nversion = '1'\ncalls = ['mail.echo']");
    let shop = "assignments = [{ module = 'shop', manifest = 'shop.toml', nodes = ['nodes'] }, ";
    project.edit("mesh.toml", "assignments = [", shop);
    let login =
        project.edit(".mesh/management.json", &first.management().url(), &third.management().url());
    project.ok(&[INSTALL]);
    project.write(".mesh/management.json", login);

    // A service's classic queues are on the node to which it first connected.
    let host = first.virtual_host().await.unwrap();
    let mut bus = Bus::on_rabbitmq(&first, &host).await;
    let url = std::mem::replace(&mut bus.url, third.url_for("standalone", "secret", host.name()));
    bus.project.write("roots.pem", third.certificate().cert_pem());
    bus.env = &[(ORDERED_VARIABLE, "1")];
    drop(bus.assert_works());
    bus.url = url;
    bus.project.write("roots.pem", first.certificate().cert_pem());

    let runs = Arc::new(Mutex::new(Vec::new()));
    let connect = async |module| {
        let credential = project.path(&format!("creds/nodes.{module}.json"));
        Broker::builder(mesh_sdk::connect_without_store(credential).await.unwrap()).build().unwrap()
    };
    let start_replica = async || {
        let replica = connect("mail").await;
        let runs = Arc::clone(&runs);
        let echo = move |call: ToolCall| {
            ready(call.decode::<u32>().inspect(|number| runs.lock().unwrap().push(*number)))
        };
        replica.handle("echo", echo).await.unwrap();
        replica
    };
    let numbers = Mutex::new(0_u32..);
    let call = async |caller: &Broker| -> Result<u32, RequestError> {
        let number = numbers.lock().unwrap().next().unwrap();
        caller.request(("mail", "echo"), &number).await
    };
    // These take three consecutive reply queues, one on each node.
    let callers = [connect("shop").await, connect("shop").await, connect("shop").await];
    let mut replicas = vec![start_replica().await];
    for caller in &callers {
        call(caller).await.unwrap();
    }

    for (victim, is_crash) in [(&third, true), (&second, false)] {
        if is_crash { victim.kill() } else { victim.stop().await }.unwrap();
        replicas.push(start_replica().await);
        for caller in &callers {
            wait_until(async || call(caller).await).await;
        }
        let down = format!("node {} is down", victim.name());
        assert_contains!(project.run(1, &["status"]), &down, "nodes.mail  0");
        if is_crash {
            let mut replica = bus.start(0);
            bus.wait_for_http(0, "/readyz", "200 OK");
            bus.place(2);
            bus.wait_for_handled("1\n2\n");
            assert_contains!(bus.mesh("tool call stock.ping"), "unavailable", "node that is down");
            assert_contains!(bus.mesh("status"), "unavailable", "mesh.events.dead");
            signal(replica.0.id(), Signal::TERM);
            assert!(replica.0.wait().unwrap().success());
            let log = bus.project.read("log-0");
            assert!(!log.contains("did not confirm"), "{log}");

            let _replica = bus.start(0);
            bus.wait_for_http(0, "/readyz", "200 OK");
            victim.start().await.unwrap();
            block_until(|| bus.mesh("tool call stock.ping").contains("pong"));
        }
    }
    let runs = runs.lock().unwrap();
    assert_eq!(BTreeSet::from_iter(runs.iter()).len(), runs.len(), "a call ran twice");
}
