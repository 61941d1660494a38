//! Complete gateways of `acme.com` on in-memory brokers.

use futures_util::future::join;
use mesh_core::message::Message;
use mesh_core::mx::{MsgType, Shard, Topic};
use mesh_core::port::ErrorKind;
use serde_json::value::RawValue;
use tokio::time::timeout;

use super::admin::{AdminClient, WatchItem};
use super::*;
use crate::test_network::*;
use crate::testing::publish;

async fn serve(network: &Network, also_listen: Option<Connection>) -> GatewayService {
    serve_on(network.backbone.connect(), also_listen, network.local.connect()).await
}

async fn serve_on(
    backbone: Connection,
    also_listen: Option<Connection>,
    local: Connection,
) -> GatewayService {
    let text = "realm = 'acme.com'\nbackbone = 'memory'\nlocal = 'memory'\n[router]
        [policy]\ndefault_access = 'allow'\n[peers.shop]\nallow = ['stock']";
    let config = GatewayConfig::parse(text, "").unwrap();
    let clock = Arc::clone(local.clock());
    GatewayService::start(&config, backbone, also_listen, local, None, clock).await.unwrap()
}

async fn admin(network: &Network) -> AdminClient {
    AdminClient::new(realm("acme.com"), network.local.connect()).await.unwrap()
}

#[tokio::test]
async fn second_backbone_shares_the_guards_and_is_never_sent_to() {
    let network = Network::new();
    let other = Network::new();
    let second = other.backbone.connect();
    let service = serve(&network, Some(second.clone())).await;
    let echo = network.serve_echo().await;
    let mut peer = network.peer().await;
    let mut moved_peer = other.peer().await;

    moved_peer.send(command("m1")).await;
    assert_eq!(peer.outcome().await, "[1]");
    peer.send(command("m1")).await;
    assert_eq!(echo.counts().succeeded, 1);
    assert!(moved_peer.try_next().await.is_none());

    let mut events = network.subscribe("mx/1/acme.com/stock.emits.b").await;
    let inbox = Topic::route_inbox(&realm("acme.com"), Shard::default());
    publish(&second, Message::new(inbox, encoded(MsgType::Evt, "stock.emits.b", "e1"))).await;
    assert_eq!(text(&next(&mut events).await), "[1]");

    assert!(service.is_healthy());
    second.transport().close(SECOND).await;
    peer.send(command("m2")).await;
    assert_eq!(peer.outcome().await, "[1]");
    let status = admin(&network).await.status().await.unwrap();
    assert!(!status.healthy);
    assert!(status.subscriptions.iter().all(|it| it.active == (it.side != "also_listen")));
}

#[tokio::test]
async fn close_waits_for_an_outgoing_call_until_the_timeout() {
    for (seconds, succeeds) in [(1, true), (3, false)] {
        let network = Network::new();
        let service = serve(&network, None).await;
        let mut peer = network.peer().await;
        let admin = admin(&network).await;
        let uri = "matrix://shop/stock.accepts.count";
        let call = admin.call(uri, RawValue::NULL.to_owned(), 60 * SECOND, None);
        let close = async {
            let request = peer.next().await;
            let reply = async {
                run_until_idle().await;
                network.clock.advance(seconds * SECOND).await;
                peer.reply(&request, Ok("7")).await;
            };
            join(service.close(2 * SECOND), reply).await
        };
        let (result, _) = join(call, close).await;
        assert_eq!(result.is_ok(), succeeds, "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn watch_is_renewed_through_any_replica_and_moves_when_its_own_stops() {
    let network = Network::with_wildcards(true, true);
    let first = serve(&network, None).await;
    let admin = admin(&network).await;
    let mut watch = admin.watch("matrix://acme.com/stock.emits.gone").await.unwrap();
    let _second = serve(&network, None).await;
    timeout(65 * SECOND, watch.next()).await.expect_err("nothing was missed");

    first.close(SECOND).await;
    for _ in ["stopped", "started again"] {
        assert!(matches!(timeout(SECOND, watch.next()).await, Ok(Ok(WatchItem::Missed(0)))));
    }
    network.publish("mx/1/acme.com/stock.emits.gone", "1").await;
    assert!(matches!(watch.next().await, Ok(WatchItem::Event(_))));
}

/// The clock stands still, so no confirmation arrives on either bus.
#[tokio::test]
async fn no_path_of_events_waits_for_a_round_trip_for_each() {
    const GONE: &str = "mx/1/acme.com/stock.emits.gone";
    let network = Network::new();
    let buses = [network.backbone.connect(), network.local.connect()].map(FaultyTransport::new);
    let _service = serve_on(buses[0].connection(), None, buses[1].connection()).await;
    let mut peer = network.peer().await;
    let mut lease = envelope(MsgType::Cmd, "_federation.accepts.subscribe", "lease");
    lease.body = Some(json(r#"{"sourcePath": "stock.emits.gone", "sinkPath": "a.emits.b"}"#));
    peer.send(lease.encode().unwrap()).await;
    assert!(peer.outcome().await.contains("expiresAtMs"), "`allow` permits watching");
    let admin = admin(&network).await;
    let mut watch = admin.watch("matrix://acme.com/stock.emits.gone").await.unwrap();
    let mut delivered = network.subscribe("mx/1/acme.com/stock.emits.sent").await;
    let mut routed = network.subscribe("mx/1/acme.com/stock.emits.routed").await;
    let inbox = Topic::route_inbox(&realm("acme.com"), Shard::default());

    buses.iter().for_each(|bus| bus.delay_results(SECOND));
    for number in (0..20).map(|number| number.to_string()) {
        network.publish(GONE, &number).await;
        assert_eq!(decode_envelope(&peer.next().await).body, Some(json(&number)), "a lease");
        let item = poll_now(watch.next()).await;
        assert!(matches!(item, Some(Ok(WatchItem::Event(it))) if it.get() == number), "a relay");

        peer.send(event("stock.emits.sent", &format!("s{number}"), &number)).await;
        assert_eq!(text(&next(&mut delivered).await), number, "the local bus");

        let envelope = event("stock.emits.routed", &format!("r{number}"), &number);
        publish(&network.backbone.connect(), Message::new(inbox.clone(), envelope)).await;
        assert_eq!(text(&next(&mut routed).await), number, "a router");
    }
}

#[tokio::test(start_paused = true)]
async fn loss_of_the_latest_watch_items_is_reported_at_the_next_renewal() {
    let network = Network::new();
    let local = FaultyTransport::new(network.local.connect());
    let _service = serve_on(network.backbone.connect(), None, local.connection()).await;
    let admin = admin(&network).await;
    let mut watch = admin.watch("matrix://acme.com/stock.emits.gone").await.unwrap();
    network.publish("mx/1/acme.com/stock.emits.gone", "1").await;
    assert!(matches!(watch.next().await, Ok(WatchItem::Event(_))));

    local.fail(local.attempts().pop().unwrap().subject().clone(), ErrorKind::TimedOut);
    for body in ["2", "3"] {
        network.publish("mx/1/acme.com/stock.emits.gone", body).await;
    }
    run_until_idle().await;
    local.unblock();
    assert!(matches!(timeout(11 * SECOND, watch.next()).await, Ok(Ok(WatchItem::Missed(2)))));
    timeout(25 * SECOND, watch.next()).await.expect_err("the gap is reported once");
}
