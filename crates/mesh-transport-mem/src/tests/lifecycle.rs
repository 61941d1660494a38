use std::time::Duration;

use mesh_core::port::{ConsumeOptions, ErrorKind, ReceiveError};
use mesh_core::topology::{ConsumerRef, DeliverFrom, Retention, StreamName, StreamSpec};

use super::*;

#[tokio::test]
async fn exclusive_consumer_allows_one_reader() {
    let fixture = Fixture::with_topology(|topology| topology.with_node(&node())).await;
    let host = fixture.connect("audit");
    let consumer = ConsumerRef::new(StreamName::Nodes, ConsumerName::new("n1").unwrap());
    let streams = host.streams().unwrap();
    let consume = || streams.consume(consumer.clone(), ConsumeOptions::default());
    let first = consume().await.unwrap();
    assert_eq!(consume().await.unwrap_err().kind(), ErrorKind::Broker);
    drop(first);
    consume().await.unwrap();
}

#[tokio::test]
async fn disconnect_requeues_deliveries_and_is_reported() {
    let fixture = Fixture::new().await;
    let reader = fixture.connect("audit");
    let other = fixture.connect("watch");
    let mut deliveries = fixture.consume(&reader, "n1_audit").await;
    let mut states = reader.transport().states();
    assert!(states.next().await.unwrap().is_connected());
    fixture.emit("a").await;
    let unacked = next(&mut deliveries).await;

    assert_eq!(fixture.broker.disconnect(&module("audit")), 1);
    let Some(Err(ReceiveError::Ended(error))) = deliveries.next().await else {
        panic!("expected the stream to end with an error");
    };
    assert_eq!(error.kind(), ErrorKind::Disconnected);
    assert!(deliveries.next().await.is_none());
    assert!(!states.next().await.unwrap().is_connected());
    assert!(states.next().await.is_none());
    assert_eq!(unacked.ack().await.unwrap_err().kind(), ErrorKind::Disconnected);
    let result =
        reader.streams().unwrap().append(message("mesh.events.mail.sent", "b"), Default::default());
    assert_eq!(result.await.unwrap_err().kind(), ErrorKind::Disconnected);

    let mut other_deliveries = fixture.consume(&other, "n1_audit").await;
    assert_eq!(next(&mut other_deliveries).await.info().delivery_count, 2);
}

#[tokio::test]
async fn dropping_broker_stops_timer_task() {
    let fixture = Fixture::new().await;
    let reader = fixture.connect("audit");
    let mut deliveries = fixture.consume(&reader, "n1_audit").await;
    fixture.emit("a").await;
    let delivery = next(&mut deliveries).await;
    run_until_idle().await;
    assert_eq!(fixture.clock.sleepers(), 1);
    let clock = fixture.clock.clone();
    drop((delivery, deliveries, reader, fixture));
    run_until_idle().await;
    assert_eq!(clock.sleepers(), 0);
    assert_eq!(Arc::strong_count(&clock), 1);
}

#[tokio::test]
async fn invalid_topology_changes_nothing() {
    let fixture = Fixture::new().await;
    let admin = fixture.controller.administration().unwrap();
    let events_spec = fixture.topology.stream(StreamName::Events).unwrap().clone();
    let overlapping = fixture.topology.clone().with_stream(StreamSpec {
        name: StreamName::EventsDead,
        subjects: vec![filter("mesh.events.>")],
        retention: Retention::Log,
        ..events_spec
    });
    let result = admin.assert(&overlapping).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Invalid);
    let mut second = fixture.topology.consumers()[0].clone();
    second.reference.consumer = ConsumerName::new("other").unwrap();
    let second = fixture.topology.clone().with_consumer(second);
    let result = admin.assert(&second).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Invalid);
    fixture.assert_topology().await;
}

#[tokio::test]
async fn ack_from_deleted_consumer_does_not_affect_recreated_one() {
    let fixture = Fixture::new().await;
    let reader = fixture.connect("audit");
    let mut deliveries = fixture.consume(&reader, "n1_audit").await;
    fixture.emit("a").await;
    let old = next(&mut deliveries).await;
    let admin = fixture.controller.administration().unwrap();
    assert!(admin.retire(&events("n1_audit")).await.unwrap());
    let Some(Err(ReceiveError::Ended(error))) = deliveries.next().await else {
        panic!("expected the stream to end with an error");
    };
    assert_eq!(error.kind(), ErrorKind::NotFound);

    let mut topology = fixture.topology.clone();
    let mut spec = topology.consumer(&events("n1_audit")).unwrap().clone();
    spec.deliver_from = DeliverFrom::All;
    topology = topology.with_consumer(spec);
    admin.reconcile(&topology, &admin.assert(&topology).await.unwrap()).await.unwrap();
    let mut deliveries = fixture.consume(&reader, "n1_audit").await;
    let new = next(&mut deliveries).await;
    assert_eq!(new.info().sequence, old.info().sequence);
    old.ack().await.unwrap();
    new.nak(None).await.unwrap();
    assert_eq!(next(&mut deliveries).await.info().delivery_count, 2);
}

#[test]
fn timer_restarts_on_runtime_of_next_connection() {
    let runtime = || tokio::runtime::Builder::new_current_thread().build().unwrap();
    let first = runtime();
    let second = runtime();
    let fixture = first.block_on(async {
        let fixture = Fixture::new().await;
        let reader = fixture.connect("audit");
        let mut deliveries = fixture.consume(&reader, "n1_audit").await;
        fixture.emit("a").await;
        next(&mut deliveries).await.nak(Some(Duration::from_secs(1))).await.unwrap();
        fixture
    });
    drop(first);
    second.block_on(async {
        let reader = fixture.connect("audit");
        let mut deliveries = fixture.consume(&reader, "n1_audit").await;
        let reading =
            tokio::spawn(async move { next(&mut deliveries).await.info().delivery_count });
        run_until_idle().await;
        fixture.clock.advance(Duration::from_secs(1));
        run_until_idle().await;
        assert!(reading.is_finished(), "the timer did not fire");
        assert_eq!(reading.await.unwrap(), 2);
    });
}
