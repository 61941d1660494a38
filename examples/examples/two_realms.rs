//! Connects two realms through a shared backbone. Shows a call, an event and a denied call.
//!
//! Run it with `cargo run -p mesh-examples --example two_realms`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use mesh_core::json::RawJson;
use mesh_core::name::RealmName;
use mesh_federation::edge::{DefaultAccess, EdgeConfig, PathPolicy};
use mesh_federation::{Call, RealmClient, RealmOptions, ResolvedClient, WatchEvent};
use mesh_transport_mem::{InMemoryExactBroker, InMemoryFilterBroker};

/// Starts a realm with its own local bus. Only `home.example` may use it, and only its `stock`.
async fn start_realm(
    name: &str,
    backbone: &InMemoryExactBroker,
) -> Result<RealmClient, Box<dyn std::error::Error>> {
    let local = InMemoryFilterBroker::default().connect_anonymous();
    let mut config = EdgeConfig::new(RealmName::new(format!("{name}.example"))?);
    let policy = PathPolicy::new(DefaultAccess::Deny).allow(&"home.example".parse()?, ["stock"]);
    config.rules = config.rules.policy(policy);
    let outbound = ResolvedClient::new(backbone.connect_anonymous());
    Ok(RealmClient::start(config, outbound, local, RealmOptions::default()).await?)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let backbone = InMemoryExactBroker::default();
    let home = start_realm("home", &backbone).await?;
    let shop = start_realm("shop", &backbone).await?;

    let count = |call: Call| async move {
        let caller =
            call.remote.map_or("a local caller".to_owned(), |remote| remote.realm.to_string());
        println!("shop received a call from {caller}");
        Ok(RawJson::string("7 apples"))
    };
    let _handler = shop.accept("stock.accepts.count".parse()?, count).await?;
    let reply = home.call("matrix://shop.example/stock.accepts.count", &RawJson::NULL).await?;
    println!("home received the reply {reply}");

    let mut sales = home.watch("matrix://shop.example/stock.emits.sold").await?;
    shop.emit(&"stock.emits.sold".parse()?, &RawJson::new(r#"{"apples": 2}"#)?).await?;
    if let WatchEvent::Event(sold) = sales.next().await {
        println!("home received the event {sold}");
    }

    let denied = home.call("matrix://shop.example/billing.accepts.refund", &RawJson::NULL).await;
    println!("home's call was denied: {}", denied.err().ok_or("expected a denial")?);
    Ok(())
}
