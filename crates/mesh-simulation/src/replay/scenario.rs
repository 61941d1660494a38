use mesh_core::identity::Principal;
use mesh_core::name::ModuleName;
use serde::{Deserialize, Serialize};

use crate::faults::{DurationText, Plan, PlanError, Rule, Seed};
use crate::{Behaviour, Rates, Simulation, SimulationError};

const MAX_HANDLER_TIME: std::time::Duration = std::time::Duration::from_hours(1000);

/// What goes wrong while a recording is played: a fault plan, and modules that are slow or fail.
///
/// As TOML it is a [plan](crate::faults), and a table for each module that does anything else than
/// handle each event well, at once:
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
///     takes = ["1ms", "20ms"]  # minimum and maximum
///     fails = 0.05        # and is tried again
///     rejects = 0.001     # for good: a dead letter
///     crashes = 0.001     # the process, in the middle
///     crashes_before_ack = 0.001
/// "#)?;
/// assert_eq!(Scenario::from_toml(&scenario.to_string())?, scenario);
/// # Ok::<(), mesh_simulation::faults::PlanError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Default)]
#[non_exhaustive]
pub struct Scenario {
    /// What goes wrong between modules and broker. Its seed is the run's, unless another is named.
    pub plan: Plan,
    /// How modules behave.
    pub modules: Vec<(ModuleName, Rates)>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Text {
    seed: Option<Seed>,
    #[serde(default, rename = "rule", skip_serializing_if = "Vec::is_empty")]
    rules: Vec<Rule>,
    #[serde(default, rename = "module", skip_serializing_if = "Vec::is_empty")]
    modules: Vec<ModuleText>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ModuleText {
    name: ModuleName,
    takes: Option<(DurationText, DurationText)>,
    fails: Option<f64>,
    rejects: Option<f64>,
    crashes: Option<f64>,
    crashes_before_ack: Option<f64>,
}

impl Scenario {
    /// Creates a scenario with only a fault plan.
    #[must_use]
    pub const fn of(plan: Plan) -> Self {
        Self { plan, modules: Vec::new() }
    }

    /// Reads TOML.
    ///
    /// # Errors
    /// What is wrong, with line and field.
    pub fn from_toml(text: &str) -> Result<Self, PlanError> {
        let text: Text = mesh_core::manifest::from_toml(text).map_err(PlanError::new)?;
        let plan = Seed::plan(text.seed, text.rules)?;
        let mut modules = Vec::new();
        for module in text.modules {
            if modules.iter().any(|(name, _)| *name == module.name) {
                let name = module.name;
                return Err(PlanError::new(format!("`module`: {name} is there twice")));
            }
            let rates = module.rates();
            if rates.takes.0.max(rates.takes.1) > MAX_HANDLER_TIME {
                return Err(PlanError::new(format!(
                    "module {}: `takes` exceeds 1000h",
                    module.name
                )));
            }
            let named = |error| PlanError::new(format!("module {}: {error}", module.name));
            Behaviour::try_from(rates).map_err(named)?;
            modules.push((module.name, rates));
        }
        Ok(Self { plan, modules })
    }

    /// Whether nothing goes wrong.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.plan.is_empty() && self.modules.is_empty()
    }

    /// Scenarios with a little less in them, as [`Plan::simpler`].
    pub fn simpler(&self) -> impl Iterator<Item = Self> + '_ {
        let without = (0..self.modules.len()).map(|place| {
            let mut scenario = self.clone();
            scenario.modules.remove(place);
            scenario
        });
        let plans = self.plan.simpler();
        without.chain(plans.map(|plan| Self { plan, modules: self.modules.clone() }))
    }

    /// Has the modules behave like that, and sees that each rule is about somebody.
    pub(crate) fn apply(&self, world: &mut Simulation) -> Result<(), SimulationError> {
        let mesh = world.mesh();
        let hosts = mesh.nodes().iter().map(|node| Principal::Host { node: node.clone() });
        let all: Vec<_> = mesh.instances().map(Principal::from).chain(hosts).collect();
        let mut unused =
            self.plan.rules().iter().filter(|rule| !all.iter().any(|p| rule.applies_to(p)));
        if let Some(of) = unused.find_map(|rule| rule.of.as_ref()) {
            return Err(SimulationError::Plan(format!(
                "`of = \"{of}\"` means no <module>.<node> and no host.<node> of the mesh"
            )));
        }
        for (module, rates) in &self.modules {
            world.behave(module, Behaviour::try_from(*rates)?)?;
        }
        Ok(())
    }
}

impl ModuleText {
    fn rates(&self) -> Rates {
        Rates {
            takes: self.takes.map(|(min, max)| (min.0, max.0)).unwrap_or_default(),
            fails: self.fails.unwrap_or(0.0),
            rejects: self.rejects.unwrap_or(0.0),
            crashes: self.crashes.unwrap_or(0.0),
            crashes_before_ack: self.crashes_before_ack.unwrap_or(0.0),
        }
    }
}

impl std::fmt::Display for Scenario {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let nonzero = |rate: f64| (rate != 0.0).then_some(rate);
        let modules = self.modules.iter().map(|(name, rates)| ModuleText {
            name: name.clone(),
            takes: (rates.takes != Default::default())
                .then_some((DurationText(rates.takes.0), DurationText(rates.takes.1))),
            fails: nonzero(rates.fails),
            rejects: nonzero(rates.rejects),
            crashes: nonzero(rates.crashes),
            crashes_before_ack: nonzero(rates.crashes_before_ack),
        });
        let seed = Some(Seed::new(self.plan.seed()));
        let text = Text { seed, rules: self.plan.rules().to_vec(), modules: modules.collect() };
        f.write_str(toml::to_string(&text).map_err(|_| std::fmt::Error)?.trim_end())
    }
}
