//! Trust, URLs and login errors.

use std::fmt::Display;
use std::net::SocketAddr;

use mesh_core::port::ConnectionState;
use mesh_tests::servers::rabbit::{Account, shared};
use mesh_tests::servers::{Certificate, Proxy, Validity, acceptor};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::*;
use crate::session::{Connection, Target};
use crate::{Auth, connect};

const PROTOCOL_HEADER: &[u8] = b"AMQP\x00\x00\x09\x01";

/// A fake broker that accepts one connection and records what it receives.
pub(super) struct Peer {
    pub(super) address: SocketAddr,
    received: JoinHandle<Vec<u8>>,
}

impl Peer {
    /// Uses TLS if there is a `certificate`, and sends `response` after the first bytes arrive.
    pub(super) async fn start(
        host: &str,
        certificate: Option<&Certificate>,
        response: &'static [u8],
    ) -> Self {
        let listener = TcpListener::bind(format!("{host}:0")).await.unwrap();
        let address = listener.local_addr().unwrap();
        let acceptor = certificate.map(|certificate| acceptor(certificate).unwrap());
        let received = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let Some(acceptor) = acceptor else { return record(stream, response).await };
            match acceptor.accept(stream).await {
                Ok(stream) => record(stream, response).await,
                Err(_) => Vec::new(),
            }
        });
        Self { address, received }
    }

    /// Waits until the client has disconnected.
    async fn received(self) -> Vec<u8> {
        wait(self.received).await.unwrap()
    }
}

async fn record(mut stream: impl AsyncRead + AsyncWrite + Unpin, mut response: &[u8]) -> Vec<u8> {
    let mut received = Vec::new();
    while let Ok(1..) = stream.read_buf(&mut received).await {
        let _ = stream.write_all(std::mem::take(&mut response)).await;
        let _ = stream.flush().await;
    }
    received
}

fn endpoint(url: &str, pin: &str) -> Endpoint {
    Endpoint::from_credential(&credential(url, pin, "n1.mail")).unwrap()
}

fn endpoint_at(address: impl Display, pin: &str) -> Endpoint {
    endpoint(&format!("amqps://n1.mail:hunter2@{address}/mesh"), pin)
}

/// Opens one connection, which must fail without revealing the password. Returns the error text.
async fn expect_connect_error(endpoint: &Endpoint, kind: ErrorKind, retryable: bool) -> String {
    let connect_timeout =
        if kind == ErrorKind::TimedOut { Duration::from_secs(5) } else { TIMEOUT };
    let options = AmqpOptions { connect_timeout, ..AmqpOptions::default() };
    let target = Target::new(endpoint, &endpoint.servers[0], &options).unwrap();
    let error = expect_error(Connection::open(&target, "test", &Arc::default(), None).await, kind);
    assert_eq!(error.is_retryable(), retryable, "{error}");
    assert!(!format!("{error:?} {error}").contains("hunter2"), "{error}");
    error.to_string()
}

#[tokio::test]
async fn untrusted_certificate_is_rejected_before_login() {
    let other = Certificate::local().unwrap();
    let pin = "07".repeat(32);
    let stolen = other.clone().with_wrong_key().unwrap();
    for (certificate, pin, expected) in [
        (&other, pin, other.fingerprint()),
        (&stolen, stolen.fingerprint(), "lacks its key".to_owned()),
    ] {
        let peer = Peer::start("127.0.0.1", Some(certificate), b"").await;
        let error =
            expect_connect_error(&endpoint_at(peer.address, &pin), ErrorKind::Denied, false).await;
        assert_contains(&error, &expected);
        assert_eq!(peer.received().await, b"");
    }
}

#[tokio::test]
async fn pinned_certificate_is_trusted_regardless_of_name_and_validity() {
    let cases = [
        ("127.0.0.1", "elsewhere.example", Validity::Current),
        ("[::1]", "localhost", Validity::Expired),
    ];
    join_all(cases.map(async |(host, name, validity)| {
        let certificate = Certificate::new(&[name], validity).unwrap();
        let peer = Peer::start(host, Some(&certificate), b"").await;
        let endpoint = endpoint_at(peer.address, &certificate.fingerprint());
        assert_contains(
            &expect_connect_error(&endpoint, ErrorKind::TimedOut, true).await,
            "complete the login",
        );
        assert_eq!(peer.received().await, PROTOCOL_HEADER);
    }))
    .await;
}

#[tokio::test]
async fn peer_without_tls_never_receives_the_password() {
    for (response, kind, expected) in [
        (&b""[..], ErrorKind::TimedOut, "complete the TLS handshake"),
        (PROTOCOL_HEADER, ErrorKind::Denied, "did not start a TLS handshake"),
    ] {
        let peer = Peer::start("127.0.0.1", None, response).await;
        let endpoint = endpoint_at(peer.address, &"07".repeat(32));
        assert_contains(
            &expect_connect_error(&endpoint, kind, kind == ErrorKind::TimedOut).await,
            expected,
        );
        assert!(!String::from_utf8_lossy(&peer.received().await).contains("hunter2"));
    }
}

#[tokio::test]
async fn peer_with_another_protocol_is_reported() {
    let certificate = Certificate::local().unwrap();
    for response in [b"HTTP/1.1 400 Bad Request\r\n\r\n".as_slice(), b"AMQP\x03\x01\x00\x00"] {
        let peer = Peer::start("127.0.0.1", Some(&certificate), response).await;
        let endpoint = endpoint_at(peer.address, &certificate.fingerprint());
        assert_contains(
            &expect_connect_error(&endpoint, ErrorKind::Invalid, false).await,
            "not use AMQP 0-9-1",
        );
    }
}

#[tokio::test]
async fn endpoint_that_is_not_for_amqp_is_invalid() {
    let parse = |url: &str| url.parse::<Endpoint>().unwrap();
    for (endpoint, expected) in [
        (parse("nats://h"), "use the NATS adapter"),
        (parse("amqp://h").with_auth(Auth::CredsFile("a.creds".into())), "are for NATS"),
        (parse(&format!("amqp://{}:p@h", "u".repeat(256))), "256 bytes; the maximum is 255"),
    ] {
        let result = connect(endpoint, AmqpOptions::default()).await;
        assert_contains(&expect_error(result, ErrorKind::Invalid), expected);
    }
}

#[tokio::test]
async fn connect_timeout_applies_to_each_server() {
    let silent = || Peer::start("127.0.0.1", None, b"");
    let peers = [silent().await, silent().await];
    let urls = peers.each_ref().map(|peer| format!("amqp://{}", peer.address));
    let options = AmqpOptions { connect_timeout: Duration::from_secs(2), ..AmqpOptions::default() };
    let error = expect_error(connect(urls.join(",").as_str(), options).await, ErrorKind::TimedOut);
    assert_contains(&error, &urls[1]);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn all_connections_of_a_session_use_one_server() {
    let fixture = Fixture::new().await;
    let proxy = async || Proxy::start(fixture.address).await.unwrap();
    let first = proxy().await;
    let second = proxy().await;
    let at = |proxy: &Proxy| {
        Endpoint::from_credential(&fixture.credential_at("n1.mail", proxy.address())).unwrap()
    };
    let mut endpoint = at(&first);
    endpoint.servers.extend(at(&second).servers);
    first.refuse(true).await.unwrap();
    let session = Session::open(1, &endpoint, &AmqpOptions::default()).await.unwrap();
    first.refuse(false).await.unwrap();
    session.probe_separately(Operation::Inspect, deadline(), "q", async |_| Ok(())).await.unwrap();
    assert_eq!([first, second].map(|proxy| proxy.connections()), [0, 3]);
}

/// No part of a credential's URL falls back to `guest`, `localhost` or an empty name.
#[tokio::test]
async fn incomplete_url_has_no_fallback() {
    let pin = "07".repeat(32);
    for url in ["m:@h/x", "m@h/x", ":p@h/x", "h/x", "m:p@h/%zz"] {
        let url = format!("amqps://{url}");
        let document = json!({ "url": url, "fingerprint": pin, "node": "n1", "module": "mail" });
        assert!(mesh_core::credential::Credential::parse(document.to_string()).is_err(), "{url}");
    }
    let error =
        expect_connect_error(&endpoint_at("nowhere.invalid", &pin), ErrorKind::Disconnected, true)
            .await;
    assert_contains(&error, "cannot resolve the host name");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn login_errors_are_classified() {
    let fixture = Fixture::new().await;
    let pin = &fixture.fingerprint;
    let wrong_password = endpoint(&fixture.host.url_for("n1.mail", "hunter2"), pin);
    let error = expect_connect_error(&wrong_password, ErrorKind::Denied, false).await;
    assert_contains(&error, "rejected the login of \"n1.mail\"");

    fixture.add(account("n1.outsider")).await;
    let outsider = Endpoint::from_credential(&fixture.credential("n1.outsider")).unwrap();
    assert_contains(
        &expect_connect_error(&outsider, ErrorKind::Denied, false).await,
        "access to vhost",
    );

    let node = shared().await.unwrap().directory();
    let tls = outsider.tls.clone().unwrap();
    let tls = tls.with_client_certificate(node.join("cert.pem"), node.join("key.pem"));
    let external = outsider.with_tls(tls).with_auth(Auth::None);
    let error = expect_connect_error(&external, ErrorKind::Disconnected, true).await;
    assert_contains(&error, "enables the EXTERNAL mechanism");

    // The test node has no default virtual host.
    let url = fixture.host.url_for("n1.mail", &password("n1.mail"));
    let (server, _) = url.rsplit_once('/').unwrap();
    for (path, name) in [("/", "/"), ("", "/"), ("/%2F", "/"), ("/no%2Fwhere", "no/where")] {
        let result =
            connect(endpoint(&format!("{server}{path}"), pin), AmqpOptions::default()).await;
        let error = expect_error(result, ErrorKind::NotFound);
        assert_contains(&error, &format!("/{}", name.replace('/', "%2F")));
        assert_contains(&error, &format!("vhost {name} not found"));
    }

    fixture.put("vhost-limits", "max-connections", json!({ "value": 0 })).await;
    assert_contains(
        &expect_connect_error(&endpoint(&url, pin), ErrorKind::Broker, true).await,
        "limit",
    );
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn reserved_characters_in_a_login_reach_the_broker() {
    let fixture = Fixture::new().await;
    let password = "a#b/c:d@e%f g?é";
    fixture.add(Account::new("m@x", password).all_permissions()).await;
    let endpoint = endpoint(&fixture.host.url_for("m@x", password), &fixture.fingerprint);
    let connection = connect(endpoint, AmqpOptions::default()).await.unwrap();
    let mut states = connection.transport().states();
    assert!(states.next().await.unwrap().is_connected());
    assert_eq!(connection.transport().close(TIMEOUT).await.lost, 0);
    assert!(matches!(states.next().await, Some(ConnectionState::Closed)));
}

/// Publishes frames that no client library would produce.
struct HostilePublisher<S>(S);

fn short_string(bytes: &[u8]) -> Vec<u8> {
    [&[u8::try_from(bytes.len()).unwrap()], bytes].concat()
}

fn long_string(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> HostilePublisher<S> {
    async fn log_in(&mut self, vhost: &str) {
        self.0.write_all(PROTOCOL_HEADER).await.unwrap();
        self.expect([10, 10]).await;
        let login = long_string(format!("\0n1.mail\0{}", password("n1.mail")).as_bytes());
        let start_ok = [long_string(b""), short_string(b"PLAIN"), login, short_string(b"en_US")];
        self.method(0, [10, 11], &start_ok.concat()).await;
        self.expect([10, 30]).await;
        self.method(0, [10, 31], &[0, 255, 0, 2, 0, 0, 0, 0]).await;
        self.method(0, [10, 40], &[short_string(vhost.as_bytes()), vec![0, 0]].concat()).await;
        self.expect([10, 41]).await;
        self.method(1, [20, 10], &[0]).await;
        self.expect([20, 11]).await;
    }

    async fn frame(&mut self, kind: u8, channel: u8, payload: &[u8]) {
        let frame = [&[kind, 0, channel], &long_string(payload)[..], &[0xce]].concat();
        self.0.write_all(&frame).await.unwrap();
        self.0.flush().await.unwrap();
    }

    async fn method(&mut self, channel: u8, [class, method]: [u8; 2], arguments: &[u8]) {
        self.frame(1, channel, &[&[0, class, 0, method], arguments].concat()).await;
    }

    async fn expect(&mut self, [class, method]: [u8; 2]) {
        wait(self.0.read_exact(&mut [0; 3])).await.unwrap();
        let mut payload = vec![0; self.0.read_u32().await.unwrap() as usize + 1];
        self.0.read_exact(&mut payload).await.unwrap();
        assert_eq!(payload[..4], [0, class, 0, method], "{}", String::from_utf8_lossy(&payload));
    }

    async fn publish(&mut self, key: &[u8], properties: &[u8]) {
        let arguments = [vec![0, 0], short_string(b"mesh.events"), short_string(key), vec![0]];
        self.method(1, [60, 40], &arguments.concat()).await;
        self.frame(2, 1, &[&[0, 60], &[0; 10][..], properties].concat()).await;
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn receivers_survive_frames_that_lapin_cannot_parse() {
    let fixture = Fixture::new().await.with_exchanges().await;
    fixture.event_queue(json!({ "x-queue-type": "quorum" })).await;
    let mail = fixture.connect("n1.mail").await;
    let mut deliveries = consume(&mail, events_of("n1_mail")).await;
    let mut subscription = subscribe(&mail, "mesh.events.mail.>").await.unwrap();

    let endpoint = Endpoint::from_credential(&fixture.credential("n1.mail")).unwrap();
    let server = &endpoint.servers[0];
    let tls = endpoint.tls.as_ref().unwrap();
    let stream = tls
        .handshake(&server.host, mesh_transport_util::connect_tcp(server).await.unwrap())
        .await
        .unwrap();
    let mut hostile = HostilePublisher(stream);
    hostile.log_in(fixture.host.name()).await;
    let header = |name: &[u8], value: &[u8]| {
        [&[0x20, 0][..], &long_string(&[&short_string(name), value].concat())].concat()
    };
    let nested_arrays: Vec<u8> = (0..20_000_u32)
        .rev()
        .flat_map(|remaining| [&b"A"[..], &(remaining * 5).to_be_bytes()].concat())
        .collect();
    let user_id = [&[0, 0x10][..], &short_string(b"n1.mail")].concat();
    hostile.publish(b"mail.sent", &header(b"x", &nested_arrays)).await;
    hostile.publish(b"mail.sent", &header(b"\xff\xfe", b"V")).await;
    hostile.publish(b"mail.sent", &[0x80, 0, 1, 0xff]).await;
    hostile.publish(b"mail.sent\xff", &user_id).await;
    hostile.publish(b"mail.sent", &user_id).await;
    hostile.method(1, [20, 40], &[0, 200, 0, 0, 0, 0, 0]).await;
    hostile.expect([20, 41]).await;

    for _ in 0..3 {
        expect_refused(&mut deliveries, "mail.sent", RefusalReason::MissingUserId).await;
        expect_refused(&mut subscription, "mail.sent", RefusalReason::MissingUserId).await;
    }
    // A message without a valid subject is reported to a consumer as lost. A subscription only
    // counts it and reports no error.
    assert!(matches!(receive_error(&mut deliveries).await, ReceiveError::Lagged { lost: 1 }));
    assert_eq!(receive(&mut deliveries).await.info().delivery_count, 1);
    assert_eq!(receive(&mut subscription).await.subject().as_str(), "mesh.events.mail.sent");
}
