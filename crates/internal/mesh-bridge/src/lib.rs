#![doc = include_str!("../README.md")]

mod config;
mod convert;
mod rabbitmq;
mod requeue;
mod status;
mod store;
mod to_mesh;
mod to_rabbitmq;

use std::sync::Arc;
use std::time::Duration;

pub use config::{Config, ConfigError};
use futures_util::future::join_all;
use lapin::types::ShortString;
use mesh_core::port::TransportError;
use mesh_manifest::ModuleManifest;
use mesh_sdk::{Broker, Endpoint};
use mesh_service::internal::{Connections, IfUnavailable, connect_without_store};
pub use requeue::{Requeued, requeue};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::rabbitmq::Client;
use crate::status::{Obstacle, Status};
use crate::store::Store;

/// The limit for each of the two steps of a shutdown, which together fit Docker's 10 s.
const SHUTDOWN_STEP: Duration = Duration::from_secs(4);
const LOGIN_INTERVAL: Duration = Duration::from_secs(2);

/// An error that keeps a bridge from starting, or ends [`requeue()`]. A running bridge never fails.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The bridge cannot join the mesh.
    #[error(transparent)]
    Mesh(#[from] mesh_service::Error),
    /// RabbitMQ refuses the connection.
    #[error(transparent)]
    RabbitMq(TransportError),
    /// RabbitMQ failed while messages were being returned.
    #[error("cannot return all messages: {0}")]
    Requeue(String),
}

/// A running bridge.
///
/// It is two modules, or one if it has routes in only one direction. The incoming routes emit under
/// the producer's name, so that an event keeps its name when the producer is ported. The outgoing
/// routes have a name of their own, or they would share a consumer with that ported producer.
#[derive(Debug, Default)]
pub struct Bridge {
    modules: Vec<Broker>,
    statuses: Vec<Arc<Status>>,
    /// Dropping this stops the incoming routes.
    stop: watch::Sender<()>,
    incoming: JoinSet<()>,
    background: JoinSet<()>,
}

impl Bridge {
    /// Joins the mesh as a service does, logs in to `rabbitmq`, and starts the routes. It waits for an
    /// unreachable broker without a timeout.
    ///
    /// # Errors
    /// Fails if a broker refuses the login, or if the credential is another module's.
    pub async fn start(config: Config, rabbitmq: Endpoint) -> Result<Self, Error> {
        status::describe_metrics();
        config.warnings().for_each(|warning| tracing::warn!("{warning}"));
        let mut bridge = Self::default();
        // Joining comes first, so that outgoing events are kept while RabbitMQ is unreachable.
        let mut emitter = None;
        if let Some(side) = config.to_mesh {
            emitter = Some((side.routes, bridge.join(&side.manifest).await?));
        }
        let mut consumer = None;
        if let Some(side) = config.to_rabbitmq {
            consumer = Some((side.routes, bridge.join(&side.manifest).await?));
        }
        check_login(&rabbitmq).await?;

        if let Some((routes, module)) = consumer {
            let (status, waiting) = Status::new("to_rabbitmq", "all");
            let sink = Arc::new(to_rabbitmq::Sink::new(routes, &rabbitmq, &status));
            let subscribe = || async { module.broker.subscribe_all(sink.handlers()?).await };
            IfUnavailable::Wait.run(subscribe).await?;
            bridge.background.spawn(sink.monitor(module, waiting));
            bridge.statuses.push(status);
        }
        if let Some((routes, module)) = emitter {
            let publisher = Arc::new(Client::new(rabbitmq.clone()));
            if module.connections.controller.is_none()
                && routes.iter().any(|route| route.successor.is_none())
            {
                tracing::warn!(
                    "with a credential, the bridge cannot see whether a module consumes the events \
                     of a copy without `for`"
                );
            }
            if let Some(route) = routes.first() {
                let queue = route.unconverted.clone();
                bridge.background.spawn(warn_about_unconverted(Arc::clone(&publisher), queue));
            }
            for route in routes {
                let (status, waiting) = Status::new("to_mesh", route.queue.as_str());
                let source = to_mesh::Source::new(route, &module, &rabbitmq, &publisher, &status);
                bridge.incoming.spawn(source.run(waiting, bridge.stop.subscribe()));
                bridge.statuses.push(status);
            }
        }
        Ok(bridge)
    }

    /// Connects as one of the bridge's modules.
    async fn join(&mut self, manifest: &ModuleManifest) -> Result<Module, mesh_service::Error> {
        let connections = connect_without_store(manifest, &mut self.background).await?;
        let store = Arc::new(Store::new(connections.module.clock()));
        let builder = Broker::builder(connections.module.clone());
        let broker = builder.manifest(manifest).dedup_store(store).build()?;
        self.modules.push(broker.clone());
        Ok(Module { broker, connections })
    }

    /// Returns whether every route is forwarding. The log says what the others wait for.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.modules.iter().all(|module| module.health().is_healthy())
            && self.statuses.iter().all(|status| status.is_ready())
    }

    /// Finishes the messages in progress, so that a restart repeats none, and disconnects. This takes
    /// at most about 8 s.
    pub async fn close(self) {
        self.statuses.iter().for_each(|status| status.close());
        drop(self.stop);
        let _ = timeout(SHUTDOWN_STEP, self.incoming.join_all()).await;
        join_all(self.modules.iter().map(|module| module.close(SHUTDOWN_STEP))).await;
    }
}

/// The bridge's connections to the mesh under one name.
#[derive(Clone)]
struct Module {
    broker: Broker,
    connections: Connections,
}

impl Module {
    fn check_connection(&self) -> Result<(), Obstacle> {
        if self.broker.health().is_connected() { Ok(()) } else { Err(Obstacle::MeshUnreachable) }
    }
}

async fn warn_about_unconverted(client: Arc<Client>, queue: ShortString) {
    if let Ok(Some(count @ 1..)) = client.count(&queue).await {
        tracing::warn!("{queue} has {count} messages; `mesh bridge FILE --requeue` returns them");
    }
}

/// Reports a wrong URL or password at once. Later refusals are retried, like any other failure.
async fn check_login(rabbitmq: &Endpoint) -> Result<(), Error> {
    loop {
        match mesh_transport_amqp::connect_lapin(rabbitmq).await {
            Ok(_) => return Ok(()),
            Err(error) if error.is_retryable() => tracing::warn!(%error, "waiting for RabbitMQ"),
            Err(error) => return Err(Error::RabbitMq(error)),
        }
        sleep(LOGIN_INTERVAL).await;
    }
}
