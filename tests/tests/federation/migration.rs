//! Switching a realm between the legacy and MXENV/1 profiles under load.

use mesh_core::mx::MxUri;
use mesh_federation::{CallOptions, RealmClient};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::task::JoinSet;

use crate::federation::fixture::*;

test_on!(all: switching_profiles_under_load_loses_nothing);
test_on!(
    {
        full_tier_nats: Nats,
        full_tier_nats_memory_bus: NatsMemoryBus,
        full_tier_amqp: PrivateAmqp
    }:
    broker_kill_during_migration_causes_no_duplicates
);

const PATH: &str = "app.accepts.greet";
const EVENT_PATH: &str = "app.emits.updated";
const HOME: &str = "acme.com";
const LEGACY: &str = "old.example";
const NEW: &str = "new.example";
const DUAL: &str = "both.example";

/// One direction of traffic.
#[derive(Default)]
struct Link {
    next: AtomicUsize,
    succeeded: AtomicUsize,
    lost: Mutex<Vec<String>>,
}

type Attempt = Pin<Box<dyn Future<Output = bool> + Send>>;

struct Traffic {
    home: Gateway,
    handled: Arc<Mutex<HashMap<String, u32>>>,
    peers: [AutoPeer; 3],
    links: HashMap<&'static str, Arc<Link>>,
    /// Events that a killed broker may have confirmed without delivering them.
    in_doubt: Mutex<HashSet<String>>,
    stop: Arc<AtomicBool>,
    callers: JoinSet<()>,
    _readers: JoinSet<()>,
}

const EVENTS: &str = "events to dual";

fn event(number: usize) -> String {
    numbered(EVENTS, number)
}

fn numbered(direction: &str, number: usize) -> String {
    format!("{direction} {number}")
}

const CONCURRENCY: usize = 4;

impl Traffic {
    async fn start(network: &Network) -> Self {
        let mut home = Gateway::with_rules(network.realm(0), unlimited_rate()).await;
        home.client.set_profile(realm(LEGACY), Profile::Matrix3);
        let handled = home.register_counting_echo(PATH).await;

        let mut readers = JoinSet::new();
        let legacy = AutoPeer::start(network.realm(1), &mut readers).await;
        let new = AutoPeer::start(network.realm(2), &mut readers).await;
        let dual = AutoPeer::start(network.realm(3), &mut readers).await;
        let mut traffic = Self {
            home,
            handled,
            peers: [legacy.clone(), new.clone(), dual.clone()],
            links: HashMap::new(),
            in_doubt: Mutex::default(),
            stop: Arc::default(),
            callers: JoinSet::new(),
            _readers: readers,
        };
        for (name, peer, profile) in [
            ("legacy requests", legacy, Profile::Matrix3),
            ("mxenv1 requests", new, Profile::MxEnv1),
            ("dual legacy requests", dual.clone(), Profile::Matrix3),
            ("dual mxenv1 requests", dual, Profile::MxEnv1),
        ] {
            traffic.link(name, move |id| {
                let peer = peer.clone();
                Box::pin(async move { peer.request(&realm(HOME), PATH, &id, profile).await })
            });
        }
        for (name, to) in [
            ("requests to legacy", LEGACY),
            ("requests to mxenv1", NEW),
            ("requests to dual", DUAL),
        ] {
            let client = traffic.home.client.clone();
            traffic.link(name, move |id| Box::pin(call(client.clone(), to, id)));
        }
        let client = traffic.home.client.clone();
        traffic.link(EVENTS, move |id| Box::pin(emit(client.clone(), id)));
        traffic
    }

    /// Keeps sending in one direction until the traffic stops.
    fn link(
        &mut self,
        name: &'static str,
        attempt: impl Fn(String) -> Attempt + Send + Sync + 'static,
    ) {
        let link = Arc::<Link>::default();
        let attempt = Arc::new(attempt);
        self.links.insert(name, Arc::clone(&link));
        for _ in 0..CONCURRENCY {
            let link = Arc::clone(&link);
            let attempt = Arc::clone(&attempt);
            let stop = Arc::clone(&self.stop);
            self.callers.spawn(async move {
                while !stop.load(Ordering::SeqCst) {
                    let id = numbered(name, link.next.fetch_add(1, Ordering::SeqCst));
                    if attempt(id.clone()).await {
                        link.succeeded.fetch_add(1, Ordering::SeqCst);
                    } else {
                        link.lost.lock().push(id);
                    }
                }
            });
        }
    }

    /// Waits for `additional` successes in every direction.
    async fn wait_for_progress(&self, additional: usize) {
        for (name, link) in &self.links {
            let before = link.succeeded.load(Ordering::SeqCst);
            let has_progressed = || link.succeeded.load(Ordering::SeqCst) >= before + additional;
            wait_until(async || has_progressed().then_some(()).ok_or(name)).await;
        }
    }

    async fn crash(&self, network: &Network, backend: Backend) {
        let events = &self.links[EVENTS];
        let sent = events.next.load(Ordering::SeqCst);
        let unseen = (0..sent).map(event).filter(|id| !self.was_delivered(id)).collect::<Vec<_>>();
        network.crash().await;
        let mut in_doubt = self.in_doubt.lock();
        in_doubt.extend(unseen);
        // RabbitMQ can also lose events that are sent while it restarts.
        if backend == Backend::PrivateAmqp {
            in_doubt.extend((sent..events.next.load(Ordering::SeqCst)).map(event));
        }
    }

    fn was_delivered(&self, id: &str) -> bool {
        self.peers[2].inspect(|recorded| recorded.events.contains_key(id))
    }

    /// Stops the traffic, checks for duplicates and returns the IDs of the lost messages. If
    /// `crash` is set, identical duplicate replies are allowed, because the gateway resends a reply
    /// that the broker did not confirm.
    async fn finish(mut self, crash: bool) -> Vec<String> {
        self.stop.store(true, Ordering::SeqCst);
        while let Some(caller) = self.callers.join_next().await {
            caller.unwrap();
        }
        let lost: Vec<String> =
            self.links.values().flat_map(|link| link.lost.lock().clone()).collect();
        let is_lost = |id: &String| lost.contains(id);
        for (id, count) in &*self.handled.lock() {
            assert_eq!(*count, 1, "duplicate handling of {id}");
        }
        for peer in &self.peers {
            peer.inspect(|recorded| {
                for (id, (count, encodings)) in &recorded.replies {
                    assert_eq!(encodings.len(), 1, "different replies to {id}");
                    assert!(crash || *count == 1, "{count} replies to {id}");
                }
                for (id, (count, _)) in &recorded.requests {
                    assert_eq!(*count, 1, "duplicate request {id}");
                }
                for (id, count) in &recorded.events {
                    assert_eq!(*count, 1, "duplicate event {id}");
                }
            });
        }
        for id in (0..self.links[EVENTS].next.load(Ordering::SeqCst)).map(event) {
            if !is_lost(&id) && !self.in_doubt.lock().contains(&id) {
                wait_until(async || self.was_delivered(&id).then_some(()).ok_or(&id)).await;
            }
        }
        let counts = self.home.client.pending_requests().counts();
        assert_eq!(counts.wrong_realm, 0);
        if lost.is_empty() {
            assert!(crash || counts.unknown == 0, "unexpected reply");
            self.home.close().await;
        }
        lost
    }
}

async fn call(client: RealmClient, to: &str, id: String) -> bool {
    let uri: MxUri<'static> = format!("matrix://{to}/{PATH}").parse().unwrap();
    let body = RawJson::string(&id);
    let options = CallOptions { timeout: Some(REPLY_TIMEOUT), ..CallOptions::default() };
    client.call_with(&uri, &body, &options).await.is_ok_and(|reply| reply == body)
}

async fn emit(client: RealmClient, id: String) -> bool {
    let uri: MxUri<'static> = format!("matrix://{DUAL}/{EVENT_PATH}").parse().unwrap();
    let options = CallOptions { timeout: Some(REPLY_TIMEOUT), ..CallOptions::default() };
    let is_sent = client.emit_to(&uri, &RawJson::string(&id), &options).await.is_ok();
    tokio::task::yield_now().await;
    is_sent
}

async fn start(backend: Backend) -> Network {
    let plans = vec![
        RealmPlan::new(HOME).with_gateway().accepts(PATH),
        RealmPlan::new(LEGACY).with_kinds(&MAILBOXES[..1]),
        RealmPlan::new(NEW).with_kinds(&MAILBOXES[1..]),
        RealmPlan::new(DUAL),
    ];
    backend.start(plans, Arc::new(SystemClock::new())).await
}

async fn switching_profiles_under_load_loses_nothing(backend: Backend) {
    let network = start(backend).await;
    let traffic = Traffic::start(&network).await;
    let dual = &traffic.peers[2];
    let in_profile = |expected: Profile| {
        dual.inspect(|recorded| {
            recorded.requests.values().filter(|(_, profile)| *profile == expected).count()
        })
    };
    for switch in 0..mesh_tests::by_tier(6, 20) {
        let profile = if switch % 2 == 0 { Profile::Matrix3 } else { Profile::MxEnv1 };
        let before = in_profile(profile);
        traffic.home.client.set_profile(realm(DUAL), profile);
        traffic.wait_for_progress(5).await;
        assert!(in_profile(profile) > before, "switch {switch} to {profile} did nothing");
    }
    assert_eq!(traffic.finish(false).await, <[String; 0]>::default());
}

async fn broker_kill_during_migration_causes_no_duplicates(backend: Backend) {
    let network = start(backend).await;
    let traffic = Traffic::start(&network).await;
    for _ in 0..2 {
        for profile in PROFILES {
            traffic.home.client.set_profile(realm(DUAL), profile);
            traffic.wait_for_progress(5).await;
        }
        traffic.crash(&network, backend).await;
        traffic.wait_for_progress(5).await;
        traffic.home.wait_healthy().await;
    }
    traffic.finish(true).await;
}
