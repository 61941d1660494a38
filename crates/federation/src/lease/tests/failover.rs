//! Persistence, and failover between gateways that share a store.

use std::collections::BTreeMap;

use mesh_core::guard::{Now, PrefixDeny};
use mesh_core::store::{KeyValue, Precondition, StoreKey, WriteOutcome};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::edge::{Edge, EdgeConfig, EdgeRules};

const LONG_LEASE: &str = r#"{"sourcePath": "stock.emits.changed", "sinkPath": "window.emits.stock",
    "leaseMs": 3600000}"#;

async fn start_gateway(
    fixture: &Fixture,
    name: &str,
    store: &(impl KeyValue + Clone + 'static),
) -> FederationFacade {
    let failover = FailoverOptions { gateway: Some(name.to_owned()), ..FailoverOptions::default() };
    let store: Arc<dyn KeyValue> = Arc::new(store.clone());
    let options =
        FederationOptions { store: Some(store), failover, ..FederationOptions::default() };
    let facade = FederationFacade::start(&fixture.host(name), fixture.connect(), options).await;
    run_until_idle().await;
    facade.unwrap()
}

#[tokio::test]
async fn leases_survive_kill_and_restart() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let first = start_gateway(&fixture, "g1", &store).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    let mut old = fixture.mailbox("old", Profile::Matrix3).await;
    let id = subscribe(&fixture, mx("shop"), STOCK).await;
    subscribe(&fixture, legacy("old"), STOCK).await;
    drop(first);
    run_until_idle().await;
    fixture.emit(SOURCE, "\"lost\"").await;
    // A gateway that restarts under the same name resumes immediately and reports a possible gap.
    let second = start_gateway(&fixture, "g1", &store).await;
    assert_eq!(notices(&shop.drain().await), [NoticeKind::Missed(0)]);
    assert_eq!(notices(&old.drain().await), [NoticeKind::Missed(0)]);
    fixture.emit(SOURCE, "1").await;
    assert_eq!((shop.bodies().await, old.bodies().await), (vec!["1".into()], vec!["1".into()]));
    fixture.advance(30).await;
    let reply = fixture.request(REFRESH, Some(mx("shop")), &by_id(&id)).await.unwrap();
    assert_eq!(reply["expiresAtMs"], START + 90_000);
    fixture.advance(30).await;
    assert_eq!(notices(&old.drain().await), [NoticeKind::Ended(EndReason::Expired)]);
    assert_eq!(second.status().leases, 1);
    assert_eq!(second.status().counts.restored, 2);
}

#[tokio::test]
async fn expiry_during_downtime_is_reported_by_next_gateway() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let first = start_gateway(&fixture, "g1", &store).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    first.close(Duration::from_secs(1)).await;
    assert_eq!(shop.drain().await, []);
    fixture.advance(600).await;
    let second = start_gateway(&fixture, "g2", &store).await;
    assert_eq!(notices(&shop.drain().await), [NoticeKind::Ended(EndReason::Expired)]);
    assert_eq!(second.status().leases, 0);
    assert_eq!(store.entries(), 2, "only the lock and the realm's name are left");
}

#[tokio::test]
async fn denied_lease_ends_at_restart_takeover_and_reload() {
    let moments = ["restart", "takeover", "reload without store"];
    for (moment, denied) in moments.into_iter().flat_map(|m| [(m, "stock"), (m, "_federation")]) {
        let fixture = Fixture::new();
        let shared = fixture.store();
        let mut first = Some(start_gateway(&fixture, "g1", &shared).await);
        let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
        subscribe(&fixture, mx("shop"), STOCK).await;
        if let Some(first) = first.take_if(|_| moment != "takeover") {
            first.close(Duration::from_secs(1)).await;
        }
        let rules = || EdgeRules::default().policy(PrefixDeny::new([denied]));
        let mut config = EdgeConfig::new(realm("home"));
        let store = FaultyStore::new(&shared);
        let is_reload = moment == "reload without store";
        if !is_reload {
            config.rules = rules();
        }
        let policy = Some(config.facade_policy(Arc::new(fixture.clock.clone())));
        let store_handle = Arc::new(store.clone());
        let options = FederationOptions { store: Some(store_handle), policy, ..Default::default() };
        let second = start(&fixture, options).await;
        if let Some(first) = first {
            first.close(Duration::from_secs(1)).await;
        }
        if is_reload {
            shop.drain().await;
            store.set(StoreMode::Unavailable);
            Edge::new(config, Arc::new(crate::OsRandom::new())).unwrap().reload(rules()).unwrap();
            assert_eq!(second.reapply_policy().await, 1);
        }
        run_until_idle().await;
        fixture.emit(SOURCE, "1").await;
        let received = shop.drain().await;
        assert_eq!(notices(&received), [NoticeKind::Ended(EndReason::Evicted)], "{moment}");
        assert_eq!((received.len(), second.status().sources), (1, 0), "{moment}");
        assert_eq!(shared.entries(), 2 + usize::from(is_reload), "{moment}");
    }
}

#[tokio::test]
async fn close_causes_immediate_failover() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let one = start_gateway(&fixture, "g1", &store).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    let two = start_gateway(&fixture, "g2", &store).await;
    one.close(Duration::from_secs(1)).await;
    run_until_idle().await;
    fixture.emit(SOURCE, "1").await;
    let received = shop.drain().await;
    assert_eq!(notices(&received), [NoticeKind::Missed(0)]);
    assert_eq!(received.last().unwrap().body, "1");
    assert_eq!(two.status().sources, 1);
}

#[tokio::test]
async fn invalid_records_are_counted_and_skipped() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let valid = request(SOURCE, "shop").id();
    let record = |source: &str, sink: &str, version: u8| {
        format!(
            r#"{{"v":{version},"sourcePath":"{source}","sinkRealm":"shop","sinkPath":"{sink}",
            "profile":"matrix3","expiresAtMs":9999999999999}}"#
        )
    };
    let id = |source: &str| request(source, "shop").id().to_string();
    let hidden = "_inner.emits.secret";
    let command = "stock.accepts.count";
    let entries = [
        (valid.to_string(), record(SOURCE, "window.emits.stock", 1)),
        (id("a.emits.b"), "not json".to_owned()),
        (id("a.emits.c"), record("a.emits.c", "window.emits.stock", 2)),
        (id(hidden), record(hidden, "window.emits.stock", 1)),
        (id(command), record(command, "window.emits.stock", 1)),
        (id("a.emits.d"), record(SOURCE, "window.emits.stock", 1)),
        (id("a.emits.e"), record("a.emits.e", "window.accepts.stock", 1)),
        (
            request(SOURCE, "home").id().to_string(),
            record(SOURCE, "window.emits.stock", 1).replace("shop", "home"),
        ),
        ("invalid-id".to_owned(), "{}".to_owned()),
    ];
    for (id, value) in entries {
        let key = StoreKey::new(format!("lease.{id}")).unwrap();
        let day = Duration::from_secs(86_400);
        let written = store.write(&key, value.into(), day, Precondition::Any).await.unwrap();
        assert!(matches!(written, WriteOutcome::Done(_)));
    }
    let facade = start_gateway(&fixture, "g1", &store).await;
    let status = facade.status();
    assert_eq!((status.leases, status.sources, status.counts.invalid_records), (1, 1, 8));
    assert_eq!(facade.lease(valid).unwrap().profile, Profile::Matrix3);
    // The stored expiry is capped at the maximum duration.
    let now = Now::from_clock(&fixture.clock);
    assert_eq!(facade.lease(valid).unwrap().expires_at(now).as_millis(), START + 3_600_000);
    // Subscribing replaces an invalid record.
    let body = r#"{"sourcePath": "a.emits.b", "sinkPath": "window.emits.stock"}"#;
    fixture.request(SUBSCRIBE, Some(mx("shop")), body).await.unwrap();
    assert_eq!(facade.status().leases, 2);
}

#[tokio::test]
async fn drop_stops_all_tasks() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let one = start_gateway(&fixture, "g1", &store).await;
    subscribe(&fixture, mx("shop"), STOCK).await;
    drop(one);
    run_until_idle().await;
    assert_eq!((fixture.bus.statistics().subscriptions, fixture.clock.pending_timers()), (0, 0));
}

#[tokio::test]
async fn only_the_active_gateway_serves_commands_and_forwards() {
    let fixture = Fixture::new();
    let store: Arc<dyn KeyValue> = Arc::new(fixture.store());
    // A gateway without a configured name must not mistake another unnamed gateway for its own
    // previous run.
    let options = FederationOptions { store: Some(store), ..FederationOptions::default() };
    let active = start(&fixture, options.clone()).await;
    let standby = start(&fixture, options).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    for _ in 0..10 {
        subscribe(&fixture, mx("shop"), STOCK).await;
        fixture.emit(SOURCE, "1").await;
        assert_eq!(shop.bodies().await, ["1"]);
        fixture.advance(20).await;
    }
    assert!(active.status().forwarding && !standby.status().forwarding);
    assert_eq!((active.status().counts.granted, standby.status().sources), (10, 0));
}

#[tokio::test]
async fn one_standby_takes_over_from_a_killed_gateway() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let one = start_gateway(&fixture, "g1", &store).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    let id = subscribe(&fixture, mx("shop"), STOCK).await;
    let two = start_gateway(&fixture, "g2", &store).await;
    let three = start_gateway(&fixture, "g3", &store).await;
    drop(one);
    fixture.advance(15).await;
    fixture.emit(SOURCE, "1").await;
    let received = shop.drain().await;
    assert_eq!((notices(&received), events(&received)), (vec![NoticeKind::Missed(0)], vec!["1"]));
    assert_eq!(two.status().counts.restored + three.status().counts.restored, 1);
    fixture.request(UNSUBSCRIBE, Some(mx("shop")), &by_id(&id)).await.unwrap();
    assert_eq!(store.entries(), 2, "only the lock and the realm's name are left");
}

#[tokio::test]
async fn partitioned_gateway_stops_before_another_takes_over() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let partitioned = FaultyStore::new(&store);
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    let one = start_gateway(&fixture, "g1", &partitioned).await;
    subscribe(&fixture, mx("shop"), LONG_LEASE).await;
    let two = start_gateway(&fixture, "g2", &store).await;
    // The gateway cannot notice the outage, because its renewal never returns.
    partitioned.set(StoreMode::Hangs);
    for second in 0..30 {
        fixture.emit(SOURCE, &second.to_string()).await;
        fixture.advance(1).await;
    }
    let received = shop.drain().await;
    assert_eq!(events(&received), (0..30).map(|n| n.to_string()).collect::<Vec<_>>());
    assert_eq!(notices(&received), [NoticeKind::Missed(0)]);
    assert!(!one.status().forwarding && two.status().forwarding);
    assert_eq!(one.status().counts.withheld, 15);
}

#[tokio::test]
async fn store_outage_refuses_commands_and_is_reported_after_recovery() {
    let fixture = Fixture::new();
    let store = FaultyStore::new(&fixture.store());
    let facade = start_gateway(&fixture, "g1", &store).await;
    let mut shop = fixture.mailbox("shop", Profile::MxEnv1).await;
    subscribe(&fixture, mx("shop"), LONG_LEASE).await;
    store.set(StoreMode::Unavailable);
    // Try once while the lock is still valid, and again after it has expired.
    for (seconds, leases) in [(0, 1), (20, 0)] {
        fixture.advance(seconds).await;
        let error = fixture.request(SUBSCRIBE, Some(mx("other")), STOCK).await.unwrap_err();
        assert_eq!((&*error.code, facade.status().leases), (codes::UNAVAILABLE, leases));
    }
    store.set(StoreMode::Available);
    fixture.advance(5).await;
    assert_eq!(notices(&shop.drain().await), [NoticeKind::Missed(0)]);
    assert!(facade.status().forwarding && facade.status().counts.store_failures > 0);
}

/// A sink's view of its lease.
struct Sink {
    name: &'static str,
    mailbox: Mailbox,
    id: Option<String>,
    /// The next event that the sink expects.
    next: u32,
    /// Whether a gap was reported since the last event.
    notified: bool,
}

/// Gateways that randomly start, stop and lose the store while sinks subscribe.
struct Scenario {
    fixture: Fixture,
    rng: StdRng,
    store: crate::MemoryKv,
    gateways: BTreeMap<&'static str, (FederationFacade, FaultyStore)>,
    sinks: Vec<Sink>,
    next_event: u32,
}

impl Scenario {
    async fn step(&mut self) {
        let gateway = *["g1", "g2", "g3"].choose(&mut self.rng).unwrap();
        match self.rng.random_range(0..20) {
            0..=5 => {
                self.fixture.emit(SOURCE, &self.next_event.to_string()).await;
                self.next_event += 1;
            }
            6..=8 => self.command(SUBSCRIBE).await,
            9 => self.command(REFRESH).await,
            10 => self.command(UNSUBSCRIBE).await,
            11..=14 => self.fixture.advance(self.rng.random_range(1..9)).await,
            15 => self.start(gateway).await,
            16 => drop(self.gateways.remove(gateway)),
            17 => {
                if let Some((facade, _)) = self.gateways.remove(gateway) {
                    facade.close(Duration::from_secs(1)).await;
                }
            }
            18 => {
                if let Some((_, store)) = self.gateways.get(gateway) {
                    store.set(StoreMode::Unavailable);
                }
            }
            _ => self.restore_stores(),
        }
        self.check().await;
    }

    async fn start(&mut self, name: &'static str) {
        self.gateways.remove(name);
        let store = FaultyStore::new(&self.store);
        self.gateways.insert(name, (start_gateway(&self.fixture, name, &store).await, store));
    }

    fn restore_stores(&self) {
        self.gateways.values().for_each(|(_, store)| store.set(StoreMode::Available));
    }

    async fn command(&mut self, command: &str) {
        let index = self.rng.random_range(0..self.sinks.len());
        let sink = &mut self.sinks[index];
        let body = match &sink.id {
            _ if command == SUBSCRIBE => STOCK.to_owned(),
            Some(id) => by_id(id),
            None => return,
        };
        let reply = tokio::select! {
            biased;
            reply = self.fixture.request(command, Some(mx(sink.name)), &body) => reply,
            // No gateway serves the command.
            () = run_until_idle() => return,
        };
        let Ok(reply) = reply else { return };
        if sink.id.is_none() {
            (sink.next, sink.notified) = (self.next_event, false);
        }
        sink.id = reply["id"].as_str().filter(|_| command != UNSUBSCRIBE).map(str::to_owned);
    }

    async fn check(&mut self) {
        for sink in &mut self.sinks {
            for event in sink.mailbox.drain().await {
                let name = sink.name;
                assert!(sink.id.is_some(), "{name} has no lease: {event:?}");
                match Notice::parse(&json(&event.body)).map(|notice| notice.kind) {
                    Some(NoticeKind::Missed(_)) => sink.notified = true,
                    Some(NoticeKind::Ended(reason)) => {
                        assert_eq!(reason, EndReason::Expired);
                        sink.id = None;
                    }
                    None => {
                        let number: u32 = event.body.parse().unwrap();
                        assert!(number >= sink.next, "{name}: duplicate {number}");
                        assert!(number == sink.next || sink.notified, "{name}: unreported gap");
                        (sink.next, sink.notified) = (number + 1, false);
                    }
                }
            }
        }
    }
}

#[tokio::test]
async fn random_failures_cause_no_duplicates_or_unreported_gaps() {
    let seeds = if std::env::var_os("MESH_TEST_FULL").is_some() { 200 } else { 10 };
    for seed in 0..seeds {
        eprintln!("seed {seed}");
        let fixture = Fixture::new();
        let mut sinks = Vec::new();
        for name in ["a", "b.example", "c"] {
            let mailbox = fixture.mailbox(name, Profile::MxEnv1).await;
            sinks.push(Sink { name, mailbox, id: None, next: 0, notified: false });
        }
        let rng = StdRng::seed_from_u64(seed);
        let store = fixture.store();
        let mut scenario =
            Scenario { fixture, rng, store, gateways: BTreeMap::new(), sinks, next_event: 0 };
        scenario.start("g1").await;
        scenario.start("g2").await;
        for _ in 0..100 {
            scenario.step().await;
        }
        // After recovery, every remaining lease expires and its sink is notified.
        scenario.restore_stores();
        scenario.start("g4").await;
        for _ in 0..20 {
            scenario.fixture.advance(5).await;
        }
        scenario.check().await;
        assert!(scenario.sinks.iter().all(|sink| sink.id.is_none()));
        let statuses = scenario.gateways.values().map(|(facade, _)| facade.status());
        assert!(statuses.clone().all(|status| status.leases + status.sources + status.queued == 0));
        assert_eq!(statuses.filter(|status| status.forwarding).count(), 1);
    }
}
