//! Keeps an outdated copy of the state directory from changing the bus (protocol §4).
//!
//! The state directory, `.mesh/`, may have copies, such as a backup. A command in an old copy would
//! bring back the secrets that another copy has rotated or revoked.
//!
//! Each change therefore has an ID. A directory first records the ID in its
//! [`History`](mesh_admin::history::History), and then gives it to the broker. If the broker shows an
//! ID that is not in the history, another copy has changed the bus, and the command is refused. The ID
//! need not be the latest in the history, because a command may have been interrupted, or the owner of
//! an adopted server may have yet to reload it.
//!
//! | Broker | Holds the ID in | A copy is outdated if |
//! |---|---|---|
//! | RabbitMQ | A policy that matches no queue | The ID is not in its history |
//! | The mesh's cluster | The first line of each member's configuration | A member's ID is not in its history |
//! | An adopted server | A password in each revision of the accounts file | None of its recent passwords works |
//! | The mesh's single server | Nothing, because it reads only its own directory | A server answers, but does not run here |
//!
//! A broker that does not answer passes this check, because a revocation or a rollback must work during
//! an outage. A command that needs that broker fails later, when it uses the broker.
//!
//! A [restore](crate::Project::restore_backup) deliberately makes an old copy the current one. It adds
//! RabbitMQ's ID to the history. On a cluster, it discards the directory's *term*, so that the next
//! update claims a later one, which the members prefer to that of any other copy. An adopted server does
//! not reveal its ID, so it is not checked until it has loaded a revision of the restored directory.

use std::path::PathBuf;

use futures_util::future::BoxFuture;

use crate::broker::adopted::Adopted;
use crate::broker::amqp::Amqp;
use crate::broker::{cluster, own};
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::project::{BrokerKind, Project};

/// The file in the state directory that exists from a restore until it has been applied. It holds a
/// random ID until an adopted server has loaded the restored accounts.
pub(crate) const RESTORED: &str = "restored";

pub(crate) const OUTDATED_HINT: &str = "run commands in the directory that made the latest change; \
    only if that one is lost, see `mesh controller restore --help`";

/// The error of an outdated directory. `evidence` says what the broker has shown.
pub(crate) fn outdated(evidence: impl std::fmt::Display) -> Error {
    Error::refused(format!("another copy of .mesh has changed the bus: {evidence}"), OUTDATED_HINT)
}

impl Project {
    pub(crate) fn restored_marker(&self) -> PathBuf {
        self.state_dir().join(RESTORED)
    }

    /// Returns whether a restore has yet to be applied.
    pub(crate) fn is_restored(&self) -> bool {
        self.restored_marker().exists()
    }
}

impl Deployment {
    /// Fails if one of the mesh's brokers shows that this directory is outdated.
    pub(crate) async fn refuse_if_outdated(&self) -> Result<()> {
        for broker in self.brokers() {
            self.refuse_if_outdated_on(broker).await?;
        }
        Ok(())
    }

    pub(crate) async fn refuse_if_outdated_on(&self, broker: BrokerKind) -> Result<()> {
        self.refuse_if_superseded(broker).await?;
        if broker == BrokerKind::Nats && self.runs_nats() {
            own::refuse_other_server(self).await?;
        }
        Ok(())
    }

    /// Fails if a broker shows the ID of a change that this directory lacks.
    pub(crate) async fn refuse_if_superseded(&self, broker: BrokerKind) -> Result<()> {
        match self.confirm_current(broker).await {
            Err(error) if error.kind == ErrorKind::Refused => Err(error),
            _ => Ok(()),
        }
    }

    /// Fails with [`Refused`](ErrorKind::Refused) if this directory is outdated, and with another
    /// kind if the broker cannot be asked.
    pub(crate) fn confirm_current(&self, broker: BrokerKind) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if broker == BrokerKind::Amqp {
                let amqp = Amqp::new(self)?;
                amqp.confirm_current(&amqp.export().await?)
            } else if let Some(server) = Adopted::new(self) {
                server.confirm_current().await
            } else if let Some(cluster) = cluster::recorded(&self.project)? {
                cluster::confirm_current(&cluster).await
            } else {
                Ok(())
            }
        })
    }
}
