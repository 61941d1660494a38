//! RabbitMQ accounts (protocol §7). Each account has only the permissions that its manifest
//! declares, and a denial fails only the call that caused it.

use std::collections::HashSet;

use mesh_admin::genesis::{Genesis, Mode, Status};
use mesh_control::signed::{Declaration, SigningKey, VerifyError};
use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::declaration::{DeclarationRevision, Freshness};
use mesh_core::json::JsonText;
use mesh_core::message::{Headers, Message, MessageParts, names};
use mesh_core::port::{AppendOptions, ErrorKind, Reason};
use mesh_core::topology::{AmqpQueue, ConsumerSpec, StreamName, Topology};
use mesh_manifest::{Mesh, MeshFile, ModuleManifest};
use mesh_policy::compose::rabbit as compose;
use mesh_testkit::fixtures::{consumer, filter, module, module_name, node, person};
use mesh_tests::amqp::*;
use mesh_tests::servers::Proxy;
use mesh_tests::servers::rabbit::{self, Definitions, RabbitConfig, RabbitServer};
use mesh_tests::wait::wait;
use mesh_transport_amqp::{AmqpOptions, Endpoint, connect};
use serde_json::{Value, json};

const MESH: &str = r#"
nodes = [{ name = "n1", builder = true }, { name = "n2" }]
assignments = [
  { module = "m1", manifest = "m1.toml", nodes = ["n1", "n2"] },
  { module = "m2", manifest = "m2.toml", nodes = ["n1"] },
]
people = [{ name = "alice", tools = ["m1.echo"] }]
"#;
const M1: &str = r#"
name = "m1"
version = "1"
emits = ["happened", "done"]
consumes = ["m2.happened", "m3.*"]
tools = [{ name = "echo", description = "Replies with the request." }]
"#;
const M2: &str = r#"
name = "m2"
version = "1"
emits = ["happened"]
consumes = ["m1.happened"]
calls = ["m1.echo"]
tools = [{ name = "boom", description = "Fails." }]
"#;

const VHOST: &str = "mesh";
const ECHO: &str = "mesh.tools.m1.echo";
const HAPPENED: &str = "mesh.events.m1.happened";

pub(crate) fn resolve(file: &str, manifests: [&str; 2]) -> Mesh {
    let manifests = manifests.map(|text| ModuleManifest::parse("module.toml", text).unwrap());
    Mesh::resolve(&MeshFile::parse("mesh.toml", file).unwrap(), &manifests).unwrap()
}

fn mesh() -> Mesh {
    resolve(MESH, [M1, M2])
}

pub(crate) async fn import(definitions: &Definitions) -> Fixture {
    let fixture = Fixture::empty(rabbit::shared().await.unwrap()).await;
    fixture.host.import(definitions).await.unwrap();
    fixture
}

/// Imports the composed definitions, plus a binding that gives `m2` every event.
async fn composed_fixture() -> Fixture {
    import(&definitions_for(&mesh()).binding(VHOST, "mesh.events", "n1.m2.events", "#")).await
}

/// Imports hand-written definitions, which set limits through policies and have no password hashes.
async fn hand_written_fixture() -> Fixture {
    let mut definitions: Value = serde_json::from_str(include_str!("definitions.json")).unwrap();
    let composed = definitions_for(&mesh()).to_json();
    let composed_users = composed["users"].as_array().unwrap();
    for user in definitions["users"].as_array_mut().unwrap() {
        let composed_user =
            composed_users.iter().find(|other| other["name"] == user["name"]).unwrap();
        user["password_hash"] = composed_user["password_hash"].clone();
    }
    import(&Definitions::parse(&definitions.to_string()).unwrap()).await
}

#[tokio::test]
async fn events_reach_consumers_under_their_own_subject() {
    for fixture in [composed_fixture().await, hand_written_fixture().await] {
        let m1 = fixture.connect("n1.m1").await;
        let m2 = fixture.connect("n1.m2").await;
        let mut m1_deliveries =
            try_consume(&m1, events_of("n1_m1"), &["mesh.events.m2.happened"]).await.unwrap();
        let mut m2_deliveries = try_consume(&m2, events_of("n1_m2"), &[HAPPENED]).await.unwrap();
        append(&m1, HAPPENED, "1").await;
        ack(next(&mut m2_deliveries, "1").await).await;
        append(&m1, "mesh.events.m1.done", "2").await;
        let unexpected = next(&mut m2_deliveries, "2").await;
        assert_eq!(unexpected.message().subject().as_str(), "mesh.events.m1.done");
        append(&m2, "mesh.events.m2.happened", "3").await;
        ack(next(&mut m1_deliveries, "3").await).await;
    }
}

#[tokio::test]
async fn requests_are_served_and_identify_the_caller() {
    for fixture in [composed_fixture().await, hand_written_fixture().await] {
        let mut first = serve(&fixture.connect("n1.m1").await, ECHO).await.unwrap();
        let mut second = serve(&fixture.connect("n2.m1").await, ECHO).await.unwrap();
        for (user, expected) in [("n1.m2", module("n1", "m2")), ("person.alice", person("alice"))] {
            let connection = fixture.connect(user).await;
            for _ in 0..3 {
                let (reply, caller) = tokio::join!(request(&connection, ECHO), async {
                    tokio::select! {
                        caller = echo(&mut first) => caller,
                        caller = echo(&mut second) => caller,
                    }
                });
                assert_eq!(reply.unwrap().payload(), "ping");
                assert_eq!(caller.as_ref(), Some(&expected));
            }
        }
    }
}

#[tokio::test]
async fn delivery_limit_produces_a_dead_letter() {
    // The hand-written policy allows three redeliveries.
    for (fixture, limit) in [(composed_fixture().await, 100), (hand_written_fixture().await, 4)] {
        let controller = fixture.connect("substrate").await;
        let mut dead = consume(&controller, consumer(StreamName::EventsDead, "controller")).await;
        let mut deliveries = consume(&fixture.connect("n1.m2").await, events_of("n1_m2")).await;
        append(&fixture.connect("n1.m1").await, HAPPENED, "poison").await;
        for count in 1..=limit {
            let delivery = next(&mut deliveries, "poison").await;
            assert_eq!(delivery.info().delivery_count, count);
            delivery.nak(None).await.unwrap();
        }
        let letter = DeadLetter::parse(next(&mut dead, "poison").await.message()).unwrap();
        assert_eq!(
            (letter.consumer, letter.reason),
            (events_of("n1_m2"), DeadLetterReason::MaxDeliver)
        );
        assert_eq!(letter.subject.unwrap().as_str(), HAPPENED);
    }
}

#[tokio::test]
async fn isolation_dead_letters_only_the_event_that_precedes_each_crash() {
    // The hand-written policy allows four deliveries.
    let fixture = hand_written_fixture().await;
    let controller = fixture.connect("substrate").await;
    let m1 = fixture.connect("n1.m1").await;
    expect_error(consume_isolated(&m1, events_of("n1_m2"), 64).await, ErrorKind::Denied);
    append(&m1, HAPPENED, "poison").await;
    let mut healthy: HashSet<_> = (0..50).map(|number| number.to_string().into_bytes()).collect();
    for body in &healthy {
        append(&m1, HAPPENED, str::from_utf8(body).unwrap()).await;
    }
    let admin = controller.administration().unwrap();
    let wait_for_ready = async |count: usize| {
        let state = async || admin.inspect_consumer(&events_of("n1_m2")).await.unwrap().unwrap();
        wait(async { while state().await.pending != count as u64 {} }).await;
    };
    for count in 1..=4 {
        let proxy = Proxy::start(fixture.address).await.unwrap();
        let m2 = fixture.connect_with("n1.m2", proxy.address(), AmqpOptions::default()).await;
        let mut deliveries = consume_isolated(&m2, events_of("n1_m2"), 64).await.unwrap();
        let mut delivery = receive(&mut deliveries).await;
        // The first three starts prefetch everything, and crash before they have handled anything.
        let is_isolated = count == 4;
        while is_isolated && healthy.remove(&delivery.message().payload()[..]) {
            wait_for_ready(healthy.len() + 1).await;
            ack(delivery).await;
            delivery = receive(&mut deliveries).await;
        }
        assert_eq!(delivery.info().delivery_count, count);
        wait_for_ready(if is_isolated { healthy.len() } else { 0 }).await;
        proxy.refuse(true).await.unwrap();
        proxy.cut().await;
        wait_for_ready(healthy.len() + usize::from(!is_isolated)).await;
    }
    // The order of requeued messages depends on the broker's version, so some may be left.
    let mut deliveries = consume(&fixture.connect("n1.m2").await, events_of("n1_m2")).await;
    while !healthy.is_empty() {
        let delivery = receive(&mut deliveries).await;
        assert!(healthy.remove(&delivery.message().payload()[..]));
        ack(delivery).await;
    }
    let mut dead = consume(&controller, consumer(StreamName::EventsDead, "controller")).await;
    ack(next(&mut dead, "poison").await).await;
}

#[tokio::test]
async fn hand_written_queues_are_reported_as_drift_and_left_unchanged() {
    let fixture = hand_written_fixture().await;
    let mut deliveries = consume(&fixture.connect("n1.m2").await, events_of("n1_m2")).await;
    let controller = fixture.connect("substrate").await;
    let admin = controller.administration().unwrap();
    let consumes = [filter("m1.happened")];
    let topology = Topology::new().with_module(&node("n1"), &module_name("m2"), &consumes).unwrap();
    for _ in 0..2 {
        let drift = mesh_tests::topology::converge(&**admin, &topology).await.unwrap();
        assert!(drift.iter().all(|drift| !drift.reconciled), "{drift:?}");
        let m2_drift = drift.iter().filter(|drift| drift.resource.to_string() == "EVENTS/n1_m2");
        let mut fields: Vec<_> = m2_drift.map(|drift| drift.setting.as_str()).collect();
        fields.sort_unstable();
        // Settings that come from a policy are invisible to AMQP.
        assert_eq!(
            fields,
            ["x-dead-letter-exchange", "x-dead-letter-strategy", "x-delivery-limit"]
        );
    }
    assert_eq!(admin.inspect_consumer(&events_of("n1_m1")).await.unwrap().unwrap().pending, 0);
    append(&fixture.connect("n1.m1").await, HAPPENED, "1").await;
    ack(next(&mut deliveries, "1").await).await;
}

#[tokio::test]
async fn composed_queues_have_no_drift() {
    let fixture = composed_fixture().await;
    let controller = fixture.connect("substrate").await;
    let topology = mesh().topology().unwrap();
    let drift = controller.administration().unwrap().assert(&topology).await;
    assert_eq!(drift.unwrap(), []);
}

#[tokio::test]
async fn denied_operations_fail_without_affecting_others() {
    for fixture in [composed_fixture().await, hand_written_fixture().await] {
        let m1 = fixture.connect("n1.m1").await;
        let m2 = fixture.connect("n1.m2").await;
        let alice = fixture.connect("person.alice").await;
        let mut deliveries = consume(&m2, events_of("n1_m2")).await;
        expect_error(request(&m2, ECHO).await, ErrorKind::NoResponders);
        let mut calls = serve(&m1, ECHO).await.unwrap();

        for (publisher, subject) in [
            (&m1, "mesh.events.m2.happened"),
            (&m1, "mesh.events.m1.undeclared"),
            (&m2, HAPPENED),
            (&alice, HAPPENED),
            (&m1, "mesh.node.n1.declare"),
            (&m1, "mesh.events.dead"),
            (&m1, "mesh.control.built"),
        ] {
            let error =
                expect_error(try_append(publisher, subject, "forged").await, ErrorKind::Denied);
            assert_eq!(error.subject(), Some(subject));
        }
        let error =
            expect_error(try_consume(&m1, events_of("n1_m2"), &[]).await, ErrorKind::Denied);
        assert_eq!(error.subject(), Some("EVENTS/n1_m2"));
        expect_error(serve(&m1, "mesh.tools.m2.boom").await, ErrorKind::Denied);
        for (caller, tool) in [(&alice, "mesh.tools.m2.boom"), (&m2, "mesh.tools.m9.echo")] {
            assert_eq!(
                expect_error(request(caller, tool).await, ErrorKind::Denied).subject(),
                Some(tool)
            );
        }

        append(&m1, HAPPENED, "genuine").await;
        ack(next(&mut deliveries, "genuine").await).await;
        for caller in [&m2, &alice] {
            round_trip(caller, ECHO, &mut calls).await;
        }
    }
}

#[tokio::test]
async fn account_cannot_declare_a_missing_queue() {
    let fixture = composed_fixture().await;
    let m1 = fixture.connect("n1.m1").await;
    let m2 = fixture.connect("n1.m2").await;
    let _calls = serve(&m1, ECHO).await.unwrap();
    fixture.delete("queues", "reply.n1.m2").await;
    assert_contains(&expect_error(request(&m2, ECHO).await, ErrorKind::Denied), "reply.n1.m2");
    let subscribed = subscribe(&m1, "mesh.events.m2.happened").await;
    assert_contains(&expect_error(subscribed, ErrorKind::Denied), "live.n1.m1");
}

#[tokio::test]
async fn connections_of_one_user_share_the_pool_of_reply_queues() {
    let fixture = composed_fixture().await;
    let mut calls = serve(&fixture.connect("n1.m1").await, ECHO).await.unwrap();
    let mut callers = Vec::new();
    for _ in 0..AmqpQueue::REPLY_QUEUES {
        let caller = fixture.connect("n1.m2").await;
        round_trip(&caller, ECHO, &mut calls).await;
        callers.push(caller);
    }
    let last = fixture.connect("n1.m2").await;
    let error = expect_error(request(&last, ECHO).await, ErrorKind::Broker);
    assert!(error.is_retryable() && error.to_string().contains("reply.n1.m2.8"), "{error}");
    callers[3].transport().close(TIMEOUT).await;
    round_trip(&last, ECHO, &mut calls).await;
}

#[tokio::test]
async fn legacy_queue_dead_letters_by_policy_and_is_drift_only_without_its_mark() {
    let file = MESH.replace(r#"nodes = ["n1"] }"#, r#"nodes = ["n1"], legacy = true }"#);
    let fixture = import(&definitions_for(&resolve(&file, [M1, M2]))).await;
    let controller = fixture.connect("substrate").await;
    let mut dead = consume(&controller, consumer(StreamName::EventsDead, "controller")).await;
    append(&fixture.connect("n1.m1").await, HAPPENED, "1").await;
    let mut deliveries = consume(&fixture.connect("n1.m2").await, events_of("n1_m2")).await;
    next(&mut deliveries, "1").await.terminate(Reason::new("failed")).await.unwrap();
    ack(next(&mut dead, "1").await).await;

    let unmarked = mesh().topology().unwrap();
    let spec = unmarked.consumer(&events_of("n1_m2")).unwrap().clone();
    let marked = unmarked.clone().with_consumer(ConsumerSpec { legacy: true, ..spec });
    for (topology, is_marked) in [(marked, true), (unmarked, false)] {
        let genesis = Genesis::new(&topology);
        assert_eq!(genesis.run(&controller, Mode::Create).await.is_converged(), is_marked);
        let status = Status::inspect(&genesis, &controller, None).await.unwrap();
        let alarm = "the queue of EVENTS/n1_m2 has no dead-letter exchange argument";
        assert_eq!(status.alarms.iter().any(|found| found.message == alarm), !is_marked);
        let mut unchecked = status.genesis.unsupported.iter();
        assert_eq!(unchecked.any(|check| check.to_string().contains("legacy")), is_marked);
    }
}

#[tokio::test]
async fn marking_an_existing_module_names_the_queue_to_replace() {
    let fixture = import(&definitions_for(&mesh())).await;
    let unmarked = mesh().topology().unwrap();
    let spec = unmarked.consumer(&events_of("n1_m2")).unwrap().clone();
    let marked = unmarked.with_consumer(ConsumerSpec { legacy: true, ..spec });
    let report = Genesis::new(&marked).run(&fixture.connect("substrate").await, Mode::Create).await;
    assert!(!report.drift.is_empty());
    for drift in report.drift {
        assert_contains(&drift.hint.unwrap(), "delete_queue -p <vhost> n1.m2.events`");
    }
}

fn signed(key: &SigningKey, node_name: &str, epoch: u64, version: u64) -> Message {
    let content = JsonText::new(r#"{"modules": ["zoë"]}"#).unwrap();
    Declaration { node: node(node_name), revision: DeclarationRevision { epoch, version }, content }
        .sign(key)
        .unwrap()
}

/// Sends each declaration from the controller's account to `n1`, which trusts `key`.
async fn check_declarations(
    key: &SigningKey,
    steps: Vec<(Message, Result<Freshness, VerifyError>)>,
) {
    let fixture = composed_fixture().await;
    let controller = fixture.connect("substrate").await;
    let host = fixture.connect("host.n1").await;
    let mut deliveries = consume(&host, consumer(StreamName::Nodes, "n1")).await;
    let mut newest = None;
    // One at a time, because the queue keeps only its last message.
    for (step, (message, expected)) in steps.into_iter().enumerate() {
        controller.streams().unwrap().append(message, AppendOptions::default()).await.unwrap();
        let delivery = receive(&mut deliveries).await;
        let verified = Declaration::verify(delivery.message(), &node("n1"), &[key.verifying_key()]);
        let revision = verified.map(|declaration| declaration.revision);
        assert_eq!(
            revision.clone().map(|revision| revision.compare_to(newest)),
            expected,
            "step {step}"
        );
        newest = newest.max(revision.ok());
        ack(delivery).await;
    }
}

#[tokio::test]
async fn controller_account_without_the_signing_key_cannot_change_a_node() {
    let key = SigningKey::generate();
    let attacker_key = SigningKey::generate();
    let old = signed(&key, "n1", 1000, 1);
    let forged = signed(&attacker_key, "n1", 9000, 1);
    let for_n2 = signed(&key, "n2", 9000, 1).into_parts();
    let redirected = MessageParts { subject: old.subject().clone(), ..for_n2 };
    let steps = vec![
        (signed(&key, "n1", 1000, 2), Ok(Freshness::Newer)),
        (forged.clone(), Err(VerifyError::UnknownKey)),
        (forged.clone().with_headers(Headers::default()), Err(VerifyError::Unsigned)),
        (forged.with_headers(old.headers().clone()), Err(VerifyError::BadSignature)),
        (redirected.into(), Err(VerifyError::WrongNode(node("n2")))),
        (old.with_header(names::EPOCH, 9000.into()), Ok(Freshness::Stale)),
        (signed(&key, "n1", 1000, 3), Ok(Freshness::Newer)),
    ];
    check_declarations(&key, steps).await;
}

#[tokio::test]
async fn full_tier_import_preserves_other_tenants_and_grants_only_declared_permissions() {
    const OTHER_VHOST: &str = "shop";
    let existing = Definitions::new()
        .vhost(OTHER_VHOST)
        .account(OTHER_VHOST, &account("clerk").all_permissions())
        .exchange(OTHER_VHOST, "orders", "topic")
        .queue(OTHER_VHOST, "orders.in", &json!({ "x-max-length": 10 }))
        .binding(OTHER_VHOST, "orders", "orders.in", "order.#")
        .policy(OTHER_VHOST, "limits", "^orders", &json!({ "max-length": 9 }));
    let server = RabbitServer::launch(RabbitConfig::new().definitions(existing)).await.unwrap();
    let management = server.management();
    let admin = management.get(&["whoami"]).await.unwrap();
    let all = json!({ "configure": ".*", "write": ".*", "read": ".*" });
    management
        .put(&["permissions", OTHER_VHOST, admin["name"].as_str().unwrap()], &all)
        .await
        .unwrap();
    let order = json!({ "properties": {}, "routing_key": "order.1", "payload": "kept", "payload_encoding": "string" });
    management.post(&["exchanges", OTHER_VHOST, "orders", "publish"], &order).await.unwrap();

    let definitions = definitions_for(&mesh());
    let sections = compose::Definitions::sections();
    let before = management.get(&["definitions"]).await.unwrap();
    assert!(!definitions.missing_in(&before, &sections).is_empty());
    management.post(&["definitions"], &definitions.to_json()).await.unwrap();
    let after = management.get(&["definitions"]).await.unwrap();
    assert_eq!(definitions.missing_in(&after, &sections), [""; 0]);
    for (section, rows) in before.as_object().unwrap() {
        for row in rows.as_array().into_iter().flatten() {
            assert!(after[section].as_array().unwrap().contains(row), "{section} lost {row}");
        }
    }
    let get = json!({ "count": 9, "ackmode": "ack_requeue_true", "encoding": "auto" });
    let orders = management.post(&["queues", OTHER_VHOST, "orders.in", "get"], &get).await.unwrap();
    assert_eq!((orders.as_array().unwrap().len(), &orders[0]["payload"]), (1, &json!("kept")));

    let log_in = async |user: &str, vhost: &str| {
        let url = server.url_for(user, &password(user), vhost);
        let endpoint =
            Endpoint::from_credential(&credential(&url, &server.fingerprint(), user)).unwrap();
        connect(endpoint, AmqpOptions::default()).await
    };
    let m1 = log_in("n1.m1", VHOST).await.unwrap();
    let m2 = log_in("n1.m2", VHOST).await.unwrap();
    append(&m1, HAPPENED, "1").await;
    ack(next(&mut consume(&m2, events_of("n1_m2")).await, "1").await).await;
    expect_error(try_append(&m2, HAPPENED, "forged").await, ErrorKind::Denied);
    for (user, vhost) in [("n1.m1", OTHER_VHOST), ("clerk", VHOST), ("nobody", VHOST)] {
        expect_error(log_in(user, vhost).await, ErrorKind::Denied);
    }
}
