use std::fmt::Display;

use futures_util::StreamExt as _;
use mesh_core::credential::Credential;
use mesh_tests::servers::Certificate;
use mesh_tests::servers::nats::{
    ClientActivity, FakeConfig, FakeNats, HandshakeFirst, NatsConfig, NatsServer,
};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::*;

const PASSWORD: &str = "hunter@2";

fn with_tls() -> FakeConfig {
    FakeConfig::new().tls(Certificate::local().unwrap())
}

fn endpoint(address: impl Display, pins: &[&str]) -> Endpoint {
    let url = format!("tls://u:hunter%402@{address}");
    let document =
        serde_json::json!({ "url": url, "fingerprint": pins, "node": "n1", "module": "mail" });
    Endpoint::from_credential(&Credential::parse(document.to_string()).unwrap()).unwrap()
}

/// Starts a fake server and returns an endpoint that pins its certificate, if it has one.
async fn start(config: FakeConfig) -> (FakeNats, Endpoint) {
    let server = FakeNats::start(config).await.unwrap();
    let endpoint = endpoint(server.address(), &[server.fingerprint().unwrap_or(&"07".repeat(32))]);
    (server, endpoint)
}

fn tls_first(mut endpoint: Endpoint, is_first: bool) -> Endpoint {
    endpoint.tls = endpoint.tls.map(|tls| tls.with_handshake_first(is_first));
    endpoint
}

/// For servers that never respond. Long enough for a TLS handshake on a busy machine.
fn short_timeout() -> NatsOptions {
    NatsOptions { connect_timeout: Duration::from_secs(3), ..NatsOptions::default() }
}

async fn dial(endpoint: &Endpoint, options: &NatsOptions) -> Result<Client, TransportError> {
    let dialer = Dialer { endpoint, options, members: &Members::default() };
    dialer.dial(dialer.reach(&endpoint.servers[0]).await?, drop).await.map(|(client, _)| client)
}

async fn connect(endpoint: &Endpoint) -> Client {
    dial(endpoint, &NatsOptions::default()).await.unwrap()
}

async fn assert_fails(
    endpoint: &Endpoint,
    options: NatsOptions,
    kind: ErrorKind,
    text: &str,
) -> TransportError {
    let error = dial(endpoint, &options).await.unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(text), "{error}");
    assert!(!format!("{error} {error:?}").contains("hunter"), "{error}");
    error
}

async fn assert_no_login(server: &FakeNats) {
    let received = server.record_connection().await.unwrap();
    assert!(
        !received.iter().any(|event| matches!(event, ClientActivity::Connect(_))),
        "{received:?}"
    );
    assert!(!format!("{received:?}").contains("hunter"), "{received:?}");
}

/// Asserts that the client has disconnected and did not connect again.
async fn assert_connected_once(server: &FakeNats) {
    assert_eq!(server.record_connection().await.unwrap().last(), Some(&ClientActivity::Closed(1)));
    let _next = TcpStream::connect(server.address()).await.unwrap();
    assert_eq!(server.next_event().await.unwrap(), ClientActivity::Opened(2));
}

#[tokio::test]
async fn sends_decoded_login_after_the_handshake() {
    let (server, _) = start(with_tls()).await;
    // A host name, and two pins as during certificate rotation.
    let address = format!("localhost:{}", server.address().port());
    connect(&endpoint(address, &[&"07".repeat(32), server.fingerprint().unwrap()])).await;
    assert_eq!(server.next_event().await.unwrap(), ClientActivity::Opened(1));
    assert_eq!(server.next_event().await.unwrap(), ClientActivity::TlsEstablished);
    let ClientActivity::Connect(fields) = server.next_event().await.unwrap() else {
        panic!("no CONNECT")
    };
    assert_eq!((&fields["user"], &fields["pass"]), (&"u".into(), &PASSWORD.into()));
    assert_eq!(fields["name"], "module mail on n1");
}

#[tokio::test]
async fn rejects_unpinned_certificate_before_login() {
    let pin = "07".repeat(32);
    for (config, is_first) in [(with_tls(), false), (with_tls().handshake_first(), true)] {
        let (server, _) = start(config).await;
        let endpoint = tls_first(endpoint(server.address(), &[&pin]), is_first);
        let found = server.fingerprint().unwrap();
        assert_fails(&endpoint, NatsOptions::default(), ErrorKind::Denied, found).await;
    }
}

#[tokio::test]
async fn rejects_pinned_certificate_without_its_key() {
    let stolen = Certificate::local().unwrap().with_wrong_key().unwrap();
    let (server, endpoint) = start(FakeConfig::new().tls(stolen)).await;
    assert_fails(&endpoint, NatsOptions::default(), ErrorKind::Denied, "lacks its key").await;
    assert_no_login(&server).await;
}

#[tokio::test]
async fn never_sends_login_to_a_plaintext_server() {
    let (server, endpoint) = start(FakeConfig::new()).await;
    assert_fails(&endpoint, NatsOptions::default(), ErrorKind::Denied, "has no TLS").await;
    assert_no_login(&server).await;
}

#[tokio::test]
async fn reports_tls_first_set_only_on_the_client() {
    for config in [with_tls(), FakeConfig::new()] {
        let (server, endpoint) = start(config).await;
        assert_fails(
            &tls_first(endpoint, true),
            NatsOptions::default(),
            ErrorKind::Denied,
            "did not start a TLS",
        )
        .await;
        assert_no_login(&server).await;
    }
}

#[tokio::test]
async fn classifies_and_sanitizes_login_errors() {
    let hostile = format!("\x1b[2J{}", "x".repeat(10_000));
    for (response, kind, retryable) in [
        ("Authorization Violation", ErrorKind::Denied, false),
        ("User Authentication Expired", ErrorKind::Denied, false),
        ("User Authentication Revoked", ErrorKind::Denied, false),
        ("maximum connections exceeded", ErrorKind::Broker, true),
        ("maximum account active connections exceeded", ErrorKind::Broker, true),
        ("Authentication Timeout", ErrorKind::TimedOut, true),
        (&hostile, ErrorKind::Broker, false),
    ] {
        let (_server, endpoint) = start(with_tls().refuse(response)).await;
        let error = assert_fails(&endpoint, NatsOptions::default(), kind, "server").await;
        assert_eq!(error.is_retryable(), retryable, "{error}");
        assert!(error.to_string().len() < 400 && !error.to_string().contains('\x1b'), "{error}");
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn first_connection_survives_one_rejected_or_dropped_login() {
    let accepting = NatsServer::launch(NatsConfig::new()).await.unwrap();
    let rejecting = FakeConfig::new().refuse("Authorization Violation");
    let rejecting = FakeNats::start(rejecting).await.unwrap();
    for first in [Some(rejecting.address()), None] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("nats://{}", listener.local_addr().unwrap());
        let servers = [first, Some(accepting.address())];
        tokio::spawn(async move {
            for server in servers {
                let (mut client, _) = listener.accept().await.unwrap();
                let Some(server) = server else { continue };
                let mut server = TcpStream::connect(server).await.unwrap();
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
            }
        });
        crate::connect(url.as_str(), NatsOptions::default()).await.unwrap();
    }
}

#[tokio::test]
async fn login_times_out() {
    let (server, endpoint) = start(with_tls().pongs(0)).await;
    assert_fails(&endpoint, short_timeout(), ErrorKind::TimedOut, "handshake succeeded").await;
    assert_connected_once(&server).await;
}

#[tokio::test]
async fn refused_connection_is_retryable() {
    // Bound but not listening, so no other process can take the port.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let endpoint = endpoint(socket.local_addr().unwrap(), &[&"07".repeat(32)]);
    let error = assert_fails(&endpoint, NatsOptions::default(), ErrorKind::Disconnected, "").await;
    assert!(error.is_retryable());
    let invalid = NatsOptions { ping_interval: Duration::ZERO, ..NatsOptions::default() };
    assert_fails(&endpoint, invalid, ErrorKind::Invalid, "ping_interval").await;
}

#[tokio::test]
async fn members_announced_before_tls_are_ignored() {
    let announce = |config: FakeConfig| config.info("connect_urls", vec!["192.0.2.1:4222", "a b"]);
    for (config, is_first, expected) in
        [(with_tls(), false, 1), (with_tls().handshake_first(), true, 2)]
    {
        let (_server, endpoint) = start(announce(config)).await;
        let endpoint = tls_first(endpoint, is_first);
        let options = NatsOptions::default();
        let members = Members::default();
        let dialer = Dialer { endpoint: &endpoint, options: &options, members: &members };
        dialer.dial(dialer.reach(&endpoint.servers[0]).await.unwrap(), drop).await.unwrap();
        assert_eq!(members.add_to(&endpoint).servers.len(), expected);
    }
}

#[tokio::test]
async fn client_never_reconnects() {
    let (server, endpoint) = start(with_tls().info("connect_urls", vec!["192.0.2.1:4222"])).await;
    let client = connect(&endpoint).await;
    let pool = client.server_pool().await.unwrap();
    assert!(pool.iter().all(|server| server.addr.host() == "127.0.0.1"), "{pool:?}");
    let mut subscriber = client.subscribe("a.b").await.unwrap();
    server.disconnect_all();
    assert!(subscriber.next().await.is_none());
    assert_connected_once(&server).await;
}

#[tokio::test]
async fn silent_addresses_do_not_delay_one_that_answers() {
    let (_server, endpoint) = start(with_tls()).await;
    let silent = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let announced =
        silent.iter().map(|it| self::endpoint(it.local_addr().unwrap(), &[&"07".repeat(32)]));
    let mut servers: Vec<_> = announced.flat_map(|member| member.servers).collect();
    servers.extend(endpoint.servers.clone());

    let options = NatsOptions::default();
    let dialer = Dialer { endpoint: &endpoint, options: &options, members: &Members::default() };
    let started = Instant::now();
    let reached = dialer.connect_any(servers, |reached| ready(Ok(reached))).await.unwrap();
    assert_eq!(reached.server, endpoint.servers[0]);
    // In sequence, each of the three would have had to time out first.
    assert!(reached.started - started < ANNOUNCED_TIMEOUT * 3);
}

async fn launch(config: NatsConfig) -> (NatsServer, Endpoint) {
    let config = config.with(format!("authorization {{ user: u, password: \"{PASSWORD}\" }}"));
    let server = NatsServer::launch(config).await.unwrap();
    let endpoint = endpoint(server.address(), &[&server.fingerprint().unwrap_or("07".repeat(32))]);
    (server, endpoint)
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn reports_tls_mismatch_with_a_real_server() {
    let (_plaintext, endpoint) = launch(NatsConfig::new()).await;
    assert_fails(&endpoint, NatsOptions::default(), ErrorKind::Denied, "has no TLS").await;

    let tls = NatsConfig::new().tls(Certificate::local().unwrap());
    let (_tls_first, endpoint) = launch(tls.clone().handshake_first(HandshakeFirst::Yes)).await;
    connect(&tls_first(endpoint.clone(), true)).await;
    assert_fails(&endpoint, short_timeout(), ErrorKind::TimedOut, "expects TLS first").await;

    let fallback = HandshakeFirst::WithFallback(Duration::from_millis(300));
    let (_either, endpoint) = launch(tls.handshake_first(fallback)).await;
    connect(&endpoint).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn connection_limit_is_not_reported_as_a_tls_failure() {
    let config = NatsConfig::new().tls(Certificate::local().unwrap()).with("max_connections: 1");
    let (_server, endpoint) = launch(config).await;
    let _first = connect(&endpoint).await;
    let error =
        assert_fails(&endpoint, NatsOptions::default(), ErrorKind::Broker, "max_connections").await;
    assert!(error.is_retryable());
}
