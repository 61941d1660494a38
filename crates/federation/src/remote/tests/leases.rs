//! Leases between complete realms: loops and policy.

use std::num::NonZeroU32;
use std::sync::atomic::{AtomicUsize, Ordering};

use mesh_core::guard::{
    Guard, GuardResult, Inbound, Mode, Now, PrefixDeny, Quota, Refusal, Reservation, Stage,
};

use super::*;
use crate::edge::{AsyncGuard, EdgeRules, IncomingMessage};
use crate::lease::FederationOptions;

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

/// Allows only one event, the lease commands and watched events, and counts its reservations.
#[derive(Debug, Default)]
struct OnlyNews(AtomicUsize);

impl Guard for OnlyNews {
    fn name(&self) -> &'static str {
        "custom"
    }

    fn stage(&self) -> Stage {
        Stage::Policy
    }

    fn check(&self, inbound: &Inbound<'_>, _: Now) -> GuardResult {
        let path = inbound.to_path.unwrap_or_default();
        if path == "news.emits.item" {
            self.0.fetch_add(1, Ordering::Relaxed);
            return GuardResult::Reserved(Reservation::new(0));
        }
        if inbound.watched || path.starts_with("_federation.") {
            return GuardResult::Pass;
        }
        GuardResult::Refuse(Refusal::silent("a private reason"))
    }

    fn release(&self, _: &Inbound<'_>, _: Reservation) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[tokio::test]
async fn enforced_custom_guard_decides_which_events_may_be_watched() {
    let network = Network::new();
    let shop = start_shop(&network).await;
    let acme = start_realm(&network, "acme.com").await;
    let guard = Arc::new(OnlyNews::default());
    let rules = |mode| EdgeRules::default().guard(mode, Arc::clone(&guard));
    shop.gateway().unwrap().reload(rules(Mode::Shadow)).unwrap();
    let _stock = acme.watch(CHANGED_URI).await.unwrap();

    shop.gateway().unwrap().reload(rules(Mode::Enforce)).unwrap();
    let _news = acme.watch("matrix://shop/news.emits.item").await.unwrap();
    let error = acme.watch(CHANGED_URI).await.unwrap_err().to_string();
    assert!(error.contains("POLICY_DENIED") && !error.contains("private"), "{error}");
    assert_eq!(shop.reapply_policy().await, 1);
    assert_eq!(guard.0.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn lease_policy_applies_in_addition_to_the_gateway_rules() {
    let network = Network::new();
    let policy = Some(Arc::new(PrefixDeny::new(["news"])) as _);
    let leases = Some(FederationOptions { policy, ..Default::default() });
    let outbound = ResolvedClient::new(network.backbone.connect());
    let acme = start(&network, outbound, RealmOptions { leases, ..Default::default() }).await;
    let rules = EdgeRules::default().guard(Mode::Enforce, OnlyNews::default());
    acme.gateway().unwrap().reload(rules).unwrap();
    let shop = start_shop(&network).await;
    for path in ["news.emits.item", "stock.emits.changed"] {
        let error = shop.watch(&format!("matrix://acme.com/{path}")).await.unwrap_err();
        assert!(error.to_string().contains("POLICY_DENIED"), "{error}");
    }
}

#[tokio::test]
async fn watch_is_told_once_of_a_gap_in_the_mailbox_of_another_replica() {
    let (network, client, _peer) = setup(RealmOptions::default()).await;
    let gaps = tokio::sync::watch::Sender::default();
    let _watch = client.pending_requests().register_sink(realm("shop"), "sink", gaps.clone());
    let link = FaultyTransport::new(network.backbone.connect());
    let other =
        start(&network, ResolvedClient::new(link.connection()), RealmOptions::default()).await;
    network.clock.advance(10 * SECOND).await;
    assert_eq!(gaps.borrow().count, 0);

    link.end_subscriptions();
    network.clock.advance(20 * SECOND).await;
    other.close(SECOND).await;
    network.clock.advance(10 * SECOND).await;
    assert_eq!(gaps.borrow().count, 1);

    // This replica stops before its next cleanup interval.
    let other =
        start(&network, ResolvedClient::new(link.connection()), RealmOptions::default()).await;
    link.end_subscriptions();
    network.clock.advance(SECOND).await;
    other.close(SECOND).await;
    run_until_idle().await;
    assert_eq!(gaps.borrow().count, 2);
}

/// Refuses everything but watched events, in the last stage.
#[derive(Debug)]
struct OnlyWatched;

#[async_trait::async_trait]
impl AsyncGuard for OnlyWatched {
    fn name(&self) -> &'static str {
        "custom"
    }

    fn stage(&self) -> Stage {
        Stage::Storage
    }

    async fn check(&self, incoming: &IncomingMessage<'_>, _: Now) -> GuardResult {
        let refused = GuardResult::Refuse(Refusal::silent("not watched"));
        if incoming.inbound().watched { GuardResult::Pass } else { refused }
    }
}

fn deny_all() -> EdgeRules {
    EdgeRules::default().policy(PrefixDeny::new([""]))
}

#[tokio::test]
async fn realm_that_denies_everything_still_receives_its_replies() {
    let (_network, client, mut peer) = setup(RealmOptions::default()).await;
    client.gateway().unwrap().reload(deny_all()).unwrap();
    let reply = call(&client, CallOptions::default());
    let request = peer.next().await;
    peer.reply(&request, Ok("7")).await;
    assert!(matches!(poll_now(reply).await, Some(Ok(Ok(_)))));
}

#[tokio::test]
async fn watch_on_another_replica_is_told_of_rate_limited_events_despite_the_policy() {
    let (network, client, peer) = setup(RealmOptions::default()).await;
    let mut rules = deny_all();
    rules.rate.per_realm = Quota { burst: NonZeroU32::MIN, per_second: NonZeroU32::MIN };
    client.gateway().unwrap().reload(rules).unwrap();
    let component = format!("watch.{:032x}.emits", 7);
    let mut notices = network.subscribe(&format!("mx/1/acme.com/{component}.lease-notice")).await;
    let mut closed = network.subscribe(&format!("mx/1/acme.com/a/{component}.lease-notice")).await;
    for id in ["e1", "e2", "e3"] {
        peer.send(event(&format!("{component}.event"), id, "1")).await;
    }
    peer.send(event(&format!("a/{component}.event"), "e4", "1")).await;
    network.clock.advance(5 * SECOND).await;
    assert!(text(&next(&mut notices).await).contains(r#""atLeast":2"#));
    assert!(try_next(&mut closed).await.is_none(), "a mounted path is not a watch's");
}

#[tokio::test]
async fn only_an_active_watch_on_the_sender_is_exempt_on_any_replica() {
    check_exempt_events(deny_all).await;
    check_exempt_events(|| EdgeRules::default().guard(Mode::Enforce, OnlyNews::default())).await;
    check_exempt_events(|| EdgeRules::default().async_guard(Mode::Enforce, OnlyWatched)).await;
}

async fn check_exempt_events(rules: fn() -> EdgeRules) {
    let network = Network::with_wildcards(true, true);
    let mut replicas = Vec::new();
    for _ in 0..2 {
        let outbound = ResolvedClient::new(network.backbone.connect());
        replicas.push(start(&network, outbound, RealmOptions::default()).await);
    }
    for replica in &replicas {
        replica.gateway().unwrap().reload(rules()).unwrap();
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
