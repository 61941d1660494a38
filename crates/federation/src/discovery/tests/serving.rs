use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::*;

/// Opens a raw TLS connection to the server.
async fn connect(fixture: &Fixture, server: &HttpsServer) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(fixture.authority.der().clone()).unwrap();
    let provider = crypto_provider();
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = TcpStream::connect(server.local_addr()).await?;
    let name = "acme.example".try_into().unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

/// Sends a raw request and returns the status code and the whole response.
async fn send_request(fixture: &Fixture, server: &HttpsServer, request: &str) -> (u16, String) {
    let mut stream = connect(fixture, server).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    read_response(&mut stream).await
}

async fn read_response(stream: &mut TlsStream<TcpStream>) -> (u16, String) {
    let mut response = Vec::new();
    // The response is still valid if the server closes the connection without a TLS `close_notify`.
    let _ = stream.read_to_end(&mut response).await;
    let text = String::from_utf8_lossy(&response).into_owned();
    let status = text.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or(0);
    (status, text)
}

fn request(line: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "{line} HTTP/1.1\r\nhost: acme.example\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n{body}"
    )
}

fn post(content_type: &str, body: &str) -> String {
    request("POST /mx/1/in", &format!("content-type: {content_type}\r\n"), body)
}

const JSON: &str = "application/json";

#[tokio::test]
async fn document_is_served_and_replaced() {
    let fixture = Fixture::new();
    let published = PublishedDocument::new(&acme_document().with_max_age(60 * SECOND));
    let server = fixture.serve(routes(published.clone(), None, &RoutesOptions::default())).await;
    let (status, text) =
        send_request(&fixture, &server, &request("GET /.well-known/mx", "", "")).await;
    assert_eq!(status, 200);
    assert!(text.contains("content-type: application/json\r\n"), "{text}");
    assert!(text.contains("cache-control: max-age=60\r\n"), "{text}");
    assert!(text.ends_with(&acme_document().with_max_age(60 * SECOND).to_json()), "{text}");

    published.replace(&acme_document().with_endpoint("https://x.example/in"));
    let (_, text) = send_request(&fixture, &server, &request("GET /.well-known/mx", "", "")).await;
    assert!(text.contains("https://x.example/in"), "{text}");
    assert_eq!(
        send_request(&fixture, &server, &request("POST /.well-known/mx", "", "")).await.0,
        405
    );
    // Without an ingress queue there is no envelope endpoint.
    assert_eq!(send_request(&fixture, &server, &post(JSON, "{}")).await.0, 404);
}

#[tokio::test]
async fn post_returns_status_for_each_outcome() {
    let fixture = Fixture::new();
    let (ingress, mut envelopes) = tokio::sync::mpsc::channel(2);
    let options = RoutesOptions { max_bytes: 10, ..RoutesOptions::default() };
    let router = routes(PublishedDocument::new(&acme_document()), Some(ingress), &options);
    let server = fixture.serve(router).await;
    let status = async |request: String| send_request(&fixture, &server, &request).await.0;
    assert_eq!(status(post(JSON, "0123456789")).await, 202);
    assert_eq!(status(post("Application/JSON; charset=utf-8", "{}")).await, 202);
    // The queue is full.
    assert_eq!(status(post(JSON, "{}")).await, 503);
    assert_eq!(envelopes.recv().await, Some(Bytes::from_static(b"0123456789")));
    assert_eq!(status(post(JSON, "01234567890")).await, 413);
    let chunked = "POST /mx/1/in HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\n\
        connection: close\r\ntransfer-encoding: chunked\r\n\r\nb\r\n01234567890\r\n0\r\n\r\n";
    assert_eq!(status(chunked.into()).await, 413);
    for content_type in ["text/plain", "application/x-www-form-urlencoded", "application/jsonx", ""]
    {
        assert_eq!(status(post(content_type, "{}")).await, 415, "{content_type}");
    }
    assert_eq!(status(request("GET /mx/1/in", "", "")).await, 405);
    drop(envelopes);
    assert_eq!(status(post(JSON, "{}")).await, 503);
}

#[tokio::test]
async fn body_timeout_releases_permit() {
    let fixture = Fixture::new();
    let (ingress, mut envelopes) = tokio::sync::mpsc::channel(2);
    let options = RoutesOptions {
        body_timeout: Duration::from_millis(200),
        concurrency: 1,
        ..RoutesOptions::default()
    };
    let router = routes(PublishedDocument::new(&acme_document()), Some(ingress), &options);
    let server = fixture.serve(router).await;
    let mut slow = connect(&fixture, &server).await.unwrap();
    let head = post(JSON, "{}");
    slow.write_all(head.trim_end_matches("{}").as_bytes()).await.unwrap();
    assert_eq!(read_response(&mut slow).await.0, 408);
    assert_eq!(send_request(&fixture, &server, &head).await.0, 202);
    assert!(envelopes.recv().await.is_some());
}

#[tokio::test]
async fn idle_clients_are_disconnected() {
    let fixture = Fixture::new();
    let (router, _) = fixed_response("hello");
    let options = ServerOptions {
        connections: 2,
        handshake_timeout: SECOND,
        header_timeout: SECOND,
        ..ServerOptions::default()
    };
    let server = fixture.serve_with(router, options).await;
    // Both connection slots are in use: one client sends no handshake, and the other no request.
    let mut no_handshake = TcpStream::connect(server.local_addr()).await.unwrap();
    let mut no_request = connect(&fixture, &server).await.unwrap();
    assert_eq!(send_request(&fixture, &server, &request("GET /", "", "")).await.0, 200);
    let mut buffer = Vec::new();
    let _ = no_handshake.read_to_end(&mut buffer).await;
    assert_eq!(read_response(&mut no_request).await.0, 0);
    // A client that sends its headers one byte at a time is also disconnected.
    let mut slow = connect(&fixture, &server).await.unwrap();
    let trickle = async {
        for byte in b"GET / HTTP/1.1\r\nx: ".iter().chain(std::iter::repeat(&b'y')) {
            if slow.write_all(&[*byte]).await.is_err() || slow.flush().await.is_err() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(20 * SECOND, trickle).await.expect("server closes the slow connection");
}

#[tokio::test]
async fn connection_closes_after_its_lifetime() {
    let fixture = Fixture::new();
    let (router, _) = fixed_response("hello");
    let options = ServerOptions {
        connection_lifetime: Duration::from_millis(200),
        ..ServerOptions::default()
    };
    let server = fixture.serve_with(router, options).await;
    let mut stream = connect(&fixture, &server).await.unwrap();
    let keep_alive = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
    let requests = async {
        while stream.write_all(keep_alive.as_bytes()).await.is_ok() {
            let mut chunk = [0; 4096];
            match stream.read(&mut chunk).await {
                Ok(0) | Err(_) => break,
                Ok(_) => {}
            }
        }
    };
    tokio::time::timeout(20 * SECOND, requests).await.expect("server closes the connection");
}

#[tokio::test]
async fn oversized_headers_are_rejected() {
    let fixture = Fixture::new();
    let (router, count) = fixed_response("hello");
    let server = fixture.serve(router).await;
    let many: String = (0..100).map(|n| format!("x-{n}: y\r\n")).collect();
    assert_eq!(send_request(&fixture, &server, &request("GET /", &many, "")).await.0, 431);
    let large = format!("x: {}\r\n", "y".repeat(100_000));
    assert_eq!(send_request(&fixture, &server, &request("GET /", &large, "")).await.0, 431);
    assert_eq!(count.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn certificate_is_reloaded_without_restart() {
    let fixture = Fixture::new();
    let (router, _) = fixed_response("hello");
    let server = fixture.serve(router).await;
    let served_certificate = async || {
        let stream = connect(&fixture, &server).await.ok()?;
        stream.get_ref().1.peer_certificates().map(|chain| chain[0].to_vec())
    };
    let first = served_certificate().await.unwrap();
    assert!(!server.reload().unwrap());
    fixture.issue_certificate("acme.example");
    assert!(server.reload().unwrap());
    let second = served_certificate().await.unwrap();
    assert_ne!(first, second);

    // An invalid file or a mismatched key leaves the current certificate in use.
    let key = std::fs::read(&fixture.files.key).unwrap();
    std::fs::write(&fixture.files.key, KeyPair::generate().unwrap().serialize_pem()).unwrap();
    assert!(matches!(server.reload(), Err(ServeError::KeyMismatch)));
    std::fs::write(&fixture.files.key, "secret nonsense").unwrap();
    let error = server.reload().unwrap_err();
    assert!(matches!(error, ServeError::Key(_)));
    assert!(!format!("{error} {error:?}").contains("secret nonsense"));
    std::fs::remove_file(&fixture.files.certificate).unwrap();
    assert!(matches!(server.reload(), Err(ServeError::File { .. })));
    assert_eq!(served_certificate().await.unwrap(), second);
    std::fs::write(&fixture.files.key, key).unwrap();

    // The files are also reloaded automatically every minute.
    fixture.issue_certificate("acme.example");
    fixture.clock.advance(60 * SECOND).await;
    assert_ne!(served_certificate().await.unwrap(), second);
}

#[tokio::test]
async fn close_finishes_requests_and_releases_resources() {
    let fixture = Fixture::new();
    let (started, mut started_requests) = tokio::sync::mpsc::channel(1);
    let (open, gate) = tokio::sync::watch::channel(false);
    let router = Router::new().fallback(move || {
        let started = started.clone();
        let mut gate = gate.clone();
        async move {
            started.send(()).await.unwrap();
            gate.wait_for(|open| *open).await.unwrap();
            "done"
        }
    });
    let server = fixture.serve(router).await;
    let address = server.local_addr();
    let mut stream = connect(&fixture, &server).await.unwrap();
    stream.write_all(request("GET /", "", "").as_bytes()).await.unwrap();
    started_requests.recv().await.unwrap();
    let closing = tokio::spawn(server.close());
    open.send_replace(true);
    let (status, text) = read_response(&mut stream).await;
    assert_eq!((status, text.ends_with("done")), (200, true), "{text}");
    closing.await.unwrap();
    assert!(TcpStream::connect(address).await.is_err());
    assert_eq!(fixture.clock.pending_timers(), 0);
    assert!(started_requests.recv().await.is_none());
}

#[tokio::test]
async fn close_aborts_requests_after_grace_period() {
    let fixture = Fixture::new();
    let (started, mut started_requests) = tokio::sync::mpsc::channel::<()>(1);
    let router = Router::new().fallback(move || {
        let started = started.clone();
        async move {
            started.send(()).await.unwrap();
            std::future::pending::<()>().await;
        }
    });
    let options =
        ServerOptions { grace_period: Duration::from_millis(100), ..ServerOptions::default() };
    let server = fixture.serve_with(router, options).await;
    let mut stream = connect(&fixture, &server).await.unwrap();
    stream.write_all(request("GET /", "", "").as_bytes()).await.unwrap();
    started_requests.recv().await.unwrap();
    server.close().await;
    assert_eq!(read_response(&mut stream).await.0, 0);
    assert!(started_requests.recv().await.is_none());
}
