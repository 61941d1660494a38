//! Interoperability with a Python module that implements only the legacy protocol (protocol §7).

use std::future::ready;
use std::path::Path;
use std::process::Stdio;

use mesh_core::credential::{Credential, LegacyModules};
use mesh_manifest::ModuleManifest;
use mesh_sdk::{Broker, ReceivedEvent, ToolCall};
use mesh_tests::amqp::*;
use mesh_tests::servers::install::find_python;
use mesh_tests::servers::rabbit;
use mesh_tests::wait::wait;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use crate::amqp::accounts::{import, resolve};

const MESH: &str = r#"
nodes = [{ name = "n1" }]
assignments = [
  { module = "shop", manifest = "shop.toml", nodes = ["n1"] },
  { module = "billing", manifest = "billing.toml", nodes = ["n1"], legacy = true },
]
"#;
const SHOP: &str = r#"
name = "shop"
version = "1"
emits = ["order.placed"]
consumes = ["billing.invoice.sent"]
calls = ["billing.double"]
tools = [{ name = "price", description = "Returns the price of an order." }]
"#;
const BILLING: &str = r#"
name = "billing"
version = "1"
emits = ["invoice.sent"]
consumes = ["shop.order.placed"]
calls = ["shop.price"]
tools = [{ name = "double", description = "Doubles a number." }]
"#;

fn to_file(credential: &Credential) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, credential.to_document().unwrap().expose()).unwrap();
    file
}

/// Runs `billing` in Python and `shop` on the SDK, and sends an event and a call in each direction.
async fn exchange_events_and_calls(fixture: &Fixture, legacy: LegacyModules) {
    let billing_file = to_file(&fixture.credential("n1.billing").with_legacy(legacy.clone()));
    let mut billing = Command::new(find_python().unwrap());
    billing.env("PYTHONWARNINGS", "ignore::DeprecationWarning");
    billing.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/legacy_module.py"));
    billing.arg(billing_file.path()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut billing = billing.spawn().unwrap();
    let mut output = BufReader::new(billing.stdout.take().unwrap()).lines();
    assert_eq!(wait(output.next_line()).await.unwrap().as_deref(), Some("ready"));

    let shop_file = to_file(&fixture.credential("n1.shop").with_legacy(legacy));
    let connection = mesh_sdk::connect(shop_file.path()).await.unwrap();
    let manifest = ModuleManifest::parse("shop.toml", SHOP).unwrap();
    let shop = Broker::builder(connection).manifest(&manifest).build().unwrap();
    let price = |call: ToolCall| ready(Ok(json!([call.input.as_str(), call.caller.is_some()])));
    shop.handle("price", price).await.unwrap();
    let (sender, mut invoices) = tokio::sync::mpsc::unbounded_channel();
    let forward = move |event: ReceivedEvent| {
        sender.send(event).unwrap();
        ready(Ok(()))
    };
    shop.subscribe("billing.invoice.sent", forward).await.unwrap();

    assert_eq!(shop.request::<_, _, u32>(("billing", "double"), &21).await.unwrap(), 42);
    shop.publish("order.placed", &7).await.unwrap();
    let invoice = tokio::select! {
        invoice = wait(invoices.recv()) => invoice.unwrap(),
        status = billing.wait() => panic!("the legacy module exited: {status:?}"),
    };
    assert_eq!(invoice.decode::<Value>().unwrap(), json!({ "order": 7, "price": ["7", false] }));
    assert_eq!((invoice.module.as_str(), invoice.sender_verified), ("billing", false));
}

#[tokio::test]
async fn legacy_module_interoperates_on_a_legacy_broker() {
    let fixture = Fixture::empty(rabbit::shared().await.unwrap()).await;
    fixture.exchange("mesh.events").await;
    fixture.exchange("mesh.events.dead").await;
    fixture.put("exchanges", "mesh.rpc", json!({ "type": "direct", "durable": true })).await;
    for user in ["n1.shop", "n1.billing"] {
        let queues = r"^(?!mesh\.)";
        fixture.add(account(user).resource_permissions(queues, ".*", ".*")).await;
    }
    exchange_events_and_calls(&fixture, LegacyModules::All).await;
}

#[tokio::test]
async fn legacy_module_interoperates_on_composed_definitions() {
    let mesh = resolve(MESH, [SHOP, BILLING]);
    let fixture = import(&definitions_for(&mesh)).await;
    let legacy = mesh.file().legacy_modules();
    exchange_events_and_calls(&fixture, legacy).await;
}
