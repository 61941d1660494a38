//! Runs the module in `examples/python/README.md` together with a Rust module.

use mesh_core::manifest::ModuleManifest;
use mesh_sdk::{Broker, ReceivedEvent};
use mesh_tests::servers::install::find_python;
use tokio::sync::mpsc;

use super::*;
use crate::conformance::EXAMPLE;

const README: &str = include_str!("../../../../../examples/python/README.md");
const SHOP: &str = "name = 'shop'\nversion = '1'\nemits = ['order.placed']\nconsumes = ['stock.*']";
const STOCK: &str = "name = 'stock'\nversion = '1'\nemits = ['reserved']\nconsumes = ['shop.>']";
/// Publishes an event with a malformed header block, and directs its confirmation at `stock`.
const ATTACK: &str = r"
import asyncio, mesh
async def main():
    shop = mesh.Broker()
    await shop.connect()
    shop.nats._transport.write(b'HPUB mesh.events.shop.order.placed mesh.deliver.EVENTS.n1_stock 14 16\r\nNATS/9.9 \xff\r\n\r\n{}\r\n')
    await shop.nats.flush()
asyncio.run(main())";

#[tokio::test]
#[ignore = "requires a broker"]
async fn python_module_exchanges_events_with_a_rust_module() {
    let project = Project::initialised();
    project.write("modules/shop.toml", SHOP);
    project.write("modules/stock.toml", STOCK);
    let _up = project.up();

    let module = README.split("```").find_map(|block| block.strip_prefix("python\n")).unwrap();
    let mut stock = Command::new(find_python().unwrap());
    stock.args(["-B", "-c", module]).env("PYTHONPATH", EXAMPLE);
    stock.env("MESH_CREDENTIAL", project.path(".mesh/credentials/n1.stock.json"));
    let _stock = Supervisor::spawn(stock);

    let mut attack = Command::new(find_python().unwrap());
    attack.args(["-B", "-c", ATTACK]).env("PYTHONPATH", EXAMPLE);
    attack.env("MESH_CREDENTIAL", project.path(".mesh/credentials/n1.shop.json"));
    assert!(attack.status().unwrap().success());

    let connection = project.connect(".mesh/credentials/n1.shop.json").await.unwrap();
    let manifest = ModuleManifest::parse("shop.toml", SHOP).unwrap();
    let shop = Broker::builder(connection).manifest(&manifest).build().unwrap();
    let (sender, mut events) = mpsc::channel(1);
    let forward = move |event: ReceivedEvent| {
        drop(sender.try_send(event));
        async { Ok(()) }
    };
    shop.subscribe("stock.reserved", forward).await.unwrap();
    let order = shop.publish("order.placed", &"café table").await.unwrap();

    let reserved = tokio::time::timeout(TIMEOUT, events.recv()).await.unwrap().unwrap();
    assert_eq!(reserved.decode::<String>().unwrap(), "café table");
    assert_eq!((reserved.event.source(), reserved.event.node()), ("stock", "n1"));
    assert_eq!(reserved.event.causation(), Some(&order.id));
}
