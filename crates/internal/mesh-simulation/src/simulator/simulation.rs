use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::identity::{Instance, Principal};
use mesh_core::name::{ModuleName, NodeName};
use mesh_core::port::Clock as _;
use mesh_manifest::Mesh;
use mesh_policy::compose::Composition;
use tokio::task::JoinHandle;

use super::module::{Action, MIN_RETRY_WINDOW, Module, retry_window};
use super::node::{Controller, spawn_host};
use super::world::World;
use super::{
    Behaviour, MeshAction, Report, ScheduledCall, ScheduledEvent, Settings, SimulationError,
};
use crate::clock::ManualClock;
use crate::executor::Executor;
use crate::trace::{TraceEvent, TraceKind};

/// How often [`Simulation::finish`] checks whether all work is complete.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A broker, modules and hosts that run on the current thread with a virtual clock.
///
/// The same settings, mesh, behaviours and inputs always produce the same trace. See the [crate
/// documentation](crate) for an example.
///
/// A simulation owns a tokio runtime, so it cannot be used inside another runtime.
pub struct Simulation {
    // Fields are dropped in declaration order, so the tasks are dropped before their executor.
    tasks: Vec<JoinHandle<()>>,
    modules: BTreeMap<Instance, Arc<Module>>,
    controller: Arc<Controller>,
    world: Arc<World>,
    executor: Executor,
    input_count: u64,
}

impl Simulation {
    /// Creates a simulation of `mesh` and starts all of its processes.
    ///
    /// # Errors
    /// Fails if the runtime cannot be created or the broker rejects the mesh.
    pub fn new(mesh: &Composition, settings: Settings) -> Result<Self, SimulationError> {
        let clock = ManualClock::new();
        let executor = Executor::new(clock.clone())?;
        let started = executor.run(async {
            let world = World::start(mesh, settings, clock).await?;
            let controller = Arc::new(Controller::new(&world)?);
            let mut tasks = vec![world.trace_dead_letters().await?];
            let mut modules = BTreeMap::new();
            for assigned in mesh.mesh().modules() {
                for node in &assigned.nodes {
                    let module = assigned.manifest.name.clone();
                    let instance = Instance { node: node.clone(), module };
                    let state = Module::new(&world, instance.clone(), assigned.manifest.clone());
                    modules.insert(instance, Arc::new(state));
                }
            }
            let hosts = mesh.mesh().nodes().iter().cloned();
            tasks.extend(hosts.map(|node| spawn_host(&world, node)));
            tasks.extend(modules.values().map(Module::supervise));
            Ok::<_, SimulationError>((world, controller, tasks, modules))
        });
        let (world, controller, tasks, modules) = started?;
        executor.run(executor.wait_until_idle());
        Ok(Self { tasks, modules, controller, world, executor, input_count: 0 })
    }

    /// Sets the behaviour of `module` on all of its nodes. By default, handlers succeed
    /// immediately.
    ///
    /// # Errors
    /// Returns [`SimulationError::UnknownModule`] if the module is not in the mesh.
    #[expect(clippy::needless_pass_by_value, reason = "callers do not reuse the behaviour")]
    pub fn set_behaviour(
        &mut self,
        module: &ModuleName,
        behaviour: Behaviour,
    ) -> Result<&mut Self, SimulationError> {
        if self.mesh().module(module).is_none() {
            return Err(SimulationError::UnknownModule(module.clone()));
        }
        for (_, state) in self.modules.iter().filter(|(instance, _)| instance.module == *module) {
            *state.behaviour.lock() = Some(behaviour.clone());
        }
        Ok(self)
    }

    /// Schedules an event and returns its input number, which starts at 1 and identifies it in
    /// [`Report::refused`].
    ///
    /// A module publishes its events one at a time. If it is down, it publishes them after it
    /// restarts.
    ///
    /// # Errors
    /// Fails if the module is unknown or not assigned to the node, or if the time is in the past.
    /// An event that the module may not emit is not an error here: the broker refuses it and the
    /// report lists it.
    pub fn publish(&mut self, input: ScheduledEvent) -> Result<u64, SimulationError> {
        let module = self.find_instance(&input.module, input.node.as_ref(), input.at)?;
        self.input_count += 1;
        module.schedule.add(input.at, self.input_count, Action::Publish(input));
        Ok(self.input_count)
    }

    /// Schedules a tool call and returns its input number.
    ///
    /// # Errors
    /// Fails in the same cases as [`publish`](Self::publish).
    pub fn call(&mut self, call: ScheduledCall) -> Result<u64, SimulationError> {
        let module = self.find_instance(&call.module, call.node.as_ref(), call.at)?;
        self.input_count += 1;
        module.schedule.add(call.at, self.input_count, Action::Request(call));
        Ok(self.input_count)
    }

    /// Schedules a crash, partition, broker restart or controller operation.
    ///
    /// # Errors
    /// Fails if the module or node is unknown, or if the time is in the past.
    pub fn schedule(
        &mut self,
        at: Duration,
        action: MeshAction,
    ) -> Result<&mut Self, SimulationError> {
        self.check_not_past(at)?;
        match &action {
            MeshAction::CrashModule { node, module } => {
                self.find_instance(module, Some(node), at)?;
            }
            MeshAction::CrashNode { node }
            | MeshAction::Partition { node, .. }
            | MeshAction::Declare { node }
            | MeshAction::ReplayDeclaration { node } => {
                if !self.world.composition.mesh().nodes().contains(node) {
                    return Err(SimulationError::UnknownNode(node.clone()));
                }
            }
            MeshAction::RestartBroker | MeshAction::RestoreController => {}
        }
        let world = Arc::clone(&self.world);
        let controller = Arc::clone(&self.controller);
        self.executor.run(async {
            tokio::spawn(async move {
                world.clock.sleep(at.saturating_sub(world.now())).await;
                apply(&world, &controller, action).await;
            });
        });
        Ok(self)
    }

    fn find_instance(
        &self,
        module: &ModuleName,
        node: Option<&NodeName>,
        at: Duration,
    ) -> Result<Arc<Module>, SimulationError> {
        self.check_not_past(at)?;
        let mut instances = self
            .modules
            .values()
            .filter(|candidate| candidate.instance.module == *module)
            .peekable();
        let first = instances.peek().copied().cloned();
        let first = first.ok_or_else(|| SimulationError::UnknownModule(module.clone()))?;
        let Some(node) = node else { return Ok(first) };
        let missing =
            || SimulationError::NotAssigned { module: module.clone(), node: node.clone() };
        instances.find(|candidate| candidate.instance.node == *node).cloned().ok_or_else(missing)
    }

    fn check_not_past(&self, at: Duration) -> Result<(), SimulationError> {
        let now = self.world.now();
        if at < now { Err(SimulationError::TimeInPast { at, now }) } else { Ok(()) }
    }

    /// Returns the simulated mesh.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        self.world.composition.mesh()
    }

    /// Returns the virtual time since the start of the simulation.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.world.now()
    }

    /// Returns the number of scheduled inputs that have not been processed yet.
    fn queued_inputs(&self) -> usize {
        self.modules.values().map(|module| module.schedule.len()).sum()
    }

    /// Runs the simulation until the given virtual time.
    pub fn advance(&mut self, until: Duration) {
        self.executor.run_until(until);
    }

    /// Returns the results so far.
    #[must_use]
    pub fn report(&self) -> Report {
        self.world.collector.lock().report(self.now())
    }

    /// Returns the trace so far. It is empty unless [`Settings::keep_trace`] is set.
    #[must_use]
    pub fn trace(&self) -> Vec<TraceEvent> {
        let collector = self.world.collector.lock();
        collector.log.as_ref().map(|log| log.read(<[_]>::to_vec)).unwrap_or_default()
    }

    /// Runs until all work is complete, performs the final invariant checks and returns the report.
    ///
    /// After the last input is due, the run also ends if no input is processed for three hours of
    /// virtual time, or for as long as a manifest lets the attempts of one event take. Any remaining
    /// work is then reported as pending.
    pub fn finish(&mut self) -> Report {
        let deadlines = self.modules.values().filter_map(|module| module.schedule.last_deadline());
        let last_deadline = deadlines.fold(self.now(), Duration::max);
        let windows = self.mesh().modules().map(|module| retry_window(&module.manifest));
        let timeout = windows.fold(MIN_RETRY_WINDOW, Duration::max);
        let mut deadline = last_deadline.saturating_add(timeout);
        let mut queued = self.queued_inputs();
        let mut pending;
        loop {
            self.advance(self.now().saturating_add(IDLE_CHECK_INTERVAL));
            let remaining = self.queued_inputs();
            pending = self
                .executor
                .run(self.world.pending())
                .unwrap_or_else(|error| vec![error.to_string()]);
            let is_idle = self.world.collector.lock().is_idle();
            if remaining == 0 && pending.is_empty() && is_idle {
                break;
            }
            if remaining < queued {
                queued = remaining;
                deadline = deadline.max(self.now().saturating_add(timeout));
            }
            if self.now() >= deadline {
                if remaining > 0 {
                    pending.push(format!("{remaining} inputs were never processed"));
                }
                break;
            }
        }
        let now = self.now();
        self.world.collector.lock().finish(now, &pending);
        self.report()
    }
}

async fn apply(world: &World, controller: &Controller, action: MeshAction) {
    match action {
        MeshAction::CrashModule { node, module } => world.crash(&Instance { node, module }.into()),
        MeshAction::CrashNode { node } => {
            world.links_on(&node).iter().for_each(|link| link.crash());
        }
        MeshAction::RestartBroker => world.faults.restart(Duration::ZERO),
        MeshAction::Partition { node, duration } => {
            for link in world.links_on(&node) {
                link.partition(duration);
            }
            world.trace(&Principal::Host { node }, TraceKind::Partitioned(duration));
        }
        MeshAction::RestoreController => controller.restore(),
        MeshAction::Declare { node } => controller.declare(node).await,
        MeshAction::ReplayDeclaration { node } => controller.replay_declaration(node).await,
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
