//! The accounts and users of a mesh on one nats-server (protocol §4).

mod user;

use mesh_core::identity::Principal;
use mesh_core::name::InstanceName;
use mesh_core::permissions::Permissions;
use mesh_core::store::BucketName;
use mesh_manifest::{Bus, Isolation, Mesh};
pub use mesh_policy::compose::Account;
use mesh_policy::compose::{Accounts, ComposeOptions, Composition};
pub use user::User;

use crate::servers::ServerError;

/// The accounts, users and permissions of a mesh's server (protocol §4).
///
/// In the split layout, the streams and the controller are in the account BUS, all other users are
/// in the account EDGE, and explicit exports connect the two. There is a system account without
/// users, and the server's default account `$G` is unused. Passwords have 128 random bits, and the
/// configuration contains only their hashes. `mesh-policy` composes the configuration, as it does
/// in production.
///
/// ```
/// use mesh_manifest::{Mesh, ModuleManifest};
/// use mesh_tests::servers::nats::{Account, Layout};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mail = "name = 'mail'\nversion = '1'\nemits = ['sent']";
/// let mesh = Mesh::on_one_node(&"n1".parse()?, [ModuleManifest::parse("mail.toml", mail)?])?;
/// let layout = Layout::split(&mesh)?;
/// let names: Vec<&str> = layout.users().iter().map(|user| user.name()).collect();
/// assert_eq!(names, ["controller", "controller-edge", "host.n1", "mail.n1"]);
/// assert_eq!(layout.user("mail.n1").map(|user| user.account), Some(Account::Edge));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Layout {
    users: Vec<User>,
    services: Vec<String>,
    bus: Bus,
}

impl Layout {
    /// Builds the split layout for a mesh. It has the users `controller` and `controller-edge`, a
    /// host per node, each builder, each module instance, and each person. Each of the latter is
    /// named after the two tokens that follow `_INBOX` in its inbox subjects, such as `mail.n1`,
    /// `host.n1` and `person.ada`.
    ///
    /// # Errors
    /// Returns [`ServerError::Layout`] if a name or subject built from the mesh's names is too
    /// long, or if the RNG fails.
    pub fn split(mesh: &Mesh) -> Result<Self, ServerError> {
        Self::with_isolation(mesh, Isolation::Split)
    }

    /// Builds a layout with the single account MESH and one controller user. Tests use it to
    /// demonstrate its weakness: any user that can acknowledge messages can delete any stream
    /// (protocol §4).
    ///
    /// # Errors
    /// See [`split`](Self::split).
    pub fn one_account(mesh: &Mesh) -> Result<Self, ServerError> {
        Self::with_isolation(mesh, Isolation::OneAccount)
    }

    /// Creates a layout without users, for tests that add gateway or realm users themselves.
    #[must_use]
    pub fn empty() -> Self {
        Self { users: Vec::new(), services: Vec::new(), bus: Bus::default() }
    }

    fn with_isolation(mesh: &Mesh, isolation: Isolation) -> Result<Self, ServerError> {
        let mut bus = Bus::default();
        bus.isolation = isolation;
        Self::with_bus(mesh, &bus)
    }

    /// Builds a layout with the isolation, reply mode and limits of `bus`.
    ///
    /// # Errors
    /// See [`split`](Self::split).
    pub fn with_bus(mesh: &Mesh, bus: &Bus) -> Result<Self, ServerError> {
        let composition = Composition::from_mesh(mesh, bus, &ComposeOptions::default());
        Self::from_composition(&composition.map_err(ServerError::layout)?)
    }

    /// Builds a layout with the users and bus settings of a composition.
    ///
    /// # Errors
    /// Returns [`ServerError::Layout`] if the RNG fails.
    pub fn from_composition(composition: &Composition) -> Result<Self, ServerError> {
        let mut users = Vec::new();
        for user in composition.users() {
            let name = user.name();
            let principal = user.principal().clone();
            users.push(User::named(name, user.account(), principal, user.permissions())?);
        }
        Ok(Self { users, bus: composition.bus().clone(), ..Self::empty() })
    }

    /// Adds a user, replacing any user with the same name.
    #[must_use]
    pub fn with_user(mut self, user: User) -> Self {
        match self.users.iter_mut().find(|existing| existing.name() == user.name()) {
            Some(existing) => *existing = user,
            None => self.users.push(user),
        }
        self
    }

    /// Removes a user, as a revocation would.
    #[must_use]
    pub fn without_user(mut self, name: &str) -> Self {
        self.users.retain(|user| user.name() != name);
        self
    }

    /// Adds the account that holds the shared gateway state of realm number `realm` (protocol §8).
    /// Its users are `state.<realm>.<gateway>` for each gateway and `state.<realm>.administrator`,
    /// which creates the buckets.
    ///
    /// # Errors
    /// Returns [`ServerError::Layout`] if the RNG fails.
    pub fn with_state(
        mut self,
        realm: u16,
        gateways: &[InstanceName],
        buckets: &[BucketName],
    ) -> Result<Self, ServerError> {
        let account = Account::State(realm.into());
        let administrator = instance_name("administrator")?;
        let permissions = Permissions::for_state_administrator(&administrator, buckets);
        let mut users = vec![(Principal::Controller { name: administrator }, permissions)];
        for name in gateways {
            let permissions = Permissions::for_gateway_state(name, buckets);
            users.push((Principal::Gateway { name: name.clone() }, permissions));
        }
        for (principal, permissions) in users {
            let (_, instance) = principal.inbox_tokens();
            let name = format!("state.{realm}.{instance}");
            self = self.with_user(User::named(name, account, principal, permissions)?);
        }
        Ok(self)
    }

    /// Exports `subject` from BUS to EDGE as an additional NATS service, so that tests can
    /// demonstrate the attacks that such an export enables.
    #[must_use]
    pub fn with_service(mut self, subject: impl Into<String>) -> Self {
        self.services.push(subject.into());
        self
    }

    /// Sets the connection limit of EDGE. Default: 60,000.
    #[must_use]
    pub fn with_edge_connections(mut self, limit: u32) -> Self {
        self.bus.limits.edge_connections = limit;
        self
    }

    /// Returns the mesh's users sorted by name, followed by any added users.
    #[must_use]
    pub fn users(&self) -> &[User] {
        &self.users
    }

    /// Returns the user with this name.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.iter().find(|user| user.name() == name)
    }

    /// Returns the first user of a principal. For the controller, this is the user in the account
    /// with the streams.
    #[must_use]
    pub fn user_for(&self, principal: &Principal) -> Option<&User> {
        self.users.iter().find(|user| user.principal == *principal)
    }

    /// Renders the accounts with [`Accounts`], for use with
    /// [`NatsConfig::with`](super::NatsConfig::with). Passwords are hashed.
    ///
    /// # Errors
    /// Returns [`ServerError::Layout`] if a name or service contains a control character.
    pub fn to_config(&self) -> Result<String, ServerError> {
        let mut accounts = Accounts::new(&self.bus);
        for user in &self.users {
            let added =
                accounts.with_user(user.name(), user.account, &user.permissions, user.verifier());
            accounts = added.map_err(ServerError::layout)?;
        }
        for service in &self.services {
            accounts = accounts.with_service(service);
        }
        accounts.render().map_err(ServerError::layout)
    }
}

fn instance_name(text: &str) -> Result<InstanceName, ServerError> {
    InstanceName::new(text).map_err(ServerError::layout)
}
