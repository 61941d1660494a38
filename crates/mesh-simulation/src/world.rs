//! What everything in a world shares.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use mesh_control::compose::{self, Composition};
use mesh_core::identity::Principal;
use mesh_core::message::{HeaderName, Headers};
use mesh_core::name::NodeName;
use mesh_core::port::{Clock, DriftMode, ErrorKind, Operation, TransportError};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::topology::{Account, MeshSubject, StreamName, StreamSpec};
use mesh_testkit::clock::ManualClock;
use mesh_testkit::faults::Faults;
use mesh_transport_mem::{InMemoryDurableBroker, InMemoryMesh, User};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use crate::draw::seed_of;
use crate::executor::give_way;
use crate::ledger::Ledger;
use crate::wire::{Emitted, Wire};
use crate::{Draw, EventKey, Happening, Settings};

/// How many subjects are remembered with what they mean: more than most meshes have.
const MEANINGS: usize = 65_536;

pub(crate) struct World {
    pub(crate) settings: Settings,
    pub(crate) clock: ManualClock,
    pub(crate) composition: Composition,
    pub(crate) mesh: InMemoryMesh,
    pub(crate) ledger: Mutex<Ledger>,
    pub(crate) faults: Option<Faults>,
    /// Everybody's way to the broker, as it is now.
    pub(crate) wires: Mutex<BTreeMap<Principal, Arc<Wire>>>,
    pub(crate) parted: Mutex<BTreeSet<NodeName>>,
    /// Says which call a message belongs to: on its way there and, in the answer, back.
    pub(crate) call_header: HeaderName,
    turns: Mutex<Draw>,
    /// What subjects mean, of those that were seen.
    meanings: Mutex<FxHashMap<Subject, Option<MeshSubject>>>,
    calls: AtomicU64,
}

impl World {
    /// The mesh on a broker of its own, with the users that it is composed to have.
    pub(crate) async fn raise(
        composition: &Composition,
        settings: Settings,
        clock: ManualClock,
    ) -> Result<Arc<Self>, TransportError> {
        let broker = InMemoryDurableBroker::builder(Arc::new(clock.clone()))
            .seed(seed_of(settings.seed, "broker"))
            .forgetting_settled()
            .build();
        let mesh = InMemoryMesh::raise_on(broker, composition.mesh().clone()).await?;
        mesh.reload(composition.users().iter().filter_map(user))?;
        if let Some(age) = settings.retention
            && let Some(events) = composition.topology().stream(StreamName::Events)
        {
            let events = StreamSpec { max_age: Some(age), ..events.clone() };
            let topology = composition.topology().clone().with_stream(events);
            mesh.controller().administration()?.assert(&topology, DriftMode::Mend).await?;
        }
        let call_header = HeaderName::new("x-simulated-call").map_err(|error| {
            TransportError::new(ErrorKind::Invalid, Operation::Connect).caused_by(error)
        })?;
        let world = Arc::new(Self {
            faults: settings.faults.clone().map(Faults::new),
            ledger: Mutex::new(Ledger::new(composition.clone(), &settings)),
            turns: Mutex::new(Draw::of(settings.seed, "turns")),
            composition: composition.clone(),
            call_header,
            wires: Mutex::default(),
            meanings: Mutex::default(),
            parted: Mutex::default(),
            calls: AtomicU64::new(0),
            settings,
            clock,
            mesh,
        });
        crate::faulted::watch(&world);
        Ok(world)
    }

    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    pub(crate) fn tell(&self, what: Happening) {
        let now = self.now();
        self.ledger.lock().tell(now, what);
    }

    /// An event goes to the broker. What it has waited at its publisher is part of its latency.
    pub(crate) fn emitting(&self, Emitted { by, event, key, due }: &Emitted) {
        let now = self.now();
        let what = Happening::Emitting { by: by.clone(), event: event.clone(), key: key.clone() };
        let mut ledger = self.ledger.lock();
        ledger.tell(now, what);
        if let Some(due) = due.filter(|due| *due < now) {
            ledger.was_due(due, key);
        }
    }

    /// The broker has said that it keeps that event, and whether it knew it.
    pub(crate) fn kept(&self, key: EventKey, duplicate: bool) {
        let now = self.now();
        self.ledger.lock().kept(now, key, duplicate);
    }

    /// What a subject means. Each is read once, as long as they are not too many to remember.
    pub(crate) fn meaning(&self, subject: &Subject) -> Option<MeshSubject> {
        let mut meanings = self.meanings.lock();
        if let Some(meaning) = meanings.get(subject) {
            return meaning.clone();
        }
        let meaning = MeshSubject::parse(subject).ok();
        if meanings.len() < MEANINGS {
            meanings.insert(subject.clone(), meaning.clone());
        }
        meaning
    }

    pub(crate) fn next_call(&self) -> u64 {
        self.calls.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Which call a message belongs to, or an answer.
    pub(crate) fn call_of(&self, headers: &Headers) -> Option<u64> {
        headers.value(self.call_header.as_str())?.parse().ok()
    }

    /// An input that is under way: where nothing more is heard of it, it is refused.
    pub(crate) fn unconfirmed(&self, number: u64) -> Unconfirmed<'_> {
        Unconfirmed { world: self, number, open: true }
    }

    /// On the way to the broker, or back: others go first, as chance has it, and time passes.
    pub(crate) async fn passage(&self) {
        let Settings { turns, latency, .. } = self.settings;
        if turns == 0 && latency.is_zero() {
            return;
        }
        let (turns, latency) = {
            let mut draw = self.turns.lock();
            (draw.below(u64::from(turns) + 1), draw.span(Duration::ZERO, latency))
        };
        if !latency.is_zero() {
            self.clock.sleep(latency).await;
        }
        for _ in 0..turns {
            give_way().await;
        }
    }

    /// The clock of who is on that node.
    pub(crate) fn clock_on(&self, node: Option<&NodeName>) -> Arc<dyn Clock> {
        let skew = node.and_then(|node| self.settings.skew.get(node)).copied().unwrap_or(0);
        Arc::new(Skewed { clock: self.clock.clone(), skew })
    }
}

/// An input of which nobody knows yet what becomes of it.
pub(crate) struct Unconfirmed<'a> {
    world: &'a World,
    number: u64,
    open: bool,
}

impl Unconfirmed<'_> {
    /// This is what became of it.
    pub(crate) fn end(mut self, said: Result<(), (ErrorKind, String)>) {
        self.open = false;
        if let Err((kind, why)) = said {
            self.refuse(kind, why);
        }
    }

    fn refuse(&self, kind: ErrorKind, why: String) {
        let now = self.world.now();
        self.world.ledger.lock().refuse(now, self.number, kind, why);
    }
}

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        if self.open {
            let why = "its module crashed before the broker had confirmed it".to_owned();
            self.refuse(ErrorKind::Disconnected, why);
        }
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// A user as the broker in the process has it; none for who has no part in the mesh itself.
fn user(user: &compose::User) -> Option<User> {
    let account = match user.account() {
        compose::Account::Bus => Account::Bus,
        compose::Account::Edge => Account::Edge,
        compose::Account::Mesh => Account::Whole,
        _ => return None,
    };
    Some(User {
        name: user.name().to_owned(),
        account,
        principal: user.principal().clone(),
        permissions: user.permissions(),
    })
}

/// A clock whose wall time is off.
#[derive(Debug)]
struct Skewed {
    clock: ManualClock,
    skew: i64,
}

#[async_trait]
impl Clock for Skewed {
    fn now(&self) -> Timestamp {
        Timestamp::from_millis(self.clock.now().as_millis().saturating_add(self.skew))
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    async fn sleep(&self, duration: Duration) {
        self.clock.sleep(duration).await;
    }
}
