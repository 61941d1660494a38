//! The fixture of the AMQP benchmarks: a private RabbitMQ node, mesh and lapin clients, and
//! messages.

use std::future::Future;

use bytes::Bytes;
use lapin::message::Delivery;
use lapin::options::{ConfirmSelectOptions, QueueDeclareOptions, QueuePurgeOptions};
use lapin::tcp::OwnedTLSConfig;
use lapin::types::{AMQPValue, FieldTable, LongString};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use mesh_core::credential::Credential;
use mesh_core::port;
use mesh_tests::servers::rabbit::{Account, RabbitConfig, RabbitServer, VirtualHost};
use mesh_transport_amqp::{AmqpOptions, Endpoint, connect};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::envelope::FIXED_HEADERS;

const PASSWORD: &str = "publicknowledge";

/// The exchange and routing key of the events.
pub const EVENTS: (&str, &str) = ("mesh.events", "bench.made");

/// The exchange for requests and replies.
pub const RPC: &str = "mesh.rpc";

/// A private RabbitMQ node and a runtime. `MESH_BENCH_WORKERS` sets the number of worker threads.
/// Default: 2.
pub struct Fixture {
    /// The runtime for all clients.
    pub runtime: Runtime,
    /// The server, which runs in a separate process.
    pub server: RabbitServer,
    host: VirtualHost,
    /// The client that manages queues. Its work is not measured.
    admin: LapinClient,
    /// A payload of 1 KiB.
    pub payload: Bytes,
}

/// The baseline client. It publishes and consumes on separate connections, because RabbitMQ blocks
/// publishing connections when it is low on memory.
pub struct LapinClient {
    /// The user name.
    pub user: String,
    /// The channel for publishing, in confirm mode.
    pub publish_channel: Channel,
    /// The channel for consuming.
    pub consume_channel: Channel,
    /// Keeps the connections open.
    _connections: [Connection; 2],
}

impl Fixture {
    /// Starts the runtime and the server.
    #[must_use]
    pub fn new() -> Self {
        #[cfg(feature = "ruststream")]
        trust::reexec_with_ca_file();
        let workers = std::env::var("MESH_BENCH_WORKERS").ok().and_then(|text| text.parse().ok());
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(workers.unwrap_or(2))
            .enable_all()
            .build()
            .unwrap();
        // A quorum queue keeps up to 512 MB of its log in memory, even after a purge. With the
        // limit that tests use, the node would block publishers.
        let config = RabbitConfig::new().with("vm_memory_high_watermark.absolute = 4GB");
        let server = runtime.block_on(RabbitServer::launch(config)).unwrap();
        crate::runner::set_server_pid(server.pid().unwrap_or_default());
        #[cfg(feature = "ruststream")]
        trust::write_ca(server.certificate().cert_pem());
        let host = runtime.block_on(server.virtual_host()).unwrap();
        let admin = runtime.block_on(connect_client(&server, &host, "n1.controller"));
        let payload = Bytes::from(vec![b'x'; 1024]);
        Self { runtime, server, host, admin, payload }
    }

    /// Runs `future` on a worker thread and waits for its output.
    pub fn run<F>(&self, future: F) -> F::Output
    where
        F: Future + Send + 'static,
        F::Output: Send,
    {
        self.runtime.block_on(self.runtime.spawn(future)).unwrap()
    }

    /// Connects the mesh adapter as `module` on node `n1`.
    #[must_use]
    pub fn connect_mesh(&self, module: &str) -> port::Connection {
        let user = format!("n1.{module}");
        let document = json!({
            "node": "n1",
            "module": module,
            "url": self.url(&user),
            "fingerprint": self.server.fingerprint(),
        });
        let endpoint =
            Endpoint::from_credential(&Credential::parse(document.to_string()).unwrap()).unwrap();
        self.run(connect(endpoint, AmqpOptions::default())).unwrap()
    }

    /// Connects the baseline client as `module` on node `n1`.
    #[must_use]
    pub fn connect_lapin(&self, module: &str) -> LapinClient {
        self.runtime.block_on(connect_client(&self.server, &self.host, &format!("n1.{module}")))
    }

    /// Creates a user with all permissions and returns its URL for the virtual host.
    #[must_use]
    pub fn url(&self, user: &str) -> String {
        self.runtime.block_on(url(&self.host, user))
    }

    /// Declares a durable topic exchange.
    pub fn declare_exchange(&self, name: &str) {
        let path = ["exchanges", self.host.name(), name];
        let body = json!({ "type": "topic", "durable": true });
        self.runtime.block_on(self.host.management().put(&path, &body)).unwrap();
    }

    /// Declares a durable queue of type `kind` and binds it.
    pub fn declare_queue(&self, name: &str, kind: &str, (exchange, key): (&str, &str)) {
        let host = self.host.name();
        let body = json!({ "durable": true, "arguments": { "x-queue-type": kind } });
        let management = self.host.management();
        self.runtime.block_on(async {
            management.put(&["queues", host, name], &body).await.unwrap();
            let path = ["bindings", host, "e", exchange, "q", name];
            management.post(&path, &json!({ "routing_key": key })).await.unwrap();
        });
    }

    /// Removes all messages from a queue.
    pub fn purge(&self, queue: &str) {
        let purging =
            self.admin.consume_channel.queue_purge(queue.into(), QueuePurgeOptions::default());
        self.runtime.block_on(purging).unwrap();
    }

    /// Returns the number of ready messages in a queue.
    #[must_use]
    pub fn ready_count(&self, queue: &str) -> u32 {
        self.inspect(queue).message_count()
    }

    /// Returns the number of consumers of a queue.
    pub fn consumer_count(&self, queue: &str) -> u32 {
        self.inspect(queue).consumer_count()
    }

    fn inspect(&self, queue: &str) -> lapin::Queue {
        let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        let declaring =
            self.admin.consume_channel.queue_declare(queue.into(), passive, FieldTable::default());
        self.runtime.block_on(declaring).unwrap()
    }
}

impl Default for Fixture {
    fn default() -> Self {
        Self::new()
    }
}

impl std::fmt::Debug for Fixture {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fixture").field("server", &self.server).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for LapinClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LapinClient").field("user", &self.user).finish_non_exhaustive()
    }
}

async fn url(host: &VirtualHost, user: &str) -> String {
    host.account(&Account::new(user, PASSWORD).all_permissions()).await.unwrap();
    host.url_for(user, PASSWORD)
}

async fn connect_client(server: &RabbitServer, host: &VirtualHost, user: &str) -> LapinClient {
    let url = url(host, user).await;
    let connection = async || {
        let config = OwnedTLSConfig {
            cert_chain: Some(server.certificate().cert_pem().to_owned()),
            ..OwnedTLSConfig::default()
        };
        let runtime = lapin::runtime::default_runtime().unwrap();
        let properties = ConnectionProperties::default();
        Connection::connect_with_config(&url, properties, config, runtime).await.unwrap()
    };
    let connections = [connection().await, connection().await];
    let publish_channel = connections[0].create_channel().await.unwrap();
    publish_channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
    let consume_channel = connections[1].create_channel().await.unwrap();
    LapinClient {
        user: user.to_owned(),
        publish_channel,
        consume_channel,
        _connections: connections,
    }
}

/// Builds the properties that the mesh adapter sends: the event headers and the user ID.
#[must_use]
pub fn properties(user: &str, id: &str, persistent: bool) -> BasicProperties {
    let text = |value: &str| AMQPValue::LongString(LongString::from(value));
    let mut table = FieldTable::default();
    let mut properties = BasicProperties::default()
        .with_user_id(user.into())
        .with_delivery_mode(if persistent { 2 } else { 1 });
    table.insert("x-event-id".into(), text(id));
    for (name, value) in FIXED_HEADERS {
        if name == "content-type" {
            properties = properties.with_content_type(value.into());
        } else {
            table.insert(name.into(), text(value));
        }
    }
    properties.with_headers(table)
}

/// An owned copy of a delivery, as an application that uses lapin directly would build it.
#[derive(Debug)]
pub struct Envelope {
    /// The exchange.
    pub exchange: String,
    /// The routing key.
    pub key: String,
    /// The publisher's user ID.
    pub user: String,
    /// The header names and values.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub payload: Bytes,
}

impl Envelope {
    /// Converts a delivery.
    #[must_use]
    pub fn from_delivery(delivery: Delivery) -> Self {
        let Delivery { exchange, routing_key, properties, data, .. } = delivery;
        let table = properties.headers().iter().flat_map(FieldTable::inner);
        let mut headers: Vec<(String, String)> = table
            .filter_map(|(name, value)| match value {
                AMQPValue::LongString(text) => Some((name.to_string(), text.to_string())),
                _ => None,
            })
            .collect();
        if let Some(kind) = properties.content_type() {
            headers.push(("content-type".to_owned(), kind.to_string()));
        }
        Self {
            exchange: exchange.to_string(),
            key: routing_key.to_string(),
            user: properties.user_id().as_ref().unwrap().to_string(),
            headers,
            payload: data.into(),
        }
    }
}

/// RustStream reads its CA certificates from `SSL_CERT_FILE`, which must be set before the process
/// starts. The benchmark therefore executes itself again with that variable.
#[cfg(feature = "ruststream")]
mod trust {
    use std::path::PathBuf;
    use std::process::{Command, exit};

    const FILE: &str = "SSL_CERT_FILE";
    const REEXECUTED: &str = "MESH_BENCH_TRUST";

    pub(super) fn reexec_with_ca_file() {
        if std::env::var_os(REEXECUTED).is_some() {
            return;
        }
        let name = format!("mesh-bench-{}.pem", std::process::id());
        let file = std::env::temp_dir().join(name);
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(std::env::args_os().skip(1)).env(FILE, &file).env(REEXECUTED, "1");
        let status = command.status().unwrap();
        let _ = std::fs::remove_file(file);
        exit(status.code().unwrap_or(1));
    }

    pub(super) fn write_ca(pem: &str) {
        let file = PathBuf::from(std::env::var_os(FILE).unwrap());
        std::fs::write(file, pem).unwrap();
    }
}
