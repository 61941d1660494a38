//! Stalled, half-open, cut and truncated connections.

use std::collections::HashSet;
use std::net::SocketAddr;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, stream};
use mesh_tests::servers::Direction;
use mesh_transport_nats::connect;
use tokio::io::{AsyncReadExt, copy};
use tokio::net::{TcpListener, TcpStream};

use crate::nats::fixture::*;

async fn assert_calls_fail(client: &Client, kinds: &[ErrorKind]) {
    for result in with_timeout(join_all(client.all_calls(Duration::from_millis(200)))).await {
        let error = result.unwrap_err();
        assert!(kinds.contains(&error.kind()) && error.is_retryable(), "{error}");
        let is_flush = error.operation() == mesh_core::port::Operation::Flush;
        assert_eq!(error.subject().is_none(), is_flush, "{error}");
    }
}

async fn assert_calls_reach_the_server(calls: Vec<PendingCall<'_>>) {
    for error in join_all(calls).await.into_iter().filter_map(Result::err) {
        assert_eq!(error.kind(), ErrorKind::NoResponders, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_connection_is_detected_and_replaced() {
    use Direction::{ToClient, ToServer};
    for directions in [&[ToServer, ToClient][..], &[ToServer], &[ToClient]] {
        let fixture = Fixture::start().await;
        let options = NatsOptions { ping_interval: Duration::from_secs(1), ..options() };
        let (proxy, client) = fixture.connect_proxied(options).await;
        let mut messages = client.subscribe(TOOL).await.unwrap();
        for direction in directions {
            proxy.stall(*direction);
        }
        assert_calls_fail(&client, &[ErrorKind::TimedOut, ErrorKind::Disconnected]).await;
        client.disconnected("").await;
        assert_calls_fail(&client, &[ErrorKind::Disconnected]).await;

        client.reconnect_after(async { proxy.resume() }).await;
        assert!(matches!(next_error(&mut messages).await, ReceiveError::Interrupted));
        assert_calls_reach_the_server(client.all_calls(TIMEOUT)).await;
        client.close().await;
        wait_for_connections(&fixture.server, &[]).await;
    }
}

#[tokio::test]
async fn call_after_a_suspension_waits_until_the_dropped_connection_is_replaced() {
    let fixture = Fixture::start().await;
    let mut calls = fixture.connect("mail").await.serve(TOOL).await;
    let ping_interval = Duration::from_secs(2);
    let (proxy, client) = fixture.connect_proxied(NatsOptions { ping_interval, ..options() }).await;
    proxy.stall(Direction::ToServer);
    // This blocks the runtime's only thread.
    std::thread::sleep(ping_interval + Duration::from_millis(10));
    let serve = async {
        client.disconnected("suspended").await;
        proxy.cut().await;
        proxy.resume();
        reply(next(&mut calls).await).await
    };
    tokio::try_join!(client.request(TOOL, TIMEOUT), serve).unwrap();
    client.append(1).await;
}

#[tokio::test]
async fn subscriptions_are_restored_after_every_disconnect_without_leaking_tasks() {
    let fixture = Fixture::start().await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    let other = fixture.connect("crm").await;
    let mut subscriptions = join_all((0..8).map(|_| client.subscribe(TOOL))).await;
    let mut events = client.consume(fixture.consumer_config, 10).await;
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    for round in 0..12 {
        let fault = async {
            match round % 3 {
                0 => proxy.half_close(Direction::ToClient),
                1 => proxy.half_close(Direction::ToServer),
                _ => proxy.cut().await,
            }
        };
        client.reconnect_after(fault).await;
        other.publish(TOOL, "restored").await.unwrap();
        for messages in subscriptions.iter_mut().map(|result| result.as_mut().unwrap()) {
            assert!(matches!(next_error(messages).await, ReceiveError::Interrupted));
            assert_eq!(payload_text(&next(messages).await), "restored");
        }
        other.append(round).await;
        next(&mut events).await.ack().await.unwrap();
        client.flush().await;
    }
    with_timeout(wait_until(async || tasks() <= before)).await;
}

#[tokio::test]
async fn disconnect_retries_idempotent_calls_and_fails_the_others() {
    let fixture = Fixture::start().await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    proxy.stall(Direction::ToClient);
    let mut calls = client.all_calls(NEVER);
    for call in &mut calls {
        assert!(call.now_or_never().is_none());
    }
    proxy.cut().await;
    proxy.resume();
    let results = with_timeout(join_all(calls)).await;
    let kinds: Vec<_> =
        results.iter().map(|r| r.as_ref().err().map(TransportError::kind)).collect();
    let failed = Some(ErrorKind::Disconnected);
    // The calls are, in order: two publishes, subscribe, serve, request, append, consume and flush.
    assert_eq!(kinds, [failed, failed, None, None, failed, None, None, failed]);
    assert_eq!(stored_count(fixture.address()).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sdk_health_follows_the_connection() {
    let fixture = Fixture::with_config(config(), consumer_config(Duration::from_secs(30))).await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    mesh_tests::health::check_health_reporting((*client).clone(), &proxy).await;
}

/// Starts a relay that closes each connection after a number of bytes in either direction.
async fn truncating_relay(server: SocketAddr, to_client: u64, to_server: u64) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let Ok(mut server) = TcpStream::connect(server).await else { return };
                let _ = (client.set_nodelay(true), server.set_nodelay(true));
                let (from_client, mut client) = client.split();
                let (from_server, mut server) = server.split();
                let mut down = from_server.take(to_client);
                let mut up = from_client.take(to_server);
                tokio::select! {
                    _ = copy(&mut down, &mut client) => {}
                    _ = copy(&mut up, &mut server) => {}
                }
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_handshake_fails_without_hanging() {
    let (server, pin) = tls_server().await;
    for to_server in [false, true] {
        for bytes in (0_u64..).step_by(mesh_tests::by_tier(199, 61)) {
            let (down, up) = if to_server { (u64::MAX, bytes) } else { (bytes, u64::MAX) };
            let endpoint =
                pinned_endpoint(truncating_relay(server.address(), down, up).await, &pin);
            match with_timeout(connect(
                endpoint,
                NatsOptions { connect_timeout: NEVER, ..options() },
            ))
            .await
            {
                Ok(_) => {
                    assert!(bytes > 500);
                    break;
                }
                Err(error) => assert_eq!(error.kind(), ErrorKind::Disconnected, "{bytes}: {error}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_messages_are_neither_lost_nor_stored_twice() {
    const EVENTS: u64 = 50;
    let fixture = Fixture::with_config(config(), consumer_config(Duration::from_secs(1))).await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    let mut events = client.consume(fixture.consumer_config, 100).await;
    let limits = [(4001, u64::MAX), (5003, u64::MAX), (u64::MAX, 6007), (u64::MAX, 7001)];
    for (round, (to_client, to_server)) in (0_u64..).zip(limits) {
        proxy.set_target(truncating_relay(fixture.address(), to_client, to_server).await);
        proxy.cut().await;
        let ids = round * EVENTS..(round + 1) * EVENTS;
        let mut missing: HashSet<_> = ids.clone().map(|id| id.to_string()).collect();
        let consuming = async {
            while !missing.is_empty() {
                let delivery = next(&mut events).await;
                missing.remove(&payload_text(delivery.message()));
                // A lost ack only causes a redelivery.
                let _ = delivery.ack().await;
            }
        };
        tokio::join!(stream::iter(ids).for_each_concurrent(5, |id| client.append(id)), consuming);
    }
    assert_eq!(stored_count(fixture.address()).await, 4 * EVENTS);
}
