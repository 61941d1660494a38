//! Floods are dropped or refused with bounded memory, while other realms are still served.

use crate::fixture::*;

test_on!(
    { full_tier_nats: NatsMemoryBus }:
    malformed_messages_are_counted,
    forged_realms_do_not_starve_listed_ones,
    flooding_realm_does_not_starve_others
);

const ECHO: &str = "app.accepts.echo";
const FLOOD_SIZE: usize = 50_000;

// Floods measure the memory of the whole process, so they run one at a time.
static EXCLUSIVE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

async fn start(backend: Backend) -> (Network, Gateway) {
    let plans = vec![
        RealmPlan::new("acme.com").with_gateway().accepts(ECHO),
        RealmPlan::new("flood.example"),
        RealmPlan::new("matrix-3"),
    ];
    let network = backend.start(plans, Arc::new(SystemClock::new())).await;
    let mut home = Gateway::start(network.realm(0)).await;
    home.register_echo(ECHO).await;
    (network, home)
}

/// Returns the resident set size of this process in bytes.
fn resident_bytes() -> usize {
    let text = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = text.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap() * 1024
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

async fn malformed_messages_are_counted(backend: Backend) {
    let _exclusive = EXCLUSIVE.lock().await;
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
    let _exclusive = EXCLUSIVE.lock().await;
    let (network, home) = start(backend).await;
    let mut rules = mesh_federation::edge::EdgeRules::default();
    let quota = mesh_core::guard::Quota::new(1_000, 1_000).unwrap();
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
    wait_until("no requests in flight", || async { home.gateway.status().in_flight == 0 }).await;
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
    let _exclusive = EXCLUSIVE.lock().await;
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
    wait_until("no requests in flight", || async { home.gateway.status().in_flight == 0 }).await;
    assert!(home.refused("rate") > 0);
    assert!(
        resident_bytes() < before + (256 << 20),
        "grew from {} to {}",
        before,
        resident_bytes()
    );
}
