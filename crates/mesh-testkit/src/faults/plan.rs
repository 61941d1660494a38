use std::fmt;
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::subject::Filter;
use serde::{Deserialize, Serialize};

use super::text::{MOST, PlanText, RuleText};
use super::{At, Fault, PlanError};

/// What is to go wrong, as a value: a seed, and rules. The same plan and the same calls in the same
/// order give the same faults.
///
/// It is written and read as TOML or JSON; what it prints can be pasted back.
///
/// ```
/// use mesh_testkit::faults::{At, Fault, Plan, Rate, Rule};
///
/// let plan = Plan::new(7)
///     .with(Rule::new(Fault::Drop).on([At::Publish]).rate(Rate::per_cent(5)))?
///     .with(Rule::new(Fault::Crash).on([At::Settle]).of("mail.*".parse()?).skip(3).times(1))?;
/// assert_eq!(Plan::from_toml(&plan.to_string())?, plan);
///
/// let wrong = Plan::from_toml("seed = 7\n[[rule]]\nfault = \"drop\"\nlikely = 0.5").unwrap_err();
/// assert!(wrong.to_string().contains("unknown field `likely`"), "{wrong}");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "PlanText", into = "PlanText")]
pub struct Plan {
    pub(super) seed: u64,
    pub(super) rules: Vec<Rule>,
}

impl Plan {
    /// The most rules that a plan has.
    pub const MAX_RULES: usize = 1024;

    /// Nothing goes wrong.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self { seed, rules: Vec::new() }
    }

    /// The same with one more rule. One that has no [`id`](Rule::id) is given the next.
    ///
    /// # Errors
    /// What makes no sense of the rule, an `id` that another has, or too many rules.
    pub fn with(mut self, mut rule: Rule) -> Result<Self, PlanError> {
        let number = self.rules.len() + 1;
        if number > Self::MAX_RULES {
            return Err(PlanError::new(format!("more than {} rules", Self::MAX_RULES)));
        }
        rule.check().map_err(|why| PlanError::new(format!("rule {number}: {why}")))?;
        if rule.id == 0 {
            let last = self.rules.iter().map(|rule| rule.id).max().unwrap_or(0);
            rule.id = last.checked_add(1).ok_or_else(|| PlanError::new("`id` is too large"))?;
        }
        if self.rules.iter().any(|other| other.id == rule.id) {
            return Err(PlanError::new(format!("rule {number}: `id` {} is another's", rule.id)));
        }
        self.rules.push(rule);
        Ok(self)
    }

    /// The same rules with other dice.
    #[must_use]
    pub fn with_seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    /// What the dice begin with.
    #[must_use]
    pub const fn seed(&self) -> u64 {
        self.seed
    }

    /// The rules, each with an id of its own.
    #[must_use]
    pub fn rules(&self) -> &[Rule] {
        &self.rules
    }

    /// Whether nothing can go wrong.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Reads TOML.
    ///
    /// # Errors
    /// What is wrong, with line and field.
    pub fn from_toml(text: &str) -> Result<Self, PlanError> {
        mesh_core::manifest::from_toml(text)
            .map_err(|error| PlanError::new(error.to_string().trim_end()))
    }

    /// Reads JSON.
    ///
    /// # Errors
    /// What is wrong, with line and field.
    pub fn from_json(text: &str) -> Result<Self, PlanError> {
        serde_json::from_str(text).map_err(|error| PlanError::new(error.to_string()))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(toml::to_string(self).map_err(|_| fmt::Error)?.trim_end())
    }
}

/// One thing that goes wrong, and when.
///
/// A rule looks at the calls and arrivals that it is about. Of those it lets the first ones
/// [pass](Self::skip), rolls its own dice for each of the others, and befalls so many
/// [times](Self::times) at most. It counts for each principal by itself, across its connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RuleText", into = "RuleText")]
pub struct Rule {
    pub(super) id: u32,
    pub(super) fault: Fault,
    pub(super) on: Vec<At>,
    pub(super) subject: Option<Filter>,
    pub(super) of: Option<Filter>,
    pub(super) from: Duration,
    pub(super) to: Option<Duration>,
    pub(super) skip: u64,
    pub(super) times: Option<u64>,
    pub(super) rate: Rate,
}

impl Rule {
    /// It befalls everything that it can, always.
    #[must_use]
    pub const fn new(fault: Fault) -> Self {
        Self {
            id: 0,
            fault,
            on: Vec::new(),
            subject: None,
            of: None,
            from: Duration::ZERO,
            to: None,
            skip: 0,
            times: None,
            rate: Rate::ALWAYS,
        }
    }

    /// Only these calls and arrivals.
    #[must_use]
    pub fn on(mut self, on: impl IntoIterator<Item = At>) -> Self {
        self.on = on.into_iter().collect();
        self.on.sort_unstable();
        self.on.dedup();
        self
    }

    /// Only those of a subject in `filter`. Of a delivery's verdict and a call's answer that is the
    /// subject on which the delivery or call came.
    #[must_use]
    pub fn subject(mut self, filter: Filter) -> Self {
        self.subject = Some(filter);
        self
    }

    /// Only connections of principals whose two inbox tokens are in `filter`
    /// ([`Principal::inbox_tokens`]): `mail.*` is the
    /// module mail on each node, `*.n1` everything on node n1, `host.n1` its host.
    #[must_use]
    pub fn of(mut self, filter: Filter) -> Self {
        self.of = Some(filter);
        self
    }

    /// What was given to [`of`](Self::of), if that means none of `principals`.
    #[must_use]
    pub fn unmatched(&self, principals: &[Principal]) -> Option<&Filter> {
        self.of.as_ref().filter(|of| !principals.iter().any(|one| super::link::is(one, of)))
    }

    /// Not before this time of the clock, counted from the first connection that was wrapped.
    #[must_use]
    pub const fn from(mut self, from: Duration) -> Self {
        self.from = from;
        self
    }

    /// Not from this time on.
    #[must_use]
    pub const fn to(mut self, to: Duration) -> Self {
        self.to = Some(to);
        self
    }

    /// Lets so many pass first.
    #[must_use]
    pub const fn skip(mut self, skip: u64) -> Self {
        self.skip = skip;
        self
    }

    /// Befalls so many at most.
    #[must_use]
    pub const fn times(mut self, times: u64) -> Self {
        self.times = Some(times);
        self
    }

    /// How likely it is for each.
    #[must_use]
    pub const fn rate(mut self, rate: Rate) -> Self {
        self.rate = rate;
        self
    }

    /// Its number in its plan, from which its dice come: taking another rule out of the plan leaves
    /// them as they are.
    #[must_use]
    pub const fn id(&self) -> u32 {
        self.id
    }

    /// The same with that number. 0 asks the plan for the next.
    #[must_use]
    pub const fn with_id(mut self, id: u32) -> Self {
        self.id = id;
        self
    }

    /// What goes wrong.
    #[must_use]
    pub const fn fault(&self) -> Fault {
        self.fault
    }

    /// How likely it is.
    #[must_use]
    pub const fn likely(&self) -> Rate {
        self.rate
    }

    /// Whether it can befall that.
    #[must_use]
    pub fn is_on(&self, at: At) -> bool {
        if self.on.is_empty() { self.fault.befalls().contains(&at) } else { self.on.contains(&at) }
    }

    /// What makes no sense.
    fn check(&self) -> Result<(), String> {
        if let Some(at) = self.on.iter().find(|at| !self.fault.befalls().contains(at)) {
            return Err(format!("`on`: {} can't befall {at}", self.fault));
        }
        if self.to.is_some_and(|to| to <= self.from) {
            return Err("`to_ms` is not after `from_ms`".to_owned());
        }
        self.check_numbers()?;
        match self.fault {
            Fault::Duplicate { copies } if !(1..=16).contains(&copies) => {
                Err(format!("`copies` is {copies}, not 1 to 16"))
            }
            Fault::Reorder { behind: 0, .. } => Err("`behind` is 0".to_owned()),
            Fault::Partition { lasting: None } if self.to.is_none() => {
                Err("a partition needs `lasting_ms` or `to_ms`".to_owned())
            }
            _ => Ok(()),
        }
    }
}

impl Rule {
    /// What can't be written and read again the same.
    fn check_numbers(&self) -> Result<(), String> {
        let (first, second) = match self.fault {
            Fault::Delay { by, jitter } => (Some(by), Some(jitter)),
            Fault::Reorder { within: span, .. }
            | Fault::Slow { by: span }
            | Fault::Restart { lasting: span } => (Some(span), None),
            Fault::Partition { lasting } => (lasting, None),
            Fault::Drop | Fault::Unconfirmed | Fault::Duplicate { .. } | Fault::Crash => {
                (None, None)
            }
        };
        let mut spans = [Some(self.from), self.to, first, second].into_iter().flatten();
        if spans.clone().any(|span| span.subsec_nanos() % 1_000_000 != 0) {
            return Err("a span is no whole number of milliseconds".to_owned());
        }
        let long = spans.any(|span| span.as_millis() > MOST.into());
        if long || self.skip > MOST || self.times.is_some_and(|times| times > MOST) {
            return Err("a number is larger than 2^53".to_owned());
        }
        Ok(())
    }
}

/// How likely something is, in millionths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rate(u32);

impl Rate {
    /// Each time.
    pub const ALWAYS: Self = Self(1_000_000);

    /// So many of a hundred; 100 where it is more.
    #[must_use]
    pub const fn per_cent(count: u8) -> Self {
        Self::millionths(count as u32 * 10_000)
    }

    /// So many of a million; a million where it is more.
    #[must_use]
    pub const fn millionths(count: u32) -> Self {
        if count > 1_000_000 { Self::ALWAYS } else { Self(count) }
    }

    /// So many of a million.
    #[must_use]
    pub const fn as_millionths(self) -> u32 {
        self.0
    }
}
