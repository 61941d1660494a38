//! The `discard_settled` option.

use std::sync::Arc;

use mesh_core::name::ModuleName;
use mesh_core::port::{ErrorKind, Position};
use mesh_core::topology::{StreamName, StreamSpec, Topology};

use super::*;

/// Returns a fixture with two event consumers, `n1_audit` and `n1_store`.
async fn set_up(change: impl FnOnce(Topology) -> Topology) -> Fixture {
    let clock = Arc::new(ManualClock::new());
    let builder = InMemoryDurableBroker::builder(clock.clone()).seed(7);
    let store = ModuleName::new("store").unwrap();
    let with_store = |topology: Topology| {
        change(topology.with_module(&node(), &store, &[filter("mail.>")]).unwrap())
    };
    Fixture::with_broker(clock, builder.discard_settled().build(), with_store).await
}

async fn content(fixture: &Fixture, sequence: u64) -> Option<bytes::Bytes> {
    let admin = fixture.controller.administration().unwrap();
    let stored = admin.read(StreamName::Events, Position::Sequence(sequence)).await.unwrap();
    stored.map(|stored| stored.message.payload().clone())
}

#[tokio::test]
async fn content_is_discarded_after_all_consumers_settle() {
    let fixture = set_up(|topology| topology).await;
    let (audit, store) = (fixture.connect("audit"), fixture.connect("store"));
    let mut audit_deliveries = fixture.consume(&audit, "n1_audit").await;
    let mut store_deliveries = fixture.consume(&store, "n1_store").await;
    fixture.emit("a").await;
    fixture.emit("b").await;
    next(&mut audit_deliveries).await.ack().await.unwrap();
    let first = next(&mut store_deliveries).await;
    // A nak does not settle the message, so its content is retained.
    first.nak(None).await.unwrap();
    assert_eq!(content(&fixture, 1).await.as_deref(), Some(&b"a"[..]));
    let redelivery = next(&mut store_deliveries).await;
    assert_eq!(
        (redelivery.info().delivery_count, &redelivery.message().payload()[..]),
        (2, &b"a"[..])
    );
    redelivery.ack().await.unwrap();
    assert_eq!(content(&fixture, 1).await, None);
    assert_eq!(content(&fixture, 2).await.as_deref(), Some(&b"b"[..]));
    let second = next(&mut store_deliveries).await;
    second.terminate(mesh_core::port::Reason::new("invalid")).await.unwrap();
    next(&mut audit_deliveries).await.ack().await.unwrap();
    run_until_idle().await;
    assert_eq!((content(&fixture, 2).await, fixture.dead_letter_count().await), (None, 1));
    assert_eq!(
        (fixture.outstanding("n1_audit").await, fixture.outstanding("n1_store").await),
        (0, 0)
    );
}

#[tokio::test]
async fn discarded_messages_still_count_towards_limits() {
    let fixture = set_up(|topology| {
        let events = topology.stream(StreamName::Events).unwrap().clone();
        topology.with_stream(StreamSpec { max_messages_per_subject: Some(2), ..events })
    })
    .await;
    let (audit, store) = (fixture.connect("audit"), fixture.connect("store"));
    let mut audit_deliveries = fixture.consume(&audit, "n1_audit").await;
    let mut store_deliveries = fixture.consume(&store, "n1_store").await;
    let before = state(&fixture).await;
    for _ in 0..2 {
        fixture.emit("abc").await;
        next(&mut audit_deliveries).await.ack().await.unwrap();
        next(&mut store_deliveries).await.ack().await.unwrap();
    }
    assert_eq!(content(&fixture, 2).await, None);
    let size = 2 * ("mesh.events.mail.sent".len() + 3) as u64;
    assert_eq!((before, state(&fixture).await), ((0, 0), (2, size)));
    let event = message("mesh.events.mail.sent", "d");
    let result = fixture.controller.streams().unwrap().append(event, Default::default()).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Full);
    // Discarded messages still expire after `max_age`.
    fixture.clock.advance(std::time::Duration::from_secs(7 * 86_400));
    assert_eq!(state(&fixture).await, (0, 0));
    fixture.emit("e").await;
    assert_eq!(next(&mut audit_deliveries).await.message().payload(), "e");
}

async fn state(fixture: &Fixture) -> (u64, u64) {
    let admin = fixture.controller.administration().unwrap();
    let state = admin.inspect(StreamName::Events).await.unwrap().unwrap();
    (state.messages, state.bytes.unwrap())
}
