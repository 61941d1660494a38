//! The state shared by all simulated processes.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::dead_letter::DeadLetter;
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::name::{InstanceName, NodeName};
use mesh_core::permissions::Permissions;
use mesh_core::port::{Clock, Connection, SubscribeOptions, TransportError};
use mesh_core::time::Timestamp;
use mesh_core::topology::{Account, MeshSubject, StreamName};
use mesh_policy::compose::{self, Composition};
use mesh_transport_mem::{InMemoryDurableBroker, InMemoryMesh, User};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::collector::Collector;
use super::error::SimulationError;
use super::settings::Settings;
use crate::clock::ManualClock;
use crate::executor::yield_now;
use crate::faults::{Faults, Link};
use crate::rng::{Rng, derive_seed};
use crate::trace::{EventKey, Observer, TraceEvent, TraceKind};

/// The buffer of the dead-letter subscription.
const DEAD_LETTER_BUFFER: NonZeroUsize = NonZeroUsize::MIN.saturating_add(1 << 20);

pub(crate) struct World {
    pub(crate) settings: Settings,
    pub(crate) clock: ManualClock,
    pub(crate) composition: Composition,
    pub(crate) collector: Mutex<Collector>,
    pub(crate) faults: Faults,
    pub(crate) controller: Principal,
    /// Pairs of a consumer and an event. The consumer crashes just before it settles that event.
    pub(crate) crash_before_ack: Mutex<HashSet<(Principal, EventKey)>>,
    mesh: InMemoryMesh,
    /// The most recent connection of each principal.
    links: Mutex<BTreeMap<Principal, Arc<Link>>>,
    scheduler: Mutex<Rng>,
}

impl World {
    /// Starts an in-memory broker with the composition's topology and users.
    pub(crate) async fn start(
        composition: &Composition,
        settings: Settings,
        clock: ManualClock,
    ) -> Result<Arc<Self>, SimulationError> {
        let broker = InMemoryDurableBroker::builder(Arc::new(clock.clone()))
            .seed(derive_seed(settings.seed, "broker"))
            .discard_settled()
            .build();
        let mesh = InMemoryMesh::start_on(broker, composition.mesh().clone()).await?;
        mesh.reload(composition.users().iter().filter_map(memory_user))?;
        let world = Arc::new(Self {
            faults: Faults::new(settings.faults.clone()),
            collector: Mutex::new(Collector::new(composition.clone(), &settings)),
            scheduler: Mutex::new(Rng::for_name(settings.seed, "scheduler")),
            composition: composition.clone(),
            controller: Principal::Controller { name: InstanceName::new("c1")? },
            crash_before_ack: Mutex::default(),
            links: Mutex::default(),
            settings,
            clock,
            mesh,
        });
        world.trace_faults();
        Ok(world)
    }

    fn trace_faults(self: &Arc<Self>) {
        let [on_fault, on_crash, on_restart] = [(); 3].map(|()| Arc::downgrade(self));
        self.faults.on_fault(move |injected| {
            let Some(world) = on_fault.upgrade() else { return };
            let kind = TraceKind::Fault(injected.fault, injected.point);
            let event = TraceEvent::new(world.now(), &injected.principal, kind);
            world.record(TraceEvent { subject: Some(injected.subject.clone()), ..event });
        });
        self.faults.on_crash(move |principal| {
            let Some(world) = on_crash.upgrade() else { return };
            world.trace(principal, TraceKind::Crashed);
        });
        self.faults.on_restart(move || {
            let Some(world) = on_restart.upgrade() else { return };
            world.trace(&world.controller, TraceKind::BrokerRestarted);
        });
    }

    /// Traces dead letters, on a connection that no fault affects.
    pub(crate) async fn trace_dead_letters(
        self: &Arc<Self>,
    ) -> Result<JoinHandle<()>, SimulationError> {
        let observer = Principal::Controller { name: InstanceName::new("observer")? };
        let connection = self.mesh.broker().connect(observer.clone(), Permissions::allow_all())?;
        let filter = MeshSubject::DeadLetter.to_subject()?.into();
        let options =
            SubscribeOptions { buffer: DEAD_LETTER_BUFFER, ..SubscribeOptions::default() };
        let mut letters = connection.transport().subscribe(filter, options).await?;
        let world = Arc::clone(self);
        Ok(tokio::spawn(async move {
            let _connection = connection;
            while let Some(item) = letters.next().await {
                let Ok(message) = item else { continue };
                let Ok(letter) = DeadLetter::parse(&message) else { continue };
                let mut instances = world.composition.mesh().instances();
                let actor = instances.find(|instance| {
                    world.composition.mesh().consumer_name(instance) == letter.consumer.consumer
                });
                let actor = actor.map_or_else(|| observer.clone(), Principal::from);
                let subject = letter.subject.clone().unwrap_or_else(|| message.subject().clone());
                let kind = TraceKind::DeadLettered(Box::new(letter));
                let event = TraceEvent::new(world.now(), &actor, kind);
                world.record(event.with_message(&subject, message.headers()));
            }
        }))
    }

    /// Connects a process to the mesh's broker.
    pub(crate) fn connect(
        self: &Arc<Self>,
        principal: &Principal,
    ) -> Result<(Connection, Arc<Link>), TransportError> {
        Ok(self.attach(self.mesh.connect(principal.clone())?))
    }

    /// Subjects a connection to faults, scheduling noise and clock skew, and traces it.
    pub(crate) fn attach(self: &Arc<Self>, connection: Connection) -> (Connection, Arc<Link>) {
        let skew =
            node_of(connection.principal()).and_then(|node| self.settings.clock_skew.get(node));
        let clock = SkewedClock { clock: self.clock.clone(), millis: skew.copied().unwrap_or(0) };
        let connection = match &self.settings.wrap_connection {
            Some(wrap) => wrap(connection),
            None => connection,
        };
        let (connection, link) =
            self.faults.attach(Arc::new(clock), connection, Some(self.clone()));
        self.links.lock().insert(link.principal.clone(), Arc::clone(&link));
        (connection, link)
    }

    /// Crashes the current process of `principal`.
    pub(crate) fn crash(&self, principal: &Principal) {
        let link = self.links.lock().get(principal).cloned();
        if let Some(link) = link {
            link.crash();
        }
    }

    /// Returns the current connections of the processes on `node`.
    pub(crate) fn links_on(&self, node: &NodeName) -> Vec<Arc<Link>> {
        let links = self.links.lock();
        links.values().filter(|link| node_of(&link.principal) == Some(node)).cloned().collect()
    }

    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    pub(crate) fn trace(&self, actor: &Principal, kind: TraceKind) {
        self.record(TraceEvent::new(self.now(), actor, kind));
    }

    /// Describes the messages and requests that the broker still has pending.
    pub(crate) async fn pending(&self) -> Result<Vec<String>, TransportError> {
        let mut pending = Vec::new();
        let administration = self.mesh.controller().administration()?;
        for consumer in self.composition.topology().consumers() {
            let name = &consumer.reference;
            // The consumers of the other streams are not simulated.
            if matches!(name.stream, StreamName::Events | StreamName::Nodes)
                && let Some(state) = administration.inspect_consumer(name).await?
                && state.backlog() > 0
            {
                pending.push(format!("{name} has {} pending messages", state.backlog()));
            }
        }
        let requests = self.mesh.broker().statistics().pending_requests;
        pending.extend((requests > 0).then(|| format!("{requests} requests are pending")));
        Ok(pending)
    }
}

#[async_trait]
impl Observer for World {
    fn record(&self, event: TraceEvent) {
        self.collector.lock().record(event);
    }

    /// Adds random latency and lets a random number of other tasks run first.
    async fn transit(&self) {
        let (yields, latency) = {
            let mut rng = self.scheduler.lock();
            let Settings { max_yields, latency, .. } = &self.settings;
            (rng.below(u64::from(*max_yields) + 1), rng.duration_between(Duration::ZERO, *latency))
        };
        self.clock.sleep(latency).await;
        for _ in 0..yields {
            yield_now().await;
        }
    }

    fn before_settle(&self, consumer: &Principal, message: &Message) {
        let Some(key) = EventKey::from_message(message.subject(), message.headers()) else {
            return;
        };
        if self.crash_before_ack.lock().remove(&(consumer.clone(), key)) {
            self.crash(consumer);
        }
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").field("settings", &self.settings).finish_non_exhaustive()
    }
}

fn node_of(principal: &Principal) -> Option<&NodeName> {
    match principal {
        Principal::Module { node, .. } | Principal::Host { node } => Some(node),
        _ => None,
    }
}

/// Converts a composed user to a user of the in-memory broker. Returns `None` if its account is
/// outside the mesh.
fn memory_user(user: &compose::User) -> Option<User> {
    let account = match user.account() {
        compose::Account::Bus => Account::Bus,
        compose::Account::Edge => Account::Edge,
        compose::Account::Mesh => Account::Single,
        _ => return None,
    };
    let name = user.name().to_owned();
    let principal = user.principal().clone();
    Some(User { name, account, principal, permissions: user.permissions() })
}

/// A clock whose wall time is offset.
#[derive(Debug)]
struct SkewedClock {
    clock: ManualClock,
    millis: i64,
}

#[async_trait]
impl Clock for SkewedClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_millis(self.clock.now().as_millis().saturating_add(self.millis))
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    async fn sleep(&self, duration: Duration) {
        self.clock.sleep(duration).await;
    }
}
