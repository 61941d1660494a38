//! The limits, topologies and logins of other people's NATS servers.

use mesh_tests::servers::nats::{Cluster, NatsConfig, NatsServer, Operator, RawNats};
use serde_json::json;

use super::*;

/// One way to configure a server.
enum Setting {
    /// The contents of the `jetstream` block of the service's account.
    Account(&'static str),
    /// The contents of the server's `jetstream.limits`.
    Limits(&'static str),
    /// Other lines of the configuration.
    Server(&'static str),
    /// The subjects to which the service's user may publish. It may subscribe to the book's.
    Publish(&'static str),
    /// The subject of another application's stream.
    Stream(&'static str),
    /// Further keys of the `tls` block. The authority is private.
    Tls(&'static str),
    /// JWT accounts, with these JetStream limits.
    Jwt(&'static str),
}

enum Outcome {
    Works,
    /// The service's log contains this text, and the server is left with this many streams.
    Names(&'static str, u64),
}

use Outcome::{Names, Works};
use Setting::{Account, Jwt, Limits, Publish, Server, Stream, Tls};

type Variables = &'static [(&'static str, &'static str)];

const CA: (&str, &str) = ("NATS_CA", "cert.pem");
const CERTIFICATE: Variables = &[CA, ("NATS_CERT", "cert.pem"), ("NATS_KEY", "key.pem")];
const CREDS: Variables = &[("NATS_CREDS", "user.creds")];
const LEAF: &str = "leafnodes { remotes: [{ url: 'nats://127.0.0.1:1' }] }";

const TABLE: &[(Setting, Variables, Outcome)] = &[
    (Account("max_consumers: 10"), &[], Works),
    (Account("max_bytes_required: true"), &[], Works),
    (Account("max_streams: 2"), &[], Names("`max_streams`", 0)),
    (Account("max_file: 1100MB"), &[], Names("storage limit", 0)),
    (Account("store_max_stream_bytes: 100MB"), &[], Names("`store_max_stream_bytes`", 0)),
    (Account("max_ack_pending: 1000"), &[], Names("`max_in_flight`", 3)),
    (Limits("max_request_batch: 2"), &[], Works),
    (Limits("duplicate_window: 30s"), &[], Names("duplicate_window`", 0)),
    (Server("max_payload: 65536"), &[], Works),
    (Server("max_connections: 1"), &[], Names("maximum connections", 3)),
    (Server("max_subscriptions: 3"), &[], Names("subscription limit", 3)),
    (Server("cluster { name: east }"), &[], Works),
    (Server(LEAF), &[], Works),
    (Publish("'mesh.>', '$JS.API.>', '$JS.ACK.>', '_INBOX.>'"), &[], Works),
    (Publish("'mesh.>', '$JS.API.>', '_INBOX.>'"), &[], Names("give its user the permissions", 3)),
    (Stream("$JS.EVENT.ADVISORY.>"), &[], Names("narrow them", 1)),
    (Tls(""), &[CA], Works),
    (Tls("verify: true"), CERTIFICATE, Works),
    (Tls("handshake_first: true"), &[CA, ("NATS_TLS_FIRST", "true")], Works),
    (Tls("handshake_first: true, timeout: 1"), &[CA], Names("NATS_TLS_FIRST", 0)),
    (Jwt(r#"{"disk_storage": -1, "streams": 5, "consumer": 10}"#), CREDS, Works),
];

impl Setting {
    /// Returns the server's configuration, and writes the files of the server and its client.
    fn configure(&self, project: &Project) -> NatsConfig {
        project.write("cert.pem", project.certificate.cert_pem());
        project.write("key.pem", project.certificate.key_pem());
        let [store, cert, key] = ["store", "cert.pem", "key.pem"].map(|name| project.path(name));
        let limits = if let Limits(limits) = self { limits } else { "" };
        let jetstream = format!("jetstream {{ store_dir: {store:?}, limits {{ {limits} }} }}");
        NatsConfig::new().with(jetstream).with(match self {
            Account(limits) => format!(
                "accounts {{ A {{ jetstream {{ {limits} }}, users: [{{ user: u, password: p }}] }} }}\n\
                 no_auth_user: u"
            ),
            Limits(_) | Stream(_) => String::new(),
            Publish(subjects) => format!(
                "authorization {{ users: [{{ user: u, password: p, permissions: \
                 {{ publish: [{subjects}], subscribe: ['mesh.>', '_INBOX.>'] }} }}] }}\n\
                 no_auth_user: u"
            ),
            Server(lines) => (*lines).to_owned(),
            Tls(keys) => format!(
                "tls {{ cert_file: {cert:?}, key_file: {key:?}, ca_file: {cert:?}, timeout: 30\n{keys} }}"
            ),
            Jwt(limits) => {
                let mut limits: Value = serde_json::from_str(limits).unwrap();
                for unlimited in ["conn", "subs", "data", "payload"] {
                    limits[unlimited] = (-1).into();
                }
                let mut operator = Operator::default();
                project.write("user.creds", operator.issue_user("u", "A", json!({})));
                operator.configuration([("A".to_owned(), json!({ "limits": limits }))])
            }
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_service_works_or_names_the_setting() {
    for (setting, variables, outcome) in TABLE {
        let mut bus = Bus::new(String::new());
        let server = NatsServer::launch(setting.configure(&bus.project)).await.unwrap();
        bus.url = format!("nats://{}", server.address());
        bus.env = variables;
        if let Stream(subject) = setting {
            let stream = json!({ "name": "OTHER", "subjects": [subject] }).to_string();
            let mut client = RawNats::connect(&server).await.unwrap();
            client.login("", "").await.unwrap();
            let create = "$JS.API.STREAM.CREATE.OTHER";
            client.publish(create, Some("_INBOX.1"), &[], stream.as_bytes()).await.unwrap();
            wait_until(async || server.jsz().await.unwrap()["streams"] == 1).await;
        }
        match outcome {
            Works => drop(bus.assert_works()),
            Names(text, streams) => {
                let _replica = bus.assert_logs(text);
                wait_until(async || server.jsz().await.unwrap()["streams"] == *streams).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_first_service_takes_three_replicas_while_a_member_is_down() {
    let cluster = Cluster::launch(NatsConfig::new()).await.unwrap();
    let [first, _, last] = cluster.members() else { panic!("expected three members") };
    last.stop().await.unwrap();
    let bus = Bus::new(first.url());
    let _replica = bus.start(0);
    // The cluster may or may not accept a replica on the missing member.
    let has_tried = |log: String| log.contains("waiting for the broker") || log.contains("started");
    block_until(|| has_tried(bus.project.read("log-0")));

    last.start().await.unwrap();
    bus.wait_for_http(0, "/readyz", "200 OK");
    let report = first.jsz().await.unwrap();
    let streams = report["account_details"][0]["stream_detail"].as_array().unwrap();
    let replicas = Vec::from_iter(streams.iter().map(|it| it["config"]["num_replicas"].clone()));
    assert_eq!(replicas, [3; 3]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_status_names_the_user_who_takes_the_connections() {
    let project = Project::composed("limits = { edge_connections = 10 }");
    let _server = project.start();
    let mut leaked = Vec::new();
    for _ in 0..8 {
        leaked.push(project.connect(MAIL_FILE).await.unwrap());
    }
    assert_contains!(project.any_status(), r#"8 of them by "mail.n1""#, "`edge_connections`");
}
