//! The guides to the outbox and to delayed events, and the clients' own tests on PostgreSQL.

use mesh_tests::servers::{PgBouncer, PostgresServer};
use sqlx::PgPool;

use super::*;

const GUIDES: [&str; 4] = [
    include_str!("../../../../../docs/guides/outbox.md"),
    include_str!("../../../../../docs/guides/delayed-events.md"),
    include_str!("../../../../../docs/guides/batches.md"),
    include_str!("../../../../../docs/guides/rate-limit.md"),
];

/// A directory with the guides' code, a broker and a database.
pub(super) struct Site {
    pub(super) bus: Bus,
    pub(super) pool: PgPool,
    pub(super) database: PostgresServer,
    _server: NatsServer,
}

impl Site {
    pub(super) async fn start() -> Self {
        let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
        let database = PostgresServer::launch().await.unwrap();
        let pool = PgPool::connect(&database.url()).await.unwrap();
        let schema =
            "CREATE TABLE reservations (id integer); CREATE TABLE orders (id integer PRIMARY KEY)";
        sqlx::raw_sql(schema).execute(&pool).await.unwrap();
        let bus = Bus::new(server.url());
        for guide in GUIDES {
            write_files(guide, bus.dir.path());
        }
        Self { bus, pool, database, _server: server }
    }

    /// Returns the command line with `DATABASE_URL`.
    pub(super) fn with_url(&self, line: &[OsString]) -> Vec<OsString> {
        [&command_line("env", &format!("DATABASE_URL={}", self.database.url())), line].concat()
    }

    pub(super) async fn count(&self, sql: &'static str) -> i64 {
        sqlx::query_scalar(sql).fetch_one(&self.pool).await.unwrap()
    }

    /// Runs a guide's `stock`, whose handler gets one order twice.
    pub(super) async fn assert_reserves_once(&self, line: &[OsString]) {
        let reset = "DROP SCHEMA IF EXISTS _mesh CASCADE; DELETE FROM reservations";
        sqlx::raw_sql(reset).execute(&self.pool).await.unwrap();
        let mut stock = self.bus.start_until_subscribed(&self.with_url(line)).await;
        for runs in 1..=2 {
            self.bus.mesh(r#"event publish shop.order.placed {"id":7} --id order-7"#);
            wait_until(async || self.bus.read("stdout").matches("order 7\n").count() == runs).await;
            // This is the state after a crash between the commit and the store's record.
            let unfinished = "SELECT count(*) FROM _mesh.runs WHERE NOT processed";
            wait_until(async || self.count(unfinished).await == 0).await;
            sqlx::query("DELETE FROM _mesh.runs").execute(&self.pool).await.unwrap();
        }
        wait_until(async || self.count("SELECT count(*) FROM _mesh.outbox").await == 0).await;
        assert!(stock.signal_group(Signal::TERM));
        assert_eq!(stock.wait().await, Some(0));
        assert_eq!(self.count("SELECT count(*) FROM reservations WHERE id = 7").await, 1);
        let published = self.count("SELECT last_value FROM _mesh.outbox_position").await;
        assert_eq!(published, self.count("SELECT count(*) FROM reservations").await);
        assert!(!self.bus.dir.path().join("state").exists());
    }
}

/// Returns a command line of the SDK's interpreter.
pub(super) fn interpreted(sdk: Sdk, arguments: &str) -> Vec<OsString> {
    let [interpreter, _] = sdk.program("");
    command_line(interpreter, arguments)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn python_uses_postgres() {
    let site = Site::start().await;
    site.assert_reserves_once(&interpreted(Sdk::Python, "stock_psycopg.py")).await;
    let guide = site.with_url(&interpreted(Sdk::Python, "-m pytest test_reminders.py"));
    assert_contains(&run(&mut site.bus.command(&guide)), "1 passed");
    run(&mut site.bus.command(&site.with_url(&Sdk::Python.program("test_postgres"))));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn typescript_uses_postgres_and_batches() {
    let site = Site::start().await;
    site.bus.install_package("pg@8.23.1");
    site.assert_reserves_once(&interpreted(Sdk::TypeScript, "stock_pg.mts")).await;
    let guide = interpreted(Sdk::TypeScript, "--test labels.test.mts");
    assert_contains(&run(&mut site.bus.command(&guide)), "pass 1");
    run(&mut site.bus.command(&site.with_url(&Sdk::TypeScript.program("postgres.test"))));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_pooler_is_refused_at_the_start() {
    let site = Site::start().await;
    for ignored in ["", "ignore_startup_parameters = extra_float_digits,options"] {
        let settings = format!("pool_mode = transaction\n{ignored}");
        let pooler = PgBouncer::launch(&site.database, &settings).await.unwrap();
        let mut reminders = site.bus.command(&interpreted(Sdk::Python, "reminders.py"));
        let output = reminders.env("DATABASE_URL", pooler.url()).output().unwrap();
        assert_contains(&text(&output.stderr), "must bypass a connection pooler");
    }
}
