//! Runs the conformance suite on nats-server. Each test case gets its own server. Whenever a case
//! connects with restricted permissions, a user with those permissions is added to the server.
//!
//! The server has either a single account or the split layout of protocol §4. In the split layout,
//! the account BUS holds the streams and the users of the JetStream API, and the account EDGE holds
//! all other users.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_admin::maintenance::Maintenance;
use mesh_conformance::adapter::suite::{Harness, Hook, HookError, StartError, TestBroker};
use mesh_core::credential::Login;
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::port::{Capability, Connection, ErrorKind, Operation, TransportError};
use mesh_core::topology::{StreamName, Topology, api_filter};
use mesh_manifest::Mesh;
use mesh_server::Version;
use mesh_testkit::fixtures::{controller, node};
use mesh_transport_nats::{Auth, Endpoint, NatsOptions, connect};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::servers::ServerError;
use crate::servers::nats::{Account, Layout, NatsConfig, NatsServer, User, find_program};

/// The users with all permissions: one in EDGE (or the single account) and one in BUS.
const UNRESTRICTED_USER: &str = "open";
const UNRESTRICTED_BUS_USER: &str = "open-bus";

/// A harness for one of the two account layouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NatsHarness {
    OneAccount,
    Split,
}

#[async_trait]
impl Harness for NatsHarness {
    fn capabilities(&self) -> Vec<Capability> {
        let version = find_program().ok().and_then(|path| Version::from_program(&path).ok());
        let is_before_2_15 = version.is_some_and(|version| version.to_string().as_str() < "2.15");
        let mut capabilities = Vec::from(Capability::ALL);
        capabilities
            .retain(|capability| !is_before_2_15 || *capability != Capability::NewestPerSubject);
        capabilities
    }

    fn supports(&self, hook: Hook) -> bool {
        hook == Hook::SetPermissions
    }

    async fn start(&self, topology: &Topology) -> Result<Arc<dyn TestBroker>, StartError> {
        let layout = self.layout()?;
        let server = NatsServer::launch(config(&layout)?).await?;
        let mut backend =
            NatsBackend { harness: *self, server, layout: Mutex::new(layout), maintenance: None };
        let controller = backend.connect(controller(), None).await?;
        controller.administration()?.assert(topology).await?;
        let streams = [StreamName::Events, StreamName::EventsDead, StreamName::Advisories];
        if streams.into_iter().all(|stream| topology.stream(stream).is_some()) {
            backend.maintenance = Some(forward_dead_letters(controller, topology.clone())?);
        }
        Ok(Arc::new(backend))
    }
}

impl NatsHarness {
    /// Returns the layout of an empty mesh plus the two unrestricted users.
    fn layout(self) -> Result<Layout, StartError> {
        let mesh = Mesh::on_one_node(&node("n1"), [])?;
        let layout = match self {
            Self::OneAccount => Layout::one_account(&mesh)?,
            Self::Split => Layout::split(&mesh)?,
        };
        let unrestricted = |name, in_bus| {
            User::named(name, self.account(in_bus), controller(), Permissions::allow_all())
        };
        Ok(layout
            .with_user(unrestricted(UNRESTRICTED_USER, false)?)
            .with_user(unrestricted(UNRESTRICTED_BUS_USER, true)?))
    }

    fn account(self, in_bus: bool) -> Account {
        match self {
            Self::OneAccount => Account::Mesh,
            Self::Split if in_bus => Account::Bus,
            Self::Split => Account::Edge,
        }
    }
}

/// Runs maintenance with a short interval until the returned set is dropped. The grace period is
/// longer than any test, so no event is trimmed.
pub fn forward_dead_letters(
    controller: Connection,
    topology: Topology,
) -> Result<JoinSet<()>, TransportError> {
    let maintenance = Maintenance::new(controller, topology)?
        .with_interval(Duration::from_millis(20))
        .with_grace(Duration::from_secs(3600));
    let mut task = JoinSet::new();
    task.spawn(async move { maintenance.run().await });
    Ok(task)
}

fn config(layout: &Layout) -> Result<NatsConfig, ServerError> {
    Ok(NatsConfig::new().jetstream().with(layout.to_config()?))
}

/// Returns whether the user belongs in BUS, which is true of a controller that can use the
/// JetStream API.
fn is_in_bus(principal: &Principal, permissions: Option<&Permissions>) -> bool {
    let can_use_api =
        |permissions: &Permissions| permissions.publish.permits_filter(&api_filter(), None);
    matches!(principal, Principal::Controller { .. }) && permissions.is_none_or(can_use_api)
}

struct NatsBackend {
    harness: NatsHarness,
    server: NatsServer,
    layout: Mutex<Layout>,
    maintenance: Option<JoinSet<()>>,
}

/// The name prefix of users that are created for a case.
const CASE_USER_PREFIX: &str = "user-";

#[async_trait]
impl TestBroker for NatsBackend {
    async fn connect(
        &self,
        principal: Principal,
        permissions: Option<Permissions>,
    ) -> Result<Connection, TransportError> {
        let in_bus = is_in_bus(&principal, permissions.as_ref());
        let mut layout = self.layout.lock().await;
        let name = match permissions {
            None if in_bus => UNRESTRICTED_BUS_USER.to_owned(),
            None => UNRESTRICTED_USER.to_owned(),
            Some(permissions) => {
                let name = format!("{CASE_USER_PREFIX}{}", layout.users().len());
                let account = self.harness.account(in_bus);
                let user = User::named(name.clone(), account, principal.clone(), permissions);
                let next = layout.clone().with_user(user.map_err(broker_error)?);
                self.server
                    .reload(config(&next).map_err(broker_error)?)
                    .await
                    .map_err(broker_error)?;
                *layout = next;
                name
            }
        };
        let password = layout.user(&name).map(|user| user.password().clone());
        drop(layout);
        let invalid = |detail: String| {
            TransportError::new(ErrorKind::Invalid, Operation::Connect).with_detail(detail)
        };
        let password = password.ok_or_else(|| invalid(format!("no user {name}")))?;
        let login = Login::new(name, password).map_err(|error| invalid(error.to_string()))?;
        let endpoint = plain_endpoint(self.server.address(), login, principal);
        connect(endpoint, NatsOptions::default()).await
    }

    async fn set_permissions(
        &self,
        principal: &Principal,
        permissions: &Permissions,
    ) -> Result<(), HookError> {
        let mut layout = self.layout.lock().await;
        let mut next = layout.clone();
        for user in layout.users().iter().filter(|user| user.principal == *principal) {
            if user.name().starts_with(CASE_USER_PREFIX) {
                let mut user = user.clone();
                user.permissions = permissions.clone();
                next = next.with_user(user);
            }
        }
        self.server.reload(config(&next)?).await?;
        *layout = next;
        Ok(())
    }
}

fn broker_error(error: impl std::error::Error + Send + Sync + 'static) -> TransportError {
    TransportError::new(ErrorKind::Broker, Operation::Connect).with_source(error)
}

/// Returns the endpoint of a server without TLS.
///
/// # Panics
/// Never, because every socket address is valid in a URL.
#[must_use]
pub fn plain_endpoint(address: SocketAddr, login: Login, principal: Principal) -> Endpoint {
    let endpoint = format!("nats://{address}").parse::<Endpoint>().expect("a valid URL");
    endpoint.with_auth(Auth::Password(login)).with_principal(principal)
}
