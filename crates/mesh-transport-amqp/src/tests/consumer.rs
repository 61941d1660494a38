use futures_util::StreamExt as _;
use futures_util::future::{join_all, select_all};
use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::port::{AppendOptions, Connection, ConsumeOptions, Deliveries};
use mesh_core::topology::{ConsumerConfig, StreamName};
use mesh_tests::servers::Proxy;

use super::*;
use crate::lock::{Attempt, Lock};

const SOLD: &str = "mesh.events.mail.sold";

/// Declares a topology in which `n1.mail` consumes `pattern`, and returns the controller.
async fn set_up(pattern: &str) -> (Fixture, Connection) {
    let fixture = Fixture::new().await;
    let controller = fixture.connect_new("substrate").await;
    let topology = topology(&["mail"], pattern).with_node(&fixtures::node("n1"));
    let drift = controller.administration().unwrap().assert(&topology).await;
    assert_eq!(drift.unwrap(), []);
    (fixture, controller)
}

async fn mail_consumer(fixture: &Fixture) -> (Connection, Deliveries) {
    let mail = fixture.connect("n1.mail").await;
    let deliveries = consume(&mail, events_of("n1_mail")).await;
    (mail, deliveries)
}

async fn dead_letters(controller: &Connection) -> Deliveries {
    consume(controller, fixtures::consumer(StreamName::EventsDead, "controller")).await
}

fn forged_death(queue: &str, reason: &str) -> AMQPValue {
    array(AMQPValue::FieldTable(table([
        ("queue", text(queue)),
        ("reason", text(reason)),
        ("exchange", text("mesh.events")),
        ("count", AMQPValue::LongLongInt(7)),
        ("time", AMQPValue::Timestamp(1)),
        ("routing-keys", array(text("vault.opened"))),
    ])))
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn dead_letter_ignores_forged_headers() {
    let (fixture, controller) = set_up("mail.>").await;
    let mut dead = dead_letters(&controller).await;
    let (mail, mut deliveries) = mail_consumer(&fixture).await;
    let raw = RawClient::connect(&fixture, "n1.mail").await;
    let start = mail.clock().now();
    for death in [
        forged_death("n1.crm.events", "delivery_limit"),
        forged_death("n1.mail.events", "rejected"),
        text("not an array"),
    ] {
        let headers = table([
            ("x-event-id", text("e-1")),
            ("x-death", death),
            ("x-first-death-queue", text("n1.vault.events")),
            ("x-first-death-reason", text("expired")),
            ("X-Dead-Consumer", text("n1_vault")),
            ("x-dead-error", text("forged")),
        ]);
        raw.publish("mesh.events", "mail.sold", sent_by("n1.mail").with_headers(headers)).await;
        expect_refused(&mut deliveries, "mail.sold", RefusalReason::MissingUserId).await;
        let delivery = next(&mut dead, "raw").await;
        let letter = DeadLetter::parse(delivery.message()).unwrap();
        assert_eq!(letter.subject.unwrap().as_str(), SOLD);
        assert_eq!(
            (letter.consumer, letter.reason),
            (events_of("n1_mail"), DeadLetterReason::Rejected)
        );
        assert_eq!((letter.sequence, letter.deliveries, letter.error), (None, None, None));
        // The broker records whole seconds.
        assert!(letter.time.as_millis() >= start.as_millis() - 1000);
        let replay = DeadLetter::replay(delivery.message(), 1).unwrap();
        assert_eq!(replay.subject().as_str(), "mesh.replay.n1_mail.mail.sold");
        let headers = Vec::from_iter(replay.headers().iter());
        assert_eq!(headers, [("x-event-id", "e-1"), ("x-replay-id", "1")]);
        ack(delivery).await;
    }

    // A message that is appended to the dead-letter stream directly keeps its headers.
    let (name, value) = fixtures::header("x-dead-reason", "undecodable");
    let direct = message("mesh.events.dead", "direct").with_header(name, value);
    controller.streams().unwrap().append(direct, AppendOptions::default()).await.unwrap();
    let delivery = next(&mut dead, "direct").await;
    assert_eq!(delivery.message().subject().as_str(), "mesh.events.dead");
    assert_eq!(delivery.message().headers().value("x-dead-reason"), Some("undecodable"));
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn dead_letter_of_another_sender_is_unverifiable() {
    let (fixture, controller) = set_up("mail.>").await;
    let mut dead = dead_letters(&controller).await;
    let raw = RawClient::connect(&fixture, "n1.mail").await;
    let death = table([("x-death", forged_death("n1.mail.events", "maxlenbytes"))]);
    for (key, reason) in [("mail.sold", "aged-out"), ("shop.sold", "unverifiable")] {
        raw.publish("mesh.events.dead", key, sent_by("n1.mail").with_headers(death.clone())).await;
        let letter = next(&mut dead, "raw").await;
        assert_eq!(letter.message().headers().value("x-dead-reason"), Some(reason));
        ack(letter).await;
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn dead_letter_survives_more_requeues_than_the_default_delivery_limit() {
    let (_fixture, controller) = set_up("mail.>").await;
    let mut dead = dead_letters(&controller).await;
    append(&controller, "mesh.events.dead", "kept").await;
    for _ in 0..25 {
        next(&mut dead, "kept").await.nak(None).await.unwrap();
    }
    ack(next(&mut dead, "kept").await).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn message_without_user_id_is_refused_and_dead_lettered() {
    let (fixture, controller) = set_up("mail.>").await;
    let mut dead = dead_letters(&controller).await;
    let (mail, mut deliveries) = mail_consumer(&fixture).await;
    let raw = RawClient::connect(&fixture, "n1.mail").await;
    raw.publish("mesh.events", "mail.sold", BasicProperties::default()).await;
    expect_refused(&mut deliveries, "mail.sold", RefusalReason::MissingUserId).await;
    let letter = next(&mut dead, "raw").await;
    assert_eq!(letter.message().headers().value("x-dead-reason"), Some("rejected"));
    assert_eq!(letter.message().headers().value("x-dead-consumer"), Some("n1_mail"));
    assert_contains(&format!("{:?}", mail.transport()), "refused: 1");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn event_routed_by_cc_keeps_its_own_subject() {
    let (fixture, _controller) = set_up("mail.sold").await;
    let mail = fixture.connect("n1.mail").await;
    let mut deliveries = try_consume(&mail, events_of("n1_mail"), &[SOLD]).await.unwrap();
    let raw = RawClient::connect(&fixture, "n1.mail").await;
    let copied = sent_by("n1.mail").with_headers(table([("CC", array(text("mail.sold")))]));
    raw.publish("mesh.events", "mail.opened", copied).await;
    let delivery = next(&mut deliveries, "raw").await;
    assert_eq!(delivery.message().subject().as_str(), "mesh.events.mail.opened");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn wide_binding_discards_replays_for_other_consumers() {
    let (fixture, controller) = set_up("*.>").await;
    let (mail, mut deliveries) = mail_consumer(&fixture).await;
    append(&controller, "mesh.replay.n1_crm.mail.sold", "other").await;
    append(&controller, "mesh.replay.n1_mail.mail.sold", "own").await;
    let own = next(&mut deliveries, "own").await;
    assert_eq!(own.message().subject().as_str(), "mesh.replay.n1_mail.mail.sold");
    ack(own).await;
    assert_eq!(mail.transport().close(TIMEOUT).await.lost, 0);
    assert_eq!(fixture.drain("n1.mail.events").await, [""; 0]);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn control_consumer_reads_all_its_queues() {
    let (fixture, controller) = set_up("mail.>").await;
    let host = fixture.connect_new("host.n1").await;
    let mut deliveries =
        consume(&controller, fixtures::consumer(StreamName::Control, "controller")).await;
    // The controller's user name identifies no node, so the receiver cannot derive a subject for
    // its control message.
    append(&controller, "mesh.control.enrol", "?").await;
    expect_refused(&mut deliveries, "control", RefusalReason::Malformed).await;
    for subject in ["mesh.control.n1.report", "mesh.control.built"] {
        append(&host, subject, "1").await;
        let delivery = receive(&mut deliveries).await;
        assert_eq!(delivery.message().subject().as_str(), subject);
        ack(delivery).await;
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn classic_queue_ignores_a_forged_delivery_count() {
    let fixture = Fixture::new().await.with_exchanges().await;
    fixture.event_queue(json!({})).await;
    let (_mail, mut deliveries) = mail_consumer(&fixture).await;
    let forged =
        sent_by("n1.mail").with_headers(table([("x-delivery-count", AMQPValue::LongLongInt(77))]));
    RawClient::connect(&fixture, "n1.mail").await.publish("mesh.events", "mail.sold", forged).await;
    for count in [1, 2, 2] {
        let delivery = next(&mut deliveries, "raw").await;
        assert_eq!(delivery.info().delivery_count, count);
        delivery.nak(None).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn consumer_follows_a_recreated_queue_and_ends_with_a_deleted_one() {
    // RabbitMQ 3.10 does not notify the consumer of a quorum queue that is recreated quickly.
    let fixture = Fixture::new().await.with_exchanges().await;
    fixture.event_queue(json!({})).await;
    let (mail, mut deliveries) = mail_consumer(&fixture).await;
    append(&mail, SOLD, "1").await;
    let stale = next(&mut deliveries, "1").await;
    fixture.delete("queues", "n1.mail.events").await;
    fixture.event_queue(json!({})).await;
    append(&mail, SOLD, "2").await;
    ack(next(&mut deliveries, "2").await).await;
    expect_error(stale.ack().await, ErrorKind::Disconnected);

    fixture.delete("queues", "n1.mail.events").await;
    let ReceiveError::Ended(error) = receive_error(&mut deliveries).await else { panic!() };
    assert_eq!((error.kind(), error.subject()), (ErrorKind::NotFound, Some("EVENTS/n1_mail")));
    assert_contains(&error, "n1.mail.events");
    assert!(wait(deliveries.next()).await.is_none());
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn lost_session_redelivers_and_close_reports_unconfirmed_acks() {
    let (fixture, _controller) = set_up("mail.>").await;
    let proxy = Proxy::start(fixture.address).await.unwrap();
    let mail = connect_with(&fixture, proxy.address(), AmqpOptions::default()).await;
    let mut deliveries = consume(&mail, events_of("n1_mail")).await;
    for body in ["confirmed", "unconfirmed", "held"] {
        append(&mail, SOLD, body).await;
    }
    ack(next(&mut deliveries, "confirmed").await).await;
    flush(&mail).await;
    ack(next(&mut deliveries, "unconfirmed").await).await;
    let stale = next(&mut deliveries, "held").await;
    proxy.cut().await;
    let mut redelivered = receive(&mut deliveries).await;
    if redelivered.message().payload() == "unconfirmed" {
        ack(redelivered).await;
        redelivered = receive(&mut deliveries).await;
    }
    assert_eq!(
        (&redelivered.message().payload()[..], redelivered.info().delivery_count),
        (&b"held"[..], 2)
    );
    expect_error(stale.ack().await, ErrorKind::Disconnected);
    ack(redelivered).await;
    assert_eq!(mail.transport().close(TIMEOUT).await.lost, 1);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn delayed_nak_outlives_its_stream_and_close_counts_it_with_prefetched_deliveries() {
    let (fixture, controller) = set_up("mail.>").await;
    let (mail, mut deliveries) = mail_consumer(&fixture).await;
    for body in ["delayed", "prefetched", "prefetched"] {
        append(&mail, SOLD, body).await;
    }
    next(&mut deliveries, "delayed").await.nak(Some(5 * TIMEOUT)).await.unwrap();
    let admin = controller.administration().unwrap();
    let pending =
        async || admin.inspect_consumer(&events_of("n1_mail")).await.unwrap().unwrap().pending;
    wait(async { while pending().await > 0 {} }).await;
    drop(deliveries);
    flush(&mail).await;
    let (_other, mut deliveries) = mail_consumer(&fixture).await;
    for _ in 0..2 {
        ack(next(&mut deliveries, "prefetched").await).await;
    }
    assert_eq!(mail.transport().close(TIMEOUT).await.released, 3);
    ack(next(&mut deliveries, "delayed").await).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn waiting_deliveries_renew_the_prefetch_on_demand_and_up_to_the_limit() {
    for queue_type in ["quorum", "classic"] {
        let fixture = Fixture::new().await.with_exchanges().await;
        fixture.event_queue(json!({ "x-queue-type": queue_type })).await;
        let mail = fixture.connect("n1.mail").await;
        for number in 0..8 {
            append(&mail, SOLD, &number.to_string()).await;
        }
        let options = ConsumeOptions {
            prefetch: 5.try_into().unwrap(),
            read_ahead: 2.try_into().ok(),
            ..ConsumeOptions::default()
        };
        let (streams, consumer) = (mail.streams().unwrap(), events_of("n1_mail"));
        let mut deliveries = streams.consume(consumer.clone(), options).await.unwrap();
        let taken = async || streams.backlog(&consumer, TIMEOUT).await.unwrap().unsettled;
        let is_full = || streams.subscriber_state(&consumer).unwrap().full;

        let held = [next(&mut deliveries, "0").await, next(&mut deliveries, "1").await];
        assert_eq!((taken().await, is_full()), (2, false));
        for body in ["2", "3", "4", "5"] {
            next(&mut deliveries, body).await.nak(Some(5 * TIMEOUT)).await.unwrap();
        }
        assert!(deliveries.next().now_or_never().is_none());
        assert_eq!((taken().await, is_full()), (6, true));

        // These belong to a cancelled consumer, and make room for another one.
        join_all(held.map(ack)).await;
        for body in ["6", "7"] {
            ack(next(&mut deliveries, body).await).await;
        }
        assert_eq!(mail.transport().close(TIMEOUT).await.released, 4);
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn abandoned_consume_keeps_no_message() {
    let (fixture, _controller) = set_up("mail.>").await;
    let mail = fixture.connect("n1.mail").await;
    let session = session(&fixture, "n1.mail").await;
    append(&mail, SOLD, "1").await;
    append(&mail, SOLD, "2").await;
    let open = async || session.consuming.channel(Operation::Consume, deadline()).await.unwrap();
    let first = open().await;
    let second = open().await;
    let options = Default::default();
    assert!(session.consume(&first, "n1.mail.events", options).now_or_never().is_none());
    let mut consumer = wait(session.consume(&second, "n1.mail.events", options)).await.unwrap();
    for body in [b"1", b"2"] {
        assert_eq!(wait(consumer.next()).await.unwrap().unwrap().data, body);
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn nak_delay_beyond_consumer_timeout_requeues_at_once() {
    let (fixture, _controller) = set_up("mail.>").await;
    let consumer_timeout = Duration::from_secs(600);
    let options = AmqpOptions { consumer_timeout, ..AmqpOptions::default() };
    let mail = connect_with(&fixture, fixture.address, options).await;
    let mut deliveries = consume(&mail, events_of("n1_mail")).await;
    append(&mail, SOLD, "1").await;
    for delay in [consumer_timeout, Duration::MAX] {
        expect_error(next(&mut deliveries, "1").await.nak(Some(delay)).await, ErrorKind::Invalid);
    }
    assert_eq!(next(&mut deliveries, "1").await.info().delivery_count, 3);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn nak_does_not_requeue_a_superseded_declaration() {
    let (fixture, controller) = set_up("mail.>").await;
    let host = fixture.connect_new("host.n1").await;
    let mut deliveries = consume(&host, fixtures::consumer(StreamName::Nodes, "n1")).await;
    append(&controller, "mesh.node.n1.declare", "old").await;
    let old = next(&mut deliveries, "old").await;
    append(&controller, "mesh.node.n1.declare", "new").await;
    let new = next(&mut deliveries, "new").await;
    old.nak(None).await.unwrap();
    new.nak(None).await.unwrap();
    ack(next(&mut deliveries, "new").await).await;
    host.transport().close(TIMEOUT).await;
    assert_eq!(fixture.drain("node.n1").await, [""; 0]);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn simultaneous_contenders_for_an_ordered_queue_return_no_message() {
    let (fixture, _controller) = set_up("mail.sold").await;
    fixture.queue("lock.n1.mail", json!({})).await;
    let connections = join_all([(); 4].map(|()| fixture.connect("n1.mail"))).await;
    append(&connections[0], SOLD, "1").await;
    let config = ConsumerConfig { ordered: true, ..ConsumerConfig::for_stream(StreamName::Events) };
    let contenders = connections.iter().map(async |connection| {
        let options =
            ConsumeOptions { config: Some(config), timeout: TIMEOUT, ..ConsumeOptions::default() };
        connection.streams().unwrap().consume(events_of("n1_mail"), options).await.unwrap()
    });
    let mut contenders = join_all(contenders).await;
    let (first, ..) = select_all(contenders.iter_mut().map(|it| Box::pin(next(it, "1")))).await;
    assert_eq!(first.info().delivery_count, 1);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn ordered_subscriber_waits_for_its_lock_queue() {
    let (fixture, _controller) = set_up("mail.sold").await;
    let connection = fixture.connect("n1.mail").await;
    append(&connection, SOLD, "1").await;
    let config = ConsumerConfig { ordered: true, ..ConsumerConfig::for_stream(StreamName::Events) };
    let options =
        ConsumeOptions { config: Some(config), timeout: TIMEOUT, ..ConsumeOptions::default() };
    let streams = connection.streams().unwrap();
    let mut deliveries = streams.consume(events_of("n1_mail"), options).await.unwrap();
    let state = || streams.subscriber_state(&events_of("n1_mail")).unwrap();
    assert!(state().standby);
    assert_contains(&state().error.unwrap(), "mesh apply");
    fixture.queue("lock.n1.mail", json!({})).await;
    next(&mut deliveries, "1").await;
    assert!(state().error.is_none());
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn ordered_subscriber_waits_while_another_holds_the_election_lock() {
    let (fixture, _controller) = set_up("mail.sold").await;
    fixture.queue("lock.n1.mail", json!({})).await;
    fixture.queue("lock.n1.mail.election", json!({ "x-queue-type": "quorum" })).await;
    let sessions = join_all([(); 4].map(|()| session(&fixture, "n1.mail"))).await;
    let take = |session| {
        Lock::take_election(session, Operation::Consume, deadline(), "lock.n1.mail.election")
    };
    let mut held = Vec::new();
    while held.is_empty() {
        held = join_all(sessions.iter().map(take)).await;
        held.retain(|attempt| matches!(attempt, Ok(Attempt::Taken(_))));
        held.extend(
            Some(take(&sessions[0]).await).filter(|it| matches!(it, Ok(Attempt::Taken(_)))),
        );
    }
    assert_eq!(held.len(), 1);

    let connection = fixture.connect("n1.mail").await;
    append(&connection, SOLD, "1").await;
    let config = ConsumerConfig { ordered: true, ..ConsumerConfig::for_stream(StreamName::Events) };
    let options =
        ConsumeOptions { config: Some(config), timeout: TIMEOUT, ..ConsumeOptions::default() };
    let streams = connection.streams().unwrap();
    let mut deliveries = streams.consume(events_of("n1_mail"), options).await.unwrap();
    assert!(streams.subscriber_state(&events_of("n1_mail")).unwrap().standby);
    drop(held);
    next(&mut deliveries, "1").await;
}
