use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::name::ModuleName;
use mesh_testkit::faults::{Plan, PlanError, Rule};
use serde::{Deserialize, Serialize};

use crate::{Behaviour, Rates, Simulation, SimulationError};

/// What goes wrong while a recording is played: a fault plan, and modules that are slow or fail.
///
/// As TOML it is a [plan](mesh_testkit::faults), and a table for each module that does anything else than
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
///     takes_ms = [1, 20]  # from the shortest to the longest
///     fails = 0.05        # and is tried again
///     rejects = 0.001     # for good: a dead letter
///     crashes = 0.001     # the process, in the middle
///     crashes_before_ack = 0.001
/// "#)?;
/// assert_eq!(Scenario::from_toml(&scenario.to_string())?, scenario);
/// # Ok::<(), mesh_testkit::faults::PlanError>(())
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
    #[serde(default)]
    seed: Seed,
    #[serde(default, rename = "rule", skip_serializing_if = "Vec::is_empty")]
    rules: Vec<Rule>,
    #[serde(default, rename = "module", skip_serializing_if = "Vec::is_empty")]
    modules: Vec<ModuleText>,
}

/// As a plan's: TOML's whole numbers end at 2⁶³.
#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = "a seed is a whole number below 2^64, as a text from 2^63 on")]
enum Seed {
    Number(i64),
    Text(String),
}

impl Default for Seed {
    fn default() -> Self {
        Self::Number(0)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ModuleText {
    name: ModuleName,
    #[serde(default, skip_serializing_if = "is_zero")]
    takes_ms: (u32, u32),
    #[serde(default, skip_serializing_if = "is_none")]
    fails: f64,
    #[serde(default, skip_serializing_if = "is_none")]
    rejects: f64,
    #[serde(default, skip_serializing_if = "is_none")]
    crashes: f64,
    #[serde(default, skip_serializing_if = "is_none")]
    crashes_before_ack: f64,
}

fn is_zero(span: &(u32, u32)) -> bool {
    *span == (0, 0)
}

fn is_none(rate: &f64) -> bool {
    *rate == 0.0
}

impl Scenario {
    /// A plan alone.
    #[must_use]
    pub const fn of(plan: Plan) -> Self {
        Self { plan, modules: Vec::new() }
    }

    /// Reads TOML.
    ///
    /// # Errors
    /// What is wrong, with line and field.
    pub fn from_toml(text: &str) -> Result<Self, PlanError> {
        let wrong = |error: toml::de::Error| PlanError::new(error.to_string().trim_end());
        let text: Text = mesh_core::manifest::from_toml(text).map_err(wrong)?;
        let seed = match &text.seed {
            Seed::Number(number) => u64::try_from(*number).ok(),
            Seed::Text(text) => text.parse().ok(),
        };
        let seed = seed.ok_or_else(|| PlanError::new("`seed` is not a whole number below 2^64"))?;
        let plan = text.rules.into_iter().try_fold(Plan::new(seed), Plan::with)?;
        let mut modules = Vec::new();
        for module in text.modules {
            if modules.iter().any(|(name, _)| *name == module.name) {
                let name = module.name;
                return Err(PlanError::new(format!("`module`: {name} is there twice")));
            }
            let rates = module.rates();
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
        if let Some(of) = self.plan.rules().iter().find_map(|rule| rule.unmatched(&all)) {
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
        let millis = |span: u32| Duration::from_millis(span.into());
        Rates {
            takes: (millis(self.takes_ms.0), millis(self.takes_ms.1)),
            fails: self.fails,
            rejects: self.rejects,
            crashes: self.crashes,
            crashes_before_ack: self.crashes_before_ack,
        }
    }
}

impl std::fmt::Display for Scenario {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let millis = |span: Duration| u32::try_from(span.as_millis()).unwrap_or(u32::MAX);
        let modules = self.modules.iter().map(|(name, rates)| ModuleText {
            name: name.clone(),
            takes_ms: (millis(rates.takes.0), millis(rates.takes.1)),
            fails: rates.fails,
            rejects: rates.rejects,
            crashes: rates.crashes,
            crashes_before_ack: rates.crashes_before_ack,
        });
        let seed = self.plan.seed();
        let seed = i64::try_from(seed).map_or_else(|_| Seed::Text(seed.to_string()), Seed::Number);
        let text = Text { seed, rules: self.plan.rules().to_vec(), modules: modules.collect() };
        f.write_str(toml::to_string(&text).map_err(|_| std::fmt::Error)?.trim_end())
    }
}
