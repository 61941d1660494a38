//! How each kind of broker learns about the mesh's accounts.
//!
//! | Module | Broker | Mechanism | Confirmation |
//! |---|---|---|---|
//! | [`own`] | NATS that the mesh runs | A file that the supervisor reloads | The supervisor's report |
//! | [`adopted`] | NATS that someone else runs | A file for the owner | Probes on the client port |
//! | [`amqp`] | RabbitMQ | The management API | The exported definitions |

pub(crate) mod activation;
pub(crate) mod adopted;
pub(crate) mod amqp;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod growth;
pub(crate) mod own;
pub(crate) mod placement;
pub(crate) mod policies;
pub(crate) mod queues;

use futures_util::future::BoxFuture;
use mesh_admin::monitor::Monitor;
use mesh_admin::secrets::SecretStore;
use mesh_core::name::UserName;

use self::activation::Activation;
use self::adopted::Adopted;
use self::amqp::Amqp;
use self::config::Config;
use crate::deployment::Deployment;
use crate::error::Result;
use crate::project::BrokerKind;

/// Gives a broker the accounts that have a secret in `store`, and waits until it confirms them. The
/// users in `changed` have a new secret, or one that a rotation has staged.
pub(crate) fn publish<'a>(
    deployment: &'a Deployment,
    broker: BrokerKind,
    store: &'a SecretStore,
    changed: &'a [UserName],
) -> BoxFuture<'a, Result<Activation>> {
    Box::pin(async move {
        let config = Config::new(deployment, broker, store, changed)?;
        match (broker, Adopted::new(deployment)) {
            (BrokerKind::Amqp, _) => Amqp::new(deployment)?.publish(&config, store).await,
            (BrokerKind::Nats, Some(server)) => server.publish(&config, store).await,
            (BrokerKind::Nats, None) => {
                let file = own::write(deployment, &config, store, changed)?;
                own::wait_for_start_or_reload(deployment, file).await
            }
        }
    })
}

/// Like [`publish`] with the active secrets, but does not wait for a reload.
pub(crate) async fn submit(
    deployment: &Deployment,
    broker: BrokerKind,
    store: &SecretStore,
) -> Result<()> {
    let config = Config::new(deployment, broker, store, &[])?;
    match (broker, Adopted::new(deployment)) {
        (BrokerKind::Amqp, _) => Amqp::new(deployment)?.publish(&config, store).await.map(drop),
        (BrokerKind::Nats, Some(server)) => server.write(&config, store),
        (BrokerKind::Nats, None) => own::write(deployment, &config, store, &[]).map(drop),
    }
}

/// Returns the monitoring port of each NATS server that the mesh runs.
pub(crate) fn monitors(deployment: &Deployment) -> Result<Vec<Monitor>> {
    Ok(match cluster::open(deployment)? {
        Some(cluster) => cluster.monitors(),
        None => vec![Monitor::new(deployment.bus().monitor)],
    })
}
