use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_core::identity::Principal;
use mesh_core::name::{InstanceName, ModuleName, NodeName};
use mesh_core::permissions::{AnnotatedPermissions, Permissions};
use mesh_core::port::{Connection, ErrorKind, Operation, TransportError};
use mesh_core::subject::SubjectError;
use mesh_core::topology::Account;
use mesh_manifest::Mesh;
use mesh_transport_util::SystemClock;
use parking_lot::RwLock;

use crate::access::{Access, Denial, DenialHint};
use crate::broker::Client;
use crate::brokers::InMemoryDurableBroker;
use crate::users::{User, UserAccess, Users};

/// A complete in-process mesh, built from a mesh file and its manifests.
///
/// It runs a durable broker with the mesh's streams and consumers, and gives each principal exactly
/// the permissions that the files grant. An operation that is denied here would also be denied in
/// production.
///
/// ```
/// use mesh_manifest::{Mesh, ModuleManifest};
/// use mesh_core::message::Message;
/// use mesh_core::subject::Subject;
/// use mesh_transport_mem::InMemoryMesh;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mail = "name = 'mail'\nversion = '1'\nemits = ['sent']";
/// let node = "n1".parse()?;
/// let files = Mesh::on_one_node(&node, [ModuleManifest::parse("mail.toml", mail)?])?;
/// let mesh = InMemoryMesh::start(files).await?;
///
/// let mail = mesh.module(&node, &"mail".parse()?)?;
/// let streams = mail.streams()?;
/// let event = |subject: &str| Subject::new(subject).map(|subject| Message::new(subject, "{}"));
/// assert!(streams.append(event("mesh.events.mail.sent")?, Default::default()).await.is_ok());
///
/// // A `Denied` error names the missing manifest entry.
/// let result = streams.append(event("mesh.events.mail.lost")?, Default::default()).await;
/// assert_eq!(
///     result.err().ok_or("the append was allowed")?.to_string(),
///     r#"append mesh.events.mail.lost: denied (mail.toml:3 needs emits = ["sent", "lost"])"#
/// );
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct InMemoryMesh {
    mesh: Arc<Mesh>,
    users: Arc<RwLock<Users>>,
    broker: InMemoryDurableBroker,
    controller: Connection,
}

impl InMemoryMesh {
    /// Starts `mesh` on a new broker that uses the system clock and
    /// [discards settled events](crate::InMemoryDurableBrokerBuilder::discard_settled).
    ///
    /// # Errors
    /// `Broker` outside a tokio runtime. `Invalid` if the names in the files produce a subject that
    /// is too long.
    pub async fn start(mesh: Mesh) -> Result<Self, TransportError> {
        let clock = Arc::new(SystemClock::new());
        Self::start_on(InMemoryDurableBroker::builder(clock).discard_settled().build(), mesh).await
    }

    /// Starts `mesh` on `broker`, for example to use a manual clock.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub async fn start_on(
        broker: InMemoryDurableBroker,
        mesh: Mesh,
    ) -> Result<Self, TransportError> {
        let topology = mesh.topology().map_err(|error| invalid(Operation::Assert, error))?;
        let name = InstanceName::new("memory").map_err(|error| {
            TransportError::new(ErrorKind::Invalid, Operation::Connect).with_source(error)
        })?;
        let controller =
            broker.connect(Principal::Controller { name }, Permissions::for_controller())?;
        controller.administration()?.assert(&topology).await?;
        let users = Users::FromFiles { revoked: BTreeSet::new() };
        Ok(Self { mesh: Arc::new(mesh), users: Arc::new(RwLock::new(users)), broker, controller })
    }

    /// Replaces all users, like a server that reloads its configuration.
    ///
    /// Connections of removed users are disconnected. Other connections get their new permissions
    /// immediately, and subscriptions that are no longer allowed end with `Denied`. Temporary
    /// permissions to reply to requests that were already received are revoked.
    ///
    /// Before the first reload, users are derived from the mesh files, according to the `isolation`
    /// and `reply_mode` settings in the `[bus]` table.
    ///
    /// ```
    /// use mesh_core::identity::Principal;
    /// use mesh_manifest::Mesh;
    /// use mesh_core::permissions::Permissions;
    /// use mesh_core::topology::Account;
    /// use mesh_transport_mem::{InMemoryMesh, User};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let mesh = InMemoryMesh::start(Mesh::on_one_node(&"n1".parse()?, [])?).await?;
    /// // Users normally come from a composed server configuration.
    /// let ada = Principal::Person { name: "ada".parse()? };
    /// let permissions = mesh.mesh().permissions(&ada)?;
    /// let user = User {
    ///     name: "person.ada".to_owned(),
    ///     account: Account::Edge,
    ///     principal: ada,
    ///     permissions,
    /// };
    /// mesh.reload([user])?;
    /// assert!(mesh.log_in("person.ada").is_ok());
    /// assert!(mesh.log_in("person.eve").is_err());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `Invalid` if two users have the same name.
    pub fn reload(&self, users: impl IntoIterator<Item = User>) -> Result<(), TransportError> {
        let users: Vec<Arc<User>> = users.into_iter().map(Arc::new).collect();
        let mut names = BTreeSet::new();
        if let Some(duplicate) = users.iter().find(|user| !names.insert(user.name.as_str())) {
            let detail = format!("duplicate user name {}", duplicate.name);
            return Err(
                TransportError::new(ErrorKind::Invalid, Operation::Connect).with_detail(detail)
            );
        }
        self.change(|current| *current = Users::Composed(users));
        Ok(())
    }

    /// Removes the user of `principal`, like `mesh credential revoke`, and returns the number of
    /// connections that were disconnected.
    ///
    /// The principal cannot connect again.
    pub fn revoke(&self, principal: &Principal) -> usize {
        self.change(|current| match current {
            Users::FromFiles { revoked } => _ = revoked.insert(principal.clone()),
            Users::Composed(users) => users.retain(|user| user.principal != *principal),
        })
    }

    /// Modifies the users, updates their connections and returns the number that were disconnected.
    ///
    /// The built-in controller and connections made directly to the [`broker`](Self::broker) stay
    /// connected.
    fn change(&self, change: impl FnOnce(&mut Users)) -> usize {
        let users = {
            let mut users = self.users.write();
            change(&mut users);
            users.clone()
        };
        let permissions = |client: &Client| {
            let login = client.login.as_ref()?;
            let mut permissions =
                users.current_permissions(&self.mesh, login, &client.principal, client.account)?;
            if client.access.switches_live {
                permissions = permissions.merge(cutover_grants(&client.principal, client.account));
            }
            Some(permissions)
        };
        let broker = &self.broker.0;
        let dropped =
            broker.disconnect(|client| client.login.is_some() && permissions(client).is_none());
        broker.reload(permissions);
        dropped
    }

    /// Returns the mesh definition.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    /// Returns the underlying broker.
    #[must_use]
    pub fn broker(&self) -> &InMemoryDurableBroker {
        &self.broker
    }

    /// Returns the controller's connection. Tests can use its administration port to read stored
    /// messages, including dead letters.
    #[must_use]
    pub fn controller(&self) -> &Connection {
        &self.controller
    }

    /// Connects as `principal`, with the permissions of its user.
    ///
    /// Before the first [`reload`](Self::reload), a principal that is not in the mesh files can
    /// connect but has no permissions.
    ///
    /// # Errors
    /// `Denied` if the principal is revoked or has no user after a reload. See also
    /// [`start`](Self::start).
    pub fn connect(&self, principal: Principal) -> Result<Connection, TransportError> {
        self.connect_process(principal, false)
    }

    /// Connects as a process that can change brokers while it runs, with the permissions for that.
    /// A cutover regards the connections of [`connect`](Self::connect) as restart-only.
    ///
    /// # Errors
    /// See [`connect`](Self::connect).
    pub fn connect_live(&self, principal: Principal) -> Result<Connection, TransportError> {
        self.connect_process(principal, true)
    }

    fn connect_process(
        &self,
        principal: Principal,
        live: bool,
    ) -> Result<Connection, TransportError> {
        let access = self.users.read().access_for(&self.mesh, &principal);
        let access = access.map_err(|error| invalid(Operation::Connect, error))?;
        let access = access.ok_or_else(|| unknown_user(&principal.to_string()))?;
        self.connect_with_access(principal, access, live)
    }

    /// Connects as a user that was passed to [`reload`](Self::reload).
    ///
    /// # Errors
    /// `Denied` if no user has this name. See also [`start`](Self::start).
    pub fn log_in(&self, user: &str) -> Result<Connection, TransportError> {
        let found = self.users.read().find_by_name(user);
        let found = found.ok_or_else(|| unknown_user(user))?;
        self.connect_with_access(found.principal.clone(), found.access(), false)
    }

    /// Returns whether `principal` has a user.
    pub(crate) fn has_user(&self, principal: &Principal) -> bool {
        matches!(self.users.read().access_for(&self.mesh, principal), Ok(Some(_)))
    }

    fn connect_with_access(
        &self,
        principal: Principal,
        access: UserAccess,
        switches_live: bool,
    ) -> Result<Connection, TransportError> {
        let UserAccess { account, login, mut permissions } = access;
        if switches_live {
            permissions = permissions.merge(cutover_grants(&principal, account));
        }
        let hint = denial_hint(Arc::clone(&self.mesh), principal.clone());
        let mut access = Access::new(permissions, Some(hint));
        access.switches_live = switches_live;
        if let Principal::Module { module, .. } = &principal {
            access.consumer = self.mesh.module(module).and_then(|module| module.consumer.clone());
        }
        self.broker.connect_as(principal, account, Some(login), access)
    }

    /// Connects as `module` on `node`.
    ///
    /// # Errors
    /// See [`connect`](Self::connect).
    pub fn module(
        &self,
        node: &NodeName,
        module: &ModuleName,
    ) -> Result<Connection, TransportError> {
        self.connect(Principal::Module { node: node.clone(), module: module.clone() })
    }
}

fn cutover_grants(principal: &Principal, account: Account) -> Permissions {
    AnnotatedPermissions::for_cutover(principal, account).permissions()
}

fn unknown_user(user: &str) -> TransportError {
    TransportError::new(ErrorKind::Denied, Operation::Connect)
        .with_subject(user)
        .with_detail("unknown user")
}

/// Returns a function that suggests the manifest change that would allow a denied operation.
fn denial_hint(mesh: Arc<Mesh>, principal: Principal) -> DenialHint {
    Box::new(move |denial| match denial {
        Denial::Publish(subject) => mesh.publish_hint(&principal, subject),
        Denial::Subscribe(filter) => mesh.subscribe_hint(&principal, filter),
        Denial::Consume(consumer) => mesh.consume_hint(&principal, consumer),
    })
}

fn invalid(operation: Operation, error: SubjectError) -> TransportError {
    TransportError::new(ErrorKind::Invalid, operation)
        .with_detail(error.to_string())
        .with_source(error)
}
