//! Handlers in transactions.

use mesh_admin::dead_letters::{self, Selection};
use mesh_core::event::TraceContext;
use mesh_core::topology::StreamName;
use mesh_postgres::{Transaction, inbox};
use mesh_sdk::{Broker, MemoryDedupStore, OutgoingEvent};
use mesh_service::{Failure, RetryPolicy};
use mesh_tests::amqp::events_of;
use mesh_tests::harness::nats::forward_dead_letters;
use mesh_tests::servers::{Direction, Proxy};
use tokio::sync::watch;

use super::*;

const EFFECTS: &str = "SELECT count(*) FROM effects";
const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";
/// Any run that counts as a failure leaves a dead letter.
const ONE_ATTEMPT: RetryPolicy =
    RetryPolicy { max_attempts: Some(1), initial_delay: DELAY, max_delay: DELAY };
const DELAY: Duration = Duration::from_millis(10);

/// Counts the runs of [`reserve_and_wait`], and holds them until it is opened.
#[derive(Clone, Default)]
struct Gate {
    runs: watch::Sender<usize>,
    is_open: watch::Sender<bool>,
}

impl Gate {
    fn service(&self) -> Service {
        stock().on(inbox(reserve_and_wait)).retry(ONE_ATTEMPT).with_state(self.clone())
    }

    async fn wait_for_runs(&self, count: usize) {
        wait_until(async || *self.runs.borrow() >= count).await;
    }

    fn open(&self) {
        self.is_open.send_replace(true);
    }
}

async fn reserve<S: Send + Sync>(tx: &mut Transaction<S>, Placed(number): Placed) -> Result {
    sqlx::query("INSERT INTO effects VALUES ($1)").bind(number).execute(tx.connection()).await?;
    Ok(tx.publish(number, &Reserved(number))?)
}

async fn reserve_and_wait(tx: &mut Transaction<Gate>, order: Placed) -> Result {
    reserve(tx, order).await?;
    let gate = tx.context().state();
    gate.runs.send_modify(|runs| *runs += 1);
    gate.is_open.subscribe().wait_for(|is_open| *is_open).await?;
    Ok(())
}

impl Fixture {
    /// Publishes an order, whose ID depends only on its number.
    pub(super) async fn place(&self, number: i32) {
        let traceparent = format!("00-{TRACE_ID}-b7ad6b7169203331-01");
        let event = OutgoingEvent::try_from("placed").unwrap();
        let event = event.id(format!("order-{number}").parse().unwrap());
        let event = event.trace_context(TraceContext::read([("traceparent", &*traceparent)]));
        let shop = Broker::builder(self.connect("shop")).build().unwrap();
        shop.publish(event, &number).await.unwrap();
    }

    /// Waits until `stock` has settled every event, and returns its effects and its failed events.
    pub(super) async fn settle(&self) -> (i64, u64) {
        let admin = self.mesh.controller().administration().unwrap();
        let consumer = events_of("n1_stock");
        let state = async || admin.inspect_consumer(&consumer).await.unwrap().unwrap();
        wait_until(async || state().await.backlog() == 0).await;
        wait_for_count(&self.pool, "SELECT count(*) FROM _mesh.outbox", 0).await;
        let mut failed = 0;
        for stream in [StreamName::Advisories, StreamName::EventsDead] {
            failed += admin.inspect(stream).await.unwrap().unwrap().messages;
        }
        (count(&self.pool, EFFECTS).await, failed.min(1))
    }

    /// Starts a replica whose store does not stop it from running what another replica runs.
    async fn run_with_own_store(&self, service: Service) -> Handle {
        let connection = self.connect("stock");
        let store = Arc::new(MemoryDedupStore::new(Arc::clone(connection.clock())));
        self.attach(service).await.0.dedup_store(store).start_on(connection).await.unwrap()
    }
}

#[tokio::test]
async fn writes_events_and_record_commit_together() {
    async fn fail_late(tx: &mut Transaction, Placed(number): Placed) -> Result {
        reserve(tx, Placed(number)).await?;
        match (number, tx.context().request().event().unwrap().attempt) {
            (1, _) => Err(Failure::reject("sold out").into()),
            (_, 1) => Err(Failure::retry_after("not yet", Duration::ZERO).into()),
            (_, 2) => {
                // An error that the handler ignores has still aborted the transaction.
                let _ = sqlx::query("SELECT 1 / 0").execute(tx.connection()).await;
                Ok(())
            }
            _ => Ok(()),
        }
    }
    let fixture = Fixture::start().await;
    let retry = RetryPolicy { max_attempts: Some(3), ..ONE_ATTEMPT };
    let _stock = fixture.run(stock().on(inbox(fail_late)).retry(retry)).await;
    for number in [1, 2, 2] {
        fixture.place(number).await;
    }
    assert_eq!(fixture.settle().await, (1, 1));
    assert_eq!(fixture.published(1).await, [2]);
    let event = fixture.events.lock()[0].event.clone();
    assert_eq!(event.causation().unwrap().as_str(), "order-2");
    assert!(event.trace().traceparent.as_ref().unwrap().contains(TRACE_ID));
}

#[tokio::test]
async fn one_of_two_concurrent_runs_commits_and_the_store_knows() {
    let fixture = Fixture::start().await;
    let gate = Gate::default();
    let first = fixture.run_with_own_store(gate.service()).await;
    let second = fixture.run_with_own_store(gate.service()).await;
    // The replicas receive the copies in turn.
    for _ in 0..4 {
        fixture.place(1).await;
    }
    gate.wait_for_runs(2).await;
    gate.open();
    assert_eq!(fixture.settle().await, (1, 0));
    first.shutdown().await;
    second.shutdown().await;

    // Only the transaction has told the shared store, as after a crash that follows the commit.
    let _third = fixture.run(gate.service()).await;
    fixture.place(1).await;
    assert_eq!(fixture.settle().await, (1, 0));
    assert_eq!((fixture.published(1).await, *gate.runs.borrow()), (vec![1], 2));
}

#[tokio::test]
async fn replayed_dead_letter_commits_only_if_no_copy_has() {
    async fn reject(_: &mut Transaction, _: Placed) -> Result {
        Err(Failure::reject("closed").into())
    }
    let fixture = Fixture::start().await;
    let controller = fixture.mesh.controller();
    let topology = mesh(STOCK).topology().unwrap();
    let _maintenance = forward_dead_letters(controller.clone(), topology.clone()).unwrap();
    let (closed, _) = fixture.run(stock().on(inbox(reject))).await;
    fixture.place(1).await;
    fixture.place(2).await;
    let admin = controller.administration().unwrap();
    let dead_letters = async || admin.inspect(StreamName::EventsDead).await.unwrap().unwrap();
    wait_until(async || dead_letters().await.messages >= 2).await;
    closed.shutdown().await;

    // A replica that does not know of the rejection commits a copy of the first order.
    let open = fixture.run_with_own_store(stock().on(inbox(reserve))).await;
    fixture.place(1).await;
    assert_eq!(fixture.settle().await, (1, 1));
    open.shutdown().await;

    // This replica runs both replays, so only the transaction can tell them apart.
    let gate = Gate::default();
    gate.open();
    let _stock = fixture.run_with_own_store(gate.service()).await;
    let all = Selection::default();
    dead_letters::replay(controller, &topology, &all, &[], |_, result| result.unwrap())
        .await
        .unwrap();
    gate.wait_for_runs(2).await;
    assert_eq!(fixture.settle().await, (2, 0));
    assert_eq!(fixture.published(2).await, [1, 2]);
}

#[tokio::test]
async fn outage_uses_no_attempt_and_shows_in_health() {
    let mut fixture = Fixture::start().await;
    let gate = Gate::default();
    let (stock, _) = fixture.run(gate.service()).await;
    for number in 0..30 {
        fixture.place(number).await;
    }
    gate.wait_for_runs(9).await;
    fixture.server.kill();
    gate.open();
    wait_until(async || !stock.client().is_healthy()).await;
    fixture.server.start().await.unwrap();
    assert_eq!(fixture.settle().await, (30, 0));
    assert_eq!(fixture.published(30).await.len(), 30);
    wait_until(async || stock.client().is_healthy()).await;
}

#[tokio::test]
async fn events_that_share_a_connection_keep_separate_transactions() {
    async fn reject_some(tx: &mut Transaction, Placed(number): Placed) -> Result {
        reserve(tx, Placed(number)).await?;
        // This must be a savepoint, or it would commit the insert.
        sqlx::Connection::begin(tx.connection()).await?.commit().await?;
        if number % 4 == 0 { Err(Failure::reject("sold out").into()) } else { Ok(()) }
    }
    let fixture = Fixture::start().await;
    for number in 0..100 {
        fixture.place(number).await;
    }
    let (released, releases) = watch::channel(0);
    let pool =
        sqlx::postgres::PgPoolOptions::new().max_connections(2).after_release(move |_, _| {
            released.send_modify(|count| *count += 1);
            Box::pin(async { Ok(true) })
        });
    let pool = pool.connect(&fixture.server.url()).await.unwrap();
    let (service, _) = mesh_postgres::attach(stock().on(inbox(reject_some)), &pool).await.unwrap();
    let _stock = service.start_on(fixture.connect("stock")).await.unwrap();
    assert_eq!(fixture.settle().await, (75, 1));
    let open = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction'";
    wait_for_count(&fixture.pool, open, 0).await;
    assert!(*releases.borrow() < 100, "no connection was handed over");
}

#[tokio::test]
async fn handlers_that_also_use_the_pool_do_not_deadlock() {
    async fn use_both(tx: &mut Transaction<PgPool>, order: Placed) -> Result {
        reserve(tx, order).await?;
        sqlx::query("SELECT 1").execute(tx.context().state()).await?;
        Ok(())
    }
    let fixture = Fixture::start().await;
    for number in 0..100 {
        fixture.place(number).await;
    }
    let service = stock().on(inbox(use_both)).retry(ONE_ATTEMPT).with_state(fixture.pool.clone());
    let _stock = fixture.run(service).await;
    assert_eq!(fixture.settle().await, (100, 0));
}

#[tokio::test]
async fn full_tier_lost_machine_releases_its_events_and_row_locks() {
    let fixture = Fixture::start().await;
    sqlx::query("CREATE UNIQUE INDEX ON effects (number)").execute(&fixture.pool).await.unwrap();
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let pool = PgPool::connect(&format!("postgres://postgres@{}", proxy.address())).await.unwrap();
    let gate = Gate::default();
    let (lost, _) = mesh_postgres::attach(gate.service(), &pool).await.unwrap();
    let connection = fixture.connect("stock");
    let _lost = lost.start_on(connection.clone()).await.unwrap();
    fixture.place(1).await;
    gate.wait_for_runs(1).await;

    proxy.stall(Direction::ToServer);
    proxy.stall(Direction::ToClient);
    connection.transport().close(Duration::ZERO).await;
    let _successor = fixture.run(stock().on(inbox(reserve)).retry(ONE_ATTEMPT)).await;
    assert_eq!(fixture.settle().await, (1, 0));
}
