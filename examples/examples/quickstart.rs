//! Publishes an event, handles it, and calls a tool on an in-memory mesh.
//!
//! Run it with `cargo run -p mesh-examples --example quickstart`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::future::ready;

use mesh_sdk::core::manifest::{Mesh, ModuleManifest};
use mesh_sdk::core::tool::ToolFailure;
use mesh_sdk::memory::InMemoryMesh;
use mesh_sdk::{Broker, ReceivedEvent};
use serde_json::json;

const MAIL: &str = "
name = 'mail'
version = '1.0.0'
emits = ['sent']
calls = ['audit.count']";

const AUDIT: &str = "
name = 'audit'
version = '1.0.0'
consumes = ['mail.*']
tools = [{ name = 'count', description = 'Returns the number of emails sent.' }]";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = "n1".parse()?;
    let modules = [ModuleManifest::parse("mail", MAIL)?, ModuleManifest::parse("audit", AUDIT)?];
    let mesh = InMemoryMesh::start(Mesh::on_one_node(&node, modules.clone())?).await?;
    let mail =
        Broker::builder(mesh.module(&node, &modules[0].name)?).manifest(&modules[0]).build()?;
    let audit =
        Broker::builder(mesh.module(&node, &modules[1].name)?).manifest(&modules[1]).build()?;

    let (count_tx, mut count_rx) = tokio::sync::watch::channel(0);
    let count = count_rx.clone();
    audit.handle("count", move |_| ready(Ok::<_, ToolFailure>(*count.borrow()))).await?;
    let on_sent = move |event: ReceivedEvent| {
        println!("audit received {}", event.event.data().as_str());
        count_tx.send_modify(|total| *total += 1);
        ready(Ok(()))
    };
    audit.subscribe("mail.sent", on_sent).await?;

    mail.publish("sent", &json!({"to": "bob"})).await?;
    count_rx.wait_for(|total| *total > 0).await?;
    let total: u32 = mail.request(("audit", "count"), &()).await?;
    println!("audit.count returned {total}");
    Ok(())
}
