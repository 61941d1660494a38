//! Modules that use the SDK.

use std::future::ready;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mesh_core::event::EventId;
use mesh_core::port::{Clock as _, Connection};
use mesh_core::store::{DedupKey, DedupStore as _, Fingerprint, RunKey, RunOutcome};
use mesh_core::time::Timestamp;
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_postgres::PostgresStore;
use mesh_sdk::memory::InMemoryMesh;
use mesh_sdk::store::{Store, StoreOptions};
use mesh_sdk::{Broker, SubscribeOptions, ToolCall};
use mesh_transport_util::SystemClock;

use crate::Result;
use crate::load::{Client, Order, TIMEOUT};
use crate::project::manifest;
use crate::rows::Variant;

/// Returns the mesh of a ring of two modules.
pub(crate) fn pair(is_ordered: bool) -> Result<Mesh> {
    let delivery = format!("delivery.ordered = {is_ordered}");
    let parse = |index| ModuleManifest::parse("module.toml", &(manifest(index, 2) + &delivery));
    Ok(Mesh::on_one_node(&"n1".parse()?, [parse(0)?, parse(1)?])?)
}

/// Creates a store that has reached its capacity, so that each further event evicts an entry.
pub(crate) async fn fill_store(file: &Path) -> Result {
    let options = StoreOptions::default();
    let store = &Store::open(file, Arc::new(SystemClock::new()), options).await?;
    let record = async |millis| -> Result {
        let key = DedupKey {
            consumer: "n1_m1".parse()?,
            handler: "m0.placed".parse()?,
            module: "m0".parse()?,
            name: "placed".parse()?,
            event: EventId::v7(Timestamp::from_millis(millis), rand::random()),
        };
        let outcome = RunOutcome::Succeeded(Fingerprint::from_bits(i64::MAX));
        Ok(store.finish(&RunKey { key, replay: None }, outcome).await?)
    };
    let now = SystemClock::new().now().as_millis();
    let times = now - i64::try_from(options.dedup.capacity)?..now;
    stream::iter(times).map(Ok).try_for_each_concurrent(256, record).await?;
    store.close().await;
    Ok(())
}

/// How modules reach their broker.
pub(crate) enum Connector<'a> {
    Memory(&'a InMemoryMesh),
    /// The directory of the credential files.
    Credentials(&'a Path),
}

impl Connector<'_> {
    pub(crate) async fn connect(&self, name: &str, stores: Option<&Path>) -> Result<Connection> {
        let mut connection = match self {
            Connector::Memory(mesh) => mesh.module(&"n1".parse()?, &name.parse()?)?,
            Connector::Credentials(dir) => {
                mesh_sdk::connect_without_store(dir.join(format!("n1.{name}.json"))).await?
            }
        };
        if let Some(dir) = stores {
            let file = dir.join(format!("n1.{name}.db"));
            let clock = Arc::clone(connection.clock());
            let store = Store::open(file, clock, StoreOptions::default()).await?;
            connection = connection.with_dedup_store(Arc::new(store));
        }
        Ok(connection)
    }
}

/// A ring of modules, each with its own connection.
pub(crate) struct Ring {
    modules: Vec<Broker>,
    /// Operations start at one of this many modules, chosen at random.
    senders: usize,
}

impl Ring {
    /// Starts `count` modules. Each opens a SQLite store in `stores`, as `mesh_sdk::connect` does in
    /// the state directory, or deduplicates in memory if `stores` is `None`.
    pub(crate) async fn start(
        connector: &Connector<'_>,
        stores: Option<&Path>,
        count: usize,
    ) -> Result<Self> {
        let starts = stream::iter(0..count).map(|index| async move {
            let connection = connector.connect(&format!("m{index}"), stores).await?;
            start_module(connection, index, count).await
        });
        Ok(Self { modules: starts.buffered(16).try_collect().await?, senders: count })
    }

    /// Makes the first module the only sender.
    pub(crate) fn with_one_sender(self) -> Self {
        Self { senders: 1, ..self }
    }

    pub(crate) async fn close(&self) {
        stream::iter(&self.modules)
            .for_each_concurrent(16, async |module| _ = module.close(TIMEOUT).await)
            .await;
    }
}

async fn start_module(connection: Connection, index: usize, count: usize) -> Result<Broker> {
    let manifest = ModuleManifest::parse("module.toml", &manifest(index, count))?;
    let broker = Broker::builder(connection).manifest(&manifest).build()?;
    let echo = |call: ToolCall| ready(call.decode::<Order>());
    broker.handle("echo", echo).await?;
    let pattern = format!("m{}.placed", (index + count - 1) % count);
    broker.subscribe(pattern.as_str(), handle).await?;
    Ok(broker)
}

async fn handle(event: mesh_sdk::ReceivedEvent) -> std::result::Result<(), mesh_sdk::HandlerError> {
    event.decode::<Order>()?.handled();
    Ok(())
}

/// A publisher, and an ordered module for which all events have the same key.
pub(crate) struct OrderedPair {
    sender: Broker,
    _receiver: Broker,
}

impl OrderedPair {
    pub(crate) async fn start(
        connector: &Connector<'_>,
        stores: &Path,
        variant: Variant,
        database: &str,
    ) -> Result<Self> {
        let is_shared = variant == Variant::SdkShared;
        let delivery = format!("delivery = {{ ordered = true, shared_store = {is_shared} }}");
        let manifest = ModuleManifest::parse("module.toml", &(manifest(1, 2) + &delivery))?;
        let mut receiver = Broker::builder(connector.connect("m1", Some(stores)).await?);
        if variant == Variant::SdkPostgres {
            let pool = sqlx::PgPool::connect(database).await?;
            let store = PostgresStore::open(&pool, &mesh_postgres::Options::default()).await?;
            receiver = receiver.dedup_store(Arc::new(store));
        }
        let receiver = receiver.manifest(&manifest).build()?;
        let options = SubscribeOptions::try_from("m0.placed")?.ordered_by(|_| "key");
        receiver.subscribe(options, handle).await?;
        let sender = Broker::builder(connector.connect("m0", None).await?).build()?;
        Ok(Self { sender, _receiver: receiver })
    }
}

#[async_trait]
impl Client for OrderedPair {
    async fn publish(&self, order: &Order) -> Result {
        self.sender.publish("placed", order).await?;
        Ok(())
    }
}

#[async_trait]
impl Client for Ring {
    async fn publish(&self, order: &Order) -> Result {
        let sender = rand::random_range(0..self.senders);
        self.modules[sender].publish("placed", order).await?;
        Ok(())
    }

    async fn call(&self, order: &Order) -> Result<Order> {
        let sender = rand::random_range(0..self.senders);
        let callee = format!("m{}", (sender + 1) % self.modules.len());
        Ok(self.modules[sender].request((callee.as_str(), "echo"), order).await?)
    }
}
