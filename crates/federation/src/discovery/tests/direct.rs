use axum::http::StatusCode;
use axum::routing::post;
use bytes::Bytes;

use super::*;
use crate::{DirectErrorKind, DirectRoute as _};

/// Returns a direct route to `acme.example`, whose document lists `endpoint`.
fn direct(fixture: &Fixture, server: &HttpsServer, endpoint: &str) -> HttpsDirect {
    let document = acme_document().with_endpoint(endpoint);
    HttpsDirect::new(fixture.discovery(fixture.options(server).with_document(document)))
}

async fn send(direct: &HttpsDirect) -> Result<(), DirectErrorKind> {
    let envelope = Bytes::from_static(b"{}");
    direct.send(&realm("acme.example"), envelope).await.map_err(|error| error.kind())
}

#[tokio::test]
async fn http_status_maps_to_error_kind() {
    let fixture = Fixture::new();
    for (status, expected) in [
        (202, Ok(())),
        (200, Ok(())),
        (302, Err(DirectErrorKind::Failed)),
        (400, Err(DirectErrorKind::Failed)),
        (413, Err(DirectErrorKind::TooLarge)),
        (429, Err(DirectErrorKind::Failed)),
        (500, Err(DirectErrorKind::InDoubt)),
        (502, Err(DirectErrorKind::InDoubt)),
        (503, Err(DirectErrorKind::Failed)),
        (504, Err(DirectErrorKind::InDoubt)),
    ] {
        let code = StatusCode::from_u16(status).unwrap();
        let server = fixture.serve(Router::new().fallback(move || async move { code })).await;
        let direct = direct(&fixture, &server, &url(&server, "/in"));
        assert_eq!(send(&direct).await, expected, "{status}");
    }
}

#[tokio::test]
async fn failed_endpoint_is_skipped_during_backoff() {
    let fixture = Fixture::new();
    let count = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&count);
    let router =
        Router::new().fallback(move || {
            let before = counter.fetch_add(1, Ordering::SeqCst);
            async move {
                if before == 0 { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::ACCEPTED }
            }
        });
    let server = fixture.serve(router).await;
    let direct = direct(&fixture, &server, &url(&server, "/in"));
    assert_eq!(send(&direct).await, Err(DirectErrorKind::Failed));
    for _ in 0..3 {
        assert_eq!(send(&direct).await, Err(DirectErrorKind::NoRoute));
    }
    assert_eq!(count.load(Ordering::SeqCst), 1);
    fixture.clock.advance(5 * SECOND).await;
    assert_eq!(send(&direct).await, Ok(()));
}

#[tokio::test]
async fn internal_endpoint_is_not_contacted() {
    let fixture = Fixture::new();
    let (router, count) = fixed_response("");
    let server = fixture.serve(router).await;
    for endpoint in ["https://10.0.0.1/in", "https://localhost:9/in", "http://acme.example/in", "x"]
    {
        let direct = direct(&fixture, &server, endpoint);
        assert_eq!(send(&direct).await, Err(DirectErrorKind::NoRoute), "{endpoint}");
    }
    // A name that resolves to an internal address is rejected before anything is sent.
    *fixture.resolver.addresses.lock() = vec![IpAddr::from([169, 254, 169, 254])];
    let direct = direct(&fixture, &server, &url(&server, "/in"));
    assert_eq!(send(&direct).await, Err(DirectErrorKind::Failed));
    assert_eq!(count.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn first_allowed_endpoint_is_used() {
    let fixture = Fixture::new();
    let server = fixture.serve(Router::new().route("/in", post(|| async { "" }))).await;
    let document =
        acme_document().with_endpoint("https://10.0.0.1/in").with_endpoint(url(&server, "/in"));
    let direct =
        HttpsDirect::new(fixture.discovery(fixture.options(&server).with_document(document)));
    assert_eq!(send(&direct).await, Ok(()));
}

#[tokio::test]
async fn realm_without_document_or_endpoint_has_no_route() {
    let fixture = Fixture::new();
    let server = fixture.serve(Router::new()).await;
    let direct = HttpsDirect::new(
        fixture.discovery(fixture.options(&server).with_document(acme_document())),
    );
    assert_eq!(send(&direct).await, Err(DirectErrorKind::NoRoute));
    let unknown = direct.send(&realm("shop"), Bytes::new()).await.unwrap_err();
    assert_eq!(unknown.kind(), DirectErrorKind::NoRoute);
}

#[tokio::test]
async fn timeout_is_in_doubt_but_connect_error_is_not() {
    let fixture = Fixture::new();
    let hang = || async { std::future::pending::<()>().await };
    let server = fixture.serve(Router::new().fallback(hang)).await;
    let document = acme_document().with_endpoint(url(&server, "/in"));
    let mut options = fixture.options(&server).with_document(document);
    options.timeout = Duration::from_millis(300);
    let direct = HttpsDirect::new(fixture.discovery(options));
    assert_eq!(send(&direct).await, Err(DirectErrorKind::InDoubt));
    drop(server);
    fixture.clock.advance(5 * SECOND).await;
    // The runtime closes the dropped server's listener asynchronously.
    loop {
        match send(&direct).await {
            Err(DirectErrorKind::Failed) => break,
            Err(DirectErrorKind::InDoubt) => fixture.clock.advance(5 * SECOND).await,
            other => panic!("{other:?}"),
        }
    }
}
