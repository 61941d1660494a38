use mesh_core::port::SubscribeOptions;

use super::*;

#[tokio::test]
#[ignore = "requires a broker"]
async fn messages_that_bypass_permissions_are_refused() {
    let fixture = Fixture::new().await.with_exchanges().await;
    let mail = fixture.connect("n1.mail").await;
    let raw = RawClient::connect(&fixture, "n1.mail").await;
    let mut subscription = subscribe(&mail, "test.a").await.unwrap();
    for header in ["CC", "BCC"] {
        let copied = sent_by("n1.mail").with_headers(table([(header, array(text("test.a")))]));
        raw.publish("mesh.live", "test.other", copied).await;
        expect_refused(&mut subscription, "test.other", RefusalReason::UnexpectedSubject).await;
    }
    raw.publish("mesh.live", "test.a", BasicProperties::default()).await;
    expect_refused(&mut subscription, "test.a", RefusalReason::MissingUserId).await;

    // An event is accepted only from the event exchange.
    let mut all = subscribe(&mail, ">").await.unwrap();
    raw.publish("mesh.live", "mesh.events.shop.sold", sent_by("n1.mail")).await;
    expect_refused(&mut all, "mesh.events.shop.sold", RefusalReason::UnexpectedSubject).await;
    publish(&mail, "mesh.events.mail.sent", "event").await;
    assert_eq!(receive(&mut all).await.subject().as_str(), "mesh.events.mail.sent");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn hash_token_is_not_a_wildcard() {
    let fixture = Fixture::new().await.with_exchanges().await;
    let mail = fixture.connect("n1.mail").await;
    let mut subscription = subscribe(&mail, "test.#.a").await.unwrap();
    for subject in ["test.a", "test.b.a", "test.#.a"] {
        publish(&mail, subject, "").await;
    }
    assert_eq!(receive(&mut subscription).await.subject().as_str(), "test.#.a");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn subject_routed_directly_to_a_queue_is_unsupported() {
    let fixture = Fixture::new().await;
    let mail = fixture.connect("n1.mail").await;
    expect_error(subscribe(&mail, "mesh.control.n1.report").await, ErrorKind::Unsupported);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn deleted_queue_interrupts_only_its_subscription() {
    let fixture = Fixture::new().await.with_exchanges().await;
    let mail = fixture.connect("n1.mail").await;
    let mut other = subscribe(&mail, "test.b").await.unwrap();
    let mut subscription = subscribe_in_group(&mail, "test.a").await;
    fixture.delete("queues", "live.@g.test.a").await;
    assert!(matches!(receive_error(&mut subscription).await, ReceiveError::Interrupted));
    // A flush waits for the resubscribe.
    flush(&mail).await;
    for (subject, subscription) in [("test.a", &mut subscription), ("test.b", &mut other)] {
        publish(&mail, subject, "1").await;
        assert_eq!(receive(subscription).await.payload(), "1");
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn provisioned_queue_has_one_consumer() {
    const QUEUE: &str = "live.n1.crm.test.a";
    let fixture = Fixture::new().await.with_exchanges().await;
    let crm =
        account("n1.crm").resource_permissions("", "^mesh\\.live$", "^live\\.n1\\.crm\\.test\\.a$");
    fixture.add(crm.topic("mesh.live", "^test\\.a$", "")).await;
    let first = fixture.connect("n1.crm").await;
    let second = fixture.connect("n1.crm").await;
    let error = expect_error(subscribe(&first, "test.a").await, ErrorKind::Denied);
    assert_contains(&error, "live.n1.crm.test.a is not provisioned");

    fixture.queue(QUEUE, json!({})).await;
    fixture.bind("mesh.live", QUEUE, "test.*").await;
    let mut subscription = subscribe(&first, "test.a").await.unwrap();
    publish(&first, "test.a", "1").await;
    assert_eq!(receive(&mut subscription).await.payload(), "1");
    let error = expect_error(subscribe(&second, "test.a").await, ErrorKind::Broker);
    assert!(error.is_retryable() && error.to_string().contains(QUEUE), "{error}");
    drop(subscription);
    flush(&first).await;

    let mut subscription = subscribe(&second, "test.a").await.unwrap();
    fixture.delete("queues", QUEUE).await;
    assert!(matches!(receive_error(&mut subscription).await, ReceiveError::Interrupted));
    let ReceiveError::Ended(error) = receive_error(&mut subscription).await else { panic!() };
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(wait(subscription.next()).await.is_none());
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn denied_subscription_leaves_no_queue() {
    let fixture = Fixture::new().await.with_exchanges().await;
    let own = "^live\\.n1\\.crm\\..+$";
    let with_exchange = format!("{own}|^mesh\\.live$");
    let crm = account("n1.crm").resource_permissions(own, &with_exchange, &with_exchange);
    fixture.add(crm.topic("mesh.live", "^test\\.a$", "^test\\.a$")).await;
    let crm = fixture.connect("n1.crm").await;
    let mut allowed = subscribe(&crm, "test.a").await.unwrap();
    let error = expect_error(subscribe(&crm, "test.b").await, ErrorKind::Denied);
    assert_eq!(error.subject(), Some("test.b"));
    let queues = fixture.host.management().get(&["queues", fixture.host.name()]).await.unwrap();
    assert_eq!(queues.as_array().unwrap().len(), 1, "{queues}");
    publish(&crm, "test.a", "1").await;
    assert_eq!(receive(&mut allowed).await.payload(), "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn flush_buffers_everything_confirmed_to_other_publishers() {
    let fixture = Fixture::new().await.with_exchanges().await;
    let mail = fixture.connect("n1.mail").await;
    let other = fixture.connect("n1.mail").await;
    let options =
        SubscribeOptions { buffer: 2000.try_into().unwrap(), ..SubscribeOptions::default() };
    let mut subscription = mail.transport().subscribe(filter("test.a"), options).await.unwrap();
    for count in std::iter::repeat_n(1, mesh_tests::by_tier(50, 300)).chain([1500]) {
        join_all((0..count).map(|_| publish(&other, "test.a", "1"))).await;
        flush(&mail).await;
        let buffered = std::iter::from_fn(|| subscription.next().now_or_never()??.ok());
        assert_eq!(buffered.count(), count);
    }
}
