//! A small mesh under steady load, for `mesh demo` and the seeded simulation.

use std::collections::BTreeMap;
use std::error::Error;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::event::EventPattern;
use mesh_core::identity::Principal;
use mesh_core::port::Clock;
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_sdk::{Broker, ReceivedEvent, SubscribeOptions, ToolCall};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::task::JoinSet;

use super::{Checker, Rehearsal, Totals};

const MANIFESTS: [&str; 4] = [
    "name = 'shop'\nemits = ['order.placed']\ncalls = ['stock.count']",
    "name = 'stock'\ntools = [{ name = 'count', description = 'Returns the stock.' }]",
    "name = 'billing'\nconsumes = ['shop.order.placed']\nemits = ['invoice.sent']\n\
     delivery = { ordered = true }",
    "name = 'mail'\nconsumes = ['shop.order.placed', 'billing.invoice.sent']\n\
     delivery = { max_in_flight = 16, ordered = true }",
];
const ORDER_INTERVAL: Duration = Duration::from_millis(20);
const CALL_INTERVAL: Duration = Duration::from_millis(100);
const HANDLER_TIME: Duration = Duration::from_millis(7);
/// Long enough for every redelivery of an unacknowledged event.
const DRAIN_TIME: Duration = Duration::from_secs(120);

type BoxError = Box<dyn Error + Send + Sync>;

/// Four modules that exchange events and tool calls, and log them in a [`Checker`].
///
/// `shop` publishes 50 orders a second and calls `stock` 10 times a second. `billing` publishes an
/// invoice for each order, and `mail` handles both kinds of event. Run it on virtual time.
#[derive(Debug)]
pub struct Traffic {
    rehearsal: Rehearsal,
    log: Arc<Mutex<Log>>,
    processes: BTreeMap<Principal, Vec<(Broker, JoinSet<()>)>>,
    started: u64,
    /// The number of additional processes of each consuming module.
    pub(super) standbys: usize,
    /// The factor by which the modules are slower than documented.
    pub(super) slowdown: u32,
}

/// The result of [`Traffic`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct TrafficTotals {
    /// The counts of events.
    #[serde(flatten)]
    pub events: Totals,
    /// The number of publishes that returned an error.
    pub failed_publishes: u64,
    /// The number of completed tool calls.
    pub calls: u64,
    /// The number of those calls that failed.
    pub failed_calls: u64,
}

#[derive(Debug, Default)]
struct Log {
    checker: Checker,
    last_number: u64,
    totals: TrafficTotals,
    is_stopping: bool,
}

impl Traffic {
    /// Returns the mesh of the four modules.
    ///
    /// # Errors
    /// Fails if a built-in manifest is invalid.
    pub fn mesh() -> Result<Mesh, BoxError> {
        let parse = |text| ModuleManifest::parse("module.toml", &format!("version = '1'\n{text}"));
        let manifests: Result<Vec<_>, _> = MANIFESTS.into_iter().map(parse).collect();
        Ok(Mesh::on_one_node(&"n1".parse()?, manifests?)?)
    }

    /// Creates the traffic for a rehearsal of [`mesh`](Self::mesh). No module is running yet.
    #[must_use]
    pub fn new(rehearsal: Rehearsal) -> Self {
        let (log, processes, started) = Default::default();
        Self { rehearsal, log, processes, started, standbys: 0, slowdown: 1 }
    }

    /// Starts the modules that are not running.
    ///
    /// # Errors
    /// Fails if a module cannot connect or subscribe.
    pub async fn start(&mut self) -> Result<(), BoxError> {
        let mesh = self.rehearsal.source().mesh().clone();
        for instance in mesh.instances() {
            let manifest = &mesh.module(&instance.module).ok_or("unknown module")?.manifest;
            let principal = Principal::from(instance);
            if self.processes.contains_key(&principal) {
                continue;
            }
            let standbys = if manifest.consumes.is_empty() { 0 } else { self.standbys };
            for _ in 0..=standbys {
                let connection = self.rehearsal.connect(principal.clone())?;
                let clock = Arc::clone(connection.clock());
                let log = Arc::clone(&self.log);
                let slowdown = self.slowdown;
                self.started += 1;
                let broker =
                    Broker::builder(connection).manifest(manifest).seed(self.started).build()?;
                let module = Module { broker: broker.clone(), clock, log, slowdown };
                let tasks = module.start(manifest).await?;
                self.processes.entry(principal.clone()).or_default().push((broker, tasks));
            }
        }
        Ok(())
    }

    /// Ends a module's processes without settling their deliveries.
    #[cfg(test)]
    pub(super) async fn crash(&mut self, principal: &Principal) {
        self.rehearsal.source().broker().disconnect(principal);
        self.rehearsal.target().broker().disconnect(principal);
        for (broker, tasks) in self.processes.remove(principal).unwrap_or_default() {
            drop(tasks);
            broker.close(Duration::ZERO).await;
        }
    }

    /// Stops publishing and calling, gives the handlers two minutes, and returns the totals.
    pub async fn finish(self) -> TrafficTotals {
        self.log.lock().is_stopping = true;
        self.rehearsal.target().controller().clock().sleep(DRAIN_TIME).await;
        for (broker, _) in self.processes.values().flatten() {
            broker.close(Duration::ZERO).await;
        }
        let log = self.log.lock();
        TrafficTotals { events: log.checker.totals(), ..log.totals }
    }
}

#[derive(Clone)]
struct Module {
    broker: Broker,
    clock: Arc<dyn Clock>,
    slowdown: u32,
    log: Arc<Mutex<Log>>,
}

impl Module {
    async fn start(self, manifest: &ModuleManifest) -> Result<JoinSet<()>, BoxError> {
        for filter in EventPattern::minimal_filters(&manifest.consumes) {
            let module = self.clone();
            let name = manifest.name.to_string();
            let options = SubscribeOptions::new(filter).ordered_by(|event| event.module.clone());
            let handler = move |event: ReceivedEvent| {
                let module = module.clone();
                let name = name.clone();
                async move {
                    module.tick(HANDLER_TIME).await;
                    if name == "billing" {
                        module.publish("billing", "invoice.sent", &["mail"]).await;
                    }
                    let publisher = event.module.as_str();
                    let number = event.decode()?;
                    module.log.lock().checker.handled(&name, publisher, number, event.interrupted);
                    Ok(())
                }
            };
            self.broker.subscribe(options, handler).await?;
        }
        let mut tasks = JoinSet::new();
        match manifest.name.as_str() {
            "stock" => self.broker.handle("count", |_: ToolCall| ready(Ok(7))).await?,
            "shop" => {
                tasks.spawn(self.clone().place_orders());
                tasks.spawn(self.call_stock());
            }
            _ => {}
        }
        Ok(tasks)
    }

    async fn publish(&self, publisher: &str, event: &str, consumers: &[&str]) {
        let number = {
            let mut log = self.log.lock();
            log.last_number += 1;
            log.last_number
        };
        let result = self.broker.publish(event, &number).await;
        let mut log = self.log.lock();
        match result {
            Ok(_) => log.checker.published(publisher, number, consumers.iter().copied()),
            Err(error) => {
                tracing::warn!(publisher, %error, "publish failed");
                log.totals.failed_publishes += 1;
            }
        }
    }

    /// Sleeps, and returns whether the traffic should continue.
    async fn tick(&self, interval: Duration) -> bool {
        self.clock.sleep(interval * self.slowdown).await;
        !self.log.lock().is_stopping
    }

    async fn place_orders(self) {
        while self.tick(ORDER_INTERVAL).await {
            self.publish("shop", "order.placed", &["billing", "mail"]).await;
        }
    }

    async fn call_stock(self) {
        while self.tick(CALL_INTERVAL).await {
            let reply = self.broker.request::<_, _, u32>(("stock", "count"), "lamp").await;
            let totals = &mut self.log.lock().totals;
            totals.calls += 1;
            totals.failed_calls += u64::from(reply.is_err());
        }
    }
}
