//! Complete gateways of `acme.com` on in-memory brokers.

use futures_util::future::join;
use mesh_core::message::Message;
use mesh_core::mx::{MsgType, Shard, Topic};
use serde_json::value::RawValue;
use tokio::time::timeout;

use super::admin::{AdminClient, WatchItem};
use super::*;
use crate::test_network::*;
use crate::testing::publish;

async fn serve(network: &Network, also_listen: Option<Connection>) -> GatewayService {
    let text = "realm = 'acme.com'\nbackbone = 'memory'\nlocal = 'memory'\n[router]";
    let config = GatewayConfig::parse(text, "").unwrap();
    let backbone = network.backbone.connect();
    let local = network.local.connect();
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

    let mut events = network.subscribe("mx/1/acme.com/a.emits.b").await;
    let inbox = Topic::route_inbox(&realm("acme.com"), Shard::default());
    publish(&second, Message::new(inbox, encoded(MsgType::Evt, "a.emits.b", "e1"))).await;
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
