//! Transfers between two services on PostgreSQL, through faults and a cutover.
//!
//! `payer` debits an account in a transaction of its own. `payee` credits it in an inbox handler, and
//! `payer` records the receipt in another. No table has a constraint that would hide a repeat.

use std::io::Read as _;
use std::process::Stdio;
use std::time::{Duration, Instant};

use mesh_postgres::{Outbox, Transaction, inbox};
use mesh_service::{Event, Result, Service};
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::PostgresServer;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sqlx::PgPool;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use super::*;
use crate::sdks::Sdk;

const MODULE_VARIABLE: &str = "MESH_TEST_TRANSFER_MODULE";
const REPLICAS: [&str; 4] = ["payer", "payer", "payee", "payee"];
const TRANSFERS_PER_FAULT: i64 = 2000;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SCHEMA: &str = "CREATE TABLE requests (id bigint PRIMARY KEY);
    CREATE TABLE accounts AS SELECT generate_series(0, 99)::bigint AS id, 0::bigint AS debited,
        0::bigint AS credited;
    CREATE TABLE credits (id bigint);
    CREATE TABLE receipts (id bigint, at timestamptz DEFAULT clock_timestamp())";

/// A transfer, whose ID is also its amount.
#[derive(Serialize, Deserialize)]
struct Sent(i64);

impl Event for Sent {
    const NAME: &str = "payer.sent";
}

#[derive(Serialize, Deserialize)]
struct Received(i64);

impl Event for Received {
    const NAME: &str = "payee.received";
}

async fn debit(pool: &PgPool, outbox: &Outbox) -> Result {
    let mut tx = pool.begin().await?;
    let sql = "WITH request AS (DELETE FROM requests WHERE id =
            (SELECT id FROM requests ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING id)
        UPDATE accounts SET debited = debited + request.id FROM request
        WHERE accounts.id = request.id % 100 RETURNING request.id";
    let id: i64 = sqlx::query_scalar(sql).fetch_one(&mut *tx).await?;
    outbox.publish(&mut tx, id % 100, &Sent(id)).await?;
    Ok(tx.commit().await?)
}

async fn credit(tx: &mut Transaction, Sent(id): Sent) -> Result {
    let sql = "WITH credit AS (INSERT INTO credits VALUES ($1))
        UPDATE accounts SET credited = credited + $1 WHERE id = $1 % 100";
    sqlx::query(sql).bind(id).execute(tx.connection()).await?;
    Ok(tx.publish(id % 100, &Received(id))?)
}

async fn record_receipt(tx: &mut Transaction, Received(id): Received) -> Result {
    sqlx::query("INSERT INTO receipts VALUES ($1)").bind(id).execute(tx.connection()).await?;
    Ok(())
}

fn service(name: &str) -> Service {
    match name {
        "payer" => Service::new(name).on(inbox(record_receipt)).emits::<Sent>(),
        _ => Service::new(name).on(inbox(credit)).emits::<Received>(),
    }
}

/// A replica, which runs until standard input ends. In a normal test run, it does nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica() -> Result {
    let Ok(name) = std::env::var(MODULE_VARIABLE) else { return Ok(()) };
    std::thread::spawn(|| {
        drop(std::io::stdin().read_to_end(&mut Vec::new()));
        std::process::exit(0);
    });
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let (service, outbox) = mesh_postgres::attach(service(&name), &pool).await?;
    if name == "payer" {
        tokio::spawn(async move {
            loop {
                // There is no request, or no database.
                if debit(&pool, &outbox).await.is_err() {
                    sleep(POLL_INTERVAL).await;
                }
            }
        });
    }
    Ok(service.run().await?)
}

#[derive(Clone, Copy)]
enum Languages {
    Rust,
    PythonAndTypeScript,
}

fn spawn(rig: &Rig, database: &PostgresServer, languages: Languages, name: &str) -> Child {
    let log = rig.dir.path().join(format!("logs/{name}.log"));
    let log = fs::File::options().create(true).append(true).open(log).unwrap();
    let line = match (languages, name) {
        (Languages::Rust, _) => {
            let arguments =
                ["--nocapture", "--exact", "cutover::transfers::replica"].map(Into::into);
            [[std::env::current_exe().unwrap().into()].as_slice(), &arguments].concat()
        }
        (Languages::PythonAndTypeScript, "payer") => Sdk::Python.program(name).into(),
        (Languages::PythonAndTypeScript, _) => Sdk::TypeScript.program(name).into(),
    };
    let mut command = Command::new(&line[0]);
    command.args(&line[1..]).current_dir(&rig.dir).env("MESH_BIN", env!("CARGO_BIN_EXE_mesh"));
    command.env(MODULE_VARIABLE, name).env("DATABASE_URL", database.url());
    command.env("MESH_CREDENTIAL", format!("credentials/n1.{name}.json"));
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
    command.kill_on_drop(true).spawn().unwrap()
}

/// Waits for `count` receipts, for as long as their number grows.
async fn wait_for_receipts(pool: &PgPool, count: i64) {
    let receipts = async || -> i64 {
        let sql = "SELECT count(DISTINCT id) FROM receipts";
        sqlx::query_scalar(sql).fetch_one(pool).await.unwrap()
    };
    let mut seen = 0;
    while seen < count {
        sleep(POLL_INTERVAL).await;
        let progress = async || Some(receipts().await).filter(|now| *now != seen);
        seen = poll_every(POLL_INTERVAL, progress).await;
    }
}

/// Returns whether the outboxes and the consumers of both services are empty.
async fn is_drained(rig: &Rig, pool: &PgPool) -> bool {
    let row = sqlx::query("SELECT FROM _mesh.outbox").fetch_optional(pool).await.unwrap();
    let (_, status) = rig.run("mesh status --json").await;
    let status: Value =
        serde_json::Deserializer::from_str(&status).into_iter().next().unwrap().unwrap();
    let consumers = status["consumers"].as_array().unwrap().iter();
    let ours = consumers.filter(|it| it["consumer"].as_str().unwrap().contains("n1_paye"));
    row.is_none() && ours.filter(|it| it["pending"] == 0).count() == 2
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillReplicas([usize; 2]),
    KillDatabase,
    KillRabbitMq,
    KillNats,
    Run(&'static str),
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_every_transfer_takes_effect_once() {
    transfer_through_faults(Languages::Rust).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_every_transfer_takes_effect_once_in_python_and_typescript() {
    transfer_through_faults(Languages::PythonAndTypeScript).await;
}

#[expect(clippy::print_stderr, reason = "reports the times")]
async fn transfer_through_faults(languages: Languages) {
    schedule::declare(Weight::Heavy);
    let mut database = PostgresServer::launch().await.unwrap();
    let pool = PgPool::connect(&database.url()).await.unwrap();
    sqlx::raw_sql(SCHEMA).execute(&pool).await.unwrap();
    let mut rig = Rig::start(setup(4, 4)).await;
    let mut mesh_file = rig.read("mesh.toml");
    for name in ["payer", "payee"] {
        rig.write(&format!("{name}.toml"), &service(name).manifest_toml().unwrap());
        mesh_file += &format!("[[assignments]]\nmodule = '{name}'\nmanifest = '{name}.toml'\n");
        mesh_file += "nodes = ['n1']\n";
    }
    rig.write("mesh.toml", &mesh_file);
    rig.expect(0, "mesh apply --yes").await;
    let mut replicas = REPLICAS.map(|name| spawn(&rig, &database, languages, name));

    let faults = [
        Fault::KillReplicas([0, 2]),
        Fault::KillDatabase,
        Fault::KillRabbitMq,
        Fault::Run("mesh cutover arm"),
        Fault::Run("mesh cutover switch"),
        Fault::KillDatabase,
        Fault::Run("mesh cutover finish"),
        Fault::KillNats,
        Fault::KillReplicas([1, 3]),
        Fault::KillDatabase,
    ];
    let start = Instant::now();
    let mut total = 0;
    for fault in faults {
        let request = sqlx::query("INSERT INTO requests SELECT generate_series($1 + 1, $1 + $2)");
        request.bind(total).bind(TRANSFERS_PER_FAULT).execute(&pool).await.unwrap();
        // Most of these transfers are still on their way when the fault strikes.
        wait_for_receipts(&pool, total + 100).await;
        total += TRANSFERS_PER_FAULT;
        eprintln!("{:.0?}: {fault:?}", start.elapsed());
        match fault {
            Fault::KillReplicas(indexes) => {
                for index in indexes {
                    replicas[index].kill().await.unwrap();
                    replicas[index] = spawn(&rig, &database, languages, REPLICAS[index]);
                }
            }
            Fault::KillDatabase => {
                database.kill();
                database.start().await.unwrap();
            }
            Fault::KillRabbitMq => {
                rig.source.nodes[0].kill().unwrap();
                rig.source.nodes[0].start().await.unwrap();
            }
            Fault::KillNats => {
                rig.kill_nats();
                rig.start_nats().await;
            }
            Fault::Run(line) => drop(rig.complete(line).await),
        }
    }
    wait_for_receipts(&pool, total).await;
    let elapsed = start.elapsed();

    // A repeat could still be on its way.
    poll_every(POLL_INTERVAL * 10, async || is_drained(&rig, &pool).await).await;
    let totals = "SELECT (SELECT count(*) FROM credits), (SELECT count(*) FROM receipts),
        (SELECT count(*) FROM accounts WHERE debited <> credited),
        (SELECT extract(epoch FROM max(gap))::float8
            FROM (SELECT at - lag(at) OVER (ORDER BY at) AS gap FROM receipts) AS gaps)";
    let (credits, receipts, unbalanced, stall): (i64, i64, i64, f64) =
        sqlx::query_as(totals).fetch_one(&pool).await.unwrap();
    eprintln!("{total} transfers in {elapsed:.0?}; the longest pause was {stall:.1} s");
    assert_eq!((credits, receipts, unbalanced), (20_000, 20_000, 0));
    let letters = rig.expect(0, "mesh dlq list").await;
    assert!(!letters.contains("paye"), "{letters}");
    for replica in &mut replicas {
        assert!(replica.try_wait().unwrap().is_none(), "a replica has exited");
    }
}
