use std::time::Duration;

use mesh_core::port::Reason;
use mesh_core::topology::StreamSpec;

use super::*;

#[tokio::test]
async fn terminated_work_queue_message_is_removed_without_dead_letter() {
    let fixture = Fixture::new().await;
    let streams = fixture.controller.streams().unwrap();
    let built = message("mesh.control.built", "a");
    streams.append(built, Default::default()).await.unwrap();
    let consumer = ConsumerRef::new(StreamName::Control, ConsumerName::new("controller").unwrap());
    let mut deliveries = streams.consume(consumer, Default::default()).await.unwrap();
    let delivery = next(&mut deliveries).await;
    delivery.terminate(Reason::new("undecodable")).await.unwrap();
    let admin = fixture.controller.administration().unwrap();
    let state = admin.inspect(StreamName::Control).await.unwrap().unwrap();
    assert_eq!(state.messages, 0);
    assert_eq!(fixture.dead_letter_count().await, 0);
}

#[tokio::test]
async fn dead_lettering_is_retried_while_stream_is_full() {
    let with_dead_letter_limit = |topology: Topology, max_bytes| {
        let spec = topology.stream(StreamName::EventsDead).unwrap().clone();
        topology.with_stream(StreamSpec { max_bytes, ..spec })
    };
    let mut fixture = Fixture::with_topology(|topology| with_dead_letter_limit(topology, 10)).await;
    let reader = fixture.connect("audit");
    let mut deliveries = fixture.consume(&reader, "n1_audit").await;
    fixture.emit("a").await;
    let delivery = next(&mut deliveries).await;
    delivery.terminate(Reason::new("invalid")).await.unwrap();
    assert_eq!((fixture.dead_letter_count().await, fixture.outstanding("n1_audit").await), (0, 1));
    assert!(try_next(&mut deliveries).await.is_none());

    fixture.topology = with_dead_letter_limit(fixture.topology.clone(), 10_000);
    let admin = fixture.controller.administration().unwrap();
    let drift = admin
        .reconcile(&fixture.topology, &admin.assert(&fixture.topology).await.unwrap())
        .await
        .unwrap();
    assert_eq!(drift.len(), 1);
    fixture.clock.advance(Duration::from_secs(30));
    run_until_idle().await;
    assert_eq!((fixture.dead_letter_count().await, fixture.outstanding("n1_audit").await), (1, 0));
}

#[tokio::test]
async fn dead_letter_retry_does_not_busy_loop() {
    let fixture = Fixture::with_topology(|topology| {
        let mut dead = topology.stream(StreamName::EventsDead).unwrap().clone();
        let mut spec = topology.consumer(&events("n1_audit")).unwrap().clone();
        (dead.max_bytes, spec.config.ack_wait) = (1, Duration::ZERO);
        topology.with_stream(dead).with_consumer(spec)
    })
    .await;
    let reader = fixture.connect("audit");
    let mut deliveries = fixture.consume(&reader, "n1_audit").await;
    fixture.emit("a").await;
    next(&mut deliveries).await.terminate(Reason::new("invalid")).await.unwrap();
    run_until_idle().await;
    assert_eq!((fixture.dead_letter_count().await, fixture.outstanding("n1_audit").await), (0, 1));
}
