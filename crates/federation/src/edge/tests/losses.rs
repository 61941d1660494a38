use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::guard::{PrefixDeny, Quota};
use mesh_core::json::RawJson;
use mesh_core::mx::{MsgType, Party};
use mesh_core::port::ErrorKind;

use super::faulty::Faulty;
use super::support::*;
use super::world::*;
use crate::edge::{EdgeConfig, EdgeGateway, GatewayOptions};
use crate::lease::{Notice, NoticeKind};

/// An event of the lease that `window` has of what is sold at another realm's till.
fn sold(id: &str, sink: &'static str) -> Vec<u8> {
    let mut event = request(MsgType::Evt, sink, id);
    event.from = Party::new(&realm("shop"), Some(path("till.emits.sold"))).into_owned();
    event.encode().unwrap()
}

fn slow() -> EdgeConfig {
    let mut config = config();
    config.rules.rate.per_realm = Quota::new(2, 1).unwrap();
    config
}

fn notice(payload: &[u8]) -> Notice {
    Notice::read(&RawJson::from_slice(payload, usize::MAX).unwrap()).unwrap()
}

#[tokio::test]
async fn a_sink_that_is_no_watch_is_told_how_many_events_its_own_gateway_refused() {
    let world = World::new();
    let gateway = world.gateway(slow(), options()).await;
    let mut events = world.listen("mx/1/acme.com/window.emits.stock").await;
    let mut notices = world.listen("mx/1/acme.com/window.emits.lease-notice").await;
    let peer = world.peer("shop", MX).await;
    for id in ["1", "2", "3", "4", "5"] {
        peer.send(MX, &sold(id, "window.emits.stock")).await;
    }
    for _ in 0..2 {
        next(&mut events).await;
    }
    settle().await;
    assert!(events.next().now_or_never().is_none(), "over the rate");
    assert!(notices.next().now_or_never().is_none(), "they are gathered");
    world.clock.advance(Duration::from_secs(5)).await;
    let told = notice(next(&mut notices).await.payload());
    assert_eq!(told.kind, NoticeKind::Missed(3));
    assert_eq!(
        (told.source.as_str(), told.sink.as_str()),
        ("till.emits.sold", "window.emits.stock")
    );
    let counters = gateway.edge().counters();
    assert_eq!((counters.notices, counters.unnoticed), (1, 0));
    // Told once.
    world.clock.advance(Duration::from_secs(5)).await;
    settle().await;
    assert!(notices.next().now_or_never().is_none());
}

#[tokio::test]
async fn what_a_gateway_still_has_to_tell_its_sinks_is_told_when_it_is_closed() {
    let world = World::new();
    let gateway = world.gateway(slow(), options()).await;
    let mut notices = world.listen("mx/1/acme.com/window.emits.lease-notice").await;
    let peer = world.peer("shop", MX).await;
    // What came before may be what comes again, or new: nobody knows whether it is missing.
    for id in ["1", "1"] {
        peer.send(MX, &sold(id, "window.emits.stock")).await;
    }
    settle().await;
    gateway.close(Duration::from_secs(1)).await;
    assert_eq!(notice(next(&mut notices).await.payload()).kind, NoticeKind::Missed(0));
}

#[tokio::test]
async fn no_sink_that_other_realms_may_not_reach_is_told_of_losses() {
    let world = World::new();
    let mut config = slow();
    config.rules = config.rules.policy(PrefixDeny::new(["window"]));
    let gateway = world.gateway(config, options()).await;
    let mut all = world.listen("mx/1/acme.com/*.emits.lease-notice").await;
    let peer = world.peer("shop", MX).await;
    for id in ["1", "2", "3", "4"] {
        peer.send(MX, &sold(id, "window.emits.stock")).await;
        peer.send(MX, &sold(&format!("own-{id}"), "_edge.emits.answer")).await;
        // Nobody knows of which lease it is.
        peer.send(MX, &event(&format!("bare-{id}"), "1")).await;
    }
    settle().await;
    world.clock.advance(Duration::from_secs(5)).await;
    settle().await;
    assert!(all.next().now_or_never().is_none());
    let counters = gateway.edge().counters();
    assert_eq!((counters.notices, counters.unnoticed), (0, 10));
}

#[tokio::test]
async fn a_realm_that_invents_sinks_has_no_more_of_them_told_than_there_is_room_for() {
    let edge = edge(slow());
    for number in 0..400 {
        let mut event = request(MsgType::Evt, "a.emits.b", "x");
        event.msg_id = Some(format!("m-{number}").into());
        event.from = Party::new(&realm("shop"), Some(path("till.emits.sold"))).into_owned();
        event.to.path = format!("window-{number}.emits.stock").parse().unwrap();
        let _ = edge.receive(&event.encode().unwrap(), MX, at(0));
    }
    // Another realm's sink still finds room.
    let mut other = request(MsgType::Evt, "door.emits.b", "twice");
    other.from = Party::new(&realm("bank"), Some(path("till.emits.sold"))).into_owned();
    other.reply_to = None;
    for _ in 0..2 {
        let _ = edge.receive(&other.encode().unwrap(), MX, at(0));
    }
    assert_eq!(edge.notices().len(), 256 + 1);
    assert_eq!(edge.counters().unnoticed, 400 - 2 - 256);
    assert!(edge.notices().is_empty());
}

#[tokio::test]
async fn a_gateway_that_is_to_tell_no_sinks_counts_what_it_would_have_told() {
    let world = World::new();
    let options = GatewayOptions { tell_sinks: false, ..options() };
    let gateway = world.gateway(slow(), options).await;
    let mut notices = world.listen("mx/1/acme.com/window.emits.lease-notice").await;
    let peer = world.peer("shop", MX).await;
    for id in ["1", "2", "3"] {
        peer.send(MX, &sold(id, "window.emits.stock")).await;
    }
    settle().await;
    world.clock.advance(Duration::from_secs(5)).await;
    settle().await;
    assert!(notices.next().now_or_never().is_none());
    assert_eq!(gateway.edge().counters().unnoticed, 1);
}

#[tokio::test]
async fn a_sink_is_told_of_events_that_the_bus_did_not_take_once_that_is_back() {
    let world = World::new();
    let (bus, local) = Faulty::on(&world.local.connect());
    let gateway =
        EdgeGateway::start(config(), world.backbone.connect(), local, options()).await.unwrap();
    let mut notices = world.listen("mx/1/acme.com/window.emits.lease-notice").await;
    let peer = world.peer("shop", MX).await;
    // One is missing, one may be, and the notice finds the bus hanging and then away.
    bus.fail_publishes([ErrorKind::TooLarge, ErrorKind::Disconnected]);
    bus.fail_publishes([ErrorKind::TimedOut, ErrorKind::Disconnected]);
    for id in ["1", "2"] {
        peer.send(MX, &sold(id, "window.emits.stock")).await;
    }
    for _ in 0..3 {
        settle().await;
        assert!(notices.next().now_or_never().is_none());
        world.clock.advance(Duration::from_secs(5)).await;
    }
    assert_eq!(notice(next(&mut notices).await.payload()).kind, NoticeKind::Missed(1));
    let counters = gateway.edge().counters();
    assert_eq!((counters.untold, counters.notices, counters.unnoticed), (2, 1, 0));
}
