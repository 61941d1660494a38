//! Fault plans: rules, validation, shrinking and the file format.

use std::fmt;
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::subject::{Filter, Subject};
use mesh_core::time::{ParseDurationError, parse_duration};
use serde::{Deserialize, Serialize};

/// The largest count in a plan: JSON numbers are exact up to 2⁵³.
const MAX_COUNT: u64 = 1 << 53;
/// The longest duration in a plan: 100 years.
const MAX_DURATION: Duration = Duration::from_hours(876_000);

/// A failure to inject. The [module documentation](super) lists the effect at each injection point.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Fault {
    /// Loses the message.
    Drop,
    /// Performs the operation but loses its confirmation.
    Unconfirmed,
    /// Repeats the operation or the incoming message.
    Duplicate {
        /// The number of extra copies, 1 to 16.
        copies: u8,
    },
    /// Adds latency without reordering incoming messages.
    Delay {
        /// The minimum delay.
        by: Duration,
        /// The maximum random addition.
        jitter: Duration,
    },
    /// Holds an incoming message back so that later ones overtake it.
    Reorder {
        /// How many messages overtake it, at least 1.
        behind: u8,
        /// The longest time to hold it.
        within: Duration,
    },
    /// Pauses the subscriber after an incoming message.
    Slow {
        /// The length of the pause.
        by: Duration,
    },
    /// Disconnects one connection from the broker.
    Partition {
        /// The length of the partition. `None` lasts until the rule's [`to`](Rule::to).
        duration: Option<Duration>,
    },
    /// Disconnects every connection and requeues all unacknowledged deliveries.
    Restart {
        /// The length of the outage.
        duration: Duration,
    },
    /// Ends the connection permanently, as if its process had been killed.
    Crash,
}

impl Fault {
    /// Returns the name used in plan files.
    #[must_use]
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Drop => "drop",
            Self::Unconfirmed => "unconfirmed",
            Self::Duplicate { .. } => "duplicate",
            Self::Delay { .. } => "delay",
            Self::Reorder { .. } => "reorder",
            Self::Slow { .. } => "slow",
            Self::Partition { .. } => "partition",
            Self::Restart { .. } => "restart",
            Self::Crash => "crash",
        }
    }

    /// Returns the points at which this fault can be injected.
    #[must_use]
    pub const fn injection_points(&self) -> &'static [InjectionPoint] {
        use InjectionPoint::{Append, Call, Delivery, Message, Publish, Reply, Request, Settle};
        match self {
            Self::Unconfirmed => &[Publish, Append, Request, Reply, Settle],
            Self::Duplicate { .. } => &[Publish, Append, Request, Message, Delivery],
            Self::Reorder { .. } | Self::Slow { .. } => &[Message, Delivery, Call],
            _ => &[Publish, Append, Request, Reply, Settle, Message, Delivery, Call],
        }
    }

    /// Halves one parameter.
    fn halved(mut self) -> Self {
        match &mut self {
            Self::Duplicate { copies: count } | Self::Reorder { behind: count, .. }
                if *count > 1 =>
            {
                *count /= 2;
            }
            Self::Delay { by: duration, jitter: Duration::ZERO }
            | Self::Delay { jitter: duration, .. }
            | Self::Slow { by: duration }
            | Self::Reorder { within: duration, .. }
            | Self::Restart { duration }
            | Self::Partition { duration: Some(duration) } => {
                let millis = u64::try_from(duration.as_millis() / 2).unwrap_or(u64::MAX);
                *duration = Duration::from_millis(millis);
            }
            _ => {}
        }
        self
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// An outgoing operation or incoming message that a fault can affect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InjectionPoint {
    /// `Transport::publish`.
    Publish,
    /// `Streams::append`.
    Append,
    /// `Requests::request`.
    Request,
    /// The reply to an incoming request.
    Reply,
    /// The ack, nak or termination of a delivery.
    Settle,
    /// An incoming at-most-once message.
    Message,
    /// An incoming durable delivery.
    Delivery,
    /// An incoming request.
    Call,
}

impl fmt::Display for InjectionPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

/// A probability, in millionths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rate(pub(super) u32);

impl Rate {
    /// A probability of 1.
    pub const ALWAYS: Self = Self(1_000_000);

    /// Creates a rate from a percentage, capped at 100.
    #[must_use]
    pub const fn percent(count: u8) -> Self {
        Self::millionths(count as u32 * 10_000)
    }

    /// Creates a rate from millionths, capped at one million.
    #[must_use]
    pub const fn millionths(count: u32) -> Self {
        if count > Self::ALWAYS.0 { Self::ALWAYS } else { Self(count) }
    }
}

/// A fault and the conditions under which it is injected.
///
/// Operations are counted per principal, across all of its connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RawRule", into = "RawRule")]
#[must_use]
pub struct Rule {
    pub(super) id: u32,
    pub(super) fault: Fault,
    on: Vec<InjectionPoint>,
    subject: Option<Filter>,
    pub(crate) principal: Option<Filter>,
    from: Duration,
    pub(super) to: Option<Duration>,
    pub(super) skip: u64,
    pub(super) times: Option<u64>,
    pub(super) rate: Rate,
}

impl Rule {
    /// Creates a rule that injects `fault` at every opportunity.
    pub const fn new(fault: Fault) -> Self {
        Self {
            id: 0,
            fault,
            on: Vec::new(),
            subject: None,
            principal: None,
            from: Duration::ZERO,
            to: None,
            skip: 0,
            times: None,
            rate: Rate::ALWAYS,
        }
    }

    /// Restricts the rule to these injection points.
    pub fn on(mut self, points: impl IntoIterator<Item = InjectionPoint>) -> Self {
        self.on = points.into_iter().collect();
        self
    }

    /// Restricts the rule to matching subjects. Acks and replies use the subject of the incoming message.
    pub fn subject(self, filter: Filter) -> Self {
        Self { subject: Some(filter), ..self }
    }

    /// Restricts the rule to principals whose [inbox tokens](Principal::inbox_tokens) match: `mail.*` is
    /// the module `mail` on every node, and `*.n1` is everything on node `n1`.
    pub fn principal(self, filter: Filter) -> Self {
        Self { principal: Some(filter), ..self }
    }

    /// Sets the start time, measured from when the first connection was wrapped.
    pub fn from(self, from: Duration) -> Self {
        Self { from, ..self }
    }

    /// Sets the exclusive end time.
    pub fn to(self, to: Duration) -> Self {
        Self { to: Some(to), ..self }
    }

    /// Ignores the first `skip` matching operations.
    pub fn skip(self, skip: u64) -> Self {
        Self { skip, ..self }
    }

    /// Limits the number of injections.
    pub fn times(self, times: u64) -> Self {
        Self { times: Some(times), ..self }
    }

    /// Sets the probability for each matching operation.
    pub fn rate(self, rate: Rate) -> Self {
        Self { rate, ..self }
    }

    /// Sets the ID that seeds the rule's random sequence. With 0, the plan assigns the next free ID.
    pub fn with_id(self, id: u32) -> Self {
        Self { id, ..self }
    }

    pub(crate) fn applies_to(&self, principal: &Principal) -> bool {
        self.principal.as_ref().is_none_or(|filter| matches_principal(filter, principal))
    }

    pub(super) fn matches(&self, point: InjectionPoint, subject: &Subject, now: Duration) -> bool {
        let points = if self.on.is_empty() { self.fault.injection_points() } else { &self.on };
        points.contains(&point)
            && now >= self.from
            && self.to.is_none_or(|to| now < to)
            && self.subject.as_ref().is_none_or(|filter| filter.matches(subject))
    }

    fn validate(&self) -> Result<(), String> {
        let supported = self.fault.injection_points();
        if let Some(point) = self.on.iter().find(|point| !supported.contains(point)) {
            return Err(format!("`on`: {} cannot be injected at {point}", self.fault));
        }
        if self.to.is_some_and(|to| to <= self.from) {
            return Err("`to` must be later than `from`".to_owned());
        }
        if self.skip.max(self.times.unwrap_or(0)) > MAX_COUNT {
            return Err("`skip` and `times` must not exceed 2^53".to_owned());
        }
        let RawRule { from, to, by, jitter, within, duration, .. } = self.clone().into();
        if [from, to, by, jitter, within, duration].iter().flatten().any(|d| d.0 > MAX_DURATION) {
            return Err("durations must not exceed 100 years".to_owned());
        }
        match self.fault {
            Fault::Duplicate { copies } if !(1..=16).contains(&copies) => {
                Err(format!("`copies` is {copies}, expected 1 to 16"))
            }
            Fault::Reorder { behind: 0, .. } => Err("`behind` must be at least 1".to_owned()),
            Fault::Partition { duration: None } if self.to.is_none() => {
                Err("a partition needs `duration` or `to`".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Returns variants that inject less often or less severely.
    fn shrink(&self) -> impl Iterator<Item = Self> + '_ {
        let rarer = (self.rate.0 > 1 && self.times != Some(1))
            .then(|| self.clone().rate(Rate(self.rate.0 / 2)));
        let fewer = self.clone().times(self.times.map_or(16, |times| times.div_ceil(2)));
        let milder = Self { fault: self.fault.halved(), ..self.clone() };
        rarer.into_iter().chain([fewer, milder]).filter(move |rule| rule != self)
    }
}

/// Returns whether `filter` matches the inbox tokens of `principal`.
pub(super) fn matches_principal(filter: &Filter, principal: &Principal) -> bool {
    let (kind, name) = principal.inbox_tokens();
    Subject::new(format!("{kind}.{name}")).is_ok_and(|tokens| filter.matches(&tokens))
}

/// A seed and a list of rules. `Display` prints TOML that [`from_toml`](Self::from_toml) accepts.
///
/// ```
/// # use mesh_simulation::faults::{Fault, InjectionPoint, Plan, Rate, Rule};
///
/// let plan = Plan::new(7)
///     .with(Rule::new(Fault::Drop).on([InjectionPoint::Publish]).rate(Rate::percent(5)))?
///     .with(Rule::new(Fault::Crash).principal("mail.*".parse()?).skip(3).times(1))?;
/// assert_eq!(Plan::from_toml(&plan.to_string())?, plan);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "RawPlan", into = "RawPlan")]
pub struct Plan {
    seed: u64,
    rules: Vec<Rule>,
}

impl Plan {
    /// The maximum number of rules.
    pub const MAX_RULES: usize = 1024;

    /// Creates a plan without rules.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self { seed, rules: Vec::new() }
    }

    /// Adds a rule.
    ///
    /// # Errors
    /// Fails if the rule is invalid, its ID is in use or the plan is full.
    pub fn with(mut self, mut rule: Rule) -> Result<Self, PlanError> {
        let number = self.rules.len() + 1;
        let invalid = |cause: &str| PlanError(format!("rule {number}: {cause}"));
        if number > Self::MAX_RULES {
            return Err(PlanError(format!("more than {} rules", Self::MAX_RULES)));
        }
        rule.validate().map_err(|cause| invalid(&cause))?;
        if rule.id == 0 {
            let last = self.rules.iter().map(|rule| rule.id).max().unwrap_or(0);
            rule.id = last.checked_add(1).ok_or_else(|| invalid("`id` is too large"))?;
        }
        if self.rules.iter().any(|other| other.id == rule.id) {
            return Err(invalid("`id` is already in use"));
        }
        self.rules.push(rule);
        Ok(self)
    }

    /// Replaces the seed.
    #[must_use]
    pub fn with_seed(self, seed: u64) -> Self {
        Self { seed, ..self }
    }

    /// Returns the seed.
    #[must_use]
    pub const fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the rules.
    pub fn rules(&self) -> &[Rule] {
        &self.rules
    }

    /// Returns whether the plan has no rules.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Parses a TOML plan.
    ///
    /// # Errors
    /// Fails on invalid syntax or an invalid rule.
    pub fn from_toml(text: &str) -> Result<Self, PlanError> {
        mesh_manifest::from_toml(text).map_err(PlanError::new)
    }

    /// Parses a JSON plan.
    ///
    /// # Errors
    /// Fails on invalid syntax or an invalid rule.
    pub fn from_json(text: &str) -> Result<Self, PlanError> {
        serde_json::from_str(text).map_err(PlanError::new)
    }

    /// Returns strictly smaller plans, simplest first, each with one rule removed or weakened.
    ///
    /// To shrink a failing plan, repeatedly replace it with the first of these that still fails.
    pub fn shrink(&self) -> impl Iterator<Item = Self> + '_ {
        let replaced = |index: usize, rule: Option<Rule>| {
            let mut plan = self.clone();
            plan.rules.splice(index..=index, rule);
            plan
        };
        let empty = (self.rules.len() > 1).then(|| Self::new(self.seed));
        let shorter = (0..self.rules.len()).map(move |index| replaced(index, None));
        let weaker = self.rules.iter().enumerate().flat_map(move |(index, rule)| {
            rule.shrink().map(move |rule| replaced(index, Some(rule)))
        });
        empty.into_iter().chain(shorter).chain(weaker)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(toml::to_string(self).map_err(|_| fmt::Error)?.trim_end())
    }
}

/// An invalid plan or scenario.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PlanError(String);

impl PlanError {
    pub(crate) fn new(cause: impl fmt::Display) -> Self {
        Self(cause.to_string().trim_end().to_owned())
    }
}

/// A seed in a file. TOML integers must be below 2⁶³, so larger seeds are written as strings.
#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = "`seed` must be an integer from 0 to 2^64 - 1")]
enum Seed {
    Number(i64),
    Text(String),
}

impl Seed {
    fn new(seed: u64) -> Self {
        i64::try_from(seed).map_or_else(|_| Self::Text(seed.to_string()), Self::Number)
    }

    /// Builds a plan from the fields of a file.
    fn plan(seed: Option<Self>, rules: Vec<Rule>) -> Result<Plan, PlanError> {
        let seed = match seed {
            None => Some(0),
            Some(Self::Number(number)) => u64::try_from(number).ok(),
            Some(Self::Text(text)) => text.parse().ok(),
        };
        let invalid = || PlanError::new("`seed` must be an integer from 0 to 2^64 - 1");
        rules.into_iter().try_fold(Plan::new(seed.ok_or_else(invalid)?), Plan::with)
    }
}

/// A duration in a file, such as `"250ms"`.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct DurationString(Duration);

impl TryFrom<String> for DurationString {
    type Error = ParseDurationError;

    fn try_from(text: String) -> Result<Self, ParseDurationError> {
        parse_duration(&text).map(Self)
    }
}

impl From<DurationString> for String {
    fn from(DurationString(duration): DurationString) -> Self {
        if duration.is_zero() { "0s".to_owned() } else { format!("{duration:?}") }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawPlan {
    seed: Option<Seed>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    rule: Vec<Rule>,
}

impl TryFrom<RawPlan> for Plan {
    type Error = PlanError;

    fn try_from(raw: RawPlan) -> Result<Self, PlanError> {
        Seed::plan(raw.seed, raw.rule)
    }
}

impl From<Plan> for RawPlan {
    fn from(plan: Plan) -> Self {
        Self { seed: Some(Seed::new(plan.seed)), rule: plan.rules }
    }
}

/// A rule in a file: the common fields, then the parameters of all faults.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawRule {
    id: Option<u32>,
    fault: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    on: Vec<InjectionPoint>,
    subject: Option<Filter>,
    principal: Option<Filter>,
    from: Option<DurationString>,
    to: Option<DurationString>,
    skip: Option<u64>,
    times: Option<u64>,
    rate: Option<f64>,
    copies: Option<u8>,
    by: Option<DurationString>,
    jitter: Option<DurationString>,
    behind: Option<u8>,
    within: Option<DurationString>,
    duration: Option<DurationString>,
}

impl RawRule {
    /// Takes the fault's parameters and rejects those of other faults.
    fn take_fault(&mut self) -> Result<Fault, String> {
        let name = &self.fault;
        let required = |field: &mut Option<DurationString>, key: &str| {
            field.take().map(|text| text.0).ok_or(format!("missing field `{key}` for {name}"))
        };
        let fault = match name.as_str() {
            "drop" => Fault::Drop,
            "unconfirmed" => Fault::Unconfirmed,
            "duplicate" => Fault::Duplicate { copies: self.copies.take().unwrap_or(1) },
            "delay" => Fault::Delay {
                by: required(&mut self.by, "by")?,
                jitter: self.jitter.take().map_or(Duration::ZERO, |text| text.0),
            },
            "reorder" => Fault::Reorder {
                behind: self.behind.take().unwrap_or(1),
                within: required(&mut self.within, "within")?,
            },
            "slow" => Fault::Slow { by: required(&mut self.by, "by")? },
            "partition" => Fault::Partition { duration: self.duration.take().map(|text| text.0) },
            "restart" => Fault::Restart { duration: required(&mut self.duration, "duration")? },
            "crash" => Fault::Crash,
            _ => {
                return Err(
                    "`fault` must be one of drop, unconfirmed, duplicate, delay, reorder, \
                            slow, partition, restart, crash"
                        .to_owned(),
                );
            }
        };
        let unused = [
            self.copies.map(|_| "copies"),
            self.by.map(|_| "by"),
            self.jitter.map(|_| "jitter"),
            self.behind.map(|_| "behind"),
            self.within.map(|_| "within"),
            self.duration.map(|_| "duration"),
        ];
        match unused.into_iter().flatten().next() {
            Some(key) => Err(format!("`{key}` is not a parameter of {name}")),
            None => Ok(fault),
        }
    }
}

impl TryFrom<RawRule> for Rule {
    type Error = String;

    fn try_from(mut raw: RawRule) -> Result<Self, String> {
        let rate = raw.rate.unwrap_or(1.0);
        if !(0.0..=1.0).contains(&rate) {
            return Err(format!("`rate` is {rate}, expected 0 to 1"));
        }
        Ok(Self {
            fault: raw.take_fault()?,
            id: raw.id.unwrap_or(0),
            on: raw.on,
            subject: raw.subject,
            principal: raw.principal,
            from: raw.from.map_or(Duration::ZERO, |raw| raw.0),
            to: raw.to.map(|raw| raw.0),
            skip: raw.skip.unwrap_or(0),
            times: raw.times,
            rate: Rate::millionths((rate * 1e6).round() as u32),
        })
    }
}

impl From<Rule> for RawRule {
    fn from(rule: Rule) -> Self {
        let nonzero =
            |duration: Duration| (!duration.is_zero()).then_some(DurationString(duration));
        let mut raw = Self {
            id: Some(rule.id),
            fault: rule.fault.to_string(),
            on: rule.on,
            subject: rule.subject,
            principal: rule.principal,
            from: nonzero(rule.from),
            to: rule.to.map(DurationString),
            skip: (rule.skip > 0).then_some(rule.skip),
            times: rule.times,
            rate: (rule.rate != Rate::ALWAYS).then(|| f64::from(rule.rate.0) / 1e6),
            ..Self::default()
        };
        match rule.fault {
            Fault::Drop | Fault::Unconfirmed | Fault::Crash => {}
            Fault::Duplicate { copies } => raw.copies = Some(copies),
            Fault::Delay { by, jitter } => {
                raw.by = Some(DurationString(by));
                raw.jitter = nonzero(jitter);
            }
            Fault::Reorder { behind, within } => {
                raw.behind = Some(behind);
                raw.within = Some(DurationString(within));
            }
            Fault::Slow { by } => raw.by = Some(DurationString(by)),
            Fault::Partition { duration } => raw.duration = duration.map(DurationString),
            Fault::Restart { duration } => raw.duration = Some(DurationString(duration)),
        }
        raw
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_invalid_field() {
        let rule = |text: &str| format!("[[rule]]\n{text}\n");
        for (text, expected) in [
            ("sed = 1".to_owned(), "unknown field `sed`"),
            ("seed = -1".to_owned(), "`seed` must be an integer"),
            ("seed = '18446744073709551616'".to_owned(), "`seed` must be an integer"),
            (rule("fault = 'drop'\nlikely = 1"), "unknown field `likely`"),
            (rule("fault = 'burn'"), "`fault` must be one of drop"),
            (rule("on = ['publish']"), "missing field `fault`"),
            (rule("fault = 'drop'\ncopies = 2"), "`copies` is not a parameter of drop"),
            (rule("fault = 'delay'"), "missing field `by` for delay"),
            (rule("fault = 'delay'\nby = '5'"), "invalid duration"),
            (rule("fault = 'drop'\nrate = nan"), "`rate` is NaN, expected 0 to 1"),
            (rule("fault = 'slow'\nby = '1s'\non = ['publish']"), "cannot be injected at publish"),
            (rule("fault = 'drop'\nfrom = '5s'\nto = '5s'"), "`to` must be later than `from`"),
            (rule("fault = 'duplicate'\ncopies = 17"), "`copies` is 17, expected 1 to 16"),
            (rule("fault = 'reorder'\nbehind = 0\nwithin = '1s'"), "`behind` must be at least 1"),
            (rule("fault = 'partition'"), "needs `duration` or `to`"),
            (rule("fault = 'restart'\nduration = '876001h'"), "100 years"),
            (rule("id = 3\nfault = 'drop'").repeat(2), "already in use"),
            (rule("fault = 'drop'").repeat(Plan::MAX_RULES + 1), "more than 1024 rules"),
        ] {
            let error = Plan::from_toml(&text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}\n{error}");
        }
    }
}
