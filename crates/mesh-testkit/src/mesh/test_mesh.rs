//! An in-memory mesh with a manual clock and an event log.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{Either, join_all, select};
use mesh_core::dead_letter::DeadLetter;
use mesh_core::identity::{Instance, Principal};
use mesh_core::port::{BrokerAccounts as _, Clock as _, Connection, Position, TransportError};
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_manifest::AssignedModule;
use mesh_policy::compose::{Composition, Source};
use mesh_sdk::{Broker, BrokerBuilder};
use mesh_service::Handle;
use mesh_simulation::cutover::Rehearsal;
use mesh_transport_mem::{InMemoryDurableBroker, InMemoryMesh};
use parking_lot::Mutex;
use tokio::runtime::{self, RuntimeFlavor};

use super::fail;
use super::files::{self, SetupError};
use super::history::{Backlog, History};
use super::running::RunningHandlers;
use crate::clock::{ManualClock, run_ready_tasks};
use crate::faults::{Faults, Plan};
use crate::fixtures::{module_name, node};
use crate::trace::{EventLog, TraceEvent, TraceKind};

/// The longest virtual time that [`TestMesh::settle`] and [`TestMesh::run_until`] wait before they
/// panic.
const MAX_VIRTUAL_TIME: Duration = Duration::from_secs(24 * 60 * 60);

const DEFAULT_IO_TIMEOUT: Duration = Duration::from_secs(10);
/// How often, in real time, the mesh checks whether its handlers have completed their I/O.
const IO_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// An in-memory mesh with a manual clock and the users and permissions of production.
///
/// See the [module documentation](super) for an example.
#[derive(Debug)]
pub struct TestMesh {
    clock: ManualClock,
    mesh: InMemoryMesh,
    composition: Composition,
    pub(super) log: EventLog,
    faults: Faults,
    pub(super) brokers: Mutex<BTreeMap<Instance, Broker>>,
    /// Keeps the services running.
    pub(super) services: Mutex<BTreeMap<Instance, Handle>>,
    handlers: Arc<RunningHandlers>,
    io_timeout: Duration,
    /// For each broker, the sequence number of the last dead letter in the log.
    dead_letters: Mutex<[u64; 2]>,
    pub(super) rehearsal: Option<Rehearsal>,
}

impl TestMesh {
    /// Creates a mesh from the text of a mesh file and its manifests.
    ///
    /// # Errors
    /// Returns a [`SetupError`] if any file is invalid. Production skips an invalid manifest, but
    /// here it is an error, because the test would otherwise run without that module.
    pub async fn from_sources(
        mesh: Source<'_>,
        manifests: &[Source<'_>],
    ) -> Result<Self, SetupError> {
        Self::from_composition(files::compose(mesh, manifests)?).await
    }

    /// Creates a mesh from a mesh file and the manifests that it refers to.
    ///
    /// # Errors
    /// Returns a [`SetupError`] if any file is invalid or cannot be read.
    pub async fn from_file(mesh: impl AsRef<Path>) -> Result<Self, SetupError> {
        Self::from_composition(files::read(mesh.as_ref())?).await
    }

    /// Creates a mesh from a composition. As in production, modules with invalid manifests are left
    /// out.
    ///
    /// # Errors
    /// Returns [`SetupError::Broker`] if the in-memory broker rejects the configuration. Like every
    /// constructor, it returns [`SetupError::MultiThreadRuntime`] on such a runtime.
    #[doc(hidden)]
    pub async fn from_composition(composition: Composition) -> Result<Self, SetupError> {
        let flavor = runtime::Handle::try_current().map(|runtime| runtime.runtime_flavor());
        if matches!(flavor, Ok(RuntimeFlavor::MultiThread)) {
            return Err(SetupError::MultiThreadRuntime);
        }
        let clock = ManualClock::new();
        let broker = InMemoryDurableBroker::builder(Arc::new(clock.clone())).seed(1);
        let broker = broker.discard_settled().build();
        let mesh = InMemoryMesh::start_on(broker, composition.mesh().clone()).await?;
        mesh.reload(composition.users().iter().filter_map(files::in_memory_user))?;
        Ok(Self {
            clock,
            mesh,
            composition,
            log: EventLog::default(),
            faults: Faults::new(Plan::default()),
            brokers: Mutex::default(),
            services: Mutex::default(),
            handlers: Arc::default(),
            io_timeout: DEFAULT_IO_TIMEOUT,
            dead_letters: Mutex::default(),
            rehearsal: None,
        })
    }

    /// Runs the mesh on two brokers, so that a test can perform a [`cutover`](Self::cutover) under
    /// its own handlers. [`mesh`](Self::mesh) then returns the source broker.
    ///
    /// # Errors
    /// Returns [`SetupError::NeedsNats`] if the mesh could not run on RabbitMQ, or
    /// [`SetupError::Broker`] if an in-memory broker rejects the configuration.
    ///
    /// # Panics
    /// Panics if a module has already started.
    pub async fn with_cutover(self) -> Result<Self, SetupError> {
        self.assert_not_started("with_cutover");
        if let Some(module) = self.composition.mesh().modules().find(|module| module.needs_nats()) {
            return Err(SetupError::NeedsNats(module.manifest.name.clone()));
        }
        let clock = Arc::new(self.clock.clone());
        let rehearsal = Rehearsal::start(self.composition.mesh().clone(), clock).await?;
        for mesh in [rehearsal.source(), rehearsal.target()] {
            mesh.reload(self.composition.users().iter().filter_map(files::in_memory_user))?;
        }
        let mesh = rehearsal.source().clone();
        Ok(Self { mesh, rehearsal: Some(rehearsal), ..self })
    }

    pub(super) fn assert_not_started(&self, method: &str) {
        assert!(
            self.brokers.lock().is_empty(),
            "`{method}` cannot affect modules that have started; \
             call it after `from_services` or `from_file`, and before `start` or `broker`"
        );
    }

    /// Sets how long, in real time, a handler that waits for I/O may run before the test panics.
    /// Default: 10 s.
    ///
    /// With zero, the mesh does not wait for I/O, so a handler that hangs reaches its timeout in
    /// virtual time. Use that to test timeouts.
    #[must_use]
    pub fn with_io_timeout(self, io_timeout: Duration) -> Self {
        Self { io_timeout, ..self }
    }

    /// Returns the mesh, followed by the target of its cutover if it has one.
    fn meshes(&self) -> impl Iterator<Item = &InMemoryMesh> {
        [&self.mesh].into_iter().chain(self.rehearsal.as_ref().map(Rehearsal::target))
    }

    /// Injects the faults of `plan` into the mesh's connections. The event log records each
    /// operation as the module sees it.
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
    /// // Drop the first acknowledgement from mail.
    /// let rule = "fault = 'drop'\non = ['settle']\nprincipal = 'mail.*'\ntimes = 1";
    /// let plan = Plan::from_toml(&format!("seed = 1\n[[rule]]\n{rule}"))?;
    /// let mesh = TestMesh::from_sources(mesh, &manifests).await?.with_faults(plan);
    /// let calls = tokio::sync::watch::Sender::new(0);
    /// let handler = move |_| {
    ///     calls.send_modify(|count| *count += 1);
    ///     assert_eq!(*calls.borrow(), 1, "duplicates are filtered out");
    ///     std::future::ready(Ok(()))
    /// };
    /// mesh.broker("mail").subscribe("shop.sold", handler).await?;
    /// let sold = mesh.broker("shop").publish("sold", &()).await?;
    /// let history = mesh.settle().await;
    /// history.event(&sold.id).assert_handled_by(&["mail"]);
    /// assert_eq!(history.event(&sold.id).deliveries("mail"), 2);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Panics
    /// Panics if a module has already started.
    #[must_use]
    pub fn with_faults(mut self, plan: Plan) -> Self {
        self.assert_not_started("with_faults");
        self.faults = Faults::new(plan);
        self
    }

    /// Returns the fault injector, which records the faults of the [plan](Self::with_faults) that
    /// have fired.
    #[must_use]
    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Returns the composition of the mesh file and manifests.
    #[must_use]
    #[doc(hidden)]
    pub fn composition(&self) -> &Composition {
        &self.composition
    }

    /// Returns the underlying mesh, for example to revoke users or to read streams as the
    /// controller.
    #[must_use]
    pub fn mesh(&self) -> &InMemoryMesh {
        &self.mesh
    }

    /// Returns the manual clock. [`settle`](Self::settle) advances it, and a test can also call
    /// [`advance`](ManualClock::advance).
    #[must_use]
    pub fn clock(&self) -> &ManualClock {
        &self.clock
    }

    /// Returns the broker of a module that runs on exactly one node.
    ///
    /// The broker is built from the module's manifest, as in production. Repeated calls return the
    /// same broker.
    ///
    /// # Panics
    /// Panics if the module does not exist or runs on several nodes. For a module on several nodes,
    /// use [`broker_on`](Self::broker_on).
    #[track_caller]
    #[must_use]
    pub fn broker(&self, module: &str) -> Broker {
        let assigned = self.assigned(module);
        let nodes: Vec<&str> = assigned.nodes.iter().map(|node| node.as_str()).collect();
        match nodes.as_slice() {
            [node] => self.broker_on(node, module),
            nodes => fail(&format!(
                "{module} runs on {} nodes; call broker_on(node, {module:?}) with one of: {}",
                nodes.len(),
                nodes.join(", ")
            )),
        }
    }

    /// Returns the broker of a module on the given node. Repeated calls return the same broker.
    ///
    /// # Panics
    /// Panics if the module is not assigned to that node.
    #[track_caller]
    #[must_use]
    pub fn broker_on(&self, node_name: &str, module: &str) -> Broker {
        let assigned = self.assigned(module);
        let instance = Instance { node: node(node_name), module: module_name(module) };
        if !assigned.nodes.contains(&instance.node) {
            fail(&format!("the mesh file does not assign {module} to {node_name}"));
        }
        let mut brokers = self.brokers.lock();
        if let Some(broker) = brokers.get(&instance) {
            return broker.clone();
        }
        let connection = match self.connect(instance.clone().into()) {
            Ok(connection) => connection,
            Err(error) => fail(&format!("cannot connect as {instance}: {error}")),
        };
        let configure = self.instrument(instance.clone());
        let builder = configure(Broker::builder(connection).manifest(&assigned.manifest));
        match builder.build() {
            Ok(broker) => brokers.entry(instance).or_insert(broker).clone(),
            Err(error) => fail(&format!("cannot build the broker of {instance}: {error}")),
        }
    }

    /// Returns a function that tracks a broker's handlers, and shows their errors to the test.
    pub(super) fn instrument(
        &self,
        instance: Instance,
    ) -> impl FnOnce(BrokerBuilder) -> BrokerBuilder + use<> {
        let handlers = Arc::clone(&self.handlers);
        move |builder| {
            builder.reveal_tool_errors().wrap_handlers(Arc::new(move |run| {
                Box::pin(Arc::clone(&handlers).track(instance.clone(), run))
            }))
        }
    }

    #[track_caller]
    pub(super) fn assigned(&self, module: &str) -> &AssignedModule {
        match self.composition.mesh().module(&module_name(module)) {
            Some(assigned) => assigned,
            None => {
                let all = self.composition.mesh().modules();
                let all: Vec<&str> = all.map(|module| module.manifest.name.as_str()).collect();
                fail(&format!("unknown module {module}; expected one of: {}", all.join(", ")))
            }
        }
    }

    /// Connects as `principal` with its production permissions, and records its operations in the
    /// event log.
    ///
    /// Use this to act as a person, or to build a module's broker with custom options. The mesh
    /// does not wait for real I/O in the handlers of such a broker.
    ///
    /// # Errors
    /// Returns `Denied` if the files define no user for the principal.
    pub fn connect(&self, principal: Principal) -> Result<Connection, TransportError> {
        let connection = match &self.rehearsal {
            Some(rehearsal) => rehearsal.connect(principal)?,
            None => self.mesh.connect(principal)?,
        };
        Ok(self.faults.wrap_logged(connection, &self.log))
    }

    /// Runs all tasks and advances time until the mesh is idle, then returns its history.
    ///
    /// # Panics
    /// Panics if work is pending but no timer is set, or if the mesh is still busy after a day of
    /// virtual time. The message lists the pending work. Also panics if a handler or an extension
    /// exceeds the [I/O timeout](Self::with_io_timeout).
    pub async fn settle(&self) -> History {
        let deadline = self.clock.monotonic().saturating_add(MAX_VIRTUAL_TIME);
        loop {
            self.run_until_idle().await;
            let backlogs = self.all_backlogs().await;
            let requests = self.log.read(open_requests);
            let is_idle = requests == 0 && !backlogs.iter().any(|backlog| backlog.is_running);
            if !is_idle && self.fire_next_timer(deadline) {
                continue;
            }
            let history = self.history().await;
            assert!(is_idle, "the mesh does not settle ({requests} open requests)\n{history}");
            return history;
        }
    }

    /// Returns the history so far, without waiting for the mesh to become idle.
    pub async fn history(&self) -> History {
        for (index, mesh) in self.meshes().enumerate() {
            self.log_dead_letters(index, mesh).await;
        }
        let backlogs = self.all_backlogs().await;
        let mut entries = self.log.read(<[_]>::to_vec);
        // Drop the `Appending` entries: each is followed by an entry with the result of the append,
        // which is all that the history needs.
        entries.retain(|entry| !matches!(entry.kind, TraceKind::Appending));
        History { entries, backlogs, mesh: self.composition.mesh().clone() }
    }

    /// Awaits `future` while advancing time.
    ///
    /// Use this for operations that may wait on the clock, such as `close` or a call that times
    /// out. Awaiting them directly would hang, because the manual clock does not advance on its
    /// own.
    ///
    /// # Panics
    /// Panics if the future is pending but no timer is set, or if it is still pending after a day
    /// of virtual time. Also panics if a handler exceeds the [I/O timeout](Self::with_io_timeout).
    pub async fn run_until<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        let deadline = self.clock.monotonic().saturating_add(MAX_VIRTUAL_TIME);
        loop {
            if let Either::Left((output, _)) =
                select(future.as_mut(), pin!(self.run_until_idle())).await
            {
                return output;
            }
            if !self.fire_next_timer(deadline) {
                fail("the future cannot complete: no timer is due on the mesh's clock");
            }
        }
    }

    /// Advances the clock to the next timer. Returns `false` if none is due by `deadline`.
    fn fire_next_timer(&self, deadline: Duration) -> bool {
        self.clock.next_deadline().is_some_and(|due| due <= deadline) && self.clock.jump()
    }

    /// Runs tasks, and waits for the I/O of handlers and extensions, until only advancing time can
    /// make progress.
    async fn run_until_idle(&self) {
        let start = Instant::now();
        let virtual_start = self.clock.monotonic();
        let mut last_progress = start;
        let progress = || (self.log.read(<[_]>::len), self.handlers.progress());
        loop {
            let before = progress();
            run_ready_tasks().await;
            // Tasks also run during this check, so its result counts only if they made no progress.
            let busy = self.busy_service().await;
            if progress() != before {
                last_progress = Instant::now();
                continue;
            }
            let limit = self.io_timeout;
            if let Some(instance) = busy {
                // A limit of zero is for handlers that hang, which still need their store.
                let limit = limit.max(DEFAULT_IO_TIMEOUT);
                assert!(
                    last_progress.elapsed() < limit,
                    "an extension of {instance}, such as its outbox, has made no progress for \
                     {limit:?} of real time; check that its database is available"
                );
                // The extension may be waiting for a timer, so the clock follows real time.
                self.fire_next_timer(virtual_start + start.elapsed());
            } else if limit.is_zero()
                || self.handlers.may_advance(&self.clock, start.elapsed(), limit)
            {
                return;
            }
            tokio::time::sleep(IO_POLL_INTERVAL).await;
        }
    }

    async fn all_backlogs(&self) -> Vec<Backlog> {
        join_all(self.meshes().map(Self::backlogs)).await.concat()
    }

    /// Returns the modules that have unsettled events.
    async fn backlogs(mesh: &InMemoryMesh) -> Vec<Backlog> {
        let mut all = Vec::new();
        for instance in mesh.mesh().instances() {
            let consumer =
                ConsumerRef::new(StreamName::Events, mesh.mesh().consumer_name(&instance));
            let Ok(administration) = mesh.controller().administration() else { continue };
            // A module that consumes no events has no consumer.
            let Ok(Some(state)) = administration.inspect_consumer(&consumer).await else {
                continue;
            };
            // The source of a cutover reports unsettled deliveries only in its statistics.
            let Ok(Some(queue)) = mesh.queue(&consumer).await else { continue };
            let in_flight = state.in_flight.unwrap_or(queue.unacknowledged);
            let is_running = state.has_subscriber == Some(true) || in_flight > 0;
            let pending = queue.messages;
            all.extend((pending > 0).then_some(Backlog { instance, pending, is_running }));
        }
        all
    }

    /// Adds new dead letters to the log.
    async fn log_dead_letters(&self, index: usize, mesh: &InMemoryMesh) {
        let Ok(administration) = mesh.controller().require_log() else { return };
        loop {
            let position =
                Position::Next { from: self.dead_letters.lock()[index] + 1, filter: None };
            let Ok(Some(stored)) = administration.read(StreamName::EventsDead, position).await
            else {
                return;
            };
            self.dead_letters.lock()[index] = stored.sequence;
            let Ok(letter) = DeadLetter::parse(&stored.message) else { continue };
            // A cutover moves the source's dead letters, which may be in the log already.
            if index > 0 && self.is_logged(&letter) {
                continue;
            }
            let Some(instance) = self.consumer_of(&letter) else { continue };
            let subject =
                letter.subject.clone().unwrap_or_else(|| stored.message.subject().clone());
            let kind = TraceKind::DeadLettered(Box::new(letter));
            let event = TraceEvent::new(self.clock.monotonic(), &instance.into(), kind);
            self.log.push(event.with_message(&subject, stored.message.headers()));
        }
    }

    fn is_logged(&self, letter: &DeadLetter) -> bool {
        let is_same = |event: &TraceEvent| match &event.kind {
            TraceKind::DeadLettered(logged) => **logged == *letter,
            _ => false,
        };
        self.log.read(|log| log.iter().any(is_same))
    }

    /// Returns an instance of the module that failed to handle the event in `letter`.
    fn consumer_of(&self, letter: &DeadLetter) -> Option<Instance> {
        let mesh = self.composition.mesh();
        mesh.instances().find(|instance| mesh.consumer_name(instance) == letter.consumer.consumer)
    }
}

fn open_requests(log: &[TraceEvent]) -> usize {
    log.iter().fold(0, |open, event| match event.kind {
        TraceKind::RequestSent { .. } => open + 1,
        TraceKind::RequestCompleted { .. } => open - 1,
        _ => open,
    })
}
