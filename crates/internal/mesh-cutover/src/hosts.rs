//! Waiting for the controller's builds and rollouts.

use std::fmt;

use async_trait::async_trait;
use mesh_core::identity::Principal;
use mesh_core::name::NodeName;

use crate::{
    Cutover, Finding, Phase, Record, RequestKind, Status, StorageError, Waiting, WaitingKind,
};

/// The controller of a mesh whose hosts receive their credentials in declarations.
#[async_trait]
pub trait Hosts: Send + Sync + fmt::Debug {
    /// Returns the number of builds that have no outcome yet.
    async fn outstanding_builds(&self) -> Result<usize, StorageError>;
    /// Returns the enrolled nodes that have not reported on the target that they have applied the
    /// credentials as they are at the time of the call.
    async fn lagging_nodes(&self) -> Result<Vec<NodeName>, StorageError>;
}

impl Cutover {
    /// Returns what the cutover needs from the controller in this phase.
    pub(crate) async fn host_conditions(&self, record: &Record) -> Vec<Waiting> {
        let Some(hosts) = &self.hosts else { return Vec::new() };
        let conditions = match record.phase {
            Phase::Idle => self.ask_controller(hosts.outstanding_builds()).await.map(|count| {
                let message = format!(
                    "outstanding builds: {count}; see `mesh build list`. To fail them, start a \
                     builder's host with `--build-command false`"
                );
                Vec::from_iter((count > 0).then(|| Waiting::new(WaitingKind::Controller, message)))
            }),
            // The hosts cannot reach the target until they are enrolled again.
            Phase::Finishing if record.was_unarmed => return Vec::new(),
            Phase::Switched | Phase::Finishing if record.left_behind.is_none() => self
                .ask_controller(hosts.lagging_nodes())
                .await
                .map(|lagging| nodes(lagging, record)),
            _ => return Vec::new(),
        };
        conditions.unwrap_or_else(|error| {
            vec![Waiting::new(WaitingKind::Controller, format!("controller: {error}"))]
        })
    }

    async fn ask_controller<T>(
        &self,
        request: impl Future<Output = Result<T, StorageError>> + Send,
    ) -> Result<T, StorageError> {
        self.limit(RequestKind::Controller, request).await?
    }
}

/// Adds the way forward to the status of a `finish` that has waited for a node in vain.
pub(crate) fn advise_on_nodes(mut status: Status) -> Status {
    if status.waiting_for.iter().any(|it| it.kind == WaitingKind::Controller && it.user.is_some()) {
        let message = "if a node is gone, skip it with `finish --abandon host.<node>`";
        status.warnings.push(Finding::new("lagging-node", message));
    }
    status
}

fn nodes(lagging: Vec<NodeName>, record: &Record) -> Vec<Waiting> {
    let users = lagging.into_iter().map(|node| Principal::Host { node }.amqp_user());
    let conditions = users.filter(|user| !record.abandoned.contains(user)).map(|user| {
        let condition = "has not confirmed its credentials on the target yet";
        Waiting::for_user(WaitingKind::Controller, &user, condition)
    });
    conditions.collect()
}
