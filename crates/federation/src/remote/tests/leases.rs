//! Leases between complete realms: loops and policy.

use mesh_core::guard::{Inbound, Policy, PolicyDecision, PrefixDeny};

use super::*;
use crate::edge::EdgeRules;

#[tokio::test]
async fn lease_loops_end() {
    type Link = (usize, usize);
    const TICK: &str = "app.emits.tick";
    const BODY: &str = r#"{"n": 1e400, "via" :1.0}"#;
    // Realm 0 emits once. Each case lists the leases as (source, sink), the number of copies on each
    // realm's bus, and the number of dropped events.
    let cases: [(&[Link], &[usize], u64); 4] = [
        (&[(0, 1), (1, 0)], &[1, 1], 1),
        (&[(0, 1), (1, 2), (2, 0)], &[1, 1, 1], 1),
        (&[(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)], &[1, 2, 2], 6),
        (&[(0, 1), (1, 2), (2, 3), (3, 4)], &[1, 1, 1, 1, 0], 1),
    ];
    for (profile, (leases, copies, looped)) in
        Profile::ALL.iter().flat_map(|p| cases.map(|case| (*p, case)))
    {
        let network = Network::new();
        let mut realms = Vec::new();
        for number in 0..copies.len() {
            let client = start_realm(&network, &format!("r{number}")).await;
            let topic = format!("mx/1/r{number}/{TICK}");
            realms.push((subscribe_to(client.host().local(), &topic).await, client));
        }
        let options = CallOptions { profile: Some(profile), ..CallOptions::default() };
        let body = json(&format!(r#"{{"sourcePath":"{TICK}","sinkPath":"{TICK}"}}"#));
        for &(source, sink) in leases {
            let uri = format!("matrix://r{source}/_federation.accepts.subscribe");
            realms[sink].1.call_with(&uri.parse().unwrap(), &body, &options).await.unwrap();
        }
        realms[0].1.emit(&path(TICK), &json(BODY)).await.unwrap();
        for ((events, _), copies) in realms.iter_mut().zip(copies) {
            for _ in 0..*copies {
                assert_eq!(text(&next(events).await), BODY);
            }
            assert!(try_next(events).await.is_none(), "{profile} {leases:?}");
        }
        let counts = realms.iter().map(|(_, client)| client.lease_status().unwrap().counts);
        assert_eq!(counts.map(|counts| counts.looped).sum::<u64>(), looped, "{profile} {leases:?}");
    }
}

#[tokio::test]
async fn leases_follow_a_reload_of_the_embedded_gateway() {
    let network = Network::new();
    let shop = start_shop(&network).await;
    let acme = start_realm(&network, "acme.com").await;
    let _watch = acme.watch(CHANGED_URI).await.unwrap();
    let rules = EdgeRules::default().policy(PrefixDeny::new(["stock"]));
    shop.gateway().unwrap().reload(rules).unwrap();
    assert!(acme.watch(CHANGED_URI).await.is_err());
    assert_eq!(shop.reapply_policy().await, 1);
}

/// Allows only replies and watched events.
#[derive(Debug)]
struct OnlyRequested;

impl Policy for OnlyRequested {
    fn decide(&self, inbound: &Inbound<'_>) -> PolicyDecision {
        if inbound.kind.is_reply() || inbound.watched {
            return PolicyDecision::Allow;
        }
        PolicyDecision::Deny("closed".into())
    }
}

#[tokio::test]
async fn only_an_active_watch_on_the_sender_is_exempt_on_any_replica() {
    let network = Network::with_wildcards(true, true);
    let mut replicas = Vec::new();
    for _ in 0..2 {
        let outbound = ResolvedClient::new(network.backbone.connect());
        replicas.push(start(&network, outbound, RealmOptions::default()).await);
    }
    for replica in &replicas {
        replica.gateway().unwrap().reload(EdgeRules::default().policy(OnlyRequested)).unwrap();
    }
    let peer = network.peer().await;
    let component = format!("watch.{:032x}.emits", 7);
    let sink = format!("{component}.event");
    let notice = format!("{component}.lease-notice");
    let mut ids = 0..;
    for (watched, path, delivered) in [
        ("shop", &*sink, true),
        ("shop", &notice, true),
        ("bank", &sink, false),
        ("shop", &format!("{component}.line"), false),
        ("shop", "watch.dog.emits.alarm", false),
    ] {
        let gaps = tokio::sync::watch::Sender::default();
        let _watch =
            replicas[0].pending_requests().register_sink(realm(watched), &sink, gaps.clone());
        let mut events = network.subscribe(&format!("mx/1/acme.com/{path}")).await;
        for id in ids.by_ref().take(10) {
            peer.send(event(path, &format!("e{id}"), "1")).await;
            assert_eq!(try_next(&mut events).await.is_some(), delivered, "{watched} {path}");
        }
        assert!(try_next(&mut events).await.is_none() && gaps.borrow().count == 0);
    }
}
