//! The users and queues of a mesh on one RabbitMQ node (protocol §7).

use std::fmt;

use mesh_control::compose::rabbit::{self as composed, VhostBuilder, VhostUser};
use mesh_core::credential::{BrokerUrl, Credential, Fingerprint, Fingerprints};
use mesh_core::identity::Principal;
use mesh_core::manifest::Mesh;
use mesh_core::name::InstanceName;
use mesh_core::permissions::Permissions;
use mesh_core::topology::Topology;

use super::Definitions;
use super::account::{random_secret, user_hash};
use crate::servers::ServerError;
use crate::servers::members::principals;

/// The controller's user, which declares all resources.
const CONTROLLER_USER: &str = "substrate";

/// The users and permissions of a mesh's broker, and their request and reply queues.
///
/// The controller's user, `substrate`, has all permissions and is the only one that declares
/// resources. Durable consumer queues are not included: the test creates them by connecting as the
/// controller and calling `assert` with the mesh's topology. Passwords have 128 random bits.
///
/// ```
/// use mesh_core::manifest::{Mesh, ModuleManifest};
/// use mesh_tests::servers::rabbit::Layout;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mail = "name = 'mail'\nversion = '1'\nemits = ['sent']";
/// let mesh = Mesh::on_one_node(&"n1".parse()?, [ModuleManifest::parse("mail.toml", mail)?])?;
/// let layout = Layout::from_mesh(&mesh)?;
/// let names: Vec<&str> = layout.users().iter().map(|user| user.name()).collect();
/// assert_eq!(names, ["substrate", "host.n1", "n1.mail"]);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Layout {
    users: Vec<User>,
}

/// A RabbitMQ user. `Debug` hides the password.
#[derive(Clone)]
pub struct User {
    principal: Principal,
    /// `None` means unrestricted.
    permissions: Option<Permissions>,
    vhost: &'static str,
    name: String,
    password: String,
}

impl User {
    /// Returns the principal that logs in as this user.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Returns the login name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the password.
    #[must_use]
    pub fn password(&self) -> &str {
        &self.password
    }

    /// Returns the virtual host that the user can access.
    #[must_use]
    pub fn vhost(&self) -> &str {
        self.vhost
    }

    /// Returns a credential for `url` that pins the broker's certificate (protocol §5).
    ///
    /// # Errors
    /// Returns [`ServerError::Layout`] if the URL or fingerprint is invalid.
    pub fn credential(&self, url: &str, fingerprint: &str) -> Result<Credential, ServerError> {
        let url: BrokerUrl = url.parse().map_err(ServerError::layout)?;
        let parsed: Fingerprint = fingerprint.parse().map_err(ServerError::layout)?;
        let pinned = Fingerprints::new(vec![parsed]);
        let pinned = pinned.ok_or_else(|| ServerError::layout("no certificate to pin"))?;
        Credential::new(self.principal.clone(), url, pinned).map_err(ServerError::layout)
    }

    fn to_vhost_user(&self) -> VhostUser {
        let hash = user_hash(&self.name, &self.password);
        let principal = self.principal.clone();
        match &self.permissions {
            Some(permissions) => VhostUser::new(principal, permissions.clone(), hash),
            None if self.name == CONTROLLER_USER => VhostUser::controller(principal, hash),
            None => VhostUser::new(principal, Permissions::default(), hash).unrestricted(),
        }
    }
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Layout {
    /// The virtual host of a mesh.
    pub const MESH: &'static str = "mesh";
    /// The virtual host that connects the gateways of different realms.
    pub const BACKBONE: &'static str = "backbone";

    /// Builds the layout for a mesh. It has the user `substrate`, a host per node, each builder,
    /// each module instance, and each person.
    ///
    /// # Errors
    /// Returns [`ServerError::Layout`] if a name or subject built from the mesh's names is too
    /// long, and [`ServerError::State`] if the RNG fails.
    pub fn from_mesh(mesh: &Mesh) -> Result<Self, ServerError> {
        let name = InstanceName::new("c1").map_err(ServerError::layout)?;
        let controller = Principal::Controller { name };
        let mut users = vec![User {
            principal: controller,
            permissions: None,
            vhost: Self::MESH,
            name: CONTROLLER_USER.to_owned(),
            password: random_secret()?,
        }];
        for principal in principals(mesh) {
            let permissions = mesh.permissions(&principal).map_err(ServerError::layout)?;
            users.push(new_user(principal, permissions, Self::MESH)?);
        }
        Ok(Self { users })
    }

    /// Adds a gateway user to the backbone.
    ///
    /// # Errors
    /// Returns [`ServerError::State`] if the RNG fails.
    pub fn with_gateway(
        mut self,
        principal: Principal,
        permissions: Permissions,
    ) -> Result<Self, ServerError> {
        self.users.push(new_user(principal, permissions, Self::BACKBONE)?);
        Ok(self)
    }

    /// Gives every module and person all permissions. Tests use this to show that a denied
    /// operation would otherwise have succeeded.
    #[must_use]
    pub fn unrestricted(mut self) -> Self {
        for user in &mut self.users {
            if matches!(user.principal, Principal::Module { .. } | Principal::Person { .. }) {
                user.permissions = None;
            }
        }
        self
    }

    /// Replaces the random passwords. Users are node-wide, so layouts that share a node need the
    /// same passwords.
    #[must_use]
    pub fn with_passwords(mut self, password: impl Fn(&str) -> String) -> Self {
        for user in &mut self.users {
            user.password = password(&user.name);
        }
        self
    }

    /// Returns the users in order: controller, hosts, builders, modules, people and gateways.
    #[must_use]
    pub fn users(&self) -> &[User] {
        &self.users
    }

    /// Returns the user of a principal.
    #[must_use]
    pub fn user_for(&self, principal: &Principal) -> Option<&User> {
        self.users.iter().find(|user| user.principal == *principal)
    }

    /// Returns the definitions of the [`MESH`](Self::MESH) virtual host, and of
    /// [`BACKBONE`](Self::BACKBONE) if there are gateways.
    ///
    /// # Errors
    /// Returns [`ServerError::Layout`] if a subject cannot be mapped to an AMQP binding.
    pub fn definitions(&self) -> Result<Definitions, ServerError> {
        self.compose(None)
    }

    /// Like [`definitions`](Self::definitions), but includes the durable queues of `topology`
    /// exactly as the controller would declare them.
    ///
    /// # Errors
    /// See [`definitions`](Self::definitions).
    pub fn definitions_with(&self, topology: &Topology) -> Result<Definitions, ServerError> {
        self.compose(Some(topology))
    }

    fn compose(&self, topology: Option<&Topology>) -> Result<Definitions, ServerError> {
        let mut definitions = composed::Definitions::new();
        for vhost in [Self::MESH, Self::BACKBONE] {
            let mut users = self.users.iter().filter(|user| user.vhost == vhost).peekable();
            if users.peek().is_none() {
                continue;
            }
            let mut host = VhostBuilder::new(vhost).map_err(ServerError::layout)?;
            for user in users {
                host = host.user(user.to_vhost_user()).map_err(ServerError::layout)?;
            }
            if let Some(topology) = topology.filter(|_| vhost == Self::MESH) {
                host = host.topology(topology).map_err(ServerError::layout)?;
            }
            definitions = definitions.merge(host.definitions());
        }
        Ok(definitions.into())
    }
}

fn new_user(
    principal: Principal,
    permissions: Permissions,
    vhost: &'static str,
) -> Result<User, ServerError> {
    let name = principal.amqp_user();
    Ok(User { principal, permissions: Some(permissions), vhost, name, password: random_secret()? })
}
