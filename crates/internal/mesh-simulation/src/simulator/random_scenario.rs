use std::time::Duration;

use mesh_core::json::JsonText;
use mesh_core::name::NodeName;
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_policy::compose::Composition;

use super::{
    Behaviour, HandlerProfile, MeshAction, ScheduledCall, ScheduledEvent, Settings, Simulation,
    SimulationError,
};
use crate::Rng;
use crate::faults::{Fault, InjectionPoint, Plan, PlanError, Rate, Rule};

/// Generates handler behaviours, inputs, faults and crashes for a mesh from one seed.
///
/// The seed also determines how severe the failures are. One in four scenarios has none.
///
/// ```
/// use mesh_policy::compose::{ComposeOptions, Composition, Source};
/// use mesh_simulation::simulator::RandomScenario;
///
/// let mesh = Source { file: "mesh.toml", text: "
///     nodes = [{ name = 'n1' }]
///     assignments = [{ module = 'mail', manifest = 'mail.toml', nodes = ['n1'] }]
/// " };
/// let mail = Source { file: "mail.toml", text: "
///     name = 'mail'
///     version = '1'
///     emits = ['sent']
///     consumes = ['mail.sent']
/// " };
/// let mesh = Composition::new(mesh, &[mail], &ComposeOptions::default())?;
/// for seed in 0..5 {
///     let report = RandomScenario::new(seed).build(&mesh)?.finish();
///     assert!(report.is_ok(), "{report}");
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct RandomScenario {
    seed: u64,
    duration: Duration,
    rng: Rng,
    /// Scales all failure probabilities, from 0 (no failures) to 1.
    severity: f64,
}

impl RandomScenario {
    /// Creates the scenario for `seed`, with a duration of two minutes.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::for_name(seed, "scenario");
        let severity = if rng.below(4) == 0 { 0.0 } else { rng.next_f64() };
        Self { seed, duration: Duration::from_secs(120), rng, severity }
    }

    /// Sets the period in which inputs and failures occur.
    #[must_use]
    pub fn with_duration(mut self, duration: Duration) -> Self {
        self.duration = duration;
        self
    }

    /// Generates the simulation settings, including the fault plan.
    ///
    /// To customise them, create the [`Simulation`] yourself and pass it to
    /// [`schedule_inputs`](Self::schedule_inputs).
    ///
    /// # Errors
    /// Returns [`SimulationError::Plan`] if the generated fault plan is invalid.
    pub fn settings(&mut self, mesh: &Mesh) -> Result<Settings, SimulationError> {
        let mut settings = Settings::new(self.seed);
        settings.latency = self.rng.duration_between(Duration::ZERO, Duration::from_millis(20));
        for node in mesh.nodes() {
            if self.rng.chance(self.severity) {
                let offset = i64::try_from(self.rng.below(7_200_000)).unwrap_or_default();
                settings.clock_skew.insert(node.clone(), offset - 3_600_000);
            }
        }
        settings.faults = self.plan().map_err(|error| SimulationError::Plan(error.to_string()))?;
        Ok(settings)
    }

    /// Creates a simulation of `mesh` with this scenario's settings and inputs.
    ///
    /// # Errors
    /// Fails if the simulation cannot be started.
    pub fn build(mut self, mesh: &Composition) -> Result<Simulation, SimulationError> {
        let settings = self.settings(mesh.mesh())?;
        let mut simulation = Simulation::new(mesh, settings)?;
        self.schedule_inputs(&mut simulation)?;
        Ok(simulation)
    }

    /// Generates a fault plan whose rules end with the scenario.
    fn plan(&mut self) -> Result<Plan, PlanError> {
        let mut plan = Plan::new(self.seed);
        for _ in 0..self.rng.below(5) {
            let rng = &mut self.rng;
            let fault = random_fault(rng);
            let possible = fault.injection_points();
            let index = usize::try_from(rng.below(possible.len() as u64)).unwrap_or_default();
            let points: Vec<InjectionPoint> = possible.get(index).copied().into_iter().collect();
            let max = match fault {
                Fault::Partition { .. } | Fault::Crash => 0.02,
                _ => 0.3,
            };
            let probability = self.severity * max * rng.next_f64();
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "the value is between 0 and 1,000,000"
            )]
            let rate = Rate::millionths((probability * 1_000_000.0) as u32);
            let end =
                Duration::from_millis(u64::try_from(self.duration.as_millis()).unwrap_or(1).max(1));
            plan = plan.with(Rule::new(fault).on(points).rate(rate).to(end))?;
        }
        Ok(plan)
    }

    /// Sets random behaviours, and schedules the events and calls that the manifests allow, as well
    /// as declarations, partitions, crashes and broker restarts.
    ///
    /// # Errors
    /// Fails only if the simulation has already advanced past a generated time.
    pub fn schedule_inputs(&mut self, simulation: &mut Simulation) -> Result<(), SimulationError> {
        let mesh = simulation.mesh().clone();
        for assigned in mesh.modules() {
            let manifest = &assigned.manifest;
            simulation.set_behaviour(&manifest.name, self.behaviour()?)?;
            for node in &assigned.nodes {
                self.schedule_events(simulation, manifest, node)?;
                self.schedule_calls(simulation, manifest, node)?;
            }
        }
        for node in mesh.nodes() {
            self.schedule_node_actions(simulation, node)?;
        }
        for _ in 0..self.failure_count(3) {
            simulation.schedule(self.random_time(), MeshAction::RestartBroker)?;
        }
        Ok(())
    }

    fn schedule_events(
        &mut self,
        simulation: &mut Simulation,
        manifest: &ModuleManifest,
        node: &NodeName,
    ) -> Result<(), SimulationError> {
        for name in &manifest.emits {
            for number in 0..self.rng.below(30) {
                let at = self.random_time();
                let body = JsonText::from_value(&number).map_err(SimulationError::Body)?;
                let mut event = ScheduledEvent::new(at, manifest.name.clone(), name.clone(), body);
                event.node = Some(node.clone());
                simulation.publish(event)?;
            }
        }
        Ok(())
    }

    fn schedule_calls(
        &mut self,
        simulation: &mut Simulation,
        manifest: &ModuleManifest,
        node: &NodeName,
    ) -> Result<(), SimulationError> {
        for tool in &manifest.calls {
            for number in 0..self.rng.below(20) {
                let at = self.random_time();
                let body = JsonText::from_value(&number).map_err(SimulationError::Body)?;
                let mut call = ScheduledCall::new(at, manifest.name.clone(), tool.clone(), body);
                call.node = Some(node.clone());
                call.timeout =
                    self.rng.duration_between(Duration::from_secs(1), Duration::from_secs(30));
                simulation.call(call)?;
            }
        }
        Ok(())
    }

    /// Schedules the declarations, partitions and crashes of one node.
    fn schedule_node_actions(
        &mut self,
        simulation: &mut Simulation,
        node: &NodeName,
    ) -> Result<(), SimulationError> {
        for _ in 0..self.rng.below(4) {
            simulation.schedule(self.random_time(), MeshAction::Declare { node: node.clone() })?;
        }
        for _ in 0..self.failure_count(3) {
            let replay = MeshAction::ReplayDeclaration { node: node.clone() };
            simulation.schedule(self.random_time(), replay)?;
        }
        for _ in 0..self.failure_count(3) {
            let duration = self.rng.duration_between(Duration::ZERO, Duration::from_secs(40));
            let partition = MeshAction::Partition { node: node.clone(), duration };
            simulation.schedule(self.random_time(), partition)?;
        }
        for _ in 0..self.failure_count(2) {
            simulation
                .schedule(self.random_time(), MeshAction::CrashNode { node: node.clone() })?;
        }
        Ok(())
    }

    fn random_time(&mut self) -> Duration {
        self.rng.duration_between(Duration::ZERO, self.duration)
    }

    /// Returns a random number of failures up to `max`, scaled by the severity.
    fn failure_count(&mut self, max: u64) -> u64 {
        let severity = self.severity;
        (0..max).filter(|_| self.rng.chance(severity)).count() as u64
    }

    fn behaviour(&mut self) -> Result<Behaviour, SimulationError> {
        let max_handler_time = match self.rng.below(4) {
            0 => Duration::from_secs(90),
            1 => Duration::from_secs(10),
            _ => Duration::from_millis(500),
        };
        let mut random_rate = |max: f64| self.severity * max * self.rng.next_f64();
        let profile = HandlerProfile {
            handler_time: (Duration::ZERO, max_handler_time),
            failure_rate: random_rate(0.5),
            reject_rate: random_rate(0.1),
            crash_rate: random_rate(0.05),
            crash_before_ack_rate: random_rate(0.1),
        };
        profile.try_into()
    }
}

fn random_fault(rng: &mut Rng) -> Fault {
    let millis = |rng: &mut Rng, max: u64| Duration::from_millis(1 + rng.below(max));
    let by = millis(rng, 5_000);
    match rng.below(9) {
        0 | 1 => Fault::Drop,
        2 => Fault::Unconfirmed,
        3 => Fault::Duplicate { copies: 1 },
        4 => Fault::Delay { by, jitter: by },
        5 => Fault::Reorder { behind: 3, within: by },
        6 => Fault::Slow { by: millis(rng, 500) },
        7 => Fault::Partition { duration: Some(by) },
        _ => Fault::Crash,
    }
}
