//! Runs two modules on two nodes. Shows events in both directions, causation IDs and a dead letter.
//!
//! Run it with `cargo run -p mesh-examples --example two_modules`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::error::Error;
use std::time::Duration;

use mesh_core::dead_letter::DeadLetter;
use mesh_core::event::EventId;
use mesh_core::identity::Principal;
use mesh_core::manifest::{Mesh, MeshFile, ModuleManifest};
use mesh_core::permissions::Permissions;
use mesh_core::port::{Position, Subscription};
use mesh_core::subject::Filter;
use mesh_core::topology::{MeshSubject, StreamName};
use mesh_sdk::{Broker, HandlerError};
use mesh_transport_mem::InMemoryMesh;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

const SHOP: &str = "
name = 'shop'
version = '1.0.0'
emits = ['order.placed']
consumes = ['mail.receipt.*']";

const MAIL: &str = "
name = 'mail'
version = '1.0.0'
emits = ['receipt.sent']
consumes = ['shop.order.*']";

const MESH: &str = "
nodes = [{ name = 'n1' }, { name = 'n2' }]
assignments = [
    { module = 'shop', manifest = 'shop.toml', nodes = ['n1'] },
    { module = 'mail', manifest = 'mail.toml', nodes = ['n2'] },
]";

#[derive(Debug, Serialize, Deserialize)]
struct Order {
    number: u32,
    email: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Receipt {
    order: u32,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let manifests =
        [ModuleManifest::parse("shop.toml", SHOP)?, ModuleManifest::parse("mail.toml", MAIL)?];
    let mesh = Mesh::resolve(&MeshFile::parse("mesh.toml", MESH)?, &manifests)?;
    let mesh = InMemoryMesh::start(mesh).await?;
    let (n1, n2) = ("n1".parse()?, "n2".parse()?);
    let shop = mesh.module(&n1, &manifests[0].name)?;
    let shop = Broker::builder(shop).manifest(&manifests[0]).build()?;
    let mail = mesh.module(&n2, &manifests[1].name)?;
    let mail = Broker::builder(mail).manifest(&manifests[1]).build()?;

    send_receipts(&mail).await?;
    let mut receipts = collect_receipts(&shop).await?;
    let mut dead_letters = subscribe_dead_letters(&mesh).await?;

    let order = Order { number: 7, email: Some("bob@example.org".to_owned()) };
    let placed = shop.publish("order.placed", &order).await?;
    let (receipt, cause) = receipts.recv().await.ok_or("no receipt")?;
    println!("shop: the receipt for order {} was sent", receipt.order);
    println!("caused by the order event: {}", cause == Some(placed.id));

    // The handler rejects an order without an address, so it is dead-lettered without a retry.
    shop.publish("order.placed", &Order { number: 8, email: None }).await?;
    dead_letters.next().await.ok_or("subscription closed")??;
    let dead_letter = last_dead_letter(&mesh).await?;
    println!("dead letter from {}: {}", dead_letter.consumer.consumer, dead_letter.reason);
    println!("  subject: {}", dead_letter.subject.ok_or("no subject")?);
    println!("  error: {}", dead_letter.error.ok_or("no error")?);

    for (name, module) in [("shop", shop), ("mail", mail)] {
        let report = module.close(Duration::from_secs(5)).await;
        println!("{name} closed: {} messages lost", report.lost);
    }
    Ok(())
}

/// Sends a receipt for each order. The SDK records the order event as the cause of `receipt.sent`.
async fn send_receipts(mail: &Broker) -> Result<(), Box<dyn Error>> {
    let publisher = mail.clone();
    let handler = move |event: mesh_sdk::ReceivedEvent| {
        let mail = publisher.clone();
        async move {
            let order: Order = event.decode()?;
            let Some(to) = order.email else {
                return Err(HandlerError::reject(format!("order {} has no address", order.number)));
            };
            println!("mail: sending {to} a receipt for order {}", order.number);
            mail.publish("receipt.sent", &Receipt { order: order.number }).await?;
            Ok(())
        }
    };
    Ok(mail.subscribe("shop.order.placed", handler).await?)
}

/// Forwards each receipt and its causation ID to the returned channel.
async fn collect_receipts(
    shop: &Broker,
) -> Result<mpsc::Receiver<(Receipt, Option<EventId>)>, Box<dyn Error>> {
    let (sender, receiver) = mpsc::channel(8);
    let handler = move |event: mesh_sdk::ReceivedEvent| {
        let sender = sender.clone();
        async move {
            let receipt = event.decode()?;
            sender.send((receipt, event.event.causation().cloned())).await?;
            Ok(())
        }
    };
    shop.subscribe("mail.receipt.sent", handler).await?;
    Ok(receiver)
}

/// Subscribes as an operator, because modules have no permission to read dead letters.
async fn subscribe_dead_letters(mesh: &InMemoryMesh) -> Result<Subscription, Box<dyn Error>> {
    let person = Principal::Person { name: "operator".parse()? };
    let operator = mesh.broker().connect(person, Permissions::allow_all())?;
    let filter = Filter::from(MeshSubject::DeadLetter.to_subject()?);
    Ok(operator.transport().subscribe(filter, Default::default()).await?)
}

async fn last_dead_letter(mesh: &InMemoryMesh) -> Result<DeadLetter, Box<dyn Error>> {
    let last = Position::LastBySubject(MeshSubject::DeadLetter.to_subject()?);
    let stored = mesh.controller().administration()?.read(StreamName::EventsDead, last).await?;
    Ok(DeadLetter::parse(&stored.ok_or("no dead letter")?.message)?)
}
