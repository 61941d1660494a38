//! The code in `docs/concepts/delivery.md`.

use mesh_service::{Context, Event, Failure, Result, RetryPolicy, Service};
use mesh_testkit::mesh::{DeadLetterReason, TestMesh};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct OrderPlaced {
    id: u64,
    quantity: u32,
}

impl Event for OrderPlaced {
    const NAME: &str = "shop.order.placed";
}

#[derive(Deserialize)]
struct OrderCancelled {
    id: u64,
}

impl Event for OrderCancelled {
    const NAME: &str = "shop.order.cancelled";
}

async fn write_reservation(_: &OrderPlaced) -> std::io::Result<()> {
    Err(std::io::ErrorKind::ConnectionRefused.into())
}

async fn reserve(_: Context, order: OrderPlaced) -> Result {
    if order.quantity == 0 {
        return Err(Failure::reject("the order is empty").into()); // a dead letter at once
    }
    write_reservation(&order).await?; // any other error is retried
    Ok(())
}

async fn release(_: Context, _: OrderCancelled) -> Result {
    Ok(())
}

#[tokio::test]
async fn rejection_ends_the_first_attempt_and_a_failure_the_last() {
    let policy = RetryPolicy { max_attempts: Some(3), ..RetryPolicy::default() };
    let stock = Service::new("stock").on(reserve).retry(policy);
    let mesh = TestMesh::run([stock]).await.unwrap();

    for (quantity, reason) in [(0, DeadLetterReason::Rejected), (1, DeadLetterReason::MaxAttempts)]
    {
        let order = mesh.publish(&OrderPlaced { id: 7, quantity }).await.unwrap();
        mesh.settle().await.event(&order.id).assert_dead_lettered("stock", reason);
    }
}

#[tokio::test]
async fn ordered_handlers_start() {
    let stock = Service::new("stock")
        .on_ordered(reserve, |placed| placed.id)
        .on_ordered(release, |cancelled| cancelled.id);
    TestMesh::run([stock]).await.unwrap();
}
