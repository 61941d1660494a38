use std::future::ready;

use mesh_core::credential::MAX_DOCUMENT_BYTES;
use parking_lot::Mutex;

use super::*;
use crate::CredentialProvider;

fn document(url: &str) -> String {
    let pin = "ab".repeat(32);
    format!(r#"{{"url": "{url}", "fingerprint": "{pin}", "node": "n1", "module": "mail"}}"#)
}

#[test]
fn url_selects_protocol_tls_and_authentication() {
    let password = Auth::Password(Login::new("u", Secret::new("s3@cr3t")).unwrap());
    for (text, expected, auth) in [
        ("nats://localhost", "nats://localhost:4222", Auth::None),
        ("tls://s3%40cr3t@[::1]:1", "tls://[::1]:1", Auth::Token(Secret::new("s3@cr3t"))),
        ("amqp://u:s3%40cr3t@h", "amqp://h:5672/%2F", password.clone()),
        ("amqps://a/v, amqps://u:s3%40cr3t@b/v", "amqps://a:5671/v,amqps://b:5671/v", password),
    ] {
        let endpoint: Endpoint = text.parse().unwrap();
        assert_eq!((endpoint.to_string().as_str(), &endpoint.auth), (expected, &auth));
        assert!(!format!("{endpoint:?}").contains("cr3t"));
    }
}

#[test]
fn invalid_urls_are_rejected_without_quoting_them() {
    for (text, expected) in [
        ("", "unsupported scheme"),
        ("http://u:s3cr3t@h", "unsupported scheme"),
        ("amqp://s3cr3t@h", "missing password"),
        ("nats://u:s3cr3t,s3cr3t@h", "invalid port"),
        ("tls://a,nats://u:s3cr3t@b", "same scheme"),
        ("amqp://a/x,amqp://b/y", "virtual host"),
        ("nats://s3cr3t@a,nats://other@b", "same login"),
        ("amqps://a?verify=verify_none", "`verify` in the URL's query"),
        ("amqps://a?password=s3cr3t", "`password` in the URL's query"),
        ("amqps://a?s3cr3t", "a parameter in the URL's query"),
        ("amqps://u:s3cr3t@a?auth_mechanism=external", "`auth_mechanism`"),
        ("amqp://a?cacertfile=ca.pem", "require amqps://"),
        ("amqps://a?certfile=c.pem", "must be set together"),
        ("amqp://a?heartbeat=s3cr3t", "0 to 65535"),
        ("nats://a?heartbeat=1", "no query"),
        ("amqp://u:1?s3cr3t@a", "must be percent-encoded"),
        ("amqp://u:s3cr3t,x@a", "%2C"),
    ] {
        let error = format!("{0} {0:?}", text.parse::<Endpoint>().unwrap_err());
        assert!(error.contains(expected) && !error.contains("s3cr3t"), "{text}: {error}");
    }
}

#[test]
fn credential_always_requires_pinned_tls() {
    let credential = Credential::parse(document("nats://u:p@bus.example")).unwrap();
    let endpoint = Endpoint::from_credential(&credential).unwrap();
    assert_eq!(endpoint.to_string(), "tls://bus.example:4222");
    assert!(endpoint.legacy.is_empty());
    let trust = endpoint.tls.unwrap().trust;
    assert!(matches!(trust, Trust::Pinned(pins) if Some(&pins) == credential.trust().pins()));
}

#[test]
fn principals_spread_over_the_servers_of_a_credential() {
    let order = |number: u8| {
        let text = document("tls://u:p@a:1").replace("mail", &format!("m{number}"));
        let servers = ["a:1", "b:1", "c:1"].map(|text| text.parse().unwrap()).to_vec();
        let endpoint =
            Endpoint::from_credential(&Credential::parse(text).unwrap().with_servers(servers));
        String::from_iter(endpoint.unwrap().servers.iter().map(|server| server.host.to_string()))
    };
    let orders = std::collections::BTreeSet::from_iter((0..50).map(order));
    assert_eq!(Vec::from_iter(orders), ["abc", "bca", "cab"]);
}

#[tokio::test]
async fn each_session_starts_with_the_next_server() {
    let endpoint: Endpoint = "nats://a,nats://b,nats://c".parse().unwrap();
    for (session, expected) in [(1, "abc"), (2, "bca"), (6, "cab")] {
        let tried = Mutex::new(String::new());
        let connect = |server: ServerAddress| {
            let host = server.host.to_string();
            tried.lock().push_str(&host);
            let kind = if host == "b" { ErrorKind::Denied } else { ErrorKind::TimedOut };
            ready(Err::<(), _>(TransportError::new(kind, Operation::Connect)))
        };
        let error = endpoint.connect_any(session, connect).await.unwrap_err();
        assert_eq!(*tried.lock(), expected);
        assert_eq!((error.kind(), error.subject()), (ErrorKind::Denied, Some("nats://b:4222")));
    }
}

#[test]
fn credential_file_is_reread_and_named_in_errors() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("mail.json");
    let provider = CredentialProvider::from_file(&path);
    let assert_invalid = |provider: &CredentialProvider, expected: &str| {
        let error = provider.read().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        let text = format!("{error} {error:?}");
        assert!(text.contains(expected) && !text.contains("s3cr3t"), "{text}");
    };
    assert_invalid(&provider, "No such file");
    assert_invalid(&CredentialProvider::from_file("nats://u:s3cr3t@h"), "found a URL");
    for host in ["one.example", "two.example"] {
        std::fs::write(&path, document(&format!("tls://u:s3cr3t@{host}"))).unwrap();
        assert_eq!(provider.read().unwrap().to_string(), format!("tls://{host}:4222"));
    }
    let valid = document("tls://u:s3cr3t@h");
    for invalid in [valid[..40].to_owned(), " ".repeat(MAX_DOCUMENT_BYTES) + &valid] {
        std::fs::write(&path, invalid).unwrap();
        assert_invalid(&provider, "mail.json");
    }
}

#[test]
fn amqp_query_sets_the_heartbeat_and_the_tls_files() {
    let url = "amqps://a/v?heartbeat=60&connection_timeout=9,amqps://b/v?verify=verify_peer\
               &cacertfile=%2Fca.pem&certfile=c.pem&keyfile=k.pem&auth_mechanism=external";
    let endpoint: Endpoint = url.parse().unwrap();
    assert_eq!(endpoint.to_string(), "amqps://a:5671/v,amqps://b:5671/v");
    assert_eq!(endpoint.heartbeat, NonZeroU16::new(60));
    let tls = endpoint.tls.unwrap();
    assert!(matches!(tls.trust, Trust::Roots(path) if path == Path::new("/ca.pem")));
    assert_eq!(tls.client_certificate, Some(("c.pem".into(), "k.pem".into())));
}

#[test]
fn nats_variables_require_tls_and_yield_to_a_login_in_the_url() {
    let with = |url: &str, names: &[&str]| {
        let endpoint: Endpoint = url.parse().unwrap();
        endpoint.with_variables(|name| names.contains(&name).then(|| "true".into()))
    };
    assert_eq!(with("nats://a", &["NATS_CREDS"]).unwrap().auth, Auth::CredsFile("true".into()));
    assert!(matches!(with("nats://u:p@a", &["NATS_CREDS"]).unwrap().auth, Auth::Password(_)));
    assert!(with("nats://a", &["NATS_CA"]).unwrap().tls.is_some());
    assert!(with("nats://a", &["NATS_TLS_FIRST"]).unwrap().tls.unwrap().handshake_first);
    assert!(with("amqp://a", &["NATS_CA"]).unwrap().tls.is_none());
    assert!(with("tls://a", &["NATS_CERT"]).is_err());
}
