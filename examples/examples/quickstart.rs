//! Two services on a stock broker: `shop` places an order, and `stock` reserves it.
//!
//! Start a broker as `docs/guides/standalone.md` shows, and run
//! `MESH_URL=nats://localhost:4222 cargo run -p mesh-examples --example quickstart`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::sync::atomic::{AtomicU32, Ordering};

use mesh_service::{Context, Event, Result, Service, Tool};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

#[derive(Serialize, Deserialize)]
struct OrderPlaced {
    id: u64,
}

impl Event for OrderPlaced {
    const NAME: &str = "shop.order.placed";
}

#[derive(Serialize, Deserialize)]
struct Reserved {
    order: u64,
}

impl Event for Reserved {
    const NAME: &str = "stock.reserved";
}

#[derive(Serialize, Deserialize)]
struct Count {}

impl Tool for Count {
    const NAME: &str = "stock.count";
    type Output = u32;
}

async fn reserve(context: Context<AtomicU32>, order: OrderPlaced) -> Result {
    context.state().fetch_add(1, Ordering::Relaxed);
    context.publish(&Reserved { order: order.id }).await?;
    Ok(())
}

async fn count(context: Context<AtomicU32>, _: Count) -> Result<u32> {
    Ok(context.state().load(Ordering::Relaxed))
}

async fn confirm(context: Context<mpsc::Sender<u64>>, reserved: Reserved) -> Result {
    Ok(context.state().send(reserved.order).await?)
}

#[tokio::main]
async fn main() -> Result {
    mesh_service::init_logging();

    // Each service is usually a program of its own, which ends with `.run().await`.
    let stock = Service::new("stock").on(reserve).serve(count).emits::<Reserved>();
    let stock = stock.with_state(AtomicU32::new(0)).start().await?;
    let (sender, mut confirmed) = mpsc::channel(1);
    let shop = Service::new("shop").on(confirm).emits::<OrderPlaced>().calls::<Count>();
    let shop = shop.with_state(sender).start().await?;

    shop.client().publish(&OrderPlaced { id: 7 }).await?;
    println!("order {} is reserved", confirmed.recv().await.ok_or("the shop has stopped")?);
    println!("reservations: {}", shop.client().call(&Count {}).await?);

    shop.shutdown().await;
    stock.shutdown().await;
    Ok(())
}
