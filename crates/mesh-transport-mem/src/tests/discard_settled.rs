//! The `discard_settled` option.

use mesh_core::port::ErrorKind;
use mesh_core::topology::StreamSpec;

use super::*;

/// Returns a fixture in which `n1_audit` consumes the events of `mail`, and `n1_store` only
/// `mail.lost`.
async fn set_up(limit: fn(&mut StreamSpec)) -> Fixture {
    let clock = Arc::new(ManualClock::new());
    let broker = InMemoryDurableBroker::builder(clock.clone()).discard_settled().build();
    Fixture::with_broker(clock, broker, |topology| {
        let mut events = topology.stream(StreamName::Events).unwrap().clone();
        limit(&mut events);
        let store = ModuleName::new("store").unwrap();
        let lost = [filter("mail.lost")];
        topology.with_stream(events).with_module(&node(), &store, &lost).unwrap()
    })
    .await
}

#[tokio::test]
async fn limits_apply_only_to_unsettled_events() {
    // Both limits allow two `mail.sent` events and one `mail.lost` event.
    let limits: [fn(&mut StreamSpec); 2] =
        [|events| events.max_messages_per_subject = Some(2), |events| events.max_bytes = 70];
    for limit in limits {
        let fixture = set_up(limit).await;
        let streams = fixture.controller.streams().unwrap();
        let append = |subject| streams.append(message(subject, "x"), Default::default());
        let mut audit = fixture.consume(&fixture.connect("audit"), "n1_audit").await;
        append("mesh.events.mail.lost").await.unwrap();
        next(&mut audit).await.ack().await.unwrap();
        for _ in 0..20 {
            fixture.emit("a").await;
            next(&mut audit).await.ack().await.unwrap();
        }
        fixture.emit("b").await;
        fixture.emit("c").await;
        let _unsettled = next(&mut audit).await;
        assert_eq!(append("mesh.events.mail.sent").await.unwrap_err().kind(), ErrorKind::Full);
        assert_eq!(fixture.outstanding("n1_store").await, 1);
    }
}

#[tokio::test]
async fn settled_events_are_discarded_below_the_limits() {
    let fixture = set_up(|_| {}).await;
    let mut audit = fixture.consume(&fixture.connect("audit"), "n1_audit").await;
    for _ in 0..10_000 {
        fixture.emit("a").await;
        next(&mut audit).await.ack().await.unwrap();
    }
    let state = fixture.controller.administration().unwrap().inspect(StreamName::Events).await;
    assert_eq!(state.unwrap().unwrap().messages, 1);
}
