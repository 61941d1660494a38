//! Brokers that are killed under load. Messages in flight may be lost, but nothing is duplicated or
//! leaked.

use mesh_federation::lease::FederationOptions;
use mesh_federation::{CallOptions, RemoteError, WatchEvent};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use tokio::task::JoinSet;

use crate::federation::fixture::*;

test_on!(
    { nats: Nats, full_tier_nats_memory_bus: NatsMemoryBus, full_tier_amqp: PrivateAmqp }:
    watch_resumes_and_reports_gap
);
test_on!(
    {
        full_tier_nats: Nats,
        full_tier_nats_memory_bus: NatsMemoryBus,
        full_tier_amqp: PrivateAmqp
    }:
    every_call_completes_once_despite_backbone_kills
);
test_on!({ full_tier_nats: Nats }: every_request_gets_reply_despite_local_bus_kills);

const SOURCE: &str = "app.emits.updated";
const GREET: &str = "app.accepts.greet";

/// Waits for ten more successful requests.
async fn wait_for_progress(successes: &AtomicU32) {
    let target = successes.load(Ordering::SeqCst) + 10;
    wait_until(async || successes.load(Ordering::SeqCst) >= target).await;
}

async fn watch_resumes_and_reports_gap(backend: Backend) {
    let plans = vec![
        RealmPlan::new("acme.com").with_gateway().emits(SOURCE),
        RealmPlan::new("matrix-3").with_gateway(),
    ];
    let network = backend.start(plans, Arc::new(SystemClock::new())).await;
    let home = Gateway::start(network.realm(0)).await;
    let facade = network.realm(0).facade(FederationOptions::default()).await;
    // The backlog of an outage arrives in one burst.
    let sink = Gateway::with_rules(network.realm(1), unlimited_rate()).await;
    let mut watch = sink.client.watch(&format!("matrix://acme.com/{SOURCE}")).await.unwrap();

    let emitted = Arc::new(AtomicU32::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let mut emitter = JoinSet::new();
    let client = home.client.clone();
    let count = Arc::clone(&emitted);
    let stopped = Arc::clone(&stop);
    emitter.spawn(async move {
        while !stopped.load(Ordering::SeqCst) {
            let number = count.load(Ordering::SeqCst) + 1;
            let body = RawJson::new(number.to_string()).unwrap();
            count.store(number, Ordering::SeqCst);
            // Emitting fails while the local bus is down.
            let _ = client.emit(&path(SOURCE), &body).await;
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
    });
    let mut last = 0;
    let mut notified = false;
    let mut gaps = 0;
    for crash in 0..3 {
        let emitted_at_restart = AtomicU32::new(u32::MAX);
        let crash_task = async {
            if crash > 0 {
                network.crash().await;
            }
            emitted_at_restart.store(emitted.load(Ordering::SeqCst), Ordering::SeqCst);
        };
        // Keep reading while the broker is down. Otherwise events would be buffered and could be
        // read before the notice that reports missed events.
        let read_task = async {
            let mut received_after_crash = 0;
            // A notice is not ordered relative to events, so the next ones can overtake it.
            let mut unreported_gap = None;
            while received_after_crash < 10 || unreported_gap.is_some() {
                let Ok(item) = tokio::time::timeout(TIMEOUT, watch.next()).await else {
                    assert_eq!(
                        emitted_at_restart.load(Ordering::SeqCst),
                        u32::MAX,
                        "no event after the restart"
                    );
                    continue;
                };
                match item {
                    WatchEvent::Event(body) => {
                        let number: u32 = body.decode().unwrap();
                        assert!(number > last, "{number} came after {last}");
                        if number != last + 1 && !notified {
                            unreported_gap.get_or_insert(number);
                        }
                        if let Some(end) = unreported_gap {
                            assert!(number < end + 100, "unreported gap before {end}");
                        }
                        (last, notified) = (number, false);
                        received_after_crash +=
                            u32::from(number > emitted_at_restart.load(Ordering::SeqCst));
                    }
                    WatchEvent::Missed { .. } => {
                        (notified, unreported_gap) = (true, None);
                        gaps += 1;
                    }
                    WatchEvent::Ended(reason) => panic!("after crash {crash}: {reason:?}"),
                }
            }
        };
        tokio::join!(crash_task, read_task);
    }
    stop.store(true, Ordering::SeqCst);
    while let Some(done) = emitter.join_next().await {
        done.unwrap();
    }
    assert!(gaps > 0);
    tokio::join!(home.wait_healthy(), sink.wait_healthy());
    watch.stop().await;
    // After `TIMEOUT`, the lease would expire anyway.
    let released = wait_until(async || facade.status().leases == 0);
    tokio::time::timeout(TIMEOUT / 2, released).await.unwrap();
    facade.close(TIMEOUT).await;
    for realm in [home, sink] {
        wait_until(async || {
            realm.gateway.status().in_flight == 0
                && realm.client.pending_requests().counts().pending == 0
        })
        .await;
        realm.client.close(TIMEOUT).await;
        realm.gateway.close(TIMEOUT).await;
    }
}

async fn every_request_gets_reply_despite_local_bus_kills(backend: Backend) {
    let plans = || {
        vec![RealmPlan::new("acme.com").with_gateway().accepts(GREET), RealmPlan::new("matrix-3")]
    };
    // Combines the backbone of one network with the local bus of another.
    let backbone_network = Backend::Memory.start(plans(), Arc::new(SystemClock::new())).await;
    let local_network = backend.start(plans(), Arc::new(SystemClock::new())).await;
    let Realm { gateway, app, .. } = local_network.realm(0).clone();
    let realm = Realm { gateway, app, ..backbone_network.realm(0).clone() };
    let mut home = Gateway::start(&realm).await;
    let handled = home.register_counting_echo(GREET).await;
    let mut readers = JoinSet::new();
    let peer = AutoPeer::start(backbone_network.realm(1), &mut readers).await;
    let stop = Arc::new(AtomicBool::new(false));
    let successes = Arc::new(AtomicU32::new(0));
    let mut callers = JoinSet::new();
    for caller in 0..2 {
        let peer = peer.clone();
        let name = realm.name.clone();
        let stop = Arc::clone(&stop);
        let successes = Arc::clone(&successes);
        callers.spawn(async move {
            let mut sent = 0;
            while !stop.load(Ordering::SeqCst) {
                let profile = PROFILES[sent as usize % 2];
                let id = format!("{caller}-{sent}");
                sent += 1;
                successes.fetch_add(
                    u32::from(peer.request(&name, GREET, &id, profile).await),
                    Ordering::SeqCst,
                );
                // Stays below the realm's rate limit.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            sent
        });
    }
    wait_for_progress(&successes).await;
    for _ in 0..2 {
        let outage = wait_until(async || !home.gateway.status().is_healthy());
        local_network.crash_until(outage).await;
        wait_for_progress(&successes).await;
    }
    stop.store(true, Ordering::SeqCst);
    let mut sent = 0;
    while let Some(done) = callers.join_next().await {
        sent += done.unwrap();
    }
    wait_until(async || peer.inspect(|traffic| traffic.replies.len()) == sent as usize).await;
    peer.inspect(|traffic| {
        let once = traffic.replies.values().all(|(calls, _)| *calls == 1);
        assert!(once, "{:?}", traffic.replies);
    });
    assert!(handled.lock().values().all(|calls| *calls == 1));
    home.wait_healthy().await;
    home.close().await;
}

async fn every_call_completes_once_despite_backbone_kills(backend: Backend) {
    let plans = vec![
        RealmPlan::new("acme.com").with_gateway().accepts(GREET),
        RealmPlan::new("matrix-3").with_gateway(),
    ];
    let network = backend.start(plans, Arc::new(SystemClock::new())).await;
    let mut home = Gateway::start(network.realm(0)).await;
    let handled = home.register_counting_echo(GREET).await;
    let caller = Gateway::start(network.realm(1)).await;
    let stop = Arc::new(AtomicBool::new(false));
    let successes = Arc::new(AtomicU32::new(0));
    let mut callers = JoinSet::new();
    for number in 0..4 {
        let client = caller.client.clone();
        let stop = Arc::clone(&stop);
        let successes = Arc::clone(&successes);
        callers.spawn(async move {
            let uri = format!("matrix://acme.com/{GREET}").parse().unwrap();
            let options =
                CallOptions { timeout: Some(Duration::from_secs(2)), ..CallOptions::default() };
            let mut outcomes = Vec::new();
            while !stop.load(Ordering::SeqCst) {
                let id = format!("{number}-{}", outcomes.len());
                let body = RawJson::string(&id);
                let call = client.call_with(&uri, &body, &options);
                let call = tokio::time::timeout(TIMEOUT, call).await.expect("the call hangs");
                if let Ok(reply) = &call {
                    assert_eq!(*reply, body, "wrong reply");
                    successes.fetch_add(1, Ordering::SeqCst);
                }
                outcomes.push((id, call.map(drop)));
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            outcomes
        });
    }
    wait_for_progress(&successes).await;
    for _ in 0..2 {
        network.crash().await;
        wait_for_progress(&successes).await;
    }
    stop.store(true, Ordering::SeqCst);
    let mut replied = 0;
    let mut in_doubt = 0;
    while let Some(done) = callers.join_next().await {
        for (id, outcome) in done.unwrap() {
            let calls = handled.lock().get(&id).copied().unwrap_or_default();
            assert!(calls <= 1, "{id} was handled {calls} times");
            replied += u64::from(matches!(outcome, Ok(()) | Err(RemoteError::Refused { .. })));
            // A call can fail even though it was handled and its reply was matched, because the
            // reply can arrive before the broker has confirmed the request.
            in_doubt += u64::from(outcome.is_err() && calls == 1);
            match outcome {
                Ok(()) => assert_eq!(calls, 1, "{id} succeeded without being handled"),
                Err(
                    RemoteError::TimedOut | RemoteError::Unavailable(_) | RemoteError::Transport(_),
                ) => {}
                // The local bus went down with the backbone, and the component has not
                // resubscribed yet.
                Err(RemoteError::Refused { code, .. })
                    if backend.has_local_broker() && code == "MX.EDGE.HANDLER_ERROR" =>
                {
                    assert_eq!(calls, 0, "{id} was refused after being handled");
                }
                Err(other) => panic!("{id}: {other:?}"),
            }
        }
    }
    tokio::join!(home.wait_healthy(), caller.wait_healthy());
    let counts = caller.client.pending_requests().counts();
    assert_eq!((counts.pending, counts.wrong_realm), (0, 0), "{counts:?}");
    assert!((replied..=replied + in_doubt).contains(&counts.matched), "{replied}: {counts:?}");
    for realm in [home, caller] {
        wait_until(async || realm.gateway.status().in_flight == 0).await;
        realm.client.close(TIMEOUT).await;
        realm.gateway.close(TIMEOUT).await;
    }
}
