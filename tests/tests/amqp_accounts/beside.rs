//! A mesh's definitions, as they are composed of its files, imported into a running node that is somebody else's: what
//! was there stays, and each account does what it may and nothing else.

use mesh_control::compose::rabbit::{Definitions, PasswordHash};
use mesh_control::compose::{Composition, More, Source};
use mesh_core::identity::Principal;
use mesh_core::port::{Connection, ErrorKind, TransportError};
use mesh_testkit::fixtures::{module, person};
use mesh_tests::servers::rabbit::{
    Account, Definitions as Others, RabbitConfig, RabbitServer, password_hash,
};
use mesh_transport_amqp::{AmqpOptions, connect};
use serde_json::{Value, json};

use crate::bed::{
    M1, M2, MESH, ack, append, come, echo, events_of, next, password_of, refused, try_append,
    try_ask, try_read, try_serve,
};
use crate::target;

const OURS: &str = "mesh";
const THEIRS: &str = "shop-of-others";

/// A node with a virtual host, a user, an exchange, and a queue that holds a message.
async fn of_others() -> RabbitServer {
    let there = Others::new()
        .vhost(THEIRS)
        .account(THEIRS, &Account::new("clerk", password_of("clerk")).all_rights())
        .exchange(THEIRS, "orders", "topic")
        .queue(THEIRS, "orders.in", &json!({ "x-max-length": 10 }))
        .binding(THEIRS, "orders", "orders.in", "order.#")
        .policy(THEIRS, "limits", "^orders", &json!({ "max-length": 9 }));
    let server = RabbitServer::launch(RabbitConfig::new().definitions(there)).await.unwrap();
    // Whoever looks after the node may look into that virtual host, too.
    let whoami = server.management().get(&["whoami"]).await.unwrap();
    let may = ["permissions", THEIRS, whoami["name"].as_str().unwrap()];
    let all = json!({ "configure": ".*", "write": ".*", "read": ".*" });
    server.management().put(&may, &all).await.unwrap();
    let message = json!({ "properties": {}, "routing_key": "order.1", "payload": "kept",
        "payload_encoding": "string" });
    let publish = ["exchanges", THEIRS, "orders", "publish"];
    let published = server.management().post(&publish, &message).await.unwrap();
    assert_eq!(published["routed"], true);
    server
}

fn composed() -> Definitions {
    let source = |file, text| Source { file, text };
    let manifests = [source("m1.toml", M1), source("m2.toml", M2)];
    let composition = Composition::of(source("mesh.toml", MESH), &manifests, &More::default());
    let composition = composition.unwrap();
    assert!(composition.refused().is_empty(), "{:?}", composition.refused());
    let hash = |user: &str| {
        let principal = composition.user(user)?.principal();
        let login = match principal {
            Principal::Controller { .. } => "substrate".to_owned(),
            _ => principal.amqp_user(),
        };
        PasswordHash::new(password_hash(&password_of(&login), [1, 2, 3, 4])).ok()
    };
    composition.rabbit(OURS, &hash).unwrap()
}

async fn log_in(
    server: &RabbitServer,
    (user, vhost): (&str, &str),
    as_whom: &Principal,
) -> Result<Connection, TransportError> {
    let url = server.url_of(user, &password_of(user), vhost);
    let target = target::of(&url, &server.fingerprint(), as_whom).unwrap();
    connect(target, AmqpOptions::default()).await
}

/// Rows of the first that the second does not have.
fn gone(before: &Value, after: &Value) -> Vec<String> {
    let mut gone = Vec::new();
    for (section, rows) in before.as_object().unwrap() {
        for row in rows.as_array().into_iter().flatten() {
            if !after[section].as_array().is_some_and(|rows| rows.contains(row)) {
                gone.push(format!("{section}: {row}"));
            }
        }
    }
    gone
}

#[tokio::test]
async fn composed_definitions_go_into_a_node_of_others_and_give_exactly_these_rights() {
    let server = of_others().await;
    let definitions = composed();
    // The look before an import, and the one after it.
    assert_eq!(definitions.findings(), []);
    let before = server.management().get(&["definitions"]).await.unwrap();
    assert!(!definitions.missing_in(&before, &Definitions::sections()).is_empty());
    server.management().post(&["definitions"], &definitions.to_json()).await.unwrap();
    let after = server.management().get(&["definitions"]).await.unwrap();
    assert_eq!(definitions.missing_in(&after, &Definitions::sections()), [""; 0]);
    assert_eq!(gone(&before, &after), [""; 0]);
    let look = json!({ "count": 9, "ackmode": "ack_requeue_true", "encoding": "auto" });
    let held = ["queues", THEIRS, "orders.in", "get"];
    let held = server.management().post(&held, &look).await.unwrap();
    assert_eq!((held.as_array().unwrap().len(), &held[0]["payload"]), (1, &json!("kept")));

    // What the files say is done.
    let m1 = log_in(&server, ("n1.m1", OURS), &module("n1", "m1")).await.unwrap();
    let m2 = log_in(&server, ("n1.m2", OURS), &module("n1", "m2")).await.unwrap();
    let mut events = try_read(&m2, events_of("n1_m2"), &[]).await.unwrap();
    append(&m1, "mesh.events.m1.happened", "1").await;
    ack(next(&mut events, "1").await).await;
    let mut calls = try_serve(&m1, "m1", "echo").await.unwrap();
    let alice = log_in(&server, ("person.alice", OURS), &person("alice")).await.unwrap();
    for (who, caller) in [(&m2, module("n1", "m2")), (&alice, person("alice"))] {
        let asking = try_ask(who, ("m1", "echo"), "?", crate::LONG);
        let (answer, proven) = tokio::join!(asking, echo(&mut calls));
        assert_eq!((answer.unwrap().payload().as_ref(), proven), (&b"?"[..], Some(caller)));
    }
    // And nothing else is: by who is in the mesh, from one virtual host in the other, and by who is in neither.
    for (who, subject) in [
        (&m1, "mesh.events.m2.happened"),
        (&m1, "mesh.events.m1.undeclared"),
        (&alice, "mesh.events.m1.happened"),
        (&m2, "mesh.node.n1.declare"),
    ] {
        refused(try_append(who, subject, "forged").await, ErrorKind::Denied);
    }
    refused(try_read(&m1, events_of("n1_m2"), &[]).await, ErrorKind::Denied);
    refused(try_serve(&m2, "m1", "echo").await, ErrorKind::Denied);
    for (user, vhost) in [("n1.m1", THEIRS), ("clerk", OURS), ("nobody", OURS)] {
        let told = come(log_in(&server, (user, vhost), &module("n1", "m1"))).await;
        let kind = told.err().map(|error| error.kind());
        assert_eq!(kind, Some(ErrorKind::Denied), "{user} in {vhost}");
    }
}
