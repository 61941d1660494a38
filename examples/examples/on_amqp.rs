//! Runs two modules on RabbitMQ, each with its own credential and permissions.
//!
//! The example starts a private broker, so RabbitMQ 3.10 or later must be installed. Run it with
//! `cargo run -p mesh-examples --example on_amqp`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_core::manifest::{Mesh, ModuleManifest};
use mesh_core::port::{Connection, DriftMode, TransportError};
use mesh_core::tool::ToolFailure;
use mesh_sdk::{Broker, RequestError};
use mesh_tests::amqp::{credential, password, user_definitions};
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use mesh_transport_amqp::{AmqpOptions, CredentialProvider, connect};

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

    // In production, the operator runs the broker and issues the credentials. See docs/amqp.md.
    let config = RabbitConfig::new().definitions(user_definitions(&mesh));
    let server = RabbitServer::launch(config).await?;
    let dir = tempfile::tempdir()?;
    for user in ["substrate", "n1.audit", "n1.mail"] {
        let url = server.url_for(user, &password(user), "mesh");
        let document = credential(&url, &server.fingerprint(), user).to_document()?;
        std::fs::write(credential_file(dir.path(), user), document.expose())?;
    }

    let controller = connect_with(credential_file(dir.path(), "substrate")).await?;
    create_topology(&controller, &mesh).await?;

    let audit = connect_with(credential_file(dir.path(), "n1.audit")).await?;
    let audit = Broker::builder(audit).manifest(&manifests[1]).build()?;
    let mail = connect_with(credential_file(dir.path(), "n1.mail")).await?;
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
    connect(CredentialProvider::from_file(path), AmqpOptions::default()).await
}

/// Creates the consumers' queues. This is idempotent, so run it whenever the manifests change.
async fn create_topology(controller: &Connection, mesh: &Mesh) -> Result<(), BoxError> {
    let topology = mesh.topology()?;
    // Queues cannot be reconfigured in place, so drift is only reported.
    for drift in controller.administration()?.assert(&topology, DriftMode::Report).await? {
        println!("drift: {drift:?}");
    }
    Ok(())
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
