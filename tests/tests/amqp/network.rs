//! Network faults and operator actions, on the RabbitMQ node that the tests share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use mesh_core::message::Headers;
use mesh_core::port::{CloseReport, Connection, ErrorKind};
use mesh_tests::amqp::*;
use mesh_tests::servers::{Direction, Proxy};
use mesh_tests::wait::{wait, wait_until};
use mesh_transport_amqp::{AmqpOptions, CredentialProvider, Endpoint, connect};
use parking_lot::Mutex;
use serde_json::json;
use tokio::runtime::{Builder, Runtime};

use crate::amqp::{EVENT, EVENT_QUEUE, StateRecorder, TOOL, options, with_event_queue};

const SHORT: Duration = Duration::from_millis(300);

/// Connects `n1.mail` through a proxy.
async fn proxied(options: AmqpOptions) -> (Fixture, Proxy, Connection) {
    let fixture = with_event_queue(Fixture::new().await).await;
    let proxy = Proxy::start(fixture.address).await.unwrap();
    let mail = fixture.connect_with("n1.mail", proxy.address(), options).await;
    (fixture, proxy, mail)
}

fn stall(proxy: &Proxy) {
    proxy.stall(Direction::ToServer);
    proxy.stall(Direction::ToClient);
}

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sdk_health_follows_the_connection() {
    let (_fixture, proxy, mail) = proxied(options()).await;
    mesh_tests::health::check_health_reporting(mail, &proxy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_survive_repeated_cuts() {
    let (events, cuts) = mesh_tests::by_tier((2_000, 4), (10_000, 10));
    let (fixture, proxy, mail) = proxied(options()).await;
    let confirmed = AtomicU32::new(0);
    let appending = stream::iter(0..events).for_each_concurrent(128, async |event| {
        append(&mail, EVENT, &event.to_string()).await;
        confirmed.fetch_add(1, Ordering::Relaxed);
    });
    let cutting = async {
        for cut in 1..=cuts {
            wait_until(async || confirmed.load(Ordering::Relaxed) >= cut * events / (cuts + 1))
                .await;
            proxy.cut().await;
        }
    };
    tokio::join!(appending, cutting);
    let stored = BTreeSet::from_iter(fixture.drain(EVENT_QUEUE).await);
    assert_eq!(stored.len(), events as usize);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_without_a_broker_fails_with_a_retryable_error() {
    let (_fixture, proxy, mail) = proxied(options()).await;
    proxy.refuse(true).await.unwrap();
    proxy.cut().await;
    let error = wait(append_within(&mail, EVENT, "1", SHORT)).await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::TimedOut), "{error}");
    assert!(error.is_retryable() && error.subject() == Some(EVENT), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_heartbeats_cause_a_reconnect() {
    let heartbeat = Duration::from_secs(2);
    let (fixture, proxy, mail) = proxied(AmqpOptions { heartbeat, ..options() }).await;
    let states = StateRecorder::new(&mail);
    stall(&proxy);
    expect_error(append_within(&mail, EVENT, "1", SHORT).await, ErrorKind::TimedOut);
    states.wait_for_disconnect("heartbeat").await;
    proxy.resume();
    append(&mail, EVENT, "2").await;
    // The outcome of the first append is unknown.
    assert_eq!(fixture.drain(EVENT_QUEUE).await.last().unwrap(), "2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flush_covers_acks_sent_after_the_stream_was_dropped() {
    let (fixture, proxy, mail) = proxied(options()).await;
    append(&mail, EVENT, "1").await;
    let delivery = next(&mut consume(&mail, events_of("n1_mail")).await, "1").await;
    flush(&mail).await;
    stall(&proxy);
    ack(delivery).await;
    for _ in 0..5 {
        expect_error(mail.transport().flush(Duration::from_millis(50)).await, ErrorKind::TimedOut);
    }
    proxy.resume();
    flush(&mail).await;
    mail.transport().close(TIMEOUT).await;
    assert_eq!(fixture.drain(EVENT_QUEUE).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn close_completes_pending_appends_before_the_runtime_stops() {
    const COUNT: usize = 500;
    let fixture = with_event_queue(Fixture::new().await).await;
    let endpoint = Endpoint::from_credential(&fixture.credential("n1.mail")).unwrap();
    let runtime = runtime();
    let report = runtime.spawn(async move {
        let mail = connect(endpoint, options()).await.unwrap();
        let mut appends: Vec<_> = (0..COUNT).map(|_| Box::pin(append(&mail, EVENT, "1"))).collect();
        appends.retain_mut(|append| append.now_or_never().is_none());
        tokio::join!(mail.transport().close(TIMEOUT), join_all(appends)).0
    });
    let report = report.await.unwrap();
    runtime.shutdown_background();
    assert!(report.flushed > 0 && report.lost == 0, "{report:?}");
    assert_eq!(fixture.drain(EVENT_QUEUE).await.len(), COUNT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn close_with_a_silent_broker_reports_lost_messages() {
    let (_fixture, proxy, mail) = proxied(options()).await;
    append(&mail, EVENT, "1").await;
    stall(&proxy);
    let closing = wait(mail.transport().close(SHORT));
    let (appended, report) = tokio::join!(biased; try_append(&mail, EVENT, "2"), closing);
    assert_eq!((report.flushed, report.lost), (0, 1), "{report:?}");
    expect_error(appended, ErrorKind::Closed);
    assert_eq!(mail.transport().close(TIMEOUT).await, CloseReport::default());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_from_another_runtime_fail_when_the_connections_runtime_stops() {
    let (fixture, proxy, _) = proxied(options()).await;
    let mut calls = serve(&fixture.connect("n1.mail").await, TOOL).await.unwrap();
    let endpoint =
        Endpoint::from_credential(&fixture.credential_at("n1.mail", proxy.address())).unwrap();
    let runtime = runtime();
    let caller = runtime.spawn(connect(endpoint, options())).await.unwrap().unwrap();
    let (reply, appended) = tokio::join!(request(&caller, TOOL), async {
        let _call = receive(&mut calls).await;
        stall(&proxy);
        let stop = async { runtime.shutdown_background() };
        tokio::join!(biased; try_append(&caller, EVENT, "1"), stop).0
    });
    expect_error(reply, ErrorKind::Closed);
    expect_error(appended, ErrorKind::Closed);
    wait(caller.transport().close(TIMEOUT)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_arrive_after_the_first_requests_runtime_stops() {
    let fixture = Fixture::new().await.with_exchanges().await;
    let mail = fixture.connect("n1.mail").await;
    let runtime = runtime();
    let mut calls = serve(&mail, TOOL).await.unwrap();
    let caller = mail.clone();
    runtime.spawn(async move { request(&caller, TOOL).await });
    let _first = receive(&mut calls).await;
    let (reply, ()) = tokio::join!(request(&mail, TOOL), async {
        let second = receive(&mut calls).await;
        tokio::task::spawn_blocking(move || drop(runtime)).await.unwrap();
        second.reply(Headers::default(), "pong".into()).await.unwrap();
    });
    assert_eq!(reply.unwrap().payload(), "pong");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_keeps_its_timeout_behind_a_slower_one() {
    let (_fixture, proxy, mail) = proxied(options()).await;
    stall(&proxy);
    // The first subject waits for the lookup channel, the second for the reply queue.
    for subject in [TOOL, "mesh.ask.n1.status"] {
        tokio::select! {
            biased;
            reply = request(&mail, subject) => panic!("{reply:?}"),
            reply = request_within(&mail, subject, SHORT) => expect_error(reply, ErrorKind::TimedOut),
        };
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_closed_by_an_operator_is_reported_and_replaced() {
    let fixture = with_event_queue(Fixture::new().await).await;
    let mail = fixture.connect("n1.mail").await;
    let _calls = serve(&mail, TOOL).await.unwrap();
    let states = StateRecorder::new(&mail);
    let management = fixture.host.management();
    // The management API lists connections with a delay.
    let two_connections_except = async |old: &[String]| loop {
        let all = management.get(&["vhosts", fixture.host.name(), "connections"]).await.unwrap();
        let names = all.as_array().unwrap().iter().map(|it| it["name"].as_str().unwrap());
        let names = Vec::from_iter(names.map(String::from));
        if names.len() == 2 && !names.iter().any(|name| old.contains(name)) {
            break names;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let old = wait(two_connections_except(&[])).await;
    management.delete(&["connections", &old[0]]).await.unwrap();
    states.wait_for_disconnect("CONNECTION_FORCED").await;
    states.wait_for_reconnect().await;
    append(&mail, EVENT, "1").await;
    // The client closes the other old connection itself. No subscription may keep it open.
    wait(two_connections_except(&old)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_user_reconnects_with_a_new_credential() {
    let fixture = with_event_queue(Fixture::new().await).await;
    let user = format!("n1.deleted{}", std::process::id());
    fixture.add(account(&user).all_permissions()).await;
    let current = Arc::new(Mutex::new(fixture.credential(&user)));
    let shared = Arc::clone(&current);
    let provider = CredentialProvider::from_fn(move || Endpoint::from_credential(&shared.lock()));
    let mail = connect(provider, options()).await.unwrap();
    let states = StateRecorder::new(&mail);
    let management = fixture.host.management();
    management.delete(&["users", &user]).await.unwrap();
    states.wait_for_disconnect(&format!("user '{user}' is deleted")).await;
    states.wait_for_disconnect("rejected the login").await;

    management.put(&["users", &user], &json!({ "password": "new", "tags": "" })).await.unwrap();
    fixture.put("permissions", &user, json!({ "configure": "", "write": ".*", "read": "" })).await;
    let error = append_within(&mail, EVENT, "denied", SHORT).await.unwrap_err();
    assert_contains(&error, "rejected the login");
    assert!(!format!("{error:?}").contains(&password(&user)), "{error:?}");
    *current.lock() = credential(&fixture.host.url_for(&user, "new"), &fixture.fingerprint, &user);
    append(&mail, EVENT, "1").await;
    assert_eq!(fixture.drain(EVENT_QUEUE).await, ["1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_virtual_host_is_reported_with_the_brokers_reason() {
    let fixture = with_event_queue(Fixture::new().await).await;
    let mut clients = Vec::new();
    for _ in 0..4 {
        let mail = fixture.connect_with("n1.mail", fixture.address, options()).await;
        let subscription = subscribe(&mail, "acme.>").await.unwrap();
        clients.push((
            StateRecorder::new(&mail),
            subscription,
            consume(&mail, events_of("n1_mail")).await,
        ));
    }
    let name = fixture.host.name();
    fixture.host.management().delete(&["vhosts", name]).await.unwrap();
    for (states, ..) in &clients {
        // The broker closes each connection twice, as "deleted" and as "down", in either order.
        // Under load it sometimes closes one with an internal error first.
        // From 4.4.2, the loss of the user's permissions can come before those.
        let deleted = format!("CONNECTION_FORCED - vhost '{name}' is ");
        let reasons = [&deleted, "INTERNAL_ERROR", "CONNECTION_FORCED - permissions of user"];
        wait_until(async || reasons.iter().any(|reason| states.was_disconnected(reason))).await;
        states.wait_for_disconnect(&format!("vhost {name} not found")).await;
    }
}

#[tokio::test]
async fn call_after_a_suspension_waits_until_the_dropped_connection_is_replaced() {
    let heartbeat = Duration::from_secs(2);
    let (fixture, proxy, caller) = proxied(AmqpOptions { heartbeat, ..options() }).await;
    let mut calls = serve(&fixture.connect("n1.mail").await, TOOL).await.unwrap();
    round_trip(&caller, TOOL, &mut calls).await;
    stall(&proxy);
    // This blocks the runtime's only thread.
    std::thread::sleep(heartbeat + Duration::from_millis(10));
    let repair = async {
        caller.transport().states().any(async |state| !state.is_connected()).await;
        proxy.cut().await;
        proxy.resume();
    };
    tokio::join!(round_trip(&caller, TOOL, &mut calls), repair);
}
