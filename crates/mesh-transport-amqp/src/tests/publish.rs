use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::{StreamExt as _, stream};
use mesh_core::port::TransportError;
use mesh_core::topology::AmqpExchange;
use mesh_tests::by_tier;
use mesh_tests::servers::{Direction, Proxy};

use super::*;
use crate::session::{Confirmation, Publication, correlation_id};

fn publication(exchange: AmqpExchange, key: &str, body: impl Into<bytes::Bytes>) -> Publication {
    let route = (exchange, key.into());
    let properties = BasicProperties::default();
    Publication { route, properties, payload: body.into(), mandatory: false, sent: None }
}

async fn send(
    session: &Session,
    exchange: AmqpExchange,
    key: &str,
) -> Result<Confirmation, TransportError> {
    session.publish(Operation::Append, deadline(), &publication(exchange, key, "{}")).await
}

fn window(size: usize) -> AmqpOptions {
    AmqpOptions { publish_window: size.try_into().unwrap(), ..AmqpOptions::default() }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn denied_publish_fails_alone() {
    let fixture = Fixture::new().await.with_exchanges().await;
    let news = account("n1.news").resource_permissions("", "^mesh\\.events$", "");
    fixture.add(news.topic("mesh.events", "^news\\.", "")).await;
    let session = &*session(&fixture, "n1.news").await;
    let publishes = (0..150).map(async |number| {
        let module = if number % 3 == 0 { "mail" } else { "news" };
        let result =
            send(session, AmqpExchange::Events, &format!("{module}.e{}", number % 25)).await;
        match module {
            "mail" => assert_contains(&expect_error(result, ErrorKind::Denied), "mail."),
            _ => assert_eq!(result.unwrap(), Confirmation::Ack),
        }
    });
    join_all(publishes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn closed_shared_channel_resends_without_losing_the_session() {
    let fixture = Fixture::new().await.with_exchanges().await;
    fixture.event_queue(json!({ "x-max-length": 100 })).await;
    let session = session(&fixture, "n1.mail").await;
    let stop = Arc::new(AtomicBool::new(false));
    let publishers = [(); 100].map(|()| {
        let session = Arc::clone(&session);
        let stop = Arc::clone(&stop);
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let result = send(&session, AmqpExchange::Events, "mail.sent").await;
                assert_eq!(result.unwrap(), Confirmation::Ack);
            }
        })
    });
    for _ in 0..by_tier(3, 15) {
        fixture.exchange("mesh.alive").await;
        send(&session, AmqpExchange::Alive, "n1").await.unwrap();
        fixture.delete("exchanges", "mesh.alive").await;
        expect_error(send(&session, AmqpExchange::Alive, "n1").await, ErrorKind::NotFound);
    }
    stop.store(true, Ordering::Relaxed);
    wait(join_all(publishers)).await.into_iter().for_each(Result::unwrap);
    assert!(session.is_open());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn concurrent_publishes_each_get_their_own_confirmation() {
    let fixture = Fixture::new().await;
    fixture.queue("quorum", json!({ "x-queue-type": "quorum" })).await;
    fixture.queue("classic", json!({ "x-max-length": 1 })).await;
    fixture.queue("full", json!({ "x-max-length": 0, "x-overflow": "reject-publish" })).await;
    let session = session(&fixture, "n1.mail").await;
    let queues = [
        ("quorum", Confirmation::Ack),
        ("missing", Confirmation::Unroutable),
        ("classic", Confirmation::Ack),
        ("full", Confirmation::Nack),
        ("unknown", Confirmation::Unroutable),
    ];
    let publishes = (0..by_tier(1_000, 10_000)).map(|number: usize| {
        let session = Arc::clone(&session);
        let (queue, expected) = queues[number % queues.len()];
        tokio::spawn(async move {
            let operation =
                if number.is_multiple_of(3) { Operation::Request } else { Operation::Publish };
            // Some messages are larger than lapin's send buffer.
            let body = vec![7; if number.is_multiple_of(23) { 100_000 } else { number % 1000 }];
            let publication =
                publication(AmqpExchange::Default, queue, body).mandatory(correlation_id());
            let publishing = session.publish(operation, deadline(), &publication);
            if number.is_multiple_of(11) {
                // Cancel at an arbitrary point.
                let _ = tokio::time::timeout(Duration::from_micros(number as u64 * 50), publishing)
                    .await;
            } else {
                assert_eq!(publishing.await.unwrap(), expected, "message {number}");
            }
        })
    });
    wait(join_all(publishes)).await.into_iter().for_each(Result::unwrap);
    assert!(session.is_open());
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn cancelled_publishes_release_the_window() {
    let fixture = Fixture::new().await;
    let session = session_with(&fixture, "n1.mail", &window(2)).await;
    for _ in 0..3 {
        send(&session, AmqpExchange::Default, "q").await.unwrap();
        for _ in 0..20 {
            let _ = send(&session, AmqpExchange::Default, "q").now_or_never();
        }
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn nack_after_a_reconnect_is_retried_until_the_timeout() {
    const SENT: &str = "mesh.events.mail.sent";
    let fixture = Fixture::new().await.with_exchanges().await;
    fixture.event_queue(json!({ "x-max-length": 0, "x-overflow": "reject-publish" })).await;
    let proxy = Proxy::start(fixture.address).await.unwrap();
    let mail = connect_with(&fixture, proxy.address(), AmqpOptions::default()).await;
    expect_error(try_append(&mail, SENT, "1").await, ErrorKind::Full);
    let mut states = mail.transport().states();
    proxy.cut().await;
    while wait(states.next()).await.unwrap().is_connected() {}
    while !wait(states.next()).await.unwrap().is_connected() {}
    expect_error(append_within(&mail, SENT, "1", Duration::from_secs(3)).await, ErrorKind::Full);
    let before = format!("{mail:?}");
    let delete_full_queue = async {
        wait_until(async || format!("{mail:?}") != before).await;
        fixture.delete("queues", "n1.mail.events").await;
    };
    tokio::join!(append(&mail, SENT, "1"), delete_full_queue);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn closed_request_channel_never_duplicates_a_request() {
    let fixture = Fixture::new().await.with_exchanges().await;
    fixture.queue("serve.mail.send", json!({})).await;
    fixture.bind("mesh.rpc", "serve.mail.send", "serve.mail.send").await;
    let session = &*session(&fixture, "n1.mail").await;
    let request = async |exchange, number: usize| {
        let publication = publication(exchange, "serve.mail.send", number.to_string());
        session.publish(Operation::Request, deadline(), &publication).await
    };
    for (exchange, number) in
        [(AmqpExchange::Rpc, 0), (AmqpExchange::Live, 0), (AmqpExchange::Rpc, 1)]
    {
        request(exchange, number).await.unwrap();
    }
    fixture.delete("exchanges", "mesh.live").await;
    let requests = (2..100).map(async |number| {
        (
            number,
            request(if number == 50 { AmqpExchange::Live } else { AmqpExchange::Rpc }, number)
                .await,
        )
    });
    let events = (0..50).map(|_| send(session, AmqpExchange::Events, "mail.sent"));
    let (requests, events) = tokio::join!(join_all(requests), join_all(events));
    assert!(events.into_iter().all(|result| result.unwrap() == Confirmation::Ack));
    let queued = fixture.drain("serve.mail.send").await;
    assert_eq!(BTreeSet::from_iter(&queued).len(), queued.len(), "{queued:?}");
    for (number, result) in requests {
        match result {
            Ok(_) => assert!(queued.contains(&number.to_string()), "{number} is not in {queued:?}"),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Disconnected, "{error}"),
        }
    }
    expect_error(request(AmqpExchange::Live, 0).await, ErrorKind::NotFound);
}

/// Uses the session in one of several ways until it fails.
async fn use_until_error(
    session: Arc<Session>,
    number: usize,
    calls: Arc<AtomicUsize>,
) -> TransportError {
    let queue = if number.is_multiple_of(3) { "missing" } else { "q" };
    loop {
        let publication =
            publication(AmqpExchange::Default, queue, "{}").mandatory(correlation_id());
        let result = match number % 8 {
            0 => session.publish(Operation::Request, deadline(), &publication).await.map(drop),
            1 => session.publishing.channel(Operation::Publish, deadline()).await.map(drop),
            2 => session.queue_info(Operation::Inspect, deadline(), "q").await.map(drop),
            _ => session.publish(Operation::Publish, deadline(), &publication).await.map(drop),
        };
        if let Err(error) = result {
            return error;
        }
        calls.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn ending_a_session_fails_all_calls_in_progress() {
    let fixture = Fixture::new().await;
    fixture.queue("q", json!({ "x-max-length": 100 })).await;
    for round in 0..by_tier(8, 32) {
        let session = session_with(&fixture, "n1.mail", &window(20)).await;
        let calls = Arc::new(AtomicUsize::new(0));
        let spawn = |number| {
            tokio::spawn(use_until_error(Arc::clone(&session), number, Arc::clone(&calls)))
        };
        let tasks: Vec<_> = (0..64).map(spawn).collect();
        wait_until(async || calls.load(Ordering::Relaxed) >= round * 20).await;
        match round % 4 {
            0 => session.publishing.abort(),
            1 => session.consuming.abort(),
            2 => session.abort("test"),
            _ => session.close(Instant::now() + Duration::from_secs(5)).await,
        }
        let expected = if round % 4 == 3 { ErrorKind::Closed } else { ErrorKind::Disconnected };
        for error in join_all(tasks).await {
            let error = error.unwrap();
            assert_eq!(error.kind(), expected, "round {round}: {error}");
        }
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn pending_confirm_fails_when_the_other_connection_is_lost() {
    let fixture = Fixture::new().await;
    let proxy = Proxy::start(fixture.address).await.unwrap();
    let endpoint =
        Endpoint::from_credential(&fixture.credential_at("n1.mail", proxy.address())).unwrap();
    let session = Session::open(1, &endpoint, &AmqpOptions::default()).await.unwrap();
    send(&session, AmqpExchange::Default, "q").await.unwrap();
    proxy.stall(Direction::ToClient);
    let abort_consuming = async { session.consuming.abort() };
    let (result, ()) = tokio::join!(send(&session, AmqpExchange::Default, "q"), abort_consuming);
    let error = expect_error(result, ErrorKind::Disconnected);
    assert!(!format!("{error:?}").contains("Heartbeat"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier"]
async fn full_tier_endless_channel_errors_do_not_interrupt_receivers() {
    let fixture = Fixture::new().await.with_exchanges().await;
    fixture.event_queue(json!({ "x-queue-type": "quorum" })).await;
    fixture.queue("serve.mail.idle", json!({})).await;
    fixture
        .add(account("n1.news").resource_permissions(".*", ".*", ".*").topic(
            "mesh.events",
            "^news\\.",
            ".*",
        ))
        .await;
    let news = &fixture.connect("n1.news").await;
    let mut deliveries = consume(news, events_of("n1_mail")).await;
    let mut subscription = subscribe(news, "acme.>").await.unwrap();
    append(news, "mesh.events.news.out", "held").await;
    let held = next(&mut deliveries, "held").await;
    let fail = async |number: usize| {
        let denied = try_append(news, &format!("mesh.events.mail.e{}", number % 50), "{}").await;
        assert_contains(&expect_error(denied, ErrorKind::Denied), "mail.");
        for tool in ["mesh.tools.mail.missing", "mesh.tools.mail.idle"] {
            expect_error(request(news, tool).await, ErrorKind::NoResponders);
        }
    };
    stream::iter(0..CHANNEL_IDS + 200).for_each_concurrent(16, fail).await;
    // A new session would have interrupted the subscription and invalidated the delivery.
    publish(news, "acme.orders", "1").await;
    assert_eq!(receive(&mut subscription).await.payload(), "1");
    ack(held).await;
    let mut calls = serve(news, "mesh.tools.news.read").await.unwrap();
    round_trip(news, "mesh.tools.news.read", &mut calls).await;
}
