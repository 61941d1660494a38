//! The fixture of the NATS benchmarks: a private server, mesh and async-nats clients, and messages.

use std::future::Future;
use std::time::Duration;

use async_nats::jetstream;
use async_nats::jetstream::consumer::{AckPolicy, push};
use bytes::Bytes;
use mesh_core::credential::{Login, Secret};
use mesh_core::identity::Principal;
use mesh_core::port::Connection;
use mesh_core::topology::{ConsumerConfig, ConsumerRef, DeliverySubject, StreamName};
use mesh_tests::harness::nats::plain_endpoint;
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_transport_nats::{NatsOptions, connect};
use tokio::runtime::Runtime;

use crate::envelope::EVENT;

const USER: &str = "open";
const PASSWORD: &str = "publicknowledge";

/// A private nats-server and a runtime. `MESH_BENCH_WORKERS` sets the number of worker threads.
/// Default: 2.
#[derive(Debug)]
pub struct Fixture {
    /// The runtime for all clients.
    pub runtime: Runtime,
    /// The server, which runs in a separate process.
    pub server: NatsServer,
    /// The context that manages streams and consumers. Its work is not measured.
    pub admin: jetstream::Context,
    /// A payload of 1 KiB.
    pub payload: Bytes,
}

impl Fixture {
    /// Starts the runtime and the server.
    #[must_use]
    pub fn new() -> Self {
        let workers = std::env::var("MESH_BENCH_WORKERS").ok().and_then(|text| text.parse().ok());
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(workers.unwrap_or(2))
            .enable_all()
            .build()
            .unwrap();
        let users = format!("users: [ {{ user: {USER}, password: \"{PASSWORD}\" }} ]");
        let config = NatsConfig::new()
            .jetstream()
            .with(format!("accounts {{ MESH {{ jetstream: enabled, {users} }} }}"))
            .with(format!("no_auth_user: {USER}"));
        let server = runtime.block_on(NatsServer::launch(config)).unwrap();
        crate::runner::set_server_pid(server.pid().unwrap_or_default());
        let admin = runtime.block_on(async { jetstream::new(client(&server).await) });
        Self { runtime, server, admin, payload: Bytes::from(vec![b'x'; 1024]) }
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
    pub fn connect_mesh(&self, module: &str) -> Connection {
        let login = Login::new(USER, Secret::new(PASSWORD)).unwrap();
        let principal =
            Principal::Module { node: "n1".parse().unwrap(), module: module.parse().unwrap() };
        let endpoint = plain_endpoint(self.server.address(), login, principal);
        self.run(connect(endpoint, NatsOptions::default())).unwrap()
    }

    /// Connects the baseline client.
    #[must_use]
    pub fn connect_async_nats(&self) -> async_nats::Client {
        self.runtime.block_on(client(&self.server))
    }

    /// Returns the server's URL, for clients that connect without a login.
    #[must_use]
    pub fn url(&self) -> String {
        self.server.url()
    }

    /// Creates the EVENTS stream if necessary and purges it.
    pub fn reset_events_stream(&self) {
        let config = jetstream::stream::Config {
            name: StreamName::Events.to_string(),
            subjects: vec!["mesh.events.*.>".to_owned()],
            max_consumers: 100,
            ..Default::default()
        };
        self.runtime.block_on(async {
            let stream = self.admin.get_or_create_stream(config).await.unwrap();
            stream.purge().await.unwrap();
        });
    }

    /// Creates a consumer of all stored events, with the protocol's default configuration.
    #[must_use]
    pub fn new_consumer(&self, name: &str) -> ConsumerRef {
        let consumer = ConsumerRef::new(StreamName::Events, name.parse().unwrap());
        let defaults = ConsumerConfig::for_stream(StreamName::Events);
        let config = push::Config {
            durable_name: Some(name.to_owned()),
            deliver_subject: DeliverySubject::new(consumer.clone()).to_subject().to_string(),
            deliver_group: Some(name.to_owned()),
            ack_policy: AckPolicy::Explicit,
            ack_wait: defaults.ack_wait,
            max_deliver: defaults.max_deliver.map_or(-1, i64::from),
            max_ack_pending: i64::try_from(defaults.max_ack_pending).unwrap(),
            filter_subject: EVENT.to_owned(),
            ..Default::default()
        };
        self.runtime.block_on(async {
            let stream = self.admin.get_stream(StreamName::Events.as_str()).await.unwrap();
            let _ = stream.delete_consumer(name).await;
            stream.create_consumer(config).await.unwrap();
        });
        consumer
    }

    /// Deletes a consumer. Panics unless all its messages are acknowledged within 10 seconds.
    pub fn assert_acked_and_delete(&self, name: &str) {
        self.runtime.block_on(async {
            let stream = self.admin.get_stream(StreamName::Events.as_str()).await.unwrap();
            let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
            loop {
                let info = stream.consumer_info(name).await.unwrap();
                if info.num_ack_pending == 0 && info.num_pending == 0 {
                    break;
                }
                assert!(tokio::time::Instant::now() < deadline, "{info:?}");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            stream.delete_consumer(name).await.unwrap();
        });
    }
}

impl Default for Fixture {
    fn default() -> Self {
        Self::new()
    }
}

async fn client(server: &NatsServer) -> async_nats::Client {
    async_nats::ConnectOptions::new()
        .user_and_password(USER.to_owned(), PASSWORD.to_owned())
        .connect(server.address().to_string())
        .await
        .unwrap()
}

/// Builds the standard event headers for async-nats.
#[must_use]
pub fn headers(id: &str) -> async_nats::HeaderMap {
    use async_nats::HeaderName;
    const ID: HeaderName = HeaderName::from_static("x-event-id");
    const SOURCE: HeaderName = HeaderName::from_static("x-source");
    const NODE: HeaderName = HeaderName::from_static("x-node");
    const TIME: HeaderName = HeaderName::from_static("x-time");
    const CONTENT_TYPE: HeaderName = HeaderName::from_static("content-type");
    let mut map = async_nats::HeaderMap::new();
    map.insert(ID, id);
    map.insert(SOURCE, "bench");
    map.insert(NODE, "n1");
    map.insert(TIME, "2026-11-30T12:00:00Z");
    map.insert(CONTENT_TYPE, "application/json");
    map
}

/// An owned copy of a message, as an application that uses async-nats directly would build it.
#[derive(Debug)]
pub struct Envelope {
    /// The subject.
    pub subject: String,
    /// The header names and values.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub payload: Bytes,
}

impl Envelope {
    /// Converts a message.
    #[must_use]
    pub fn from_message(message: async_nats::Message) -> Self {
        let headers = message.headers.iter().flat_map(|map| map.iter());
        let headers = headers.flat_map(|(name, values)| {
            values.iter().map(|value| (name.to_string(), value.as_str().to_owned()))
        });
        Self {
            headers: headers.collect(),
            subject: message.subject.to_string(),
            payload: message.payload,
        }
    }
}
