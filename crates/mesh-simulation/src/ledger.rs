//! What happened: its digest, its counts, who judges it, and where asked, all of it.

use std::collections::BTreeMap;
use std::hash::{Hash as _, Hasher as _};
use std::time::Duration;

use mesh_control::compose::Composition;
use mesh_core::identity::Instance;
use mesh_core::name::{ConsumerName, EventName, ModuleName};
use mesh_core::port::ErrorKind;
use mesh_core::topology::StreamName;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use crate::invariants::{Breaches, Rest, Scene};
use crate::recent::Recent;
use crate::report::{Buried, ConsumerReport, Counts, EventReport, Refused, Report};
use crate::{Digest, EventKey, Happening, Invariant, Keep, Settings, Settled};

/// How many refusals and dead letters are kept in full.
const KEPT: usize = 1_000;
/// How long the broker's word may take: whoever asks waits no longer.
const ON_ITS_WAY: Duration = Duration::from_secs(60);

pub(crate) struct Ledger {
    mesh: Composition,
    digest: Digest,
    counts: Counts,
    keep: Keep,
    record: Vec<(Duration, Happening)>,
    invariants: Vec<Box<dyn Invariant>>,
    breaches: Breaches,
    events: Vec<Known>,
    /// Where each event is among them.
    places: FxHashMap<ModuleName, FxHashMap<EventName, u32>>,
    consumers: Vec<(ConsumerName, ConsumerReport)>,
    numbers: FxHashMap<ConsumerName, u32>,
    /// Events that are not yet settled by all who consume them.
    flights: FxHashMap<u64, Flight>,
    /// Events that the broker has said to keep, each by 64 bits, for as long as it may call one a duplicate.
    kept: Recent,
    refused: Vec<Refused>,
    dead: Vec<Buried>,
    faults: BTreeMap<&'static str, u64>,
    /// Calls and questions that are under way.
    open: u64,
}

/// An event that somebody emits, by its name.
struct Known {
    of: (ModuleName, EventName),
    kept: u64,
    consumers: Owing,
}

/// Consumers, by their numbers.
type Owing = SmallVec<[u32; 4]>;

struct Flight {
    at: Duration,
    kept: bool,
    of: u32,
    owed: Owing,
}

impl Ledger {
    pub(crate) fn new(mesh: Composition, settings: &Settings) -> Self {
        let mut names: Vec<ConsumerName> =
            mesh.mesh().instances().map(|instance: Instance| instance.consumer()).collect();
        names.sort();
        let numbers = names.iter().cloned().zip(0..).collect();
        let consumers = names.into_iter().map(|name| (name, ConsumerReport::default())).collect();
        let events = mesh.topology().stream(StreamName::Events);
        let window = events.map(|events| events.deduplication_window).unwrap_or_default();
        let kept = Recent::of(window.saturating_add(ON_ITS_WAY));
        Self {
            mesh,
            digest: Digest::default(),
            counts: Counts::default(),
            keep: settings.keep,
            record: Vec::new(),
            invariants: (settings.invariants.0)(),
            breaches: Breaches::default(),
            events: Vec::new(),
            places: FxHashMap::default(),
            consumers,
            numbers,
            flights: FxHashMap::default(),
            kept,
            refused: Vec::new(),
            dead: Vec::new(),
            faults: BTreeMap::new(),
            open: 0,
        }
    }

    /// Something happens.
    pub(crate) fn tell(&mut self, at: Duration, what: Happening) {
        self.digest.write_u64(u64::try_from(at.as_nanos()).unwrap_or(u64::MAX));
        what.hash(&mut self.digest);
        self.counts.happenings += 1;
        self.count(at, &what);
        self.breaches.now = at;
        for invariant in &mut self.invariants {
            self.breaches.name = invariant.name();
            invariant.see(&Scene { at, mesh: &self.mesh }, &what, &mut self.breaches);
        }
        if self.keep == Keep::Everything {
            self.record.push((at, what));
        }
    }

    /// The broker has said that it keeps that event. Where it knew it, and nobody was told yet, the one that
    /// it knew was not confirmed: that one is kept, and owed.
    pub(crate) fn kept(&mut self, at: Duration, key: EventKey, duplicate: bool) {
        let again = !self.kept.insert(at, key.number()) && duplicate;
        self.tell(at, Happening::Kept { key, again });
    }

    /// An event that is under way should have been since then.
    pub(crate) fn was_due(&mut self, at: Duration, key: &EventKey) {
        if let Some(flight) = self.flights.get_mut(&key.number()) {
            flight.at = flight.at.min(at);
        }
    }

    fn count(&mut self, at: Duration, what: &Happening) {
        match what {
            Happening::Asked { .. } | Happening::Question { .. } => self.open += 1,
            Happening::Ended { .. } | Happening::Settlement { .. } => {
                self.open = self.open.saturating_sub(1);
            }
            _ => {}
        }
        let counts = &mut self.counts;
        match what {
            Happening::Emitting { by, event, key } => {
                if self.flights.contains_key(&key.number()) {
                    return;
                }
                let of = self.place(&by.module, event);
                let owed = self.events[of as usize].consumers.clone();
                for consumer in &owed {
                    let (_, report) = &mut self.consumers[*consumer as usize];
                    let step = report.course.at(at, report.lag);
                    report.lag += 1;
                    report.most_lag = report.most_lag.max(report.lag);
                    step.most_lag = step.most_lag.max(report.lag);
                }
                self.flights.insert(key.number(), Flight { at, kept: false, of, owed });
            }
            Happening::Kept { key, again: true } => self.nothing_more(at, key.number()),
            Happening::NotKept { key, why } if is_refusal(*why) => {
                self.nothing_more(at, key.number());
            }
            Happening::Kept { key, again: false } => {
                counts.kept += 1;
                let Some(flight) = self.flights.get_mut(&key.number()) else { return };
                flight.kept = true;
                let (of, settled) = (flight.of, flight.owed.is_empty());
                let known = &mut self.events[of as usize];
                known.kept += 1;
                if known.consumers.is_empty() {
                    self.counts.consumed_by_nobody += 1;
                }
                if settled {
                    self.flights.remove(&key.number());
                }
            }
            Happening::Given { consumer, attempt, .. } => {
                counts.given += 1;
                let again = u64::from(*attempt > 1);
                counts.again += again;
                if let Some(number) = self.numbers.get(consumer) {
                    let (_, report) = &mut self.consumers[*number as usize];
                    report.given += 1;
                    report.again += again;
                }
            }
            Happening::Handled { .. } => counts.handled += 1,
            Happening::Settled { how: Settled::PutBack, .. } => {}
            Happening::Settled { consumer, key, how } => {
                self.settled(at, consumer, key.number(), *how == Settled::Acked);
            }
            Happening::Unsettled { consumer, key, how, why: ErrorKind::TimedOut }
                if *how != Settled::PutBack =>
            {
                self.settled(at, consumer, key.number(), false);
            }
            Happening::Dead { consumer, key, .. } => {
                counts.dead += 1;
                if let Some(number) = self.numbers.get(consumer) {
                    self.consumers[*number as usize].1.dead += 1;
                }
                if let Some(key) = key {
                    self.settled(at, consumer, key.number(), false);
                }
            }
            Happening::Asked { .. } => counts.asked += 1,
            Happening::Ended { how: crate::Ended::Answered, .. } => counts.answered += 1,
            Happening::Question { .. } => counts.questions += 1,
            Happening::Faulted { what, .. } => {
                counts.faults += 1;
                *self.faults.entry(what.as_str()).or_default() += 1;
            }
            Happening::Crashed { .. } => counts.crashes += 1,
            Happening::BrokerRestarted => counts.restarts += 1,
            _ => {}
        }
    }

    /// Of an event that was kept before and settled by all, or is refused, nothing is owed.
    fn nothing_more(&mut self, at: Duration, key: u64) {
        if self.flights.get(&key).is_none_or(|flight| flight.kept) {
            return;
        }
        for consumer in self.flights.remove(&key).map(|flight| flight.owed).unwrap_or_default() {
            let (_, report) = &mut self.consumers[consumer as usize];
            report.course.at(at, report.lag);
            report.lag = report.lag.saturating_sub(1);
        }
    }

    fn settled(&mut self, at: Duration, consumer: &ConsumerName, key: u64, acked: bool) {
        let Some(number) = self.numbers.get(consumer).copied() else { return };
        let Some(flight) = self.flights.get_mut(&key) else { return };
        let Some(place) = flight.owed.iter().position(|owed| *owed == number) else { return };
        flight.owed.swap_remove(place);
        let took = at.saturating_sub(flight.at);
        if flight.owed.is_empty() && flight.kept {
            self.flights.remove(&key);
        }
        let (_, report) = &mut self.consumers[number as usize];
        let step = report.course.at(at, report.lag);
        report.lag = report.lag.saturating_sub(1);
        if acked {
            report.acked += 1;
            report.latency.add(took);
            step.acked += 1;
            step.latency = step.latency.saturating_add(took);
            step.most_latency = step.most_latency.max(took);
        }
    }

    /// Where an event of that name is among those that are known.
    fn place(&mut self, module: &ModuleName, event: &EventName) -> u32 {
        let its = self.places.get(module);
        if let Some(place) = its.and_then(|its| its.get(event)) {
            return *place;
        }
        let consumers = self.mesh.mesh().consumers_of(module, event);
        let consumers = consumers.filter_map(|one| self.numbers.get(&one.consumer()).copied());
        let of = (module.clone(), event.clone());
        let place = u32::try_from(self.events.len()).unwrap_or(u32::MAX);
        self.events.push(Known { of, kept: 0, consumers: consumers.collect() });
        self.places.entry(module.clone()).or_default().insert(event.clone(), place);
        place
    }

    /// Whether every event that the broker keeps is settled by all who consume it, and every call and
    /// question has ended.
    pub(crate) fn is_quiet(&self) -> bool {
        self.open == 0 && !self.flights.values().any(|flight| flight.kept)
    }

    pub(crate) fn refuse(&mut self, at: Duration, number: u64, kind: ErrorKind, why: String) {
        self.counts.refused += 1;
        self.digest.write_u64(number);
        self.digest.write(why.as_bytes());
        if self.refused.len() < KEPT {
            self.refused.push(Refused { number, at, kind, why });
        }
    }

    pub(crate) fn bury(&mut self, buried: Buried) {
        if self.dead.len() < KEPT {
            self.dead.push(buried);
        }
    }

    /// Nothing more will happen, and this is left.
    pub(crate) fn end(&mut self, at: Duration, rest: &Rest) {
        self.breaches.now = at;
        for invariant in &mut self.invariants {
            self.breaches.name = invariant.name();
            invariant.end(&Scene { at, mesh: &self.mesh }, rest, &mut self.breaches);
        }
    }

    pub(crate) fn record(&self) -> &[(Duration, Happening)] {
        &self.record
    }

    pub(crate) fn counts(&self) -> Counts {
        Counts { breaches: self.breaches.count, ..self.counts }
    }

    pub(crate) fn report(&self, seed: u64, until: Duration) -> Report {
        let events = self.events.iter().map(|known| {
            let report = EventReport { kept: known.kept, consumers: known.consumers.len() };
            (known.of.clone(), report)
        });
        let exercised = self.invariants.iter().map(|one| (one.name(), one.exercised()));
        Report {
            seed,
            until,
            digest: self.digest,
            counts: self.counts(),
            events: events.collect(),
            consumers: self.consumers.iter().cloned().collect::<BTreeMap<_, _>>(),
            refused: self.refused.clone(),
            dead: self.dead.clone(),
            faults: self.faults.clone(),
            breaches: self.breaches.found.clone(),
            exercised: exercised.collect(),
        }
    }
}

/// Whether the broker has said that it does not keep an event: it was heard, and nothing comes of it.
pub(crate) fn is_refusal(why: ErrorKind) -> bool {
    matches!(
        why,
        ErrorKind::Denied
            | ErrorKind::Invalid
            | ErrorKind::TooLarge
            | ErrorKind::Full
            | ErrorKind::NotFound
    )
}
