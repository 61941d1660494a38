//! The program that every module runs. It uses the SDK's defaults and knows nothing of a cutover.

use std::env;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::credential::Credential;
use mesh_core::manifest::ModuleManifest;
use mesh_core::port::Connection;
use mesh_core::tool::ToolFailure;
use mesh_sdk::store::{Store, StoreOptions};
use mesh_sdk::{
    Broker, CredentialProvider, HandlerError, OutgoingEvent, PublishError, ReceivedEvent,
    SubscribeOptions, ToolCall,
};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use super::log::{Backend, LogWriter, Record, now};
use crate::amqp::TIMEOUT;

/// The environment variable that holds a module's [`Config`] as JSON.
pub(super) const CONFIG_VARIABLE: &str = "MESH_CUTOVER_MODULE";
/// Modules publish and call tools while this file exists.
pub(super) const TRAFFIC_FILE: &str = "traffic";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Config {
    pub(super) name: String,
    /// The event streams that the module consumes, such as `shop.tick`.
    pub(super) consumes: Vec<String>,
    /// The module whose tool this one calls.
    pub(super) callee: String,
    /// The time between events. Calls are a fifth as frequent.
    pub(super) interval: Duration,
    pub(super) restart_only: bool,
}

impl Config {
    pub(super) fn manifest(&self) -> String {
        let Self { name, consumes, callee, .. } = self;
        format!(
            "name = '{name}'\nversion = '1'\nemits = ['tick', 'echo', 'invalid']\n\
             consumes = {consumes:?}\ndelivery.ordered = true\ncalls = ['{callee}.double']\n\
             tools = [{{ name = 'double', description = 'Doubles a number.' }}]\n"
        )
    }
}

/// Runs a module until `SIGTERM` if a [`Rig`](super::Rig) started this process, and returns whether
/// it did.
pub async fn run_module() -> bool {
    let Ok(config) = env::var(CONFIG_VARIABLE) else { return false };
    let config: Config = serde_json::from_str(&config).unwrap();
    let mut terminate = signal(SignalKind::terminate()).unwrap();
    let path = mesh_sdk::credential_path().unwrap();
    let connection = if config.restart_only {
        connect_without_cutover(&path, &config.name).await
    } else {
        mesh_sdk::connect(path).await.unwrap()
    };
    let manifest = ModuleManifest::parse("module.toml", &config.manifest()).unwrap();
    let broker = Broker::builder(connection).manifest(&manifest).build().unwrap();
    let module = Module { broker, log: LogWriter::open(&config.name), config };
    let module = Arc::new(module);

    let double = |call: ToolCall| async move { Ok::<_, ToolFailure>(call.decode::<u64>()? * 2) };
    module.broker.handle("double", double).await.unwrap();
    for stream in &module.config.consumes {
        let key = stream.clone();
        let options =
            SubscribeOptions::try_from(stream.as_str()).unwrap().ordered_by(move |_| key.clone());
        let shared = Arc::clone(&module);
        let handler = move |event| Arc::clone(&shared).handle(event);
        module.broker.subscribe(options, handler).await.unwrap();
    }
    if module.config.name == "shop" {
        module.broker.publish("invalid", &0).await.unwrap();
    }

    let running = watch::Sender::new(true);
    let stop = async {
        terminate.recv().await;
        running.send_replace(false);
    };
    tokio::join!(stop, module.publish_ticks(&running), module.call_tools(&running));
    module.broker.close(TIMEOUT).await;
    true
}

/// Connects as an older SDK does: through one adapter, with the default deduplication store.
async fn connect_without_cutover(path: &Path, name: &str) -> Connection {
    let connection = mesh_sdk::connect_endpoint(CredentialProvider::from_file(path)).await.unwrap();
    let credential = Credential::parse(std::fs::read(path).unwrap()).unwrap();
    let dir = Path::new("state").join(credential.mesh().unwrap().as_str());
    std::fs::create_dir_all(&dir).unwrap();
    let (file, clock) = (dir.join(format!("n1.{name}.db")), Arc::clone(connection.clock()));
    let store = Store::open(file, clock, StoreOptions::default()).await.unwrap();
    connection.with_dedup_store(Arc::new(store))
}

struct Module {
    broker: Broker,
    log: LogWriter,
    config: Config,
}

impl Module {
    async fn publish(&self, event: &str, number: u64) -> Result<(), PublishError> {
        let (stream, started) = (format!("{}.{event}", self.config.name), now());
        // A handler that runs again publishes its follow-up event with the same ID.
        let id = format!("{stream}-{number}").parse().unwrap();
        let result = self.broker.publish(OutgoingEvent::try_from(event)?.id(id), &number).await;
        self.log.write(&match &result {
            Ok(published) => {
                let backend = published.sequence.map_or(Backend::RabbitMq, |_| Backend::Nats);
                Record::Published { stream, number, backend, started }
            }
            Err(error) => Record::PublishFailed(error.to_string()),
        });
        result.map(drop)
    }

    async fn handle(self: Arc<Self>, event: ReceivedEvent) -> Result<(), HandlerError> {
        if event.name.as_str() == "invalid" {
            return Err(HandlerError::reject("invalid on purpose"));
        }
        let (stream, number) = (format!("{}.{}", event.module, event.name), event.decode::<u64>()?);
        // A handler that waited for a confirm for every event would fall behind on a busy machine.
        if self.config.name == "shop" && number % 11 < 3 {
            self.publish("echo", number).await?;
        }
        self.log.write(&Record::Handled { stream, number, interrupted: event.interrupted });
        Ok(())
    }

    async fn publish_ticks(&self, running: &watch::Sender<bool>) {
        let mut ticks = interval(self.config.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while *running.borrow() {
            ticks.tick().await;
            if Path::new(TRAFFIC_FILE).exists() {
                // Numbers are timestamps, so they also increase across restarts. Errors are logged.
                drop(self.publish("tick", now()).await);
            } else {
                self.log.write(&Record::Idle);
            }
        }
    }

    async fn call_tools(&self, running: &watch::Sender<bool>) {
        let mut ticks = interval(self.config.interval * 5);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while *running.borrow() {
            ticks.tick().await;
            if Path::new(TRAFFIC_FILE).exists() {
                let (tool, number) = ((self.config.callee.as_str(), "double"), now());
                self.log.write(&match self.broker.request::<_, _, u64>(tool, &number).await {
                    Ok(reply) if reply == number * 2 => Record::Called,
                    other => Record::CallFailed(format!("{other:?}")),
                });
            }
        }
    }
}
