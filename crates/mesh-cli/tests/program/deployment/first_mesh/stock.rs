use first_mesh::{Count, OrderPlaced};
use mesh_service::{Context, Failure, Result, Service};

async fn reserve(_: Context, order: OrderPlaced) -> Result {
    let articles = std::fs::read_to_string("articles.txt")?;
    if !articles.lines().any(|article| article == order.article) {
        return Err(Failure::reject(format!("unknown article {}", order.article)).into());
    }
    println!("reserved a {}", order.article);
    Ok(())
}

async fn count(_: Context, _: Count) -> Result<usize> {
    Ok(std::fs::read_to_string("articles.txt")?.lines().count())
}

#[tokio::main]
async fn main() -> Result {
    Ok(Service::new("stock").on(reserve).serve(count).run().await?)
}
