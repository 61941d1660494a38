//! A server with the `EVENTS` stream and one consumer, and clients with shorthand operations.

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
pub(crate) use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use mesh_core::credential::{Credential, Login, Secret};
use mesh_core::identity::{Principal, Responder};
use mesh_core::message::{Headers, Message, PublishId};
use mesh_core::port::{
    AppendAck, AppendOptions, Calls, CloseReport, Connection, ConsumeOptions, ConsumerState,
    Deliveries, Incoming, PublishOptions, ServeOptions, SubscribeOptions, Subscription,
};
pub(crate) use mesh_core::port::{ConnectionState, ErrorKind, ReceiveError, TransportError};
use mesh_core::topology::{ConsumerConfig, ConsumerRef, ConsumerSpec, StreamName, Topology};
use mesh_testkit::fixtures::{self, filter, message, module};
use mesh_tests::harness::nats::plain_endpoint;
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::nats::RawNats;
pub(crate) use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::servers::{Certificate, Proxy};
pub(crate) use mesh_tests::wait::wait_until;
pub(crate) use mesh_transport_nats::NatsOptions;
use mesh_transport_nats::{CredentialProvider, Endpoint, connect};
use parking_lot::Mutex;

/// A user with all permissions.
pub(crate) const USER: &str = "open";
pub(crate) const PASSWORD: &str = "n0t-a-secret";
/// The timeout for operations that are expected to succeed.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than any test runs.
pub(crate) const NEVER: Duration = Duration::from_secs(600);
pub(crate) const TOOL: &str = "mesh.tools.mail.open";
pub(crate) const EVENT: &str = "mesh.events.mail.sent";

pub(crate) fn config() -> NatsConfig {
    account("jetstream: enabled,", "")
}

/// Returns a configuration with one account, which has [`USER`] and the given settings and users.
pub(crate) fn account(settings: &str, users: &str) -> NatsConfig {
    let users = format!("{{ user: {USER}, password: {PASSWORD:?} }}\n{users}");
    NatsConfig::new()
        .jetstream()
        .with(format!("accounts {{ MESH {{ {settings} users: [ {users} ] }} }}"))
}

/// Adds the user `restricted`, with exactly these permissions.
pub(crate) fn restricted(publish: &[&str], subscribe: &[&str]) -> NatsConfig {
    let permissions =
        format!("publish: {{ allow: {publish:?} }}, subscribe: {{ allow: {subscribe:?} }}");
    let user =
        format!("{{ user: restricted, password: {PASSWORD:?}, permissions: {{ {permissions} }} }}");
    account("jetstream: enabled,", &user)
}

pub(crate) async fn tls_server() -> (NatsServer, String) {
    let certificate = Certificate::local().unwrap();
    let pin = certificate.fingerprint();
    (NatsServer::launch(config().tls(certificate)).await.unwrap(), pin)
}

/// Returns options that reconnect quickly.
pub(crate) fn options() -> NatsOptions {
    let reconnect_min = Duration::from_millis(10);
    let reconnect_max = Duration::from_millis(200);
    NatsOptions { reconnect_min, reconnect_max, ..NatsOptions::default() }
}

pub(crate) fn login(
    address: SocketAddr,
    principal: Principal,
    user: &str,
    password: &str,
) -> Endpoint {
    let login = Login::new(user, Secret::new(password)).unwrap();
    plain_endpoint(address, login, principal)
}

/// Returns a plaintext endpoint for a module on `n1`.
pub(crate) fn endpoint(address: SocketAddr, name: &str) -> Endpoint {
    login(address, module("n1", name), USER, PASSWORD)
}

/// Returns a TLS endpoint for the module `mail`.
pub(crate) fn pinned_endpoint(address: SocketAddr, pin: &str) -> Endpoint {
    let url = format!("tls://{USER}:{PASSWORD}@{address}");
    let document =
        serde_json::json!({ "url": url, "fingerprint": pin, "node": "n1", "module": "mail" });
    Endpoint::from_credential(&Credential::parse(document.to_string()).unwrap()).unwrap()
}

pub(crate) fn consumer() -> ConsumerRef {
    fixtures::consumer(StreamName::Events, "n1_mail")
}

pub(crate) fn consumer_config(ack_wait: Duration) -> ConsumerConfig {
    ConsumerConfig {
        ack_wait,
        max_deliver: None,
        max_ack_pending: 1000,
        shared: true,
        ordered: false,
    }
}

/// Creates the `EVENTS` stream and [`consumer`].
pub(crate) async fn provision(address: SocketAddr, config: ConsumerConfig) {
    let others = StreamName::ALL.into_iter().filter(|name| *name != StreamName::Events);
    let spec = fixtures::consumer_spec(consumer(), &["mesh.events.>"], config.ack_wait);
    let topology = others.fold(Topology::new(), Topology::without_stream).with_event_batches(true);
    let topology = topology.with_consumer(ConsumerSpec { config, ..spec });
    let endpoint = login(address, fixtures::controller(), USER, PASSWORD);
    let controller = Client::new(endpoint, options()).await;
    controller.administration().unwrap().assert(&topology).await.unwrap();
}

pub(crate) async fn controller(address: SocketAddr) -> Client {
    Client::new(login(address, fixtures::controller(), USER, PASSWORD), options()).await
}

/// Returns the number of messages in `EVENTS`.
pub(crate) async fn stored_count(address: SocketAddr) -> u64 {
    let controller = controller(address).await;
    controller
        .administration()
        .unwrap()
        .inspect(StreamName::Events)
        .await
        .unwrap()
        .unwrap()
        .messages
}

pub(crate) async fn jetstream(address: SocketAddr) -> async_nats::jetstream::Context {
    let options = async_nats::ConnectOptions::with_user_and_password(USER.into(), PASSWORD.into());
    async_nats::jetstream::new(options.connect(address.to_string()).await.unwrap())
}

/// Returns whether the adapter sends batches to this version of the server.
pub(crate) async fn supports_batches(server: &NatsServer) -> bool {
    server.varz().await.unwrap()["version"].as_str().unwrap() >= "2.15"
}

/// Waits until the server's connections have exactly these numbers of subscriptions.
pub(crate) async fn wait_for_connections(server: &NatsServer, subscriptions: &[u64]) {
    wait_until(async || {
        let connz = server.connz().await.unwrap();
        let connections = connz["connections"].as_array().into_iter().flatten();
        connections.map(|c| c["subscriptions"].as_u64().unwrap()).eq(subscriptions.iter().copied())
    })
    .await;
}

/// Asserts that `future` does not have to wait for a call to reach its own [`TIMEOUT`].
pub(crate) async fn with_timeout<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(TIMEOUT, future).await.expect("timed out")
}

pub(crate) async fn next<T>(incoming: &mut Incoming<T>) -> T {
    with_timeout(incoming.next()).await.expect("the stream ended").unwrap()
}

pub(crate) async fn next_error<T: std::fmt::Debug>(incoming: &mut Incoming<T>) -> ReceiveError {
    with_timeout(incoming.next()).await.expect("the stream ended").unwrap_err()
}

pub(crate) async fn assert_ends<T: std::fmt::Debug>(incoming: &mut Incoming<T>, kind: ErrorKind) {
    let error = next_error(incoming).await;
    assert!(matches!(&error, ReceiveError::Ended(cause) if cause.kind() == kind), "{error:?}");
    assert!(incoming.next().await.is_none());
}

/// Returns the payload of a message, which for an event is its ID.
pub(crate) fn payload_text(message: &Message) -> String {
    String::from_utf8(message.payload().to_vec()).unwrap()
}

pub(crate) async fn reply(call: mesh_core::port::Call) -> Result<(), TransportError> {
    let payload = call.message().payload().clone();
    call.reply(Headers::default(), payload).await
}

pub(crate) struct Fixture {
    pub(crate) server: NatsServer,
    pub(crate) consumer_config: ConsumerConfig,
}

impl Fixture {
    /// Starts a server whose consumer does not redeliver on its own during a test.
    pub(crate) async fn start() -> Self {
        schedule::declare(Weight::Light);
        Self::with_config(config(), consumer_config(NEVER)).await
    }

    pub(crate) async fn with_config(config: NatsConfig, consumer_config: ConsumerConfig) -> Self {
        let server = NatsServer::launch(config).await.unwrap();
        provision(server.address(), consumer_config).await;
        Self { server, consumer_config }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.server.address()
    }

    pub(crate) async fn connect(&self, module: &str) -> Client {
        Client::new(endpoint(self.address(), module), options()).await
    }

    /// Connects the module `mail` as the user from [`restricted`].
    pub(crate) async fn connect_restricted(&self) -> Client {
        Client::new(login(self.address(), module("n1", "mail"), "restricted", PASSWORD), options())
            .await
    }

    /// Connects the module `mail` through a proxy.
    pub(crate) async fn connect_proxied(&self, options: NatsOptions) -> (Proxy, Client) {
        let proxy = Proxy::start(self.address()).await.unwrap();
        let client = Client::new(endpoint(proxy.address(), "mail"), options).await;
        (proxy, client)
    }

    pub(crate) async fn raw(&self, user: &str) -> RawNats {
        let mut raw = RawNats::connect(&self.server).await.unwrap();
        raw.login(user, PASSWORD).await.unwrap();
        raw
    }

    pub(crate) async fn consumer_state(&self) -> ConsumerState {
        let controller = controller(self.address()).await;
        controller.administration().unwrap().inspect_consumer(&consumer()).await.unwrap().unwrap()
    }

    /// Flushes `client` and returns the number of events that are not acknowledged.
    pub(crate) async fn backlog(&self, client: &Client) -> u64 {
        client.flush().await;
        self.consumer_state().await.backlog()
    }
}

pub(crate) type PendingCall<'a> = BoxFuture<'a, Result<(), TransportError>>;

/// A connection that records its state changes.
#[derive(Clone)]
pub(crate) struct Client {
    connection: Connection,
    states: Arc<Mutex<Vec<ConnectionState>>>,
}

impl Deref for Client {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl Client {
    pub(crate) async fn new(provider: impl Into<CredentialProvider>, options: NatsOptions) -> Self {
        let connection = connect(provider, options).await.unwrap();
        let mut changes = connection.transport().states();
        let states = Arc::new(Mutex::new(Vec::from_iter(changes.next().await)));
        let recorded = Arc::clone(&states);
        tokio::spawn(async move {
            while let Some(state) = changes.next().await {
                recorded.lock().push(state);
            }
        });
        Self { connection, states }
    }

    pub(crate) fn states(&self) -> Vec<ConnectionState> {
        self.states.lock().clone()
    }

    /// Waits until the client is disconnected with an error that contains `reason`.
    pub(crate) async fn disconnected(&self, reason: &str) {
        let matches = |state: &ConnectionState| matches!(state, ConnectionState::Disconnected(error) if error.to_string().contains(reason));
        let is_disconnected = || self.states.lock().last().is_some_and(matches);
        wait_until(async || is_disconnected().then_some(()).ok_or(reason)).await;
    }

    /// Runs `fault` and waits until the client has lost the connection and restored it.
    pub(crate) async fn reconnect_after<T>(&self, fault: impl Future<Output = T>) -> T {
        let before = self.states.lock().len();
        let output = fault.await;
        // Only changes are recorded, so any new state implies a disconnect.
        wait_until(async || {
            self.states.lock()[before..].last().is_some_and(ConnectionState::is_connected)
        })
        .await;
        output
    }

    /// Returns a counter from the adapter's `Debug` output.
    pub(crate) fn counter(&self, name: &str) -> u64 {
        let debug = format!("{:?}", self.transport());
        let (_, rest) = debug.split_once(&format!("{name}: ")).unwrap();
        rest.split(|c: char| !c.is_ascii_digit()).next().unwrap().parse().unwrap()
    }

    pub(crate) async fn publish(&self, subject: &str, payload: &str) -> Result<(), TransportError> {
        let options = PublishOptions { timeout: TIMEOUT, ..PublishOptions::default() };
        self.transport().publish(message(subject, payload), options).await
    }

    pub(crate) async fn subscribe(&self, subject: &str) -> Result<Subscription, TransportError> {
        let options = SubscribeOptions { timeout: TIMEOUT, ..SubscribeOptions::default() };
        self.transport().subscribe(filter(subject), options).await
    }

    /// Calls a tool. The third token of `subject` is the responder.
    pub(crate) async fn request(
        &self,
        subject: &str,
        timeout: Duration,
    ) -> Result<Message, TransportError> {
        let responder =
            Responder::Module(fixtures::module_name(subject.split('.').nth(2).unwrap()));
        self.requests().unwrap().request(responder, message(subject, subject), timeout).await
    }

    pub(crate) async fn serve(&self, subject: &str) -> Calls {
        let buffer = 4096.try_into().unwrap();
        let options = ServeOptions { timeout: TIMEOUT, buffer, ..ServeOptions::default() };
        self.requests().unwrap().serve(filter(subject), options).await.unwrap()
    }

    /// Appends an event whose payload is its ID.
    pub(crate) async fn try_append(
        &self,
        subject: &str,
        id: &str,
        timeout: Duration,
    ) -> Result<AppendAck, TransportError> {
        let options =
            AppendOptions { id: PublishId::new(id).ok(), timeout, ..AppendOptions::default() };
        self.streams().unwrap().append(message(subject, id), options).await
    }

    pub(crate) async fn append(&self, id: impl ToString) {
        let appended = self.try_append(EVENT, &id.to_string(), TIMEOUT).await.unwrap();
        assert!(!appended.duplicate, "a retry must not be reported as a duplicate");
    }

    pub(crate) async fn consume(&self, config: ConsumerConfig, prefetch: usize) -> Deliveries {
        let config = Some(config);
        let prefetch = prefetch.try_into().unwrap();
        let options =
            ConsumeOptions { config, prefetch, timeout: TIMEOUT, ..ConsumeOptions::default() };
        self.streams().unwrap().consume(consumer(), options).await.unwrap()
    }

    pub(crate) async fn flush(&self) {
        self.transport().flush(TIMEOUT).await.unwrap();
    }

    pub(crate) async fn close(&self) -> CloseReport {
        self.transport().close(TIMEOUT).await
    }

    /// Returns one call of each kind that waits for the server.
    pub(crate) fn all_calls(&self, timeout: Duration) -> Vec<PendingCall<'_>> {
        let transport = self.transport();
        let requests = self.requests().unwrap();
        let first_use = format!("first.use.{}", rand::random::<u64>());
        let publish = PublishOptions { timeout, ..PublishOptions::default() };
        let checked = PublishOptions { require_receiver: true, ..publish };
        let subscribe = SubscribeOptions { timeout, ..SubscribeOptions::default() };
        let serve = ServeOptions { timeout, ..ServeOptions::default() };
        let consume = ConsumeOptions { timeout, ..ConsumeOptions::default() };
        vec![
            transport.publish(message(&first_use, ""), publish),
            transport.publish(message("no.subscriber", ""), checked),
            transport.subscribe(filter("unused"), subscribe).map_ok(drop).boxed(),
            requests.serve(filter("mesh.tools.mail.unused"), serve).map_ok(drop).boxed(),
            self.request("mesh.tools.crm.absent", timeout).map_ok(drop).boxed(),
            self.try_append(EVENT, "call", timeout).map_ok(drop).boxed(),
            self.streams().unwrap().consume(consumer(), consume).map_ok(drop).boxed(),
            transport.flush(timeout),
        ]
    }
}
