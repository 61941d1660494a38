//! Brokers that are killed under load: messages in flight may be lost, but nothing is duplicated or leaked.

use mesh_federation::lease::FederationOptions;
use mesh_federation::{CallOptions, RemoteError, Seen};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use tokio::task::JoinSet;

use crate::fixture::*;

test_on!(
    { nats: Nats, full_tier_nats_memory_bus: NatsMemoryBus, full_tier_amqp: PrivateAmqp }:
    watch_resumes_and_reports_the_gap
);
test_on!(
    {
        full_tier_nats: Nats,
        full_tier_nats_memory_bus: NatsMemoryBus,
        full_tier_amqp: PrivateAmqp
    }:
    every_call_completes_once_despite_backbone_kills
);
test_on!({ full_tier_nats: Nats }: local_bus_kill_leaves_no_request_unanswered);

const SOURCE: &str = "desk.emits.said";
const GREET: &str = "desk.accepts.greet";

async fn watch_resumes_and_reports_the_gap(backend: Backend) {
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
    let (client, count, end) = (home.client.clone(), Arc::clone(&emitted), Arc::clone(&stop));
    emitter.spawn(async move {
        while !end.load(Ordering::SeqCst) {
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
        let from = AtomicU32::new(u32::MAX);
        let killing = async {
            if crash > 0 {
                network.crash().await;
            }
            from.store(emitted.load(Ordering::SeqCst), Ordering::SeqCst);
        };
        // Reads during the kill too, so that buffered events do not overtake the gap notice.
        let reading = async {
            let mut more = 0;
            while more < 10 {
                let Ok(seen) = tokio::time::timeout(TIMEOUT, watch.next()).await else {
                    assert_eq!(from.load(Ordering::SeqCst), u32::MAX, "no event after the restart");
                    continue;
                };
                match seen {
                    Seen::Event(body) => {
                        let number: u32 = body.to().unwrap();
                        assert!(number > last, "{number} came after {last}");
                        assert!(
                            number == last + 1 || notified,
                            "unreported gap backbone {last} and {number}"
                        );
                        (last, notified) = (number, false);
                        more += u32::from(number > from.load(Ordering::SeqCst));
                    }
                    Seen::Missed { .. } => {
                        notified = true;
                        gaps += 1;
                    }
                    Seen::Ended(end) => panic!("after crash {crash}: {end:?}"),
                }
            }
        };
        tokio::join!(killing, reading);
    }
    stop.store(true, Ordering::SeqCst);
    while let Some(done) = emitter.join_next().await {
        done.unwrap();
    }
    assert!(gaps > 0);
    tokio::join!(home.wait_healthy(), sink.wait_healthy());
    watch.stop().await;
    wait_until("no lease", || async { facade.status().leases == 0 }).await;
    facade.close(TIMEOUT).await;
    for home in [home, sink] {
        wait_until("no pending requests", || async {
            home.gateway.status().under_way == 0 && home.client.answers().counts().pending == 0
        })
        .await;
        home.client.close(TIMEOUT).await;
        home.gateway.close(TIMEOUT).await;
    }
}

async fn local_bus_kill_leaves_no_request_unanswered(backend: Backend) {
    let plans = || {
        vec![RealmPlan::new("acme.com").with_gateway().accepts(GREET), RealmPlan::new("matrix-3")]
    };
    // Combines the backbone of one network with the local bus of another.
    let outside = Backend::Memory.start(plans(), Arc::new(SystemClock::new())).await;
    let inside = backend.start(plans(), Arc::new(SystemClock::new())).await;
    let Realm { gateway, app, .. } = inside.realm(0).clone();
    let realm = Realm { gateway, app, ..outside.realm(0).clone() };
    let mut home = Gateway::start(&realm).await;
    let handled = home.counts_calls(GREET).await;
    let mut readers = JoinSet::new();
    let peer = AutoPeer::start(outside.realm(1), &mut readers).await;
    let stop = Arc::new(AtomicBool::new(false));
    let successes = Arc::new(AtomicU32::new(0));
    let mut callers = JoinSet::new();
    for caller in 0..2 {
        let (peer, name) = (peer.clone(), realm.name.clone());
        let (stop, successes) = (Arc::clone(&stop), Arc::clone(&successes));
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
    let wait_for_progress = async || {
        let before = successes.load(Ordering::SeqCst);
        wait_until("successful requests", || async {
            successes.load(Ordering::SeqCst) >= before + 10
        })
        .await;
    };
    wait_for_progress().await;
    for _ in 0..2 {
        let outage =
            wait_until("an unhealthy gateway", || async { !home.gateway.status().is_healthy() });
        inside.crash_until(outage).await;
        wait_for_progress().await;
    }
    stop.store(true, Ordering::SeqCst);
    let mut sent = 0;
    while let Some(done) = callers.join_next().await {
        sent += done.unwrap();
    }
    wait_until("all replies", || async { peer.seen(|seen| seen.replies.len()) == sent as usize })
        .await;
    peer.seen(|seen| {
        let once = seen.replies.values().all(|(times, _)| *times == 1);
        assert!(once, "{:?}", seen.replies);
    });
    assert!(handled.lock().values().all(|times| *times == 1));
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
    let handled = home.counts_calls(GREET).await;
    let caller = Gateway::start(network.realm(1)).await;
    let stop = Arc::new(AtomicBool::new(false));
    let successes = Arc::new(AtomicU32::new(0));
    let mut callers = JoinSet::new();
    for number in 0..4 {
        let client = caller.client.clone();
        let (stop, successes) = (Arc::clone(&stop), Arc::clone(&successes));
        callers.spawn(async move {
            let uri = format!("matrix://acme.com/{GREET}").parse().unwrap();
            let options =
                CallOptions { deadline: Some(Duration::from_secs(2)), ..CallOptions::default() };
            let mut ended = Vec::new();
            while !stop.load(Ordering::SeqCst) {
                let id = format!("{number}-{}", ended.len());
                let body = RawJson::string(&id);
                let call = client.call_with(&uri, &body, &options);
                let call = tokio::time::timeout(TIMEOUT, call).await.expect("the call hangs");
                if let Ok(answer) = &call {
                    assert_eq!(*answer, body, "wrong reply");
                    successes.fetch_add(1, Ordering::SeqCst);
                }
                ended.push((id, call.map(drop)));
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            ended
        });
    }
    let wait_for_progress = async || {
        let before = successes.load(Ordering::SeqCst);
        wait_until("successful requests", || async {
            successes.load(Ordering::SeqCst) >= before + 10
        })
        .await;
    };
    wait_for_progress().await;
    for _ in 0..2 {
        network.crash().await;
        wait_for_progress().await;
    }
    stop.store(true, Ordering::SeqCst);
    let (mut replied, mut in_doubt) = (0, 0);
    while let Some(done) = callers.join_next().await {
        for (id, end) in done.unwrap() {
            let times = handled.lock().get(&id).copied().unwrap_or_default();
            assert!(times <= 1, "{id} was handled {times} times");
            replied += u64::from(matches!(end, Ok(()) | Err(RemoteError::Refused { .. })));
            // The reply can arrive while the request's publish is still unconfirmed.
            in_doubt += u64::from(end.is_err() && times == 1);
            match end {
                Ok(()) => assert_eq!(times, 1, "{id} succeeded without being handled"),
                Err(
                    RemoteError::TimedOut | RemoteError::Unavailable(_) | RemoteError::Transport(_),
                ) => {}
                // The local bus went down with the backbone, and the component has not
                // resubscribed yet.
                Err(RemoteError::Refused { code, .. })
                    if backend.has_local_broker() && code == "MX.EDGE.HANDLER_ERROR" =>
                {
                    assert_eq!(times, 0, "{id} was refused after being handled");
                }
                Err(other) => panic!("{id}: {other:?}"),
            }
        }
    }
    tokio::join!(home.wait_healthy(), caller.wait_healthy());
    let counts = caller.client.answers().counts();
    assert_eq!((counts.pending, counts.foreign), (0, 0), "{counts:?}");
    assert!((replied..=replied + in_doubt).contains(&counts.matched), "{replied}: {counts:?}");
    for home in [home, caller] {
        wait_until("no pending requests", || async { home.gateway.status().under_way == 0 }).await;
        home.client.close(TIMEOUT).await;
        home.gateway.close(TIMEOUT).await;
    }
}
