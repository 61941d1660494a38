//! The two brokers under comparison: nats-server with a composed configuration, and the memory
//! broker.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use mesh_core::message::Message;
use mesh_core::permissions::{AccessDecision, Permissions};
use mesh_core::port::{Connection, ErrorKind, SubscribeOptions, Subscription, TransportError};
use mesh_policy::compose::{self, Accounts, Composition, Verifier, Verifiers};
use mesh_policy::perm::Action;
pub use mesh_testkit::mesh::in_memory_user;
use mesh_tests::servers::Certificate;
use mesh_tests::servers::nats::{FlushOutput, NatsConfig, NatsServer, RawNats, ServerPaths};
use mesh_transport_mem::InMemoryMesh;

/// A broker's decision about an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Allowed,
    Denied,
    /// The publish is denied only because its reply subject is reserved for the broker.
    ReservedReply,
}

impl From<AccessDecision> for Decision {
    fn from(decision: AccessDecision) -> Self {
        match decision {
            AccessDecision::Allowed => Self::Allowed,
            AccessDecision::NotAllowed | AccessDecision::Denied => Self::Denied,
            AccessDecision::ReservedReply => Self::ReservedReply,
        }
    }
}

pub const PASSWORD: &str = "shared test password";

/// All users share one hash, because bcrypt is slow.
static HASH: LazyLock<Verifier> =
    LazyLock::new(|| Verifier::bcrypt(&bcrypt::hash(PASSWORD, 4).unwrap()).unwrap());

struct SharedPassword;

impl Verifiers for SharedPassword {
    fn verifier(&self, _user: &str) -> Option<Verifier> {
        Some(HASH.clone())
    }
}

/// The number of commands that are pipelined before the responses are read.
const BATCH_SIZE: usize = 200;

/// A nats-server and a cache of raw clients by user name.
pub struct NatsBroker {
    server: NatsServer,
    certificate: Certificate,
    clients: BTreeMap<String, RawNats>,
}

impl NatsBroker {
    /// Launches a server with the composed configuration.
    pub async fn launch(composition: &Composition) -> Self {
        let certificate = Certificate::local().unwrap();
        let config = server_config(composition, &certificate);
        let server = NatsServer::launch(config).await.unwrap();
        Self { server, certificate, clients: BTreeMap::new() }
    }

    /// Launches a server with hand-built accounts.
    pub async fn with_accounts(accounts: &Accounts) -> Self {
        let certificate = Certificate::local().unwrap();
        let config = NatsConfig::new().tls(certificate.clone()).jetstream();
        let config = config.with(accounts.render().unwrap());
        let server = NatsServer::launch(config).await.unwrap();
        Self { server, certificate, clients: BTreeMap::new() }
    }

    /// Closes all clients and applies another composition.
    pub async fn reload(&mut self, composition: &Composition) {
        self.clients.clear();
        self.server.reload(server_config(composition, &self.certificate)).await.unwrap();
    }

    /// Returns the user's client, connecting on first use.
    pub async fn client(&mut self, user: &str) -> &mut RawNats {
        if !self.clients.contains_key(user) {
            let client = self.log_in(user).await;
            let client = client.unwrap_or_else(|error| panic!("{user} cannot log in: {error}"));
            self.clients.insert(user.to_owned(), client);
        }
        self.clients.get_mut(user).unwrap()
    }

    pub async fn log_in(&self, user: &str) -> Result<RawNats, String> {
        let mut client = RawNats::connect(&self.server).await.unwrap();
        match client.login(user, PASSWORD).await {
            Ok(()) => Ok(client),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Performs each operation as `user` and returns the server's decisions.
    pub async fn decide(&mut self, user: &str, actions: &[Action]) -> Vec<Decision> {
        let client = self.client(user).await;
        let mut decisions = Vec::new();
        for actions in actions.chunks(BATCH_SIZE) {
            let lines: Vec<Vec<u8>> = actions.iter().map(encode).collect();
            let outputs = client.send_each(&lines).await.unwrap();
            decisions.extend(
                outputs.iter().zip(actions).map(|(output, action)| parse_decision(output, action)),
            );
        }
        decisions
    }
}

fn server_config(composition: &Composition, certificate: &Certificate) -> NatsConfig {
    let composition = composition.clone();
    let file = move |paths: &ServerPaths| {
        let text = |path: &Path| path.to_str().unwrap().to_owned();
        let (cert, key) = paths.certificate.as_ref().unwrap();
        let overrides = compose::ServerOverrides {
            listen: Some(paths.client),
            monitor: Some(paths.monitoring),
            tls: Some((text(cert), text(key))),
            store_dir: Some(text(&paths.store)),
            ..compose::ServerOverrides::default()
        };
        composition.render_nats(&SharedPassword, &overrides).unwrap()
    };
    NatsConfig::composed(file).tls(certificate.clone())
}

/// Builds accounts with the bus settings of `composition` and exactly these users.
pub fn accounts<'u>(
    composition: &Composition,
    users: impl IntoIterator<Item = (&'u str, compose::Account, &'u Permissions)>,
) -> Accounts {
    let empty = Accounts::new(composition.bus());
    users.into_iter().fold(empty, |all, (name, account, permissions)| {
        all.with_user(name, account, permissions, &HASH).unwrap()
    })
}

/// Encodes an operation. Subscriptions are cancelled immediately so that no messages arrive.
fn encode(action: &Action) -> Vec<u8> {
    let text = match action {
        Action::Publish { subject, reply: None } => format!("PUB {subject} 0\r\n\r\n"),
        Action::Publish { subject, reply: Some(reply) } => {
            format!("PUB {subject} {reply} 0\r\n\r\n")
        }
        Action::Subscribe { filter, group: None } => format!("SUB {filter} 9\r\nUNSUB 9\r\n"),
        Action::Subscribe { filter, group: Some(group) } => {
            format!("SUB {filter} {group} 9\r\nUNSUB 9\r\n")
        }
    };
    text.into_bytes()
}

fn parse_decision(output: &FlushOutput, action: &Action) -> Decision {
    match output.errors.as_slice() {
        [] => Decision::Allowed,
        [error] if error.starts_with("Permissions Violation for Publish with Reply of") => {
            Decision::ReservedReply
        }
        [error] if error.starts_with("Permissions Violation for") => Decision::Denied,
        other => panic!("{action}: unexpected server errors {other:?}"),
    }
}

/// A memory broker with the users of a composition.
pub struct MemoryBroker {
    pub mesh: InMemoryMesh,
    connections: BTreeMap<String, Connection>,
}

impl MemoryBroker {
    pub async fn start(composition: &Composition) -> Self {
        let mesh = InMemoryMesh::start(composition.mesh().clone()).await.unwrap();
        mesh.reload(users(composition)).unwrap();
        Self { mesh, connections: BTreeMap::new() }
    }

    pub fn connection(&mut self, user: &str) -> &Connection {
        let log_in = || self.mesh.log_in(user).unwrap();
        self.connections.entry(user.to_owned()).or_insert_with(log_in)
    }

    /// Performs each operation as `user` and returns the broker's decisions.
    pub async fn decide(&mut self, user: &str, actions: &[Action]) -> Vec<Decision> {
        let connection = self.connection(user);
        let mut decisions = Vec::new();
        for action in actions {
            decisions.push(to_decision(perform(connection, action).await.map(drop)));
        }
        decisions
    }
}

/// Converts the users of a composition for the memory broker.
pub fn users(composition: &Composition) -> Vec<mesh_transport_mem::User> {
    let users = composition.users().iter().filter_map(in_memory_user);
    users.collect()
}

pub async fn perform(
    connection: &Connection,
    action: &Action,
) -> Result<Option<Subscription>, TransportError> {
    let transport = connection.transport();
    match action {
        Action::Publish { subject, reply } => {
            let message = Message::new(subject.clone(), "");
            let message = match reply {
                Some(reply) => message.with_reply(reply.clone()),
                None => message,
            };
            transport.publish(message, Default::default()).await.map(|()| None)
        }
        Action::Subscribe { filter, group } => {
            let options = SubscribeOptions { group: group.clone(), ..Default::default() };
            transport.subscribe(filter.clone(), options).await.map(Some)
        }
    }
}

pub fn to_decision(result: Result<(), TransportError>) -> Decision {
    match result {
        Ok(()) => Decision::Allowed,
        Err(error) if error.kind() != ErrorKind::Denied => Decision::Allowed,
        Err(error) if error.to_string().contains("reply address is reserved for the broker") => {
            Decision::ReservedReply
        }
        Err(_) => Decision::Denied,
    }
}
