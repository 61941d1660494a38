//! Events with a delay, an ID or headers.

use std::collections::HashSet;
use std::time::SystemTime;

use mesh_core::event::ExtraHeaders;
use mesh_postgres::{PublishOptions, Transaction, inbox};
use mesh_tests::schedule::{self, Weight};

use super::*;

const DELAYED: &str = "SELECT count(*) FROM _mesh.delayed";

#[derive(Deserialize)]
#[serde(transparent)]
struct OrderPlaced {
    id: i32,
}

impl Event for OrderPlaced {
    const NAME: &str = "shop.placed";
}

#[derive(Serialize)]
#[serde(transparent)]
struct Unpaid {
    order: i32,
}

impl Event for Unpaid {
    const NAME: &str = "stock.reserved";
}

async fn schedule(tx: &mut Transaction, order: OrderPlaced) -> Result {
    let id = format!("order-{}", order.id).parse()?;
    let options = PublishOptions::new().id(id).delay(Duration::from_mins(10));
    tx.publish_with(order.id, &Unpaid { order: order.id }, options)?;
    Ok(())
}

impl Fixture {
    /// Adds events that fall due evenly over `spread`, from `delay` on. Their data is their number, and
    /// their time in milliseconds.
    async fn add_delayed(&self, count: i32, delay: Duration, spread: Duration) {
        let sql = "SELECT count(_mesh.publish('stock', 'noted', n::text, n::text,
                NULL, NULL, NULL, NULL, NULL, NULL, due::text, NULL, format('[%s,%s]', n, due)))
            FROM generate_series(0, $1 - 1) AS n,
                CAST((extract(epoch FROM now()) + $2 + $3 * n / $1) * 1000 AS bigint) AS due";
        let query = sqlx::query(sql).bind(count).bind(delay.as_secs_f64());
        query.bind(spread.as_secs_f64()).execute(&self.pool).await.unwrap();
    }

    /// Returns by how many milliseconds each of those events was published after its time.
    fn lateness(&self) -> Vec<i64> {
        let lateness = |event: &ReceivedEvent| {
            Some(event.event.time().as_millis() - event.decode::<[i64; 2]>().ok()?[1])
        };
        self.events.lock().iter().filter_map(lateness).collect()
    }
}

#[tokio::test]
async fn delayed_event_blocks_no_key_and_is_not_early() {
    let fixture = Fixture::start().await;
    let (_stock, outbox) = fixture.run(stock()).await;
    let mut headers = ExtraHeaders::default();
    headers.insert("x-tenant", "Müller 100%").unwrap();
    let options = PublishOptions::new().headers(headers).schema("2");
    let delay = Duration::from_millis(500);
    let start = SystemTime::now();
    let mut tx = fixture.pool.begin().await.unwrap();
    for (number, options) in [
        (9, options.clone().delay(Duration::MAX)),
        (2, options.clone().delay(delay)),
        (3, options.clone().at(SystemTime::now() + 3600 * delay)),
        (1, options),
    ] {
        outbox.publish_with(&mut tx, "key", &Reserved(number), options).await.unwrap();
    }
    tx.commit().await.unwrap();
    assert_eq!(fixture.published(2).await, [1, 2]);
    assert!(start.elapsed().unwrap() >= delay);
    for ReceivedEvent { event, .. } in fixture.events.lock().iter() {
        assert_eq!(event.extra().text("x-tenant").unwrap(), "Müller 100%");
        assert_eq!(event.schema(), Some("2"));
    }
    wait_until(async || outbox.backlog().await.unwrap().events == 0).await;
    assert_eq!(count(&fixture.pool, DELAYED).await, 2);
}

#[tokio::test]
async fn cancellation_is_part_of_its_transaction_and_says_whether_it_was_in_time() {
    async fn schedule_and_cancel(tx: &mut Transaction, order: OrderPlaced) -> Result {
        let is_cancelled = order.id == 2;
        schedule(tx, order).await?;
        assert!(!is_cancelled || tx.cancel::<Unpaid>("order-2").await?);
        Ok(())
    }
    let fixture = Fixture::start().await;
    let (stock, outbox) = fixture.run(stock().on(inbox(schedule_and_cancel))).await;
    fixture.place(1).await;
    fixture.place(2).await;
    assert_eq!((fixture.settle().await, count(&fixture.pool, DELAYED).await), ((0, 0), 1));
    stock.shutdown().await;

    // An open cancellation holds back its event, and no other.
    let overdue = "UPDATE _mesh.delayed SET due_at = 'epoch'";
    sqlx::query(overdue).execute(&fixture.pool).await.unwrap();
    fixture.add_delayed(1, Duration::ZERO, Duration::ZERO).await;
    let mut tx = fixture.pool.begin().await.unwrap();
    assert!(!outbox.cancel::<Noted>(&mut tx, "order-1").await.unwrap());
    assert!(outbox.cancel::<Unpaid>(&mut tx, "order-1").await.unwrap());
    let _stock = fixture.run(super::stock()).await;
    assert_eq!(fixture.published(1).await, [0]);
    tx.rollback().await.unwrap();
    assert_eq!(fixture.published(2).await, [0, 1]);
    let mut connection = fixture.pool.acquire().await.unwrap();
    assert!(!outbox.cancel::<Unpaid>(&mut connection, "order-1").await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn due_backlog_does_not_hold_back_new_events() {
    let fixture = Fixture::start().await;
    let (service, outbox) = fixture.attach(stock()).await;
    fixture.add_delayed(20_000, Duration::ZERO, Duration::ZERO).await;
    let _stock = service.start_on(fixture.connect("stock")).await.unwrap();
    fixture.published(1).await;
    let mut connection = fixture.pool.acquire().await.unwrap();
    outbox.publish(&mut connection, "key", &Reserved(-1)).await.unwrap();
    wait_for_count(&fixture.pool, "SELECT count(*) FROM _mesh.outbox WHERE data = '-1'", 0).await;
    assert!(count(&fixture.pool, DELAYED).await > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_many_delayed_events_outlast_kills() {
    const EVENTS: usize = 100_000;
    schedule::declare(Weight::Heavy);
    let mut fixture = Fixture::start().await;
    let mut replica = fixture.run(stock()).await;
    fixture.add_delayed(100_000, Duration::from_secs(5), Duration::from_secs(60)).await;
    for round in 1..=8 {
        fixture.published(round * 10_000).await;
        if round % 4 == 0 {
            fixture.server.kill();
            fixture.server.start().await.unwrap();
        } else {
            // This ends the relay at whichever step it has reached.
            drop(replica);
            replica = fixture.run(stock()).await;
        }
    }
    let published = fixture.published(EVENTS).await;
    assert_eq!(
        (HashSet::<i64>::from_iter(published).len(), fixture.lateness().len()),
        (EVENTS, EVENTS)
    );
    assert!(fixture.lateness().iter().all(|late| *late >= 0));
}

#[tokio::test]
async fn cancellation_finds_an_event_that_is_being_postponed_and_the_relay_waits_for_neither() {
    let fixture = Fixture::start().await;
    let (_stock, outbox) = fixture.run(stock()).await;
    let add = async |tx: &mut sqlx::PgConnection, id: &str, delay| {
        let options = PublishOptions::new().id(id.parse().unwrap()).delay(delay);
        outbox.publish_with(tx, "key", &Reserved(1), options).await.unwrap();
    };
    let mut connection = fixture.pool.acquire().await.unwrap();
    add(&mut connection, "late", Duration::MAX).await;
    let mut postponing = fixture.pool.begin().await.unwrap();
    assert!(outbox.cancel::<Reserved>(&mut postponing, "late").await.unwrap());
    add(&mut postponing, "late", Duration::MAX).await;

    // The open transaction also holds the lock of the key.
    outbox.publish(&mut postponing, "key", &Reserved(2)).await.unwrap();
    sqlx::query("SET CONSTRAINTS ALL IMMEDIATE").execute(&mut *postponing).await.unwrap();
    add(&mut connection, "due", Duration::ZERO).await;
    assert_eq!(fixture.published(1).await, [1]);

    let commit = async {
        wait_for_count(&fixture.pool, "SELECT count(*) FROM pg_locks WHERE NOT granted", 1).await;
        postponing.commit().await.unwrap();
    };
    let (cancelled, ()) = tokio::join!(outbox.cancel::<Reserved>(&mut connection, "late"), commit);
    assert_eq!((cancelled.unwrap(), count(&fixture.pool, DELAYED).await), (true, 0));
}
