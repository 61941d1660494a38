use std::time::Duration;

use mesh_sdk::core::manifest::ModuleManifest;
use mesh_sdk::core::tool::ToolFailure;
use mesh_sdk::{Broker, HandlerError, ReceivedEvent, connect, credential_path};

fn articles() -> Vec<String> {
    let text = std::fs::read_to_string("articles.txt").unwrap_or_default();
    text.lines().map(String::from).collect()
}

async fn reserve(event: ReceivedEvent) -> Result<(), HandlerError> {
    let article: String = event.decode()?;
    if !articles().contains(&article) {
        return Err(HandlerError::reject(format!("unknown article {article}")));
    }
    println!("reserved a {article}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let text = std::fs::read_to_string("modules/stock.toml")?;
    let manifest = ModuleManifest::parse("stock.toml", &text)?;
    let connection = connect(credential_path()?).await?;
    let broker = Broker::builder(connection).manifest(&manifest).build()?;

    broker.handle("count", |_| async { Ok::<_, ToolFailure>(articles().len()) }).await?;
    broker.subscribe("shop.order.placed", reserve).await?;

    tokio::signal::ctrl_c().await?;
    broker.close(Duration::from_secs(5)).await;
    Ok(())
}
