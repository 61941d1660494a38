use std::num::NonZeroUsize;

use mesh_core::port::{
    ErrorKind, PublishOptions, QueueGroup, ReceiveError, SubscribeOptions, Subscription,
};

use super::*;
use crate::InMemoryFilterBroker;

fn broker() -> InMemoryFilterBroker {
    InMemoryFilterBroker::new(Arc::new(ManualClock::new()))
}

async fn subscribe(connection: &Connection, pattern: &str, buffer: usize) -> Subscription {
    let options =
        SubscribeOptions { buffer: NonZeroUsize::new(buffer).unwrap(), ..Default::default() };
    let transport = connection.transport();
    transport.subscribe(filter(pattern), options).await.unwrap()
}

async fn publish(connection: &Connection, topic: &str, body: String) {
    let transport = connection.transport();
    transport.publish(message(topic, body), Default::default()).await.unwrap();
}

#[tokio::test]
async fn lag_is_reported_in_order() {
    let broker = broker();
    let connection = broker.connect(module("mail"));
    let mut reader = subscribe(&connection, "a", 2).await;
    for number in 0..5 {
        publish(&connection, "a", number.to_string()).await;
    }
    let body = |item: Option<Result<Message, ReceiveError>>| match item {
        Some(Ok(message)) => String::from_utf8(message.payload().to_vec()).unwrap(),
        Some(Err(error)) => error.to_string(),
        None => "end".to_owned(),
    };
    assert_eq!(body(reader.next().await), "0");
    // Reading one message makes space for another, which is queued after the `Lagged` error.
    publish(&connection, "a", "5".to_owned()).await;
    let mut received = Vec::new();
    for _ in 0..3 {
        received.push(body(reader.next().await));
    }
    assert_eq!(received, ["1", "slow subscriber: 3 messages dropped", "5"]);
}

#[tokio::test]
async fn publisher_yields_to_active_subscriber() {
    let broker = broker();
    let connection = broker.connect(module("mail"));
    let mut reader = subscribe(&connection, "a", 4).await;
    let count = tokio::spawn(async move {
        let mut count = 0;
        while let Some(item) = reader.next().await {
            item.unwrap();
            count += 1;
        }
        count
    });
    for number in 0..1000 {
        publish(&connection, "a", number.to_string()).await;
    }
    connection.transport().close(Default::default()).await;
    assert_eq!(count.await.unwrap(), 1000);
}

#[tokio::test]
async fn queue_group_prefers_member_with_buffer_space() {
    let broker = broker();
    let connection = broker.connect(module("mail"));
    let member = |buffer| SubscribeOptions {
        group: Some(QueueGroup::serve()),
        buffer: NonZeroUsize::new(buffer).unwrap(),
        ..SubscribeOptions::default()
    };
    let transport = connection.transport();
    let mut small = transport.subscribe(filter("a"), member(1)).await.unwrap();
    // The members belong to one group although their filters differ.
    let mut large = transport.subscribe(filter("*"), member(9)).await.unwrap();
    for number in 0..10 {
        publish(&connection, "a", number.to_string()).await;
    }
    transport.close(Default::default()).await;
    let mut counts = [0, 0];
    for (count, member) in counts.iter_mut().zip([&mut small, &mut large]) {
        while let Some(item) = member.next().await {
            item.unwrap();
            *count += 1;
        }
    }
    assert_eq!(counts, [1, 9]);
}

#[tokio::test]
async fn dropping_subscription_unsubscribes() {
    let broker = broker();
    let connection = broker.connect(module("mail"));
    let reader = subscribe(&connection, "a.*", 10).await;
    publish(&connection, "a.b", "1".to_owned()).await;
    assert_eq!(broker.statistics().subscriptions, 1);
    drop(reader);
    assert_eq!(broker.statistics().subscriptions, 0);
    let options = PublishOptions { require_receiver: true, ..Default::default() };
    let transport = connection.transport();
    let result = transport.publish(message("a.b", "2"), options).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::NoResponders);
    drop(connection);
    assert_eq!(broker.statistics().connections, 0);
}

#[tokio::test]
async fn cancelled_publish_is_reported_as_lag() {
    let broker = broker();
    let connection = broker.connect(module("mail"));
    let mut slow = subscribe(&connection, "a.b", 1).await;
    publish(&connection, "a.b", "1".to_owned()).await;
    let transport = connection.transport();
    let mut second = transport.publish(message("a.b", "2"), Default::default());
    assert!(poll(&mut second).is_pending());
    drop(second);
    assert_eq!(&slow.next().await.unwrap().unwrap().payload()[..], b"1");
    let received = try_next(&mut slow).await;
    assert!(matches!(received, Some(Err(ReceiveError::Lagged { lost: 1 }))), "{received:?}");
}

#[tokio::test]
async fn publish_loop_yields_to_other_tasks() {
    let connection = broker().connect(module("mail"));
    let other = tokio::spawn(async {});
    for _ in 0..500 {
        publish(&connection, "a", String::new()).await;
    }
    assert!(other.is_finished());
}
