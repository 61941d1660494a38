use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mesh_control::compose::Composition;
use mesh_core::identity::{Instance, Principal};
use mesh_core::manifest::Mesh;
use mesh_core::name::{ModuleName, NodeName, RealmName};
use mesh_core::port::Clock as _;
use tokio::task::JoinHandle;

use crate::clock::ManualClock;
use crate::executor::Executor;
use crate::module::{Action, Module};
use crate::node::{Controller, keep_host};
use crate::realms::Realms;
use crate::trace::{TraceEvent, TraceKind};
use crate::world::World;
use crate::{Behaviour, Between, Blow, Calling, Input, Report, Settings, SimulationError};

/// How far from one look to the next it is whether all has come to its end, and how long that may take once
/// all inputs are due: longer than all tries of an event can.
const LOOK: Duration = Duration::from_secs(60);
const LONGEST: Duration = Duration::from_secs(3 * 60 * 60);

/// A whole mesh in this thread: its broker, its modules, its hosts, on a clock that jumps from one thing
/// to the next. The same settings, mesh, behaviours and inputs come to the same, byte for byte.
///
/// The [crate documentation](crate) has an example.
///
/// It has a runtime of its own, so it is not to be used inside another's.
pub struct Simulation {
    // In this order they are dropped: what runs before what it runs on.
    tasks: Vec<JoinHandle<()>>,
    modules: BTreeMap<Instance, Arc<Module>>,
    realms: Realms,
    controller: Arc<Controller>,
    world: Arc<World>,
    executor: Executor,
    inputs: u64,
}

impl Simulation {
    /// A world of that mesh, in which everything has started and nothing has happened.
    ///
    /// # Errors
    /// [`SimulationError`]: the runtime can't be made, or the broker refuses the mesh.
    pub fn of(mesh: &Composition, settings: Settings) -> Result<Self, SimulationError> {
        let clock = ManualClock::new();
        let executor = Executor::new(clock.clone())?;
        let made = executor.run(async {
            let world = World::start(mesh, settings, clock).await?;
            let controller = Arc::new(Controller::new(&world)?);
            let mut tasks = vec![world.trace_dead_letters().await?];
            let mut modules = BTreeMap::new();
            for assigned in mesh.mesh().modules() {
                for node in &assigned.nodes {
                    let module = assigned.manifest.name.clone();
                    let instance = Instance { node: node.clone(), module };
                    let kept = Module::new(&world, instance.clone(), assigned.manifest.clone());
                    modules.insert(instance, Arc::new(kept));
                }
            }
            let hosts = mesh.mesh().nodes().iter().cloned();
            tasks.extend(hosts.map(|node| keep_host(&world, node)));
            tasks.extend(modules.values().map(Module::supervise));
            Ok::<_, SimulationError>((world, controller, tasks, modules))
        });
        let (world, controller, tasks, modules) = made?;
        executor.run(executor.settled());
        let realms = Realms::default();
        Ok(Self { tasks, modules, realms, controller, world, executor, inputs: 0 })
    }

    /// From now on `module` behaves like that, on all its nodes. One that is told nothing handles everything
    /// well, at once.
    ///
    /// # Errors
    /// [`SimulationError::UnknownModule`].
    #[expect(clippy::needless_pass_by_value, reason = "who gives it has no more use for it")]
    pub fn behave(
        &mut self,
        module: &ModuleName,
        behaviour: Behaviour,
    ) -> Result<&mut Self, SimulationError> {
        if self.mesh().module(module).is_none() {
            return Err(SimulationError::UnknownModule(module.clone()));
        }
        for (_, kept) in self.modules.iter().filter(|(instance, _)| instance.module == *module) {
            *kept.behaviour.lock() = Some(behaviour.clone());
        }
        Ok(self)
    }

    /// A module will publish this. The answer is the input's number, from 1, by which the report names what
    /// came to nothing. A module publishes one after the other; one that is down does so when it is back.
    ///
    /// # Errors
    /// [`SimulationError`] where there is no such module, or it is not on that node, or the time has passed.
    /// That it may not publish such an event is for the broker to say: the report has it.
    pub fn publish(&mut self, input: Input) -> Result<u64, SimulationError> {
        let module = self.module(&input.module, input.node.as_ref(), input.at)?;
        self.inputs += 1;
        module.agenda.add(input.at, self.inputs, Action::Publish(input));
        Ok(self.inputs)
    }

    /// A module will make this call.
    ///
    /// # Errors
    /// As [`publish`](Self::publish).
    pub fn call(&mut self, calling: Calling) -> Result<u64, SimulationError> {
        let module = self.module(&calling.module, calling.node.as_ref(), calling.at)?;
        self.inputs += 1;
        module.agenda.add(calling.at, self.inputs, Action::Request(calling));
        Ok(self.inputs)
    }

    /// That will be done to the world.
    ///
    /// # Errors
    /// [`SimulationError`] where there is no such module or node, or the time has passed.
    pub fn strike(&mut self, at: Duration, blow: Blow) -> Result<&mut Self, SimulationError> {
        self.not_past(at)?;
        match &blow {
            Blow::CrashModule { node, module } => {
                self.module(module, Some(node), at)?;
            }
            Blow::CrashNode { node }
            | Blow::Partition { node, .. }
            | Blow::Declare { node }
            | Blow::DeclareAgain { node } => {
                if !self.world.composition.mesh().nodes().contains(node) {
                    return Err(SimulationError::UnknownNode(node.clone()));
                }
            }
            Blow::RestartBroker | Blow::RestoreController => {}
        }
        let (world, controller) = (Arc::clone(&self.world), Arc::clone(&self.controller));
        self.executor.run(async {
            tokio::spawn(async move {
                world.clock.sleep(at.saturating_sub(world.now())).await;
                apply(&world, &controller, blow).await;
            });
        });
        Ok(self)
    }

    /// Puts realms into the world, each below its parent, on a backbone of their own: each with a gateway,
    /// a facade that lets others watch it, a router, and components that answer what they are asked. Each
    /// watches the one above it. To be called once.
    ///
    /// # Errors
    /// [`SimulationError`]: a parent is none of them.
    pub fn realms(
        &mut self,
        tree: impl IntoIterator<Item = (RealmName, Option<RealmName>)>,
    ) -> Result<&mut Self, SimulationError> {
        let (realms, tasks) = self.executor.run(async { Realms::start(&self.world, tree) })?;
        self.realms = realms;
        self.tasks.extend(tasks);
        self.executor.run(self.executor.settled());
        Ok(self)
    }

    /// Realms will do that.
    ///
    /// # Errors
    /// [`SimulationError`] where there is no such realm, or the time has passed.
    pub fn between(&mut self, at: Duration, what: Between) -> Result<&mut Self, SimulationError> {
        self.not_past(at)?;
        self.inputs += 1;
        self.realms.add(at, self.inputs, what)?;
        Ok(self)
    }

    fn module(
        &self,
        module: &ModuleName,
        node: Option<&NodeName>,
        at: Duration,
    ) -> Result<Arc<Module>, SimulationError> {
        self.not_past(at)?;
        let mut instances =
            self.modules.values().filter(|one| one.instance.module == *module).peekable();
        let first = instances.peek().copied().cloned();
        let first = first.ok_or_else(|| SimulationError::UnknownModule(module.clone()))?;
        let Some(node) = node else { return Ok(first) };
        let missing = || SimulationError::NotThere { module: module.clone(), node: node.clone() };
        instances.find(|one| one.instance.node == *node).cloned().ok_or_else(missing)
    }

    fn not_past(&self, at: Duration) -> Result<(), SimulationError> {
        let now = self.world.now();
        if at < now { Err(SimulationError::Past { at, now }) } else { Ok(()) }
    }

    /// The mesh.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        self.world.composition.mesh()
    }

    /// How far it has come.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.world.now()
    }

    /// How many inputs wait to be done.
    #[must_use]
    pub fn waiting(&self) -> usize {
        let modules = self.modules.values().map(|module| module.agenda.len());
        modules.sum::<usize>() + self.realms.waiting()
    }

    /// Goes on until that time. Between two calls inputs may be added, so that no more of a long recording
    /// is in memory than what is due.
    pub fn advance(&mut self, until: Duration) {
        self.executor.run_until(until);
    }

    /// What became of it so far.
    #[must_use]
    pub fn report(&self) -> Report {
        self.world.ledger.lock().report(self.now())
    }

    /// Returns the trace so far. It is empty unless [`Settings::keep_trace`] is set.
    #[must_use]
    pub fn trace(&self) -> Vec<TraceEvent> {
        let ledger = self.world.ledger.lock();
        ledger.log.as_ref().map(|log| log.read(<[_]>::to_vec)).unwrap_or_default()
    }

    /// Lets everything come to its end, asks the invariants whether that is as it should be, and says what
    /// became of it all. Where for three hours after the last is due no input is done and it is not at its end
    /// either, that is the end: what waits still is pending.
    pub fn finish(&mut self) -> Report {
        let its = self.modules.values().filter_map(|module| module.agenda.last());
        let due = its.chain(self.realms.last()).fold(self.now(), Duration::max);
        let mut until = due.saturating_add(LONGEST);
        let mut waiting = self.waiting();
        let mut pending;
        loop {
            self.advance(self.now().saturating_add(LOOK));
            let left = self.waiting();
            pending = self
                .executor
                .run(self.world.pending())
                .unwrap_or_else(|error| vec![error.to_string()]);
            pending.extend(self.realms.pending());
            let quiet = self.world.ledger.lock().is_idle();
            if left == 0 && pending.is_empty() && quiet {
                break;
            }
            if left < waiting {
                waiting = left;
                until = until.max(self.now().saturating_add(LONGEST));
            }
            if self.now() >= until {
                if left > 0 {
                    pending.push(format!("{left} inputs were never processed"));
                }
                break;
            }
        }
        let now = self.now();
        self.world.ledger.lock().finish(now, &pending);
        self.report()
    }
}

async fn apply(world: &World, controller: &Controller, blow: Blow) {
    match blow {
        Blow::CrashModule { node, module } => world.crash(&Instance { node, module }.into()),
        Blow::CrashNode { node } => world.links_on(&node).iter().for_each(|link| link.crash()),
        Blow::RestartBroker => world.faults.restart(Duration::ZERO),
        Blow::Partition { node, span } => {
            for link in world.links_on(&node) {
                link.partition(span);
            }
            world.trace(&Principal::Host { node }, TraceKind::Partitioned(span));
        }
        Blow::RestoreController => controller.restore(),
        Blow::Declare { node } => controller.declare(node, true).await,
        Blow::DeclareAgain { node } => controller.declare(node, false).await,
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        for task in self.tasks.drain(..) {
            task.abort();
        }
    }
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation").field("now", &self.now()).finish_non_exhaustive()
    }
}
