use std::time::Duration;

use mesh_control::compose::Composition;
use mesh_core::json::JsonText;
use mesh_core::manifest::Mesh;
use mesh_core::name::RealmName;

use crate::faults::{Fault, InjectionPoint, Plan, PlanError, Rate, Rule};
use crate::{
    Behaviour, Between, Blow, Calling, Draw, Input, Rates, Settings, Simulation, SimulationError,
};

/// A world's misfortune, all of it from one seed: how its modules behave, what they publish and ask, what
/// goes wrong on the way and what is struck down. How bad it is follows from the seed, too: every fourth
/// world is quiet.
///
/// ```
/// use mesh_control::compose::{Composition, More, Source};
/// use mesh_simulation::Storm;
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
/// let mesh = Composition::of(mesh, &[mail], &More::default())?;
/// for seed in 0..5 {
///     let report = Storm::new(seed).over(&mesh)?.finish();
///     assert!(report.holds(), "{report}");
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct Storm {
    seed: u64,
    span: Duration,
    draw: Draw,
    /// From 0, nothing goes wrong, to 1.
    severity: f64,
}

impl Storm {
    /// The storm of this seed, for two minutes.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut draw = Draw::of(seed, "storm");
        let severity = if draw.below(4) == 0 { 0.0 } else { draw.part() };
        Self { seed, span: Duration::from_secs(120), draw, severity }
    }

    /// For that long.
    #[must_use]
    pub fn lasting(mut self, span: Duration) -> Self {
        self.span = span;
        self
    }

    /// The settings of its world, with its fault plan; to be changed as one likes before
    /// [`unleash`](Self::unleash).
    ///
    /// # Errors
    /// As [`over`](Self::over).
    pub fn settings(&mut self, mesh: &Mesh) -> Result<Settings, SimulationError> {
        let mut settings = Settings::new(self.seed);
        settings.latency = self.draw.span(Duration::ZERO, Duration::from_millis(20));
        for node in mesh.nodes() {
            if self.draw.chance(self.severity) {
                let off = i64::try_from(self.draw.below(7_200_000)).unwrap_or_default();
                settings.skew.insert(node.clone(), off - 3_600_000);
            }
        }
        settings.faults = self.plan().map_err(|error| SimulationError::Plan(error.to_string()))?;
        Ok(settings)
    }

    /// A world of that mesh, in this storm.
    ///
    /// # Errors
    /// [`SimulationError`]: the mesh can't be raised.
    pub fn over(mut self, mesh: &Composition) -> Result<Simulation, SimulationError> {
        let settings = self.settings(mesh.mesh())?;
        let mut world = Simulation::of(mesh, settings)?;
        self.unleash(&mut world)?;
        Ok(world)
    }

    /// Its plan: the faults end when it does.
    fn plan(&mut self) -> Result<Plan, PlanError> {
        let mut plan = Plan::new(self.seed);
        let millis = |draw: &mut Draw, most: u64| Duration::from_millis(1 + draw.below(most));
        for _ in 0..self.draw.below(5) {
            let draw = &mut self.draw;
            let by = millis(draw, 5_000);
            let fault = match draw.below(9) {
                0 | 1 => Fault::Drop,
                2 => Fault::Unconfirmed,
                3 => Fault::Duplicate { copies: 1 },
                4 => Fault::Delay { by, jitter: by },
                5 => Fault::Reorder { behind: 3, within: by },
                6 => Fault::Slow { by: millis(draw, 500) },
                7 => Fault::Partition { lasting: Some(by) },
                _ => Fault::Crash,
            };
            let possible = fault.injection_points();
            let place = usize::try_from(draw.below(possible.len() as u64)).unwrap_or_default();
            let on: Vec<InjectionPoint> = possible.get(place).copied().into_iter().collect();
            let most = match fault {
                Fault::Partition { .. } | Fault::Crash => 0.02,
                _ => 0.3,
            };
            let part = self.severity * most * draw.part();
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "from 0 to a million"
            )]
            let rate = Rate::millionths((part * 1_000_000.0) as u32);
            let end =
                Duration::from_millis(u64::try_from(self.span.as_millis()).unwrap_or(1).max(1));
            plan = plan.with(Rule::new(fault).on(on).rate(rate).to(end))?;
        }
        Ok(plan)
    }

    /// Lets it loose over a world: from now on its modules publish and ask all that they may, behave as it
    /// has it, and are struck.
    ///
    /// # Errors
    /// None that a world which has just begun can have.
    pub fn unleash(&mut self, world: &mut Simulation) -> Result<(), SimulationError> {
        let mesh = world.mesh().clone();
        for assigned in mesh.modules() {
            let module = &assigned.manifest.name;
            world.behave(module, self.behaviour()?)?;
            for node in &assigned.nodes {
                for event in &assigned.manifest.emits {
                    for number in 0..self.draw.below(30) {
                        let body = JsonText::from_value(&number).map_err(SimulationError::Body)?;
                        let input = Input::new(self.when(), module.clone(), event.clone(), body);
                        world.publish(Input { node: Some(node.clone()), ..input })?;
                    }
                }
                for tool in &assigned.manifest.calls {
                    for number in 0..self.draw.below(20) {
                        let body = JsonText::from_value(&number).map_err(SimulationError::Body)?;
                        let calling = Calling::new(self.when(), module.clone(), tool.clone(), body);
                        let timeout =
                            self.draw.span(Duration::from_secs(1), Duration::from_secs(30));
                        world.call(Calling { node: Some(node.clone()), timeout, ..calling })?;
                    }
                }
            }
        }
        for node in mesh.nodes() {
            for _ in 0..self.draw.below(4) {
                world.strike(self.when(), Blow::Declare { node: node.clone() })?;
            }
            for _ in 0..self.often(3) {
                world.strike(self.when(), Blow::DeclareAgain { node: node.clone() })?;
            }
            for _ in 0..self.often(3) {
                let span = self.draw.span(Duration::ZERO, Duration::from_secs(40));
                world.strike(self.when(), Blow::Partition { node: node.clone(), span })?;
            }
            for _ in 0..self.often(2) {
                world.strike(self.when(), Blow::CrashNode { node: node.clone() })?;
            }
        }
        for _ in 0..self.often(3) {
            world.strike(self.when(), Blow::RestartBroker)?;
        }
        Ok(())
    }

    /// Lets it loose over the realms of a world, too: these, which were put there.
    ///
    /// # Errors
    /// [`SimulationError::UnknownRealm`].
    pub fn between(
        &mut self,
        world: &mut Simulation,
        realms: &[RealmName],
    ) -> Result<(), SimulationError> {
        let count = realms.len() as u64;
        for realm in realms {
            let any = |draw: &mut Draw| {
                let place = usize::try_from(draw.below(count)).unwrap_or_default();
                realms.get(place).unwrap_or(realm).clone()
            };
            for _ in 0..self.draw.below(15) {
                let to = any(&mut self.draw);
                world.between(self.when(), Between::Question { from: realm.clone(), to })?;
            }
            for _ in 0..self.draw.below(10) {
                let to = any(&mut self.draw);
                world.between(self.when(), Between::Letter { from: realm.clone(), to })?;
            }
            for _ in 0..self.draw.below(10) {
                world.between(self.when(), Between::Emit { realm: realm.clone() })?;
            }
            for _ in 0..self.often(2) {
                world.between(self.when(), Between::Crash { realm: realm.clone() })?;
            }
            for _ in 0..self.often(2) {
                let span = self.draw.span(Duration::ZERO, Duration::from_secs(30));
                world.between(self.when(), Between::Cut { realm: realm.clone(), span })?;
            }
        }
        Ok(())
    }

    fn when(&mut self) -> Duration {
        self.draw.span(Duration::ZERO, self.span)
    }

    /// How often something bad happens, of so many times at most.
    fn often(&mut self, most: u64) -> u64 {
        let severity = self.severity;
        (0..most).filter(|_| self.draw.chance(severity)).count() as u64
    }

    fn behaviour(&mut self) -> Result<Behaviour, SimulationError> {
        let longest = match self.draw.below(4) {
            0 => Duration::from_secs(90),
            1 => Duration::from_secs(10),
            _ => Duration::from_millis(500),
        };
        let mut part = |most: f64| self.severity * most * self.draw.part();
        let rates = Rates {
            takes: (Duration::ZERO, longest),
            fails: part(0.5),
            rejects: part(0.1),
            crashes: part(0.05),
            crashes_before_ack: part(0.1),
        };
        rates.try_into()
    }
}
