//! The four kinds of NATS broker, and the operations that RabbitMQ lacks.

use std::ops::Deref;
use std::sync::Arc;

use mesh_admin::genesis::Alarm;
use mesh_core::port::ClientDirectory;

use super::adopted::include::Included;
use super::adopted::jwt::Jwt;
use super::context::Context;
use super::interface::Broker;
use super::own;
use super::own::cluster::OwnCluster;
use super::own::server::OwnServer;
use crate::error::Result;

/// A broker that speaks NATS. It dereferences to [`Broker`].
#[derive(Debug, Clone)]
pub(crate) enum Nats {
    Server(OwnServer),
    Cluster(OwnCluster),
    Included(Included),
    Jwt(Jwt),
}

impl Deref for Nats {
    type Target = dyn Broker;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Server(server) => server,
            Self::Cluster(cluster) => cluster,
            Self::Included(server) => server,
            Self::Jwt(server) => server,
        }
    }
}

impl Nats {
    pub(crate) fn new(context: Context) -> Self {
        match context.bus().adopted.clone() {
            Some(server) if server.creds.is_some() => Self::Jwt(Jwt::new(context, server)),
            Some(server) => Self::Included(Included::new(context, server)),
            None if context.bus().servers.is_empty() => Self::Server(OwnServer(context)),
            None => Self::Cluster(OwnCluster(context)),
        }
    }

    /// Returns whether it runs with the mesh's accounts, so that a change can reach its streams. A
    /// cluster that has streams counts as running, and a change fails later if it is not.
    pub(crate) async fn is_running(&self) -> Result<bool> {
        match self {
            Self::Server(server) => server.is_running(),
            Self::Cluster(cluster) => Ok(cluster.context().has_streams()),
            Self::Included(Included(server)) | Self::Jwt(Jwt(server)) => server.is_running().await,
        }
    }

    /// Returns whether this is someone else's server that a future cutover moves to, and does not
    /// answer. It then misses changes until `arm`.
    pub(crate) async fn is_away(&self) -> bool {
        match self {
            // `mesh up` gives these the applied files.
            Self::Server(_) | Self::Cluster(_) => false,
            Self::Included(Included(server)) | Self::Jwt(Jwt(server)) => server.is_away().await,
        }
    }

    /// Checks that what modules publish reaches the streams, which must exist.
    pub(crate) async fn check_streams(&self) -> Result<()> {
        match self {
            // The supervisor starts a server with the complete configuration, imports included.
            Self::Server(_) | Self::Cluster(_) => Ok(()),
            Self::Included(Included(server)) | Self::Jwt(Jwt(server)) => {
                server.check_streams().await
            }
        }
    }

    /// Lists what the owner must set up, but no client can check.
    pub(crate) async fn unverified(&self) -> Result<Vec<String>> {
        match self {
            Self::Server(_) | Self::Cluster(_) => Ok(Vec::new()),
            Self::Included(Included(server)) => server.unverified().await,
            Self::Jwt(server) => server.unverified().await,
        }
    }

    /// Describes those of `users` that may be unable to log in, although the accounts are confirmed.
    pub(crate) fn unverified_users<'u>(&self, users: impl Iterator<Item = &'u str>) -> Vec<String> {
        match self {
            Self::Server(_) | Self::Cluster(_) | Self::Included(_) => Vec::new(),
            Self::Jwt(server) => server.unverified_users(users),
        }
    }

    /// Tells the operator what remains when the mesh stops using these servers.
    pub(super) fn leaving_note(&self) -> Option<String> {
        match self {
            // `apply` requires these to be stopped.
            Self::Server(_) | Self::Cluster(_) => None,
            Self::Included(Included(server)) | Self::Jwt(Jwt(server)) => {
                Some(server.leaving_note())
            }
        }
    }

    /// Returns the directory of the clients in the modules' account.
    pub(crate) fn clients(&self) -> Result<Arc<dyn ClientDirectory>> {
        Ok(match self {
            Self::Server(server) => Arc::new(own::clients(server.context(), server.monitors())),
            Self::Cluster(cluster) => {
                Arc::new(own::clients(cluster.context(), cluster.open()?.monitors()))
            }
            Self::Included(server) => Arc::new(server.clients()),
            Self::Jwt(server) => Arc::new(server.clients()),
        })
    }

    /// Reports any use of a target before a cutover has begun.
    pub(crate) async fn early_use(&self) -> Result<Vec<Alarm>> {
        let context = self.context();
        if !context.is_unused() || !context.has_streams() {
            return Ok(Vec::new());
        }
        match self {
            Self::Server(server) if !server.is_running()? => Ok(Vec::new()),
            Self::Server(server) => own::early_use(context, server.monitors()).await,
            Self::Cluster(cluster) => own::early_use(context, cluster.open()?.monitors()).await,
            Self::Included(server) => server.clients().early_use().await,
            Self::Jwt(server) => server.clients().early_use().await,
        }
    }
}
