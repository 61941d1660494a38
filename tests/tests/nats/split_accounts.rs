//! A complete mesh with separate NATS accounts for the streams and the clients, with TLS and the
//! permissions of protocol §4.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::event::{Event, EventId};
use mesh_core::identity::Responder;
use mesh_core::json::JsonText;
use mesh_core::message::{HeaderName, HeaderValue, Headers, Message, PublishId};
use mesh_core::port::{
    AppendOptions, Connection, ConsumeOptions, Deliveries, Delivery, ErrorKind, Position,
    ServeOptions,
};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::tool::ToolFailure;
use mesh_core::topology::{ConsumerRef, Inbox, StreamName};
use mesh_sdk::{
    Broker, HandlerError, PublishError, ReceivedEvent, RequestError, ToolCall, ToolRequest,
};
use mesh_testkit::fixtures::{
    consumer, event, filter, group, message, module_name, node, subject, tool_name,
};
use mesh_tests::split::{Isolation, MeshFixture, Setup, TAP, layout};
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::fixture::{TIMEOUT, with_timeout};

/// Returns an SDK broker for `user` that consumes the given events.
async fn module(mesh: &MeshFixture, user: &str, consumes: &[&str]) -> Broker {
    let connection = mesh.connect(user).await.unwrap();
    let consumes = consumes.iter().map(|text| filter(text));
    Broker::builder(connection).consumes(consumes).build().unwrap()
}

/// Connects as `user` and subscribes to a consumer.
async fn subscribe_as(
    mesh: &MeshFixture,
    user: &str,
    stream: StreamName,
    name: &str,
) -> Subscriber {
    let connection = mesh.connect(user).await.unwrap();
    let deliveries = consume(&connection, consumer(stream, name)).await;
    Subscriber { deliveries, connection }
}

async fn consume(connection: &Connection, reference: ConsumerRef) -> Deliveries {
    let streams = connection.streams().unwrap();
    streams.consume(reference, ConsumeOptions::default()).await.unwrap()
}

struct Subscriber {
    deliveries: Deliveries,
    connection: Connection,
}

impl Subscriber {
    async fn next(&mut self) -> Delivery {
        crate::fixture::next(&mut self.deliveries).await
    }

    /// Acknowledges the next delivery and returns its payload.
    async fn body(&mut self) -> String {
        let delivery = self.next().await;
        let body = String::from_utf8(delivery.message().payload().to_vec()).unwrap();
        delivery.ack().await.unwrap();
        body
    }
}

#[tokio::test]
async fn tool_call_reports_each_outcome() {
    let mesh = MeshFixture::split().await.unwrap();
    let db = module(&mesh, "db.n1", &[]).await;
    let serving = db.handle("drop", |call: ToolCall| async move {
        match call.decode::<Value>()? {
            Value::String(text) if text == "fail" => {
                Err(ToolFailure::new("locked", "the table is in use"))
            }
            Value::String(text) if text == "never" => std::future::pending().await,
            other => Ok(json!({ "dropped": other })),
        }
    });
    with_timeout(serving).await.unwrap();
    let svc = module(&mesh, "svc.n1", &[]).await;
    let send = |tool, input: Value| {
        let svc = svc.clone();
        async move { with_timeout(svc.request::<_, _, Value>(("db", tool), &input)).await }
    };
    let reply = send("drop", json!("table")).await.unwrap();
    assert_eq!(reply, json!({ "dropped": "table" }));

    let failed = send("drop", json!("fail")).await.unwrap_err();
    assert!(matches!(&failed, RequestError::Tool(failure) if failure.code == "locked"), "{failed}");

    let denied = send("other", json!(1)).await.unwrap_err();
    assert!(matches!(denied, RequestError::Denied(_)), "{denied}");
    let absent = send("absent", json!(1)).await.unwrap_err();
    assert!(matches!(absent, RequestError::Unavailable(_)), "{absent}");
    let large = send("drop", json!("x".repeat(2 << 20))).await.unwrap_err();
    assert!(matches!(large, RequestError::TooLarge(_)), "{large}");

    let slow = ToolRequest::new(module_name("db"), tool_name("drop"));
    let slow = slow.timeout(Duration::from_millis(300));
    let timed_out = with_timeout(svc.request::<_, _, Value>(slow, &"never")).await.unwrap_err();
    assert!(matches!(timed_out, RequestError::TimedOut(_)), "{timed_out}");

    // The tool still works after these failures.
    assert_eq!(send("drop", json!(7)).await.unwrap(), json!({ "dropped": 7 }));
}

#[tokio::test]
async fn undeclared_tool_cannot_be_served() {
    let mesh = MeshFixture::split().await.unwrap();
    let svc = module(&mesh, "svc.n1", &[]).await;
    let failure = with_timeout(svc.handle("undeclared", |_| async { Ok(()) })).await.unwrap_err();
    let mesh_sdk::HandleError::Transport(error) = failure else { panic!("{failure}") };
    assert_eq!(error.kind(), ErrorKind::Denied);
}

#[tokio::test]
async fn controller_requests_a_grant_from_a_provider() {
    let mesh = MeshFixture::split().await.unwrap();
    let svc = module(&mesh, "svc.n1", &[]).await;
    let granting = svc.handle("provision_grant", |call: ToolCall| async move {
        let request: Value = call.decode()?;
        Ok(json!({ "credential": { "user": request["consumer"]["module"] } }))
    });
    with_timeout(granting).await.unwrap();
    let controller = mesh.connect("controller-edge").await.unwrap();
    let grant = json!({ "provision": "rows", "consumer": { "node": "n1", "module": "evil" } });
    let request = controller.requests().unwrap().request(
        Responder::Module(module_name("svc")),
        message("mesh.tools.svc.provision_grant", &grant.to_string()),
        TIMEOUT,
    );
    let reply: Value =
        serde_json::from_slice(with_timeout(request).await.unwrap().payload()).unwrap();
    assert_eq!(reply, json!({ "credential": { "user": "evil" } }));
}

/// Subscribes to `svc.made` and returns a channel of the events passed to `outcome`.
async fn subscribe_with(
    mesh: &MeshFixture,
    user: &str,
    outcome: impl Fn(&ReceivedEvent) -> Result<(), HandlerError> + Send + Sync + 'static,
) -> (Broker, UnboundedReceiver<ReceivedEvent>) {
    let broker = module(mesh, user, &["svc.made"]).await;
    let (sender, received) = unbounded_channel();
    let handler = move |event: ReceivedEvent| {
        let result = outcome(&event);
        sender.send(event).unwrap();
        async move { result }
    };
    broker.subscribe("svc.made", handler).await.unwrap();
    (broker, received)
}

async fn next(received: &mut UnboundedReceiver<ReceivedEvent>) -> ReceivedEvent {
    with_timeout(received.recv()).await.expect("the handler was dropped")
}

#[tokio::test]
async fn each_consumer_receives_an_event_once() {
    let mesh = MeshFixture::split().await.unwrap();
    let (_n1, mut first) = subscribe_with(&mesh, "evil.n1", |_| Ok(())).await;
    let (_n2, mut second) = subscribe_with(&mesh, "evil.n2", |_| Ok(())).await;
    let svc = module(&mesh, "svc.n1", &[]).await;
    let mut ids = Vec::new();
    for number in 0..20 {
        ids.push(with_timeout(svc.publish("made", &number)).await.unwrap().id);
    }
    ids.sort();
    for received in [&mut first, &mut second] {
        let mut found = Vec::new();
        for _ in 0..20 {
            let event = next(received).await;
            assert_eq!((event.module.as_str(), event.attempt), ("svc", 1));
            found.push(event.event.id().clone());
        }
        found.sort();
        assert_eq!(found, ids);
    }
}

#[tokio::test]
async fn event_is_stored_for_an_offline_consumer() {
    let mesh = MeshFixture::split().await.unwrap();
    let svc = module(&mesh, "svc.n1", &[]).await;
    let id = svc.publish("made", "early").await.unwrap().id;
    let report = svc.close(Duration::from_secs(10)).await;
    assert_eq!(report.lost, 0);
    let (_n1, mut received) = subscribe_with(&mesh, "evil.n1", |_| Ok(())).await;
    assert_eq!(*next(&mut received).await.event.id(), id);
}

#[tokio::test]
async fn failed_event_is_retried_with_both_ack_subject_formats() {
    for ack_subject_v2 in [false, true] {
        let mesh = MeshFixture::start(Setup { ack_subject_v2, ..Setup::split() }).await.unwrap();
        let (_n1, mut received) = subscribe_with(&mesh, "evil.n1", |event| {
            if event.attempt < 3 {
                Err(HandlerError::retry_after("not yet", Duration::from_millis(20)))
            } else {
                Ok(())
            }
        })
        .await;
        let svc = module(&mesh, "svc.n1", &[]).await;
        let id = svc.publish("made", &1).await.unwrap().id;
        for attempt in 1..=3 {
            let event = next(&mut received).await;
            assert_eq!((event.event.id(), event.attempt), (&id, attempt));
        }
        // The event was acknowledged, so the next delivery is a new event.
        let id = svc.publish("made", &2).await.unwrap().id;
        assert_eq!(*next(&mut received).await.event.id(), id);
    }
}

#[tokio::test]
async fn event_stored_twice_is_handled_once() {
    let mesh = MeshFixture::split().await.unwrap();
    let handled = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&handled);
    let (_n1, mut received) = subscribe_with(&mesh, "evil.n1", move |_| {
        count.fetch_add(1, Ordering::SeqCst);
        Ok(())
    })
    .await;
    let svc = mesh.connect("svc.n1").await.unwrap();
    // The same event ID with different message IDs is stored twice.
    for message_id in ["first", "second"] {
        let options = AppendOptions {
            id: Some(PublishId::new(message_id).unwrap()),
            ..AppendOptions::default()
        };
        let appended = svc.streams().unwrap().append(event_with_id("same"), options).await.unwrap();
        assert!(!appended.duplicate);
    }
    // The server deduplicates a repeated message ID.
    let options =
        AppendOptions { id: Some(PublishId::new("first").unwrap()), ..AppendOptions::default() };
    let repeated = svc.streams().unwrap().append(event_with_id("same"), options).await.unwrap();
    assert_eq!((repeated.duplicate, repeated.sequence), (true, Some(1)));
    svc.streams().unwrap().append(event_with_id("other"), AppendOptions::default()).await.unwrap();
    let mut ids =
        [next(&mut received).await, next(&mut received).await].map(|e| e.event.id().to_string());
    ids.sort();
    assert_eq!(ids, ["other", "same"]);
    assert_eq!(handled.load(Ordering::SeqCst), 2);
}

/// Returns an event of `svc` with the given ID.
fn event_with_id(id: &str) -> Message {
    let id = EventId::new(id).unwrap();
    let data = JsonText::new("{}").unwrap();
    let envelope = Event::new(id, module_name("svc"), node("n1"), Timestamp::from_millis(1), data);
    let mut headers = Headers::default();
    for (name, value) in envelope.headers() {
        headers.append(HeaderName::new(name).unwrap(), HeaderValue::new(value).unwrap());
    }
    Message::new(event("svc", "made"), "{}").with_headers(headers)
}

#[tokio::test]
async fn rejected_event_is_dead_lettered_and_can_be_replayed() {
    for isolation in [Isolation::Split, Isolation::OneAccount] {
        let mesh = MeshFixture::start(Setup::scoped(isolation)).await.unwrap();
        let _forwarder = mesh.forward_dead_letters().unwrap();
        let (_n1, mut received) = subscribe_with(&mesh, "evil.n1", |event| {
            if event.replayed { Ok(()) } else { Err(HandlerError::reject("no such account")) }
        })
        .await;
        let (_n2, mut other) = subscribe_with(&mesh, "evil.n2", |_| Ok(())).await;
        let svc = module(&mesh, "svc.n1", &[]).await;
        let id = svc.publish("made", "body").await.unwrap().id;
        assert_eq!(*next(&mut received).await.event.id(), id);
        assert_eq!(*next(&mut other).await.event.id(), id);
        let administration = mesh.controller.administration().unwrap();
        let read_dead_letter =
            || administration.read(StreamName::EventsDead, Position::Sequence(1));
        let stored = with_timeout(async {
            loop {
                if let Some(stored) = read_dead_letter().await.unwrap() {
                    return stored;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
        let dead_letter = DeadLetter::parse(&stored.message).unwrap();
        assert_eq!(dead_letter.subject, Some(subject("mesh.events.svc.made")));
        assert_eq!(dead_letter.consumer.to_string(), "EVENTS/n1_evil");
        assert_eq!((dead_letter.sequence, dead_letter.deliveries), (Some(1), Some(1)));
        assert_eq!(dead_letter.reason, DeadLetterReason::Terminated);
        assert_eq!(dead_letter.error.unwrap().as_str(), "no such account");
        assert_eq!(stored.message.payload(), "\"body\"");

        let replay = DeadLetter::replay(&stored.message, stored.sequence).unwrap();
        let streams = mesh.controller.streams().unwrap();
        streams.append(replay, AppendOptions::default()).await.unwrap();
        let event = next(&mut received).await;
        assert_eq!((event.event.id(), event.replayed), (&id, true));
        // The other consumer does not receive the replay.
        let id = svc.publish("made", "later").await.unwrap().id;
        assert_eq!(*next(&mut other).await.event.id(), id);
    }
}

#[tokio::test]
async fn undeclared_events_are_denied() {
    let mesh = MeshFixture::split().await.unwrap();
    let svc = module(&mesh, "svc.n1", &["evil.>"]).await;
    match with_timeout(svc.publish("undeclared", &())).await.unwrap_err() {
        PublishError::Transport(error) => assert_eq!(error.kind(), ErrorKind::Denied),
        other => panic!("{other}"),
    }
    // The manifest of `mute` declares no consumer.
    let mute = module(&mesh, "mute.n1", &["svc.made"]).await;
    let failure = with_timeout(mute.subscribe("svc.made", |_| async { Ok(()) })).await.unwrap_err();
    let mesh_sdk::SubscribeError::Transport(error) = failure else { panic!("{failure}") };
    assert_eq!(error.kind(), ErrorKind::Denied);
}

async fn append(
    connection: &Connection,
    subject: &str,
    body: &str,
    expected: Option<u64>,
) -> Result<u64, ErrorKind> {
    let options = AppendOptions { expected_last: expected, ..AppendOptions::default() };
    let appended = connection.streams().unwrap().append(message(subject, body), options);
    let appended = with_timeout(appended).await.map_err(|error| error.kind())?;
    Ok(appended.sequence.unwrap())
}

#[tokio::test]
async fn append_over_the_stream_limit_reports_the_size_and_the_limit() {
    let mesh = MeshFixture::split().await.unwrap();
    let svc = mesh.connect("svc.n1").await.unwrap();
    let append = |size: usize| {
        // The header block with the message ID takes 59 bytes.
        let message = Message::new(event("svc", "made"), vec![b'x'; size - 59]);
        svc.streams().unwrap().append(message, AppendOptions::default())
    };
    append(983_040).await.unwrap();
    let error = append(983_041).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooLarge);
    let expected = "983041 bytes including headers, at most 983040 are allowed";
    assert!(error.to_string().contains(expected), "{error}");
}

/// Subscribes to the control queue.
async fn control(mesh: &MeshFixture) -> Subscriber {
    let connection = mesh.controller.clone();
    let deliveries = consume(&connection, consumer(StreamName::Control, "controller")).await;
    Subscriber { deliveries, connection }
}

#[tokio::test]
async fn host_receives_the_newest_declaration_of_its_node() {
    let mesh = MeshFixture::split().await.unwrap();
    let (n1, n2) = ("mesh.node.n1.declare", "mesh.node.n2.declare");
    let first = append(&mesh.controller, n1, "n1: old", Some(0)).await.unwrap();
    append(&mesh.controller, n2, "n2", Some(0)).await.unwrap();
    let failure = append(&mesh.controller, n1, "n1: stale", Some(0)).await;
    assert_eq!(failure, Err(ErrorKind::Conflict));
    append(&mesh.controller, n1, "n1: new", Some(first)).await.unwrap();
    let mut host = subscribe_as(&mesh, "host.n1", StreamName::Nodes, "n1").await;
    assert_eq!(host.body().await, "n1: new");
    append(&mesh.controller, n1, "n1: newer", None).await.unwrap();
    assert_eq!(host.body().await, "n1: newer");
    let mut other = subscribe_as(&mesh, "host.n2", StreamName::Nodes, "n2").await;
    assert_eq!(other.body().await, "n2");
    let streams = host.connection.streams().unwrap();
    let foreign = streams.consume(consumer(StreamName::Nodes, "n2"), Default::default());
    assert_eq!(with_timeout(foreign).await.unwrap_err().kind(), ErrorKind::Denied);
}

#[tokio::test]
async fn host_sends_ordered_reports_and_heartbeats() {
    let mesh = MeshFixture::split().await.unwrap();
    let controller = mesh.controller.transport();
    let subscribing = controller.subscribe(filter("mesh.control.*.alive"), Default::default());
    let mut alive = with_timeout(subscribing).await.unwrap();
    let host = mesh.connect("host.n1").await.unwrap();
    for report in ["1", "2", "3"] {
        append(&host, "mesh.control.n1.report", report, None).await.unwrap();
    }
    let publishing =
        host.transport().publish(message("mesh.control.n1.alive", "{}"), Default::default());
    with_timeout(publishing).await.unwrap();
    let heartbeat = with_timeout(alive.next()).await.unwrap().unwrap();
    assert_eq!(heartbeat.subject().as_str(), "mesh.control.n1.alive");
    let mut queue = control(&mesh).await;
    for report in ["1", "2", "3"] {
        assert_eq!(queue.body().await, report);
    }
}

#[tokio::test]
async fn host_calls_the_controller_in_the_edge_account() {
    let mesh = MeshFixture::split().await.unwrap();
    let host = mesh.connect("host.n1").await.unwrap();
    let send = || {
        let query = message("mesh.ask.n1.status", "{}");
        let requests = host.requests().unwrap();
        requests.request(Responder::Controller, query, TIMEOUT)
    };
    // The controller is not serving yet.
    assert_eq!(with_timeout(send()).await.unwrap_err().kind(), ErrorKind::NoResponders);
    let edge = mesh.connect("controller-edge").await.unwrap();
    let options = ServeOptions { group: group("controller"), ..ServeOptions::default() };
    let serving = edge.requests().unwrap().serve(filter("mesh.ask.*.*"), options);
    let mut calls = with_timeout(serving).await.unwrap();
    let replying = async {
        let call = with_timeout(calls.next()).await.unwrap().unwrap();
        assert_eq!(call.message().subject().as_str(), "mesh.ask.n1.status");
        call.reply(Headers::default(), "ok".into()).await.unwrap();
    };
    let (reply, ()) = tokio::join!(with_timeout(send()), replying);
    assert_eq!(reply.unwrap().payload(), "ok");
    // A host cannot use the subject of another node.
    let other = message("mesh.ask.n2.status", "{}");
    let request = host.requests().unwrap().request(Responder::Controller, other, TIMEOUT);
    assert_eq!(with_timeout(request).await.unwrap_err().kind(), ErrorKind::Denied);
}

#[tokio::test]
async fn builder_processes_builds_and_reports_results() {
    let mesh = MeshFixture::split().await.unwrap();
    append(&mesh.controller, "mesh.build.request", "build 1", None).await.unwrap();
    append(&mesh.controller, "mesh.build.request", "build 2", None).await.unwrap();
    let mut builder = subscribe_as(&mesh, "builder.n1", StreamName::Builds, "builder").await;
    let delivery = builder.next().await;
    assert_eq!(delivery.message().payload(), "build 1");
    delivery.progress().await.unwrap();
    append(&builder.connection, "mesh.control.built", "built 1", None).await.unwrap();
    delivery.ack().await.unwrap();
    assert_eq!(builder.body().await, "build 2");
    assert_eq!(control(&mesh).await.body().await, "built 1");
    let forged = append(&builder.connection, "mesh.build.request", "forged", None).await;
    assert_eq!(forged, Err(ErrorKind::Denied));
}

#[tokio::test]
async fn enrolling_node_receives_the_reply() {
    let mesh = MeshFixture::split().await.unwrap();
    let node = mesh.connect("enrol.t1").await.unwrap();
    let replies = filter("_INBOX.enrol.t1.answer");
    let subscribing = node.transport().subscribe(replies, Default::default());
    let mut replies = with_timeout(subscribing).await.unwrap();
    let enrolment = json!({ "reply": "_INBOX.enrol.t1.answer", "node": "n3" }).to_string();
    append(&node, "mesh.control.enrol", &enrolment, None).await.unwrap();

    let request: Value = serde_json::from_str(&control(&mesh).await.body().await).unwrap();
    let edge = mesh.connect("controller-edge").await.unwrap();
    let reply = Subject::new(request["reply"].as_str().unwrap()).unwrap();
    let reply = message(reply.as_str(), "sealed");
    with_timeout(edge.transport().publish(reply, Default::default())).await.unwrap();
    assert_eq!(with_timeout(replies.next()).await.unwrap().unwrap().payload(), "sealed");

    let other = message("_INBOX.enrol.t1.other", "sealed");
    let failure = edge.transport().publish(other, Default::default());
    assert_eq!(with_timeout(failure).await.unwrap_err().kind(), ErrorKind::Denied);
}

async fn call(person: &Connection, module: &str, tool: &str) -> Result<String, ErrorKind> {
    let request = person.requests().unwrap().request(
        Responder::Module(module_name(module)),
        message(&format!("mesh.tools.{module}.{tool}"), "\"hello\""),
        TIMEOUT,
    );
    let reply = with_timeout(request).await.map_err(|error| error.kind())?;
    Ok(String::from_utf8(reply.payload().to_vec()).unwrap())
}

#[tokio::test]
async fn people_call_only_permitted_tools() {
    let mesh = MeshFixture::split().await.unwrap();
    let svc = module(&mesh, "svc.n1", &[]).await;
    let echo = |call: ToolCall| async move { call.decode::<Value>() };
    for tool in ["echo", "slow", "provision_grant", "provision_withdraw"] {
        with_timeout(svc.handle(tool, echo)).await.unwrap();
    }
    let bob = mesh.connect("person.bob").await.unwrap();
    let alice = mesh.connect("person.alice").await.unwrap();
    for person in [&bob, &alice] {
        assert_eq!(call(person, "svc", "echo").await.as_deref(), Ok("\"hello\""));
        for reserved in ["provision_grant", "provision_withdraw"] {
            assert_eq!(call(person, "svc", reserved).await, Err(ErrorKind::Denied), "{reserved}");
        }
    }
    assert_eq!(call(&alice, "svc", "slow").await.as_deref(), Ok("\"hello\""));
    assert_eq!(call(&bob, "svc", "slow").await, Err(ErrorKind::Denied));
    assert_eq!(call(&alice, "db", "drop").await, Err(ErrorKind::NoResponders));
    assert_eq!(call(&bob, "db", "drop").await, Err(ErrorKind::Denied));
}

#[tokio::test]
async fn people_cannot_publish_or_consume_events() {
    let mesh = MeshFixture::split().await.unwrap();
    let alice = mesh.connect("person.alice").await.unwrap();
    let streams = alice.streams().unwrap();
    let append = streams.append(message("mesh.events.svc.made", "{}"), Default::default());
    assert_eq!(with_timeout(append).await.unwrap_err().kind(), ErrorKind::Denied);
    let reference = consumer(StreamName::Events, "n1_svc");
    let consuming = streams.consume(reference, Default::default());
    assert_eq!(with_timeout(consuming).await.unwrap_err().kind(), ErrorKind::Denied);
}

#[test]
fn no_user_has_broad_wildcard_permissions() {
    for isolation in [Isolation::Split, Isolation::OneAccount] {
        let layout = layout(&Setup::scoped(isolation)).unwrap();
        assert!(layout.users().len() > 12);
        for user in layout.users().iter().filter(|user| user.name() != TAP) {
            for text in
                [">", "*", "_INBOX.>", "_INBOX.*", "_INBOX.*.>", "_R_.>", "$JS.>", "$JS.ACK.>"]
            {
                for rules in [&user.permissions.publish, &user.permissions.subscribe] {
                    assert!(!rules.permits_filter(&filter(text), None), "{} {text}", user.name());
                }
            }
        }
    }
}

#[tokio::test]
async fn modules_use_only_permitted_subscriptions_and_their_own_inboxes() {
    // One account, so that a single observer sees every message.
    let mesh = MeshFixture::start(Setup::scoped(Isolation::OneAccount)).await.unwrap();
    let mut tap = mesh.raw(TAP).await.unwrap();
    tap.subscribe("mesh.>", None).await.unwrap();
    tap.subscribe("$JS.ACK.>", None).await.unwrap();
    tap.flush().await.unwrap();

    let db = module(&mesh, "db.n1", &[]).await;
    with_timeout(db.handle("drop", |call: ToolCall| async move { call.decode::<Value>() }))
        .await
        .unwrap();
    let evil = module(&mesh, "evil.n1", &["svc.made"]).await;
    let (sender, mut handled) = unbounded_channel();
    let handler = move |_| {
        sender.send(()).unwrap();
        async { Ok(()) }
    };
    with_timeout(evil.subscribe("svc.made", handler)).await.unwrap();
    let svc = module(&mesh, "svc.n1", &[]).await;
    with_timeout(svc.publish("made", &1)).await.unwrap();
    with_timeout(handled.recv()).await.unwrap();
    let _: Value = with_timeout(svc.request(("db", "drop"), &1)).await.unwrap();

    // Check the subscriptions that the server reports.
    let connections = mesh.server.connz().await.unwrap();
    let mut checked = 0;
    for name in ["svc.n1", "db.n1", "evil.n1"] {
        let user = mesh.user(name);
        let own = connections["connections"].as_array().unwrap().iter();
        for connection in own.filter(|connection| connection["authorized_user"] == name) {
            let listed = connection["subscriptions_list_detail"].as_array();
            for subscription in listed.into_iter().flatten() {
                let subject = filter(subscription["subject"].as_str().unwrap());
                let queue = subscription["qgroup"].as_str().map(group);
                let permitted = user.permissions.subscribe.permits_filter(&subject, queue.as_ref());
                assert!(permitted, "{name} subscribes to {subject}");
                checked += 1;
            }
        }
    }
    assert!(checked >= 5, "three inboxes, a tool and a consumer: {connections}");

    // Check the reply subjects.
    let inboxes = ["svc.n1", "db.n1", "evil.n1"]
        .map(|name| format!("{}.", Inbox::for_principal(&mesh.user(name).principal)));
    let mut checked_replies = 0;
    for message in tap.flush().await.unwrap().messages {
        let Some(reply) = message.reply.filter(|reply| !reply.starts_with("$JS.ACK.")) else {
            continue;
        };
        assert!(inboxes.iter().any(|inbox| reply.starts_with(inbox)), "{reply}");
        checked_replies += 1;
    }
    assert!(checked_replies >= 3, "an append, a call and a consumer ping");
}
