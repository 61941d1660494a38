//! The services in `docs/guides/postgres.md`.

use mesh_postgres::{Outbox, Transaction, inbox};
use mesh_service::{Event, Failure, Result, Service};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;

#[derive(Serialize, Deserialize)]
struct OrderPlaced {
    id: i64,
    article: String,
}

impl Event for OrderPlaced {
    const NAME: &str = "shop.order.placed";
}

#[derive(Serialize, Deserialize)]
struct Reserved {
    order: i64,
}

impl Event for Reserved {
    const NAME: &str = "stock.reserved";
}

async fn reserve(tx: &mut Transaction, order: OrderPlaced) -> Result {
    let take = sqlx::query("UPDATE shelf SET count = count - 1 WHERE article = $1 AND count > 0");
    if take.bind(&order.article).execute(tx.connection()).await?.rows_affected() == 0 {
        return Err(Failure::reject(format!("{} is sold out", order.article)).into());
    }
    tx.publish(order.id, &Reserved { order: order.id })?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let stock = Service::new("stock").on(inbox(reserve)).emits::<Reserved>();
    let (stock, _outbox) = mesh_postgres::attach(stock, &pool).await?;
    Ok(stock.run().await?)
}

async fn place_order(pool: &PgPool, outbox: &Outbox, order: OrderPlaced) -> Result {
    let mut tx = pool.begin().await?;
    sqlx::query("INSERT INTO orders VALUES ($1)").bind(order.id).execute(&mut *tx).await?;
    outbox.publish(&mut tx, order.id, &order).await?;
    Ok(tx.commit().await?)
}

async fn retry_refused(outbox: &Outbox) -> Result {
    for event in outbox.refused().await? {
        outbox.retry(&event.id).await?;
    }
    Ok(())
}

#[tokio::test]
async fn order_takes_one_from_the_shelf() -> Result {
    // The test at the end of this file starts this one with a database.
    let Ok(_) = std::env::var("MESH_TEST_GUIDE_DATABASE") else { return Ok(()) };
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    sqlx::raw_sql("DELETE FROM shelf; INSERT INTO shelf VALUES ('lamp', 3)").execute(&pool).await?;
    let stock = Service::new("stock").on(inbox(reserve)).emits::<Reserved>();
    let (stock, _outbox) = mesh_postgres::attach(stock, &pool).await?;
    let mesh = mesh_testkit::mesh::TestMesh::run([stock]).await?;

    mesh.publish(&OrderPlaced { id: 7, article: "lamp".into() }).await?;
    let history = mesh.settle().await;

    assert_eq!(history.single_event("stock.reserved").payload::<Reserved>().order, 7);
    let left = sqlx::query_scalar::<_, i32>("SELECT count FROM shelf");
    assert_eq!(left.fetch_one(&pool).await?, 2);
    Ok(())
}

/// Places an order if the test below has started this process.
#[tokio::test]
async fn shop_process() -> Result {
    let Ok(url) = std::env::var("MESH_TEST_GUIDE_DATABASE") else { return Ok(()) };
    let pool = PgPool::connect(&url).await?;
    let shop = Service::new("shop").emits::<OrderPlaced>();
    let (shop, outbox) = mesh_postgres::attach(shop, &pool).await?;
    let shop = shop.start().await?;
    place_order(&pool, &outbox, OrderPlaced { id: 7, article: "lamp".into() }).await?;
    retry_refused(&outbox).await?;
    shop.shutdown().await;
    assert_eq!(outbox.backlog().await?.events, 0, "a shutdown flushes the outbox");
    Ok(())
}

/// Runs `main` if the test below has started this process.
#[test]
fn stock_process() -> Result {
    if std::env::var_os("MESH_TEST_GUIDE_DATABASE").is_some() { main() } else { Ok(()) }
}

#[tokio::test]
async fn order_is_reserved_on_a_stock_broker() -> Result {
    use mesh_tests::servers::PostgresServer;
    use mesh_tests::servers::nats::{NatsConfig, NatsServer};
    use tokio::io::{AsyncBufReadExt as _, BufReader};

    let database = PostgresServer::launch().await?;
    let nats = NatsServer::launch(NatsConfig::new().jetstream()).await?;
    let pool = PgPool::connect(&database.url()).await?;
    let schema = "CREATE TABLE orders (id bigint);
        CREATE TABLE shelf AS SELECT 'lamp' AS article, 3 AS count";
    sqlx::raw_sql(schema).execute(&pool).await?;
    let process = |test: &str| {
        let mut command = tokio::process::Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", test, "--nocapture"]).stdout(std::process::Stdio::null());
        command.envs(["DATABASE_URL", "MESH_TEST_GUIDE_DATABASE"].map(|it| (it, database.url())));
        // No state directory is needed, so an unusable one does no harm.
        command.env("MESH_URL", nats.url()).env("MESH_STATE", "/dev/null");
        command.env_remove("MESH_CREDENTIAL").env_remove("RUST_LOG").kill_on_drop(true);
        command
    };

    let mut printing = process("postgres::stock_process");
    assert!(printing.env("MESH_PRINT_MANIFEST", "1").status().await?.success());
    let is_migrated = sqlx::query_scalar::<_, bool>("SELECT to_regnamespace('_mesh') IS NOT NULL");
    assert!(!is_migrated.fetch_one(&pool).await?, "printing the manifest changes no table");

    let mut stock =
        process("postgres::stock_process").stderr(std::process::Stdio::piped()).spawn()?;
    let mut log = BufReader::new(stock.stderr.take().unwrap()).lines();
    while !log.next_line().await?.expect("stock has exited").contains("started") {}
    assert!(process("postgres::shop_process").status().await?.success());
    let sql = "SELECT count = 2 AND NOT EXISTS (SELECT FROM _mesh.outbox) FROM shelf";
    let is_done = async || sqlx::query_scalar::<_, bool>(sql).fetch_one(&pool).await.unwrap();
    mesh_tests::wait::wait_until(is_done).await;

    // The guide's test can be repeated on one database, where no other relay may run.
    stock.kill().await?;
    for _ in 0..2 {
        assert!(process("postgres::order_takes_one_from_the_shelf").status().await?.success());
    }
    Ok(())
}
