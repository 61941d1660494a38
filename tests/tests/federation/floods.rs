//! Floods are dropped or refused with bounded memory, while other realms are still served.

use mesh_core::guard::{Mode, Quota};
use mesh_core::port::Clock;
use mesh_federation::edge::EdgeRules;
use mesh_federation::{OsRandom, SharedReplayGuard};
use mesh_store::Store;

use crate::federation::fixture::*;

// Floods measure the memory of the whole process.
test_on!(Exclusive, { nats: NatsMemoryBus }: hostile_peer_does_not_affect_listed_peer);
test_on!(
    Exclusive, { full_tier_nats: NatsMemoryBus }:
    malformed_messages_are_counted,
    forged_realms_do_not_starve_listed_ones,
    flooding_realm_does_not_starve_others
);

const ECHO: &str = "app.accepts.echo";
const FLOOD_SIZE: usize = 50_000;

async fn start(backend: Backend) -> (Network, Gateway) {
    start_with(backend, Arc::new(SystemClock::new())).await
}

async fn start_with(backend: Backend, clock: Arc<dyn Clock>) -> (Network, Gateway) {
    let plans = vec![
        RealmPlan::new("acme.com").with_gateway().accepts(ECHO),
        RealmPlan::new("flood.example"),
        RealmPlan::new("matrix-3"),
    ];
    let network = backend.start(plans, clock).await;
    let mut home = Gateway::start(network.realm(0)).await;
    home.register_echo(ECHO).await;
    (network, home)
}

/// Returns the resident set size of this process in bytes.
fn resident_bytes() -> usize {
    let pid = std::process::id().to_string();
    let ps = std::process::Command::new("ps").args(["-o", "rss=", "-p", &pid]).output().unwrap();
    String::from_utf8_lossy(&ps.stdout).trim().parse::<usize>().unwrap() * 1024
}

/// Sends new requests until one succeeds.
async fn wait_served(peer: &mut Peer<'_>, sequence: &mut u32) {
    loop {
        *sequence += 1;
        let message = peer.command(&realm("acme.com"), ECHO, &format!("q-{sequence}"), "1");
        peer.send(Profile::MxEnv1, &message).await;
        if let Ok(received) = tokio::time::timeout(Duration::from_millis(500), peer.receive()).await
        {
            let Content::Reply { outcome, .. } = received.content else { panic!() };
            if outcome.is_ok() {
                return;
            }
        }
    }
}

/// The clock stands still, so no token bucket refills and nothing times out.
async fn hostile_peer_does_not_affect_listed_peer(backend: Backend) {
    let clock = Arc::new(ManualClock::new()) as Arc<dyn Clock>;
    let acme = realm("acme.com");
    let (network, home) = start_with(backend, Arc::clone(&clock)).await;
    let dir = tempfile::tempdir().unwrap();
    let store =
        Store::open(dir.path().join("state"), Arc::clone(&clock), <_>::default()).await.unwrap();
    let bucket =
        Arc::new(store.key_value(&"replay".parse().unwrap(), <_>::default()).await.unwrap());
    let guard =
        SharedReplayGuard::new(bucket, acme.clone(), clock, &OsRandom::new(), <_>::default());
    let mut rules = EdgeRules::default().async_guard(Mode::Enforce, guard);
    rules.rate.listed.insert(
        realm("matrix-3"),
        Quota::per_second(1.try_into().unwrap()).with_burst(40.try_into().unwrap()),
    );
    home.gateway.reload(rules).unwrap();

    let mut hostile = network.nats().raw("gateway.g1").await.unwrap();
    let mut listed = Peer::listen(network.realm(2)).await;
    for call in 0..40 {
        let profile = PROFILES[call % 2];
        let mailbox = mailbox_of(profile).subject(&acme);
        let malformed = format!("HPUB {mailbox} 15 17\r\nNATS/1.0\r\nx\r\n\r\n{{}}\r\n");
        hostile.send(malformed).await.unwrap();
        for n in 0..50 {
            for from in [realm("flood.example"), realm(&format!("r{call}-{n}.example"))] {
                let mut message = listed.command(&acme, ECHO, &format!("f-{call}-{n}"), "1");
                (message.reply, message.from) = (Some(from.clone()), from);
                hostile
                    .publish(mailbox.as_str(), None, &[], &message.bytes(profile))
                    .await
                    .unwrap();
            }
        }
        hostile.flush().await.unwrap();
        let command = listed.command(&acme, ECHO, &format!("q-{call}"), "2");
        assert_eq!(listed.request(profile, &command).await.as_deref(), Ok("2"), "call {call}");
    }
    wait_until(async || home.gateway.status().waiting == 0).await;
    let status = home.gateway.status();
    assert!(status.subscriptions.iter().all(|s| s.interrupted + s.lost == 0), "{status:?}");
    // Only the shared burst of 1,000 and the listed peer's calls reached the store.
    let stored = status.guards.get("shared-replay").unwrap().passed;
    assert_eq!((status.guards.undecodable, home.refused("rate"), stored), (40, 3_000, 1_040));
}

async fn malformed_messages_are_counted(backend: Backend) {
    let (network, home) = start(backend).await;
    let flood = Peer::without_subscriptions(network.realm(1));
    let mut other = Peer::listen(network.realm(2)).await;
    let mut number = 0;
    wait_served(&mut other, &mut number).await;
    let before = resident_bytes();
    let deep = [b"[".repeat(5_000), b"]".repeat(5_000)].concat();
    let body = String::from_utf8(deep.clone()).unwrap();
    let envelope =
        format!(r#"{{"fromRealm":"x","toPath":"{ECHO}","correlationId":"c","body":{body}}}"#);
    let kinds: [Vec<u8>; 8] = [
        Vec::new(),
        vec![0xFF; 64],
        b"{}".to_vec(),
        b"null".to_vec(),
        br#"{"mx":"MXENV/1","type":"CMD"}"#.to_vec(),
        br#"{"fromRealm":"#.to_vec(),
        deep,
        envelope.into_bytes(),
    ];
    for index in 0..FLOOD_SIZE {
        let kind = &kinds[index % kinds.len()];
        flood.publish(&realm("acme.com"), MAILBOXES[index % 2], kind.clone()).await;
        if index % 5_000 == 0 {
            wait_served(&mut other, &mut number).await;
        }
    }
    wait_served(&mut other, &mut number).await;
    assert!(resident_bytes() < before + (64 << 20), "grew from {} to {}", before, resident_bytes());
    let status = home.gateway.status();
    assert_eq!(status.counters.panicked, 0);
    assert!(status.counters.dropped > 0 && status.is_healthy(), "{status:?}");
}

async fn forged_realms_do_not_starve_listed_ones(backend: Backend) {
    let (network, home) = start(backend).await;
    let mut rules = EdgeRules::default();
    let quota = Quota::per_second(1_000.try_into().unwrap()).with_burst(1_000.try_into().unwrap());
    rules.rate.listed.insert(realm("matrix-3"), quota);
    home.gateway.reload(rules).unwrap();
    let flood = Peer::without_subscriptions(network.realm(1));
    let mut other = Peer::listen(network.realm(2)).await;
    let mut number = 0;
    wait_served(&mut other, &mut number).await;
    let before = resident_bytes();
    for index in 0..FLOOD_SIZE {
        let mut message = flood.command(&realm("acme.com"), ECHO, &format!("i-{index}"), "1");
        message.from = realm(&format!("r{index}.example"));
        message.reply = Some(message.from.clone());
        let profile = PROFILES[index % 2];
        flood.send(profile, &message).await;
        if index % 5_000 == 0 {
            wait_served(&mut other, &mut number).await;
        }
    }
    wait_served(&mut other, &mut number).await;
    wait_until(async || home.gateway.status().in_flight == 0).await;
    let status = home.gateway.status();
    assert!(
        resident_bytes() < before + (128 << 20),
        "grew from {} to {}",
        before,
        resident_bytes()
    );
    assert!(status.is_healthy());
}

async fn flooding_realm_does_not_starve_others(backend: Backend) {
    let (network, home) = start(backend).await;
    let flood = Peer::without_subscriptions(network.realm(1));
    let mut other = Peer::listen(network.realm(2)).await;
    let mut number = 0;
    let before = resident_bytes();
    let body = format!("{:?}", "x".repeat(500 << 10));
    for index in 0..5_000 {
        let body = if index % 10 == 0 { &*body } else { "1" };
        let message = flood.command(&realm("acme.com"), ECHO, &format!("f-{index}"), body);
        flood.send(Profile::MxEnv1, &message).await;
        if index % 500 == 0 {
            wait_served(&mut other, &mut number).await;
        }
    }
    wait_until(async || home.gateway.status().in_flight == 0).await;
    assert!(home.refused("rate") > 0);
    assert!(
        resident_bytes() < before + (256 << 20),
        "grew from {} to {}",
        before,
        resident_bytes()
    );
}
