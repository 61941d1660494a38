use std::time::Duration;

use mesh_core::port::Reason;
use mesh_core::topology::StreamSpec;

use super::*;

#[tokio::test]
async fn deliveries_that_nobody_settles_end_as_a_dead_letter() {
    let bed = Bed::new().await;
    let reader = bed.connect("audit");
    let mut deliveries = bed.read(&reader, "n1_audit").await;
    bed.emit("a").await;
    let mut held = Vec::new();
    for _ in 0..5 {
        held.push(next(&mut deliveries).await);
        bed.clock.advance(Duration::from_secs(30));
    }
    settle().await;
    assert_eq!(bed.dead().await, 1);
    drop((held, deliveries));
    assert_eq!(bed.dead().await, 1);
}

#[tokio::test]
async fn a_terminated_task_of_a_work_queue_is_gone_and_no_dead_letter() {
    let bed = Bed::new().await;
    let streams = bed.control.streams().unwrap();
    let built = message("mesh.control.built", "a");
    streams.append(built, Default::default()).await.unwrap();
    let consumer = ConsumerRef::new(StreamName::Control, ConsumerName::new("controller").unwrap());
    let mut deliveries = streams.consume(consumer, Default::default()).await.unwrap();
    let delivery = next(&mut deliveries).await;
    delivery.terminate(Reason::new("undecodable")).await.unwrap();
    let admin = bed.control.administration().unwrap();
    let state = admin.inspect(StreamName::Control).await.unwrap().unwrap();
    assert_eq!(state.messages, 0);
    assert_eq!(bed.dead().await, 0);
}

#[tokio::test]
async fn dead_letters_that_find_no_room_are_kept_and_tried_again() {
    let full = |topology: Topology, max_bytes| {
        let spec = topology.stream(StreamName::EventsDead).unwrap().clone();
        topology.with_stream(StreamSpec { max_bytes, ..spec })
    };
    let mut bed = Bed::with(|topology| full(topology, 10)).await;
    let reader = bed.connect("audit");
    let mut deliveries = bed.read(&reader, "n1_audit").await;
    bed.emit("a").await;
    let delivery = next(&mut deliveries).await;
    delivery.terminate(Reason::new("no")).await.unwrap();
    assert_eq!((bed.dead().await, bed.owed("n1_audit").await), (0, 1));
    assert!(arrived(&mut deliveries).await.is_none());

    bed.topology = full(bed.topology.clone(), 10_000);
    let admin = bed.control.administration().unwrap();
    let drift = admin.assert(&bed.topology, DriftMode::Mend).await.unwrap();
    assert_eq!(drift.len(), 1);
    bed.clock.advance(Duration::from_secs(30));
    settle().await;
    assert_eq!((bed.dead().await, bed.owed("n1_audit").await), (1, 0));
}

#[tokio::test]
async fn a_dead_letter_that_finds_no_room_lets_others_run() {
    let bed = Bed::with(|topology| {
        let mut dead = topology.stream(StreamName::EventsDead).unwrap().clone();
        let mut spec = topology.consumer(&events("n1_audit")).unwrap().clone();
        (dead.max_bytes, spec.rules.ack_wait) = (1, Duration::ZERO);
        topology.with_stream(dead).with_consumer(spec)
    })
    .await;
    let reader = bed.connect("audit");
    let mut deliveries = bed.read(&reader, "n1_audit").await;
    bed.emit("a").await;
    next(&mut deliveries).await.terminate(Reason::new("no use")).await.unwrap();
    settle().await;
    assert_eq!((bed.dead().await, bed.owed("n1_audit").await), (0, 1));
}
