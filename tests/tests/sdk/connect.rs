//! Connecting with a credential file.

use std::future::ready;

use mesh_core::credential::Credential;
use mesh_core::port::ConnectionState;
use mesh_core::store::{DedupKey, DedupStatus, RunHistory, RunKey};
use mesh_sdk::{Broker, ConnectError, connect, credential_path};
use mesh_testkit::fixtures::{filter, module, module_name};
use mesh_tests::amqp::{self, TIMEOUT, assert_contains};
use mesh_tests::servers::nats::User;
use mesh_tests::wait::{wait, wait_until};
use serde_json::json;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::sdk::backend::{Backend, Kind, Server};
use crate::sdk::{AUDIT, MAIL, child_process};

/// RabbitMQ users are shared by all virtual hosts, so the test that changes a password uses its own
/// mesh node name, which gives it separate users.
const NODE: &str = "rotated";

/// Returns `audit`, and the node and data of each event that it receives.
async fn start_audit(backend: &Backend) -> (Broker, UnboundedReceiver<String>) {
    let audit = backend.broker("audit").await;
    let (sender, events) = unbounded_channel();
    let handler = move |event: mesh_sdk::ReceivedEvent| {
        sender.send(format!("{} {}", event.event.node(), event.event.data().as_str())).unwrap();
        ready(Ok(()))
    };
    audit.subscribe("mail.sent", handler).await.unwrap();
    (audit, events)
}

/// Gives `mail` a new password, disconnects it, and returns its new credential.
async fn rotate(backend: &mut Backend) -> Credential {
    match &mut backend.server {
        Server::Nats(server) => {
            let user = server.layout().user_for(&module(NODE, "mail")).unwrap().clone();
            let user = User::new(user.account, user.principal, user.permissions).unwrap();
            let layout = server.layout().clone().with_user(user);
            server.reload(layout).await.unwrap();
            backend.credential("mail")
        }
        Server::Amqp(fixture, proxy) => {
            let user = format!("{NODE}.mail");
            let body = json!({ "password": "new", "tags": "" });
            fixture.host.management().put(&["users", &user], &body).await.unwrap();
            proxy.cut().await;
            let url = fixture.host.url_for(&user, "new");
            let url = url.replace(&fixture.address.to_string(), &proxy.address().to_string());
            amqp::credential(&url, &fixture.fingerprint, &user)
        }
        _ => unreachable!("not a single server"),
    }
}

async fn wait_for_disconnect(broker: &Broker, reason: &str) {
    wait_until(async || match broker.health().connection {
        Some(ConnectionState::Disconnected(error)) => error.to_string().contains(reason),
        _ => false,
    })
    .await;
}

on_backends!(reconnect_rereads_the_credential_file: nats => Nats, amqp => Amqp);
async fn reconnect_rereads_the_credential_file(kind: Kind) {
    let mut backend = Backend::with_modules(kind, NODE, &[MAIL, AUDIT]).await;
    let mail = backend.broker("mail").await;
    let (audit, mut events) = start_audit(&backend).await;
    mail.handle("send", |_| ready(Ok(1))).await.unwrap();
    let mut expect_working = async |number: u32| {
        wait_until(async || mail.health().is_healthy() && audit.health().is_healthy()).await;
        mail.publish("sent", &number).await.unwrap();
        assert_eq!(wait(events.recv()).await.unwrap(), format!("{NODE} {number}"));
        assert_eq!(audit.request::<_, _, u32>(("mail", "send"), &()).await.unwrap(), 1);
    };
    expect_working(1).await;

    let rotated = rotate(&mut backend).await;
    wait_for_disconnect(&mail, "rejected the login").await;
    backend.write("mail", &rotated);
    expect_working(2).await;

    // A credential of another principal is not used.
    backend.write("mail", &backend.credential("audit"));
    match &backend.server {
        Server::Nats(server) => server.server().restart().await.unwrap(),
        Server::Amqp(_, proxy) => proxy.cut().await,
        _ => {}
    }
    wait_for_disconnect(&mail, &format!("module audit on {NODE}")).await;
    assert_eq!(mail.principal(), &module(NODE, "mail"));
    backend.write("mail", &rotated);
    expect_working(3).await;
    // `lost` is an upper bound: the reply before each disconnect may not have been confirmed yet.
    assert!(mail.close(TIMEOUT).await.lost <= 2);
    assert_eq!(audit.close(TIMEOUT).await.lost, 0);
}

#[tokio::test]
async fn replaced_credential_moves_the_process_to_nats() {
    let old = Backend::start(Kind::Amqp).await;
    let new = Backend::start(Kind::Nats).await;
    let mail = old.broker("mail").await;
    let (_audit, mut events) = start_audit(&new).await;
    let state = || mail.health().cutover.unwrap();
    let has_error = |text| state().error.is_some_and(|error| error.to_string().contains(text));
    for (staged, expected) in [
        (new.write("mail", &new.credential("mail")), "the mesh ID is"),
        (old.write("other", &new.credential("audit")), "is for module audit"),
        (old.write("amqp", &old.credential("mail")), "expected a nats://"),
    ] {
        std::fs::rename(staged, old.dir.path().join("mail.json.move")).unwrap();
        wait_until(async || has_error(expected)).await;
        assert!(mail.health().is_healthy() && state().target.is_none());
    }
    old.write("mail", &new.credential("mail"));
    wait_until(async || state().source.is_none()).await;
    mail.publish("sent", &1).await.unwrap();
    assert_eq!(wait(events.recv()).await.unwrap(), "n1 1");
    std::fs::remove_file(old.dir.path().join("mail.json.move")).unwrap();
    old.write("mail", &old.credential("mail"));
    wait_until(async || has_error("restart it")).await;
}

#[tokio::test]
async fn credential_overrides_the_environment() {
    const CHILD: &str = "MESH_TEST_ENVIRONMENT_CHILD";
    if std::env::var_os(CHILD).is_some() {
        tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
        let backend = Backend::start(Kind::Memory).await;
        let path = credential_path().unwrap();
        let (_audit, mut events) = start_audit(&backend).await;
        std::fs::copy(backend.write("mail", &backend.credential("mail")), &path).unwrap();
        let mail = Broker::builder(connect(path).await.unwrap()).build().unwrap();
        mail.publish("sent", &1).await.unwrap();
        return assert_eq!(wait(events.recv()).await.unwrap(), "n1 1");
    }
    let dir = tempfile::tempdir().unwrap();
    let output = child_process("connect::credential_overrides_the_environment")
        .envs([(CHILD, "1"), ("MESH_NODE", "n2"), ("MESH_MODULE", "vault")])
        .env("MESH_CREDENTIAL", dir.path().join("mail.json"))
        .output()
        .unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}");
    assert_contains(&log, r#"variable="MESH_NODE" env_value="n2" credential_value="n1""#);
    assert_contains(&log, r#"variable="MESH_MODULE" env_value="vault" credential_value="mail""#);
}

on_backends!(module_connections_share_a_store_on_real_brokers: memory => Memory, nats => Nats, amqp => Amqp);
async fn module_connections_share_a_store_on_real_brokers(kind: Kind) {
    let backend = Backend::start(kind).await;
    let first = backend.connect("audit").await;
    let second = backend.connect("audit").await;
    if kind == Kind::Memory {
        return assert!(first.dedup_store().is_none());
    }
    let key = DedupKey {
        consumer: "n1_audit".parse().unwrap(),
        handler: filter("mail.sent"),
        module: module_name("mail"),
        name: "sent".parse().unwrap(),
        event: "1".parse().unwrap(),
    };
    let run = RunKey { key, replay: None };
    let history = RunHistory::default();
    for (connection, expected) in [(&first, DedupStatus::Started), (&second, DedupStatus::Running)]
    {
        let store = connection.dedup_store().unwrap();
        assert_eq!(store.begin(&run, &history).await.unwrap(), expected);
    }
}

/// Returns the error for a credential file, which must not contain the password.
async fn connect_error(document: &str) -> ConnectError {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mail.json");
    std::fs::write(&path, document).unwrap();
    let error = connect(path).await.unwrap_err();
    assert!(!format!("{error} {error:?}").contains("s3cr3t"), "{error:?}");
    error
}

#[tokio::test]
async fn bootstrap_url_is_refused() {
    for document in ["tls://boot:s3cr3t@bus.example", r#"{"url": "mem:"}"#] {
        let error = connect_error(document).await;
        assert!(matches!(error, ConnectError::Bootstrap { .. }), "{error}");
        assert_contains(&error, "mail.json");
    }
}

#[tokio::test]
async fn errors_name_file_and_cause() {
    let error = connect("/nowhere/mail.json").await.unwrap_err();
    assert_contains(&error, "/nowhere/mail.json");
    assert_contains(&error, "No such file");
    let error =
        connect_error(r#"{"url": "tls://mail:s3cr3t@h", "node": "n1", "module": "mail"}"#).await;
    assert_contains(&error, "mail.json");
    assert_contains(&error, "fingerprint");
}

#[tokio::test]
async fn stopped_in_memory_mesh_is_not_found() {
    let credential = Backend::start(Kind::Memory).await.credential("mail");
    assert_contains(&connect_error(credential.to_document().unwrap().expose()).await, "mem:mesh-");
}
