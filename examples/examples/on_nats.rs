//! Runs two modules on NATS, each with its own credential and permissions.
//!
//! The example starts a private nats-server, which `cargo xtask test` installs. Run it with
//! `cargo run -p mesh-examples --example on_nats`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_bus::maintenance::Maintenance;
use mesh_core::manifest::{Mesh, ModuleManifest};
use mesh_core::port::{Connection, DriftMode, TransportError};
use mesh_core::tool::ToolFailure;
use mesh_sdk::{Broker, RequestError};
use mesh_tests::servers::nats::{Layout, MeshServer};
use mesh_transport_nats::{CredentialProvider, NatsOptions, connect};

type BoxError = Box<dyn std::error::Error>;

const MAIL: &str = "
name = 'mail'
version = '1.0.0'
emits = ['sent']
calls = ['audit.count', 'audit.purge']";

const AUDIT: &str = "
name = 'audit'
version = '1.0.0'
consumes = ['mail.*']
tools = [
    { name = 'count', description = 'Returns the number of emails sent.' },
    { name = 'purge', description = 'Clears the audit log.' },
]";

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let manifests = [ModuleManifest::parse("mail", MAIL)?, ModuleManifest::parse("audit", AUDIT)?];
    let mesh = Mesh::on_one_node(&"n1".parse()?, manifests.clone())?;

    // In production, the operator runs the server and issues the credentials. See docs/nats.md.
    let server = MeshServer::launch(Layout::split(&mesh)?).await?;
    let dir = tempfile::tempdir()?;
    for user in ["controller", "mail.n1", "audit.n1"] {
        let document = server.credential(user)?.to_document()?;
        std::fs::write(credential_file(dir.path(), user), document.expose())?;
    }

    let controller = connect_with(credential_file(dir.path(), "controller")).await?;
    let maintenance = create_topology(controller, &mesh).await?;
    tokio::spawn(async move { maintenance.run().await });

    let audit = connect_with(credential_file(dir.path(), "audit.n1")).await?;
    let audit = Broker::builder(audit).manifest(&manifests[1]).build()?;
    let mail = connect_with(credential_file(dir.path(), "mail.n1")).await?;
    let mail = Broker::builder(mail).manifest(&manifests[0]).build()?;
    run(&mail, &audit).await?;

    // `close` waits for running handlers and reports any lost messages.
    for (name, module) in [("mail", mail), ("audit", audit)] {
        let report = module.close(Duration::from_secs(5)).await;
        println!("{name} closed: {} messages lost", report.lost);
    }
    Ok(())
}

fn credential_file(dir: &Path, user: &str) -> PathBuf {
    dir.join(format!("{user}.json"))
}

/// Connects, verifying the pinned certificate before sending the password.
async fn connect_with(path: PathBuf) -> Result<Connection, TransportError> {
    connect(CredentialProvider::from_file(path), NatsOptions::default()).await
}

/// Creates the streams and consumers, and returns the task that forwards dead letters and trims
/// settled events. Creating the topology is idempotent, so run it whenever the manifests change.
async fn create_topology(controller: Connection, mesh: &Mesh) -> Result<Maintenance, BoxError> {
    let topology = mesh.topology()?;
    for drift in controller.administration()?.assert(&topology, DriftMode::Reconcile).await? {
        println!("drift: {drift:?}");
    }
    Ok(Maintenance::new(controller, topology)?)
}

async fn run(mail: &Broker, audit: &Broker) -> Result<(), BoxError> {
    let (count_tx, mut count_rx) = tokio::sync::watch::channel(0);
    let count = count_rx.clone();
    audit
        .handle("count", move |_| std::future::ready(Ok::<_, ToolFailure>(*count.borrow())))
        .await?;
    audit
        .subscribe("mail.sent", move |event| {
            println!("audit received {}", event.event.data().as_str());
            count_tx.send_modify(|total| *total += 1);
            std::future::ready(Ok(()))
        })
        .await?;

    mail.publish("sent", &serde_json::json!({"to": "bob"})).await?;
    count_rx.wait_for(|total| *total > 0).await?;
    let total: u32 = mail.request(("audit", "count"), &()).await?;
    println!("audit.count returned {total}");

    for (module, tool) in [("audit", "purge"), ("vault", "open")] {
        match mail.request::<_, _, ()>((module, tool), &()).await {
            Ok(()) => println!("{module}.{tool}: ok"),
            Err(RequestError::Unavailable(_)) => println!("{module}.{tool}: no responders"),
            Err(RequestError::Denied(_)) => println!("{module}.{tool}: permission denied"),
            Err(other) => return Err(other.into()),
        }
    }
    Ok(())
}
