//! A legacy topology with a pika client, a standalone mesh, and bridge processes between them.

use std::fs;
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};

use mesh_core::manifest::ModuleManifest;
use mesh_sdk::{Broker, Endpoint, ReceivedEvent, SubscribeOptions};
use mesh_service::standalone::{self, Registration};
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::install::{RabbitInstallation, find_python};
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use mesh_tests::servers::{Port, Proxy};
use mesh_tests::wait::wait;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStderr, ChildStdout, Command};
use tokio::sync::{OnceCell, mpsc};

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guides/from_rabbitmq");
const PASSWORD: &str = "hunter2";

/// Launches a node that, unlike the shared one, has a plain listener and runs shovels.
async fn launch_rabbitmq() -> (RabbitServer, Port) {
    let port = Port::reserve().unwrap();
    let config = RabbitConfig::new().plain_listener(port.address());
    let server = RabbitServer::launch(config).await.unwrap();
    let plugins = RabbitInstallation::find().unwrap().root.join("plugins/*/ebin");
    let start_shovel = format!(
        "code:add_pathsz(filelib:wildcard({plugins:?})), rabbit:start_apps([rabbitmq_shovel])."
    );
    server.control(&["eval", &start_shovel]).await.unwrap();
    (server, port)
}

pub(super) struct Fixture {
    pub(super) nats: NatsServer,
    /// Carries the bridges' connections to RabbitMQ.
    pub(super) proxy: Proxy,
    /// The name of both the virtual host and its user.
    name: String,
    pika: Child,
    replies: Lines<BufReader<ChildStdout>>,
    state: TempDir,
}

impl Fixture {
    pub(super) async fn new(topology: &str) -> Self {
        static NODE: OnceCell<(RabbitServer, Port)> = OnceCell::const_new();
        static NEXT: AtomicU32 = AtomicU32::new(0);
        schedule::declare(Weight::Light);
        let (server, port) = NODE.get_or_init(launch_rabbitmq).await;

        let name = format!("legacy{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let text = fs::read_to_string(format!("{DIRECTORY}/topologies/{topology}.json")).unwrap();
        let text = text.replace(topology, &name).replace("\"app\"", &format!("\"{name}\""));
        let management = server.management();
        // RabbitMQ imports shovels before queues, and a shovel declares a missing queue as classic.
        let definitions: Value = serde_json::from_str(&text).unwrap();
        let mut without_shovels = definitions.clone();
        without_shovels["parameters"] = json!([]);
        for step in [without_shovels, definitions] {
            management.post(&["definitions"], &step).await.unwrap();
        }
        let login = json!({ "password": PASSWORD, "tags": "" });
        management.put(&["users", &name], &login).await.unwrap();

        let mut pika = Command::new(find_python().unwrap());
        pika.args(["-W", "ignore::DeprecationWarning", &format!("{DIRECTORY}/legacy.py")]);
        pika.arg(format!("amqp://{name}:{PASSWORD}@{}/{name}", port.address()));
        pika.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut pika = pika.spawn().unwrap();
        Self {
            nats: NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap(),
            proxy: Proxy::start(port.address()).await.unwrap(),
            name,
            replies: BufReader::new(pika.stdout.take().unwrap()).lines(),
            pika,
            state: tempfile::tempdir().unwrap(),
        }
    }

    /// Calls a function of `legacy.py`.
    pub(super) async fn pika(&mut self, call: Value) -> Value {
        let input = self.pika.stdin.as_mut().unwrap();
        input.write_all(format!("{call}\n").as_bytes()).await.unwrap();
        let reply = wait(self.replies.next_line()).await.unwrap().expect("pika has failed");
        serde_json::from_str(&reply).unwrap()
    }

    /// Returns the body of the next message in a queue.
    pub(super) async fn receive(&mut self, queue: &str) -> Value {
        self.pika(json!(["receive", queue])).await["body"].take()
    }

    /// Starts a bridge that is named `shop`.
    pub(super) fn spawn_bridge(&self, routes: &str) -> Bridge {
        let file = self.state.path().join("routes.toml");
        fs::write(&file, format!("module = 'shop'\n{routes}")).unwrap();
        let url = format!("amqp://{0}:{PASSWORD}@{1}/{0}", self.name, self.proxy.address());
        let mut command = Command::from(crate::output::example("rabbitmq_bridge"));
        command.arg(file).env("RABBITMQ_URL", url).env("RUST_LOG", "trace");
        command.env("MESH_URL", self.nats.url()).env("MESH_STATE", self.state.path());
        let mut process = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        Bridge { log: BufReader::new(process.stderr.take().unwrap()).lines(), process }
    }

    /// Starts a bridge, again if RabbitMQ has not yet noticed the end of the previous one.
    pub(super) async fn bridge(&self, routes: &str) -> Bridge {
        wait(async {
            loop {
                let mut bridge = self.spawn_bridge(routes);
                let line = bridge.logs(&["the bridge is running", "another consumer"]).await;
                if line.contains("running") {
                    return bridge;
                }
            }
        })
        .await
    }

    /// Starts another process of the module `shop`, to publish its events.
    pub(super) async fn producer(&self) -> Broker {
        self.module("name = 'shop'\nversion = '1'").await
    }

    /// Starts a module that receives all of the shop's events, in order.
    pub(super) async fn consumer(&self) -> Consumer {
        let manifest =
            "name = 'new'\nversion = '1'\nconsumes = ['shop.>']\ndelivery.ordered = true";
        let broker = self.module(manifest).await;
        let (sender, events) = mpsc::unbounded_channel();
        let options = SubscribeOptions::try_from("shop.>").unwrap().ordered_by(|_| "all");
        let handler = move |event| std::future::ready(sender.send(event).map_err(Into::into));
        broker.subscribe(options, handler).await.unwrap();
        Consumer { events, _broker: broker }
    }

    async fn module(&self, manifest: &str) -> Broker {
        let manifest = ModuleManifest::parse("test.toml", manifest).unwrap();
        let endpoint: Endpoint = self.nats.url().parse().unwrap();
        let connect = |who| mesh_sdk::connect_endpoint(endpoint.clone().into_standalone(who));
        if !manifest.consumes.is_empty() {
            let controller = connect(standalone::controller()).await.unwrap();
            tokio::spawn(Registration::create(&controller, &manifest).await.unwrap().maintain());
        }
        let connection = connect(standalone::module(&manifest.name)).await.unwrap();
        Broker::builder(connection).manifest(&manifest).build().unwrap()
    }
}

pub(super) struct Consumer {
    events: mpsc::UnboundedReceiver<ReceivedEvent>,
    _broker: Broker,
}

impl Consumer {
    pub(super) async fn next(&mut self) -> ReceivedEvent {
        wait(self.events.recv()).await.unwrap()
    }

    /// Asserts the next events, each written as its name and its data.
    pub(super) async fn expect(&mut self, events: &[&str]) {
        for expected in events {
            let received = self.next().await;
            assert_eq!(format!("{} {}", received.name, received.event.data().as_str()), *expected);
        }
    }
}

pub(super) struct Bridge {
    pub(super) process: Child,
    log: Lines<BufReader<ChildStderr>>,
}

impl Bridge {
    /// Returns the next line of the log that contains one of `texts`.
    pub(super) async fn logs(&mut self, texts: &[&str]) -> String {
        let mut earlier = Vec::new();
        while let Some(line) = wait(self.log.next_line()).await.unwrap() {
            assert!(!line.contains(PASSWORD), "{line}");
            if texts.iter().any(|text| line.contains(text)) {
                return line;
            }
            earlier.push(line);
        }
        panic!("the bridge ended without logging {texts:?}: {earlier:#?}");
    }

    pub(super) async fn fails_with(mut self, text: &str) {
        self.logs(&[text]).await;
        assert_eq!(wait(self.process.wait()).await.unwrap().code(), Some(1));
    }

    pub(super) async fn terminate(mut self) {
        let kill = format!("kill -TERM {}", self.process.id().unwrap());
        Command::new("sh").args(["-c", &kill]).status().await.unwrap();
        assert!(wait(self.process.wait()).await.unwrap().success());
    }
}
