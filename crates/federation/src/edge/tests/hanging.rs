//! A guard that does not come to an end, in a gateway at work.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::guard::{Mode, Now, Stage, Verdict};
use mesh_core::mx::MsgType;
use tokio::sync::Semaphore;

use super::super::*;
use super::support::*;
use super::world::*;

/// Lets `m-slow` through when it is told to, and all else at once.
#[derive(Debug)]
struct Hanging(Arc<Semaphore>);

#[async_trait]
impl AsyncGuard for Hanging {
    fn name(&self) -> &'static str {
        "hanging"
    }
    fn stage(&self) -> Stage {
        Stage::Security
    }
    async fn check(&self, arrival: &Arrival<'_>, _now: Now) -> Verdict {
        if arrival.inbound().msg_id == Some("slow") {
            self.0.acquire().await.expect("never closed").forget();
        }
        Verdict::Pass
    }
}

async fn hanging(world: &World) -> (EdgeGateway, Arc<Semaphore>) {
    let told = Arc::new(Semaphore::new(0));
    let mut config = config();
    config.rules = EdgeRules::default().waiting(Mode::Enforce, Hanging(Arc::clone(&told)));
    let gateway = world.gateway(config, options()).await;
    world.component("stock.accepts.count", "[2]").await;
    (gateway, told)
}

#[tokio::test]
async fn a_guard_that_waits_holds_up_nobody_else() {
    let world = World::new();
    let (gateway, told) = hanging(&world).await;
    let mut peer = world.peer("shop", MX).await;
    peer.send(MX, &cmd("slow")).await;
    for id in ["1", "2", "3"] {
        peer.send(MX, &cmd(id)).await;
        assert_eq!(peer.hear().await, "mxenv1 [2]");
    }
    assert_eq!(gateway.status().waiting, 1);
    told.add_permits(1);
    assert_eq!(peer.hear().await, "mxenv1 [2]");
    assert_eq!(gateway.status().waiting, 0);
}

#[tokio::test]
async fn closing_does_not_wait_for_ever_for_a_guard() {
    let world = World::new();
    let (gateway, _told) = hanging(&world).await;
    let mut peer = world.peer("shop", MX).await;
    peer.send(MX, &cmd("slow")).await;
    settle().await;
    let closing =
        tokio::spawn(async move { (gateway.close(Duration::from_secs(1)).await, gateway) });
    until(|| world.backbone.subscriptions() == 1).await;
    world.clock.advance(Duration::from_secs(1)).await;
    let (report, gateway) = closing.await.unwrap();
    assert_eq!((report.finished, report.given_up, report.abandoned), (0, 0, 1));
    assert_eq!(gateway.status().waiting, 0);
    assert!(peer.hears_nothing().await);
    assert_eq!((world.backbone.subscriptions(), world.local.subscriptions()), (1, 1));
}

#[tokio::test]
async fn no_event_overtakes_an_earlier_one_for_its_component() {
    let world = World::new();
    let (_gateway, told) = hanging(&world).await;
    let mut events = world.listen("mx/1/acme.com/stock.emits.changed").await;
    let mut others = world.listen("mx/1/acme.com/till.emits.sold").await;
    let peer = world.peer("shop", MX).await;
    // The copy is refused, and leaves the line from its middle.
    for (id, body) in [("slow", "1"), ("b", "2"), ("b", "0"), ("c", "3")] {
        peer.send(MX, &event(id, body)).await;
    }
    peer.send(MX, &request(MsgType::Evt, "till.emits.sold", "d").encode().unwrap()).await;
    next(&mut others).await;
    told.add_permits(1);
    for body in ["1", "2", "3"] {
        assert_eq!(next(&mut events).await.payload(), body);
    }
}

#[tokio::test]
async fn an_event_whose_turn_does_not_come_is_given_up_and_may_come_again() {
    let world = World::new();
    let (gateway, told) = hanging(&world).await;
    let mut events = world.listen("mx/1/acme.com/stock.emits.changed").await;
    let peer = world.peer("shop", MX).await;
    peer.send(MX, &event("slow", "1")).await;
    peer.send(MX, &event("b", "2")).await;
    settle().await;
    world.clock.advance(options().patience).await;
    until(|| gateway.edge().counters().untold == 1).await;
    told.add_permits(1);
    peer.send(MX, &event("b", "3")).await;
    for body in ["1", "3"] {
        assert_eq!(next(&mut events).await.payload(), body);
    }
}

#[tokio::test]
async fn events_that_wait_for_their_turn_are_bounded_hold_up_no_request_and_count_at_a_close() {
    let world = World::new();
    let mut config = config();
    config.rules = config.rules.waiting(Mode::Enforce, Hanging(Arc::new(Semaphore::new(0))));
    let (at_once, buffer) = (2.try_into().unwrap(), 8.try_into().unwrap());
    let gateway = world.gateway(config, GatewayOptions { at_once, buffer, ..options() }).await;
    world.component("stock.accepts.count", "[2]").await;
    let mut peer = world.peer("shop", MX).await;
    peer.send(MX, &event("slow", "1")).await;
    for number in 0..10 {
        peer.send(MX, &event(&format!("e-{number}"), "2")).await;
        peer.send(MX, &cmd(&format!("c-{number}"))).await;
        assert_eq!(peer.hear().await, "mxenv1 [2]");
    }
    assert_eq!(gateway.edge().counters().untold, 2);
    assert_eq!(gateway.close(Duration::ZERO).await.abandoned, 1 + 8);
}
