//! Runs the server configuration from `docs/reference/nats-server.conf`.

use std::time::Duration;

use mesh_core::credential::Credential;
use mesh_core::port::Connection;
use mesh_core::tool::ToolFailure;
use mesh_core::topology::StreamName;
use mesh_manifest::{Mesh, MeshFile, ModuleManifest};
use mesh_sdk::{Broker, RequestError};
use mesh_tests::servers::Certificate;
use mesh_tests::servers::nats::{Layout, NatsConfig, NatsServer, ServerPaths};
use mesh_transport_nats::{Endpoint, NatsOptions, connect};

const CONFIG: &str = include_str!("../../../docs/reference/nats-server.conf");

const MAIL: &str = "name = 'mail'\nversion = '1'\nemits = ['sent']\ncalls = ['audit.count']";

const AUDIT: &str = "name = 'audit'\nversion = '1'\nconsumes = ['mail.*']
                     tools = [{ name = 'count', description = 'Returns the number of emails sent.' }]";

fn manifests() -> [ModuleManifest; 2] {
    [("mail", MAIL), ("audit", AUDIT)]
        .map(|(name, text)| ModuleManifest::parse(name, text).unwrap())
}

/// Returns the mesh that the configuration is written for.
fn mesh() -> Mesh {
    let file = "nodes = [{ name = 'n1', builder = true }]
        assignments = [{ module = 'mail', manifest = 'mail', nodes = ['n1'] },
                       { module = 'audit', manifest = 'audit', nodes = ['n1'] }]";
    Mesh::resolve(&MeshFile::parse("mesh.toml", file).unwrap(), &manifests()).unwrap()
}

/// Removes comments and normalizes whitespace.
fn normalize(text: &str) -> String {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
}

fn password(user: &str) -> String {
    format!("changeme-{user}")
}

#[test]
fn documented_accounts_match_the_split_layout() {
    let layout = Layout::split(&mesh()).unwrap();
    let mut expected = layout.to_config().unwrap();
    for user in layout.users() {
        // The documented file has placeholder passwords.
        let login = format!("user: \"{}\", password: \"", user.name());
        let start = expected.find(&login).unwrap() + login.len();
        let end = start + expected[start..].find('"').unwrap();
        expected.replace_range(start..end, &password(user.name()));
    }
    let accounts = &CONFIG[CONFIG.find("system_account:").unwrap()..];
    assert_eq!(
        normalize(accounts),
        normalize(&expected),
        "the accounts of docs/reference/nats-server.conf should be\n{expected}"
    );
}

/// Starts a server with the documented file, changing only ports and paths.
async fn start_documented_server() -> NatsServer {
    let compose = |paths: &ServerPaths| {
        let (certificate, key) = paths.certificate.clone().unwrap();
        let mut text = CONFIG.to_owned();
        for (from, to) in [
            ("0.0.0.0:4222", paths.client.to_string()),
            ("127.0.0.1:8222", paths.monitoring.to_string()),
            ("/etc/nats/cert.pem", certificate.display().to_string()),
            ("/etc/nats/key.pem", key.display().to_string()),
            ("/var/lib/nats", paths.store.display().to_string()),
        ] {
            assert_eq!(text.matches(from).count(), 1, "{from}");
            text = text.replace(from, &to);
        }
        text
    };
    let config = NatsConfig::composed(compose).tls(Certificate::local().unwrap());
    NatsServer::launch(config).await.unwrap()
}

async fn connect_as(server: &NatsServer, user: &str, identity: &str) -> Connection {
    let url = server.url_for(user, &password(user));
    let pin = server.fingerprint().unwrap();
    let document = format!(r#"{{"url": "{url}", "fingerprint": "{pin}", {identity}}}"#);
    let endpoint = Endpoint::from_credential(&Credential::parse(document).unwrap()).unwrap();
    connect(endpoint, NatsOptions::default()).await.unwrap()
}

#[tokio::test]
async fn mesh_runs_on_the_documented_configuration() {
    let server = start_documented_server().await;
    let controller =
        connect_as(&server, "controller", r#""kind": "controller", "name": "c1""#).await;
    let administration = controller.administration().unwrap();
    let topology = mesh().topology().unwrap();
    assert_eq!(administration.assert(&topology).await.unwrap(), []);

    let [mail_manifest, audit_manifest] = manifests();
    let module = |module: &str| format!(r#""node": "n1", "module": "{module}""#);
    let mail = connect_as(&server, "mail.n1", &module("mail")).await;
    let mail = Broker::builder(mail).manifest(&mail_manifest).build().unwrap();
    let audit = connect_as(&server, "audit.n1", &module("audit")).await;
    let audit = Broker::builder(audit).manifest(&audit_manifest).build().unwrap();
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel::<String>();
    let handler = move |event: mesh_sdk::ReceivedEvent| {
        let _ = sender.send(event.event.data().as_str().to_owned());
        std::future::ready(Ok(()))
    };
    audit.subscribe("mail.sent", handler).await.unwrap();
    audit.handle("count", |_| async { Ok::<_, ToolFailure>(1) }).await.unwrap();

    mail.publish("sent", "bob").await.unwrap();
    assert_eq!(received.recv().await.unwrap(), "\"bob\"");
    assert_eq!(mail.request::<_, _, u32>(("audit", "count"), &()).await.unwrap(), 1);
    let denied: Result<(), _> = mail.request(("vault", "open"), &()).await;
    assert!(matches!(denied, Err(RequestError::Denied(_))), "{denied:?}");
    audit.close(Duration::from_secs(30)).await;
    let state = administration.inspect(StreamName::Events).await.unwrap().unwrap();
    assert_eq!(state.messages, 1);
}
