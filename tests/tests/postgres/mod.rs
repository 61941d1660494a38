//! `mesh-postgres` on a real PostgreSQL and the in-memory broker. The tests of the SDK, of the guides
//! and of the cutover use it with real brokers.

mod delayed;
mod inbox;
mod outbox;
mod pgbouncer;
mod statements;
mod store;
mod test_mesh;

use std::sync::Arc;
use std::time::Duration;

use mesh_core::port::Connection;
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_postgres::Outbox;
use mesh_sdk::ReceivedEvent;
use mesh_sdk::memory::InMemoryMesh;
use mesh_service::{Context, Event, Handle, Result, Service};
use mesh_testkit::fixtures::{module_name, node};
use mesh_tests::servers::PostgresServer;
use mesh_tests::wait::wait_until;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sqlx::PgPool;

const SHOP: &str = "name = 'shop'\nversion = '1'\nemits = ['placed']";
const STOCK: &str =
    "name = 'stock'\nversion = '1'\nemits = ['reserved', 'noted']\nconsumes = ['shop.placed']";
const AUDIT: &str =
    "name = 'audit'\nversion = '1'\nconsumes = ['stock.>']\ndelivery.ordered = true";

#[derive(Serialize, Deserialize)]
struct Placed(i32);

impl Event for Placed {
    const NAME: &str = "shop.placed";
}

#[derive(Serialize)]
struct Reserved(i32);

impl Event for Reserved {
    const NAME: &str = "stock.reserved";
}

/// A number and some padding.
#[derive(Serialize)]
struct Noted(i32, String);

impl Event for Noted {
    const NAME: &str = "stock.noted";
}

#[derive(Deserialize)]
struct Any(serde::de::IgnoredAny);

impl Event for Any {
    const NAME: &str = "stock.>";
}

fn mesh(stock: &str) -> Mesh {
    let parse = |text| ModuleManifest::parse("module.toml", text).unwrap();
    Mesh::on_one_node(&node("n1"), [SHOP, stock, AUDIT].map(parse)).unwrap()
}

fn stock<S: Send + Sync + 'static>() -> Service<S> {
    Service::new("stock").emits::<Reserved>().emits::<Noted>()
}

type Events = Arc<Mutex<Vec<ReceivedEvent>>>;

/// A database with the table `effects`, and a mesh that records the events of `stock`.
struct Fixture {
    pool: PgPool,
    server: PostgresServer,
    mesh: InMemoryMesh,
    events: Events,
    _audit: Handle,
}

impl Fixture {
    async fn start() -> Self {
        async fn record(context: Context<Events>, _: Any) -> Result {
            context.state().lock().extend(context.request().event().cloned());
            Ok(())
        }
        let server = PostgresServer::launch().await.unwrap();
        let pool = PgPool::connect(&server.url()).await.unwrap();
        sqlx::query("CREATE TABLE effects (number integer)").execute(&pool).await.unwrap();
        let mesh = InMemoryMesh::start(mesh(STOCK)).await.unwrap();
        let events = Events::default();
        let audit = Service::new("audit").on_ordered(record, |_| 0).with_state(Arc::clone(&events));
        let connection = mesh.module(&node("n1"), &module_name("audit")).unwrap();
        Self { pool, server, mesh, events, _audit: audit.start_on(connection).await.unwrap() }
    }

    fn connect(&self, module: &str) -> Connection {
        self.mesh.module(&node("n1"), &module_name(module)).unwrap()
    }

    async fn attach(&self, service: Service) -> (Service, Outbox) {
        mesh_postgres::attach(service, &self.pool).await.unwrap()
    }

    /// Starts a replica of `stock`.
    async fn run(&self, service: Service) -> (Handle, Outbox) {
        let (service, outbox) = self.attach(service).await;
        (service.start_on(self.connect("stock")).await.unwrap(), outbox)
    }

    /// Waits for `count` events, and returns the numbers of all events in the order of the stream.
    async fn published(&self, count: usize) -> Vec<i64> {
        // A large backlog may take long, as long as it makes progress.
        for expected in 1..=count {
            wait_until(async || self.events.lock().len() >= expected).await;
        }
        let number = |event: &ReceivedEvent| {
            let data: serde_json::Value = event.decode().unwrap();
            data.get(0).unwrap_or(&data).as_i64().unwrap()
        };
        self.events.lock().iter().map(number).collect()
    }
}

async fn count(pool: &PgPool, sql: &'static str) -> i64 {
    sqlx::query_scalar(sql).fetch_one(pool).await.unwrap()
}

/// Polls a query until it returns `expected`.
async fn wait_for_count(pool: &PgPool, sql: &'static str, expected: i64) {
    wait_until(async || count(pool, sql).await == expected).await;
}
