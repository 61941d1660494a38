use std::future::pending;
use std::sync::Arc;

use mesh_core::json::RawJson;
use mesh_core::mx::{ErrorBody, Profile};
use mesh_core::port::{Connection, ErrorKind};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;

use super::*;
use crate::Reply;
use crate::test_network::*;

const REPLY_TOPIC: &str = "mx/1/acme.com/_reply.00000000000000000000000000000001";

type Client = LocalRequestReplyClient;

async fn client(connection: Connection, pending: usize) -> Client {
    let options = LocalOptions { pending, ..LocalOptions::default() };
    Client::new(realm("acme.com"), connection, options).await.unwrap()
}

fn spawn(client: &Client, params: &str) -> JoinHandle<Result<RawJson<'static>, LocalError>> {
    let client = client.clone();
    let params = json(params);
    tokio::spawn(async move { client.request(&path(COUNT), &params).await })
}

fn raw_request(reply_to: &str, extra: &str) -> String {
    format!(r#"{{"correlationId":"c-1","replyTo":"{reply_to}","params":[1.0]{extra}}}"#)
}

/// Serves a command whose calls each wait for a permit of the returned semaphore.
async fn gated(network: &Network, options: HostOptions) -> (Registration, Arc<Semaphore>) {
    let gate = Arc::new(Semaphore::new(0));
    let permits = Arc::clone(&gate);
    let handler = move |call: Call| {
        let permits = Arc::clone(&permits);
        async move {
            permits.acquire().await.unwrap().forget();
            Ok(call.params)
        }
    };
    (network.host(options).accept(path(COUNT), handler).await.unwrap(), gate)
}

#[tokio::test]
async fn first_reply_wins() {
    for network in Network::all_variants() {
        let mut requests = network.subscribe(COUNT_TOPIC).await;
        let call = spawn(&client(network.local.connect(), 1).await, "[7]");
        let request = next(&mut requests).await;
        let id = text(&request).split('"').nth(3).unwrap();
        let ids = format!(r#""correlationId":"{id}","replyTo":"mx/1/acme.com/_reply.{id}""#);
        assert_eq!(text(&request), format!(r#"{{{ids},"params":[7]}}"#));
        network.reply(&request, r#"{"result": 1.0}"#).await;
        network.reply(&request, r#"{"ok":false}"#).await;
        assert_eq!(call.await.unwrap().unwrap(), json("1.0"));
    }
}

#[tokio::test]
async fn request_failures_have_distinct_errors() {
    for network in Network::all_variants() {
        let connection = network.local.connect();
        let client = client(connection.clone(), 1).await;
        let fail = async |to: &str, params| client.request(&path(to), &params).await.unwrap_err();
        assert!(matches!(fail(COUNT, RawJson::NULL).await, LocalError::NoResponders { .. }));
        let _silent = network.subscribe(COUNT_TOPIC).await;
        assert!(matches!(fail(COUNT, oversized()).await, LocalError::TooLarge(_)));
        assert!(matches!(fail("a.emits.b", RawJson::NULL).await, LocalError::Plane { .. }));
        let long = format!("{}.accepts.x", "a".repeat(238));
        assert!(matches!(fail(&long, RawJson::NULL).await, LocalError::Topic(_)));
        let first = spawn(&client, "1");
        run_until_idle().await;
        assert!(matches!(fail(COUNT, RawJson::NULL).await, LocalError::Busy { limit: 1 }));
        connection.transport().close(SECOND).await;
        for error in [first.await.unwrap().unwrap_err(), fail(COUNT, RawJson::NULL).await] {
            assert!(matches!(error, LocalError::Transport(e) if e.kind() == ErrorKind::Closed));
        }
    }
    let denied = client(Network::new().restricted(&[COUNT_TOPIC], &[]), 1).await;
    assert!(matches!(spawn(&denied, "1").await.unwrap(), Err(LocalError::Denied(_))));
}

/// Timed-out and cancelled requests must not leak memory, subscriptions or timers.
#[tokio::test]
async fn timed_out_and_cancelled_requests_leave_no_state() {
    const REQUESTS: usize = 10_000;
    for network in Network::all_variants() {
        let client = client(network.local.connect(), REQUESTS).await;
        let _silent = network.subscribe(COUNT_TOPIC).await;
        let idle = network.resources().await;
        let mut calls: Vec<_> = (0..REQUESTS).map(|_| spawn(&client, "1")).collect();
        network.clock.wait_for_timers(REQUESTS).await;
        assert_eq!(client.counts().pending, REQUESTS);
        calls.drain(..100).for_each(|call| call.abort());
        network.clock.advance(5 * SECOND).await;
        for call in calls {
            assert!(matches!(call.await.unwrap(), Err(LocalError::TimedOut)));
        }
        assert_eq!((network.resources().await, client.counts().pending), (idle, 0));
    }
}

#[tokio::test]
async fn handler_receives_gateway_metadata() {
    let network = Network::new();
    let (sender, mut calls) = mpsc::unbounded_channel();
    let handler = move |call: Call| {
        sender.send(call.clone()).unwrap();
        echo(call)
    };
    let _registration = network.host(HostOptions::default()).accept(path(COUNT), handler).await;
    let mut replies = network.subscribe(REPLY_TOPIC).await;
    network.publish(COUNT_TOPIC, raw_request(REPLY_TOPIC, "")).await;
    assert!(calls.recv().await.unwrap().is_local());
    assert_eq!(
        text(&next(&mut replies).await),
        r#"{"correlationId":"c-1","ok":true,"body":[1.0]}"#
    );

    let mx = r#","_mx":{"fromRealm":"shop","incomingProfile":"matrix3","msgId":"m","principalKey":"p","traceId":"t","authenticated":true}"#;
    network.publish(COUNT_TOPIC, raw_request(REPLY_TOPIC, mx)).await;
    let [msg_id, principal_key, trace_id] = ["m", "p", "t"].map(|text| Some(text.to_owned()));
    let remote = Remote {
        realm: realm("shop"),
        profile: Profile::Matrix3,
        msg_id,
        principal_key,
        trace_id,
        authenticated: true,
    };
    assert_eq!(calls.recv().await.unwrap().remote, Some(remote));
}

#[tokio::test]
async fn handler_failures_become_error_replies() {
    let network = Network::new();
    let handler = |call: Call| {
        assert_ne!(call.params.as_str(), "0", "secret");
        async move {
            let mut error = ErrorBody::new("STOCK.NONE", "sold out");
            error.details = Some(json("[1e400]"));
            match call.params.as_str() {
                "1" => panic!("secret"),
                "2" => pending::<Reply>().await,
                "3" => Ok(oversized()),
                _ => Err(error),
            }
        }
    };
    let host = network.host(HostOptions { timeout: SECOND, ..HostOptions::default() });
    let registration = host.accept(path(COUNT), handler).await.unwrap();
    let client = client(network.local.connect(), 1).await;
    let fail = async |params| {
        let call = spawn(&client, params);
        network.clock.advance(SECOND).await;
        let Err(LocalError::Failed(error)) = call.await.unwrap() else { panic!("{params}") };
        error
    };
    let messages = [
        "the handler panicked",
        "the handler panicked",
        "the handler timed out",
        "reply too large",
    ];
    for (params, message) in ["0", "1", "2", "3"].into_iter().zip(messages) {
        assert_eq!(*fail(params).await, ErrorBody::new("MX.EDGE.HANDLER_ERROR", message));
    }
    let error = fail("4").await;
    assert_eq!((&*error.code, error.details.clone()), ("STOCK.NONE", Some(json("[1e400]"))));
    let counts = registration.counts();
    assert_eq!((counts.panicked, counts.timed_out, counts.failed), (2, 1, 1));
}

/// If a host replied to any topic, a local publisher could use it to publish to arbitrary subjects.
#[tokio::test]
async fn requests_with_foreign_reply_topics_are_ignored() {
    let network = Network::new();
    let registration = network.serve_echo().await;
    for subject in [
        &REPLY_TOPIC.replace("acme.com", "other"),
        &format!("{REPLY_TOPIC}a"),
        "mx/1/acme.com/_reply.x",
        "mx/1/acme.com/stock.accepts.empty",
        "mx/1/acme.com/_reply.accepts.empty",
        "mx/in/1/other/00",
        "public.ingress.other",
        "mesh.node.n1.declare",
    ] {
        let mut target = network.subscribe(subject).await;
        network.publish(COUNT_TOPIC, raw_request(subject, "")).await;
        assert_eq!(try_next(&mut target).await, None, "{subject}");
    }
    network.publish(COUNT_TOPIC, raw_request("a.*", "")).await;
    run_until_idle().await;
    let counts = registration.counts();
    assert_eq!((counts.foreign_reply, counts.undecodable, counts.succeeded), (8, 1, 0));
}

#[tokio::test]
async fn hosts_share_calls_only_with_queue_groups() {
    for (network, handled) in Network::all_variants().into_iter().zip([40, 80]) {
        let hosts = [network.serve_echo().await, network.serve_echo().await];
        let client = client(network.local.connect(), 1).await;
        for _ in 0..40 {
            spawn(&client, "1").await.unwrap().unwrap();
        }
        run_until_idle().await;
        let [first, second] = hosts.map(|registration| registration.counts().succeeded);
        assert!(first > 0 && second > 0 && first + second == handled, "{first} and {second}");
    }
}

#[tokio::test]
async fn calls_beyond_concurrency_and_buffer_are_counted_as_lost() {
    let network = Network::new();
    let concurrency = 3.try_into().unwrap();
    let buffer = 4.try_into().unwrap();
    let options = HostOptions { concurrency, buffer, ..HostOptions::default() };
    let (registration, gate) = gated(&network, options).await;
    for _ in 0..20 {
        network.publish(COUNT_TOPIC, raw_request(REPLY_TOPIC, "")).await;
        run_until_idle().await;
    }
    gate.add_permits(20);
    run_until_idle().await;
    assert_eq!((registration.counts().succeeded, registration.counts().lost), (3 + 4, 13));
}

#[tokio::test]
async fn host_validates_paths() {
    let network = Network::new();
    let host = network.host(HostOptions::default());
    let first = host.accept(path(COUNT), echo).await.unwrap();
    assert!(matches!(
        host.accept(path(COUNT), echo).await,
        Err(HostError::AlreadyRegistered { .. })
    ));
    drop(first);
    assert!(host.accept(path(COUNT), echo).await.is_ok());
    assert!(matches!(host.accept(path("a.emits.b"), echo).await, Err(HostError::Plane { .. })));
    assert!(matches!(host.emit(&path(COUNT), &json("1")).await, Err(HostError::Plane { .. })));
    let mut events = network.subscribe("mx/1/acme.com/front/a.emits.b").await;
    host.emit(&path("front/a.emits.b"), &json(r#"{"n": 1.50}"#)).await.unwrap();
    assert_eq!(text(&next(&mut events).await), r#"{"n": 1.50}"#);
}

#[tokio::test]
async fn close_waits_for_handlers_and_drop_cancels_them() {
    let network = Network::new();
    let (registration, gate) = gated(&network, HostOptions::default()).await;
    let client = client(network.local.connect(), 3).await;
    let calls = [spawn(&client, "1"), spawn(&client, "2")];
    run_until_idle().await;
    let closing = tokio::spawn(registration.close(SECOND));
    run_until_idle().await;
    assert!(matches!(spawn(&client, "3").await.unwrap(), Err(LocalError::NoResponders { .. })));
    gate.add_permits(1);
    network.clock.advance(5 * SECOND).await;
    assert_eq!(closing.await.unwrap(), HostReport { finished: 1, cancelled: 1 });
    let [first, second] = calls;
    assert!(first.await.unwrap().is_ok() && second.await.unwrap().is_err());

    let (registration, gate) = gated(&network, HostOptions::default()).await;
    network.publish(COUNT_TOPIC, raw_request(REPLY_TOPIC, "")).await;
    run_until_idle().await;
    drop((registration, client));
    assert_eq!((network.resources().await, Arc::strong_count(&gate)), ((0, 0, 0), 1));
}

#[tokio::test]
async fn host_and_client_resubscribe_until_connection_closes() {
    let network = Network::new();
    let local = FaultyTransport::new(network.local.connect());
    let host = ComponentHost::new(realm("acme.com"), local.connection(), HostOptions::default());
    let registration = host.accept(path(COUNT), echo).await.unwrap();
    let client = client(local.connection(), 1).await;
    local.end_subscriptions();
    run_until_idle().await;
    assert!(!registration.is_active() && registration.counts().interrupted == 1);
    network.clock.advance(SECOND).await;
    assert!(registration.is_active() && spawn(&client, "1").await.unwrap().is_ok());
    host.local().transport().close(SECOND).await;
    run_until_idle().await;
    assert!(!registration.is_active());
}

#[tokio::test]
async fn close_answers_the_calls_that_have_not_started() {
    let network = Network::new();
    let registration = network.serve_echo().await;
    let request = format!(r#"{{"correlationId":"c","replyTo":"{REPLY_TOPIC}","params":1}}"#);
    network.publish(COUNT_TOPIC, request).await;
    assert_eq!(registration.close(SECOND).await.finished, 1);
}
