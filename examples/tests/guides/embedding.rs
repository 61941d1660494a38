//! The service in `docs/guides/rust.md`.

use std::collections::HashMap;

use mesh_service::{Context, Event, Failure, Result, Service, Tool};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct OrderPlaced {
    id: u64,
    article: String,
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
struct Count {
    article: String,
}

impl Tool for Count {
    const NAME: &str = "stock.count";
    type Output = u32;
}

/// The state that the handlers share. A real service would have a database pool here.
type Shelf = HashMap<String, u32>;

async fn reserve(context: Context<Shelf>, order: OrderPlaced) -> Result {
    if !context.state().contains_key(&order.article) {
        return Err(Failure::reject(format!("unknown article {}", order.article)).into());
    }
    context.publish(&Reserved { order: order.id }).await?;
    Ok(())
}

async fn count(context: Context<Shelf>, input: Count) -> Result<u32> {
    let unknown = || Failure::with_code("UNKNOWN_ARTICLE", "we do not sell that");
    Ok(*context.state().get(&input.article).ok_or_else(unknown)?)
}

fn stock() -> Service<Shelf> {
    Service::new("stock").on(reserve).serve(count).emits::<Reserved>()
}

#[tokio::main]
async fn main() -> Result {
    let shelf = Shelf::from([("lamp".to_owned(), 3)]);
    Ok(stock().with_state(shelf).run().await?)
}

// `main` is only compiled.
const _: fn() -> Result = main;

#[test]
fn manifest_is_current() {
    stock().assert_manifest("modules/stock.toml");
}

#[tokio::test]
async fn ordered_variant_reserves_known_articles() -> Result {
    let stock = Service::new("stock").on_ordered(reserve, |order| order.article.clone());
    let stock = stock.emits::<Reserved>().with_state(Shelf::from([("lamp".to_owned(), 3)]));
    let mesh = mesh_testkit::mesh::TestMesh::run([stock]).await?;
    for (id, article) in [(1, "sofa"), (2, "lamp")] {
        mesh.publish(&OrderPlaced { id, article: article.to_owned() }).await?;
    }
    assert!(matches!(mesh.settle().await.published()[..], [Reserved { order: 2 }]));
    Ok(())
}

/// Starts a service with a URL that does not come from the environment.
pub(crate) async fn publish_at(url: &str) -> Result {
    let clock = std::sync::Arc::new(mesh_transport_mem::SystemClock::new());
    let store = std::sync::Arc::new(mesh_sdk::MemoryDedupStore::new(clock));
    let shop = Service::new("shop").emits::<OrderPlaced>().dedup_store(store);
    let shop = shop.url(url).start().await?;
    shop.client().publish(&OrderPlaced { id: 7, article: "lamp".to_owned() }).await?;
    shop.shutdown().await;
    Ok(())
}
