//! End-to-end tests of each gateway guard.

use mesh_core::guard::{PrefixDeny, Quota, Stage};
use mesh_core::mx::CrossRealmEnvelopeLegacy;
use mesh_federation::Call;
use mesh_federation::edge::EdgeRules;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::federation::fixture::*;

// The guards do not depend on the broker, so the default tier uses only one real broker.
test_on!(
    { memory: Memory, nats: Nats, full_tier_amqp: AmqpMemoryBus }:
    reply_to_third_realm_is_dropped,
    replayed_message_is_handled_once,
    rate_limited_request_can_be_retried,
    denied_request_can_be_retried_after_reload,
    misaddressed_expired_and_malformed_messages_are_dropped,
    internal_components_are_closed_to_other_realms,
    guard_in_shadow_mode_only_counts
);

const PATH: &str = "app.accepts.greet";

async fn start(backend: Backend, clock: &ManualClock) -> Network {
    let home =
        RealmPlan::new("acme.com").with_gateway().accepts(PATH).accepts("admin.accepts.stop");
    let plans = vec![home, RealmPlan::new("été.example"), RealmPlan::new("matrix-3")];
    backend.start(plans, Arc::new(clock.clone())).await
}

async fn register_counter(home: &mut Gateway) -> Arc<AtomicU32> {
    let calls = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&calls);
    let greet = move |call: Call| {
        count.fetch_add(1, Ordering::SeqCst);
        async move { Ok(call.params) }
    };
    home.register(PATH, greet).await;
    calls
}

async fn reply_to_third_realm_is_dropped(backend: Backend) {
    let network = start(backend, &ManualClock::new()).await;
    let mut home = Gateway::start(network.realm(0)).await;
    let calls = register_counter(&mut home).await;
    let mut peer = Peer::listen(network.realm(1)).await;
    let mut third = Peer::listen(network.realm(2)).await;
    let acme = &network.realm(0).name;
    for (number, profile) in (1..).zip(PROFILES) {
        let mut attempt = peer.command(acme, PATH, &format!("relay-{profile}"), "1");
        attempt.reply = Some(realm("matrix-3"));
        peer.send(profile, &attempt).await;
        home.wait_refused("relay", number).await;
    }
    assert_eq!(calls.load(Ordering::SeqCst), 0);
    // No reply was sent: the next message in each mailbox belongs to a valid request.
    for other in [&mut peer, &mut third] {
        for profile in PROFILES {
            let valid = other.command(acme, PATH, &format!("good-{profile}"), "2");
            assert_eq!(other.request(profile, &valid).await.as_deref(), Ok("2"));
        }
    }
    assert_eq!(calls.load(Ordering::SeqCst), 4);
    drop((peer, third));
    home.close().await;
}

async fn replayed_message_is_handled_once(backend: Backend) {
    let clock = ManualClock::new();
    let network = start(backend, &clock).await;
    let mut home = Gateway::start(network.realm(0)).await;
    let calls = register_counter(&mut home).await;
    let mut peer = Peer::listen(network.realm(1)).await;
    let mut third = Peer::listen(network.realm(2)).await;
    let acme = &network.realm(0).name;
    let command = peer.command(acme, PATH, "m-1", "1");
    assert_eq!(peer.request(Profile::MxEnv1, &command).await.as_deref(), Ok("1"));
    for (number, profile) in (1..).zip(PROFILES) {
        peer.send(profile, &command).await;
        home.wait_refused("replay", number).await;
    }
    // IDs are scoped to the sending realm.
    let same = third.command(acme, PATH, "m-1", "3");
    assert_eq!(third.request(Profile::Matrix3, &same).await.as_deref(), Ok("3"));
    assert_eq!(calls.load(Ordering::SeqCst), 2);
    // Both duplicates get their delayed reply, and the replay entry expires after five minutes.
    clock.advance(Duration::from_secs(301)).await;
    for _ in PROFILES {
        let outcome = Err("MX.EDGE.OUTCOME_UNKNOWN".to_owned());
        assert_eq!(peer.receive().await.content, Content::Reply { id: "m-1".to_owned(), outcome });
    }
    assert_eq!(peer.request(Profile::Matrix3, &command).await.as_deref(), Ok("1"));
    assert_eq!(calls.load(Ordering::SeqCst), 3);
    drop((peer, third));
    home.close().await;
}

async fn rate_limited_request_can_be_retried(backend: Backend) {
    let clock = ManualClock::new();
    let network = start(backend, &clock).await;
    let mut rules = EdgeRules::default();
    rules.rate.per_realm = Quota::per_second(1.try_into().unwrap());
    let mut home = Gateway::with_rules(network.realm(0), rules).await;
    let calls = register_counter(&mut home).await;
    let mut peer = Peer::listen(network.realm(1)).await;
    let acme = &network.realm(0).name;
    for profile in PROFILES {
        clock.advance(Duration::from_secs(60)).await;
        for number in 0..2 {
            let valid = peer.command(acme, PATH, &format!("good-{number}-{profile}"), "1");
            assert_eq!(peer.request(profile, &valid).await.as_deref(), Ok("1"));
        }
        let over = peer.command(acme, PATH, &format!("over-{profile}"), "1");
        let refused = peer.request(profile, &over).await;
        assert_eq!(refused, Err("MX.EDGE.RATE_LIMITED".to_owned()));
        clock.advance(Duration::from_secs(1)).await;
        assert_eq!(peer.request(profile, &over).await.as_deref(), Ok("1"));
    }
    assert_eq!(calls.load(Ordering::SeqCst), 6);
    drop(peer);
    home.close().await;
}

async fn denied_request_can_be_retried_after_reload(backend: Backend) {
    let network = start(backend, &ManualClock::new()).await;
    let rules = EdgeRules::default().policy(PrefixDeny::new(["admin"]));
    let mut home = Gateway::with_rules(network.realm(0), rules).await;
    home.register_echo("admin.accepts.stop").await;
    let mut peer = Peer::listen(network.realm(1)).await;
    let acme = &network.realm(0).name;
    let commands = PROFILES
        .map(|profile| (profile, peer.command(acme, "admin.accepts.stop", profile.name(), "1")));
    for (profile, command) in &commands {
        let refused = peer.request(*profile, command).await;
        assert_eq!(refused, Err("MX.EDGE.POLICY_DENIED".to_owned()));
    }
    home.gateway.reload(EdgeRules::default()).unwrap();
    for (profile, command) in &commands {
        assert_eq!(peer.request(*profile, command).await.as_deref(), Ok("1"));
    }
    drop(peer);
    home.close().await;
}

async fn misaddressed_expired_and_malformed_messages_are_dropped(backend: Backend) {
    let clock = ManualClock::new();
    let network = start(backend, &clock).await;
    let mut home = Gateway::start(network.realm(0)).await;
    let calls = register_counter(&mut home).await;
    let mut peer = Peer::listen(network.realm(1)).await;
    let acme = &network.realm(0).name;
    for (number, mailbox) in (1..).zip(MAILBOXES) {
        for bytes in ["", "[]", "{\"ok\":1}", "\u{feff}{}", "not json"] {
            peer.publish(acme, mailbox, bytes.into()).await;
        }
        wait_until(async || home.gateway.guard_counters().undecodable == 5 * number).await;
    }
    for (number, profile) in (1..).zip(PROFILES) {
        let mut misaddressed = peer.command(acme, PATH, &format!("elsewhere-{profile}"), "1");
        misaddressed.to = realm("matrix-3");
        peer.publish(acme, mailbox_of(profile), misaddressed.bytes(profile)).await;
        home.wait_refused("addressed", number).await;
    }
    let mut expired = CrossRealmEnvelopeLegacy::new(&peer.realm.name, PATH.parse().unwrap(), "old");
    expired.timestamp = Some(1_767_225_600_000 - 5_001);
    expired.ttl_ms = Some(5_000);
    peer.publish(acme, MAILBOXES[0], expired.encode()).await;
    home.wait_refused("expiry", 1).await;
    assert_eq!(calls.load(Ordering::SeqCst), 0);
    let valid = peer.command(acme, PATH, "good", "1");
    assert_eq!(peer.request(Profile::MxEnv1, &valid).await.as_deref(), Ok("1"));
    drop(peer);
    home.close().await;
}

async fn internal_components_are_closed_to_other_realms(backend: Backend) {
    let network = start(backend, &ManualClock::new()).await;
    let mut home = Gateway::start(network.realm(0)).await;
    let calls = register_counter(&mut home).await;
    let mut peer = Peer::listen(network.realm(1)).await;
    let acme = &network.realm(0).name;
    for path in ["_operator.accepts.leases", "a/_edge.accepts.x", "_reply.accepts.x"] {
        for profile in PROFILES {
            let command = peer.command(acme, path, &format!("{path}-{profile}"), "1");
            let refused = peer.request(profile, &command).await.unwrap_err();
            assert_eq!(refused, "MX.EDGE.POLICY_DENIED", "{path}");
        }
    }
    let reply = r#"{"correlationId":"unsolicited","ok":true,"fromRealm":"été.example"}"#;
    peer.publish(acme, MAILBOXES[0], reply.into()).await;
    let valid = peer.command(acme, PATH, "good", "1");
    assert_eq!(peer.request(Profile::Matrix3, &valid).await.as_deref(), Ok("1"));
    assert_eq!(calls.load(Ordering::SeqCst), 1);
    drop(peer);
    home.close().await;
}

async fn guard_in_shadow_mode_only_counts(backend: Backend) {
    let network = start(backend, &ManualClock::new()).await;
    let rules = EdgeRules::default().policy(PrefixDeny::new(["app"])).shadow(Stage::Policy);
    let mut home = Gateway::with_rules(network.realm(0), rules).await;
    let calls = register_counter(&mut home).await;
    let mut peer = Peer::listen(network.realm(1)).await;
    let command = peer.command(&network.realm(0).name, PATH, "m-1", "1");
    peer.send(Profile::MxEnv1, &command).await;
    let content = Content::Reply { id: "m-1".to_owned(), outcome: Ok("1".to_owned()) };
    assert_eq!(peer.receive().await.content, content);
    let counters = home.gateway.guard_counters();
    assert_eq!(counters.get("policy").map(|policy| policy.shadow_refused), Some(1));
    assert_eq!(calls.load(Ordering::SeqCst), 1);
    drop(peer);
    home.close().await;
}
