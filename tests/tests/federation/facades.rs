//! Leases and sessions, end to end. Their rules are tested in `mesh-federation`.

use mesh_core::mx::MsgType;
use mesh_federation::WatchEvent;
use mesh_federation::lease::FederationOptions;
use mesh_federation::session::{SessionOptions, SessionsFacade};
use serde_json::Value;

use crate::federation::fixture::*;

test_on!(
    all:
    lease_is_granted_refreshed_and_ended,
    watch_receives_events_and_refreshes_its_lease,
    push_reaches_every_session_of_principal
);

const SOURCE: &str = "app.emits.updated";
const SINK: &str = "window.emits.received";

async fn start(backend: Backend, clock: &ManualClock) -> Network {
    let plans = vec![
        RealmPlan::new("acme.com").with_gateway().emits(SOURCE),
        RealmPlan::new("été.example"),
        RealmPlan::new("matrix-3"),
    ];
    backend.start(plans, Arc::new(clock.clone())).await
}

fn command(peer: &Peer<'_>, network: &Network, verb: &str, id: &str, body: &str) -> Outgoing {
    let path = format!("_federation.accepts.{verb}");
    let mut message = peer.command(&network.realm(0).name, &path, id, body);
    message.kind = match verb {
        "subscribe" => MsgType::Sub,
        "unsubscribe" => MsgType::Unsub,
        _ => MsgType::Cmd,
    };
    message
}

fn subscription(sink: &str) -> String {
    format!(r#"{{"sourcePath": "{SOURCE}", "sinkPath": "{sink}", "leaseMs": 60000}}"#)
}

/// Returns the ID and expiry time in a reply.
fn lease(reply: Result<String, String>) -> (String, i64) {
    let reply: Value = serde_json::from_str(&reply.unwrap()).unwrap();
    (reply["id"].as_str().unwrap().to_owned(), reply["expiresAtMs"].as_i64().unwrap())
}

async fn emit(home: &Gateway, body: &str) {
    home.client.emit(&path(SOURCE), &RawJson::new(body).unwrap()).await.unwrap();
}

async fn lease_is_granted_refreshed_and_ended(backend: Backend) {
    let clock = ManualClock::new();
    let network = start(backend, &clock).await;
    let home = Gateway::start(network.realm(0)).await;
    let facade = network.realm(0).facade(FederationOptions::default()).await;
    for (number, profile) in [1, 2].into_iter().zip(PROFILES) {
        let mut peer = Peer::listen(network.realm(number)).await;
        let received = |body: &str| Content::Event { path: SINK.to_owned(), body: body.to_owned() };
        let body = subscription(SINK);
        let (id, expires_at) = lease(
            peer.request(profile, &command(&peer, &network, "subscribe", "s-1", &body)).await,
        );
        clock.advance(Duration::from_secs(10)).await;
        let (renewed_id, renewed_expiry) = lease(
            peer.request(profile, &command(&peer, &network, "subscribe", "s-2", &body)).await,
        );
        assert_eq!((renewed_id, renewed_expiry), (id.clone(), expires_at + 10_000));

        emit(&home, BODY).await;
        let event = peer.receive().await;
        assert_eq!((event.profile, event.content), (profile, received(BODY)));

        clock.advance(Duration::from_secs(50)).await;
        let id_body = format!(r#"{{"id": "{id}"}}"#);
        let (renewed_id, renewed_expiry) = lease(
            peer.request(profile, &command(&peer, &network, "refresh", "r-1", &id_body)).await,
        );
        assert_eq!((renewed_id, renewed_expiry), (id.clone(), expires_at + 60_000));
        clock.advance(Duration::from_secs(59)).await;
        emit(&home, "2").await;
        assert_eq!(peer.receive().await.content, received("2"));

        peer.request(profile, &command(&peer, &network, "unsubscribe", "u-1", &id_body))
            .await
            .unwrap();
        assert_eq!(facade.status().leases, 0);
        emit(&home, "3").await;
        // The event that was emitted without a lease is not delivered later.
        let (again, _) = lease(
            peer.request(profile, &command(&peer, &network, "subscribe", "s-3", &body)).await,
        );
        assert_eq!(again, id);
        emit(&home, "4").await;
        assert_eq!(peer.receive().await.content, received("4"));
        peer.request(profile, &command(&peer, &network, "unsubscribe", "u-2", &id_body))
            .await
            .unwrap();
    }
    assert_eq!(facade.close(TIMEOUT).await.discarded, 0);
    home.close().await;
}

async fn watch_receives_events_and_refreshes_its_lease(backend: Backend) {
    let clock = ManualClock::new();
    let plans = vec![
        RealmPlan::new("acme.com").with_gateway().emits(SOURCE),
        RealmPlan::new("été.example").with_gateway(),
    ];
    let network = backend.start(plans, Arc::new(clock.clone())).await;
    let home = Gateway::start(network.realm(0)).await;
    let facade = network.realm(0).facade(FederationOptions::default()).await;
    let sink = Gateway::start(network.realm(1)).await;
    for profile in PROFILES {
        sink.client.set_profile(network.realm(0).name.clone(), profile);
        let mut watch = sink.client.watch(&format!("matrix://acme.com/{SOURCE}")).await.unwrap();
        for round in 0..2 {
            // Lets more than one lease duration pass.
            for _ in 0..4 {
                let before = facade.status().counts.refreshed;
                clock.advance(Duration::from_secs(20)).await;
                wait_until(async || facade.status().counts.refreshed > before).await;
                // The next refresh is scheduled when this reply arrives.
                wait_until(async || sink.client.pending_requests().counts().pending == 0).await;
            }
            emit(&home, &format!("[{round}]")).await;
            match watch.next().await {
                WatchEvent::Event(body) => assert_eq!(body.as_str(), format!("[{round}]")),
                other => panic!("expected an event, got {other:?}"),
            }
        }
        watch.stop().await;
        wait_until(async || facade.status().leases == 0).await;
    }
    assert_eq!(facade.close(TIMEOUT).await.discarded, 0);
    sink.close().await;
    home.close().await;
}

async fn push_reaches_every_session_of_principal(backend: Backend) {
    const ADA: &str = "https%3A%2F%2Fid|ada";
    let clock = ManualClock::new();
    let network = start(backend, &clock).await;
    let acme = network.realm(0);
    let gateway = Gateway::start(acme).await;
    let options = SessionOptions::default();
    let facade = SessionsFacade::start(&acme.host(), acme.backbone.clone(), options).await.unwrap();
    let mut peers = [Peer::listen(network.realm(1)).await, Peer::listen(network.realm(2)).await];
    for (tabs, (peer, profile)) in (1..).zip(peers.iter_mut().zip(PROFILES)) {
        let mut reply = Value::Null;
        for verb in ["register", "heartbeat", "lookup"] {
            let mut command =
                peer.command(&acme.name, &format!("sessions.accepts.{verb}"), verb, "null");
            command.principal = Some(r#"{"iss":"https://id","sub":"ada"}"#.to_owned());
            reply = serde_json::from_str(&peer.request(profile, &command).await.unwrap()).unwrap();
        }
        assert_eq!(reply["tabs"].as_array().unwrap().len(), tabs);
    }
    let pushed = facade.push(ADA, &path(SINK), &RawJson::new(BODY).unwrap()).await;
    assert!(pushed.iter().all(|tab| tab.outcome.is_ok()), "{pushed:?}");
    for (peer, profile) in peers.iter_mut().zip(PROFILES) {
        let event = peer.receive().await;
        let content = Content::Event { path: SINK.to_owned(), body: BODY.to_owned() };
        assert_eq!((event.profile, event.content), (profile, content));
    }
    gateway.close().await;
}
