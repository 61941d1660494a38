//! The program that every module runs. It uses the SDK's defaults and knows nothing of a cutover.
//!
//! An event's data is `[stream, number]`, and the stream is its ordering key.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use mesh_core::credential::Credential;
use mesh_core::port::Connection;
use mesh_core::tool::ToolFailure;
use mesh_manifest::ModuleManifest;
use mesh_sdk::store::{Store, StoreOptions};
use mesh_sdk::{
    Broker, CredentialProvider, HandlerError, Handlers, OutgoingEvent, PublishError, ReceivedEvent,
    SubscribeOptions, ToolCall,
};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing_subscriber::filter::LevelFilter;

use super::POLL_INTERVAL;
use super::log::{Backend, LogWriter, Record, now};
use crate::amqp::TIMEOUT;

/// The environment variable that holds a module's [`Config`] as JSON.
pub(super) const CONFIG_VARIABLE: &str = "MESH_CUTOVER_MODULE";
/// Modules publish and call tools while this file exists.
pub(super) const TRAFFIC_FILE: &str = "traffic";
/// The idle publisher deletes this file and publishes one event.
pub(super) const PING_FILE: &str = "ping";

const SLOW_HANDLER: Duration = Duration::from_secs(4);
const SLOW_CALL: Duration = Duration::from_secs(4);
/// One second, in the unit of [`now`].
const SECOND: u64 = 1_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Role {
    /// Publishes, handles events, and calls and serves tools.
    Ring,
    /// The second process of a module in the ring. It only handles events and serves tools.
    Replica,
    ConsumeOnly,
    IdlePublisher,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Config {
    pub(super) name: String,
    /// The name of the module, followed by `-2` for its second process.
    pub(super) process: String,
    pub(super) role: Role,
    pub(super) ordered: bool,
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
        let Self { name, consumes, callee, ordered, .. } = self;
        let consumer = format!("consumes = {consumes:?}\ndelivery.ordered = {ordered}");
        let body = match self.role {
            Role::ConsumeOnly => consumer,
            Role::IdlePublisher => "emits = ['ping']".to_owned(),
            Role::Ring | Role::Replica => format!(
                "{consumer}\nemits = ['tick', 'echo', 'invalid', 'slow', 'flaky']\n\
                 calls = ['{callee}.double']\n\
                 tools = [{{ name = 'double', description = 'Doubles a number after a delay.' }}]"
            ),
        };
        format!("name = '{name}'\nversion = '1'\n{body}\n")
    }
}

/// Runs a module until `SIGTERM` if a [`Rig`](super::Rig) started this process, and returns whether
/// it did.
pub async fn run_module() -> bool {
    let Ok(config) = env::var(CONFIG_VARIABLE) else { return false };
    let config: Config = serde_json::from_str(&config).unwrap();
    tracing_subscriber::fmt().with_max_level(LevelFilter::WARN).with_ansi(false).init();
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

    if matches!(module.config.role, Role::Ring | Role::Replica) {
        module.broker.handle("double", double).await.unwrap();
    }
    if !module.config.consumes.is_empty() {
        module.broker.subscribe_all(module.handlers()).await.unwrap();
    }
    if module.config.name == "shop" {
        module.broker.publish("invalid", &("shop.invalid", 0)).await.unwrap();
    }

    let running = watch::Sender::new(true);
    let stop = async {
        terminate.recv().await;
        running.send_replace(false);
    };
    tokio::join!(stop, module.log_health(&running), module.generate_traffic(&running));
    module.broker.close(TIMEOUT).await;
    true
}

async fn double(call: ToolCall) -> Result<u64, ToolFailure> {
    let (number, delay) = call.decode::<(u64, Duration)>()?;
    sleep(delay).await;
    Ok(number * 2)
}

/// Returns whether the `flaky` event with this publish time fails now. Every fourth one fails for
/// 5 s. The others never do, so only an ordering key keeps them from overtaking it.
fn is_failing(published: u64) -> bool {
    (published / SECOND).is_multiple_of(4) && now() < published + 5 * SECOND
}

/// Connects as an older SDK does: through one adapter, with the default deduplication store.
async fn connect_without_cutover(path: &Path, name: &str) -> Connection {
    let connection = mesh_sdk::connect_endpoint(CredentialProvider::from_file(path)).await.unwrap();
    let credential = Credential::parse(fs::read(path).unwrap()).unwrap();
    let dir = Path::new("state").join(name).join(credential.mesh().unwrap().as_str());
    fs::create_dir_all(&dir).unwrap();
    let file = dir.join(format!("n1.{name}.db"));
    let clock = Arc::clone(connection.clock());
    let store = Store::open(file, clock, StoreOptions::default()).await.unwrap();
    connection.with_dedup_store(Arc::new(store))
}

struct Module {
    broker: Broker,
    log: LogWriter,
    config: Config,
}

impl Module {
    fn handlers(self: &Arc<Self>) -> Handlers {
        let mut handlers = Handlers::new();
        for stream in &self.config.consumes {
            let mut options = SubscribeOptions::try_from(stream.as_str()).unwrap();
            if self.config.ordered {
                options = options.ordered_by_pointer("/0".parse().unwrap());
            }
            let module = Arc::clone(self);
            handlers = handlers.on(options, move |event| Arc::clone(&module).handle(event));
        }
        handlers
    }

    async fn publish(&self, event: &str, number: u64) -> Result<(), PublishError> {
        let stream = format!("{}.{event}", self.config.name);
        let started = now();
        // A handler that runs again publishes its follow-up event with the same ID.
        let id = format!("{stream}-{number}").parse().unwrap();
        let data = (&stream, number);
        let result = self.broker.publish(OutgoingEvent::try_from(event)?.id(id), &data).await;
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
        let started = now();
        let (stream, number) = event.decode::<(String, u64)>()?;
        match event.name.as_str() {
            "invalid" => return Err(HandlerError::reject("invalid on purpose")),
            "flaky" if is_failing(number) => {
                return Err(HandlerError::retry_after("too early", Duration::from_secs(1)));
            }
            "slow" => sleep(SLOW_HANDLER).await,
            _ => {}
        }
        // A handler that waited for a confirm for every event would fall behind on a busy machine.
        if self.config.name == "shop" && number % 11 < 3 {
            self.publish("echo", number).await?;
        }
        self.log.write(&Record::Handled {
            stream,
            number,
            interrupted: event.interrupted,
            started,
        });
        Ok(())
    }

    async fn log_health(&self, running: &watch::Sender<bool>) {
        let mut logged = None;
        while *running.borrow() {
            let healthy = self.broker.health().is_healthy();
            if logged.replace(healthy) != Some(healthy) {
                self.log.write(&Record::Health { process: self.config.process.clone(), healthy });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn generate_traffic(&self, running: &watch::Sender<bool>) {
        match self.config.role {
            Role::Ring => {
                let fast_calls = self.call_tool(Duration::ZERO, running);
                let slow_calls = async {
                    if self.config.name == "shop" {
                        self.call_tool(SLOW_CALL, running).await;
                    }
                };
                tokio::join!(self.publish_ticks(running), fast_calls, slow_calls);
            }
            Role::IdlePublisher => {
                while *running.borrow() {
                    if fs::remove_file(PING_FILE).is_ok() {
                        drop(self.publish("ping", now()).await);
                    }
                    sleep(POLL_INTERVAL).await;
                }
            }
            Role::Replica | Role::ConsumeOnly => {}
        }
    }

    async fn publish_ticks(&self, running: &watch::Sender<bool>) {
        let mut last_second = 0;
        let mut ticks = interval(self.config.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while *running.borrow() {
            ticks.tick().await;
            if Path::new(TRAFFIC_FILE).exists() {
                // Numbers are timestamps, so they also increase across restarts. Errors are logged.
                drop(self.publish("tick", now()).await);
                if self.config.name == "shop" && now() / SECOND > last_second {
                    last_second = now() / SECOND;
                    drop(self.publish("flaky", now()).await);
                    drop(self.publish("slow", now()).await);
                }
            } else {
                self.log.write(&Record::Idle);
            }
        }
    }

    async fn call_tool(&self, delay: Duration, running: &watch::Sender<bool>) {
        let mut ticks = interval(self.config.interval * 5);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while *running.borrow() {
            ticks.tick().await;
            if Path::new(TRAFFIC_FILE).exists() {
                let tool = (self.config.callee.as_str(), "double");
                let number = now();
                let input = (number, delay);
                self.log.write(&match self.broker.request::<_, _, u64>(tool, &input).await {
                    Ok(reply) if reply == number * 2 => Record::Called,
                    other => Record::CallFailed(format!("{other:?}")),
                });
            }
        }
    }
}
