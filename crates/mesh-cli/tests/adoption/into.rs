use std::fs;

use mesh_core::port::DriftMode;
use mesh_tests::servers::Certificate;
use mesh_tests::servers::nats::{NatsConfig, NatsServer, RawNats};
use mesh_transport_nats::{NatsOptions, Source, connect};
use serde_json::{Value, json};

use crate::files::{Files, free, monitoring};

/// Somebody's server with an account of theirs, and what the mesh's owner asked them to include.
fn theirs(more: &str) -> NatsConfig {
    NatsConfig::new().jetstream().with(format!(
        "accounts {{\n  SHOP {{ jetstream: enabled, users: [ {{ user: shop, password: shop }} ] }}\n{more}\n}}"
    ))
}

async fn api(client: &mut RawNats, verb: &str, body: &Value) -> Value {
    let inbox = format!("inbox.{verb}");
    let subject = format!("$JS.API.{verb}");
    let answer = client.request(&subject, &inbox, &[], body.to_string().as_bytes()).await.unwrap();
    let answer: Value = serde_json::from_slice(&answer.body).unwrap();
    assert!(answer.get("error").is_none(), "{answer}");
    answer
}

/// A stream with a consumer and five messages.
async fn shop(client: &mut RawNats) {
    let stream = json!({ "name": "ORDERS", "subjects": ["orders.*"] });
    api(client, "STREAM.CREATE.ORDERS", &stream).await;
    let consumer = json!({ "durable_name": "till", "ack_policy": "explicit" });
    let consumer = json!({ "stream_name": "ORDERS", "config": consumer });
    api(client, "CONSUMER.DURABLE.CREATE.ORDERS.till", &consumer).await;
    for number in 0..5 {
        let inbox = format!("confirmed.{number}");
        client.request("orders.new", &inbox, &[], b"an order").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_in_no_named_account_is_refused_and_nothing_is_written() {
    let config = NatsConfig::new().jetstream().tls(Certificate::local().unwrap());
    let server = NatsServer::launch(config).await.unwrap();
    let mut client = RawNats::connect(&server).await.unwrap();
    client.login_with(&json!({})).await.unwrap();
    shop(&mut client).await;
    let files = Files::new("account_prefix = 'M_'");
    let folder = server.config_file().parent().unwrap().to_owned();
    let (folder, store) = (folder.to_str().unwrap(), files.path("store"));
    let monitor = monitoring(&server);
    let prepare =
        ["--prepare", "--dir", folder, "--into", &monitor, "--store", store.to_str().unwrap()];
    let answer = files.adopt(&prepare);
    assert_eq!(answer.code, Some(1), "{answer:?}");
    assert_eq!(answer.codes(), ["global-data", "global-clients", "anonymous"], "{answer:?}");
    let told = "1 streams with 5 messages are in no named account, but in $G";
    assert!(answer.messages().starts_with(told), "{answer:?}");
    for file in ["mesh-accounts.conf", "before-adoption.json"] {
        assert!(!std::path::Path::new(folder).join(file).exists(), "{file}");
    }
    // One that can't be seen is not adopted either.
    let nowhere = free().to_string();
    let answer = files.adopt(&[
        "--prepare",
        "--dir",
        folder,
        "--into",
        &nowhere,
        "--store",
        store.to_str().unwrap(),
    ]);
    assert_eq!(answer.code, Some(2), "{answer:?}");
    assert!(answer.stderr.contains("can't be seen"), "{answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_meshs_accounts_come_into_a_server_with_other_peoples_data_and_touch_none_of_it() {
    let certificate = Certificate::local().unwrap();
    let server = NatsServer::launch(theirs("").tls(certificate.clone())).await.unwrap();
    let mut client = RawNats::connect(&server).await.unwrap();
    client.login("shop", "shop").await.unwrap();
    shop(&mut client).await;
    client.subscribe("news", None).await.unwrap();
    client.settle().await.unwrap();

    let files = Files::new("account_prefix = 'M_'");
    let folder = server.config_file().parent().unwrap().to_owned();
    let (folder, store) = (folder.to_str().unwrap(), files.path("store"));
    let store = store.to_str().unwrap();
    let monitor = monitoring(&server);
    let owners = fs::read(server.config_file()).unwrap();
    let prepare = ["--prepare", "--dir", folder, "--into", &monitor, "--store", store];
    let answer = files.adopt(&prepare);
    assert_eq!(answer.code, Some(0), "{answer:?}");
    let steps = answer.json["next"].to_string();
    assert!(steps.contains(r#"include \"mesh-accounts.conf\""#), "{steps}");
    // Their file is as it was; the seat can't be taken before they have included ours.
    assert_eq!(fs::read(server.config_file()).unwrap(), owners);
    let credential = files.credential("controller", &server);
    let take = ["--dir", folder, "--into", &monitor, "--credential", credential.to_str().unwrap()];
    let answer = files.adopt(&take);
    assert_eq!((answer.code, answer.codes()), (Some(1), vec!["digest", "routed", "routed"]));

    // The owner adds the line, and has the server read it again.
    let pid = server.pid();
    server
        .reload(theirs("  include \"mesh-accounts.conf\"").tls(certificate.clone()))
        .await
        .unwrap();
    let owners = fs::read(server.config_file()).unwrap();
    let wrong = format!("sha256:{}", "0".repeat(64));
    let other = [&take[..], &["--digest", &wrong]].concat();
    let answer = files.adopt(&other);
    assert_eq!((answer.code, answer.codes()), (Some(1), vec!["digest"]), "{answer:?}");
    let digest = server.varz().await.unwrap()["config_digest"].as_str().unwrap().to_owned();
    let meant = [&take[..], &["--digest", &digest]].concat();
    let answer = files.adopt(&meant);
    assert_eq!(answer.code, Some(0), "{answer:?}");
    let answer = files.adopt(&take);
    assert_eq!((answer.code, answer.codes()), (Some(1), vec!["seat-taken"]), "{answer:?}");

    // The bus is raised in its accounts, and nothing is routed to it.
    let controller = connect(Source::file(&credential), NatsOptions::default()).await.unwrap();
    let topology = files.composition().topology().clone();
    controller.administration().unwrap().assert(&topology, DriftMode::Report).await.unwrap();
    let verify = ["--verify", "--dir", folder, "--into", &monitor];
    let answer = files.adopt(&verify);
    assert_eq!(answer.code, Some(0), "{answer:?}");

    // Another mesh finds the seat taken.
    let others = Files::new("name = 'other'\naccount_prefix = 'N_'");
    let elsewhere = others.path(".");
    let store = others.path("store");
    let answer = others.adopt(&[
        "--prepare",
        "--dir",
        elsewhere.to_str().unwrap(),
        "--into",
        &monitor,
        "--store",
        store.to_str().unwrap(),
    ]);
    assert_eq!((answer.code, answer.codes()), (Some(1), vec!["seat-taken"]), "{answer:?}");
    assert!(answer.messages().contains("M_BUS"), "{answer:?}");

    // Theirs is as it was: the process, the file, the connection, the stream and the consumer.
    assert_eq!(server.pid(), pid);
    assert_eq!(fs::read(server.config_file()).unwrap(), owners);
    let settled = client.settle().await.unwrap();
    assert_eq!(settled.errors, [""; 0]);
    let stream = api(&mut client, "STREAM.INFO.ORDERS", &json!({})).await;
    assert_eq!(stream["state"]["messages"], 5, "{stream}");
    let consumer = api(&mut client, "CONSUMER.INFO.ORDERS.till", &json!({})).await;
    assert_eq!(consumer["num_pending"], 5, "{consumer}");
    // They see nothing of ours: not one stream more.
    let names = api(&mut client, "STREAM.NAMES", &json!({})).await;
    assert_eq!(names["streams"], json!(["ORDERS"]));
    controller.transport().close(std::time::Duration::from_secs(10)).await;
}

/// A realm has an account of its own, which is not there yet: for that, the mesh's own accounts were taken for somebody
/// else's, and nothing could be written any more.
#[tokio::test(flavor = "multi_thread")]
async fn a_realm_that_comes_after_adoption_is_written_for_the_owner_to_include() {
    let certificate = Certificate::local().unwrap();
    let launched = NatsServer::launch(theirs("").tls(certificate.clone())).await.unwrap();
    let server = &launched;
    let files = Files::new("account_prefix = 'M_'");
    let (folder, store) = (server.config_file().parent().unwrap().to_owned(), files.path("store"));
    let (folder, monitor) = (folder.to_str().unwrap(), monitoring(server));
    let prepare =
        ["--prepare", "--dir", folder, "--into", &monitor, "--store", store.to_str().unwrap()];
    assert_eq!(files.adopt(&prepare).code, Some(0));
    let included = || theirs("  include \"mesh-accounts.conf\"").tls(certificate.clone());
    server.reload(included()).await.unwrap();
    let credential = files.credential("controller", server);
    let take = ["--dir", folder, "--into", &monitor, "--credential", credential.to_str().unwrap()];
    assert_eq!(files.adopt(&take).code, Some(0));

    let realm =
        |name: &str| format!("[[realms]]\nname = '{name}.example'\ngateways = ['{name}']\n");
    let bus = |realms: &str| files.bus(&format!("account_prefix = 'M_'\n{realms}"));
    let ours = || fs::read_to_string(format!("{folder}/mesh-accounts.conf")).unwrap();
    bus(&realm("acme"));
    files.mint();
    let answer = files.adopt(&prepare);
    assert_eq!(answer.code, Some(0), "{answer:?}");
    assert!(ours().contains("\"M_REALM0\""));
    // What the server was before stays as it was looked at then.
    assert!(!answer.json["files"].to_string().contains("before-adoption"), "{answer:?}");
    let verify = ["--verify", "--dir", folder, "--into", &monitor];
    let answer = files.adopt(&verify);
    assert_eq!((answer.code, answer.codes()), (Some(1), vec!["routed", "routed"]), "{answer:?}");
    assert!(answer.messages().contains("there is no account M_REALM0"), "{answer:?}");
    server.reload(included()).await.unwrap();
    let answer = files.adopt(&verify);
    assert_eq!(answer.code, Some(0), "{answer:?}");
    assert_eq!(files.adopt(&prepare).code, Some(0));

    // One that somebody else has by then is not written over: the later one of two would count.
    let somebody = "  M_REALM1 { users: [ { user: other, password: other } ] }\n";
    let with_theirs = theirs(&format!("{somebody}  include \"mesh-accounts.conf\""));
    server.reload(with_theirs.tls(certificate.clone())).await.unwrap();
    bus(&format!("{}{}", realm("acme"), realm("shop")));
    files.mint();
    let before = ours();
    let answer = files.adopt(&prepare);
    assert_eq!((answer.code, answer.codes()), (Some(1), vec!["account-taken"]), "{answer:?}");
    assert!(answer.messages().contains("M_REALM1 already"), "{answer:?}");
    assert_eq!(ours(), before);
    // It goes, and so does what was in the way.
    server.reload(included()).await.unwrap();
    assert_eq!(files.adopt(&prepare).code, Some(0));
    assert!(ours().contains("\"M_REALM1\""));
}
