//! Brokers that are killed amid steady traffic: what was under way may be lost, nothing comes twice, nothing
//! is left behind, and what may be missing is told.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use mesh_core::guard::Quota;
use mesh_core::json::RawJson;
use mesh_core::mx::Profile;
use mesh_federation::edge::EdgeRules;
use mesh_federation::lease::{FederationFacade, FederationOptions};
use mesh_federation::{Call, CallOptions, ComponentHost, HostOptions, RemoteError, Seen};
use mesh_transport_util::SystemClock;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::old::Old;
use crate::ground::{Ground, Realm, RealmPlan};
use crate::home::{Home, path, until};
use crate::peer::PATIENCE;

const SOURCE: &str = "desk.emits.said";
const GREET: &str = "desk.accepts.greet";

/// A watch goes on over two kills of the backbone's server: events keep their order, none comes twice, and
/// before any that comes after one that is missing the watcher is told.
pub(super) async fn a_watch_goes_on_after_a_kill_and_tells_the_gap(ground: Ground) {
    let plans = vec![
        RealmPlan::new("acme.com").guarded().emits(SOURCE),
        RealmPlan::new("matrix-3").guarded(),
    ];
    let field = ground.raise(plans, Arc::new(SystemClock::new())).await;
    let home = Home::start(field.realm(0)).await;
    let host = HostOptions::default();
    let host =
        ComponentHost::new(home_name(&field.realms[0]), field.realm(0).gateway.clone(), host);
    let backbone = field.realm(0).between.clone();
    let facade =
        FederationFacade::start(&host, backbone, FederationOptions::default()).await.unwrap();
    // What has piled up during a kill comes at once.
    let mut rules = EdgeRules::default();
    rules.rate.per_realm = Quota::new(1_000_000, 1_000_000).unwrap();
    rules.rate.total = None;
    let sink = Home::ruled(field.realm(1), rules).await;
    let mut watch = sink.client.watch(&format!("matrix://acme.com/{SOURCE}")).await.unwrap();

    let said = Arc::new(AtomicU32::new(0));
    let over = Arc::new(AtomicBool::new(false));
    let mut talking = JoinSet::new();
    let (client, count, end) = (home.client.clone(), Arc::clone(&said), Arc::clone(&over));
    talking.spawn(async move {
        while !end.load(Ordering::SeqCst) {
            let number = count.load(Ordering::SeqCst) + 1;
            // Where the bus is away as well, nothing was said.
            let body = RawJson::new(number.to_string()).unwrap();
            count.store(number, Ordering::SeqCst);
            let _ = client.emit(&path(SOURCE), &body).await;
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
    });
    let mut last = 0;
    let mut told = false;
    let mut gaps = 0;
    for crash in 0..3 {
        let from = AtomicU32::new(u32::MAX);
        let killing = async {
            if crash > 0 {
                field.crash().await;
            }
            from.store(said.load(Ordering::SeqCst), Ordering::SeqCst);
        };
        // Also during the kill: who reads late is given the events that have come before the word.
        let reading = async {
            let mut more = 0;
            while more < 10 {
                let Ok(seen) = tokio::time::timeout(PATIENCE, watch.next()).await else {
                    assert_eq!(from.load(Ordering::SeqCst), u32::MAX, "nothing is seen");
                    continue;
                };
                match seen {
                    Seen::Event(body) => {
                        let number: u32 = body.to().unwrap();
                        assert!(number > last, "{number} came after {last}");
                        assert!(
                            number == last + 1 || told,
                            "{last} and then {number}, and no word"
                        );
                        (last, told) = (number, false);
                        more += u32::from(number > from.load(Ordering::SeqCst));
                    }
                    Seen::Missed { .. } => {
                        told = true;
                        gaps += 1;
                    }
                    Seen::Ended(end) => panic!("after crash {crash}: {end:?}"),
                }
            }
        };
        tokio::join!(killing, reading);
    }
    over.store(true, Ordering::SeqCst);
    while let Some(done) = talking.join_next().await {
        done.unwrap();
    }
    assert!(gaps > 0);
    tokio::join!(home.hears_all(), sink.hears_all());
    watch.stop().await;
    until("no lease", || async { facade.status().leases == 0 }).await;
    facade.close(PATIENCE).await;
    for home in [home, sink] {
        until("nothing pends", || async {
            home.gateway.status().under_way == 0 && home.client.answers().counts().pending == 0
        })
        .await;
        home.client.close(PATIENCE).await;
        home.gateway.close(PATIENCE).await;
    }
}

fn home_name(realm: &Realm) -> mesh_core::name::RealmName {
    realm.name.clone()
}

/// The realm's own bus is killed and comes back, while the backbone stays: each question is answered once,
/// with its answer or a code, no component is asked twice, and afterwards all is served again.
pub(super) async fn a_bus_that_is_killed_leaves_no_question_open(ground: Ground) {
    let plans =
        || vec![RealmPlan::new("acme.com").guarded().accepts(GREET), RealmPlan::new("matrix-3")];
    // The backbone of one field, and the bus of another.
    let outside = Ground::Memory.raise(plans(), Arc::new(SystemClock::new())).await;
    let inside = ground.raise(plans(), Arc::new(SystemClock::new())).await;
    let (between, bus) = (outside.realm(0), inside.realm(0));
    let realm = Realm {
        name: between.name.clone(),
        kinds: between.kinds.clone(),
        between: between.between.clone(),
        sibling: between.sibling.clone(),
        gateway: bus.gateway.clone(),
        app: bus.app.clone(),
    };
    let mut home = Home::start(&realm).await;
    let handled = Arc::<Mutex<HashMap<String, u32>>>::default();
    let count = Arc::clone(&handled);
    home.accepts(GREET, move |call: Call| {
        *count.lock().entry(call.params.to().unwrap()).or_default() += 1;
        async move { Ok(call.params) }
    })
    .await;
    let mut readers = JoinSet::new();
    let peer = Old::start(outside.realm(1), &mut readers).await;
    let over = Arc::new(AtomicBool::new(false));
    let good = Arc::new(AtomicU32::new(0));
    let mut asking = JoinSet::new();
    for asker in 0..2 {
        let (peer, name) = (peer.clone(), realm.name.clone());
        let (over, good) = (Arc::clone(&over), Arc::clone(&good));
        asking.spawn(async move {
            let mut asked = 0;
            while !over.load(Ordering::SeqCst) {
                let profile = [Profile::Legacy, Profile::MxEnv1][asked as usize % 2];
                let id = format!("{asker}-{asked}");
                asked += 1;
                good.fetch_add(
                    u32::from(peer.ask(&name, GREET, &id, profile).await),
                    Ordering::SeqCst,
                );
                // Within the rate of a realm.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            asked
        });
    }
    let goes_on = async || {
        let before = good.load(Ordering::SeqCst);
        until("it is served", || async { good.load(Ordering::SeqCst) >= before + 10 }).await;
    };
    goes_on().await;
    for _ in 0..2 {
        let deaf = until("it says that it does not hear", || async {
            !home.gateway.status().is_healthy()
        });
        inside.crash_until(deaf).await;
        goes_on().await;
    }
    over.store(true, Ordering::SeqCst);
    let mut asked = 0;
    while let Some(done) = asking.join_next().await {
        asked += done.unwrap();
    }
    until("all are answered", || async { peer.seen(|seen| seen.answered.len()) == asked as usize })
        .await;
    peer.seen(|seen| {
        let once = seen.answered.values().all(|(times, _)| *times == 1);
        assert!(once, "{:?}", seen.answered);
    });
    assert!(handled.lock().values().all(|times| *times == 1));
    home.hears_all().await;
    home.close().await;
}

/// Every question to another realm ends, while the backbone is killed twice: with its own answer, or with an
/// error that says why there is none. None ends twice, and no component is asked the same twice.
pub(super) async fn each_question_ends_once_though_the_backbone_is_killed(ground: Ground) {
    let plans = vec![
        RealmPlan::new("acme.com").guarded().accepts(GREET),
        RealmPlan::new("matrix-3").guarded(),
    ];
    let field = ground.raise(plans, Arc::new(SystemClock::new())).await;
    let mut home = Home::start(field.realm(0)).await;
    let handled = Arc::<Mutex<HashMap<String, u32>>>::default();
    let count = Arc::clone(&handled);
    home.accepts(GREET, move |call: Call| {
        *count.lock().entry(call.params.to().unwrap()).or_default() += 1;
        async move { Ok(call.params) }
    })
    .await;
    let asker = Home::start(field.realm(1)).await;
    let over = Arc::new(AtomicBool::new(false));
    let good = Arc::new(AtomicU32::new(0));
    let mut asking = JoinSet::new();
    for number in 0..4 {
        let client = asker.client.clone();
        let (over, good) = (Arc::clone(&over), Arc::clone(&good));
        asking.spawn(async move {
            let uri = format!("matrix://acme.com/{GREET}").parse().unwrap();
            let options =
                CallOptions { deadline: Some(Duration::from_secs(2)), ..CallOptions::default() };
            let mut ended = Vec::new();
            while !over.load(Ordering::SeqCst) {
                let id = format!("{number}-{}", ended.len());
                let body = RawJson::string(&id);
                // Twice its time, on a busy machine.
                let call = client.call_with(&uri, &body, &options);
                let call = tokio::time::timeout(PATIENCE, call).await.expect("no end");
                if let Ok(answer) = &call {
                    assert_eq!(*answer, body, "another's answer");
                    good.fetch_add(1, Ordering::SeqCst);
                }
                ended.push((id, call.map(drop)));
                // Within the rate of a realm.
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            ended
        });
    }
    let goes_on = async || {
        let before = good.load(Ordering::SeqCst);
        until("it is served", || async { good.load(Ordering::SeqCst) >= before + 10 }).await;
    };
    goes_on().await;
    for _ in 0..2 {
        field.crash().await;
        goes_on().await;
    }
    over.store(true, Ordering::SeqCst);
    let (mut answered, mut doubtful) = (0, 0);
    while let Some(done) = asking.join_next().await {
        for (id, end) in done.unwrap() {
            let times = handled.lock().get(&id).copied().unwrap_or_default();
            assert!(times <= 1, "{id} was handled {times} times");
            answered += u64::from(matches!(end, Ok(()) | Err(RemoteError::Refused { .. })));
            // Its answer may have come while the broker's word on the question was still waited for.
            doubtful += u64::from(end.is_err() && times == 1);
            match end {
                Ok(()) => assert_eq!(times, 1, "{id} was answered, and nobody handled it"),
                // What a broker that is away comes to, and nothing that is said of other things.
                Err(
                    RemoteError::TimedOut | RemoteError::Unavailable(_) | RemoteError::Transport(_),
                ) => {}
                // The bus inside went down with the backbone, and the component is not back on it yet.
                Err(RemoteError::Refused { message, .. })
                    if ground.has_rights_inside() && message == "nobody serves this path" =>
                {
                    assert_eq!(times, 0, "{id} was handled, and nobody served it");
                }
                Err(other) => panic!("{id}: {other:?}"),
            }
        }
    }
    tokio::join!(home.hears_all(), asker.hears_all());
    let counts = asker.client.answers().counts();
    assert_eq!((counts.pending, counts.foreign), (0, 0), "{counts:?}");
    assert!((answered..=answered + doubtful).contains(&counts.matched), "{answered}: {counts:?}");
    for home in [home, asker] {
        until("nothing pends", || async { home.gateway.status().under_way == 0 }).await;
        home.client.close(PATIENCE).await;
        home.gateway.close(PATIENCE).await;
    }
}
