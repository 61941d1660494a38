//! The in-memory broker on which a module's tests run, and the methods that those tests call.
//!
//! The handlers run in another process, so the clock cannot stand still as it does in Rust's test
//! kit. It follows real time, and `settle` skips ahead whenever no handler is running. A timeout
//! therefore never expires early for a handler, and a retry does not wait.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::dead_letter::DeadLetter;
use mesh_core::event::Event;
use mesh_core::identity::{Instance, Principal};
use mesh_core::message::Message;
use mesh_core::name::ModuleName;
use mesh_core::permissions::Permissions;
use mesh_core::port::{BrokerAccounts as _, Clock as _, Connection, ErrorKind, Position, Reason};
use mesh_core::store::Fingerprint;
use mesh_core::subject::Subject;
use mesh_core::topology::{ConsumerRef, MeshSubject, StreamName};
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_sdk::{Broker, RequestOnly};
use mesh_service::Extension as _;
use mesh_simulation::clock::{ManualClock, run_ready_tasks};
use mesh_transport_mem::{InMemoryDurableBroker, InMemoryMesh, SystemClock};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::error::Error;
use crate::handlers::RemoteHandlers;
use crate::postgres::Database;

/// The step in which the clock follows real time.
const TICK: Duration = Duration::from_millis(10);
/// How often `settle` checks whether the handlers have stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(crate) struct TestMesh {
    clock: ManualClock,
    mesh: InMemoryMesh,
    /// The module under test.
    instance: Instance,
    /// The other modules, for which the test publishes events and serves tools.
    stand_ins: Mutex<BTreeMap<ModuleName, Broker>>,
    database: Option<Arc<Database>>,
    /// The events so far, by sequence number. The stream drops them as the clock advances.
    events: Mutex<BTreeMap<u64, Message>>,
}

impl TestMesh {
    /// Starts a broker with the module's consumer, and adds the clock's task to `tasks`.
    pub(crate) async fn start(
        manifest: &ModuleManifest,
        database: Option<Arc<Database>>,
        tasks: &mut JoinSet<()>,
    ) -> Result<Self, Error> {
        let clock = ManualClock::starting_at(SystemClock::new().now());
        if let Some(database) = &database {
            database.attachment.use_test_clock(Arc::new(clock.clone()));
        }
        let ticking = clock.clone();
        tasks.spawn(async move {
            loop {
                sleep(TICK).await;
                ticking.advance(TICK).await;
            }
        });

        // A mesh must contain whatever its modules depend on, but a test supplies that later.
        let mut manifest = manifest.clone();
        manifest.calls.clear();
        manifest.requires.clear();
        let node = "n1".parse().map_err(Error::invalid)?;
        let instance = Instance { node, module: manifest.name.clone() };
        let mesh = Mesh::on_one_node(&instance.node, [manifest]).map_err(Error::invalid)?;
        let broker = InMemoryDurableBroker::new(Arc::new(clock.clone()));
        let mesh = InMemoryMesh::start_on(broker, mesh).await?;
        Ok(Self {
            clock,
            mesh,
            instance,
            stand_ins: Mutex::default(),
            database,
            events: Mutex::default(),
        })
    }

    /// Connects as `module`. The session enforces the manifest, so the broker need not.
    pub(crate) fn connect(&self, module: &ModuleName) -> Result<Connection, Error> {
        let instance = Instance { node: self.instance.node.clone(), module: module.clone() };
        Ok(self.mesh.broker().connect(instance.into(), Permissions::allow_all())?)
    }

    pub(crate) fn stand_in(&self, module: &ModuleName) -> Result<Broker, Error> {
        let mut stand_ins = self.stand_ins.lock();
        if let Some(broker) = stand_ins.get(module) {
            return Ok(broker.clone());
        }
        let broker = Broker::builder(self.connect(module)?).reveal_tool_errors().build();
        let broker = broker.map_err(Error::invalid)?;
        stand_ins.insert(module.clone(), broker.clone());
        Ok(broker)
    }

    /// Connects as the person `test`, who may call any tool.
    pub(crate) fn caller(&self) -> Result<Broker<RequestOnly>, Error> {
        let person = Principal::Person { name: "test".parse().map_err(Error::invalid)? };
        let connection = self.mesh.broker().connect(person, Permissions::allow_all())?;
        Broker::builder(connection).build_scoped().map_err(Error::invalid)
    }

    /// Lets `duration` pass, and settles at each delayed event on the way and at the end.
    pub(crate) async fn advance(
        &self,
        handlers: &RemoteHandlers,
        duration: Duration,
        timeout: Duration,
    ) -> Result<(), Error> {
        // The time counts from when the waiting events have been handled, and have added their own.
        self.settle(handlers, timeout).await?;
        let end = self.clock.monotonic().saturating_add(duration);
        loop {
            let next = self.events.lock().last_key_value().map_or(1, |(sequence, _)| sequence + 1);
            let events = self.read(StreamName::Events, next).await?;
            self.events.lock().extend(events);

            let remaining = end.saturating_sub(self.clock.monotonic());
            if remaining.is_zero() {
                return Ok(());
            }
            let next_event = match &self.database {
                Some(database) => database.attachment.next_timer().await,
                None => None,
            };
            self.clock.skip(next_event.map_or(remaining, |next| next.min(remaining)));
            self.settle(handlers, timeout).await?;
        }
    }

    /// Waits until the outbox is empty, every event has been handled or dead-lettered, and no handler is
    /// running.
    async fn settle(&self, handlers: &RemoteHandlers, timeout: Duration) -> Result<(), Error> {
        let consumer = self.mesh.mesh().consumer_name(&self.instance);
        let consumer = ConsumerRef::new(StreamName::Events, consumer);
        let deadline = Instant::now() + timeout;
        loop {
            // A handler that ends from here on may have added to the outbox.
            let ended = handlers.ended();
            let is_outbox_idle = match &self.database {
                Some(database) => database.attachment.is_idle().await,
                None => true,
            };
            run_ready_tasks().await;
            // A module that consumes no events has no consumer.
            let backlog = self.mesh.queue(&consumer).await?.map_or(0, |queue| queue.messages);
            let running = handlers.running();
            let is_store_idle = self.database.iter().all(|it| it.attachment.is_store_idle());
            let is_quiet =
                running == 0 && handlers.ended() == ended && is_outbox_idle && is_store_idle;
            if backlog == 0 && is_quiet {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let message = format!(
                    "the mesh has not settled after {timeout:?} (unsettled events: {backlog}, \
                     running handlers: {running})"
                );
                return Err(Error::new(ErrorKind::TimedOut, message));
            }
            if !is_quiet || !self.clock.jump() {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the bodies of the module's events by name, and its dead letters.
    pub(crate) async fn history(&self, manifest: &ModuleManifest) -> Result<Value, Error> {
        // Only declared names are present, so that a misspelt one cannot pass for "no events".
        let names = manifest.emits.iter().map(|event| format!("{}.{event}", manifest.name));
        let mut published: BTreeMap<_, _> = names.map(|name| (name, Vec::new())).collect();
        let mut first_by_id = HashMap::<_, Fingerprint>::new();
        let events = self.events.lock().clone();
        for message in events.into_values() {
            let event = Event::decode(message.headers().iter(), message.payload().clone());
            let event = event.map_err(Error::invalid)?;
            let name = event_name(message.subject());
            let fingerprint = Fingerprint::of(&event);
            // Consumers would skip a repeat, such as that of a retried handler, but not a conflict.
            let key = (name.clone(), event.id().clone());
            let is_repeat = first_by_id.get(&key).is_some_and(|first| first.matches(fingerprint));
            first_by_id.entry(key).or_insert(fingerprint);
            if let Some(bodies) = published.get_mut(&name).filter(|_| !is_repeat) {
                bodies.push(event.data().as_str().to_owned());
            }
        }

        let mut dead_letters = Vec::new();
        for (_, message) in self.read(StreamName::EventsDead, 1).await? {
            let letter = DeadLetter::parse(&message).map_err(Error::invalid)?;
            dead_letters.push(json!({
                "name": letter.subject.as_ref().map(event_name),
                "body": String::from_utf8_lossy(message.payload()),
                "reason": letter.reason,
                "error": letter.error.as_ref().map_or("", Reason::as_str),
            }));
        }
        Ok(json!({ "published": published, "deadLetters": dead_letters }))
    }

    async fn read(&self, stream: StreamName, mut from: u64) -> Result<Vec<(u64, Message)>, Error> {
        let administration = self.mesh.controller().require_log()?;
        let mut messages = Vec::new();
        while let Some(stored) =
            administration.read(stream, Position::Next { from, filter: None }).await?
        {
            from = stored.sequence + 1;
            messages.push((stored.sequence, stored.message));
        }
        Ok(messages)
    }
}

/// Returns the full name of an event, such as `shop.order.placed`.
fn event_name(subject: &Subject) -> String {
    match MeshSubject::parse(subject) {
        Ok(MeshSubject::Event { module, event }) => format!("{module}.{event}"),
        _ => subject.to_string(),
    }
}
