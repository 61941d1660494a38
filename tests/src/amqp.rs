//! A RabbitMQ virtual host for one test, and helpers that publish, subscribe and send requests on
//! it.

use std::net::SocketAddr;
use std::time::Duration;

use mesh_core::credential::Credential;
use mesh_core::identity::{Principal, Responder};
use mesh_core::message::{Headers, Message};
use mesh_core::port::{
    AppendOptions, Calls, Connection, ConsumeOptions, Deliveries, Delivery, ErrorKind, Incoming,
    PublishOptions, ReceiveError, RefusalReason, ServeOptions, SubscribeOptions, Subscription,
    TransportError,
};
use mesh_core::topology::{ConsumerConfig, ConsumerRef, StreamName};
use mesh_manifest::Mesh;
use mesh_policy::compose::Composition;
use mesh_policy::compose::rabbit::{PasswordHash, VhostBuilder, VhostUser};
use mesh_testkit::fixtures::{self, filter, message, module_name};
use mesh_transport_amqp::{AmqpOptions, Endpoint, connect};
use serde_json::{Value, json};

use crate::servers::rabbit::{self, Account, Definitions, RabbitServer, VirtualHost};
pub use crate::wait::TIMEOUT;
use crate::wait::wait;

/// Returns the password of `user`. All virtual hosts on a RabbitMQ node share its users, so every
/// test must give a user the same password.
pub fn password(user: &str) -> String {
    format!("secret of {user}")
}

/// Returns an account without permissions.
pub fn account(user: &str) -> Account {
    Account::new(user, password(user))
}

/// Hashes the [`password`] of a principal. The controller's user is `substrate`.
fn password_hash(principal: &Principal) -> PasswordHash {
    let user = match principal {
        Principal::Controller { .. } => "substrate".to_owned(),
        other => other.amqp_user(),
    };
    rabbit::user_hash(&user, &password(&user))
}

/// Composes the virtual host `mesh` as `mesh apply` does, with each user's [`password`].
pub fn definitions_for(mesh: &Mesh) -> Definitions {
    let composition = Composition::from_mesh(mesh, mesh.bus(), &Default::default()).unwrap();
    let hash = |user: &str| Some(password_hash(composition.user(user)?.principal()));
    composition.rabbit_definitions("mesh", &hash).unwrap().into()
}

/// Like [`definitions_for`], but without the durable queues, which the controller must declare.
pub fn user_definitions(mesh: &Mesh) -> Definitions {
    let composition = Composition::from_mesh(mesh, mesh.bus(), &Default::default()).unwrap();
    let mut vhost = VhostBuilder::new("mesh").unwrap();
    for user in composition.users() {
        let principal = user.principal().clone();
        let hash = password_hash(user.principal());
        let user = match user.name() {
            "controller" => VhostUser::controller(principal, hash),
            "controller-edge" => continue,
            _ => VhostUser::new(principal, user.permissions(), hash)
                .with_grants(mesh, &Default::default()),
        };
        vhost = vhost.user(user).unwrap();
    }
    vhost.definitions().into()
}

/// Returns a credential for the principal whose RabbitMQ login is `user`.
pub fn credential(url: &str, fingerprint: &str, user: &str) -> Credential {
    let mut document = match user.split_once('.') {
        Some(("host", node)) => json!({ "kind": "host", "node": node }),
        Some(("person", name)) => json!({ "kind": "person", "name": name }),
        Some((node, module)) => json!({ "node": node, "module": module }),
        None => json!({ "kind": "controller", "name": "c1" }),
    };
    document["url"] = url.into();
    document["fingerprint"] = fingerprint.into();
    Credential::parse(document.to_string()).unwrap()
}

/// A virtual host that is deleted on drop.
#[derive(Debug)]
pub struct Fixture {
    pub host: VirtualHost,
    pub address: SocketAddr,
    pub fingerprint: String,
}

impl Fixture {
    /// Creates an empty virtual host on `server`.
    pub async fn empty(server: &RabbitServer) -> Self {
        let host = server.virtual_host().await.unwrap();
        Self { host, address: server.address(), fingerprint: server.fingerprint() }
    }

    /// Creates a virtual host on the shared RabbitMQ node and gives the user `n1.mail` all
    /// permissions in it.
    pub async fn new() -> Self {
        Self::on(rabbit::shared().await.unwrap()).await
    }

    /// Like [`new`](Self::new), but on `server` instead of the shared RabbitMQ node.
    pub async fn on(server: &RabbitServer) -> Self {
        let fixture = Self::empty(server).await;
        fixture.add(account("n1.mail").all_permissions()).await;
        fixture
    }

    /// Declares the exchanges that subscriptions and requests use.
    pub async fn with_exchanges(self) -> Self {
        for name in ["mesh.live", "mesh.events", "mesh.events.dead", "mesh.rpc", "mesh.alive"] {
            self.exchange(name).await;
        }
        self
    }

    pub async fn add(&self, account: Account) {
        self.host.account(&account).await.unwrap();
    }

    /// Declares a durable topic exchange.
    pub async fn exchange(&self, name: &str) {
        self.put("exchanges", name, json!({ "type": "topic", "durable": true })).await;
    }

    /// Declares a durable queue.
    pub async fn queue(&self, name: &str, arguments: Value) {
        self.put("queues", name, json!({ "durable": true, "arguments": arguments })).await;
    }

    pub async fn bind(&self, exchange: &str, queue: &str, key: &str) {
        let path = ["bindings", self.host.name(), "e", exchange, "q", queue];
        self.host.management().post(&path, &json!({ "routing_key": key })).await.unwrap();
    }

    /// Declares the queue of consumer `n1_mail` and binds it to all events.
    pub async fn event_queue(&self, arguments: Value) {
        self.queue("n1.mail.events", arguments).await;
        self.bind("mesh.events", "n1.mail.events", "#").await;
    }

    pub async fn put(&self, kind: &str, name: &str, body: Value) {
        self.host.management().put(&[kind, self.host.name(), name], &body).await.unwrap();
    }

    pub async fn delete(&self, kind: &str, name: &str) {
        self.host.management().delete(&[kind, self.host.name(), name]).await.unwrap();
    }

    /// Removes all ready messages from a queue and returns their bodies, oldest first.
    pub async fn drain(&self, queue: &str) -> Vec<String> {
        let path = ["queues", self.host.name(), queue, "get"];
        let request = json!({ "count": 1000, "ackmode": "ack_requeue_false", "encoding": "auto" });
        let mut bodies = Vec::new();
        loop {
            let response = self.host.management().post(&path, &request).await.unwrap();
            let messages = response.as_array().unwrap();
            if messages.is_empty() {
                return bodies;
            }
            bodies.extend(
                messages.iter().map(|message| message["payload"].as_str().unwrap().to_owned()),
            );
        }
    }

    pub fn credential(&self, user: &str) -> Credential {
        self.credential_at(user, self.address)
    }

    /// Returns a credential that reaches the virtual host through `address`, such as a proxy's.
    pub fn credential_at(&self, user: &str, address: SocketAddr) -> Credential {
        let url = self.host.url_for(user, &password(user));
        let url = url.replace(&self.address.to_string(), &address.to_string());
        credential(&url, &self.fingerprint, user)
    }

    /// Connects as an existing user.
    pub async fn connect(&self, user: &str) -> Connection {
        self.connect_with(user, self.address, AmqpOptions::default()).await
    }

    pub async fn connect_with(
        &self,
        user: &str,
        address: SocketAddr,
        options: AmqpOptions,
    ) -> Connection {
        connect(Endpoint::from_credential(&self.credential_at(user, address)).unwrap(), options)
            .await
            .unwrap()
    }

    /// Gives `user` all permissions and connects. The controller's user is `substrate`.
    pub async fn connect_new(&self, user: &str) -> Connection {
        self.add(account(user).all_permissions()).await;
        self.connect(user).await
    }
}

/// Returns the error of `result`, which must be of this kind.
#[track_caller]
pub fn expect_error<T>(result: Result<T, TransportError>, kind: ErrorKind) -> TransportError {
    match result {
        Ok(_) => panic!("expected {kind}, but the call succeeded"),
        Err(error) if error.kind() == kind => error,
        Err(error) => panic!("expected {kind}, found {error}"),
    }
}

#[track_caller]
pub fn assert_contains(text: &impl ToString, part: &str) {
    let text = text.to_string();
    assert!(text.contains(part), "expected {part:?} in {text:?}");
}

pub async fn publish(connection: &Connection, subject: &str, body: &str) {
    let options = PublishOptions { timeout: TIMEOUT, ..PublishOptions::default() };
    connection.transport().publish(message(subject, body), options).await.unwrap();
}

pub async fn subscribe(
    connection: &Connection,
    subject_filter: &str,
) -> Result<Subscription, TransportError> {
    let options = SubscribeOptions { timeout: TIMEOUT, ..SubscribeOptions::default() };
    connection.transport().subscribe(filter(subject_filter), options).await
}

/// Subscribes as a member of queue group `g`.
pub async fn subscribe_in_group(connection: &Connection, subject_filter: &str) -> Subscription {
    let group = Some(fixtures::group("g"));
    let options = SubscribeOptions { group, timeout: TIMEOUT, ..SubscribeOptions::default() };
    connection.transport().subscribe(filter(subject_filter), options).await.unwrap()
}

pub async fn flush(connection: &Connection) {
    connection.transport().flush(TIMEOUT).await.unwrap();
}

pub async fn append_within(
    connection: &Connection,
    subject: &str,
    body: &str,
    timeout: Duration,
) -> Result<(), TransportError> {
    let options = AppendOptions { timeout, ..AppendOptions::default() };
    connection.streams()?.append(message(subject, body), options).await.map(drop)
}

pub async fn try_append(
    connection: &Connection,
    subject: &str,
    body: &str,
) -> Result<(), TransportError> {
    append_within(connection, subject, body, TIMEOUT).await
}

pub async fn append(connection: &Connection, subject: &str, body: &str) {
    try_append(connection, subject, body).await.unwrap();
}

/// Returns the consumer `name` of the event stream.
pub fn events_of(name: &str) -> ConsumerRef {
    fixtures::consumer(StreamName::Events, name)
}

pub async fn try_consume(
    connection: &Connection,
    consumer: ConsumerRef,
    patterns: &[&str],
) -> Result<Deliveries, TransportError> {
    let patterns = patterns.iter().map(|text| filter(text)).collect();
    let options = ConsumeOptions { patterns, timeout: TIMEOUT, ..ConsumeOptions::default() };
    connection.streams()?.consume(consumer, options).await
}

pub async fn consume(connection: &Connection, consumer: ConsumerRef) -> Deliveries {
    try_consume(connection, consumer, &[]).await.unwrap()
}

/// Consumes as a process does when it starts.
pub async fn consume_isolated(
    connection: &Connection,
    consumer: ConsumerRef,
    prefetch: usize,
) -> Result<Deliveries, TransportError> {
    let options = ConsumeOptions {
        prefetch: prefetch.try_into().unwrap(),
        isolate_redeliveries: true,
        // Events are isolated after three deliveries.
        config: Some(ConsumerConfig {
            max_deliver: Some(4),
            ..ConsumerConfig::for_stream(consumer.stream)
        }),
        timeout: TIMEOUT,
        ..ConsumeOptions::default()
    };
    connection.streams()?.consume(consumer, options).await
}

/// Returns the next item, which must not be an error.
pub async fn receive<T>(stream: &mut Incoming<T>) -> T {
    wait(stream.next()).await.unwrap().unwrap()
}

/// Returns the next item, which must be an error.
pub async fn receive_error<T>(stream: &mut Incoming<T>) -> ReceiveError {
    wait(stream.next()).await.unwrap().err().expect("expected an error")
}

/// Checks that the next item reports a refused message.
pub async fn expect_refused<T>(stream: &mut Incoming<T>, subject: &str, reason: RefusalReason) {
    match receive_error(stream).await {
        ReceiveError::Refused { subject: found, reason: found_reason } => {
            assert_eq!((found.as_str(), found_reason), (subject, reason));
        }
        other => panic!("expected a refusal, found {other:?}"),
    }
}

/// Returns the next delivery, which must have this body.
pub async fn next(deliveries: &mut Deliveries, body: &str) -> Delivery {
    let delivery = receive(deliveries).await;
    assert_eq!(delivery.message().payload(), body.as_bytes());
    delivery
}

pub async fn ack(delivery: Delivery) {
    delivery.ack().await.unwrap();
}

pub async fn serve(connection: &Connection, subject: &str) -> Result<Calls, TransportError> {
    let options = ServeOptions { timeout: TIMEOUT, ..ServeOptions::default() };
    connection.requests()?.serve(filter(subject), options).await
}

/// Sends a request to `mesh.tools.<module>.<tool>`.
pub async fn request_within(
    connection: &Connection,
    subject: &str,
    timeout: Duration,
) -> Result<Message, TransportError> {
    let responder = Responder::Module(module_name(subject.split('.').nth(2).unwrap()));
    connection.requests()?.request(responder, message(subject, "ping"), timeout).await
}

pub async fn request(connection: &Connection, subject: &str) -> Result<Message, TransportError> {
    request_within(connection, subject, TIMEOUT).await
}

/// Replies to the next request with its own body, and returns the caller.
pub async fn echo(calls: &mut Calls) -> Option<Principal> {
    let call = receive(calls).await;
    let caller = call.caller().cloned();
    let payload = call.message().payload().clone();
    call.reply(Headers::default(), payload).await.unwrap();
    caller
}

/// Sends a request, replies to it from `calls`, and returns the caller that the responder saw.
pub async fn round_trip(
    caller: &Connection,
    subject: &str,
    calls: &mut Calls,
) -> Option<Principal> {
    let (reply, caller) = tokio::join!(request(caller, subject), echo(calls));
    assert_eq!(reply.unwrap().payload(), "ping");
    caller
}
