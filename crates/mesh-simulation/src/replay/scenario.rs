use mesh_core::identity::Principal;
use mesh_core::name::ModuleName;
use serde::{Deserialize, Serialize};

use crate::faults::{DurationString, Plan, PlanError, Rule, Seed};
use crate::{Behaviour, HandlerProfile, Simulation, SimulationError};

const MAX_HANDLER_TIME: std::time::Duration = std::time::Duration::from_hours(1000);

/// The failures of a replay: a fault plan, and modules that are slow or fail.
///
/// The TOML form is a [fault plan](crate::faults) with an additional `[[module]]` table for each
/// module whose handlers should not succeed immediately:
///
/// ```
/// use mesh_simulation::replay::Scenario;
///
/// let scenario = Scenario::from_toml(r#"
///     seed = 7
///     [[rule]]
///     fault = "drop"
///     on = ["settle"]
///     rate = 0.01
///     [[module]]
///     name = "mail"
///     handler_time = ["1ms", "20ms"]  # minimum and maximum
///     failure_rate = 0.05             # the event is redelivered
///     reject_rate = 0.001             # the event is dead-lettered
///     crash_rate = 0.001              # the process crashes during the handler
///     crash_before_ack_rate = 0.001
/// "#)?;
/// assert_eq!(Scenario::from_toml(&scenario.to_string())?, scenario);
/// # Ok::<(), mesh_simulation::faults::PlanError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Default)]
#[non_exhaustive]
pub struct Scenario {
    /// The faults between the modules and the broker. A replay replaces the plan's seed with its
    /// own.
    pub plan: Plan,
    /// The handler profile of each module.
    pub modules: Vec<(ModuleName, HandlerProfile)>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawScenario {
    seed: Option<Seed>,
    #[serde(default, rename = "rule", skip_serializing_if = "Vec::is_empty")]
    rules: Vec<Rule>,
    #[serde(default, rename = "module", skip_serializing_if = "Vec::is_empty")]
    modules: Vec<RawModule>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawModule {
    name: ModuleName,
    handler_time: Option<(DurationString, DurationString)>,
    failure_rate: Option<f64>,
    reject_rate: Option<f64>,
    crash_rate: Option<f64>,
    crash_before_ack_rate: Option<f64>,
}

impl Scenario {
    /// Creates a scenario with only a fault plan.
    #[must_use]
    pub const fn from_plan(plan: Plan) -> Self {
        Self { plan, modules: Vec::new() }
    }

    /// Parses a TOML scenario.
    ///
    /// # Errors
    /// Fails on invalid syntax, an invalid rule or profile, or a duplicate module.
    pub fn from_toml(text: &str) -> Result<Self, PlanError> {
        let raw: RawScenario = mesh_core::manifest::from_toml(text).map_err(PlanError::new)?;
        let plan = Seed::plan(raw.seed, raw.rules)?;
        let mut modules = Vec::new();
        for module in raw.modules {
            if modules.iter().any(|(name, _)| *name == module.name) {
                let name = module.name;
                return Err(PlanError::new(format!("duplicate module {name}")));
            }
            let profile = module.profile();
            if profile.handler_time.0.max(profile.handler_time.1) > MAX_HANDLER_TIME {
                return Err(PlanError::new(format!(
                    "module {}: `handler_time` exceeds 1000h",
                    module.name
                )));
            }
            let with_name = |error| PlanError::new(format!("module {}: {error}", module.name));
            Behaviour::try_from(profile).map_err(with_name)?;
            modules.push((module.name, profile));
        }
        Ok(Self { plan, modules })
    }

    /// Returns whether the scenario has no rules and no handler profiles.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.plan.is_empty() && self.modules.is_empty()
    }

    /// Returns strictly smaller scenarios, like [`Plan::shrink`].
    pub fn shrink(&self) -> impl Iterator<Item = Self> + '_ {
        let without = (0..self.modules.len()).map(|index| {
            let mut scenario = self.clone();
            scenario.modules.remove(index);
            scenario
        });
        let plans = self.plan.shrink();
        without.chain(plans.map(|plan| Self { plan, modules: self.modules.clone() }))
    }

    /// Sets the modules' behaviours, and checks that each rule matches at least one principal.
    pub(crate) fn apply(&self, simulation: &mut Simulation) -> Result<(), SimulationError> {
        let mesh = simulation.mesh();
        let hosts = mesh.nodes().iter().map(|node| Principal::Host { node: node.clone() });
        let all: Vec<_> = mesh.instances().map(Principal::from).chain(hosts).collect();
        let mut unused =
            self.plan.rules().iter().filter(|rule| !all.iter().any(|p| rule.applies_to(p)));
        if let Some(filter) = unused.find_map(|rule| rule.principal.as_ref()) {
            return Err(SimulationError::Plan(format!(
                "`principal = \"{filter}\"` matches no <module>.<node> or host.<node> in the mesh"
            )));
        }
        for (module, profile) in &self.modules {
            simulation.set_behaviour(module, Behaviour::try_from(*profile)?)?;
        }
        Ok(())
    }
}

impl RawModule {
    fn profile(&self) -> HandlerProfile {
        HandlerProfile {
            handler_time: self.handler_time.map(|(min, max)| (min.0, max.0)).unwrap_or_default(),
            failure_rate: self.failure_rate.unwrap_or(0.0),
            reject_rate: self.reject_rate.unwrap_or(0.0),
            crash_rate: self.crash_rate.unwrap_or(0.0),
            crash_before_ack_rate: self.crash_before_ack_rate.unwrap_or(0.0),
        }
    }
}

impl std::fmt::Display for Scenario {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let nonzero = |rate: f64| (rate != 0.0).then_some(rate);
        let modules = self.modules.iter().map(|(name, profile)| RawModule {
            name: name.clone(),
            handler_time: (profile.handler_time != Default::default()).then_some((
                DurationString(profile.handler_time.0),
                DurationString(profile.handler_time.1),
            )),
            failure_rate: nonzero(profile.failure_rate),
            reject_rate: nonzero(profile.reject_rate),
            crash_rate: nonzero(profile.crash_rate),
            crash_before_ack_rate: nonzero(profile.crash_before_ack_rate),
        });
        let seed = Some(Seed::new(self.plan.seed()));
        let raw =
            RawScenario { seed, rules: self.plan.rules().to_vec(), modules: modules.collect() };
        f.write_str(toml::to_string(&raw).map_err(|_| std::fmt::Error)?.trim_end())
    }
}
