//! Gateways that come, go, are killed and cut off, while realms subscribe and events happen: whatever the
//! seed, nobody hears an event twice or out of order, and nobody misses one without being told.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};

use super::ground::{Ground, Mailbox, json, settle};
use super::reached::Reached;
use super::shared::{begin, state};
use super::*;

const SOURCE: &str = "stock.emits.changed";
const GATEWAYS: [&str; 3] = ["g1", "g2", "g3"];
const REALMS: [&str; 4] = ["a", "b.example", "c", "d"];

/// One realm's lease, as the realm sees it.
struct Sink {
    name: &'static str,
    mailbox: Mailbox,
    /// The lease it has, as it believes.
    id: Option<String>,
    /// The first event that it is to hear.
    from: u32,
    /// Told that something is missing since it last heard an event.
    told: bool,
    /// A gateway that could not be told that it has unsubscribed may go on for a moment.
    lingering: bool,
}

struct World {
    ground: Ground,
    random: StdRng,
    store: crate::InMemoryState,
    gateways: BTreeMap<&'static str, (FederationFacade, Reached)>,
    sinks: Vec<Sink>,
    next: u32,
}

impl World {
    async fn new(seed: u64) -> Self {
        let ground = Ground::new();
        let store = state(&ground);
        let mut sinks = Vec::new();
        for name in REALMS {
            let mailbox = ground.mailbox(name, Profile::MxEnv1).await;
            sinks.push(Sink { name, mailbox, id: None, from: 0, told: false, lingering: false });
        }
        let random = StdRng::seed_from_u64(seed);
        Self { ground, random, store, gateways: BTreeMap::new(), sinks, next: 0 }
    }

    async fn step(&mut self) {
        match self.random.random_range(0..20) {
            0..=5 => {
                eprintln!("emit {}", self.next);
                self.ground.emit(SOURCE, &self.next.to_string()).await;
                self.next += 1;
            }
            6..=8 => self.subscribe().await,
            9 => self.refresh().await,
            10 => self.unsubscribe().await,
            11..=14 => {
                let seconds = self.random.random_range(1..9);
                eprintln!("pass {seconds}");
                self.ground.pass(seconds).await;
            }
            15 => self.start().await,
            16 => {
                let name = *GATEWAYS.choose(&mut self.random).unwrap();
                eprintln!("kill {name}");
                self.gateways.remove(name);
            }
            17 => {
                let name = *GATEWAYS.choose(&mut self.random).unwrap();
                eprintln!("close {name}");
                if let Some((facade, _)) = self.gateways.remove(name) {
                    facade.close(Duration::from_secs(1)).await;
                }
            }
            18 => {
                let name = *GATEWAYS.choose(&mut self.random).unwrap();
                eprintln!("cut {name} off");
                if let Some((_, store)) = self.gateways.get(name) {
                    store.set(true);
                }
            }
            _ => self.reach_all(),
        }
        settle().await;
        self.read().await;
    }

    async fn start(&mut self) {
        let name = *GATEWAYS.choose(&mut self.random).unwrap();
        eprintln!("start {name}");
        // Killed, if it is there: two of one name there must not be.
        self.gateways.remove(name);
        let reached = Reached::new(&self.store);
        let facade = begin(&self.ground, name, &reached).await;
        self.gateways.insert(name, (facade, reached));
    }

    fn reach_all(&self) {
        eprintln!("reach all");
        for (_, store) in self.gateways.values() {
            store.set(false);
        }
    }

    /// Through some gateway; `None` where there is none, or it can't.
    async fn ask(&mut self, command: &str, name: &str, body: &str) -> Option<serde_json::Value> {
        let gateways: Vec<_> = self.gateways.keys().copied().collect();
        let gateway = gateways.choose(&mut self.random)?;
        let inner = self.gateways[gateway].0.desk().0;
        let mut call =
            crate::Call::new(path(&format!("_federation.accepts.{command}")), json(body));
        call.remote = Some(Remote::new(realm(name), Profile::MxEnv1));
        let which = command.to_owned();
        let asking = tokio::spawn(async move {
            match &*which {
                "subscribe" => inner.subscribe(call).await,
                "refresh" => inner.refresh(call).await,
                _ => inner.unsubscribe(call).await,
            }
        });
        settle().await;
        // It may have to wait for a gateway that is cut off.
        while !asking.is_finished() {
            self.ground.clock.advance(Duration::from_millis(100)).await;
        }
        let answer = asking.await.unwrap();
        eprintln!("{command} for {name} through {gateway}: {}", answer.is_ok());
        Some(answer.ok()?.to().unwrap())
    }

    async fn subscribe(&mut self) {
        let which = self.random.random_range(0..self.sinks.len());
        let lease = self.random.random_range(10..90) * 1_000;
        let body =
            format!(r#"{{"sourcePath": "{SOURCE}", "sinkPath": "w.emits.s", "leaseMs": {lease}}}"#);
        if let Some(answer) = self.ask("subscribe", self.sinks[which].name, &body).await {
            let next = self.next;
            let sink = &mut self.sinks[which];
            if sink.id.is_none() {
                sink.from = next;
                sink.told = false;
            }
            sink.id = Some(answer["id"].as_str().unwrap().to_owned());
        }
    }

    async fn refresh(&mut self) {
        let which = self.random.random_range(0..self.sinks.len());
        if let Some(id) = self.sinks[which].id.clone() {
            self.ask("refresh", self.sinks[which].name, &format!(r#"{{"id": "{id}"}}"#)).await;
        }
    }

    async fn unsubscribe(&mut self) {
        let which = self.random.random_range(0..self.sinks.len());
        let Some(id) = self.sinks[which].id.clone() else { return };
        let body = format!(r#"{{"id": "{id}"}}"#);
        if self.ask("unsubscribe", self.sinks[which].name, &body).await.is_some() {
            // What was sent before the answer is heard; nothing after it.
            self.read().await;
            self.sinks[which].id = None;
            self.sinks[which].lingering = self.gateways.values().any(|(_, store)| store.is_away());
        }
    }

    async fn read(&mut self) {
        for sink in &mut self.sinks {
            for got in sink.mailbox.all().await {
                eprintln!("  {} hears {} {}", sink.name, got.path, got.body);
                if got.path == "w.emits.s" {
                    let number: u32 = got.body.parse().unwrap();
                    if sink.id.is_none() && sink.lingering {
                        continue;
                    }
                    assert!(sink.id.is_some(), "{}: {number} after the end", sink.name);
                    assert!(number >= sink.from, "{}: {number} again", sink.name);
                    assert!(
                        number == sink.from || sink.told,
                        "{}: {} was lost",
                        sink.name,
                        sink.from
                    );
                    sink.from = number + 1;
                    sink.told = false;
                    continue;
                }
                match Notice::read(&json(&got.body)).unwrap().kind {
                    NoticeKind::Missed(_) => sink.told = true,
                    NoticeKind::Ended(reason) => {
                        assert_eq!(reason, EndReason::Expired);
                        assert!(sink.id.take().is_some(), "{}: ended twice", sink.name);
                    }
                }
            }
        }
    }

    /// All are there again, and every lease runs out.
    async fn finish(mut self) {
        self.reach_all();
        if self.gateways.is_empty() {
            self.start().await;
        }
        for _ in 0..60 {
            self.ground.pass(5).await;
            self.read().await;
        }
        for sink in &self.sinks {
            assert!(sink.id.is_none(), "{}: its end was not told", sink.name);
        }
        for (name, (facade, _)) in &self.gateways {
            let status = facade.status();
            assert_eq!((status.leases, status.sources, status.waiting), (0, 0, 0), "{name}");
            assert!(status.forwarding, "{name}");
        }
        drop(self.gateways);
        settle().await;
        assert_eq!(self.ground.bus.statistics().subscriptions, 0);
    }
}

#[tokio::test]
async fn whatever_happens_to_gateways_no_event_comes_twice_or_is_missed_in_silence() {
    // `MESH_SEEDS=64..65` repeats one.
    let seeds = std::env::var("MESH_SEEDS").unwrap_or_else(|_| "0..6".to_owned());
    let (first, last) = seeds.split_once("..").unwrap();
    for seed in first.parse().unwrap()..last.parse::<u64>().unwrap() {
        // What is said last tells which seed failed, and how.
        eprintln!("seed {seed}");
        let mut world = World::new(seed).await;
        world.start().await;
        for _ in 0..100 {
            world.step().await;
        }
        world.finish().await;
    }
}
