//! Code for `docs/guides/testing.md` that is not part of an example.

use std::future::pending;
use std::time::Duration;

use mesh_conformance::adapter::memory::DurableHarness;
use mesh_conformance::adapter::model;
use mesh_conformance::adapter::strategies::model_operations;
use mesh_service::Tool;
use mesh_testkit::mesh::{CutoverStep, DeadLetterReason, run_case};
use mesh_testkit::strategies::fault_plan;
use proptest::prelude::*;

// The guide's first test starts here, with its own imports.
use mesh_service::{Context, Event, Service};
use mesh_testkit::mesh::TestMesh;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct OrderPlaced {
    article: String,
}

impl Event for OrderPlaced {
    const NAME: &str = "shop.order.placed";
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Reserved {
    article: String,
}

impl Event for Reserved {
    const NAME: &str = "stock.reserved";
}

async fn reserve(context: Context, order: OrderPlaced) -> mesh_service::Result {
    context.publish(&Reserved { article: order.article }).await?;
    Ok(())
}

fn stock() -> Service {
    Service::new("stock").on(reserve).emits::<Reserved>()
}

#[tokio::test]
async fn order_is_reserved() {
    let mesh = TestMesh::run([stock()]).await.unwrap();

    let order = mesh.publish(&OrderPlaced { article: "tea".into() }).await.unwrap();
    let history = mesh.settle().await;

    history.event(&order.id).assert_handled_by(&["stock"]);
    assert_eq!(history.published::<Reserved>(), [Reserved { article: "tea".into() }]);
}

#[tokio::test]
async fn malformed_order_is_dead_lettered() {
    let mesh = TestMesh::run([stock()]).await.unwrap();
    let order = mesh.publish_named("shop.order.placed", &42).await.unwrap();
    let history = mesh.settle().await;
    history.event(&order.id).assert_dead_lettered("stock", DeadLetterReason::Undecodable);
}

#[derive(Serialize, Deserialize)]
struct Count;

impl Tool for Count {
    const NAME: &str = "warehouse.count";
    type Output = u32;
}

async fn count(_: Context, _: Count) -> mesh_service::Result<u32> {
    Ok(3)
}

fn fake_warehouse() -> Service {
    Service::new("warehouse").serve(count)
}

#[tokio::test]
async fn warehouse_counts_articles() {
    let mesh = TestMesh::run([stock().calls::<Count>(), fake_warehouse()]).await.unwrap();
    assert_eq!(mesh.call(&Count).await.unwrap(), 3);
}

#[tokio::test]
async fn orders_survive_a_cutover() -> Result<(), Box<dyn std::error::Error>> {
    let shop = Service::new("shop").emits::<OrderPlaced>();
    let mesh = TestMesh::from_services(&[&shop, &stock()]).await?.with_cutover().await?;
    mesh.start(shop).await?;
    mesh.start(stock()).await?;
    for step in [CutoverStep::Arm, CutoverStep::Switch, CutoverStep::Finish] {
        mesh.cutover(step).await?;
        mesh.publish(&OrderPlaced { article: "tea".into() }).await?;
    }
    assert_eq!(mesh.settle().await.published::<Reserved>().len(), 3);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn faults_never_duplicate_a_reservation(plan in fault_plan(4)) {
        run_case(async {
            let mesh = TestMesh::from_services(&[&stock()]).await?.with_faults(plan);
            // Injected faults may fail these calls. The property must hold regardless.
            let _ = mesh.start(stock()).await;
            let _ = mesh.publish(&OrderPlaced { article: "tea".into() }).await;
            mesh.clock().advance(Duration::from_secs(600)).await;
            prop_assert!(mesh.history().await.published::<Reserved>().len() <= 1);
            Ok(())
        })?;
    }

    #[test]
    fn durable_broker_matches_model(steps in model_operations(30)) {
        run_case(async {
            let checked = model::check(&DurableHarness, &steps).await;
            checked.map_err(|difference| TestCaseError::fail(difference.to_string()))
        })?;
    }
}

#[tokio::test]
async fn hanging_handler_times_out() {
    let hang = async |_: Context, _: OrderPlaced| -> mesh_service::Result { pending().await };
    let mesh = TestMesh::run([Service::new("stock").on(hang)]).await.unwrap();
    let mesh = mesh.with_io_timeout(Duration::ZERO);
    let order = mesh.publish(&OrderPlaced { article: "tea".into() }).await.unwrap();
    let history = mesh.settle().await;
    history.event(&order.id).assert_dead_lettered("stock", DeadLetterReason::MaxAttempts);
    assert!(history.to_string().contains("dead letter, max-attempts: the handler timed out"));
}
