use std::time::Duration;

use mesh_core::port::{ErrorKind, Position, ReceiveError};

use super::*;

#[tokio::test]
async fn late_ack_settles_message() {
    let fixture = Fixture::new().await;
    let reader = fixture.connect("audit");
    let mut deliveries = fixture.consume(&reader, "n1_audit").await;
    fixture.emit("a").await;
    let first = next(&mut deliveries).await;
    fixture.clock.advance(Duration::from_secs(30));
    let second = next(&mut deliveries).await;
    first.ack().await.unwrap();
    second.nak(None).await.unwrap();
    fixture.clock.advance(Duration::from_secs(60));
    assert!(try_next(&mut deliveries).await.is_none());
}

#[tokio::test]
async fn deliveries_share_one_timer() {
    let fixture = Fixture::new().await;
    let reader = fixture.connect("audit");
    let mut deliveries = fixture.consume(&reader, "n1_audit").await;
    let mut unacked = Vec::new();
    for _ in 0..50 {
        fixture.emit("a").await;
        unacked.push(next(&mut deliveries).await);
        fixture.clock.advance(Duration::from_millis(1));
    }
    run_until_idle().await;
    assert_eq!(fixture.broker.statistics().timers, 1);
    assert_eq!(fixture.clock.sleepers(), 1);
}

#[tokio::test]
async fn messages_expire_after_max_age() {
    let fixture = Fixture::new().await;
    fixture.emit("a").await;
    fixture.clock.advance(Duration::from_secs(90 * 24 * 60 * 60));
    fixture.emit("b").await;
    let admin = fixture.controller.require_log().unwrap();
    let state = admin.inspect(StreamName::Events).await.unwrap().unwrap();
    assert_eq!((state.messages, state.last_sequence), (1, Some(2)));
    let reader = fixture.connect("audit");
    let mut deliveries = fixture.consume(&reader, "n1_audit").await;
    assert_eq!(&next(&mut deliveries).await.message().payload()[..], b"b");
}

#[tokio::test]
async fn plain_publish_cannot_replace_declaration() {
    let fixture = Fixture::new().await;
    let publish = message("mesh.node.n1.declare", "{}");
    let transport = fixture.controller.transport();
    let result = transport.publish(publish, Default::default()).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Invalid);
    let admin = fixture.controller.require_log().unwrap();
    let state = admin.inspect(StreamName::Nodes).await.unwrap().unwrap();
    assert_eq!(state.messages, 0);
}

#[tokio::test]
async fn plain_publish_is_stored_without_reply_address() {
    let fixture = Fixture::new().await;
    let event = message("mesh.events.mail.sent", "a").with_reply(subject("mesh.tools.x.y"));
    let mut tool = fixture
        .controller
        .transport()
        .subscribe(filter("mesh.tools.x.y"), Default::default())
        .await
        .unwrap();
    let transport = fixture.controller.transport();
    transport.publish(event, Default::default()).await.unwrap();
    // As on a real server, the acknowledgement can go to any subject and has no reply address.
    let ack = tool.next().await.unwrap().unwrap();
    assert_eq!(&ack.payload()[..], br#"{"stream":"EVENTS","seq":1}"#);
    assert_eq!(ack.reply(), None);
    let admin = fixture.controller.require_log().unwrap();
    let stored = admin.read(StreamName::Events, Position::Sequence(1)).await;
    assert_eq!(stored.unwrap().unwrap().message.reply(), None);
}

#[tokio::test]
async fn readers_share_deliveries_fairly() {
    let fixture = Fixture::new().await;
    let one = fixture.connect("audit");
    let two = fixture.connect("audit");
    let mut tasks = Vec::new();
    for connection in [one, two] {
        let mut deliveries = fixture.consume(&connection, "n1_audit").await;
        tasks.push(tokio::spawn(async move {
            let mut count = 0;
            loop {
                match deliveries.next().await {
                    Some(Ok(delivery)) => {
                        count += 1;
                        delivery.ack().await.unwrap();
                    }
                    Some(Err(ReceiveError::Ended(_))) | None => return count,
                    Some(Err(other)) => panic!("{other}"),
                }
            }
        }));
    }
    run_until_idle().await;
    for _ in 0..100 {
        fixture.emit("a").await;
    }
    while fixture.outstanding("n1_audit").await > 0 {
        tokio::task::yield_now().await;
    }
    fixture.broker.disconnect(&module("audit"));
    let mut counts = Vec::new();
    for task in tasks {
        counts.push(task.await.unwrap());
    }
    assert_eq!(counts.iter().sum::<u32>(), 100);
    assert!(counts.iter().all(|count| *count >= 25), "{counts:?}");
}

#[tokio::test]
async fn delayed_naks_do_not_leak_timers() {
    let fixture = Fixture::with_topology(|topology| {
        let mut spec = topology.consumer(&events("n1_audit")).unwrap().clone();
        spec.config.max_deliver = None;
        topology.with_consumer(spec)
    })
    .await;
    let reader = fixture.connect("audit");
    let mut deliveries = fixture.consume(&reader, "n1_audit").await;
    fixture.emit("unacked").await;
    fixture.emit("retried").await;
    let _unacked = next(&mut deliveries).await;
    for count in 1..100 {
        let delivery = next(&mut deliveries).await;
        assert_eq!(delivery.info().delivery_count, count);
        let delay = Duration::from_millis(10);
        delivery.nak(Some(delay)).await.unwrap();
        fixture.clock.advance(delay);
        run_until_idle().await;
        assert!(fixture.broker.statistics().timers <= 2);
    }
}

/// nats-server rejects a filter that contains another, but accepts filters that partly overlap.
#[tokio::test]
async fn overlapping_filters_deliver_message_once() {
    let fixture = Fixture::with_topology(|topology| {
        let overlapping = ["mail.*", "*.sent"].map(filter);
        let crm = ModuleName::new("crm").unwrap();
        topology.with_module(&node(), &crm, &overlapping).unwrap()
    });
    let fixture = fixture.await;
    let reader = fixture.connect("crm");
    let mut deliveries = fixture.consume(&reader, "n1_crm").await;
    fixture.emit("a").await;
    next(&mut deliveries).await.ack().await.unwrap();
    assert!(try_next(&mut deliveries).await.is_none());
}
