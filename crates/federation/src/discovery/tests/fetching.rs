//! Fetching documents from a real server on the loopback interface, which the tests explicitly
//! allow.

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse as _;
use axum::routing::get;
use futures_util::StreamExt as _;

use super::*;

async fn fetch_error(fixture: &Fixture, router: Router) -> DiscoveryError {
    let server = fixture.serve(router).await;
    fetch_document(&fixture.discovery_for(&server)).await.unwrap_err()
}

#[tokio::test]
async fn document_is_fetched_and_cached_for_max_age() {
    let fixture = Fixture::new();
    let document = acme_document().with_max_age(120 * SECOND);
    let (router, count) = fixed_response(document.to_json());
    let server = fixture.serve(router).await;
    let discovery = fixture.discovery_for(&server);
    for _ in 0..3 {
        assert_eq!(*fetch_document(&discovery).await.unwrap(), document);
    }
    fixture.clock.advance(119 * SECOND).await;
    fetch_document(&discovery).await.unwrap();
    assert_eq!(count.load(Ordering::SeqCst), 1);
    fixture.clock.advance(SECOND).await;
    fetch_document(&discovery).await.unwrap();
    assert_eq!(count.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn static_and_unlocatable_realms_are_not_fetched() {
    let fixture = Fixture::new();
    let (router, count) = fixed_response("");
    let server = fixture.serve(router).await;
    let discovery = fixture.discovery(fixture.options(&server).with_document(acme_document()));
    assert_eq!(*fetch_document(&discovery).await.unwrap(), acme_document());
    let result = discovery.document(&realm("shop"), Freshness::Cached).await;
    assert_eq!(result, Err(DiscoveryError::NoUrl));
    assert_eq!(count.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn document_of_another_realm_is_rejected() {
    let fixture = Fixture::new();
    for other in ["acme.com", "Acme.example", "acme.example.evil"] {
        let (router, _) = fixed_response(Document::new(realm(other)).to_json());
        assert_eq!(fetch_error(&fixture, router).await, DiscoveryError::WrongRealm, "{other}");
    }
}

#[tokio::test]
async fn redirects_are_not_followed() {
    let fixture = Fixture::new();
    let (target, count) = fixed_response(acme_document().to_json());
    let target = fixture.serve(target).await;
    for to in [url(&target, "/x"), "http://169.254.169.254/".to_owned(), "/here".to_owned()] {
        for status in [301, 302, 303, 307, 308] {
            let to = to.clone();
            let status = StatusCode::from_u16(status).unwrap();
            let router = Router::new().fallback(move || async move {
                (status, [(header::LOCATION, to)]).into_response()
            });
            let expected = FetchError::Status(status.as_u16()).into();
            assert_eq!(fetch_error(&fixture, router).await, expected);
        }
    }
    assert_eq!(count.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn status_other_than_200_is_error() {
    let fixture = Fixture::new();
    for status in [201, 204, 206, 404, 500] {
        let code = StatusCode::from_u16(status).unwrap();
        let router =
            Router::new().fallback(move || async move { (code, acme_document().to_json()) });
        assert_eq!(fetch_error(&fixture, router).await, FetchError::Status(status).into());
    }
}

#[tokio::test]
async fn oversized_response_is_aborted() {
    let fixture = Fixture::new();
    let too_large = DiscoveryError::from(FetchError::TooLarge(65_536));
    let (router, _) = fixed_response("x".repeat(65_537));
    assert_eq!(fetch_error(&fixture, router).await, too_large);
    // An endless body without a `Content-Length`.
    let sent = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&sent);
    let router = Router::new().fallback(move || {
        let counter = Arc::clone(&counter);
        let chunk = move || {
            counter.fetch_add(4096, Ordering::SeqCst);
            Ok::<_, std::io::Error>(vec![b'x'; 4096])
        };
        async { Body::from_stream(futures_util::stream::repeat_with(chunk)) }
    });
    assert_eq!(fetch_error(&fixture, router).await, too_large);
    // The server sends no more than the limit plus the contents of the socket buffers.
    assert!(sent.load(Ordering::SeqCst) < 32 << 20);
}

#[tokio::test]
async fn slow_or_missing_response_times_out() {
    let fixture = Fixture::new();
    let trickle = || {
        let bytes = futures_util::stream::repeat_with(|| Ok::<_, std::io::Error>(vec![b' ']));
        let delayed = bytes.then(|byte| async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            byte
        });
        async { Body::from_stream(delayed) }
    };
    let hang = || async { std::future::pending::<()>().await };
    let router = Router::new().route("/trickle", get(trickle)).route("/hang", get(hang));
    let server = fixture.serve(router).await;
    for path in ["/trickle", "/hang"] {
        let mut options = fixture.options(&server);
        options.timeout = Duration::from_millis(300);
        let discovery =
            fixture.discovery(options.with_url(realm("acme.example"), url(&server, path)));
        assert_eq!(fetch_document(&discovery).await, Err(FetchError::Timeout.into()), "{path}");
    }
}

#[tokio::test]
async fn untrusted_or_mismatched_certificate_is_rejected() {
    let fixture = Fixture::new();
    let (router, count) = fixed_response(acme_document().to_json());
    let server = fixture.serve(router).await;
    let other_fixture = Fixture::new();
    let mut options =
        fixture.options(&server).with_url(realm("acme.example"), document_url(&server));
    options.roots = Roots::pem(other_fixture.authority.pem());
    assert_eq!(fetch_document(&fixture.discovery(options)).await, Err(FetchError::Tls.into()));
    // The certificate is trusted but issued for a different name.
    let other = format!("https://other.example:{}/", server.local_addr().port());
    let discovery =
        fixture.discovery(fixture.options(&server).with_url(realm("acme.example"), other));
    assert_eq!(fetch_document(&discovery).await, Err(FetchError::Tls.into()));
    assert_eq!(count.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn closed_port_is_connect_error() {
    let fixture = Fixture::new();
    let server = fixture.serve(Router::new()).await;
    let discovery = fixture.discovery_for(&server);
    server.close().await;
    assert_eq!(fetch_document(&discovery).await, Err(FetchError::Connect.into()));
}

#[tokio::test]
async fn loopback_is_denied_unless_allowed() {
    let fixture = Fixture::new();
    let (router, count) = fixed_response(acme_document().to_json());
    let server = fixture.serve(router).await;
    let mut options =
        fixture.options(&server).with_url(realm("acme.example"), document_url(&server));
    options.egress = Egress::public().allow_port(server.local_addr().port());
    let denied = fetch_document(&fixture.discovery(options.clone())).await.unwrap_err();
    let address = IpAddr::from([127, 0, 0, 1]);
    let expected = EgressError::Address { address, kind: AddressKind::Loopback };
    assert_eq!(denied, FetchError::Egress(expected).into());
    assert_eq!(count.load(Ordering::SeqCst), 0);
    options.egress = options.egress.allow_host("acme.example");
    assert_eq!(*fetch_document(&fixture.discovery(options)).await.unwrap(), acme_document());
}

/// A second lookup would allow DNS rebinding between the check and the connection.
#[tokio::test]
async fn host_is_resolved_once_for_check_and_connection() {
    let fixture = Fixture::new();
    let (router, count) = fixed_response(acme_document().to_json());
    let server = fixture.serve(router).await;
    fetch_document(&fixture.discovery_for(&server)).await.unwrap();
    assert_eq!(fixture.resolver.lookups.load(Ordering::SeqCst), 1);
    assert_eq!(count.load(Ordering::SeqCst), 1);
    // A later lookup that returns an internal address is denied.
    *fixture.resolver.addresses.lock() = vec![IpAddr::from([10, 0, 0, 1])];
    let denied = fetch_document(&fixture.discovery_for(&server)).await;
    assert!(matches!(denied, Err(DiscoveryError::Fetch(FetchError::Egress(_)))), "{denied:?}");
}

#[test]
fn invalid_options_are_rejected_at_startup() {
    let options = DiscoveryOptions::default().with_url(realm("shop"), "http://shop.example/mx");
    let error = Discovery::new(options, Arc::new(ManualClock::new())).unwrap_err();
    let expected = SetupError::Url { realm: realm("shop"), error: EgressError::Scheme };
    assert_eq!(error, expected);
    let options = DiscoveryOptions { roots: Roots::pem("none"), ..DiscoveryOptions::default() };
    let error = Discovery::new(options, Arc::new(ManualClock::new())).unwrap_err();
    assert_eq!(error, SetupError::Roots);
}

/// The test cannot safely change its own environment, so it reruns itself in a child process with
/// the proxy variables set.
#[tokio::test]
async fn proxy_variables_are_ignored() {
    const CHILD: &str = "MESH_FEDERATION_PROXY_TEST_CHILD";
    let fixture = Fixture::new();
    if std::env::var_os(CHILD).is_some() {
        let (router, _) = fixed_response(acme_document().to_json());
        let server = fixture.serve(router).await;
        fetch_document(&fixture.discovery_for(&server)).await.unwrap();
        return;
    }
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", proxy.local_addr().unwrap());
    let name = "discovery::tests::fetching::proxy_variables_are_ignored";
    let mut child = tokio::process::Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", name]).env(CHILD, "1").stdout(std::process::Stdio::null());
    for variable in ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy", "HTTP_PROXY"] {
        child.env(variable, &address);
    }
    child.env_remove("NO_PROXY").env_remove("no_proxy");
    tokio::select! {
        status = child.status() => assert!(status.unwrap().success()),
        _ = proxy.accept() => panic!("the proxy received a connection"),
    }
}

#[tokio::test]
async fn lookups_of_unconfigured_realms_are_rate_limited() {
    let fixture = Fixture::new();
    *fixture.resolver.addresses.lock() = vec![IpAddr::from([10, 0, 0, 1])];
    let discovery = fixture.discovery(fixture.options(&fixture.serve(Router::new()).await));
    for (round, allowed) in [50, 10].into_iter().enumerate() {
        for n in 0..60 {
            let name = realm(&format!("x{round}-{n}.example"));
            let result = discovery.document(&name, Freshness::Cached).await;
            assert_eq!(result == Err(DiscoveryError::Busy), n >= allowed, "{name}");
        }
        fixture.clock.advance(SECOND).await;
    }
    assert_eq!(fixture.resolver.lookups.load(Ordering::SeqCst), 60);
}
