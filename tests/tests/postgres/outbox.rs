//! The outbox and its relay.

use futures_util::future::join_all;
use mesh_core::identity::Principal;
use mesh_core::topology::{Account, StreamName};
use mesh_postgres::{Error, Transaction, inbox};
use mesh_sdk::memory::User;
use mesh_testkit::fixtures::module;
use mesh_tests::schedule::{self, Weight};
use tokio::runtime::{Builder, Runtime};

use super::*;

const ROWS: &str = "SELECT count(*) FROM _mesh.outbox";
const PARKED: &str = "SELECT count(*) FROM _mesh.outbox WHERE parked";

fn noted(number: i32) -> Noted {
    Noted(number, String::new())
}

impl Fixture {
    async fn commit<E: Event + Serialize>(&self, outbox: &Outbox, key: &str, event: E) -> String {
        let mut connection = self.pool.acquire().await.unwrap();
        outbox.publish(&mut connection, key, &event).await.unwrap().to_string()
    }

    /// Adds events with one key and the numbers `0..size`.
    async fn add_backlog(&self, size: i32) {
        let fill = "INSERT INTO _mesh.outbox (key, module, name, id, data)
            SELECT 0, 'stock', 'reserved', n, n FROM generate_series(0, $1 - 1) AS n";
        sqlx::query(fill).bind(size).execute(&self.pool).await.unwrap();
    }

    /// Gives `stock` the permissions of this manifest.
    fn permit(&self, stock: &str) {
        let mesh = mesh(stock);
        let user = |principal: Principal| User {
            name: principal.to_string(),
            account: Account::Edge,
            permissions: mesh.permissions(&principal).unwrap(),
            principal,
        };
        let principals = [module("n1", "stock"), module("n1", "audit")];
        self.mesh.reload(principals.map(user)).unwrap();
    }

    async fn limit_event_size(&self, bytes: usize) {
        let topology = mesh(STOCK).topology().unwrap();
        let mut events = topology.stream(StreamName::Events).unwrap().clone();
        events.max_message_bytes = Some(bytes);
        let admin = self.mesh.controller().administration().unwrap();
        mesh_tests::topology::converge(&**admin, &topology.with_stream(events)).await.unwrap();
    }
}

#[tokio::test]
async fn events_follow_commit_order_and_late_commits_are_not_skipped() {
    let fixture = Fixture::start().await;
    let (service, outbox) = fixture.attach(stock()).await;
    let add = async |number| {
        let mut tx = fixture.pool.begin().await.unwrap();
        outbox.publish(&mut tx, "key", &Reserved(number)).await.unwrap();
        tx
    };
    let [late, rolled_back, second, first] =
        [add(3).await, add(0).await, add(2).await, add(1).await];
    rolled_back.rollback().await.unwrap();
    first.commit().await.unwrap();
    second.commit().await.unwrap();
    let stock = service.start_on(fixture.connect("stock")).await.unwrap();
    assert_eq!(fixture.published(2).await, [1, 2]);
    late.commit().await.unwrap();
    assert_eq!(fixture.published(3).await, [1, 2, 3]);
    stock.shutdown().await;
    wait_for_count(&fixture.pool, ROWS, 0).await;
}

#[tokio::test]
async fn commit_waits_for_an_earlier_position_of_its_key() {
    async fn reserve(tx: &mut Transaction, _: Placed) -> Result {
        Ok(tx.publish("key", &Reserved(2))?)
    }
    let fixture = Fixture::start().await;
    let (_stock, outbox) = fixture.run(stock().on(inbox(reserve))).await;
    let mut slow = fixture.pool.begin().await.unwrap();
    outbox.publish(&mut slow, "key", &Reserved(1)).await.unwrap();
    // This stops the transaction between drawing its position and becoming visible.
    sqlx::query("SET CONSTRAINTS ALL IMMEDIATE").execute(&mut *slow).await.unwrap();
    let finish = async {
        fixture.place(1).await;
        wait_for_count(&fixture.pool, "SELECT count(*) FROM pg_locks WHERE NOT granted", 2).await;
        fixture.commit(&outbox, "other", Reserved(0)).await;
        fixture.published(1).await;
        slow.commit().await.unwrap();
    };
    tokio::join!(fixture.commit(&outbox, "key", Reserved(2)), finish);
    assert_eq!(fixture.published(4).await, [0, 1, 2, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_keep_order_through_lost_connections_and_keys_do_not_deadlock() {
    let fixture = Fixture::start().await;
    let replicas = [fixture.run(stock()).await, fixture.run(stock()).await];
    let writers = (0..8).map(async |writer| {
        let outbox = &replicas[writer % 2].1;
        let writer = i32::try_from(writer).unwrap();
        for step in 0..40 {
            let mut tx = fixture.pool.begin().await.unwrap();
            for key in if writer % 2 == 0 { ["a", "b"] } else { ["b", "a"] } {
                let number = if key == "a" { 0 } else { 10_000 } + writer * 100 + step;
                outbox.publish(&mut tx, key, &Reserved(number)).await.unwrap();
            }
            if writer == 0 && step % 10 == 5 {
                let cut = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                    WHERE application_name = 'mesh relay'";
                sqlx::query(cut).execute(&mut *tx).await.unwrap();
            }
            tx.commit().await.unwrap();
        }
    });
    join_all(writers).await;
    wait_for_count(&fixture.pool, ROWS, 0).await;
    let (a, b): (Vec<_>, Vec<_>) = fixture.published(640).await.iter().partition(|n| **n < 10_000);
    // Both keys have seen the same order of commits, and repeats had the same IDs.
    assert!(b.iter().map(|number: &i64| number - 10_000).eq(a.iter().copied()));
    assert_eq!(a.len(), 320);
    for writer in 0..8 {
        assert!(a.iter().filter(|number| *number / 100 == writer).is_sorted());
    }
}

#[tokio::test]
async fn relay_without_a_broker_makes_way_for_another() {
    let fixture = Fixture::start().await;
    let (service, _) = fixture.attach(stock()).await;
    fixture.add_backlog(1500).await;
    let connection = fixture.connect("stock");
    let _cut_off = service.start_on(connection.clone()).await.unwrap();
    fixture.published(1).await;
    connection.transport().close(Duration::ZERO).await;
    let _other = fixture.run(stock()).await;
    assert!(fixture.published(1500).await.into_iter().eq(0..1500));
}

#[test]
fn full_tier_frozen_relay_makes_way_for_another() {
    const RELAY_LOCKS: &str = "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid)
        WHERE locktype = 'advisory' AND application_name = 'mesh relay'";
    let runtime = Runtime::new().unwrap();
    let _context = runtime.enter();
    let fixture = runtime.block_on(Fixture::start());
    runtime.block_on(mesh_postgres::migrate(&fixture.pool)).unwrap();
    runtime.block_on(fixture.add_backlog(5000));

    // When `block_on` returns, the tasks of this runtime freeze and their connections stay open.
    let replica = Builder::new_current_thread().enable_all().build().unwrap();
    let _frozen = replica.block_on(async {
        let pool = PgPool::connect(&fixture.server.url()).await.unwrap();
        let (service, _) = mesh_postgres::attach(stock::<()>(), &pool).await.unwrap();
        let handle = service.start_on(fixture.connect("stock")).await.unwrap();
        wait_for_count(&pool, RELAY_LOCKS, 1).await;
        handle
    });

    runtime.block_on(async {
        assert_eq!(count(&fixture.pool, RELAY_LOCKS).await, 1);
        assert!(count(&fixture.pool, ROWS).await > 0);
        let _other = fixture.run(stock()).await;
        assert!(fixture.published(5000).await.into_iter().eq(0..5000));
        wait_for_count(&fixture.pool, ROWS, 0).await;
    });
}

#[tokio::test]
async fn full_tier_stalled_relay_shows_in_health() {
    schedule::declare(Weight::Light);
    let fixture = Fixture::start().await;
    let (stock, outbox) = fixture.run(stock()).await;
    // Another session takes the relay's lock and keeps it, as one of a pooler would.
    let relay_lock = "SELECT classid::bigint << 32 | objid::bigint
        FROM pg_locks JOIN pg_stat_activity USING (pid)
        WHERE locktype = 'advisory' AND application_name = 'mesh relay'";
    let lock: i64 = wait_until(async || {
        fixture.commit(&outbox, "key", Reserved(0)).await;
        sqlx::query_scalar(relay_lock).fetch_optional(&fixture.pool).await.unwrap()
    })
    .await;
    let mut holder = fixture.pool.acquire().await.unwrap().detach();
    sqlx::query("SELECT pg_advisory_lock($1)").bind(lock).execute(&mut holder).await.unwrap();

    fixture.commit(&outbox, "key", Reserved(1)).await;
    assert!(stock.client().is_healthy());
    wait_until(async || !stock.client().is_healthy()).await;
    drop(holder);
    wait_until(async || stock.client().is_healthy()).await;
    assert_eq!(count(&fixture.pool, ROWS).await, 0);
}

#[tokio::test]
async fn invalid_events_are_refused_when_they_are_added() {
    let fixture = Fixture::start().await;
    let (_, outbox) = fixture.attach(stock()).await;
    let mut tx = fixture.pool.begin().await.unwrap();
    let error = outbox.publish(&mut tx, 1, &Placed(1)).await.unwrap_err();
    assert!(matches!(error, Error::Service(mesh_service::Error::Undeclared { .. })), "{error}");
    let error = outbox.publish(&mut tx, 1, &Noted(1, "x".repeat(1 << 20))).await.unwrap_err();
    assert!(matches!(error, Error::TooLarge { .. }), "{error}");
}

#[tokio::test]
async fn refused_event_is_kept_and_blocks_only_its_key() {
    let fixture = Fixture::start().await;
    fixture.limit_event_size(2000).await;
    let (stock, outbox) = fixture.run(stock()).await;
    let large = |number| Noted(number, "x".repeat(4000));
    let discarded = fixture.commit(&outbox, "a", large(0)).await;
    let retried = fixture.commit(&outbox, "b", large(3)).await;
    for (key, number) in [("a", 2), ("b", 4), ("c", 1)] {
        fixture.commit(&outbox, key, noted(number)).await;
    }
    assert_eq!(fixture.published(1).await, [1]);
    wait_for_count(&fixture.pool, PARKED, 4).await;
    let refused = outbox.refused().await.unwrap();
    assert!(refused.iter().map(|event| &event.id).eq([&discarded, &retried]));
    assert!(refused[0].error.contains("large"), "{}", refused[0].error);
    assert_eq!(outbox.backlog().await.unwrap().refused, 2);
    assert!(stock.client().is_healthy());

    assert!(outbox.discard(&discarded).await.unwrap());
    assert_eq!(fixture.published(2).await, [1, 2]);
    fixture.limit_event_size(8000).await;
    assert!(outbox.retry(&retried).await.unwrap());
    assert_eq!(fixture.published(4).await, [1, 2, 3, 4]);
    assert_eq!(fixture.events.lock()[2].event.id().as_str(), retried);
}

/// Puts `size` rows behind denied events, spread over `keys` keys.
async fn denied_backlog(size: i32, keys: i32) {
    let fixture = Fixture::start().await;
    fixture.permit(&STOCK.replace(", 'noted'", ""));
    let (service, outbox) = fixture.attach(stock()).await;
    let fill = "INSERT INTO _mesh.outbox (key, module, name, id, data)
        SELECT n % $2, 'stock', CASE WHEN n < $2 THEN 'noted' ELSE 'reserved' END, n, n
        FROM generate_series(0, $1 - 1) AS n";
    sqlx::query(fill).bind(size).bind(keys).execute(&fixture.pool).await.unwrap();
    fixture.commit(&outbox, "healthy", Reserved(-1)).await;
    let start = std::time::Instant::now();
    let _stock = service.start_on(fixture.connect("stock")).await.unwrap();
    assert_eq!(fixture.published(1).await, [-1]);
    let first_wait = start.elapsed();
    let ready = "SELECT count(*) FROM (SELECT FROM _mesh.outbox WHERE NOT parked LIMIT 1) AS row";
    wait_for_count(&fixture.pool, ready, 0).await;
    let parked = start.elapsed();
    fixture.commit(&outbox, "healthy", Reserved(-2)).await;
    assert_eq!(fixture.published(2).await, [-1, -2]);
    let second_wait = start.elapsed() - parked;
    assert_eq!(outbox.backlog().await.unwrap().refused, 0);

    fixture.permit(STOCK);
    let published = fixture.published(usize::try_from(size).unwrap() + 2).await;
    eprintln!("{keys} keys: parked in {parked:?} and published in {:?}", start.elapsed() - parked);
    eprintln!("another key waited {first_wait:?} at first, and then {second_wait:?}");
    let mut next = Vec::from_iter(0..i64::from(keys));
    for number in &published[2..] {
        let expected = &mut next[usize::try_from(number % i64::from(keys)).unwrap()];
        assert_eq!(number, expected);
        *expected += i64::from(keys);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_events_are_retried_in_order_and_do_not_block_others() {
    denied_backlog(1500, 600).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_large_backlog_does_not_block_others() {
    denied_backlog(100_000, 1).await;
    denied_backlog(100_000, 100_000).await;
}
