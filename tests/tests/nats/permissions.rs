//! Matching the server's asynchronous denials to the calls that caused them.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, TryFutureExt, stream};
use mesh_core::port::PublishOptions;
use mesh_testkit::fixtures::{message, module, subject};

use crate::nats::fixture::*;

const CALLS: usize = 1000;
const INBOX: &str = "_INBOX.mail.n1.>";
const TOOLS: &str = "mesh.tools.good.>";
const EVENTS: &str = "mesh.events.good.>";

async fn start(publish: &[&str], subscribe: &[&str]) -> (Fixture, Client) {
    let fixture =
        Fixture::with_config(restricted(publish, subscribe), consumer_config(NEVER)).await;
    let client = fixture.connect_restricted().await;
    (fixture, client)
}

/// Makes concurrent calls that alternate between allowed and denied subjects below `prefix`.
async fn assert_denials_match(
    prefix: &str,
    call: impl AsyncFn(&str) -> Result<(), TransportError>,
) {
    let check = async |number: usize| {
        let subject = format!("{prefix}.{}.t{number}", ["good", "bad"][number % 2]);
        let error = call(&subject).await.err();
        let expected = (number % 2 == 1).then_some((ErrorKind::Denied, Some(subject.as_str())));
        assert_eq!(
            error.as_ref().map(|error| (error.kind(), error.subject())),
            expected,
            "{subject}"
        );
    };
    stream::iter(0..CALLS).for_each_concurrent(300, check).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_denials_fail_their_own_calls() {
    let (fixture, client) = start(&[TOOLS, EVENTS], &[INBOX, TOOLS]).await;
    assert_denials_match("mesh.tools", async |subject| client.publish(subject, "").await).await;
    assert_denials_match("mesh.tools", async |subject| client.subscribe(subject).await.map(drop))
        .await;
    assert_denials_match("mesh.events", async |subject| {
        client.try_append(subject, subject, TIMEOUT).await.map(drop)
    })
    .await;
    assert_eq!(stored_count(fixture.address()).await, CALLS as u64 / 2);

    let calls = fixture.connect("good").await.serve(TOOLS).await;
    tokio::spawn(calls.for_each(|call| reply(call.unwrap()).map(Result::unwrap)));
    assert_denials_match("mesh.tools", async |subject| {
        client.request(subject, TIMEOUT).await.map(drop)
    })
    .await;
    assert_eq!(client.counter("unmatched_denials"), 0);
}

#[tokio::test]
async fn denied_replies_are_reported_to_the_responder_before_close_ends_it() {
    let (fixture, responder) = start(&["_INBOX.good.>"], &[INBOX, TOOL]).await;
    let mut calls = responder.serve(TOOL).await;
    let caller = fixture.connect("crm").await;
    let mut replies = caller.subscribe("_INBOX.good.>").await.unwrap();
    let inbox = |n: usize| format!("_INBOX.{}.n1.mail.{n:032x}", ["good", "bad"][n % 2]);
    let mut received = Vec::new();
    for number in 0..200 {
        let request = message(TOOL, "").with_reply(subject(&inbox(number)));
        caller.transport().publish(request, <_>::default()).await.unwrap();
        received.push(next(&mut calls).await);
    }
    for call in received {
        reply(call).await.unwrap();
    }
    assert_eq!(responder.close().await.lost, 0);
    let denied = calls.map(|item| match item {
        Err(ReceiveError::ReplyFailed { error, .. }) => error.subject().unwrap().to_owned(),
        other => panic!("{other:?}"),
    });
    let expected: BTreeSet<_> = (1..200).step_by(2).map(inbox).collect();
    assert_eq!(denied.collect::<BTreeSet<_>>().await, expected);
    for _ in 0..100 {
        next(&mut replies).await;
    }
}

#[tokio::test]
async fn revoked_permission_is_counted_and_fails_later_calls() {
    let (fixture, client) = start(&[TOOLS, EVENTS], &[INBOX]).await;
    let tool = "mesh.tools.good.open";
    let event = "mesh.events.good.open";
    client.publish(tool, "").await.unwrap();
    client.try_append(event, "allowed", TIMEOUT).await.unwrap();
    fixture.server.reload(restricted(&["none"], &[INBOX])).await.unwrap();

    // The subject was allowed before, so this publish does not wait for the server.
    client.publish(tool, "").await.unwrap();
    client.flush().await;
    assert_eq!(client.counter("unmatched_denials"), 1);
    assert_eq!(client.publish(tool, "").await.unwrap_err().kind(), ErrorKind::Denied);
    // These denials would overflow the event channel of async-nats.
    for result in join_all((0..CALLS).map(|_| client.try_append(event, "denied", TIMEOUT))).await {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Denied);
    }
}

#[tokio::test]
async fn connection_survives_a_flood_of_denied_acks() {
    let subscribe = [INBOX, "mesh.deliver.EVENTS.n1_mail.>"];
    let config = restricted(&["$JS.>", TOOLS], &subscribe);
    let fixture = Fixture::with_config(config, consumer_config(NEVER)).await;
    let endpoint = login(fixture.address(), module("n1", "mail"), "restricted", PASSWORD);
    let client = Client::new(endpoint, options()).await;
    let events = client.consume(fixture.consumer_config, 1000).await;
    let publisher = fixture.connect("crm").await;
    join_all((0..500).map(|id| publisher.append(id))).await;
    let held: Vec<_> = events.take(500).collect().await;
    fixture.server.reload(restricted(&[TOOLS], &subscribe)).await.unwrap();
    for delivery in held {
        delivery.unwrap().ack().await.unwrap();
    }
    client.publish("mesh.tools.good.open", "").await.unwrap();
}

#[tokio::test]
async fn user_without_an_inbox_can_publish_but_not_request() {
    let (_fixture, client) = start(&[TOOLS], &[TOOLS]).await;
    let mut messages = client.subscribe(TOOLS).await.unwrap();
    client.publish("mesh.tools.good.open", "allowed").await.unwrap();
    assert_eq!(payload_text(&next(&mut messages).await), "allowed");
    assert_eq!(
        client.publish("mesh.tools.bad.open", "").await.unwrap_err().kind(),
        ErrorKind::Denied
    );
    let error = client.request("mesh.tools.good.open", TIMEOUT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied);
}

#[tokio::test]
async fn subscription_limit_fails_only_the_excess_subscriptions() {
    let fixture =
        Fixture::with_config(config().with("max_subscriptions: 3"), consumer_config(NEVER)).await;
    let client = fixture.connect("mail").await;
    // The connection's reply inbox uses one of the three permitted subscriptions.
    let mut subscriptions =
        vec![client.subscribe(TOOL).await.unwrap(), client.subscribe(TOOL).await.unwrap()];
    for concurrent in [1, 1, 20] {
        for result in join_all((0..concurrent).map(|_| client.subscribe(TOOL))).await {
            assert_eq!(result.unwrap_err().kind(), ErrorKind::Broker);
        }
        client.flush().await;
    }
    client.reconnect_after(fixture.server.restart()).await.unwrap();
    client.publish(TOOL, "").await.unwrap();
    for messages in &mut subscriptions {
        assert!(matches!(next_error(messages).await, ReceiveError::Interrupted));
        next(messages).await;
    }
    subscriptions.pop();
    client.flush().await;
    client.subscribe(TOOL).await.unwrap();
}

/// Once a task has used up its cooperative scheduling budget, tokio reports ready channels as
/// pending.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outcomes_do_not_depend_on_the_task_budget() {
    use ErrorKind::{Denied, NoResponders};
    let (_fixture, client) = start(&[TOOLS], &[INBOX, TOOLS]).await;
    let present = "mesh.tools.good.here";
    let absent = "mesh.tools.good.x";
    let denied = "mesh.tools.bad.x";
    let _subscription = client.subscribe(present).await.unwrap();
    let checked = |subject| {
        let options = PublishOptions { require_receiver: true, timeout: TIMEOUT, ..<_>::default() };
        client.transport().publish(message(subject, ""), options)
    };
    for budget in 1..30 {
        for (mut call, expected) in [
            (client.publish(denied, "").boxed(), Some(Denied)),
            (checked(present), None),
            (checked(denied), Some(Denied)),
            (checked(absent), Some(NoResponders)),
            (client.request(denied, TIMEOUT).map_ok(drop).boxed(), Some(Denied)),
            (client.request(absent, TIMEOUT).map_ok(drop).boxed(), Some(NoResponders)),
            (client.subscribe(denied).map_ok(drop).boxed(), Some(Denied)),
            (client.transport().flush(TIMEOUT), None),
        ] {
            let starved = std::future::poll_fn(|context| {
                for _ in budget..128 {
                    let _ = std::pin::pin!(tokio::task::consume_budget()).poll(context);
                }
                call.poll_unpin(context)
            });
            assert_eq!(starved.await.err().map(|error| error.kind()), expected, "budget {budget}");
        }
    }
}
