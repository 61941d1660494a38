//! The same modules put the same bytes on every broker (protocol §3).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::FutureExt as _;
use mesh_core::event::TraceContext;
use mesh_core::permissions::Permissions;
use mesh_core::port::{Clock, Connection, SubscribeOptions};
use mesh_core::time::Timestamp;
use mesh_core::tool::ToolFailure;
use mesh_sdk::{
    Broker, HandlerError, OutgoingEvent, ReceivedEvent, RequestError, ToolCall, ToolRequest,
};
use mesh_testkit::fixtures::{controller, event_name, filter, module_name, tool_name};
use mesh_tests::amqp::TIMEOUT;
use mesh_tests::wait::wait;
use mesh_transport_util::SystemClock;
use serde_json::{Value, json};
use tokio::sync::mpsc::unbounded_channel;

use crate::sdk::backend::{Backend, Kind, Server};
use crate::sdk::{AUDIT, MAIL, manifest};

const TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const TRACESTATE: &str = "rojo=00f067aa0ba902b7,congo=t61rcWkgMzE";
const BAGGAGE: &str = "tenant=caf%C3%A9;ttl=1, level = 3";

/// A placeholder for the reply subject, which differs between transports.
const REPLY: &str = "reply";

/// A message without the parts that a transport adds for its own use.
#[derive(Debug, PartialEq, Eq)]
struct Captured {
    subject: String,
    headers: BTreeMap<String, String>,
    body: String,
}

impl Captured {
    fn new(subject: &str, headers: impl Iterator<Item = (String, String)>, body: &[u8]) -> Self {
        let subject = if subject.starts_with("_INBOX.") { REPLY } else { subject }.to_owned();
        let mut unique = BTreeMap::new();
        for (name, value) in headers {
            assert_eq!(unique.insert(name, value), None, "duplicate header");
        }
        Self { subject, headers: unique, body: String::from_utf8(body.to_vec()).unwrap() }
    }

    /// Converts a message from RabbitMQ's management API, and checks its properties (protocol §7).
    fn from_amqp(message: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let key = text(&message["routing_key"]);
        let properties = &message["properties"];
        let (subject, delivery_mode) =
            match (message["exchange"].as_str(), key.strip_prefix("serve.")) {
                (Some("mesh.events"), _) => (format!("mesh.events.{key}"), 2),
                (Some("mesh.rpc"), Some(tool)) => (format!("mesh.tools.{tool}"), 1),
                (Some("mesh.rpc"), None) if key == "reply.n1.audit" => (REPLY.to_owned(), 1),
                _ => panic!("unexpected message: {message}"),
            };
        assert_eq!(properties["delivery_mode"], delivery_mode, "{message}");
        assert!(["n1.mail", "n1.audit"].contains(&&*text(&properties["user_id"])), "{message}");
        assert_eq!(properties["headers"]["content-type"], properties["content_type"], "{message}");
        let table = properties["headers"].as_object().into_iter().flatten();
        let headers = table.map(|(name, value)| (name.clone(), text(value)));
        let body = STANDARD.decode(text(&message["payload"])).unwrap();
        Self::new(&subject, headers, &body)
    }
}

/// A clock whose timestamps are fixed, so that every run writes the same headers.
#[derive(Debug)]
struct FixedClock(SystemClock);

#[async_trait]
impl Clock for FixedClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_millis(1_767_323_045_678)
    }

    fn monotonic(&self) -> Duration {
        self.0.monotonic()
    }

    async fn sleep(&self, duration: Duration) {
        self.0.sleep(duration).await;
    }
}

async fn deterministic_broker(backend: &Backend, text: &str, seed: u64) -> Broker {
    let manifest = manifest(text);
    let inner = backend.connect(manifest.name.as_str()).await;
    let clock = Arc::new(FixedClock(SystemClock::new()));
    let transport = Arc::clone(inner.transport());
    let connection = Connection::new(inner.principal().clone(), clock, transport)
        .with_streams(Arc::clone(inner.streams().unwrap()))
        .with_requests(Arc::clone(inner.requests().unwrap()));
    Broker::builder(connection).manifest(&manifest).seed(seed).build().unwrap()
}

/// Publishes an event that is handled on its second attempt, and makes three calls.
async fn run_modules(backend: &Backend) {
    let mail = deterministic_broker(backend, MAIL, 1).await;
    let audit = deterministic_broker(backend, AUDIT, 2).await;
    let headers = [("traceparent", TRACEPARENT), ("tracestate", TRACESTATE), ("baggage", BAGGAGE)];
    let trace = TraceContext::read(headers);
    let payload = json!(["zoë", "a\"b", "\0", 1.5]);

    let (sender, mut handled) = unbounded_channel();
    let publisher = audit.clone();
    let handler = move |event: ReceivedEvent| {
        let sender = sender.clone();
        let audit = publisher.clone();
        async move {
            if event.attempt == 1 {
                return Err(HandlerError::retry_after("not yet", Duration::from_millis(20)));
            }
            audit.publish("seen", "ok").await?;
            Ok(sender.send((event.attempt, event.module.to_string(), event.decode::<Value>()?))?)
        }
    };
    audit.subscribe("mail.sent", handler).await.unwrap();
    let sent = OutgoingEvent::new(event_name("sent")).schema("2").trace_context(trace.clone());
    mail.publish(sent, &payload).await.unwrap();
    assert_eq!(wait(handled.recv()).await.unwrap(), (2, "mail".to_owned(), payload.clone()));

    let publisher = mail.clone();
    let send = move |call: ToolCall| {
        let mail = publisher.clone();
        async move {
            let payload: Value = call.decode()?;
            if payload.is_null() {
                return Err(ToolFailure::new("mail.empty", "empty input: \u{e9}"));
            }
            mail.publish("answered", &payload[0]).await.unwrap();
            Ok(payload)
        }
    };
    mail.handle("send", send).await.unwrap();
    let tool = ToolRequest::new(module_name("mail"), tool_name("send")).trace_context(trace);
    assert_eq!(audit.request::<_, _, Value>(tool, &payload).await.unwrap(), payload);
    let failed = audit.request::<_, _, Value>(("mail", "send"), &()).await;
    let Err(RequestError::Tool(failure)) = failed else { panic!("{failed:?}") };
    assert_eq!((&*failure.code, &*failure.message), ("mail.empty", "empty input: \u{e9}"));
    let unserved = audit.request::<_, _, Value>(("mail", "later"), &()).await;
    assert!(matches!(unserved, Err(RequestError::Unavailable(_))), "{unserved:?}");
    for module in [mail, audit] {
        assert_eq!(module.close(TIMEOUT).await.lost, 0);
    }
}

/// Runs the modules and returns the events, calls and replies that the broker carried.
async fn capture(kind: Kind) -> Vec<Captured> {
    let backend = Backend::start(kind).await;
    let mut captured = Vec::new();
    match &backend.server {
        Server::Cluster(_) => unreachable!("not captured"),
        Server::Memory { mesh, .. } => {
            let tap = mesh.broker().connect(controller(), Permissions::allow_all()).unwrap();
            let mut subscriptions = Vec::new();
            for pattern in ["mesh.events.>", "mesh.tools.mail.send", "_INBOX.>"] {
                let subscription =
                    tap.transport().subscribe(filter(pattern), SubscribeOptions::default());
                subscriptions.push(subscription.await.unwrap());
            }
            run_modules(&backend).await;
            tap.transport().flush(TIMEOUT).await.unwrap();
            for mut subscription in subscriptions {
                while let Some(Some(Ok(message))) = subscription.next().now_or_never() {
                    let headers = message.headers().entries();
                    let headers =
                        headers.map(|(name, value)| (name.to_string(), value.to_string()));
                    captured.push(Captured::new(
                        message.subject().as_str(),
                        headers,
                        message.payload(),
                    ));
                }
            }
        }
        Server::Nats(server) => {
            let mut taps = Vec::new();
            for (user, pattern) in [
                ("tap-bus", "mesh.events.>"),
                ("tap-edge", "mesh.tools.mail.send"),
                ("tap-edge", "_INBOX.audit.n1.mail.>"),
            ] {
                let mut tap = server.raw(user).await.unwrap();
                tap.subscribe(pattern, None).await.unwrap();
                assert!(tap.flush().await.unwrap().errors.is_empty());
                taps.push(tap);
            }
            run_modules(&backend).await;
            for mut tap in taps {
                for message in tap.flush().await.unwrap().messages {
                    let nats_headers = ["Nats-Msg-Id", "Nats-Request-Info"];
                    let headers = message
                        .headers
                        .into_iter()
                        .filter(|(name, _)| !nats_headers.contains(&&**name));
                    captured.push(Captured::new(&message.subject, headers, &message.body));
                }
            }
        }
        Server::Amqp(fixture, _) => {
            fixture.queue("tap", json!({})).await;
            for exchange in ["mesh.events", "mesh.rpc"] {
                fixture.bind(exchange, "tap", "#").await;
            }
            run_modules(&backend).await;
            let request =
                json!({ "count": 100, "ackmode": "ack_requeue_false", "encoding": "base64" });
            let path = ["queues", fixture.host.name(), "tap", "get"];
            let messages = fixture.host.management().post(&path, &request).await.unwrap();
            captured.extend(messages.as_array().unwrap().iter().map(Captured::from_amqp));
        }
    }
    // Only messages with the same subject have a defined order.
    captured.sort_by(|a, b| a.subject.cmp(&b.subject));
    captured
}

on_backends!(messages_equal_those_in_memory: nats => Nats, amqp => Amqp);
async fn messages_equal_those_in_memory(kind: Kind) {
    assert_eq!(capture(kind).await, capture(Kind::Memory).await);
}

#[tokio::test]
async fn messages_follow_the_protocol() {
    let captured = capture(Kind::Memory).await;
    let [seen, answered, sent, call, _failing_call, _reply, _failure] = &*captured else {
        panic!("{captured:#?}")
    };
    assert_eq!(sent.subject, "mesh.events.mail.sent");
    assert_eq!(sent.body, r#"["zoë","a\"b","\u0000",1.5]"#);
    for (name, value) in [
        ("x-source", "mail"),
        ("x-node", "n1"),
        ("x-time", "2026-01-02T03:04:05.678Z"),
        ("x-schema", "2"),
        ("content-type", "application/json"),
    ] {
        assert_eq!(sent.headers[name], value);
    }
    assert_eq!(seen.headers["x-causation-id"], sent.headers["x-event-id"]);
    for Captured { headers, .. } in [sent, seen, call, answered] {
        assert_eq!([&headers["tracestate"], &headers["baggage"]], [TRACESTATE, BAGGAGE]);
        assert_eq!(headers["traceparent"], TRACEPARENT);
    }
}
