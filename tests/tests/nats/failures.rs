//! Failure records and the server's advisories.

use mesh_core::dead_letter::{DeadLetter, DeadLetterReason, FailureRecord};
use mesh_core::port::{ConsumeOptions, Position, Reason};
use mesh_core::topology::{StreamName, Topology};
use mesh_testkit::fixtures::{self, consumer_spec, with_stream};
use mesh_tests::harness::nats::forward_dead_letters;

use crate::nats::fixture::*;

/// Creates the streams, with room for one message on each subject of `ADVISORIES`.
async fn start() -> (Fixture, Client) {
    let fixture = Fixture::start().await;
    let controller = controller(fixture.address()).await;
    let topology = with_stream(Topology::new(), StreamName::Advisories, |advisories| {
        advisories.max_messages_per_subject = Some(1);
    });
    controller.require_log().unwrap().assert(&topology).await.unwrap();
    (fixture, controller)
}

/// Waits for a message in `ADVISORIES`.
async fn record(controller: &Client, sequence: u64) -> FailureRecord {
    let administration = controller.require_log().unwrap();
    let read = || administration.read(StreamName::Advisories, Position::Sequence(sequence));
    wait_until(async || read().await.unwrap().is_some()).await;
    FailureRecord::parse(&read().await.unwrap().unwrap().message).unwrap()
}

#[tokio::test]
async fn refused_record_can_be_repeated_and_replaces_the_advisory() {
    let (fixture, controller) = start().await;
    let client = fixture.connect("mail").await;
    let mut events = client.consume(fixture.consumer_config, 10).await;
    for id in 1..=3 {
        client.append(id).await;
    }
    let first = next(&mut events).await;
    let second = next(&mut events).await;
    let reason = Reason::max_attempts("no such account").with_attempts(10);
    // A repeated call stores no second record, which the full subject would refuse.
    for _ in 0..2 {
        first.record_failure(&reason).await.unwrap();
    }
    first.terminate(reason.clone()).await.unwrap();
    assert_eq!(second.record_failure(&reason).await.unwrap_err().kind(), ErrorKind::Full);
    assert_eq!(fixture.backlog(&client).await, 2);

    controller.require_log().unwrap().delete(StreamName::Advisories, 1).await.unwrap();
    second.record_failure(&reason).await.unwrap();
    second.terminate(reason.clone()).await.unwrap();
    let consumer = consumer().consumer;
    let expected = FailureRecord { consumer, sequence: 2, deliveries: 1, reason: Some(reason) };
    assert_eq!(record(&controller, 2).await, expected);

    // Only the termination without a record causes an advisory.
    next(&mut events).await.terminate(Reason::new("unrecorded")).await.unwrap();
    assert_eq!(record(&controller, 3).await.sequence, 3);
    assert_eq!(fixture.backlog(&client).await, 0);
}

#[tokio::test]
async fn event_with_an_invalid_subject_is_terminated_and_dead_lettered() {
    let (fixture, controller) = start().await;
    let _maintenance = forward_dead_letters((*controller).clone(), Topology::new()).unwrap();
    let client = fixture.connect("mail").await;
    let mut events = client.consume(fixture.consumer_config, 10).await;
    let mut raw = fixture.raw(USER).await;
    raw.publish("mesh.events.mail.\u{1}", None, &[], b"invalid").await.unwrap();
    assert!(matches!(next_error(&mut events).await, ReceiveError::Lagged { lost: 1 }));
    assert_eq!(fixture.backlog(&client).await, 0);

    let administration = controller.require_log().unwrap();
    let read = || administration.read(StreamName::EventsDead, Position::Sequence(1));
    wait_until(async || read().await.unwrap().is_some()).await;
    let stored = read().await.unwrap().unwrap().message;
    assert_eq!(payload_text(&stored), "invalid");
    assert_eq!(DeadLetter::parse(&stored).unwrap().reason, DeadLetterReason::Undecodable);
}

#[tokio::test]
async fn longest_reasons_and_names_fit_into_the_stream() {
    let (fixture, controller) = start().await;
    let longest = fixtures::consumer(StreamName::Events, &format!("{0}_{0}", "x".repeat(63)));
    let spec = consumer_spec(longest.clone(), &[EVENT], NEVER);
    let topology = Topology::new().with_consumer(spec);
    controller.require_log().unwrap().assert(&topology).await.unwrap();
    let client = fixture.connect("mail").await;
    let consuming = client.streams().unwrap().consume(longest, ConsumeOptions::default());
    let mut events = consuming.await.unwrap();

    // The server escapes `<` as six bytes, and the record escapes `"` as two.
    for (sequence, character, recorded, kept) in [(1, "<", false, 256), (2, "\"", true, 512)] {
        client.append(sequence).await;
        let delivery = next(&mut events).await;
        let reason = Reason::new(character.repeat(512));
        if recorded {
            delivery.record_failure(&reason).await.unwrap();
        }
        delivery.terminate(reason).await.unwrap();
        let stored = record(&controller, sequence).await.reason;
        assert_eq!(stored, Some(Reason::new(character.repeat(kept))));
    }
}

#[tokio::test]
async fn deliveries_outlive_their_stream_and_a_reconnect() {
    let (fixture, controller) = start().await;
    let (proxy, client) = fixture.connect_proxied(options()).await;
    let mut held = Vec::new();
    for id in 1..=3 {
        let mut events = client.consume(fixture.consumer_config, 10).await;
        client.append(id).await;
        held.push(next(&mut events).await);
        drop(events);
        client.flush().await;
    }
    client.reconnect_after(proxy.cut()).await;
    assert_eq!(client.counter("subscriptions"), 0);
    for delivery in &held {
        delivery.progress().await.unwrap();
    }

    let mut events = client.consume(fixture.consumer_config, 10).await;
    let [acked, failed, retried] = <[_; 3]>::try_from(held).unwrap();
    acked.ack().await.unwrap();
    failed.record_failure(&Reason::new("failed")).await.unwrap();
    failed.terminate(Reason::new("failed")).await.unwrap();
    assert_eq!(record(&controller, 1).await.sequence, 2);
    retried.nak(Some(Duration::from_millis(10))).await.unwrap();
    next(&mut events).await.ack().await.unwrap();
    assert_eq!(fixture.backlog(&client).await, 0);
    with_timeout(wait_until(async || client.counter("consumers") == 1)).await;
    assert_eq!(client.counter("subscriptions"), 1);
}
