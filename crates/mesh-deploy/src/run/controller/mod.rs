//! Runs the controller and the maintenance of the NATS streams.

pub(crate) mod admin;
mod desired;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_admin::genesis::FloorFile;
use mesh_admin::maintenance::Maintenance;
use mesh_control::controller::{Controller, Link, Ports, SqliteStore};
use mesh_core::port::Connection;
use mesh_cutover::Phase;
use mesh_manifest::Isolation;
use mesh_transport_amqp::{AmqpOptions, CredentialProvider};

use self::desired::DesiredFiles;
use crate::broker::own::cluster::{self, OwnCluster};
use crate::connect;
use crate::cutover::target;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result, error_chain};
use crate::project::{BrokerKind, DATABASE, Project, lock_process};

/// How often the applied files are read, and readiness is reported.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long NATS has to accept the controller before a rollback goes on without it.
const CONNECT_GRACE: Duration = Duration::from_secs(2);

impl Project {
    /// Runs the controller until the future is dropped. On NATS, it also forwards dead letters and
    /// trims handled events. It waits for a broker that is down, and follows [`apply`](Self::apply).
    ///
    /// [`up`](Self::up) calls this. `set_ready` learns whether the controller is working.
    ///
    /// # Errors
    /// Fails if the mesh has never been applied, another controller is running, a login is refused,
    /// or another copy of `.mesh` has changed the bus.
    /// On a cluster, it also fails as soon as a restored backup has superseded this controller.
    pub async fn run_controller(&self, set_ready: impl Fn(bool) + Send + Sync) -> Result<!> {
        let mut deployment = self.applied_deployment()?;
        let _lock = lock_process(&self.controller_dir(), "a controller")?;
        // An outdated controller would send the nodes old credentials and releases.
        deployment.brokers.active()?.refuse_if_outdated().await?;
        if deployment.brokers.nats().is_none() {
            deployment = tokio::select! {
                Err(error) = Box::pin(control_on_amqp(&deployment, &set_ready)) => return Err(error),
                named = target::until_named(self, |nats| nats.context().has_streams()) => named,
            };
        }
        let cluster = deployment.brokers.own_cluster().map(OwnCluster::open).transpose()?;
        if let Some(cluster) = &cluster {
            // A superseded controller would send the nodes outdated declarations.
            wait_for_target(&deployment, cluster::wait_for_acceptance(cluster)).await?;
        }
        let run = async {
            let nats = wait_for_target(&deployment, link(&deployment, BrokerKind::Nats)).await?;
            // Maintenance does not wait for RabbitMQ, because NATS may already carry the events.
            tokio::select! {
                result = maintain(&deployment, nats.streams.clone(), &set_ready) => result,
                never = self.cutover().resume_rollbacks(&nats.streams), if deployment.brokers.amqp().is_some() => Ok(never),
                result = async { control(self, nats.clone(), source(&deployment).await?).await } => result,
            }
        };
        tokio::select! {
            result = Box::pin(run) => result,
            // Independent of the broker connection, which may need the members to be updated.
            error = cluster::keep_synchronised(self, cluster) => Err(error),
        }
    }
}

async fn control_on_amqp(deployment: &Deployment, set_ready: impl Fn(bool)) -> Result<!> {
    let amqp = link(deployment, BrokerKind::Amqp).await?;
    let connection = amqp.streams.clone();
    tokio::select! {
        result = control(&deployment.project, amqp, None) => result,
        () = follow_connection(&connection, set_ready) => Err(connection_closed()),
    }
}

/// Awaits a step that needs NATS. Before a cutover and during a rollback, the controller meanwhile
/// runs on RabbitMQ alone, because the hosts must get new secrets, or learn of `rollback --unordered`.
async fn wait_for_target<T>(
    deployment: &Deployment,
    step: impl Future<Output = Result<T>>,
) -> Result<T> {
    let on_source = async {
        loop {
            tokio::time::sleep(CONNECT_GRACE).await;
            let phase = deployment.project.cutover_phase()?;
            if deployment.brokers.amqp().is_some()
                && matches!(phase, Phase::Idle | Phase::RollingBack)
            {
                let amqp = link(deployment, BrokerKind::Amqp).await?;
                return control(&deployment.project, amqp, None).await;
            }
        }
    };
    tokio::select! {
        result = step => result,
        Err(error) = Box::pin(on_source) => Err(error),
    }
}

async fn link(deployment: &Deployment, broker: BrokerKind) -> Result<Link> {
    let project = &deployment.project;
    let connect = async |credential: PathBuf| {
        let endpoint = project.controller_endpoint(&credential);
        connect::wait_for_broker(&credential, || mesh_sdk::connect_endpoint(endpoint.clone())).await
    };
    let streams = connect(project.controller_credential(broker)).await?;
    let requests = if broker == BrokerKind::Nats && deployment.bus().isolation == Isolation::Split {
        connect(project.controller_edge_credential()).await?
    } else {
        streams.clone()
    };
    Ok(Link { streams, requests })
}

/// Connects to the source of a cutover, unless the mesh has left it.
async fn source(deployment: &Deployment) -> Result<Option<Link>> {
    let phase = deployment.project.cutover_phase()?;
    if deployment.brokers.amqp().is_none() || phase == Phase::Finishing {
        return Ok(None);
    }
    if !phase.is_active() {
        let until_given_up = async {
            while deployment.project.cutover_phase()? != Phase::Finished {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(None)
        };
        return tokio::select! {
            result = until_given_up => result,
            link = link(deployment, BrokerKind::Amqp) => match link {
                // `finish` has deleted the credential.
                Err(_) if deployment.project.cutover_phase()? == Phase::Finished => Ok(None),
                link => link.map(Some),
            },
        };
    }
    // During a cutover, the controller must start even if the source never returns.
    let credential = deployment.project.controller_credential(BrokerKind::Amqp);
    let options = AmqpOptions { retry_on_initial_connect: true, ..AmqpOptions::default() };
    let streams = mesh_transport_amqp::connect(CredentialProvider::from_file(&credential), options)
        .await
        .map_err(|error| connect::explain(&error.into(), &credential))?;
    Ok(Some(Link { requests: streams.clone(), streams }))
}

async fn control(project: &Project, target: Link, source: Option<Link>) -> Result<!> {
    let dir = project.controller_dir();
    let failed = |error: &(dyn std::error::Error + 'static)| {
        let hint = "check the permissions and the free disk space, or restore a backup";
        Error::new(ErrorKind::Storage, error_chain(error), hint).at(&dir)
    };
    let store = Arc::new(SqliteStore::open(dir.join(DATABASE)).map_err(|error| failed(&*error))?);
    let deployment = Arc::new(DesiredFiles::new(project.clone()));
    let controller = Controller::open(Ports { store, deployment, target, source }).await;
    let controller = Arc::new(controller.map_err(|error| failed(&error))?);
    let listener = admin::bind(&dir).map_err(Error::io(&dir))?;
    tracing::info!(pid = std::process::id(), "the controller is running");
    tokio::select! {
        () = controller.run() => Err(connection_closed()),
        never = admin::serve(listener, Arc::clone(&controller)) => Ok(never),
    }
}

async fn follow_connection(connection: &Connection, set_ready: impl Fn(bool)) {
    let mut states = connection.transport().states();
    while let Some(state) = states.next().await {
        set_ready(state.is_connected());
    }
}

async fn maintain(
    deployment: &Deployment,
    controller: Connection,
    set_ready: impl Fn(bool) + Sync,
) -> Result<!> {
    let project = &deployment.project;
    let mut files = Arc::clone(&deployment.files);
    let maintenance = Maintenance::new(controller, files.composition().topology().clone())
        .map_err(|error| Error::invalid(error, "check the controller's credential"))?
        .with_floors(FloorFile::new(project.floors_file()));
    let follow_apply = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            set_ready(maintenance.last_error().is_none());
            // `apply` and `status` report an unreadable snapshot.
            if let Ok(Some(sources)) = project.applied_sources()
                && sources != files.sources
                && let Ok(applied) = sources.parse()
            {
                maintenance.set_topology(applied.composition().topology().clone());
                files = Arc::new(applied);
                tracing::info!("loaded the applied mesh files");
            }
        }
    };
    tokio::select! {
        () = maintenance.run() => {}
        () = follow_apply => {}
    }
    Err(connection_closed())
}

fn connection_closed() -> Error {
    Error::unavailable("the controller's connection was closed", "check the log, then start again")
}
