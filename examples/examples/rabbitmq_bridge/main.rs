//! Bridges plain RabbitMQ queues and exchanges to a mesh. See `docs/guides/from-rabbitmq.md`.
//!
//! ```sh
//! RABBITMQ_URL=amqp://localhost MESH_URL=nats://localhost rabbitmq_bridge routes.toml
//! ```
//!
//! The bridge reconnects to the mesh by itself. If it loses RabbitMQ or a queue, it exits with an
//! error, and its supervisor restarts it. Whatever it had not acknowledged is then redelivered.

mod rabbitmq;
mod routes;
mod to_mesh;
mod to_rabbitmq;

use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;
use std::{env, fs};

use lapin::{Channel, Connection};
use mesh_core::manifest::ModuleManifest;
use mesh_sdk::{Broker, Endpoint, Handlers, Health};
use mesh_service::Result;
use mesh_service::standalone::{self, Registration};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::routes::Routes;
use crate::to_mesh::Source;

/// The limit for each of the three steps of a shutdown, which together fit Docker's 10 s.
const SHUTDOWN_STEP: Duration = Duration::from_secs(3);

#[tokio::main]
async fn main() -> ExitCode {
    let filter = "warn,rabbitmq_bridge=info";
    let logger = tracing_subscriber::fmt().with_env_filter(filter);
    logger.with_writer(io::stderr).with_ansi(false).init();
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    tracing::error!("{error}");
    ExitCode::FAILURE
}

async fn run() -> Result {
    let path = env::args().nth(1).filter(|path| !path.starts_with('-'));
    let path = path.ok_or("usage: rabbitmq_bridge ROUTES.toml")?;
    let text = fs::read_to_string(&path).map_err(|error| format!("cannot read {path}: {error}"))?;
    let routes: Routes = toml::from_str(&text)?;
    let manifest = ModuleManifest::parse(&path, &routes.manifest())?;
    if env::var("MESH_PRINT_MANIFEST").is_ok_and(|value| value == "1") {
        return Ok(io::stdout().write_all(routes.manifest().as_bytes())?);
    }

    // The mesh comes first, so that restarts during its outages use up no queue's delivery limit.
    let mesh = join_mesh(&manifest).await?;
    // A resource alarm blocks connections that publish. Consuming must go on, to relieve it.
    let consuming = connect_to_rabbitmq().await?;
    let publishing = connect_to_rabbitmq().await?;

    let mut channels = Vec::new();
    let mut sources = Vec::new();
    for route in routes.to_mesh {
        let source = Source::open(&routes.module, route, &consuming, &publishing).await?;
        channels.extend(source.channels());
        sources.push(source);
    }
    let mut handlers = Handlers::new();
    for route in routes.to_rabbitmq {
        let channel = rabbitmq::confirming_channel(&publishing).await?;
        channels.push(channel.clone());
        handlers = to_rabbitmq::add_handler(handlers, route, channel).await?;
    }

    let signal = mesh_service::shutdown_signal()?;
    mesh.subscribe_all(handlers).await?;
    let (stop, stopped) = tokio::sync::watch::channel(());
    let mut tasks: JoinSet<_> =
        sources.into_iter().map(|source| source.run(mesh.clone(), stopped.clone())).collect();
    tracing::info!("the bridge is running");
    let outcome = tokio::select! {
        () = signal => Ok(()),
        Some(ended) = tasks.join_next() => ended?,
        failure = watch(&channels, &mesh) => failure,
    };

    // Finish the messages in progress, so that a clean restart repeats none.
    drop(stop);
    let _ = timeout(SHUTDOWN_STEP, tasks.join_all()).await;
    mesh.close(SHUTDOWN_STEP).await;
    let close =
        async { tokio::join!(consuming.close(200, "".into()), publishing.close(200, "".into())) };
    let _ = timeout(SHUTDOWN_STEP, close).await;
    outcome
}

/// Connects with `MESH_CREDENTIAL` or `MESH_URL`, like a `Service`. That type does not suit the
/// bridge, whose event names are known only at run time.
async fn join_mesh(manifest: &ModuleManifest) -> Result<Broker> {
    let connection = if env::var_os("MESH_CREDENTIAL").is_some() {
        mesh_sdk::connect(mesh_sdk::credential_path()?).await?
    } else {
        let url = env::var("MESH_URL").map_err(|_| "set MESH_URL or MESH_CREDENTIAL")?;
        let endpoint = url.parse::<Endpoint>()?.with_env()?;
        let controller = endpoint.clone().into_standalone(standalone::controller());
        let controller = mesh_sdk::connect_endpoint(controller).await?;
        tokio::spawn(Registration::create(&controller, manifest).await?.maintain());
        let module = endpoint.into_standalone(standalone::module(&manifest.name));
        mesh_sdk::connect_endpoint_with_store(module).await?
    };
    Ok(Broker::builder(connection).manifest(manifest).build()?)
}

async fn connect_to_rabbitmq() -> Result<Connection> {
    let url = env::var("RABBITMQ_URL").map_err(|_| "set RABBITMQ_URL")?;
    // lapin's own connection would fail on every delivery of a message with a binary property.
    let connection = mesh_transport_amqp::connect_lapin(&url.parse()?).await;
    Ok(connection.map_err(|error| format!("cannot connect to RABBITMQ_URL: {error}"))?)
}

/// Notices failures even while no message arrives. Returns when RabbitMQ has closed a channel.
async fn watch(channels: &[Channel], mesh: &Broker) -> Result {
    while channels.iter().all(|channel| channel.status().connected()) {
        let health = mesh.health();
        if !health.is_healthy() {
            let Health { connection, subscriptions, blocked, .. } = health;
            tracing::warn!(?connection, ?subscriptions, blocked, "waiting for the mesh");
        }
        sleep(Duration::from_secs(5)).await;
    }
    Err("lost a channel to RabbitMQ".into())
}
