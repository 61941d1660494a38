//! Checks least privilege on nats-server, through the adapter, for a sample of the example mesh's
//! grants.

use async_trait::async_trait;
use mesh_core::credential::{Login, Secret};
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::port::{Connection, TransportError};
use mesh_core::topology::{Account, ConsumerRef, Topology};
use mesh_manifest::Isolation;
use mesh_policy::compose;
use mesh_tests::harness::nats::plain_endpoint;
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_transport_nats::{NatsOptions, connect};

use super::brokers::{PASSWORD, accounts};
use super::flow_runner::Backend;
use super::flows::{self, controller};
use super::least_privilege::{
    Removal, first_failure, grants, is_mesh_user, recreate_consumer, without,
};
use super::meshes::{MODES, Mode, example};

/// The distance between the sampled permission rules. Each mode starts at a different offset.
const SAMPLE_STRIDE: usize = MODES.len();

struct NatsBackend {
    server: NatsServer,
    controller: Connection,
    topology: Topology,
}

impl NatsBackend {
    async fn log_in(&self, user: &str, principal: Principal) -> Result<Connection, TransportError> {
        log_in(&self.server, user, principal).await
    }
}

async fn log_in(
    server: &NatsServer,
    user: &str,
    principal: Principal,
) -> Result<Connection, TransportError> {
    let login = Login::new(user, Secret::new(PASSWORD.to_owned())).unwrap();
    let endpoint = plain_endpoint(server.address(), login, principal);
    connect(endpoint, NatsOptions::default()).await
}

#[async_trait]
impl Backend for NatsBackend {
    async fn connect_peer(&self, account: Account, principal: Principal) -> Connection {
        let user = if account == Account::Bus { "peer-bus" } else { "peer-edge" };
        self.log_in(user, principal).await.unwrap()
    }

    async fn reset_consumer(&self, consumer: &ConsumerRef) {
        recreate_consumer(&self.controller, &self.topology, consumer).await;
    }
}

/// Excludes grants for v2 ack subjects, which the test server does not use.
fn is_testable(removal: &Removal<'_>) -> bool {
    match removal {
        Removal::Rule { rule, .. } => !rule.filter.as_str().starts_with("$JS.ACK.*."),
        Removal::Responses => true,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn example_mesh_needs_sampled_grants_on_nats() {
    for (index, mode) in MODES.into_iter().take(mesh_tests::by_tier(1, MODES.len())).enumerate() {
        check_sample(mode, index).await;
    }
}

/// Checks the grants at `offset` plus multiples of [`SAMPLE_STRIDE`], and every response
/// permission.
async fn check_sample(mode: Mode, offset: usize) {
    let case = example(mode);
    let users = || case.composition.users().iter().filter(|user| is_mesh_user(user));
    let everything = Permissions::allow_all();
    let mut server_users: Vec<(String, compose::Account, Permissions)> = Vec::new();
    server_users
        .extend(users().map(|user| (user.name().to_owned(), user.account(), user.permissions())));
    let removals = users().flat_map(|user| grants(user).map(move |removal| (user, removal)));
    let testable = removals.filter(|(_, removal)| is_testable(removal)).enumerate();
    let sample: Vec<_> = testable
        .filter(|(index, (_, removal))| {
            index % SAMPLE_STRIDE == offset || matches!(removal, Removal::Responses)
        })
        .map(|(_, removal)| removal)
        .collect();
    // Create one user per removed grant, so that no reloads are needed.
    for (index, (user, removal)) in sample.iter().enumerate() {
        server_users.push((format!("restricted-{index}"), user.account(), without(user, *removal)));
    }
    let (bus, edge) = match case.composition.bus().isolation {
        Isolation::Split => (compose::Account::Bus, compose::Account::Edge),
        Isolation::OneAccount => (compose::Account::Mesh, compose::Account::Mesh),
    };
    server_users.push(("peer-bus".to_owned(), bus, everything.clone()));
    server_users.push(("peer-edge".to_owned(), edge, everything));
    let named = server_users
        .iter()
        .map(|(name, account, permissions)| (name.as_str(), *account, permissions));
    let text = accounts(&case.composition, named).render().unwrap();
    let server = NatsServer::launch(NatsConfig::new().jetstream().with(text)).await.unwrap();
    let bus = log_in(&server, "controller", controller()).await.unwrap();
    let topology = case.composition.topology().clone();
    mesh_tests::topology::converge(&**bus.administration().unwrap(), &topology).await.unwrap();
    let backend = NatsBackend { server, controller: bus, topology };

    for user in users() {
        let connection = backend.log_in(user.name(), user.principal().clone()).await.unwrap();
        let failure =
            first_failure(&flows::declared(&case.composition, user), &connection, &backend).await;
        assert_eq!(failure, None, "{} failed a declared flow", user.name());
    }
    for (index, (user, removal)) in sample.iter().enumerate() {
        let connection =
            backend.log_in(&format!("restricted-{index}"), user.principal().clone()).await;
        // The adapter refuses to connect if the user cannot subscribe to its own inbox.
        let Ok(connection) = connection else { continue };
        let failure =
            first_failure(&flows::declared(&case.composition, user), &connection, &backend).await;
        assert!(failure.is_some(), "{} does not need {removal:?}", user.name());
    }
    println!(
        "example mesh ({}): all {} sampled grants are needed on NATS",
        mode.name,
        sample.len()
    );
    assert!(sample.len() > 20, "{}", sample.len());
}
