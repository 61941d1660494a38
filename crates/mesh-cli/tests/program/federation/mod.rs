//! `mesh federation` with gateway processes on real brokers.

mod backbone;
mod bridge;
mod fixture;
mod guide;
mod offline;
mod service;

use std::net::TcpListener;

use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{Address, Envelope, ErrorBody, MsgType, Party, Shard, Topic};
use mesh_core::name::RealmName;
use mesh_core::port::PublishOptions;
use mesh_federation::{Call, ComponentHost};
use mesh_tests::servers::Certificate;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{program, text};
use fixture::{ACME, Process, Realms, SHOP};

const COUNT: &str = "matrix://shop.example/stock.accepts.count";
const GONE: &str = "matrix://shop.example/stock.emits.gone";

fn call(realms: &Realms, arguments: &str) -> (i32, Value) {
    realms.admin(ACME, &format!("call {COUNT} {arguments}"))
}

async fn emit(stock: &ComponentHost, body: &str) {
    stock.emit(&"stock.emits.gone".parse().unwrap(), &RawJson::new(body).unwrap()).await.unwrap();
}

/// Returns the first entry of `status[list]` whose `key` has this value.
fn find<'a>(status: &'a Value, list: &str, key: &str, value: &str) -> &'a Value {
    status[list].as_array().unwrap().iter().find(|entry| entry[key] == value).unwrap()
}

/// Generates acme's signing key, gives shop the JWKS, and returns acme's `[security]` table.
fn generate_key(realms: &Realms, algorithm: &str) -> String {
    let (_, jwks, _) =
        realms.0.run(&format!("federation keygen acme/key.pem --algorithm {algorithm}"));
    realms.0.write("shop/acme.jwks", &jwks);
    let kid = &serde_json::from_str::<Value>(&jwks).unwrap()["keys"][0]["kid"];
    format!(
        "[security]\nrequired = 'none'\nkey = 'key.pem'\nkid = {kid}\nalgorithm = '{algorithm}'"
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn call_reports_replies_refusals_and_failures() {
    let (realms, _server) = Realms::on_nats("federation-call").await;
    let handler = |call: Call| async move {
        match call.params.as_str() {
            "0" => Err(ErrorBody::new("SOLD_OUT", "no \u{1b}[2Jarticle")),
            "1" => Ok(RawJson::string(call.remote.unwrap().profile.name())),
            _ => Ok(call.params),
        }
    };
    let stock = realms.stock().await;
    let _count = stock.accept("stock.accepts.count".parse().unwrap(), handler).await.unwrap();
    let [(mut acme, _), (mut shop, _)] = [ACME, SHOP].map(|realm| realms.serve(realm));
    let text_output = |arguments: &str| {
        realms.0.run(&Realms::command(ACME, &format!("call {COUNT} {arguments}"))).1
    };

    // The reply keeps its key order and number format, and control characters stay escaped.
    let body = r#"{"b":1.50,"a":"x\u001b[2J"}"#;
    for profile in ["matrix3", "mxenv1"] {
        assert_eq!(text_output(&format!("{body} --profile {profile}")), format!("{body}\n"));
        assert_eq!(call(&realms, &format!("1 --profile {profile}")).1["reply"], profile);
    }
    let (code, output) = call(&realms, "0");
    assert_eq!((code, &output["refused"]["code"]), (1, &json!("SOLD_OUT")));
    assert_eq!(text_output("0"), "refused: SOLD_OUT: no \\u{1b}[2Jarticle\n");

    let (code, output) = realms.admin(ACME, "call matrix://shop.example/_operator.accepts.guards");
    assert_eq!((code, &output["refused"]["code"]), (1, &json!("MX.EDGE.POLICY_DENIED")));
    assert_eq!(realms.admin(ACME, "call matrix://unknown.example/a.accepts.b").0, 2);
    assert_eq!(realms.admin(ACME, &format!("call {GONE}")).0, 2);

    let (code, status) = realms.admin(SHOP, "guards");
    assert_eq!((code, &find(&status, "guards", "guard", "closed")["refused"]), (0, &json!(1)));
    assert_eq!(status["counters"]["replied"], 6);

    let closed = acme.signal(Signal::TERM).wait_for("closed");
    assert_eq!((&closed["timed_out"], &closed["abandoned"]), (&json!(0), &json!(0)));
    assert_eq!((acme.exit_code(), shop.signal(Signal::INT).exit_code()), (Some(0), Some(130)));
    let (code, failure) = realms.admin(ACME, "guards");
    assert!(code == 2 && failure.to_string().contains("mesh federation serve"), "{failure}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn call_works_on_rabbitmq() {
    let (realms, _hosts) = Realms::on_amqp("federation-amqp").await;
    let _gateways = [ACME, SHOP].map(|realm| realms.serve(realm));
    let _echo = realms.echo().await;
    assert_eq!(call(&realms, "[7]").1["reply"], json!([7]));
    assert_eq!(realms.admin(ACME, "guards").0, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn watch_holds_a_lease_until_it_ends() {
    let (realms, _server) = Realms::on_nats("federation-watch").await;
    let [(mut acme, _), _shop] = [ACME, SHOP].map(|realm| realms.serve(realm));
    let wait_for_no_leases = || {
        let started = std::time::Instant::now();
        realms.wait_for(SHOP, "leases", |line| line["total"] == 0);
        assert!(started.elapsed().as_secs() < 30, "the lease expired instead of being released");
    };
    let stock = realms.stock().await;

    let mut watch = realms.watch("--count 2");
    let (_, lease) = realms.admin(SHOP, "leases");
    assert_eq!(
        (&lease["sink_realm"], &lease["source_path"]),
        (&json!("acme.com"), &json!("stock.emits.gone"))
    );
    for number in [1, 2] {
        emit(&stock, &number.to_string()).await;
        assert_eq!(watch.wait_for("event")["body"], number);
    }
    assert_eq!(watch.exit_code(), Some(0));
    wait_for_no_leases();

    let mut watch = realms.watch("");
    let (_, lease) = realms.admin(SHOP, "leases");
    assert_eq!(realms.admin(SHOP, "leases --evict 0000").0, 1);
    assert_eq!(
        realms.admin(SHOP, &format!("leases --evict {}", lease["id"].as_str().unwrap())).0,
        0
    );
    assert_eq!(watch.wait_for("missed")["at_least"], 0);
    assert_eq!(watch.signal(Signal::INT).exit_code(), Some(130));
    wait_for_no_leases();
    assert_eq!(realms.admin(SHOP, "sessions").1["total"], 0);

    // The broker denies this subscription, and its error text must not reach the other realm.
    let (code, output) = realms.admin(ACME, "watch matrix://shop.example/stock.emits.secret");
    assert_eq!((code, &output["refused"]["code"]), (1, &json!("MX.EDGE.POLICY_DENIED")));
    assert!(!output["refused"].to_string().contains("mx/1/"), "{output}");
    assert_eq!(realms.admin(ACME, "watch matrix://unknown.example/a.emits.b").0, 2);

    let mut watch = realms.watch("");
    acme.signal(Signal::TERM);
    assert_eq!(watch.wait_for("missed")["at_least"], 0);
    assert_eq!(acme.exit_code(), Some(0));
    wait_for_no_leases();
    let _acme = realms.serve(ACME);
    watch.wait_for("missed");
    emit(&stock, "3").await;
    assert_eq!(watch.wait_for("event")["body"], 3);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn reload_applies_the_policy_to_calls_and_leases() {
    let (realms, _server) = Realms::on_nats("federation-reload").await;
    let [_acme, (mut shop, _)] = [ACME, SHOP].map(|realm| realms.serve(realm));
    let _echo = realms.echo().await;
    let mut watch = realms.watch("");
    let watch_refusal = || realms.admin(ACME, &format!("watch {GONE}")).1["refused"]["code"].take();
    assert_eq!(call(&realms, "").0, 0);

    let deny = "policy.deny = ['stock']";
    realms.configure(SHOP, deny);
    let reloaded = shop.wait_for("reloaded");
    assert_eq!((&reloaded["restart"], &reloaded["leases_ended"]), (&json!([]), &json!(1)));
    assert!(watch.wait_for("ended")["reason"].as_str().unwrap().starts_with("refused"));
    assert_eq!(call(&realms, "").1["refused"]["code"], "MX.EDGE.POLICY_DENIED");
    assert_eq!(watch_refusal(), "MX.EDGE.POLICY_DENIED");

    // SIGHUP reloads an unchanged file too.
    assert_eq!(shop.signal(Signal::HUP).wait_for("reloaded")["leases_ended"], 0);

    realms.configure(SHOP, "policy.deny = [");
    shop.wait_for("unchanged");
    assert_eq!(call(&realms, "").0, 1);

    // A peer may lease only events on its allow list.
    realms.configure(SHOP, "[peers.'acme.com']\nallow = ['mail', '_federation']");
    shop.wait_for("reloaded");
    assert_eq!(watch_refusal(), "MX.EDGE.POLICY_DENIED");
    assert!(realms.admin(SHOP, "guards").1["leases"]["denied"].as_u64() >= Some(3));

    realms.configure(SHOP, &format!("shadow = ['policy']\nprofile = 'matrix3'\n{deny}"));
    assert_eq!(shop.wait_for("reloaded")["restart"], json!(["profile"]));
    assert_eq!(call(&realms, "").0, 0);
    let (_, status) = realms.admin(SHOP, "guards");
    let policy = find(&status, "guards", "guard", "policy");
    assert!(policy["mode"] == "shadow" && policy["shadow_refused"].as_u64() >= Some(1), "{policy}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn killed_gateway_restores_its_leases() {
    for (kind, state) in [("file", "'gateway.db'"), ("nats", "{ credential = 'state.json' }")] {
        let (realms, _server) = Realms::on_nats("federation-killed").await;
        realms.configure(SHOP, &format!("state = {{ {kind} = {state} }}"));
        let [_acme, (mut shop, listening)] = [ACME, SHOP].map(|realm| realms.serve(realm));
        assert_eq!((&listening["leases"], &listening["state"]), (&json!(0), &json!(kind)));
        let mut watch = realms.watch("--count 1");
        assert_eq!(shop.signal(Signal::KILL).exit_code(), None);

        let (mut shop, listening) = realms.serve(SHOP);
        assert_eq!(listening["leases"], 1, "{kind}");
        emit(&realms.stock().await, "3").await;
        assert_eq!(watch.wait_for("event")["body"], 3);

        // A lease that the new policy denies is not restored.
        let mut watch = realms.watch("");
        assert_eq!(shop.signal(Signal::KILL).exit_code(), None);
        let deny = "policy.default_access = 'deny'";
        realms.configure(SHOP, &format!("state = {{ {kind} = {state} }}\n{deny}"));
        let (_shop, listening) = realms.serve(SHOP);
        assert_eq!(listening["leases"], 0, "{kind}");
        assert!(watch.wait_for("ended")["reason"].as_str().unwrap().starts_with("refused"));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn only_authenticated_realms_get_a_reply() {
    let (realms, _server) = Realms::on_nats("federation-security").await;
    let security = generate_key(&realms, "EdDSA");
    realms.configure(SHOP, "[security]\n[peers.'acme.com']\njwks = 'acme.jwks'");
    let [acme, _shop] = [ACME, SHOP].map(|realm| realms.serve(realm));
    let _echo = realms.echo().await;
    assert_eq!(call(&realms, "--timeout 500ms").0, 2);
    realms.wait_for(SHOP, "guards", |status| {
        find(status, "guards", "stage", "security")["refused"] == 1
    });
    drop(acme);

    realms.configure(ACME, &security);
    let _acme = realms.serve(ACME);
    assert_eq!(call(&realms, "7").1["reply"], 7);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn call_uses_https_when_the_realm_publishes_an_endpoint() {
    let (realms, _server) = Realms::on_nats("federation-https").await;
    let certificate = Certificate::local().unwrap();
    realms.0.write("tls.pem", certificate.cert_pem());
    realms.0.write("tls.key", certificate.key_pem());
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let shop = format!(
        "[security]\n[discovery]\nfetch = false\n[discovery.serve]\nlisten = '127.0.0.1:{port}'
         certificate = '../tls.pem'\nkey = '../tls.key'\nendpoint = 'https://localhost:{port}/mx/1/in'
         [peers.'acme.com']\njwks = 'acme.jwks'"
    );
    let acme = format!(
        "{}\n[discovery]\ndirect = true\nhosts = ['localhost']\nports = [{port}]\nroots = '../tls.pem'
         [peers.'shop.example']\ndocument = 'https://localhost:{port}/.well-known/mx'",
        generate_key(&realms, "ES256")
    );
    realms.configure(SHOP, &shop);
    realms.configure(ACME, &acme);
    let [(_shop, listening), _acme] = [SHOP, ACME].map(|realm| realms.serve(realm));
    assert_eq!(listening["https"], format!("127.0.0.1:{port}"));
    let _echo = realms.echo().await;
    assert_eq!(call(&realms, "7").1["reply"], 7);
    let (_, status) = realms.admin(SHOP, "guards");
    let mut subscriptions = status["subscriptions"].as_array().unwrap().iter();
    assert!(
        subscriptions.all(|entry| entry["side"] != "backbone" || entry["received"] == 0),
        "{status}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn routed_envelopes_pass_the_destination_guards() {
    let (realms, _server) = Realms::on_nats("federation-router").await;
    realms.configure(ACME, "[router]\nparent = 'shop.example'");
    realms.configure(SHOP, "[router]\nchildren = ['acme.com']");
    let gateways = [ACME, SHOP].map(|realm| realms.serve(realm));
    let _echo = realms.echo().await;
    let backbone = mesh_sdk::connect(realms.0.0.join("acme/backbone.json")).await.unwrap();
    let [acme, shop]: [RealmName; 2] =
        ["acme.com", "shop.example"].map(|name| name.parse().unwrap());
    let to = Address::new(&shop, "stock.accepts.count".parse().unwrap());
    let mut envelope = Envelope::new(MsgType::Cmd, Party::new(&acme, None), to);
    (envelope.msg_id, envelope.correlation_id) = (Some("1".into()), Some("1".into()));
    envelope.reply_to = Some(Party::new(&acme, Some("app.accepts.reply".parse().unwrap())));
    envelope.ttl = Some(2);
    for _ in 0..2 {
        let message =
            Message::new(Topic::route_inbox(&acme, Shard::default()), envelope.encode().unwrap());
        backbone.transport().publish(message, PublishOptions::default()).await.unwrap();
    }
    realms.wait_for(SHOP, "guards", |status| {
        status["counters"]["replied"] == 1
            && find(status, "guards", "guard", "replay")["refused"] == 1
    });
    for (mut gateway, listening) in gateways {
        assert_eq!(listening["router"], true);
        assert_eq!(gateway.signal(Signal::TERM).wait_for("closed")["router_lost"], 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn guards_reports_a_backbone_outage() {
    let (realms, _local) = Realms::on_nats("federation-local").await;
    let (other, backbone) = Realms::on_nats("federation-backbone").await;
    std::fs::copy(other.0.0.join("acme/backbone.json"), realms.0.0.join("acme/backbone.json"))
        .unwrap();
    let _acme = realms.serve(ACME);
    backbone.server().stop().await.unwrap();
    realms.wait_for(ACME, "guards", |status| {
        find(status, "subscriptions", "side", "backbone")["last_error"].is_string()
    });
    let (code, stdout, _) = realms.0.run(&Realms::command(ACME, "guards"));
    assert!(code == 1 && stdout.contains("last error: "), "{stdout}");
    backbone.server().start().await.unwrap();
    realms.wait_for(ACME, "guards", |status| {
        status["healthy"] == true
            && find(status, "subscriptions", "side", "backbone")["interrupted"] == 1
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires a broker"]
async fn passwords_are_never_logged() {
    let (realms, server) = Realms::on_nats("federation-passwords").await;
    let filter = "trace,async_nats=trace";
    // This logs in, and then fails because no gateway is running.
    let mut guards = program();
    guards.current_dir(&realms.0.0).args(Realms::command(ACME, "guards").split(' '));
    let run = guards.env("MESH_LOG", filter).output().unwrap();
    let mut output = text(&run.stdout) + &text(&run.stderr);
    assert!(run.status.code() == Some(2) && output.contains("TRACE async_nats"), "{output}");
    server.server().kill().unwrap();
    let mut serve = Process::start_logging(&realms.0, "federation serve acme/gateway.toml", filter);
    output += &serve.log_until("waiting for the broker");
    for user in server.layout().users() {
        assert!(!output.contains(user.password().expose()), "{output}");
    }
}
