//! `mesh dlq` on NATS and RabbitMQ.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_admin::dead_letters::{Cursor, Selection, page};
use mesh_admin::maintenance::Maintenance;
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::name::NodeName;
use mesh_core::port::{AppendOptions, Connection, ConsumeOptions};
use mesh_core::topology::{ConsumerRef, StreamName, Topology};
use mesh_manifest::Inspect;
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_sdk::{Broker, HandlerError, OutgoingEvent};
use mesh_tests::servers::nats::{Layout, MeshServer};
use mesh_tests::servers::rabbit::{self, DeclarePolicy, VirtualHost};
use mesh_tests::wait::block_until;
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::TestDir;

const TIMEOUT: Duration = Duration::from_secs(60);

/// On RabbitMQ, the wildcard binding of `audit` also matches replays for `stock`.
const MODULES: [(&str, &str); 3] = [
    ("shop", "emits = ['placed', 'paid']"),
    (
        "stock",
        "consumes = ['shop.placed']\ndelivery = { max_attempts = 2, initial_delay = '10ms' }",
    ),
    ("audit", "consumes = ['*.>']\ndelivery = { max_attempts = 1 }"),
];

/// A mesh directory with a credential file for the controller and for each module.
pub(crate) struct Project {
    pub(crate) dir: TestDir,
    /// RabbitMQ users are shared between tests, and the node's name makes them unique.
    node: NodeName,
    manifests: [ModuleManifest; 3],
    mesh: Mesh,
}

impl Project {
    pub(crate) fn new(name: &str, node: &str) -> Self {
        let dir = TestDir::new(name);
        let mut file = format!("nodes = [{{ name = '{node}' }}]\n");
        let manifests = MODULES.map(|(name, rest)| {
            file += &format!("[[assignments]]\nmodule = '{name}'\nmanifest = '{name}.toml'\n");
            file += &format!("nodes = ['{node}']\n");
            let text = format!("name = '{name}'\nversion = '1'\n{rest}");
            ModuleManifest::parse(&dir.write(&format!("{name}.toml"), &text), &text).unwrap()
        });
        dir.write("mesh.toml", file);
        let mesh = Mesh::on_one_node(&node.parse().unwrap(), manifests.clone()).unwrap();
        Self { dir, node: node.parse().unwrap(), manifests, mesh }
    }

    fn topology(&self) -> Topology {
        self.mesh.topology().unwrap()
    }

    pub(crate) async fn connect(&self, user: &str) -> Connection {
        mesh_sdk::connect(self.dir.0.join(format!(".mesh/credentials/{user}.json"))).await.unwrap()
    }

    pub(crate) async fn broker(&self, index: usize) -> Broker {
        let connection = self.connect(MODULES[index].0).await;
        Broker::builder(connection).manifest(&self.manifests[index]).build().unwrap()
    }

    /// Creates the streams and consumers, and returns the controller's connection.
    pub(crate) async fn provision(&self) -> Connection {
        let controller = mesh_deploy::Project::open(&self.dir.0).unwrap().connect().await.unwrap();
        let admin = controller.administration().unwrap();
        admin.assert(&self.topology()).await.unwrap();
        controller
    }

    pub(crate) async fn on_nats(&self) -> MeshServer {
        let server = MeshServer::launch(Layout::split(&self.mesh).unwrap()).await.unwrap();
        let modules = MODULES.map(|(name, _)| (name, format!("{name}.{}", self.node)));
        for (file, user) in modules.into_iter().chain([("controller", "controller".to_owned())]) {
            let document = server.credential(&user).unwrap().to_document().unwrap();
            self.dir.write(&format!(".mesh/credentials/{file}.json"), document.expose());
        }
        server
    }

    pub(crate) async fn on_rabbitmq(&self) -> VirtualHost {
        let server = rabbit::shared().await.unwrap();
        let host = server.virtual_host().await.unwrap();
        let add = async |file: &str, account: rabbit::Account, mut document: Value| {
            host.account(&account).await.unwrap();
            document["url"] = host.url_for(account.name(), account.password()).into();
            document["fingerprint"] = server.fingerprint().into();
            self.dir.write(&format!(".mesh/credentials/{file}.json"), document.to_string());
        };
        let account = |principal: &Principal| rabbit::Account::new(principal.amqp_user(), "dlq");
        let controller =
            account(&Principal::Controller { name: self.node.as_str().parse().unwrap() });
        let document = json!({ "kind": "controller", "name": self.node });
        add("substrate", controller.all_permissions(), document).await;
        let file = std::fs::read_to_string(self.dir.0.join("mesh.toml")).unwrap();
        let url = format!("amqps://{}/{}", server.address(), host.name());
        let bus =
            format!("bus.amqp = {{ url = '{url}', fingerprint = '{}' }}\n", server.fingerprint());
        self.dir.write("mesh.toml", bus + &file);
        self.provision().await;
        for (name, _) in MODULES {
            let module =
                Principal::Module { node: self.node.clone(), module: name.parse().unwrap() };
            let permissions = self.mesh.permissions(&module).unwrap();
            let account =
                account(&module).with_permissions(&module, &permissions, DeclarePolicy::OwnQueues);
            add(name, account, json!({ "node": self.node, "module": name })).await;
        }
        host
    }

    /// Runs `mesh dlq`, checks its exit code, and returns stdout followed by stderr.
    #[track_caller]
    fn dlq(&self, code: i32, arguments: &str) -> String {
        let (actual, stdout, stderr) = self.dir.run(&format!("dlq {arguments}"));
        assert_eq!(actual, code, "{arguments}: {stdout}{stderr}");
        stdout + &stderr
    }

    fn list(&self, filter: &str) -> Vec<Value> {
        let listing: Value =
            serde_json::from_str(&self.dlq(0, &format!("list --json {filter}"))).unwrap();
        listing["dead_letters"].as_array().unwrap().clone()
    }

    /// Waits for a dead letter of a module, and returns its ID.
    fn wait_for(&self, module: &str) -> String {
        block_until(|| match &self.list(&format!("--consumer {module}"))[..] {
            [letter] => Ok(letter["id"].as_str().unwrap().to_owned()),
            letters => Err(format!("{module} has {} dead letters", letters.len())),
        })
    }
}

/// Subscribes a handler that fails its first runs, and returns the order and attempt of each run.
pub(crate) async fn subscribe(broker: &Broker, failures: usize) -> UnboundedReceiver<(u32, u32)> {
    let (runs, receiver) = unbounded_channel();
    let count = std::sync::atomic::AtomicUsize::new(0);
    let subscribed = broker.subscribe("shop.placed", move |event| {
        runs.send((event.decode().unwrap(), event.attempt)).unwrap();
        let fails = count.fetch_add(1, std::sync::atomic::Ordering::SeqCst) < failures;
        std::future::ready(if fails { Err(HandlerError::retry("no\u{202e}stock")) } else { Ok(()) })
    });
    subscribed.await.unwrap();
    receiver
}

pub(crate) async fn expect_runs(runs: &mut UnboundedReceiver<(u32, u32)>, expected: &[(u32, u32)]) {
    for run in expected {
        assert_eq!(tokio::time::timeout(TIMEOUT, runs.recv()).await.unwrap(), Some(*run));
    }
}

/// Checks each command. `columns` are the last three columns of the table on this broker.
async fn list_show_replay_and_drop(project: &Project, columns: [&str; 3]) {
    let [shop, stock, audit] = [0, 1, 2].map(|index| project.broker(index));
    let (shop, stock, audit) = tokio::join!(shop, stock, audit);
    let mut stock_runs = subscribe(&stock, 4).await;
    let mut audit_runs = subscribe(&audit, 1).await;
    let place = async |order: u32| {
        shop.publish(OutgoingEvent::new("placed".parse().unwrap()), &order).await.unwrap();
    };
    assert_eq!(project.dlq(0, "list"), "no dead letters\n");
    assert!(project.dlq(2, "list --consumer stock.dlq").contains("did you mean dlq.stock?"));
    place(7).await;
    expect_runs(&mut stock_runs, &[(7, 1), (7, 2)]).await;
    let first = project.wait_for("stock");
    let audit_id = project.wait_for("dlq.audit");
    let (code, status, errors) = project.dir.run("status");
    assert!(code == 1 && status.contains("dead letters: 2\n"), "{status}{errors}");

    let table = project.dlq(0, "list --consumer stock --since 1h");
    let (heading, row) = table.split_once('\n').unwrap();
    let cells: Vec<_> = row.split_whitespace().collect();
    assert_eq!((cells[0], &cells[2..4]), (&*first, &["dlq.stock", "shop.placed"][..]), "{table}");
    assert_eq!((&cells[5..], heading.find("EVENT")), (&columns[..], row.find("shop.placed")));
    assert!(project.list("--before 1h").is_empty() && project.list("--reason crashed").is_empty());
    let shown = project.dlq(0, &format!("show {first}"));
    assert!(shown.contains(&format!("  x-event-id: {}\n", cells[4])), "{shown}");
    assert!(shown.contains("  x-source: shop\n") && shown.ends_with("(utf-8)\n  7\n\n"), "{shown}");

    // The replay fails again, and the new dead letter can also be replayed.
    let replayed = project.dlq(0, &format!("replay {first}"));
    assert_eq!(replayed, format!("replayed {first}: shop.placed for dlq.stock\n"));
    expect_runs(&mut stock_runs, &[(7, 1), (7, 2)]).await;
    assert_ne!(project.wait_for("stock"), first);
    assert!(project.dlq(2, &format!("replay {first}")).contains("no dead letter with ID"));
    assert!(project.list("--event shop.paid").is_empty() && project.list("--error x").is_empty());
    assert_eq!(project.dlq(0, "groups --event shop.*").lines().count(), 3);
    let groups = project.dlq(0, "groups --consumer dlq.stock");
    let cells: Vec<_> = groups.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!([cells[1], cells[3], cells[6]], ["1", "dlq.stock", columns[2]], "{groups}");
    assert_eq!(project.dlq(0, &format!("replay --group {}", cells[0])).lines().count(), 1);
    expect_runs(&mut stock_runs, &[(7, 1)]).await;
    place(8).await;
    expect_runs(&mut audit_runs, &[(7, 1), (8, 1)]).await;

    if columns[0] == "rejected" {
        let file = std::fs::read_to_string(project.dir.0.join("mesh.toml")).unwrap();
        project.dir.write("mesh.toml", file + "legacy = true");
        assert!(project.dlq(1, "replay --all").contains("dlq.audit is a legacy module"));
    }
    project.dir.write("audit.toml", "name = 'audit'\nversion = '1'\nconsumes = ['stock.>']");
    let refusal = "dlq.audit does not consume mesh.events.shop.placed; add its handler again, or \
        drop the dead letter";
    assert_eq!(project.dlq(1, "replay --all"), format!("kept {audit_id}: {refusal}\n"));
    assert!(project.dlq(2, "drop").contains("--all"));
    assert_eq!(
        project.dlq(0, "drop --all"),
        format!("dropped {audit_id}: shop.placed for dlq.audit\n")
    );
    assert!(project.list("").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn commands_work_on_nats() {
    let project = Project::new("dlq-nats", "dlq");
    let _server = project.on_nats().await;
    let maintenance = Maintenance::new(project.provision().await, project.topology()).unwrap();
    let maintenance = maintenance.with_interval(Duration::from_millis(50));
    tokio::spawn(async move { maintenance.run().await });
    list_show_replay_and_drop(&project, ["max-attempts", "2", r"no\u{202e}stock"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn commands_work_on_rabbitmq() {
    let project = Project::new("dlq-rabbitmq", "dlq");
    let host = project.on_rabbitmq().await;
    // Without its binding, a replay would be confirmed although only `audit` receives it.
    let binding = ["e", "mesh.events", "q", "dlq.stock.events"];
    let path = [&["bindings", host.name()][..], &binding].concat();
    let bindings = host.management().get(&path).await.unwrap();
    let mut keys = bindings.as_array().unwrap().iter().filter_map(|b| b["properties_key"].as_str());
    let key = keys.find(|key| key.starts_with("replay.")).unwrap();
    host.management().delete(&[&path[..], &[key]].concat()).await.unwrap();
    list_show_replay_and_drop(&project, ["rejected", "-", "-"]).await;

    // A message whose routing key is not a subject must survive being listed.
    let body = json!({ "routing_key": "a..b", "payload": "/w==", "payload_encoding": "base64", "properties": {} });
    let path = ["exchanges", host.name(), "mesh.events.dead", "publish"];
    host.management().post(&path, &body).await.unwrap();
    let shown = project.dlq(0, "show");
    assert!(shown.contains("unreadable") && shown.contains("(hex)\n  ff\n"), "{shown}");

    // `audit` is now a legacy module. Its new queue has no policy.
    let queue = ["queues", host.name(), "dlq.audit.events"];
    host.management().delete(&queue).await.unwrap();
    host.management().put(&queue, &json!({ "durable": true })).await.unwrap();
    project
        .dir
        .write(".mesh/management.json", json!({ "url": host.management().url() }).to_string());
    let reader = project.connect("substrate").await;
    let all = Selection::default();
    let mut cursor = Cursor::open(&reader, &all).await.unwrap();
    cursor.next().await.unwrap().unwrap();
    let (_, status, errors) = project.dir.run("status");
    cursor.close().await.unwrap();
    assert!(status.contains("1 new dead letters"), "a reader has hidden it: {status}");
    assert!(status.contains("dlq.audit has no dead-letter exchange"), "{status}{errors}");
    assert_eq!(project.list("").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn full_tier_rabbitmq_listing_is_complete_or_fails() {
    const COUNT: usize = 5_000;
    let project = Project::new("dlq-many", "dlq");
    let _host = project.on_rabbitmq().await;
    let controller = project.connect("substrate").await;
    let streams = controller.streams().unwrap();
    let mut appends = tokio::task::JoinSet::new();
    for number in 0..COUNT {
        let letter = Message::new("mesh.events.dead".parse().unwrap(), format!("{number:600}"));
        let options = AppendOptions { timeout: TIMEOUT, ..AppendOptions::default() };
        let streams = streams.clone();
        appends.spawn(async move { streams.append(letter, options).await.unwrap() });
    }
    appends.join_all().await;
    let ids = || -> BTreeSet<String> {
        project.list("").iter().map(|letter| letter["id"].as_str().unwrap().into()).collect()
    };
    let mut expected = ids();
    assert_eq!(expected.len(), COUNT);
    // If a page changed the order of the queue, the next would repeat some and omit others.
    let all = Selection::default();
    let read = async |after| page(&controller, &all, after, Inspect::Contents, true).await.unwrap();
    let read_pages = async || -> Vec<String> {
        let first = read(0).await;
        let second = read(first.next.unwrap()).await;
        assert!(second.next.is_none());
        first.entries.into_iter().chain(second.entries).map(|entry| entry.id).collect()
    };
    let paged = read_pages().await;
    assert!(paged == read_pages().await, "reading changed the order");
    assert!(BTreeSet::from_iter(paged) == expected);
    // By default, RabbitMQ 4 discards a message after 20 redeliveries.
    for _ in 0..22 {
        project.dlq(0, &format!("drop {}", expected.pop_first().unwrap()));
    }
    assert_eq!(ids(), expected);

    // Listings that start together may each receive a part of the queue.
    std::thread::scope(|scope| {
        for listing in [(); 3].map(|()| scope.spawn(|| project.dir.run("dlq list"))) {
            let (code, stdout, stderr) = listing.join().unwrap();
            let is_complete = stdout.lines().count() == 1 + expected.len();
            assert_eq!(code, if is_complete { 0 } else { 2 }, "{stderr}");
        }
    });

    let consumer = ConsumerRef::new(StreamName::EventsDead, "controller".parse().unwrap());
    let mut deliveries = streams.consume(consumer, ConsumeOptions::default()).await.unwrap();
    let held = deliveries.next().await.unwrap().unwrap();
    drop(deliveries);
    assert!(project.dlq(2, "list").contains("another client is reading the dead letters"));
    drop(held);
    assert_eq!(project.dlq(0, "drop --all").lines().count(), expected.len());
    assert!(ids().is_empty());
}
