//! Inbox handlers and the outbox in a `TestMesh`.

use mesh_postgres::{PublishOptions, Transaction, inbox};
use mesh_service::Failure;
use mesh_testkit::faults::Plan;
use mesh_testkit::mesh::TestMesh;

use super::*;

async fn reserve(tx: &mut Transaction, Placed(number): Placed) -> Result {
    sqlx::query("INSERT INTO effects VALUES ($1)").bind(number).execute(tx.connection()).await?;
    Ok(tx.publish(number, &Reserved(number))?)
}

#[tokio::test]
async fn each_mesh_on_one_database_runs_the_handler() {
    let fixture = Fixture::start().await;
    for run in 1..=3 {
        let (stock, _) = fixture.attach(stock().on(inbox(reserve))).await;
        let mesh = TestMesh::run([stock]).await.unwrap();
        mesh.publish(&Placed(7)).await.unwrap();
        mesh.settle().await;
        assert_eq!(count(&fixture.pool, "SELECT count(*) FROM effects").await, run);
    }
}

#[tokio::test]
async fn settle_waits_for_the_outbox() {
    let fixture = Fixture::start().await;
    let (stock, outbox) = fixture.attach(stock().on(inbox(reserve))).await;
    let audit = Service::new("audit").on(async |_: Context, _: Any| -> Result { Ok(()) });
    let mesh = TestMesh::run([stock, audit]).await.unwrap();
    for round in 1..=10 {
        mesh.publish(&Placed(7)).await.unwrap();
        assert_eq!(mesh.settle().await.events("stock.reserved").len(), round);

        let mut connection = fixture.pool.acquire().await.unwrap();
        let id = outbox.publish(&mut connection, 7, &Noted(7, String::new())).await.unwrap();
        mesh.settle().await.event(&id).assert_handled_by(&["audit"]);
    }
}

#[tokio::test]
async fn clock_stands_still_for_the_store_and_skips_retry_delays() {
    const DELAY: Duration = Duration::from_secs(600);
    async fn fail_once(tx: &mut Transaction, order: Placed) -> Result {
        if tx.context().request().event().unwrap().attempt == 1 {
            return Err(Failure::retry_after("not yet", DELAY).into());
        }
        reserve(tx, order).await
    }
    let fixture = Fixture::start().await;
    let (stock, _) = fixture.attach(stock().on(inbox(fail_once))).await;
    let mesh = TestMesh::run([stock]).await.unwrap();
    mesh.publish(&Placed(7)).await.unwrap();
    let history = mesh.settle().await;
    let published_at = history.single_event("stock.reserved").entries().next().unwrap().at;
    assert_eq!(published_at.as_secs(), DELAY.as_secs(), "{history}");
}

#[tokio::test]
async fn advance_stops_at_each_delayed_event_and_ignores_those_of_earlier_tests() {
    const DAY: Duration = Duration::from_hours(24);
    async fn repeat(tx: &mut Transaction, _: Any) -> Result {
        Ok(tx.publish_with(0, &Reserved(0), PublishOptions::new().delay(100 * DAY)).map(drop)?)
    }
    let fixture = Fixture::start().await;
    let mut connection = fixture.pool.acquire().await.unwrap();
    let mut add = async |outbox: Outbox| {
        let tomorrow = PublishOptions::new().at(std::time::SystemTime::now() + DAY);
        outbox.publish_with(&mut connection, 0, &Reserved(0), tomorrow).await.unwrap();
    };
    add(fixture.attach(stock()).await.1).await;
    let (stock, outbox) = fixture.attach(stock().on(inbox(repeat))).await;
    let mesh = TestMesh::run([stock]).await.unwrap();
    add(outbox).await;
    for (duration, expected) in [(DAY / 2, 0), (DAY / 2, 1), (299 * DAY, 3), (DAY, 4)] {
        assert_eq!(mesh.advance(duration).await.events("stock.reserved").len(), expected);
    }
}

#[tokio::test]
async fn relay_that_waits_for_the_clock_continues() {
    let fixture = Fixture::start().await;
    let (stock, _) = fixture.attach(stock().on(inbox(reserve))).await;
    let rule = "fault = 'delay'\non = ['append']\nprincipal = 'stock.*'\nby = '200ms'";
    let plan = Plan::from_toml(&format!("seed = 1\n[[rule]]\n{rule}")).unwrap();
    let mesh = TestMesh::from_services(&[&stock]).await.unwrap().with_faults(plan);
    mesh.start(stock).await.unwrap();
    mesh.publish(&Placed(7)).await.unwrap();
    assert_eq!(mesh.settle().await.events("stock.reserved").len(), 1);
}
