mod drift;
mod resources;
mod scripted;
mod trimming;

use std::fmt::Debug;
use std::time::{Duration, Instant};

use async_nats::jetstream::publish::PublishAck;
use async_nats::{Client, HeaderMap, Request, RequestErrorKind};
use async_trait::async_trait;
use bytes::Bytes;
use mesh_core::port::{
    Administration as _, ConsumerState, Drift, ErrorKind, LogAdministration as _, Operation,
    TransportError,
};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{ConsumerRef, StreamName, StreamSpec, Topology};
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::wait::{poll_every, wait_until};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{Admin, Requester, api, settings};
use crate::jetstream::parse_ack;

/// Returns the full topology of node `n1` with the module `mail`.
fn topology() -> Topology {
    with_module(Topology::new().with_node(&"n1".parse().unwrap()), "mail")
}

fn with_module(topology: Topology, module: &str) -> Topology {
    let consumes = [Filter::new("shop.>").unwrap()];
    topology.with_module(&"n1".parse().unwrap(), &module.parse().unwrap(), &consumes).unwrap()
}

/// Returns one stream of [`topology`] with its consumers.
fn only(stream: StreamName) -> Topology {
    let others = StreamName::ALL.into_iter().filter(|other| *other != stream);
    others.fold(topology(), Topology::without_stream)
}

/// Returns a modified `EVENTS` stream with its consumer.
fn events_with(change: impl FnOnce(&mut StreamSpec)) -> Topology {
    let mut events = topology().stream(StreamName::Events).unwrap().clone();
    change(&mut events);
    only(StreamName::Events).with_stream(events)
}

fn subject(text: &str) -> Subject {
    Subject::new(text).unwrap()
}

fn consumer(stream: StreamName, name: &str) -> ConsumerRef {
    ConsumerRef::new(stream, name.parse().unwrap())
}

/// Returns the resource, the field and whether it was fixed.
fn fields(drift: &[Drift]) -> Vec<(&str, &str, bool)> {
    let name = |drift: &Drift| &*drift.resource.to_string().leak();
    drift.iter().map(|drift| (name(drift), drift.setting.as_str(), drift.reconciled)).collect()
}

/// Returns the state of a consumer with a backlog and no subscriber.
fn pending(pending: u64) -> ConsumerState {
    ConsumerState {
        pending,
        in_flight: Some(0),
        redelivered: Some(0),
        deliveries: Some(0),
        has_subscriber: Some(false),
        paused: false,
    }
}

async fn start() -> (NatsServer, Admin<Recorder>, Raw) {
    let server = NatsServer::launch(NatsConfig::new().jetstream()).await.unwrap();
    let admin = connect(&server).await;
    let raw = Raw(client(&server).await);
    (server, admin, raw)
}

async fn client(server: &NatsServer) -> Client {
    async_nats::connect(server.address().to_string()).await.unwrap()
}

async fn connect(server: &NatsServer) -> Admin<Recorder> {
    let recorder = Recorder { client: client(server).await, requests: Mutex::default() };
    Admin::new(recorder)
}

impl<R: Requester> Admin<R> {
    async fn converge(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError> {
        mesh_tests::topology::converge(self, topology).await
    }
}

/// Sends API requests and records their subjects.
struct Recorder {
    client: Client,
    requests: Mutex<Vec<String>>,
}

#[async_trait]
impl Requester for Recorder {
    async fn request(
        &self,
        operation: Operation,
        subject: &str,
        body: Option<&Value>,
        timeout: Duration,
    ) -> Result<Bytes, TransportError> {
        self.requests.lock().push(subject.to_owned());
        let payload = body.map(Value::to_string).unwrap_or_default();
        // An election loses requests. As with a session's resends, a cluster gets another attempt
        // before the deadline. A new reconciliation would not report the drift that this one fixed.
        let timeout = if self.is_clustered() { timeout.min(api::TIMEOUT / 3) } else { timeout };
        let request = Request::new().payload(payload.into()).timeout(Some(timeout));
        let response = self.client.send_request(subject.to_owned(), request).await;
        let timed_out =
            |error| TransportError::new(ErrorKind::TimedOut, operation).with_source(error);
        response.map(|message| message.payload).map_err(timed_out)
    }

    fn is_clustered(&self) -> bool {
        self.client.server_info().cluster.is_some()
    }
}

/// Inspects and modifies the server without going through the adapter.
struct Raw(Client);

impl Raw {
    /// Pulls `batch` events of a consumer, without an expiry.
    async fn pull(&self, name: &str, batch: u32) -> async_nats::Subscriber {
        let inbox = self.0.new_inbox();
        let deliveries = self.0.subscribe(inbox.clone()).await.unwrap();
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.EVENTS.{name}");
        self.0.publish_with_reply(subject, inbox, batch.to_string().into()).await.unwrap();
        deliveries
    }

    async fn try_api(&self, endpoint: &str, body: Value) -> Value {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = self.0.request(format!("$JS.API.{endpoint}"), body.into()).await.unwrap();
        serde_json::from_slice(&response.payload).unwrap()
    }

    async fn api(&self, endpoint: &str, body: Value) -> Value {
        let response = self.try_api(endpoint, body.clone()).await;
        assert!(response["error"].is_null(), "{endpoint} {body}: {response}");
        response
    }

    async fn stream(&self, name: &str) -> Value {
        self.api(&format!("STREAM.INFO.{name}"), Value::Null).await
    }

    async fn consumer(&self, stream: &str, name: &str) -> Value {
        self.api(&format!("CONSUMER.INFO.{stream}.{name}"), Value::Null).await
    }

    async fn update_stream(&self, name: &str, changes: &Value) {
        let config = patched(&self.stream(name).await["config"], changes);
        self.api(&format!("STREAM.UPDATE.{name}"), config).await;
    }

    async fn update_consumer(&self, stream: &str, name: &str, changes: &Value) {
        let config = patched(&self.consumer(stream, name).await["config"], changes);
        self.configure_consumer("update", stream, name, config).await;
    }

    async fn recreate_consumer(&self, stream: &str, name: &str, changes: &Value) {
        let config = patched(&self.consumer(stream, name).await["config"], changes);
        self.api(&format!("CONSUMER.DELETE.{stream}.{name}"), Value::Null).await;
        self.configure_consumer("create", stream, name, config).await;
    }

    async fn configure_consumer(&self, action: &str, stream: &str, name: &str, config: Value) {
        let body = json!({ "stream_name": stream, "action": action, "config": config });
        self.api(&format!("CONSUMER.CREATE.{stream}.{name}"), body).await;
    }

    async fn append(
        &self,
        subject: &str,
        headers: &[(&str, &str)],
        payload: impl Into<Bytes> + Send,
    ) -> Result<PublishAck, TransportError> {
        let headers: HeaderMap =
            headers.iter().map(|(n, v)| (n.parse().unwrap(), v.parse().unwrap())).collect();
        let payload = payload.into();
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let request = Request::new().headers(headers.clone()).payload(payload.clone());
            match self.0.send_request(subject.to_owned(), request).await {
                // In a cluster, a new stream takes a moment to become routable.
                Err(e)
                    if e.kind() == RequestErrorKind::NoResponders && Instant::now() < deadline => {}
                response => return parse_ack(subject, &response.unwrap().payload),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn append_all(&self, subject: &str, payloads: &[&str]) {
        for payload in payloads {
            self.append(subject, &[], (*payload).to_owned()).await.unwrap();
        }
    }
}

/// Polls until `actual` returns `expected`. The server updates consumer counts asynchronously.
#[expect(clippy::future_not_send, reason = "awaited on the test's own task")]
async fn wait_for<T: PartialEq + Debug>(mut actual: impl AsyncFnMut() -> T, expected: &T) {
    wait_until(async || match actual().await {
        actual if actual == *expected => Ok(()),
        actual => Err(format!("expected {expected:?}, found {actual:?}")),
    })
    .await;
}

/// Applies `changes` to a configuration. `null` removes a setting.
fn patched(config: &Value, changes: &Value) -> Value {
    let mut config = config.as_object().unwrap().clone();
    config.extend(changes.as_object().unwrap().clone());
    config.retain(|_, value| !value.is_null());
    config.into()
}
