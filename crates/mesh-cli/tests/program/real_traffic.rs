//! `mesh explain envelope` recognises all traffic of a mesh on a real NATS server.

use std::fmt::Write as _;
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::name::InstanceName;
use mesh_core::permissions::Permissions;
use mesh_core::port::Connection;
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_sdk::{Broker, HandlerError, ReceivedEvent, RequestError, ToolCall};
use mesh_tests::harness::nats::forward_dead_letters;
use mesh_tests::servers::nats::{Account, Layout, MeshServer, RawMessage, RawNats, User};
use mesh_transport_nats::{Endpoint, NatsOptions, connect};
use serde_json::Value;
use tokio::time::timeout;

use super::TestDir;

const TIMEOUT: Duration = Duration::from_secs(30);

const MAIL: &str = "name = 'mail'\nversion = '1'\nemits = ['letter.sent', 'letter.lost']
[[tools]]\nname = 'send'\ndescription = 'Sends a letter.'\n";
const AUDIT: &str = "name = 'audit'\nversion = '1'\nconsumes = ['mail.>']\ncalls = ['mail.send']\n";

fn manifest(text: &str) -> ModuleManifest {
    ModuleManifest::parse("module.toml", text).unwrap()
}

async fn connect_as(server: &MeshServer, user: &str) -> Connection {
    let endpoint = Endpoint::from_credential(&server.credential(user).unwrap()).unwrap();
    connect(endpoint, NatsOptions::default()).await.unwrap()
}

async fn broker(server: &MeshServer, text: &str) -> Broker {
    let manifest = manifest(text);
    let connection = connect_as(server, &format!("{}.n1", manifest.name)).await;
    Broker::builder(connection).manifest(&manifest).build().unwrap()
}

/// Connects a client that subscribes to everything in its account.
async fn tap(server: &MeshServer, name: &str) -> RawNats {
    let mut tap = server.raw(name).await.unwrap();
    tap.subscribe(">", None).await.unwrap();
    assert!(tap.flush().await.unwrap().errors.is_empty());
    tap
}

/// Captures a handled event, a dead letter, a successful call and a failed call in both accounts.
async fn capture_traffic() -> Vec<RawMessage> {
    let mesh = Mesh::on_one_node(&"n1".parse().unwrap(), [MAIL, AUDIT].map(manifest)).unwrap();
    let owner = || Principal::Controller { name: InstanceName::new("tap").unwrap() };
    let user =
        |name, account| User::named(name, account, owner(), Permissions::allow_all()).unwrap();
    let layout = Layout::split(&mesh)
        .unwrap()
        .with_user(user("tap-bus", Account::Bus))
        .with_user(user("tap-edge", Account::Edge));
    let server = MeshServer::launch(layout).await.unwrap();
    let mut taps = [tap(&server, "tap-bus").await, tap(&server, "tap-edge").await];
    let controller = connect_as(&server, "controller").await;
    let administration = controller.administration().unwrap();
    administration.assert(&mesh.topology().unwrap()).await.unwrap();
    let forwarder = forward_dead_letters(controller.clone(), mesh.topology().unwrap()).unwrap();

    let mail = broker(&server, MAIL).await;
    let audit = broker(&server, AUDIT).await;
    let handler = |event: ReceivedEvent| async move {
        match event.name.as_str() {
            "letter.sent" => Ok(()),
            _ => Err(HandlerError::reject("cannot handle it")),
        }
    };
    audit.subscribe("mail.>", handler).await.unwrap();
    let send = |call: ToolCall| async move { call.decode::<Vec<u8>>().map(|letter| letter.len()) };
    mail.handle("send", send).await.unwrap();
    mail.publish("letter.sent", &"é").await.unwrap();
    mail.publish("letter.lost", &1).await.unwrap();
    let reply: Result<usize, RequestError> = audit.request(("mail", "send"), &[7, 7]).await;
    assert_eq!(reply.unwrap(), 2);
    let failure: Result<usize, RequestError> = audit.request(("mail", "send"), &"no list").await;
    assert!(matches!(failure, Err(RequestError::Tool(_))));

    let mut all = Vec::new();
    let is_dead = |message: &RawMessage| message.subject == "mesh.events.dead";
    timeout(TIMEOUT, async {
        while !all.iter().any(is_dead) {
            for tap in &mut taps {
                all.extend(tap.flush().await.unwrap().messages);
            }
        }
    })
    .await
    .unwrap();
    for module in [mail, audit] {
        module.close(Duration::from_secs(10)).await;
    }
    drop(forwarder);
    for tap in &mut taps {
        all.extend(tap.flush().await.unwrap().messages);
    }
    all
}

/// Formats a message like `nats sub`.
fn nats_sub_output(number: usize, message: &RawMessage) -> String {
    let mut out = format!("[#{number}] Received on \"{}\"", message.subject);
    if let Some(reply) = &message.reply {
        write!(out, " with reply \"{reply}\"").unwrap();
    }
    out.push('\n');
    for (name, value) in &message.headers {
        writeln!(out, "{name}: {value}").unwrap();
    }
    if !message.headers.is_empty() {
        out.push('\n');
    }
    out.push_str(std::str::from_utf8(&message.body).unwrap());
    out.push_str("\n\n");
    out
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn captured_traffic_is_explained() {
    let mut traffic = capture_traffic().await;
    // The server also publishes advisories that the mesh does not use.
    traffic.retain(|message| {
        let advisory = message.subject.strip_prefix("$JS.EVENT.ADVISORY.");
        advisory
            .is_none_or(|name| name.contains("MAX_DELIVERIES") || name.contains("MSG_TERMINATED"))
    });
    let dir = TestDir::new("captured");
    let capture = traffic.iter().zip(1..).map(|(message, number)| nats_sub_output(number, message));
    dir.write("capture", capture.collect::<String>());
    let (code, stdout, _) = dir.run("explain envelope capture --json");
    assert_eq!((code, stdout.lines().count()), (0, traffic.len()), "{stdout}");
    let kind = |line| serde_json::from_str::<Value>(line).unwrap()["kind"].take();
    let kinds: Vec<_> = stdout.lines().map(kind).collect();
    for kind in [
        "event",
        "dead-letter",
        "tool-call",
        "reply",
        "acknowledgement",
        "confirmation",
        "failure-record",
        "api",
    ] {
        assert!(kinds.contains(&kind.into()), "{kind} in {kinds:?}");
    }
}
