//! Reconnecting when the server's limits, credentials or certificate have changed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::future::join_all;
use mesh_core::message::{Headers, Message};
use mesh_core::topology::StreamName;
use mesh_testkit::fixtures::{header, module, subject};
use mesh_tests::servers::{Certificate, Proxy};
use mesh_transport_nats::CredentialProvider;
use parking_lot::Mutex;

use crate::nats::fixture::*;

fn message_of_size(to: &str, bytes: usize) -> Message {
    Message::new(subject(to), vec![b'x'; bytes])
}

#[tokio::test]
async fn connection_reports_the_server_and_hides_client_internals() {
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let varz = fixture.server.varz().await.unwrap();
    assert_eq!(
        client.broker().unwrap(),
        format!("nats-server {}", varz["version"].as_str().unwrap())
    );
    assert_eq!(client.administration().unwrap_err().kind(), ErrorKind::Unsupported);
    let debug = format!("{:?}", client.transport());
    assert!(
        ["async_nats", "Semaphore", PASSWORD].iter().all(|text| !debug.contains(text)),
        "{debug}"
    );
}

#[tokio::test]
async fn message_at_both_size_limits_is_delivered() {
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let limits = *client.transport().capabilities().limits();
    let mut messages = client.subscribe(TOOL).await.unwrap();
    for line_length in [8000, 20] {
        let mut headers = Headers::default();
        let mut remaining = limits.max_header_bytes;
        while remaining > 0 {
            let name = format!("h{:06}", headers.len());
            let length = if remaining >= 2 * line_length { line_length } else { remaining };
            let (name, value) = header(&name, &"v".repeat(length - name.len() - ": \r\n".len()));
            headers.append(name, value);
            remaining -= length;
        }
        let count = headers.len();
        let message = message_of_size(TOOL, limits.max_payload).with_headers(headers);
        client.transport().publish(message, <_>::default()).await.unwrap();
        let received = next(&mut messages).await;
        assert_eq!(
            (received.payload().len(), received.headers().len()),
            (limits.max_payload, count)
        );
    }
}

#[tokio::test]
async fn lowered_max_payload_rejects_messages_and_keeps_the_connection() {
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let original = client.transport().capabilities().limits().max_payload;
    fixture.server.configure(config().max_payload(200_000)).unwrap();
    client.reconnect_after(fixture.server.restart()).await.unwrap();
    assert_eq!(client.transport().capabilities().limits().max_payload, original);

    let states = client.states().len();
    let publish = |bytes| client.transport().publish(message_of_size(TOOL, bytes), <_>::default());
    let error = publish(200_001).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooLarge);
    assert!(["200001", "200000"].iter().all(|size| error.to_string().contains(size)), "{error}");
    // This fits only without the message ID header.
    let append = client.streams().unwrap().append(message_of_size(EVENT, 199_990), <_>::default());
    assert_eq!(append.await.unwrap_err().kind(), ErrorKind::TooLarge);
    publish(200_000).await.unwrap();
    assert_eq!(client.states().len(), states);

    fixture.server.configure(config()).unwrap();
    client.reconnect_after(fixture.server.restart()).await.unwrap();
    publish(original).await.unwrap();
}

#[tokio::test]
async fn consumer_survives_password_rotation_and_account_removal() {
    let with_password = |password: &str| {
        account("jetstream: enabled,", &format!("{{ user: mail, password: {password:?} }}"))
    };
    let Fixture { server, consumer_config } =
        &Fixture::with_config(with_password("secret-1"), consumer_config(NEVER)).await;
    let password = Arc::new(Mutex::new("secret-1"));
    let current = Arc::clone(&password);
    let address = server.address();
    let provider = CredentialProvider::from_fn(move || {
        Ok(login(address, module("n1", "mail"), "mail", *current.lock()))
    });
    let client = Client::new(provider, options()).await;
    let mut events = client.consume(*consumer_config, 10).await;
    client.append("held").await;
    let held = next(&mut events).await;
    for rotated in ["secret-2", "secret-3"] {
        server.reload(with_password(rotated)).await.unwrap();
        client.disconnected("denied").await;
        client.reconnect_after(async { *password.lock() = rotated }).await;
        client.append(rotated).await;
        let delivery = next(&mut events).await;
        assert_eq!(
            (payload_text(delivery.message()).as_str(), delivery.info().delivery_count),
            (rotated, 1)
        );
        delivery.ack().await.unwrap();
    }
    held.ack().await.unwrap();
    client.flush().await;
    assert!(!format!("{:?}", client.states()).contains("secret-"));

    let other = "accounts { OTHER { users: [ { user: other, password: other } ] } }";
    server.reload(NatsConfig::new().jetstream().with(other)).await.unwrap();
    client.disconnected("denied").await;
    // The server loads the streams of a restored account only at startup.
    server.configure(with_password("secret-3")).unwrap();
    client.reconnect_after(server.restart()).await.unwrap();
    client.append("restored").await;
    assert_eq!(payload_text(next(&mut events).await.message()), "restored");
}

#[tokio::test]
async fn reconnect_survives_panicking_provider_and_rejects_other_principal() {
    let fixture = Fixture::start().await;
    let mode = Arc::new(AtomicU32::new(0));
    let address = fixture.address();
    let current = Arc::clone(&mode);
    let provider = CredentialProvider::from_fn(move || match current.load(Ordering::Relaxed) {
        0 => Ok(endpoint(address, "mail")),
        1 => Ok(endpoint(address, "crm")),
        _ => panic!("deliberate panic"),
    });
    let client = Client::new(provider, options()).await;
    mode.store(1, Ordering::Relaxed);
    fixture.server.restart().await.unwrap();
    client.disconnected("crm").await;
    mode.store(2, Ordering::Relaxed);
    client.disconnected("panicked").await;
    client.reconnect_after(async { mode.store(0, Ordering::Relaxed) }).await;
    client.publish(TOOL, "").await.unwrap();
}

#[tokio::test]
async fn reconnect_rejects_another_certificate() {
    let own = Certificate::local().unwrap();
    let other = Certificate::local().unwrap();
    let server = NatsServer::launch(config().tls(own.clone())).await.unwrap();
    let client =
        Client::new(pinned_endpoint(server.address(), &own.fingerprint()), options()).await;
    let mut messages = client.subscribe(TOOL).await.unwrap();

    server.configure(config().tls(other.clone())).unwrap();
    server.restart().await.unwrap();
    client.disconnected(&other.fingerprint()).await;
    let error = client.request(TOOL, Duration::from_millis(100)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Disconnected);
    assert!(error.to_string().contains(&other.fingerprint()), "{error}");
    // The server reports a `lang` field only for a client that has sent CONNECT.
    assert!(!server.connz().await.unwrap().to_string().contains("\"lang\""));

    server.configure(config().tls(own)).unwrap();
    client.reconnect_after(server.restart()).await.unwrap();
    client.publish(TOOL, "restored").await.unwrap();
    assert!(matches!(next_error(&mut messages).await, ReceiveError::Interrupted));
    assert_eq!(payload_text(&next(&mut messages).await), "restored");
}

#[tokio::test]
async fn disabling_jetstream_ends_consumers_and_fails_appends() {
    let fixture = Fixture::start().await;
    let mail = fixture.connect("mail").await;
    let crm = fixture.connect("crm").await;
    let controller = controller(fixture.address()).await;
    let mut events = mail.consume(fixture.consumer_config, 10).await;
    mail.append("before").await;
    next(&mut events).await.ack().await.unwrap();
    mail.flush().await;

    fixture.server.reload(account("", "")).await.unwrap();
    // Only `mail` has seen the stream exist.
    let known = mail.try_append(EVENT, "known", Duration::from_secs(2));
    let (known, unknown) = tokio::join!(known, crm.try_append(EVENT, "unknown", TIMEOUT));
    assert_eq!(known.unwrap_err().kind(), ErrorKind::TimedOut);
    assert_eq!(unknown.unwrap_err().kind(), ErrorKind::NotFound);
    assert_ends(&mut events, ErrorKind::NotFound).await;
    let error = controller.administration().unwrap().inspect(StreamName::Events).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");

    fixture.server.reload(config()).await.unwrap();
    mail.append("after").await;
    let mut events = mail.consume(fixture.consumer_config, 10).await;
    assert_eq!(payload_text(next(&mut events).await.message()), "after");
}

#[tokio::test]
async fn server_without_jetstream_is_unsupported() {
    let server = NatsServer::launch(NatsConfig::new()).await.unwrap();
    let controller = controller(server.address()).await;
    let error = controller.administration().unwrap().inspect(StreamName::Events).await.unwrap_err();
    assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::Unsupported, false), "{error}");
}

#[tokio::test]
async fn account_storage_limit_fails_appends_until_space_is_freed() {
    let server = NatsServer::launch(account("jetstream: { max_file: 300KB },", "")).await.unwrap();
    let name = "EVENTS".to_owned();
    let subjects = vec![EVENT.to_owned()];
    let config = async_nats::jetstream::stream::Config { name, subjects, ..<_>::default() };
    let stream = jetstream(server.address()).await.create_stream(config).await.unwrap();
    let client = Client::new(endpoint(server.address(), "mail"), options()).await;
    let append =
        || client.streams().unwrap().append(message_of_size(EVENT, 8 << 10), <_>::default());
    let error = loop {
        if let Err(error) = append().await {
            break error;
        }
    };
    assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::Full, true), "{error}");
    stream.purge().await.unwrap();
    append().await.unwrap();
}

#[tokio::test]
async fn short_lived_sessions_do_not_reset_the_backoff() {
    let fixture = Fixture::start().await;
    let (proxy, client) =
        fixture.connect_proxied(NatsOptions { reconnect_max: TIMEOUT, ..options() }).await;
    let cutting = async {
        loop {
            proxy.cut().await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let _ = tokio::time::timeout(Duration::from_secs(2), cutting).await;
    assert!(proxy.connections() < 40, "{} attempts", proxy.connections());
    client.publish(TOOL, "").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_reconnect_storm_is_jittered_and_completes() {
    const CLIENTS: usize = 60;
    let (server, pin) = tls_server().await;
    let proxy = Proxy::start(server.address()).await.unwrap();
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(
            Client::new(pinned_endpoint(proxy.address(), &pin), NatsOptions::default()).await,
        );
    }
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    proxy.set_target(listener.local_addr().unwrap());
    proxy.cut().await;
    let start = std::time::Instant::now();
    let mut windows = BTreeSet::new();
    for _ in 0..5 * CLIENTS {
        drop(listener.accept().await.unwrap());
        windows.insert(start.elapsed().as_millis() / 50);
    }
    // Without jitter, the attempts would arrive in five bursts.
    assert!(windows.len() >= 12, "{windows:?}");

    proxy.set_target(server.address());
    drop(listener);
    join_all(clients.iter().map(|client| client.reconnect_after(async {}))).await;
    wait_for_connections(&server, &[1; CLIENTS]).await;
}
