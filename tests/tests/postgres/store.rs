//! The deduplication store and the migrations.

use futures_util::future::try_join_all;
use mesh_conformance::adapter::dedup::{DedupHarness, PROCESSED, SUCCEEDED, key, status};
use mesh_core::dead_letter::DeadLetter;
use mesh_core::store::{DedupStatus, DedupStore, RunHistory};
use mesh_core::topology::StreamName;
use mesh_postgres::{Options, PostgresStore};
use mesh_tests::servers::Proxy;

use super::*;

struct Harness(PostgresServer);

#[async_trait::async_trait]
impl DedupHarness for Harness {
    async fn create() -> Self {
        Self(PostgresServer::launch().await.unwrap())
    }

    fn location(&self) -> String {
        self.0.url()
    }

    async fn open(url: String) -> Arc<dyn DedupStore> {
        Arc::new(open(&url).await)
    }
}

mesh_conformance::dedup_tests!(Harness);

async fn open(url: &str) -> PostgresStore {
    PostgresStore::open(&PgPool::connect(url).await.unwrap(), &Options::default()).await.unwrap()
}

#[tokio::test]
async fn concurrent_migrations_succeed_and_need_no_privileges_afterwards() {
    let server = PostgresServer::launch().await.unwrap();
    let pool = PgPool::connect(&server.url()).await.unwrap();
    try_join_all((0..8).map(|_| mesh_postgres::migrate(&pool))).await.unwrap();
    let grants = "CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA _mesh TO app;
        GRANT USAGE ON ALL SEQUENCES IN SCHEMA _mesh TO app;
        GRANT ALL ON ALL TABLES IN SCHEMA _mesh TO app";
    sqlx::raw_sql(grants).execute(&pool).await.unwrap();
    let store = open(&server.url().replace("postgres@", "app@")).await;
    store.finish(&key(1), SUCCEEDED).await.unwrap();
    assert!(store.is_shared());
}

#[tokio::test]
async fn older_schema_is_refused() {
    let server = PostgresServer::launch().await.unwrap();
    let pool = PgPool::connect(&server.url()).await.unwrap();
    mesh_postgres::migrate(&pool).await.unwrap();
    sqlx::raw_sql("TRUNCATE _mesh.migrations; INSERT INTO _mesh.migrations VALUES (1)")
        .execute(&pool)
        .await
        .unwrap();
    let error = mesh_postgres::migrate(&pool).await.unwrap_err().to_string();
    assert!(error.contains("schema version is 1, expected at least 2"), "{error}");
}

#[tokio::test]
async fn restart_of_the_database_is_not_a_crash_of_its_clients() {
    let mut server = PostgresServer::launch().await.unwrap();
    let proxy = Proxy::start(server.address()).await.unwrap();
    let pool = PgPool::connect(&server.url()).await.unwrap();
    let direct = Some(format!("postgres://postgres@{}", proxy.address()).parse().unwrap());
    let owner =
        PostgresStore::open(&pool, &Options { direct, ..Options::default() }).await.unwrap();
    let observer = open(&server.url()).await;
    owner.begin(&key(1), &RunHistory::default()).await.unwrap();
    // An outcome flushes the start to disk.
    owner.finish(&key(2), SUCCEEDED).await.unwrap();

    proxy.refuse(true).await.unwrap();
    server.kill();
    wait_until(async || !observer.is_connected() && !owner.is_connected()).await;
    server.start().await.unwrap();
    assert_eq!(status(&observer, 1).await, DedupStatus::Running);
    assert!(!owner.is_connected());
    assert_eq!(status(&open(&server.url()).await, 1).await, DedupStatus::Running);

    proxy.refuse(false).await.unwrap();
    assert_eq!(status(&owner, 1).await, DedupStatus::Changed(RunHistory::default()));
    assert_eq!(status(&owner, 2).await, PROCESSED);
}

#[tokio::test]
async fn records_outlive_events_and_dead_letters_and_are_then_pruned() {
    let server = PostgresServer::launch().await.unwrap();
    let pool = PgPool::connect(&server.url()).await.unwrap();
    let topology = mesh(STOCK).topology().unwrap();
    let age = |stream| topology.stream(stream).unwrap().max_age.unwrap();
    let options = Options { max_event_age: age(StreamName::Events), ..Options::default() };
    let store = PostgresStore::open(&pool, &options).await.unwrap();
    try_join_all((0..2500).map(async |n| store.finish(&key(n), SUCCEEDED).await)).await.unwrap();
    let days =
        "SELECT (extract(epoch FROM min(expires_at) - now()) / 86400)::bigint FROM _mesh.runs";
    let kept = Duration::from_hours(24 * count(&pool, days).await.unsigned_abs());
    assert_eq!(kept, age(StreamName::Events) * 2 + DeadLetter::SAFE_REPLAY_AGE);

    sqlx::query("UPDATE _mesh.runs SET expires_at = now()").execute(&pool).await.unwrap();
    store.finish(&key("new"), SUCCEEDED).await.unwrap();
    wait_for_count(&pool, "SELECT count(*) FROM _mesh.runs", 1).await;
}
