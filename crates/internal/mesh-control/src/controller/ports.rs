//! The controller's inputs and storage.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use mesh_core::credential::Secret;
use mesh_core::identity::Principal;
use mesh_core::name::{ModuleName, TokenId};
use mesh_core::port::Connection;
use mesh_manifest::{Inspect, Mesh, Run};
use mesh_secrets::Identity;
use serde::{Deserialize, Serialize};

use crate::messages::{Digest, UserCredentials, run_digest};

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

    /// Answers a person's untrusted query with JSON text that has only what `grant` allows. It must
    /// neither block the thread nor wait for ever.
    async fn inspect(&self, query: serde_json::Value, grant: Inspect) -> Result<String, PortError>;

    /// Returns whether a query reads the dead letters. Such queries and the others do not wait for
    /// each other. Default: `false`.
    fn is_scan(&self, _query: &serde_json::Value) -> bool {
        false
    }
}

/// The state that the controller brings the nodes to.
#[derive(Debug, Clone)]
pub struct Desired {
    /// The nodes and their modules.
    pub mesh: Mesh,
    /// The credentials of the hosts, builders and modules.
    pub credentials: BTreeMap<Principal, UserCredentials<Secret>>,
    /// What the hosts run.
    pub releases: Releases,
    /// The key that decrypts the [secrets](Release::secrets), if any release has had one.
    pub secrets_key: Option<Identity>,
    /// The brokers in use.
    pub routing: Routing,
    /// Whether a cutover is under way, during which enrolments and new builds are refused.
    pub frozen: bool,
}

/// The releases that were applied together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Releases {
    /// Differs for each `mesh apply`. A release that has failed is tried again when it changes.
    pub attempt: u64,
    /// The release of each module that has a `[run]` table.
    pub modules: BTreeMap<ModuleName, Release>,
}

/// One version of a module, with everything that a host needs to run it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Release {
    /// Covers `version`, `run` and `secrets`. Only a change of it causes a rollout.
    pub digest: Digest,
    /// The version in the manifest.
    pub version: String,
    /// The text of the manifest.
    pub manifest: String,
    /// The manifest's `[run]` table.
    pub run: Run,
    /// The values of the secrets in `run`, encrypted to [`Desired::secrets_key`].
    pub secrets: BTreeMap<String, String>,
}

impl Release {
    /// Computes the digest. It covers the encrypted form of the secrets, so that it reveals nothing
    /// about them. Therefore, encrypt a secret again only if its value has changed.
    #[must_use]
    pub fn new(
        version: String,
        manifest: String,
        run: Run,
        secrets: BTreeMap<String, String>,
    ) -> Self {
        let chain = |digest, text| Digest::compute(format!("{digest}{text}"));
        let digest = secrets.values().chain([&version]).fold(run_digest(&run), chain);
        Self { digest, version, manifest, run, secrets }
    }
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
