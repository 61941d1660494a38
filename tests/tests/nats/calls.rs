//! Timeouts, cancellation and slow subscribers.

use std::collections::HashSet;
use std::future::poll_fn;
use std::task::Poll;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, stream};
use mesh_core::port::{SubscribeOptions, Subscription};
use mesh_testkit::fixtures::filter;
use mesh_tests::by_tier;
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::Proxy;
use mesh_tests::servers::nats::RawNats;
use mesh_transport_nats::connect;

use crate::nats::fixture::*;

/// Drops `future` after it has been polled `polls` times. Returns whether it completed.
async fn cancel_after(mut polls: u32, future: impl Future) -> bool {
    let mut future = std::pin::pin!(future);
    poll_fn(|context| {
        polls -= 1;
        match future.as_mut().poll(context) {
            Poll::Pending if polls > 0 => Poll::Pending,
            poll => Poll::Ready(poll.is_ready()),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_calls_leave_no_state() {
    let fixture = Fixture::start().await;
    // With a capacity of 1, calls wait more often and so can be cancelled at more points.
    for capacity in [1_usize, 2048] {
        let options = NatsOptions { client_capacity: capacity.try_into().unwrap(), ..options() };
        let client = Client::new(endpoint(fixture.address(), "mail"), options).await;
        for polls in 1..25 {
            join_all(client.all_calls(TIMEOUT).into_iter().map(|call| cancel_after(polls, call)))
                .await;
        }
        client.flush().await;
        for counter in ["pending", "subscriptions", "consumers"] {
            let released = wait_until(async || client.counter(counter) == 0);
            tokio::time::timeout(TIMEOUT, released).await.expect(counter);
        }
        // Only the inbox subscription remains.
        wait_for_connections(&fixture.server, &[1]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_connect_leaves_no_connection() {
    let (server, pin) = tls_server().await;
    let proxy = Proxy::start(server.address()).await.unwrap();
    // The delay makes every step of the handshake an await point.
    proxy.delay(Duration::from_millis(5));
    let mut polls = 1;
    while !cancel_after(
        polls,
        connect(pinned_endpoint(proxy.address(), &pin), options()).map(Result::unwrap),
    )
    .await
    {
        polls += 1;
    }
    assert!(polls > 3);
    wait_for_connections(&server, &[]).await;
}

#[tokio::test]
async fn timed_out_requests_leave_no_state_and_late_replies_are_counted() {
    let fixture = Fixture::start().await;
    let caller = fixture.connect("crm").await;
    let mut calls = fixture.connect("mail").await.serve("mesh.tools.mail.>").await;
    let time_out = async |number: u32| {
        // Alternate between new subjects and a known one.
        let subject = format!("mesh.tools.mail.t{}", number * (number % 2));
        let error = caller.request(&subject, Duration::from_millis(20)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    };
    stream::iter(0..3000).for_each_concurrent(100, time_out).await;
    assert_eq!(caller.counter("pending"), 0);

    for _ in 0..100 {
        reply(next(&mut calls).await).await.unwrap();
    }
    wait_until(async || caller.counter("late_responses") == 100).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_to_a_paused_server_time_out_or_complete_once() {
    const CALLS: usize = 500;
    let fixture = Fixture::start().await;
    let options = NatsOptions { ping_interval: NEVER, ..options() };
    let client = Client::new(endpoint(fixture.address(), "mail"), options).await;
    let calls = client.serve(TOOL).await;
    tokio::spawn(calls.for_each(|call| reply(call.unwrap()).map(drop)));
    let batch = |name: &'static str, timeout| {
        let client = client.clone();
        async move {
            let ids: Vec<_> = (0..CALLS).map(|number| format!("{name}-{number}")).collect();
            let appends = join_all(ids.iter().map(|id| client.try_append(EVENT, id, timeout)));
            let requests = join_all(ids.iter().map(|_| client.request(TOOL, timeout)));
            let (appends, requests) = tokio::join!(appends, requests);
            let errors =
                appends.into_iter().map(Result::err).chain(requests.into_iter().map(Result::err));
            errors.map(|error| error.map(|error| error.kind())).collect::<Vec<_>>()
        }
    };

    fixture.server.pause().unwrap();
    let long = tokio::spawn(batch("long", TIMEOUT));
    // Short timeouts expire even behind calls that are still waiting.
    let short = with_timeout(batch("short", Duration::from_millis(300))).await;
    assert_eq!(short, [Some(ErrorKind::TimedOut); 2 * CALLS]);
    fixture.server.resume().unwrap();
    assert_eq!(long.await.unwrap(), [None; 2 * CALLS]);
    assert_eq!(client.states().len(), 1);
    // A busy publisher measures its round trip in the background, which can outlast the calls.
    wait_until(async || client.counter("pending") == 0).await;

    let mut events = client.consume(fixture.consumer_config, 100).await;
    let mut ids = HashSet::new();
    for _ in 0..stored_count(fixture.address()).await {
        let delivery = next(&mut events).await;
        assert!(ids.insert(payload_text(delivery.message())), "{delivery:?} was stored twice");
        delivery.ack().await.unwrap();
    }
    assert_eq!(ids.iter().filter(|id| id.starts_with("long")).count(), CALLS);
}

/// Publishes `count` messages from another thread, as fast as the server accepts them.
async fn flood(fixture: &Fixture, count: u64) {
    let address = fixture.address();
    let publishing = async move {
        let mut raw = RawNats::connect_plain(address).await.unwrap();
        raw.login(USER, PASSWORD).await.unwrap();
        let batch = format!("PUB {TOOL} 1\r\nx\r\n").repeat(1000);
        for _ in 0..count / 1000 {
            raw.send(&batch).await.unwrap();
        }
        raw.flush().await.unwrap();
    };
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::spawn_blocking(move || runtime().block_on(publishing)).await.unwrap();
}

#[tokio::test]
async fn slow_subscribers_account_for_every_message() {
    async fn count(mut messages: Subscription, expected: u64) {
        let mut total = 0;
        while total < expected {
            total += match with_timeout(messages.next()).await.unwrap() {
                Ok(_) => 1,
                Err(ReceiveError::Lagged { lost }) => lost,
                Err(error) => panic!("{error} after {total} messages"),
            };
        }
        assert_eq!(total, expected);
    }

    schedule::declare(Weight::Normal);
    let total = by_tier(50_000, 500_000);
    let fixture = Fixture::start().await;
    let client = fixture.connect("mail").await;
    let mut counters = Vec::new();
    for buffer in [1_usize, 16, 1024] {
        let options = SubscribeOptions { buffer: buffer.try_into().unwrap(), ..<_>::default() };
        counters
            .push(count(client.transport().subscribe(filter(TOOL), options).await.unwrap(), total));
    }
    tokio::join!(flood(&fixture, total), join_all(counters));
    client.flush().await;
}

#[tokio::test]
async fn client_buffer_overflow_is_reported_as_an_interruption() {
    schedule::declare(Weight::Normal);
    let fixture = Fixture::start().await;
    let options = NatsOptions { subscription_capacity: 16.try_into().unwrap(), ..options() };
    let client = Client::new(endpoint(fixture.address(), "mail"), options).await;
    let messages = client.subscribe(TOOL).await.unwrap();
    flood(&fixture, 20_000).await;
    assert!(
        with_timeout(messages.any(async |item| matches!(item, Err(ReceiveError::Interrupted))))
            .await
    );
}
