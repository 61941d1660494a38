//! Servers that were not set up for a mesh: URLs, authentication methods, TLS and failover.

use mesh_core::credential::{Login, Secret};
use mesh_tests::servers::Certificate;
use mesh_tests::servers::nats::{Cluster, Operator};
use mesh_transport_nats::{Auth, Endpoint, Tls, Trust, connect};
use nkeys::KeyPair;
use serde_json::json;

use crate::nats::fixture::*;

async fn assert_round_trip(endpoint: Endpoint) {
    let client = Client::new(endpoint, options()).await;
    let mut messages = client.subscribe("greeting").await.unwrap();
    client.publish("greeting", "hello").await.unwrap();
    assert_eq!(payload_text(&next(&mut messages).await), "hello");
}

async fn assert_denied(endpoint: Endpoint, expected: &str) {
    let error = connect(endpoint, options()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Denied && error.to_string().contains(expected), "{error}");
}

#[tokio::test]
async fn connects_with_a_token_an_nkey_or_a_creds_file() {
    let mut operator = Operator::default();
    let limits = json!({ "subs": -1, "data": -1, "payload": -1, "conn": -1 });
    let operator_mode = operator.configuration([("A".to_owned(), json!({ "limits": limits }))]);
    let creds = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&creds, operator.issue_user("ada", "A", json!({}))).unwrap();

    let user = KeyPair::new_user();
    let seed = user.seed().unwrap();
    let nkey_user = format!("authorization {{ users: [{{ nkey: {} }}] }}", user.public_key());
    let nkey_login = Login::new(user.public_key(), Secret::new(seed.clone())).unwrap();
    for (config, auth) in [
        ("authorization { token: t0k3n }", Auth::Token(Secret::new("t0k3n"))),
        (&nkey_user, Auth::NKey(Secret::new(seed))),
        (&nkey_user, Auth::Password(nkey_login)),
        (&operator_mode, Auth::CredsFile(creds.path().into())),
    ] {
        let server = NatsServer::launch(NatsConfig::new().with(config)).await.unwrap();
        let endpoint: Endpoint = server.url().parse().unwrap();
        assert_denied(endpoint.clone(), "rejected the login").await;
        assert_round_trip(endpoint.with_auth(auth)).await;
    }
}

#[tokio::test]
async fn unknown_nkey_is_denied_without_leaking_its_seed() {
    let known = KeyPair::new_user().public_key();
    let config = format!("authorization {{ users: [{{ nkey: {known} }}] }}");
    let server = NatsServer::launch(NatsConfig::new().with(&config)).await.unwrap();
    let unknown = KeyPair::new_user();
    let seed = unknown.seed().unwrap();
    let login = Login::new(unknown.public_key(), Secret::new(seed.clone())).unwrap();
    let endpoint = server.url().parse::<Endpoint>().unwrap().with_auth(Auth::Password(login));

    let error = connect(endpoint, options()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied);
    assert!(!format!("{error} {error:?} {}", server.log()).contains(&seed[4..30]));
}

#[tokio::test]
async fn connects_with_root_and_client_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let [[server_cert, server_key], [client_cert, client_key]] = ["server", "client"].map(|name| {
        let certificate = Certificate::local().unwrap();
        [("pem", certificate.cert_pem()), ("key", certificate.key_pem())].map(|(extension, pem)| {
            let path = directory.path().join(name).with_extension(extension);
            std::fs::write(&path, pem).unwrap();
            path
        })
    });
    let config = format!(
        "tls {{ cert_file: {server_cert:?}, key_file: {server_key:?}, ca_file: {client_cert:?}, \
         verify: true, timeout: 30 }}"
    );
    let server = NatsServer::launch(NatsConfig::new().with(config)).await.unwrap();
    let endpoint: Endpoint = format!("nats://{}", server.address()).parse().unwrap();
    let error = connect(endpoint.clone(), options()).await.unwrap_err();
    assert!(error.to_string().contains("use a tls:// URL"), "{error}");
    let with_tls = |tls| endpoint.clone().with_tls(tls);

    assert_denied(with_tls(Tls::new(Trust::Roots(client_cert.clone()))), "certificate").await;
    let trusted = Tls::new(Trust::Roots(server_cert));
    assert_denied(with_tls(trusted.clone()), "CertificateRequired").await;
    assert_round_trip(with_tls(trusted.with_client_certificate(client_cert, client_key))).await;
}

#[tokio::test]
async fn fails_over_to_a_listed_server_and_then_to_an_announced_member() {
    let cluster = Cluster::launch(NatsConfig::new()).await.unwrap();
    let members = cluster.members();
    let urls = cluster.urls()[..2].join(",");
    members[0].kill().unwrap();
    let client = Client::new(urls.parse::<Endpoint>().unwrap(), options()).await;
    let mut messages = client.subscribe("greeting").await.unwrap();

    client.reconnect_after(async { members[1].kill().unwrap() }).await;
    assert!(matches!(next_error(&mut messages).await, ReceiveError::Interrupted));
    client.publish("greeting", "hello").await.unwrap();
    assert_eq!(payload_text(&next(&mut messages).await), "hello");
}
