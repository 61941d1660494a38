//! Interoperability with an independent Python realm that was written from `docs/protocol.md`.

use mesh_core::guard::PrefixDeny;
use mesh_core::mx::Fault;
use mesh_federation::edge::EdgeRules;
use mesh_federation::lease::{FederationFacade, FederationOptions};
use mesh_federation::{Call, RemoteError};
use mesh_tests::servers::nats::MeshServer;
use serde_json::{Value, json};
use std::path::Path;
use std::process::{Command, Stdio};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};

use crate::fixture::*;

const OURS: &str = "acme.com";
const THEIRS: &str = "été.example";
const THIRD: &str = "matrix-3";
const GREET: &str = "matrix://acme.com/shop/desk.accepts.greet";

/// Returns a command that runs `tests/interop/foreign.py`.
pub(crate) fn python(verb: &str) -> Command {
    let mut command = Command::new(mesh_tests::servers::install::find_python().unwrap());
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/foreign.py");
    command.env("PYTHONDONTWRITEBYTECODE", "1").env("PYTHONUTF8", "1").arg(script).arg(verb);
    command
}

/// The Python realm. It reads one JSON command per line and writes one result per line.
struct Foreign {
    _child: Child,
    _folder: TempDir,
    commands: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Foreign {
    async fn start(server: &MeshServer, user: &str, realm: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let ca = folder.path().join("ca.pem");
        std::fs::write(&ca, server.server().certificate().unwrap().cert_pem()).unwrap();
        let user = server.layout().user(user).unwrap();
        let config = json!({
            "realm": realm,
            "url": server.server().url(),
            "user": user.name(),
            "password": user.password().expose(),
            "ca": ca,
        });
        let file = folder.path().join("config.json");
        std::fs::write(&file, config.to_string()).unwrap();
        let mut command = tokio::process::Command::from(python("talk"));
        let mut child = command
            .arg(file)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let commands = child.stdin.take().unwrap();
        let answers = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut foreign = Self { _child: child, _folder: folder, commands, answers };
        assert_eq!(foreign.read_line().await, json!({ "ready": realm }));
        foreign
    }

    async fn run(&mut self, command: Value) -> Value {
        self.commands.write_all(format!("{command}\n").as_bytes()).await.unwrap();
        self.read_line().await
    }

    async fn request(&mut self, profile: &str, uri: &str, body: &str) -> Value {
        let options = json!({ "profile": profile, "body": body });
        let sent = self.run(json!({ "do": "send", "uri": uri, "say": options })).await;
        self.run(json!({ "do": "answer", "correlationId": sent["correlationId"] })).await
    }

    async fn read_line(&mut self) -> Value {
        let line = tokio::time::timeout(TIMEOUT, self.answers.next_line()).await;
        let line = line
            .expect("no output from the Python realm")
            .unwrap()
            .expect("the Python realm exited");
        serde_json::from_str(&line).unwrap()
    }
}

async fn start(realms: &[&str]) -> (Network, Gateway, FederationFacade) {
    let mut plans: Vec<_> = realms.iter().map(|name| RealmPlan::new(name)).collect();
    plans.insert(0, RealmPlan::new(OURS).with_gateway());
    let network = Backend::NatsMemoryBus.start(plans, Arc::new(SystemClock::new())).await;
    let rules = EdgeRules::default().policy(PrefixDeny::new(["admin"]));
    let mut ours = Gateway::with_rules(network.realm(0), rules).await;
    ours.echoes("shop/desk.accepts.greet").await;
    let fail = |_: Call| async { Err(Fault::new("desk.CLOSED", "come back tomorrow")) };
    ours.accepts("desk.accepts.fail", fail).await;
    let facade = network.realm(0).facade(FederationOptions::default()).await;
    (network, ours, facade)
}

#[tokio::test]
async fn python_calls_rust_in_both_profiles() {
    let (network, ours, _facade) = start(&[THEIRS]).await;
    let mut foreign = Foreign::start(network.nats(), "gateway.g1", THEIRS).await;
    for profile in ["legacy", "mxenv1"] {
        let answer = foreign.request(profile, GREET, BODY).await;
        for (key, expected) in
            [("profile", profile), ("kind", "Result"), ("fromRealm", OURS), ("body", BODY)]
        {
            assert_eq!(answer[key], expected, "{answer}");
        }
        for (uri, code) in [
            ("matrix://acme.com/-/desk/accepts/fail", "desk.CLOSED"),
            ("matrix://acme.com/admin.accepts.stop", "MX.EDGE.POLICY_DENIED"),
            ("matrix://acme.com/_operator.accepts.leases", "MX.EDGE.POLICY_DENIED"),
        ] {
            let answer = foreign.request(profile, uri, "null").await;
            assert_eq!(answer["kind"], "Nack", "{answer}");
            assert_eq!(answer["error"]["code"], code, "{answer}");
        }
    }
    assert_eq!(ours.gateway.status().pending, 0);
}

#[tokio::test]
async fn guards_drop_invalid_python_messages() {
    let (network, ours, _facade) = start(&[THEIRS, THIRD]).await;
    let mut foreign = Foreign::start(network.nats(), "gateway.g1", THEIRS).await;
    let mut third = Foreign::start(network.nats(), "gateway.g2", THIRD).await;
    for (number, profile) in (1..).zip(["legacy", "mxenv1"]) {
        let mut send = async |options: Value, more: Value| {
            let mut command = json!({ "do": "send", "uri": GREET, "say": options });
            command.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            foreign.run(command).await
        };
        send(
            json!({ "profile": profile, "replyRealm": THIRD, "replyPath": "a.accepts.b" }),
            json!({}),
        )
        .await;
        ours.wait_refused("relay", number).await;
        let elsewhere = "matrix://matrix-3/desk.accepts.greet";
        send(json!({ "profile": profile }), json!({ "uri": elsewhere, "mailboxOf": OURS })).await;
        ours.wait_refused("addressed", number).await;
        let once = json!({ "profile": profile, "msgId": format!("m-{profile}") });
        let first = send(once.clone(), json!({})).await;
        send(once, json!({})).await;
        ours.wait_refused("replay", number).await;
        let answer = json!({ "do": "answer", "correlationId": first["correlationId"] });
        assert_eq!(foreign.run(answer).await["kind"], "Result");
    }
    let old = json!({ "profile": "legacy", "timestamp": 1, "ttlMs": 5000 });
    foreign.run(json!({ "do": "send", "uri": GREET, "say": old })).await;
    ours.wait_refused("expiry", 1).await;
    // Neither realm has received anything except the replies to valid requests.
    for realm in [&mut foreign, &mut third] {
        for profile in ["legacy", "mxenv1"] {
            assert_eq!(realm.request(profile, GREET, "1").await["body"], "1");
        }
        assert_eq!(realm.run(json!({ "do": "answered" })).await, json!({}));
    }
}

#[tokio::test]
async fn rust_calls_python_in_both_profiles() {
    let (network, ours, _facade) = start(&[THEIRS]).await;
    let mut foreign = Foreign::start(network.nats(), "gateway.g1", THEIRS).await;
    let fault = json!({ "code": "till.EMPTY", "message": "no change", "details": "{\"n\": 1.50}" });
    for (path, how) in [("till.accepts.pay", json!("echo")), ("till.accepts.change", fault)] {
        foreign.run(json!({ "do": "serve", "path": path, "how": how })).await;
    }
    let body = RawJson::new(BODY).unwrap();
    for profile in [Profile::Legacy, Profile::MxEnv1, Profile::Legacy] {
        ours.client.set_profile(THEIRS.parse().unwrap(), profile);
        let pay = ours.client.call("matrix://été.example/till.accepts.pay", &body).await.unwrap();
        assert_eq!(pay.as_str(), BODY);
        let change = ours.client.call("matrix://été.example/till.accepts.change", &body).await;
        let RemoteError::Refused { code, message, details } = change.unwrap_err() else {
            panic!("not refused")
        };
        assert_eq!((code.as_str(), message.as_str()), ("till.EMPTY", "no change"));
        assert_eq!(details.unwrap().as_str(), r#"{"n": 1.50}"#);
    }
    assert_eq!(ours.client.answers().counts().unknown, 0);
}

#[tokio::test]
async fn python_leases_events_and_receives_notices() {
    let (network, ours, facade) = start(&[THEIRS]).await;
    let mut foreign = Foreign::start(network.nats(), "gateway.g1", THEIRS).await;
    for (profile, kind) in [("legacy", "Cmd"), ("mxenv1", "Sub")] {
        let sink = json!({ "sourcePath": "desk.emits.said", "sinkPath": "window.emits.heard" });
        let options = json!({ "profile": profile, "kind": kind, "body": sink.to_string() });
        let uri = "matrix://acme.com/_federation.accepts.subscribe";
        let sent = foreign.run(json!({ "do": "send", "uri": uri, "say": options })).await;
        let answer = json!({ "do": "answer", "correlationId": sent["correlationId"] });
        let answer = foreign.run(answer).await;
        let lease: Value = serde_json::from_str(answer["body"].as_str().unwrap()).unwrap();
        let id = lease["id"].as_str().unwrap();

        let body = RawJson::new(BODY).unwrap();
        ours.client.emit(&path("desk.emits.said"), &body).await.unwrap();
        let event = foreign.run(json!({ "do": "inbound" })).await;
        for (key, expected) in [
            ("profile", profile),
            ("kind", "Evt"),
            ("fromRealm", OURS),
            ("toPath", "window.emits.heard"),
            ("body", BODY),
        ] {
            assert_eq!(event[key], expected, "{event}");
        }
        assert!(facade.evict(id.parse().unwrap()).await);
        let notice = foreign.run(json!({ "do": "inbound" })).await;
        assert_eq!(notice["toPath"], "window.emits.lease-notice", "{notice}");
        let body: Value = serde_json::from_str(notice["body"].as_str().unwrap()).unwrap();
        let expected = json!({
            "id": id, "sourcePath": "desk.emits.said", "sinkPath": "window.emits.heard",
            "kind": "ended", "reason": "evicted",
        });
        assert_eq!(body, expected);
        let named = json!({ "id": id }).to_string();
        let refused =
            foreign.request(profile, "matrix://acme.com/_federation.accepts.refresh", &named).await;
        assert_eq!(refused["error"]["code"], "MX.SUB.NOT_FOUND", "{refused}");
    }
}

#[tokio::test]
async fn python_gateway_has_only_its_own_permissions() {
    let (network, ..) = start(&[THEIRS]).await;
    let mut foreign = Foreign::start(network.nats(), "gateway.g1", "été.example").await;
    for topic in ["mx/in/1/acme.com/00", "public.ingress.acme%2Ecom", "public.ingress.*", ">"] {
        let output = foreign.run(json!({ "do": "listen", "topic": topic })).await;
        assert!(output["refused"][0].as_str().unwrap().contains("ermissions"), "{topic}: {output}");
    }
    for topic in ["mx/in/1/nobody/00", "mx/1/acme.com/desk.accepts.greet", "mx/route/1/acme.com/00"]
    {
        let output = foreign.run(json!({ "do": "publish", "topic": topic, "data": "{}" })).await;
        assert!(output["refused"][0].as_str().unwrap().contains("ermissions"), "{topic}: {output}");
    }
    let mailbox = json!({ "do": "publish", "topic": "mx/in/1/acme.com/00", "data": "{}" });
    assert_eq!(foreign.run(mailbox).await, json!({ "refused": [] }));
}
