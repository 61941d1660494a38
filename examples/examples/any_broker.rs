//! Runs two realms on any nats-server or RabbitMQ broker. The broker needs no configuration.
//!
//! `cargo run -p mesh-examples --example any_broker -- nats://localhost:4222`, or
//! `-- amqp://guest:guest@localhost`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use mesh_core::json::RawJson;
use mesh_federation::edge::EdgeConfig;
use mesh_federation::{Call, RealmClient, RealmOptions, ResolvedClient, WatchEvent};
use mesh_sdk::connect_endpoint;

type Error = Box<dyn std::error::Error>;

/// Starts a realm that uses the broker at `url` as the backbone and as its local bus.
async fn start_realm(name: &str, url: &str) -> Result<RealmClient, Error> {
    let backbone = connect_endpoint(url).await?;
    let local = connect_endpoint(url).await?;
    let config = EdgeConfig::new(name.parse()?);
    let outbound = ResolvedClient::new(backbone);
    Ok(RealmClient::start(config, outbound, local, RealmOptions::default()).await?)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let url = std::env::args().nth(1).ok_or("usage: any_broker URL")?;
    let home = start_realm("home.example", &url).await?;
    let shop = start_realm("shop.example", &url).await?;

    let count = |_: Call| async { Ok(RawJson::string("7 apples")) };
    let _handler = shop.accept("stock.accepts.count".parse()?, count).await?;
    let reply = home.call("matrix://shop.example/stock.accepts.count", &RawJson::NULL).await?;
    println!("home received the reply {reply}");

    let mut sales = home.watch("matrix://shop.example/stock.emits.sold").await?;
    shop.emit(&"stock.emits.sold".parse()?, &RawJson::new(r#"{"apples": 2}"#)?).await?;
    if let WatchEvent::Event(sold) = sales.next().await {
        println!("home received the event {sold}");
    }
    Ok(())
}
