//! Interoperability with an independent Python realm that was written from `docs/protocol.md`.

use mesh_core::guard::PrefixDeny;
use mesh_core::mx::ErrorBody;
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

use crate::federation::fixture::*;

const RUST_REALM: &str = "acme.com";
const PYTHON_REALM: &str = "été.example";
const THIRD_REALM: &str = "matrix-3";
const GREET: &str = "matrix://acme.com/shop/app.accepts.greet";

/// Returns a command that runs `tests/interop/foreign.py`.
pub(crate) fn python(verb: &str) -> Command {
    let mut command = Command::new(mesh_tests::servers::install::find_python().unwrap());
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/foreign.py");
    command.env("PYTHONDONTWRITEBYTECODE", "1").env("PYTHONUTF8", "1").arg(script).arg(verb);
    command
}

/// The Python realm. It reads one JSON command per line and writes one result per line.
struct PythonRealm {
    _child: Child,
    _dir: TempDir,
    commands: ChildStdin,
    results: Lines<BufReader<ChildStdout>>,
}

impl PythonRealm {
    async fn start(server: &MeshServer, user: &str, realm: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca.pem");
        std::fs::write(&ca, server.server().certificate().unwrap().cert_pem()).unwrap();
        let user = server.layout().user(user).unwrap();
        let config = json!({
            "realm": realm,
            "url": server.server().url(),
            "user": user.name(),
            "password": user.password().expose(),
            "ca": ca,
        });
        let file = dir.path().join("config.json");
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
        let results = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut python_realm = Self { _child: child, _dir: dir, commands, results };
        assert_eq!(python_realm.read_line().await, json!({ "ready": realm }));
        python_realm
    }

    async fn run(&mut self, command: Value) -> Value {
        self.commands.write_all(format!("{command}\n").as_bytes()).await.unwrap();
        self.read_line().await
    }

    async fn request(&mut self, profile: &str, uri: &str, body: &str) -> Value {
        let options = json!({ "profile": profile, "body": body });
        let sent = self.run(json!({ "do": "send", "uri": uri, "say": options })).await;
        self.run(json!({ "do": "await_reply", "correlationId": sent["correlationId"] })).await
    }

    async fn read_line(&mut self) -> Value {
        let line = tokio::time::timeout(TIMEOUT, self.results.next_line()).await;
        let line = line
            .expect("no output from the Python realm")
            .unwrap()
            .expect("the Python realm exited");
        serde_json::from_str(&line).unwrap()
    }
}

async fn start(realms: &[&str]) -> (Network, Gateway, FederationFacade) {
    let mut plans: Vec<_> = realms.iter().map(|name| RealmPlan::new(name)).collect();
    plans.insert(0, RealmPlan::new(RUST_REALM).with_gateway());
    let network = Backend::NatsMemoryBus.start(plans, Arc::new(SystemClock::new())).await;
    let rules = EdgeRules::default().policy(PrefixDeny::new(["admin"]));
    let mut gateway = Gateway::with_rules(network.realm(0), rules).await;
    gateway.register_echo("shop/app.accepts.greet").await;
    let fail = |_: Call| async { Err(ErrorBody::new("app.CLOSED", "service is closed")) };
    gateway.register("app.accepts.fail", fail).await;
    let facade = network.realm(0).facade(FederationOptions::default()).await;
    (network, gateway, facade)
}

#[tokio::test]
async fn python_calls_rust_in_both_profiles() {
    let (network, gateway, _facade) = start(&[PYTHON_REALM]).await;
    let mut python_realm = PythonRealm::start(network.nats(), "gateway.g1", PYTHON_REALM).await;
    for profile in ["matrix3", "mxenv1"] {
        let reply = python_realm.request(profile, GREET, BODY).await;
        for (key, expected) in
            [("profile", profile), ("kind", "Result"), ("fromRealm", RUST_REALM), ("body", BODY)]
        {
            assert_eq!(reply[key], expected, "{reply}");
        }
        for (uri, code) in [
            ("matrix://acme.com/-/app/accepts/fail", "app.CLOSED"),
            ("matrix://acme.com/admin.accepts.stop", "MX.EDGE.POLICY_DENIED"),
            ("matrix://acme.com/_operator.accepts.leases", "MX.EDGE.POLICY_DENIED"),
        ] {
            let reply = python_realm.request(profile, uri, "null").await;
            assert_eq!(reply["kind"], "Nack", "{reply}");
            assert_eq!(reply["error"]["code"], code, "{reply}");
        }
    }
    assert_eq!(gateway.gateway.status().pending, 0);
}

#[tokio::test]
async fn guards_drop_invalid_python_messages() {
    let (network, gateway, _facade) = start(&[PYTHON_REALM, THIRD_REALM]).await;
    let mut python_realm = PythonRealm::start(network.nats(), "gateway.g1", PYTHON_REALM).await;
    let mut third = PythonRealm::start(network.nats(), "gateway.g2", THIRD_REALM).await;
    let mut duplicates = Vec::new();
    for (number, profile) in (1..).zip(["matrix3", "mxenv1"]) {
        let mut send = async |options: Value, extra: Value| {
            let mut command = json!({ "do": "send", "uri": GREET, "say": options });
            command.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            python_realm.run(command).await
        };
        send(
            json!({ "profile": profile, "replyRealm": THIRD_REALM, "replyPath": "a.accepts.b" }),
            json!({}),
        )
        .await;
        gateway.wait_refused("relay", number).await;
        let elsewhere = "matrix://matrix-3/app.accepts.greet";
        send(json!({ "profile": profile }), json!({ "uri": elsewhere, "mailboxOf": RUST_REALM }))
            .await;
        gateway.wait_refused("addressed", number).await;
        let once = json!({ "profile": profile, "msgId": format!("m-{profile}") });
        let first = send(once.clone(), json!({})).await;
        duplicates.push(send(once, json!({})).await["correlationId"].clone());
        gateway.wait_refused("replay", number).await;
        let reply = json!({ "do": "await_reply", "correlationId": first["correlationId"] });
        assert_eq!(python_realm.run(reply).await["kind"], "Result");
    }
    let old = json!({ "profile": "matrix3", "timestamp": 1, "ttlMs": 5000 });
    python_realm.run(json!({ "do": "send", "uri": GREET, "say": old })).await;
    gateway.wait_refused("expiry", 1).await;
    // Neither realm has received anything except the replies to valid requests, and perhaps the
    // delayed replies to the duplicates.
    for realm in [&mut python_realm, &mut third] {
        for profile in ["matrix3", "mxenv1"] {
            assert_eq!(realm.request(profile, GREET, "1").await["body"], "1");
        }
        let unread = realm.run(json!({ "do": "count_replies" })).await;
        let mut ids = unread.as_object().unwrap().keys();
        assert!(ids.all(|id| duplicates.contains(&json!(id))), "{unread}");
    }
}

#[tokio::test]
async fn rust_calls_python_in_both_profiles() {
    let (network, gateway, _facade) = start(&[PYTHON_REALM]).await;
    let mut python_realm = PythonRealm::start(network.nats(), "gateway.g1", PYTHON_REALM).await;
    let error = json!({ "code": "till.EMPTY", "message": "no change", "details": "{\"n\": 1.50}" });
    for (path, behaviour) in [("till.accepts.pay", json!("echo")), ("till.accepts.change", error)] {
        python_realm.run(json!({ "do": "serve", "path": path, "how": behaviour })).await;
    }
    let body = RawJson::new(BODY).unwrap();
    for profile in [Profile::Matrix3, Profile::MxEnv1, Profile::Matrix3] {
        gateway.client.set_profile(PYTHON_REALM.parse().unwrap(), profile);
        let pay =
            gateway.client.call("matrix://été.example/till.accepts.pay", &body).await.unwrap();
        assert_eq!(pay.as_str(), BODY);
        let change = gateway.client.call("matrix://été.example/till.accepts.change", &body).await;
        let RemoteError::Refused { code, message, details } = change.unwrap_err() else {
            panic!("not refused")
        };
        assert_eq!((code.as_str(), message.as_str()), ("till.EMPTY", "no change"));
        assert_eq!(details.unwrap().as_str(), r#"{"n": 1.50}"#);
    }
    assert_eq!(gateway.client.pending_requests().counts().unknown, 0);
}

#[tokio::test]
async fn python_leases_events_and_receives_notices() {
    let (network, gateway, facade) = start(&[PYTHON_REALM]).await;
    let mut python_realm = PythonRealm::start(network.nats(), "gateway.g1", PYTHON_REALM).await;
    for (profile, kind) in [("matrix3", "Cmd"), ("mxenv1", "Sub")] {
        let sink =
            json!({ "sourcePath": "app.emits.updated", "sinkPath": "window.emits.received" });
        let options = json!({ "profile": profile, "kind": kind, "body": sink.to_string() });
        let uri = "matrix://acme.com/_federation.accepts.subscribe";
        let sent = python_realm.run(json!({ "do": "send", "uri": uri, "say": options })).await;
        let reply = json!({ "do": "await_reply", "correlationId": sent["correlationId"] });
        let reply = python_realm.run(reply).await;
        let lease: Value = serde_json::from_str(reply["body"].as_str().unwrap()).unwrap();
        let id = lease["id"].as_str().unwrap();

        let body = RawJson::new(BODY).unwrap();
        gateway.client.emit(&path("app.emits.updated"), &body).await.unwrap();
        let event = python_realm.run(json!({ "do": "inbound" })).await;
        for (key, expected) in [
            ("profile", profile),
            ("kind", "Evt"),
            ("fromRealm", RUST_REALM),
            ("toPath", "window.emits.received"),
            ("body", BODY),
        ] {
            assert_eq!(event[key], expected, "{event}");
        }
        assert!(facade.evict(id.parse().unwrap()).await);
        let notice = python_realm.run(json!({ "do": "inbound" })).await;
        assert_eq!(notice["toPath"], "window.emits.lease-notice", "{notice}");
        let body: Value = serde_json::from_str(notice["body"].as_str().unwrap()).unwrap();
        let expected = json!({
            "id": id, "sourcePath": "app.emits.updated", "sinkPath": "window.emits.received",
            "kind": "ended", "reason": "evicted",
        });
        assert_eq!(body, expected);
        let id_body = json!({ "id": id }).to_string();
        let refused = python_realm
            .request(profile, "matrix://acme.com/_federation.accepts.refresh", &id_body)
            .await;
        assert_eq!(refused["error"]["code"], "MX.SUB.NOT_FOUND", "{refused}");
    }
}

#[tokio::test]
async fn python_gateway_has_only_its_own_permissions() {
    let (network, ..) = start(&[PYTHON_REALM]).await;
    let mut python_realm = PythonRealm::start(network.nats(), "gateway.g1", "été.example").await;
    for topic in ["mx/in/1/acme.com/00", "public.ingress.acme%2Ecom", "public.ingress.*", ">"] {
        let output = python_realm.run(json!({ "do": "listen", "topic": topic })).await;
        assert!(output["refused"][0].as_str().unwrap().contains("ermissions"), "{topic}: {output}");
    }
    for topic in ["mx/in/1/unknown/00", "mx/1/acme.com/app.accepts.greet", "mx/route/1/acme.com/00"]
    {
        let output =
            python_realm.run(json!({ "do": "publish", "topic": topic, "data": "{}" })).await;
        assert!(output["refused"][0].as_str().unwrap().contains("ermissions"), "{topic}: {output}");
    }
    let mailbox = json!({ "do": "publish", "topic": "mx/in/1/acme.com/00", "data": "{}" });
    assert_eq!(python_realm.run(mailbox).await, json!({ "refused": [] }));
}
