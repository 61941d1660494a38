use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use mesh_control::compose::{Composition, Source};
use mesh_core::dead_letter::DeadLetter;
use mesh_core::identity::{Instance, Principal};
use mesh_core::manifest::AssignedModule;
use mesh_core::port::{Clock as _, Connection, Position, TransportError};
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_sdk::Broker;
use mesh_transport_mem::{InMemoryDurableBroker, InMemoryMesh};
use parking_lot::Mutex;

use super::files::{self, RaiseError};
use super::settled::{Backlog, Settled};
use crate::clock::{ManualClock, run_ready_tasks};
use crate::faults::{Faults, Plan};
use crate::fixtures::{module_name, node};
use crate::trace::{EventLog, TraceEvent, TraceKind};

/// How far [`TestMesh::settle`] moves time before it says that something never ends.
const LONGEST: Duration = Duration::from_secs(24 * 60 * 60);

/// A mesh in memory, with the users and grants that its files compose to and a clock that moves when told. See
/// the [module](super).
#[derive(Debug)]
pub struct TestMesh {
    clock: ManualClock,
    mesh: InMemoryMesh,
    composition: Composition,
    log: EventLog,
    faults: Faults,
    brokers: Mutex<BTreeMap<Instance, Broker>>,
    /// The number of dead letters already in the log.
    dead_letters: Mutex<u64>,
}

impl TestMesh {
    /// Raises the mesh that these files describe.
    ///
    /// # Errors
    /// [`RaiseError`], where a file is wrong: with its name, line and column. A manifest that would be refused
    /// alone in production is an error here, since a test would miss its module.
    pub async fn raise(mesh: Source<'_>, manifests: &[Source<'_>]) -> Result<Self, RaiseError> {
        Self::of(files::compose(mesh, manifests)?).await
    }

    /// Raises the mesh of this file, with the manifests that it names beside it.
    ///
    /// # Errors
    /// As [`raise`](Self::raise), and where a file can't be read.
    pub async fn read(mesh: impl AsRef<Path>) -> Result<Self, RaiseError> {
        Self::of(files::read(mesh.as_ref())?).await
    }

    /// Raises what was composed already: without what is [refused](Composition::refused), as in production.
    ///
    /// # Errors
    /// [`RaiseError::Broker`].
    pub async fn of(composition: Composition) -> Result<Self, RaiseError> {
        let clock = ManualClock::new();
        let broker = InMemoryDurableBroker::builder(Arc::new(clock.clone())).seed(1).build();
        let mesh = InMemoryMesh::raise_on(broker, composition.mesh().clone()).await?;
        mesh.reload(composition.users().iter().filter_map(files::user))?;
        Ok(Self {
            clock,
            mesh,
            composition,
            log: EventLog::default(),
            faults: Faults::new(Plan::default()),
            brokers: Mutex::default(),
            dead_letters: Mutex::default(),
        })
    }

    /// The same mesh, on whose connections goes wrong what `plan` says: what a module sees of it is in the
    /// record. Say so before the first broker is asked for.
    ///
    /// ```
    /// use mesh_testkit::faults::Plan;
    /// # use mesh_testkit::mesh::{Source, TestMesh};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let mesh = Source { file: "mesh.toml", text: "
    /// #     nodes = [{ name = 'n1' }]
    /// #     assignments = [
    /// #         { module = 'shop', manifest = 'shop.toml', nodes = ['n1'] },
    /// #         { module = 'mail', manifest = 'mail.toml', nodes = ['n1'] },
    /// #     ]" };
    /// # let manifests = [
    /// #     Source { file: "shop.toml", text: "name = 'shop'\nversion = '1'\nemits = ['sold']" },
    /// #     Source { file: "mail.toml", text: "name = 'mail'\nversion = '1'\nconsumes = ['shop.*']" },
    /// # ];
    /// // The broker never hears that mail is done, the first time.
    /// let plan = "seed = 1\n[[rule]]\nfault = 'drop'\non = ['settle']\nof = 'mail.*'\ntimes = 1";
    /// let mesh = TestMesh::raise(mesh, &manifests).await?.with_faults(Plan::from_toml(plan)?);
    /// let ran = tokio::sync::watch::Sender::new(0);
    /// let handler = move |_| {
    ///     ran.send_modify(|times| *times += 1);
    ///     assert_eq!(*ran.borrow(), 1, "an id is handled once");
    ///     std::future::ready(Ok(()))
    /// };
    /// mesh.broker("mail").subscribe("shop.sold", handler).await?;
    /// let sold = mesh.broker("shop").publish("sold", &()).await?;
    /// let settled = mesh.settle().await;
    /// settled.event(&sold.id).assert_handled_by(&["mail"]);
    /// assert_eq!(settled.event(&sold.id).attempts("mail"), 2); // it came again
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_faults(mut self, plan: Plan) -> Self {
        self.faults = Faults::new(plan);
        self
    }

    /// What is at work of a [plan](Self::with_faults), and what it has done so far.
    #[must_use]
    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// What the files compose to.
    #[must_use]
    pub fn composition(&self) -> &Composition {
        &self.composition
    }

    /// The mesh below, to revoke users of, reload, or read streams as the controller.
    #[must_use]
    pub fn mesh(&self) -> &InMemoryMesh {
        &self.mesh
    }

    /// The clock. [`settle`](Self::settle) moves it; [`advance`](ManualClock::advance) does too.
    #[must_use]
    pub fn clock(&self) -> &ManualClock {
        &self.clock
    }

    /// The broker of this module, which runs on one node: the same one each time. It is built with the module's
    /// manifest, as in production.
    ///
    /// # Panics
    /// If the mesh has no such module, or it runs on several nodes: then name one with
    /// [`broker_on`](Self::broker_on).
    #[track_caller]
    #[must_use]
    pub fn broker(&self, module: &str) -> Broker {
        let assigned = self.assigned(module);
        let nodes: Vec<&str> = assigned.nodes.iter().map(|node| node.as_str()).collect();
        match nodes.as_slice() {
            [node] => self.broker_on(node, module),
            nodes => fail(&format!(
                "{module} runs on {} nodes, so name one: broker_on(…, {module:?}), of: {}",
                nodes.len(),
                nodes.join(", ")
            )),
        }
    }

    /// The broker of this module on this node: the same one each time.
    ///
    /// # Panics
    /// If it does not run there.
    #[track_caller]
    #[must_use]
    pub fn broker_on(&self, on: &str, module: &str) -> Broker {
        let assigned = self.assigned(module);
        let instance = Instance { node: node(on), module: module_name(module) };
        if !assigned.nodes.contains(&instance.node) {
            fail(&format!("{module} does not run on {on} by the mesh file"));
        }
        let mut brokers = self.brokers.lock();
        if let Some(broker) = brokers.get(&instance) {
            return broker.clone();
        }
        let connection = match self.connect(instance.clone().into()) {
            Ok(connection) => connection,
            Err(error) => fail(&format!("{instance} can't connect: {error}")),
        };
        let seed = brokers.len() as u64;
        let builder = Broker::builder(connection).manifest(&assigned.manifest).seed(seed);
        match builder.build() {
            Ok(broker) => brokers.entry(instance).or_insert(broker).clone(),
            Err(error) => fail(&format!("the broker of {instance}: {error}")),
        }
    }

    #[track_caller]
    fn assigned(&self, module: &str) -> &AssignedModule {
        match self.composition.mesh().module(&module_name(module)) {
            Some(assigned) => assigned,
            None => {
                let all = self.composition.mesh().modules();
                let all: Vec<&str> = all.map(|module| module.manifest.name.as_str()).collect();
                fail(&format!("there is no module {module}; there are: {}", all.join(", ")))
            }
        }
    }

    /// A connection of `principal` with the rights of its user; what passes is told to the record. For a person
    /// who asks, or a module whose broker is built otherwise than [`broker`](Self::broker) does.
    ///
    /// # Errors
    /// `Denied` for who has no user by the files.
    pub fn connect(&self, principal: Principal) -> Result<Connection, TransportError> {
        Ok(self.faults.wrap_logged(self.mesh.connect(principal)?, &self.log))
    }

    /// Lets everything that was begun come to its end, and says what became of it. Time moves as far as it must.
    ///
    /// # Panics
    /// If something never ends: nothing is due that could end it, or it goes on for a day of virtual time. The
    /// message says what.
    pub async fn settle(&self) -> Settled {
        let until = self.clock.monotonic().saturating_add(LONGEST);
        loop {
            self.run_dry().await;
            let backlogs = self.backlogs().await;
            let requests = self.log.read(open_requests);
            let is_idle = requests == 0 && !backlogs.iter().any(|backlog| backlog.is_running);
            if let Some(due) = self.clock.next_due().filter(|due| !is_idle && *due <= until) {
                self.clock.advance(due - self.clock.monotonic()).await;
                continue;
            }
            self.log_dead_letters().await;
            let mut steps = self.log.read(<[_]>::to_vec);
            // The entry with the result follows each of these.
            steps.retain(|step| !matches!(step.kind, TraceKind::Appending));
            let settled = Settled { steps, backlogs, mesh: self.composition.mesh().clone() };
            assert!(
                is_idle,
                "the mesh does not settle ({requests} open requests); \
                 is a handler waiting for something other than the mesh's clock?\n{settled}"
            );
            return settled;
        }
    }

    /// Waits for `work` to end, moving time as far as it must: for a call that may wait for its time to be over, or
    /// a `close`. Awaited as it is, what nobody answers would wait for a clock that nobody moves.
    ///
    /// # Panics
    /// If nothing is due that could end it, or it goes on for a day of virtual time.
    pub async fn until<F: Future>(&self, work: F) -> F::Output {
        let mut work = pin!(work);
        let until = self.clock.monotonic().saturating_add(LONGEST);
        loop {
            if let Either::Left((done, _)) = select(work.as_mut(), pin!(self.run_dry())).await {
                return done;
            }
            let Some(due) = self.clock.next_due().filter(|due| *due <= until) else {
                fail("what is waited for never ends: nothing is due on the mesh's clock")
            };
            let moving = pin!(self.clock.advance(due - self.clock.monotonic()));
            if let Either::Left((done, _)) = select(work.as_mut(), moving).await {
                return done;
            }
        }
    }

    /// Lets tasks run until nothing more happens at this time.
    async fn run_dry(&self) {
        loop {
            let before = self.log.read(<[_]>::len);
            run_ready_tasks().await;
            if self.log.read(<[_]>::len) == before {
                return;
            }
        }
    }

    /// Returns the modules that have unsettled events.
    async fn backlogs(&self) -> Vec<Backlog> {
        let mut all = Vec::new();
        for instance in self.composition.mesh().instances() {
            let of = ConsumerRef::new(StreamName::Events, instance.consumer());
            let Ok(administration) = self.mesh.controller().administration() else { continue };
            // One that consumes nothing has no consumer.
            let Ok(Some(state)) = administration.inspect_consumer(&of).await else { continue };
            let is_running = state.is_read == Some(true) || state.in_flight.unwrap_or(0) > 0;
            let pending = state.owed();
            all.extend((pending > 0).then_some(Backlog { instance, pending, is_running }));
        }
        all
    }

    /// Adds new dead letters to the log.
    async fn log_dead_letters(&self) {
        let Ok(administration) = self.mesh.controller().administration() else { return };
        loop {
            let next = *self.dead_letters.lock() + 1;
            let position = Position::Sequence(next);
            let Ok(Some(stored)) = administration.read(StreamName::EventsDead, position).await
            else {
                return;
            };
            *self.dead_letters.lock() = next;
            let Ok(letter) = DeadLetter::parse(&stored.message) else { continue };
            let mut of = self.composition.mesh().instances();
            let Some(instance) = of.find(|i| i.consumer() == letter.consumer.consumer) else {
                continue;
            };
            let subject =
                letter.subject.clone().unwrap_or_else(|| stored.message.subject().clone());
            let kind = TraceKind::DeadLettered(Box::new(letter));
            let event = TraceEvent::new(self.clock.monotonic(), &instance.into(), kind);
            self.log.push(event.with_message(&subject, stored.message.headers()));
        }
    }
}

fn open_requests(log: &[TraceEvent]) -> usize {
    log.iter().fold(0, |open, event| match event.kind {
        TraceKind::RequestSent { .. } => open + 1,
        TraceKind::RequestCompleted { .. } => open - 1,
        _ => open,
    })
}

#[track_caller]
#[expect(clippy::panic, reason = "an assertion of a test")]
fn fail(why: &str) -> ! {
    panic!("{why}")
}
