use first_mesh::{Count, OrderPlaced};
use mesh_service::{Result, Service};

#[tokio::main]
async fn main() -> Result {
    mesh_service::init_logging();
    let shop = Service::new("shop").emits::<OrderPlaced>().calls::<Count>().start().await?;
    for article in ["lamp", "sofa"] {
        shop.client().publish(&OrderPlaced { article: article.into() }).await?;
        println!("ordered a {article}");
    }
    match shop.client().call(&Count {}).await {
        Ok(count) => println!("stock has {count} articles"),
        Err(error) => println!("cannot count: {error}"),
    }
    shop.shutdown().await;
    Ok(())
}
