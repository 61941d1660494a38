use std::time::Duration;

use mesh_sdk::core::manifest::ModuleManifest;
use mesh_sdk::{Broker, RequestError, connect, credential_path};

/// Places an order, waits for the stock to drop, and calls a tool that it may not call.
pub(crate) async fn shop() -> Result<(), Box<dyn std::error::Error>> {
    let text = std::fs::read_to_string("shop.toml")?;
    let manifest = ModuleManifest::parse("shop.toml", &text)?;
    let connection = connect(credential_path()?).await?;
    let broker = Broker::builder(connection).manifest(&manifest).build()?;
    let before: u32 = broker.request(("stock", "count"), &()).await?;
    broker.publish("order.placed", &1).await?;
    let mut remaining = before;
    while remaining == before {
        remaining = broker.request(("stock", "count"), &()).await?;
    }
    println!("stock went from {before} to {remaining}");
    match broker.request::<_, _, u32>(("ledger", "balance"), &()).await {
        Err(RequestError::Denied(_)) => println!("ledger.balance: permission denied"),
        Err(RequestError::Unavailable(_)) => {
            println!("ledger.balance: no responders");
        }
        other => println!("{other:?}"),
    }
    broker.close(Duration::from_secs(5)).await;
    Ok(())
}
