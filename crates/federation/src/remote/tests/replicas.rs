//! Two embedded gateways of one realm, with the same state or without.

use mesh_core::mx::MsgType;
use mesh_core::store::KeyValue;

use super::*;
use crate::edge::EdgeRules;
use crate::session::SessionOptions;
use crate::{MemoryKv, MemoryKvLimits, Stores};

fn stores(network: &Network) -> Option<Stores> {
    let store = || -> Arc<dyn KeyValue> {
        Arc::new(MemoryKv::new(Arc::new(network.clock.clone()), MemoryKvLimits::default()))
    };
    Some(Stores { leases: store(), sessions: store(), replay: store() })
}

async fn replica(network: &Network, state: Option<Stores>) -> RealmClient {
    let sessions = Some(SessionOptions::default());
    let options = RealmOptions { state, sessions, ..RealmOptions::default() };
    start(network, ResolvedClient::new(network.backbone.connect()), options).await
}

fn is_healthy(replica: &RealmClient) -> bool {
    replica.gateway().unwrap().status().is_healthy()
}

#[tokio::test]
async fn one_setting_shares_leases_sessions_and_replay_entries() {
    let network = Network::with_wildcards(true, true);
    let state = stores(&network);
    let replicas = [replica(&network, state.clone()).await, replica(&network, state).await];
    let forwarding = replicas.each_ref().map(|it| it.lease_status().unwrap().forwarding);
    assert_eq!(forwarding, [true, false]);

    let mut peer = network.peer().await;
    let mut register = envelope(MsgType::Cmd, "sessions.accepts.register", "register");
    register.principal = Some(json(r#""ada""#));
    peer.send(register.encode().unwrap()).await;
    assert!(peer.outcome().await.contains("tabRealm"));
    let echo = network.serve_echo().await;
    for replica in &replicas {
        assert_eq!(replica.sessions().unwrap().directory().lookup("ada").len(), 1);
        // New rules must not remove the shared replay guard.
        replica.gateway().unwrap().reload(EdgeRules::default()).unwrap();
    }
    for _ in 0..10 {
        peer.send(command("m1")).await;
    }
    assert_eq!(echo.counts().succeeded, 1);
}

#[tokio::test]
async fn store_of_leases_or_sessions_is_refused_to_a_second_realm() {
    let network = Network::with_wildcards(true, true);
    let used = stores(&network).unwrap();
    drop(replica(&network, Some(used.clone())).await);
    let own = || stores(&network).unwrap();
    for (state, is_refused) in [
        (Stores { leases: used.leases, ..own() }, true),
        (Stores { sessions: used.sessions, ..own() }, true),
        // The keys of replay entries depend on the realm.
        (Stores { replay: used.replay, ..own() }, false),
    ] {
        let sessions = Some(SessionOptions::default());
        let options = RealmOptions { state: Some(state), sessions, ..RealmOptions::default() };
        let outbound = ResolvedClient::new(network.backbone.connect());
        let config = EdgeConfig::new(realm("bank"));
        let bank = RealmClient::start(config, outbound, network.local.connect(), options).await;
        let error = bank.err().map(|error| error.to_string());
        let expected = "the state store belongs to the realm acme.com";
        assert_eq!(error.as_deref(), is_refused.then_some(expected));
    }
}

#[tokio::test]
async fn replicas_with_different_state_are_unhealthy_until_one_stops() {
    for (first, second) in [(0, 0), (0, 1), (1, 0), (1, 2), (1, 1)] {
        let network = Network::with_wildcards(true, true);
        let states = [None, stores(&network), stores(&network)];
        let old = replica(&network, states[first].clone()).await;
        run_until_idle().await;
        let new = replica(&network, states[second].clone()).await;
        let is_shared = first == second && states[first].is_some();
        for _ in 0..10 {
            run_until_idle().await;
            assert_eq!([&old, &new].map(is_healthy), [is_shared; 2], "{first} and {second}");
            network.clock.advance(4 * SECOND).await;
        }
        drop(old);
        network.clock.advance(15 * SECOND).await;
        assert!(is_healthy(&new), "{first} and {second}");
    }
}
