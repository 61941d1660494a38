//! Closing and dropping connections, and shutting down their runtime.

use futures_util::future::{MaybeDone, join_all, maybe_done};
use futures_util::{FutureExt, TryFutureExt};
use mesh_core::port::{CloseReport, PublishOptions};
use mesh_testkit::fixtures::message;
use mesh_tests::servers::{Direction, Proxy};
use tokio::runtime::{Builder, Runtime};

use crate::nats::fixture::*;

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// Runs `work` on its own runtime and shuts that runtime down immediately afterwards.
async fn on_temporary_runtime<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    let runtime = runtime();
    let output = runtime.spawn(work).await;
    // Unlike `shutdown_background`, this returns only once every task has been dropped.
    tokio::task::spawn_blocking(move || drop(runtime)).await.unwrap();
    output.unwrap()
}

/// Starts `count` publishes to a new subject and `count` appends. Returns a future of their results.
fn start_calls(
    client: &Client,
    count: u64,
) -> impl Future<Output = Vec<Result<(), TransportError>>> {
    let publishes = (0..count).map(|_| client.publish("mesh.tools.mail.new", "").boxed());
    let appends = (0..count).map(|id| {
        async move { client.try_append(EVENT, &id.to_string(), TIMEOUT).await }.map_ok(drop).boxed()
    });
    let mut calls: Vec<MaybeDone<PendingCall<'_>>> =
        publishes.chain(appends).map(maybe_done).collect();
    for call in &mut calls {
        let _ = call.now_or_never();
    }
    async move {
        join_all(&mut calls).await;
        calls.iter_mut().map(|call| std::pin::Pin::new(call).take_output().unwrap()).collect()
    }
}

#[tokio::test]
async fn close_delivers_queued_and_in_flight_messages_before_the_runtime_stops() {
    const COUNT: u64 = 500;
    let fixture = Fixture::start().await;
    let mut messages = fixture.connect("crm").await.subscribe(TOOL).await.unwrap();
    let endpoint = endpoint(fixture.address(), "mail");
    let (report, results) = on_temporary_runtime(async move {
        let client = Client::new(endpoint, options()).await;
        for number in 0..COUNT {
            client.publish(TOOL, &number.to_string()).await.unwrap();
        }
        let calls = start_calls(&client, COUNT);
        tokio::join!(client.close(), calls)
    })
    .await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert!(report.flushed > 0 && report.lost == 0, "{report:?}");
    assert_eq!(stored_count(fixture.address()).await, COUNT);
    for number in 0..COUNT {
        assert_eq!(payload_text(&next(&mut messages).await), number.to_string());
    }
}

#[tokio::test]
async fn close_without_a_response_reports_unconfirmed_messages() {
    let fixture = Fixture::start().await;
    let (proxy, client) =
        fixture.connect_proxied(NatsOptions { ping_interval: NEVER, ..options() }).await;
    let mut events = client.consume(fixture.consumer_config, 10).await;
    let mut held = Vec::new();
    for number in 0..5 {
        client.append(format!("held-{number}")).await;
        held.push(next(&mut events).await);
    }
    client.publish(TOOL, "confirmed").await.unwrap();

    proxy.stall(Direction::ToClient);
    proxy.stall(Direction::ToServer);
    client.publish(TOOL, "unconfirmed").await.unwrap();
    for delivery in held.drain(..3) {
        delivery.ack().await.unwrap();
    }
    let calls = start_calls(&client, 7);
    let (report, results) = tokio::join!(client.transport().close(Duration::from_secs(1)), calls);
    assert_eq!((report.lost, report.released), (1 + 3 + 7 + 7, 2));
    for result in results {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Closed);
    }
}

#[tokio::test]
async fn unconfirmed_publishes_are_bounded_and_reported_after_a_reconnect() {
    let fixture = Fixture::start().await;
    let (proxy, client) =
        fixture.connect_proxied(NatsOptions { ping_interval: NEVER, ..options() }).await;
    client.publish(TOOL, "confirmed").await.unwrap();

    proxy.stall(Direction::ToServer);
    for _ in 0..100 {
        client.publish(TOOL, "lost").await.unwrap();
    }
    let options = PublishOptions { timeout: Duration::from_millis(50), ..<_>::default() };
    let blocked = client.transport().publish(message(TOOL, "blocked"), options).await;
    assert_eq!(blocked.unwrap_err().kind(), ErrorKind::TimedOut);

    let disconnect = async {
        proxy.cut().await;
        proxy.resume();
    };
    client.reconnect_after(disconnect).await;
    client.flush().await;
    assert_eq!(client.close().await.lost, 100);
}

#[tokio::test]
async fn confirmed_publish_fails_if_the_server_does_not_receive_it() {
    let fixture = Fixture::start().await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    client.publish(TOOL, "first use").await.unwrap();
    proxy.stall(Direction::ToServer);
    let options =
        PublishOptions { confirm: true, timeout: Duration::from_millis(50), ..<_>::default() };
    let result = client.transport().publish(message(TOOL, "lost"), options).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::TimedOut);
}

#[tokio::test]
async fn close_while_disconnected_waits_only_for_pending_calls() {
    let fixture = Fixture::start().await;
    let idle = fixture.connect("mail").await;
    let busy = fixture.connect("crm").await;
    fixture.server.kill().unwrap();
    tokio::join!(idle.disconnected(""), busy.disconnected(""));
    assert_eq!(with_timeout(idle.transport().close(NEVER)).await, CloseReport::default());
    let calls = start_calls(&busy, 3);
    let (report, results) = tokio::join!(busy.transport().close(Duration::from_millis(300)), calls);
    assert_eq!((report.lost, results.iter().filter(|result| result.is_err()).count()), (6, 6));
}

#[tokio::test]
async fn cancelled_close_runs_to_completion() {
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let _subscription = client.subscribe(TOOL).await.unwrap();
    let calls = start_calls(&client, 20);
    assert!(client.close().now_or_never().is_none());
    assert!(calls.await.iter().all(Result::is_ok));
    wait_for_connections(&fixture.server, &[]).await;
    assert!(matches!(client.transport().states().next().await, Some(ConnectionState::Closed)));
}

#[tokio::test]
async fn dropped_connection_sends_queued_acks() {
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let mut events = client.consume(fixture.consumer_config, 100).await;
    join_all((0..50).map(|id| client.append(id))).await;
    for _ in 0..50 {
        next(&mut events).await.ack().await.unwrap();
    }
    drop((client, events));
    wait_for_connections(&fixture.server, &[]).await;
    wait_until(async || fixture.consumer_state().await.backlog() == 0).await;
}

#[tokio::test]
async fn runtime_shutdown_ends_subscriptions_with_closed() {
    let fixture = Fixture::start().await;
    let endpoint = endpoint(fixture.address(), "mail");
    let config = fixture.consumer_config;
    let (client, mut messages, mut events, held) = on_temporary_runtime(async move {
        let client = Client::new(endpoint, options()).await;
        let messages = client.subscribe(TOOL).await.unwrap();
        let mut events = client.consume(config, 10).await;
        client.append(1).await;
        client.append(2).await;
        let held = (next(&mut events).await, next(&mut events).await);
        (client, messages, events, held)
    })
    .await;
    assert_ends(&mut messages, ErrorKind::Closed).await;
    assert_ends(&mut events, ErrorKind::Closed).await;
    wait_for_connections(&fixture.server, &[]).await;
    assert_eq!(client.publish(TOOL, "").await.unwrap_err().kind(), ErrorKind::Closed);
    assert!(held.0.ack().await.is_err());
    assert_eq!(client.close().await, CloseReport::default());
    // Dropping needs no runtime.
    std::thread::spawn(move || drop((client, messages, events, held.1))).join().unwrap();
}

#[tokio::test]
async fn runtime_shutdown_fails_pending_calls_with_closed() {
    let fixture = Fixture::start().await;
    let proxy = Proxy::start(fixture.address()).await.unwrap();
    let runtime = runtime();
    let client =
        runtime.spawn(Client::new(endpoint(proxy.address(), "mail"), options())).await.unwrap();
    proxy.stall(Direction::ToClient);
    let mut calls = client.all_calls(NEVER);
    for call in &mut calls {
        assert!(call.now_or_never().is_none());
    }
    runtime.shutdown_background();
    for result in with_timeout(join_all(calls)).await {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Closed);
    }
}
