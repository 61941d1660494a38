//! The controller's inputs and storage.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use mesh_core::credential::Secret;
use mesh_core::identity::Principal;
use mesh_core::manifest::Mesh;
use mesh_core::name::TokenId;
use mesh_core::port::Connection;

use crate::messages::UserCredentials;

/// The error of a [`ControlStore`] or a [`Deployment`]. The controller retries the operation.
pub type PortError = Box<dyn std::error::Error + Send + Sync>;

/// Everything that the controller reads and changes.
#[derive(Debug, Clone)]
pub struct Ports {
    /// The controller's own state.
    pub store: Arc<dyn ControlStore>,
    /// The desired state and the broker's accounts.
    pub deployment: Arc<dyn Deployment>,
    /// The mesh's broker, or the one that it is moving to. Its clock is the controller's.
    pub target: Link,
    /// The broker that the mesh is leaving, if there is one.
    pub source: Option<Link>,
}

/// The controller's connections to one broker. They are the same unless NATS has split accounts.
#[derive(Debug, Clone)]
pub struct Link {
    /// The connection for streams and heartbeats, as `controller` or `substrate`.
    pub streams: Connection,
    /// The connection for requests and enrolment replies, as `controller-edge`.
    pub requests: Connection,
}

/// Transactional storage of the controller's records, which are JSON documents under text keys.
#[async_trait]
pub trait ControlStore: Send + Sync + fmt::Debug {
    /// Returns all records.
    async fn load(&self) -> Result<BTreeMap<String, String>, PortError>;

    /// Writes all changes durably, or none of them. A value of `None` deletes the record.
    async fn commit(&self, changes: Vec<(String, Option<String>)>) -> Result<(), PortError>;
}

/// The mesh as last applied, whose streams, consumers and accounts already exist on the broker.
#[async_trait]
pub trait Deployment: Send + Sync + fmt::Debug {
    /// Returns the desired state. The controller calls this twice a second, so return the same
    /// [`Arc`] while nothing has changed.
    async fn desired(&self) -> Result<Arc<Desired>, PortError>;

    /// Removes an enrolment token's user from the broker. It is idempotent.
    async fn remove_token(&self, token: &TokenId) -> Result<(), PortError>;
}

/// The state that the controller brings the nodes to.
#[derive(Debug, Clone)]
pub struct Desired {
    /// The nodes and their modules.
    pub mesh: Mesh,
    /// The credentials of the hosts, builders and modules.
    pub credentials: BTreeMap<Principal, UserCredentials<Secret>>,
    /// The brokers in use.
    pub routing: Routing,
    /// Whether a cutover is under way, during which enrolments and new builds are refused.
    pub frozen: bool,
}

/// The brokers that the controller uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Routing {
    /// The mesh is on the source. Declarations go to both brokers, and build requests to the source.
    Source,
    /// The mesh has switched. Both brokers are read, but everything is sent only to the target, so
    /// a node that completes its rollout is known to work there.
    Switched,
    /// Only the target is used. The controller closes its connections to the source.
    Target,
}
