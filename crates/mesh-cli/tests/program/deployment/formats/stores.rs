//! The databases of services and gateways.

use std::sync::Arc;

use mesh_conformance::adapter::dedup::{PROCESSED, SUCCEEDED, key};
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::mx::Profile;
use mesh_core::port::Position;
use mesh_core::store::{
    DedupStatus, DedupStore, Fingerprint, KeyValue, RunFailure, RunHistory, RunKey, RunOutcome,
};
use mesh_core::time::Timestamp;
use mesh_core::topology::StreamName;
use mesh_federation::ComponentHost;
use mesh_federation::lease::{FederationFacade, FederationOptions};
use mesh_federation::security::Signer;
use mesh_federation::session::SessionDirectory;
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_postgres::{PostgresStore, PublishOptions};
use mesh_sdk::memory::InMemoryMesh;
use mesh_service::{Event, Service};
use mesh_simulation::clock::ManualClock;
use mesh_store::Store;
use mesh_tests::servers::{PostgresServer, install};
use mesh_transport_mem::InMemoryExactBroker;
use sqlx::PgPool;

use super::*;

/// The time for SQLite stores, so that their entries never expire.
const NOW: Timestamp = Timestamp::from_millis(1_800_000_000_000);
/// SQLite has another kind of key for a UUIDv7.
const HANDLED: [&str; 2] = ["order-1", "01a3185c-5000-7000-8000-000000000000"];

async fn open_sqlite(project: &Project) -> Store {
    let clock = Arc::new(ManualClock::starting_at(NOW));
    Store::open(project.path("store.db"), clock, <_>::default()).await.unwrap()
}

fn failed_runs() -> [RunKey; 2] {
    [None, Some(7)].map(|replay| RunKey { replay, ..key("order-2") })
}

fn failure() -> RunOutcome {
    RunOutcome::Failed(RunFailure { error: "no stock".into(), retry_at: Some(NOW), delay_ms: 500 })
}

async fn record_runs(store: &dyn DedupStore) {
    let successes = HANDLED.map(|id| (key(id), SUCCEEDED));
    for (run, outcome) in successes.into_iter().chain(failed_runs().map(|run| (run, failure()))) {
        store.begin(&run, &RunHistory::default()).await.unwrap();
        store.finish(&run, outcome).await.unwrap();
    }
}

async fn assert_runs(store: &dyn DedupStore) {
    let status = async |run| store.begin(&run, &RunHistory::default()).await.unwrap();
    for id in HANDLED {
        // 0.1.0 has no fingerprints.
        let expected = [PROCESSED, DedupStatus::Processed(Fingerprint::UNKNOWN)];
        assert!(expected.contains(&status(key(id)).await), "{id}");
    }
    store.finish(&key("new"), SUCCEEDED).await.unwrap();
    assert_eq!(status(key("new")).await, PROCESSED);
    let history = RunHistory::default().after(failure()).unwrap();
    for run in failed_runs() {
        assert_eq!(status(run).await, DedupStatus::Changed(history.clone()));
    }
}

#[tokio::test]
async fn sqlite_store_remembers_handled_and_failed_events() {
    let record = async |project: &Project| record_runs(&open_sqlite(project).await).await;
    for (project, _) in releases("deduplication.txt", record).await {
        assert_runs(&open_sqlite(&project).await).await;
    }
}

#[derive(serde::Serialize)]
struct Sent(&'static str);

impl Event for Sent {
    const NAME: &str = "mail.sent";
}

async fn record_postgres(project: &Project) {
    let server = PostgresServer::launch().await.unwrap();
    let pool = PgPool::connect(&server.url()).await.unwrap();
    record_runs(&PostgresStore::open(&pool, &<_>::default()).await.unwrap()).await;
    let service = Service::<()>::new("mail").emits::<Sent>();
    let (_, outbox) = mesh_postgres::attach(service, &pool).await.unwrap();
    outbox.publish(&mut pool.acquire().await.unwrap(), "key", &Sent("letter")).await.unwrap();
    let later = PublishOptions::new().at(std::time::UNIX_EPOCH);
    let mut connection = pool.acquire().await.unwrap();
    outbox.publish_with(&mut connection, "key", &Sent("reminder"), later).await.unwrap();

    let mut pg_dump = Command::new(install::find_postgres().unwrap().join("pg_dump"));
    let dump = pg_dump.args(["--inserts", "--no-owner", &server.url()]).output().unwrap();
    // Comments, commands for psql, and a setting that PostgreSQL 14 lacks.
    let omitted = ["\n", "--", "\\", "SET transaction_timeout"];
    let dump = text(&dump.stdout);
    let lines = dump.split_inclusive('\n');
    let lines = lines.filter(|line| !omitted.iter().any(|start| line.starts_with(start)));
    project.write("dump.sql", String::from_iter(lines));
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn postgres_remembers_events_and_publishes_its_outbox() {
    for (project, _) in releases("postgres.txt", record_postgres).await {
        let server = PostgresServer::launch().await.unwrap();
        let pool = PgPool::connect(&server.url()).await.unwrap();
        // The recorded runs may have expired since.
        let restore = project.read("dump.sql")
            + "RESET ALL; UPDATE _mesh.runs SET expires_at = now() + interval '1 day'";
        sqlx::raw_sql(sqlx::AssertSqlSafe(restore)).execute(&pool).await.unwrap();
        assert_runs(&PostgresStore::open(&pool, &<_>::default()).await.unwrap()).await;

        let node = "n1".parse().unwrap();
        let manifest = ModuleManifest::parse("mail.toml", MAIL).unwrap();
        let mesh =
            InMemoryMesh::start(Mesh::on_one_node(&node, [manifest]).unwrap()).await.unwrap();
        let service = Service::<()>::new("mail").emits::<Sent>();
        let (service, _) = mesh_postgres::attach(service, &pool).await.unwrap();
        let connection = mesh.module(&node, &"mail".parse().unwrap()).unwrap();
        let _running = service.start_on(connection).await.unwrap();
        let admin = mesh.controller().require_log().unwrap();
        let has_delayed = project.read("dump.sql").contains("_mesh.delayed");
        let bodies = [r#""letter""#, r#""reminder""#];
        for (from, body) in (1..).zip(&bodies[..=usize::from(has_delayed)]) {
            let read = || admin.read(StreamName::Events, Position::Next { from, filter: None });
            let event = wait_until(async || read().await.unwrap()).await.message;
            assert_eq!(event.subject().as_str(), "mesh.events.mail.sent");
            assert_eq!(text(event.payload()), *body);
        }
    }
}

/// Starts the parts of a gateway that keep state, and returns them with a connection to their bus.
async fn start_gateway(project: &Project) -> (FederationFacade, SessionDirectory, Connection) {
    let store = open_sqlite(project).await;
    let bucket = async |name: &str| {
        let bucket = store.key_value(&name.parse().unwrap(), <_>::default()).await.unwrap();
        Some(Arc::new(bucket) as Arc<dyn KeyValue>)
    };
    let clock = Arc::new(ManualClock::starting_at(NOW));
    let bus = InMemoryExactBroker::new(clock.clone());
    let connect = || bus.connect(Principal::Gateway { name: "g1".parse().unwrap() });
    let host = ComponentHost::new("acme".parse().unwrap(), connect(), <_>::default());
    let mut options = FederationOptions { store: bucket("leases").await, ..<_>::default() };
    options.failover.gateway = Some("g1".into());
    let leases = FederationFacade::start(&host, connect(), options).await.unwrap();
    let sessions = SessionDirectory::open(clock, <_>::default(), bucket("sessions").await);
    (leases, sessions.await.unwrap(), connect())
}

async fn record_gateway(project: &Project) {
    const SUBSCRIBE: &str = r#"{"correlationId": "1",
        "replyTo": "mx/1/acme/_reply.00000000000000000000000000000001",
        "params": {"sourcePath": "stock.emits.gone", "sinkPath": "window.emits.gone"},
        "_mx": {"fromRealm": "shop", "incomingProfile": "mxenv1"}}"#;
    project.ok(&["federation keygen key.pem"]);
    let (leases, sessions, bus) = start_gateway(project).await;
    sessions.register("ada", &"shop".parse().unwrap(), Profile::MxEnv1).await.unwrap();
    let topic = "mx/1/acme/_federation.accepts.subscribe".parse().unwrap();
    bus.transport().publish(Message::new(topic, SUBSCRIBE), <_>::default()).await.unwrap();
    wait_until(async || leases.status().leases == 1).await;
    leases.close(TIMEOUT).await;
}

#[tokio::test]
async fn gateway_keeps_its_key_leases_and_sessions() {
    for (project, _) in releases("gateway.txt", record_gateway).await {
        Signer::eddsa_pem("acme".parse().unwrap(), "kid", &project.read("key.pem")).unwrap();
        let (leases, sessions, _) = start_gateway(&project).await;
        assert_eq!((leases.status().leases, sessions.lookup("ada").len()), (1, 1));
    }
}
