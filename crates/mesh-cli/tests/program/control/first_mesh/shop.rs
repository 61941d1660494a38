use std::time::Duration;

use mesh_sdk::core::manifest::ModuleManifest;
use mesh_sdk::{Broker, connect, credential_path};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let text = std::fs::read_to_string("modules/shop.toml")?;
    let manifest = ModuleManifest::parse("shop.toml", &text)?;
    let connection = connect(credential_path()?).await?;
    let broker = Broker::builder(connection).manifest(&manifest).build()?;

    for article in ["lamp", "sofa"] {
        broker.publish("order.placed", &article).await?;
        println!("ordered a {article}");
    }
    match broker.request::<_, _, usize>(("stock", "count"), &()).await {
        Ok(count) => println!("stock has {count} articles"),
        Err(error) => println!("cannot count: {error}"),
    }

    broker.close(Duration::from_secs(5)).await;
    Ok(())
}
