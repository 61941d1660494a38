//! The lease commands: replies, ownership, validation, limits and policy.

use mesh_core::guard::{Inbound, Policy, PolicyDecision, PrefixDeny};
use parking_lot::Mutex;

use super::*;

/// Asserts that the mailbox has received only the notice that its lease ended, and returns it.
async fn expect_ended(mailbox: &mut Mailbox, reason: EndReason) -> ReceivedEvent {
    let mut received = mailbox.drain().await;
    assert_eq!((received.len(), notices(&received)), (1, vec![NoticeKind::Ended(reason)]));
    received.remove(0)
}

#[tokio::test]
async fn subscribe_refresh_and_unsubscribe() {
    let fixture = Fixture::new();
    let facade = facade(&fixture).await;
    let idle = fixture.bus.statistics().subscriptions;
    let shop = Some(mx("shop"));
    let first = fixture.request(SUBSCRIBE, shop, STOCK).await.unwrap();
    assert_eq!(first["expiresAtMs"], Value::from(START + 60_000));
    fixture.advance(10).await;
    let again = fixture.request(SUBSCRIBE, shop, STOCK).await.unwrap();
    assert_eq!((&again["id"], &again["expiresAtMs"]), (&first["id"], &(START + 70_000).into()));
    let id = first["id"].as_str().unwrap();
    let body = format!(r#"{{"id": "{id}", "leaseMs": 120000}}"#);
    let refreshed = fixture.request(REFRESH, shop, &body).await.unwrap();
    assert_eq!(refreshed, serde_json::json!({"id": id, "expiresAtMs": START + 130_000}));
    assert_eq!(fixture.bus.statistics().subscriptions, idle + 1);
    let ended = fixture.request(UNSUBSCRIBE, shop, &by_id(id)).await.unwrap();
    assert_eq!(ended, serde_json::json!({"id": id}));
    run_until_idle().await;
    assert_eq!(fixture.bus.statistics().subscriptions, idle);
    for command in [REFRESH, UNSUBSCRIBE] {
        let error = fixture.request(command, shop, &by_id(id)).await.unwrap_err();
        assert_eq!(error.code, codes::NOT_FOUND);
    }
    let counts = facade.status().counts;
    assert_eq!(
        (counts.granted, counts.refreshed, counts.unsubscribed, counts.refused),
        (2, 1, 1, 2)
    );
}

#[tokio::test]
async fn expired_lease_notifies_sink_and_stops_forwarding() {
    let fixture = Fixture::new();
    let facade = facade(&fixture).await;
    let idle = fixture.bus.statistics().subscriptions;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    let mut old = fixture.mailbox("old", Profile::Matrix3).await;
    let id = subscribe(&fixture, mx("shop"), STOCK).await;
    subscribe(&fixture, legacy("old"), STOCK).await;
    fixture.advance(30).await;
    fixture.request(REFRESH, Some(mx("shop")), &by_id(&id)).await.unwrap();
    fixture.advance(30).await;
    // The legacy realm did not refresh, and is notified in its own profile.
    let notice = expect_ended(&mut old, EndReason::Expired).await;
    assert!(notice.envelope.contains(r#""toPath":"window.emits.lease-notice""#));
    fixture.emit(SOURCE, "1").await;
    assert_eq!(shop.bodies().await, ["1"]);
    assert_eq!(old.bodies().await, Vec::<String>::new());
    fixture.advance(30).await;
    let notice = expect_ended(&mut shop, EndReason::Expired).await;
    assert_eq!(Notice::parse(&json(&notice.body)).unwrap().id.to_string(), id);
    assert_eq!(fixture.bus.statistics().subscriptions, idle);
    fixture.emit(SOURCE, "2").await;
    assert!(shop.bodies().await.is_empty());
    let status = facade.status();
    assert_eq!((status.leases, status.sources, status.queued_realms), (0, 0, 0));
    assert_eq!(status.counts.ended, 2);
}

#[tokio::test]
async fn owner_comes_from_gateway_not_from_body() {
    let fixture = Fixture::new();
    let facade = facade(&fixture).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    let mut attacker = fixture.mailbox("attacker", Profile::MxEnv1).await;
    let claims = r#"{"sourcePath": "stock.emits.changed", "sinkPath": "w.emits.s",
        "sinkRealm": "shop", "_mx": {"fromRealm": "shop"}, "fromRealm": "shop"}"#;
    subscribe(&fixture, mx("attacker"), claims).await;
    fixture.emit(SOURCE, "1").await;
    assert_eq!((shop.bodies().await.len(), attacker.bodies().await.len()), (0, 1));
    let id = subscribe(&fixture, mx("shop"), STOCK).await;
    for command in [REFRESH, UNSUBSCRIBE] {
        let claims = format!(r#"{{"id": "{id}", "_mx": {{"fromRealm": "shop"}}}}"#);
        let error = fixture.request(command, Some(mx("attacker")), &claims).await.unwrap_err();
        assert_eq!(error.code, codes::NOT_FOUND);
        // Local callers cannot own leases.
        let error = fixture.request(command, None, &by_id(&id)).await.unwrap_err();
        assert_eq!(error.code, "MX.EDGE.BAD_REQUEST");
    }
    let error = fixture.request(SUBSCRIBE, None, STOCK).await.unwrap_err();
    assert_eq!(error.code, "MX.EDGE.BAD_REQUEST");
    assert_eq!(facade.status().leases, 2);
}

#[tokio::test]
async fn realm_cannot_lease_its_own_events() {
    let fixture = Fixture::new();
    let facade = facade(&fixture).await;
    let body = r#"{"sourcePath": "stock.emits.changed", "sinkPath": "stock.emits.changed"}"#;
    for from in [mx("home"), legacy("home")] {
        let error = fixture.request(SUBSCRIBE, Some(from), body).await.unwrap_err();
        assert_eq!(error.code, "MX.EDGE.BAD_REQUEST");
    }
    assert_eq!((facade.status().leases, facade.status().sources), (0, 0));
}

#[tokio::test]
async fn invalid_sources_and_requests_are_rejected() {
    let fixture = Fixture::new();
    let facade = facade(&fixture).await;
    let idle = fixture.bus.statistics().subscriptions;
    let sources = [
        r#""sourcePath": "stock.accepts.count""#,
        r#""sourcePath": "_federation.emits.lease-notice""#,
        r#""sourcePath": "stock._inner.emits.changed""#,
        r#""sourcePath": "_m/stock.emits.changed""#,
        r#""sourcePath": "a/_m/stock.emits.changed""#,
        r#""sourcePath": "stock.emits._changed""#,
        r#""sourcePath": "stock.emits.>""#,
        r#""sourcePath": "*.emits.changed""#,
        r#""sourcePath": """#,
        r#""sourceTopic": "mx/1/other/stock.emits.changed""#,
        r#""sourceTopic": "mx/1/home/_reply.00000000000000000000000000000000""#,
        r#""sourceTopic": "mx/1/home/>""#,
        r#""sourceTopic": "mx/in/1/home/00""#,
        r#""sourceTopic": "public.ingress.home""#,
        r#""sourceTopic": "stock.emits.changed""#,
        r#""sourceTopic": "mx/1/home/a.emits.b", "sourcePath": "a.emits.c""#,
        r#""x": 1"#,
    ];
    for source in sources {
        let body = format!(r#"{{{source}, "sinkPath": "w.emits.s"}}"#);
        let error = fixture.request(SUBSCRIBE, Some(mx("shop")), &body).await.unwrap_err();
        assert_eq!(error.code, codes::BAD_SOURCE, "{source}: {}", error.message);
    }
    let long = "s".repeat(230);
    let requests = [
        r#"{"sourcePath": "a.emits.b"}"#.to_owned(),
        r#"{"sourcePath": "a.emits.b", "sinkPath": 1}"#.to_owned(),
        r#"{"sourcePath": "a.emits.b", "sinkPath": "w.accepts.s"}"#.to_owned(),
        r#"{"sourcePath": "a.emits.b", "sinkPath": "w.emits.*"}"#.to_owned(),
        format!(r#"{{"sourcePath": "a.emits.b", "sinkPath": "{long}.emits.s"}}"#),
        r#"{"sourcePath": "a.emits.b", "sinkPath": "w.emits.s", "leaseMs": 0}"#.to_owned(),
        r#"{"sourcePath": "a.emits.b", "sinkPath": "w.emits.s", "leaseMs": "1"}"#.to_owned(),
        r#"{"sourcePath": "a.emits.b", "sourcePath": "a.emits.c", "sinkPath": "w.emits.s"}"#
            .to_owned(),
        "[]".to_owned(),
        "null".to_owned(),
    ];
    for body in requests {
        let error = fixture.request(SUBSCRIBE, Some(mx("shop")), &body).await.unwrap_err();
        assert_eq!(error.code, "MX.EDGE.BAD_REQUEST", "{body}: {}", error.message);
    }
    assert_eq!(facade.status().leases, 0);
    assert_eq!(fixture.bus.statistics().subscriptions, idle);
}

#[tokio::test]
async fn lease_over_limit_is_refused_without_subscribing() {
    let fixture = Fixture::new();
    let limits = LeaseLimits { per_realm: 1, total: 2, ..LeaseLimits::default() };
    let facade = start(&fixture, FederationOptions { limits, ..Default::default() }).await;
    let other = r#"{"sourcePath": "stock.emits.sold", "sinkPath": "window.emits.stock"}"#;
    subscribe(&fixture, mx("shop"), STOCK).await;
    let error = fixture.request(SUBSCRIBE, Some(mx("shop")), other).await.unwrap_err();
    assert_eq!(error.code, codes::LIMIT);
    subscribe(&fixture, mx("shop"), STOCK).await;
    subscribe(&fixture, mx("bank"), STOCK).await;
    let error = fixture.request(SUBSCRIBE, Some(mx("third")), STOCK).await.unwrap_err();
    assert_eq!(error.code, codes::LIMIT);
    assert_eq!((facade.status().leases, facade.status().sources), (2, 1));
}

#[tokio::test]
async fn concurrent_leases_share_one_source_subscription() {
    let fixture = Fixture::new();
    let facade = facade(&fixture).await;
    let idle = fixture.bus.statistics().subscriptions;
    let names: Vec<_> = (0..50).map(|n| format!("shop{n}")).collect();
    let requests = names.iter().map(|name| subscribe(&fixture, mx(name), STOCK));
    let ids = futures_util::future::join_all(requests).await;
    assert_eq!(fixture.bus.statistics().subscriptions, idle + 1);
    let unsubscribes = names.iter().zip(&ids).map(|(name, id)| async {
        fixture.request(UNSUBSCRIBE, Some(mx(name)), &by_id(id)).await.unwrap();
    });
    futures_util::future::join_all(unsubscribes).await;
    run_until_idle().await;
    assert_eq!(fixture.bus.statistics().subscriptions, idle);
    assert_eq!(facade.status().leases, 0);
}

#[tokio::test]
async fn evict_notifies_sink() {
    let fixture = Fixture::new();
    let facade = facade(&fixture).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    let id: LeaseId = subscribe(&fixture, mx("shop"), STOCK).await.parse().unwrap();
    assert!(facade.lease(id).is_some());
    assert!(facade.evict(id).await);
    assert!(!facade.evict(id).await);
    expect_ended(&mut shop, EndReason::Evicted).await;
    assert_eq!(facade.status().leases, 0);
}

#[tokio::test]
async fn close_notifies_sinks_and_drop_releases_resources() {
    let fixture = Fixture::new();
    let first = facade(&fixture).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    let report = first.close(Duration::from_secs(5)).await;
    assert_eq!(report.discarded, 0);
    expect_ended(&mut shop, EndReason::ShuttingDown).await;
    assert_eq!(fixture.bus.statistics().subscriptions, 0);

    let second = facade(&fixture).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    drop(second);
    run_until_idle().await;
    assert_eq!(fixture.bus.statistics().subscriptions, 0);
    assert_eq!(fixture.clock.pending_timers(), 0);
}

/// A policy that can be replaced at run time.
#[derive(Debug, Default)]
struct MutablePolicy(Mutex<Option<PrefixDeny>>);

impl Policy for MutablePolicy {
    fn decide(&self, inbound: &Inbound<'_>) -> PolicyDecision {
        assert!(inbound.from_realm.is_some() && inbound.to_realm == Some("home"));
        let denied = self.0.lock().clone();
        denied.map_or(PolicyDecision::Allow, |denied| denied.decide(inbound))
    }
}

#[tokio::test]
async fn policy_applies_to_subscribe_and_refresh() {
    let fixture = Fixture::new();
    let policy = Arc::new(MutablePolicy::default());
    let options = FederationOptions { policy: Some(policy.clone()), ..Default::default() };
    let facade = start(&fixture, options).await;
    let shop = Some(mx("shop"));
    let id = subscribe(&fixture, mx("shop"), STOCK).await;
    *policy.0.lock() = Some(PrefixDeny::new(["stock"]));
    for (command, body) in [(SUBSCRIBE, STOCK), (REFRESH, &by_id(&id))] {
        let error = fixture.request(command, shop, body).await.unwrap_err();
        assert_eq!(error.code, "MX.EDGE.POLICY_DENIED", "{command}");
    }
    // Unsubscribing is always allowed.
    fixture.request(UNSUBSCRIBE, shop, &by_id(&id)).await.unwrap();
    let counts = facade.status().counts;
    assert_eq!((counts.refused, counts.denied), (2, 2));
    let named = counts.iter().find(|(name, _)| *name == "denied");
    assert_eq!(named, Some(("denied", 2)));
}

#[tokio::test]
async fn reapply_policy_evicts_denied_leases() {
    let fixture = Fixture::new();
    let policy = Arc::new(MutablePolicy::default());
    let options = FederationOptions { policy: Some(policy.clone()), ..Default::default() };
    let facade = start(&fixture, options).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    let other = r#"{"sourcePath": "till.emits.opened", "sinkPath": "window.emits.stock"}"#;
    let other_id = subscribe(&fixture, mx("shop"), other).await;
    assert_eq!(facade.reapply_policy().await, 0);

    *policy.0.lock() = Some(PrefixDeny::new(["stock"]));
    assert_eq!(facade.reapply_policy().await, 1);
    expect_ended(&mut shop, EndReason::Evicted).await;
    // The other lease is unaffected.
    fixture.emit(SOURCE, "1").await;
    fixture.emit("till.emits.opened", "2").await;
    assert_eq!(shop.bodies().await, ["2"]);
    assert!(facade.lease(other_id.parse().unwrap()).is_some());
    assert_eq!(facade.status().leases, 1);
}
