//! The five kinds of broker on which a mesh can run.
//!
//! | Kind | Run by | Receives the accounts through | Confirms them through |
//! |---|---|---|---|
//! | [`OwnServer`] | The mesh | A file that its supervisor reloads | The supervisor's report |
//! | [`OwnCluster`] | The mesh | Each member's admin endpoint | Each member's report |
//! | [`Included`](adopted::include::Included) | Someone else | A file that the owner includes | A login to that file's revision |
//! | [`Jwt`](adopted::jwt::Jwt) | Someone else | Claims that the owner issues | A login with each `.creds` file |
//! | [`Amqp`] | Someone else | The management API | The exported definitions |
//!
//! Each implements [`Broker`]. [`Brokers`] says which of them a mesh has, and [`transition`] how that
//! may change. A kind knows its [`Context`], but neither the other broker nor the operations that use it.

pub(crate) mod activation;
mod adopted;
pub(crate) mod amqp;
mod config;
pub(crate) mod context;
pub(crate) mod health;
pub(crate) mod history;
mod interface;
pub(crate) mod issued;
mod nats;
pub(crate) mod order;
pub(crate) mod own;
pub(crate) mod streams;
pub(crate) mod tls;
pub(crate) mod transition;

use std::sync::Arc;

use mesh_admin::genesis::Alarm;
use mesh_cutover::Phase;

use self::amqp::Amqp;
use self::context::{Context, Role};
pub(crate) use self::interface::{Action, Broker, Changed, Owner, Review};
pub(crate) use self::nats::Nats;
use self::own::cluster::OwnCluster;
use self::own::server::OwnServer;
use crate::error::Result;
use crate::project::files::MeshFiles;
use crate::project::{BrokerKind, Project};

/// The brokers on which a mesh has accounts.
#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "a command has one or two of these")]
pub(crate) enum Brokers {
    Nats(Nats),
    /// The mesh is on RabbitMQ until a cutover to `target` has finished.
    Amqp {
        source: Amqp,
        target: Option<Nats>,
    },
}

impl Brokers {
    /// Finds the brokers of `files`. These may keep `[bus.amqp]` after a cutover.
    pub(crate) fn new(project: &Project, files: &Arc<MeshFiles>) -> Result<Self> {
        let context = |role| Context::new(project, files, role);
        // `finish` deletes the AMQP store, so that losing the journal cannot send the mesh back.
        let has_only_nats = project.controller_credential(BrokerKind::Nats).exists()
            && !project.store_dir(BrokerKind::Amqp).exists();
        Ok(match Amqp::new(context(Role::Source)) {
            Some(source) if !has_only_nats && project.cutover_phase()? != Phase::Finished => {
                let names_target = files.file().bus.has_nats;
                Self::Amqp {
                    source,
                    target: names_target.then(|| Nats::new(context(Role::Target))),
                }
            }
            Some(_) | None => Self::Nats(Nats::new(context(Role::Sole))),
        })
    }

    /// Returns the broker whose credentials the modules have.
    pub(crate) fn primary(&self) -> &dyn Broker {
        match self {
            Self::Nats(nats) => &**nats,
            Self::Amqp { source, .. } => source,
        }
    }

    /// Returns the broker that a cutover moves to.
    pub(crate) fn target(&self) -> Option<&Nats> {
        match self {
            Self::Nats(_) => None,
            Self::Amqp { target, .. } => target.as_ref(),
        }
    }

    /// Returns the brokers, starting with the primary one.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &dyn Broker> {
        [self.primary()].into_iter().chain(self.target().map(|target| &**target as &dyn Broker))
    }

    pub(crate) fn get(&self, protocol: BrokerKind) -> Option<&dyn Broker> {
        self.iter().find(|broker| broker.protocol() == protocol)
    }

    /// Returns the broker that carries the events.
    pub(crate) fn active(&self) -> Result<&dyn Broker> {
        let Some(target) = self.target() else { return Ok(self.primary()) };
        let phase = target.context().project.cutover_phase()?;
        let is_switched = matches!(phase, Phase::Switching | Phase::Switched | Phase::Finishing);
        Ok(if is_switched { &**target } else { self.primary() })
    }

    /// Returns RabbitMQ, unless the mesh has left it or has never used it.
    pub(crate) fn amqp(&self) -> Option<&Amqp> {
        match self {
            Self::Nats(_) => None,
            Self::Amqp { source, .. } => Some(source),
        }
    }

    /// Returns NATS, whether it is in use or is the target of a cutover.
    pub(crate) fn nats(&self) -> Option<&Nats> {
        match self {
            Self::Nats(nats) => Some(nats),
            Self::Amqp { target, .. } => target.as_ref(),
        }
    }

    /// Returns the server or the cluster that the mesh runs.
    pub(crate) fn own(&self) -> Option<&dyn Broker> {
        self.iter().find(|broker| broker.owner() == Owner::Mesh)
    }

    /// Returns the server that `mesh up` itself runs.
    pub(crate) fn own_server(&self) -> Option<&OwnServer> {
        match self.nats()? {
            Nats::Server(server) => Some(server),
            Nats::Cluster(_) | Nats::Included(_) | Nats::Jwt(_) => None,
        }
    }

    /// Returns the cluster whose members run on their own machines.
    pub(crate) fn own_cluster(&self) -> Option<&OwnCluster> {
        match self.nats()? {
            Nats::Cluster(cluster) => Some(cluster),
            Nats::Server(_) | Nats::Included(_) | Nats::Jwt(_) => None,
        }
    }

    /// Reports that NATS has recently lost its events.
    pub(crate) fn data_loss_alarm(&self) -> Option<Alarm> {
        health::data_loss_alarm(self.nats()?.context())
    }

    /// Fails if a broker shows that this directory is [outdated](history).
    pub(crate) async fn refuse_if_outdated(&self) -> Result<()> {
        for broker in self.iter() {
            broker.refuse_if_outdated().await?;
        }
        Ok(())
    }
}
