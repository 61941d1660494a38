//! Finds the subjects that new permissions allow and old ones do not, regardless of how the rules
//! are written.

use std::collections::{BTreeSet, HashMap, HashSet};

use mesh_core::permissions::{Direction, Permissions, Rule, Rules};
use mesh_core::port::QueueGroup;
use mesh_core::subject::{Filter, Subject};

use super::search::{SearchResult, find, unused_token};

/// The maximum number of candidate subjects that are examined for one rule.
const SEARCH_BUDGET: usize = 200_000;

/// A set of subjects that is newly allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gain {
    /// Whether it applies to publishing or subscribing.
    pub direction: Direction,
    /// The queue groups in which it applies.
    pub scope: QueueGroupScope,
    /// The filter that contains the gained subjects. For subscriptions, it is the widest filter
    /// that the rule allows.
    pub within: Filter,
    /// One of the gained subjects. `None` if the search gave up before reaching an answer, in which
    /// case the gain is assumed to exist.
    pub example: Option<Subject>,
}

/// The queue groups in which a [`Gain`] applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum QueueGroupScope {
    /// Publishing, or subscribing without a queue group.
    NoGroup,
    /// Subscribing in this queue group.
    Group(QueueGroup),
    /// Subscribing in any queue group that neither the old nor the new rules name.
    OtherGroups,
}

/// Returns the subjects that `new` allows a user to publish to or receive, and `old` does not.
/// There is at most one [`Gain`] per allow rule.
///
/// Equivalent rules gain nothing: for example, `a.>` matches the same subjects as `a.*` and `a.*.>`
/// together. Reply subjects and `allow_responses` limits are not compared.
///
/// ```
/// use mesh_policy::perm::gains;
/// use mesh_core::permissions::{Permissions, Rules};
/// use mesh_core::subject::{Filter, SubjectError};
///
/// let allow = |filters: &[&str]| -> Result<Permissions, SubjectError> {
///     let filters = filters.iter().map(|text| Filter::new(*text)).collect::<Result<Vec<_>, _>>()?;
///     Ok(Permissions { publish: Rules::allow(filters), ..Permissions::default() })
/// };
/// assert!(gains(&allow(&["a.>"])?, &allow(&["a.*", "a.*.>"])?).is_empty());
/// let wider = gains(&allow(&["a.b"])?, &allow(&["a.*"])?);
/// assert_eq!(wider[0].example.as_ref().map(|subject| subject.as_str()), Some("a.x"));
/// # Ok::<(), SubjectError>(())
/// ```
#[must_use]
pub fn gains(old: &Permissions, new: &Permissions) -> Vec<Gain> {
    let comparison = Comparison::new(old, new);
    let mut gains: Vec<Gain> = Vec::new();
    for (direction, rules) in
        [(Direction::Publish, &new.publish), (Direction::Subscribe, &new.subscribe)]
    {
        for rule in rules.allowed() {
            gains.extend(
                comparison.gain_within(direction, rule).filter(|gain| !gains.contains(gain)),
            );
        }
    }
    gains
}

/// The old and new permissions of one user, split by direction and queue group.
#[derive(Debug)]
pub(super) struct Comparison {
    scopes: Vec<ScopeRules>,
}

/// The old and new rules for one direction and queue group scope.
#[derive(Debug)]
struct ScopeRules {
    direction: Direction,
    scope: QueueGroupScope,
    old: RuleIndex,
    new: RuleIndex,
}

impl Comparison {
    pub(super) fn new(old: &Permissions, new: &Permissions) -> Self {
        let publish = ScopeRules::new(
            Direction::Publish,
            QueueGroupScope::NoGroup,
            old.publish.clone(),
            new.publish.clone(),
        );
        let mut scopes = vec![publish];
        let named = old.subscribe.allowed().iter().chain(new.subscribe.allowed());
        let named: BTreeSet<QueueGroup> = named.filter_map(|rule| rule.group.clone()).collect();
        // All groups that no rule names behave alike, so one representative is enough.
        let other = QueueGroup::new(unused_token(named.iter().map(QueueGroup::as_str))).ok();
        let mut groups = vec![(QueueGroupScope::NoGroup, None)];
        groups.extend(
            named.into_iter().map(|group| (QueueGroupScope::Group(group.clone()), Some(group))),
        );
        groups.extend(other.map(|group| (QueueGroupScope::OtherGroups, Some(group))));
        for (scope, group) in groups {
            let [old, new] = [&old.subscribe, &new.subscribe].map(|rules| {
                let receivable = rules.receivable_in(group.as_ref());
                Rules::allow(receivable).with_denied(rules.denied().iter().cloned())
            });
            scopes.push(ScopeRules::new(Direction::Subscribe, scope, old, new));
        }
        scopes.retain(|rules_in_scope| rules_in_scope.old.rules != rules_in_scope.new.rules);
        Self { scopes }
    }

    /// Returns the newly allowed subjects among those that `rule` covers. Only the first queue
    /// group scope with such subjects is reported.
    pub(super) fn gain_within(&self, direction: Direction, rule: &Rule) -> Option<Gain> {
        let within = match direction {
            Direction::Publish => rule.filter.clone(),
            Direction::Subscribe => rule.widest(),
        };
        let mut budget = SEARCH_BUDGET;
        let mut scopes =
            self.scopes.iter().filter(|rules_in_scope| rules_in_scope.direction == direction);
        scopes.find_map(|rules_in_scope| {
            let example = rules_in_scope.find_gain(&within, &mut budget)?;
            Some(Gain {
                direction,
                scope: rules_in_scope.scope.clone(),
                within: within.clone(),
                example,
            })
        })
    }
}

impl ScopeRules {
    fn new(direction: Direction, scope: QueueGroupScope, old: Rules, new: Rules) -> Self {
        Self { direction, scope, old: RuleIndex::new(old), new: RuleIndex::new(new) }
    }

    /// Searches for a newly allowed subject. Returns `Some(None)` if the search is inconclusive.
    fn find_gain(&self, within: &Filter, budget: &mut usize) -> Option<Option<Subject>> {
        if self.old.allowed_filters.contains(within) && self.old.rules.denied().is_empty() {
            return None;
        }
        // Consider only the rules that may overlap `within`.
        let [old, new] = [&self.old, &self.new].map(|index| index.candidates(within));
        if was_already_allowed(&old, &new, within) {
            return None;
        }
        let mut filters = BTreeSet::new();
        for rules in [&old, &new] {
            filters.extend(rules.allowed().iter().map(|rule| &rule.filter));
            filters.extend(rules.denied());
        }
        let filters: Vec<&Filter> = filters.into_iter().collect();
        let is_gained = |subject: &Subject| new.permits(subject) && !old.permits(subject);
        match find(within, &filters, budget, is_gained) {
            SearchResult::NotFound => None,
            SearchResult::Found(subject) => Some(Some(subject)),
            SearchResult::Inconclusive => Some(None),
        }
    }
}

/// Returns whether a single old rule allows all of `within`, and everything that was denied in it
/// is still denied. This avoids the search in the common case.
fn was_already_allowed(old: &Rules, new: &Rules, within: &Filter) -> bool {
    let was_allowed = old.allowed().iter().any(|rule| rule.filter.contains(within));
    let mut denied = old.denied().iter().filter(|denied| denied.overlaps(within));
    let is_denied = |denied: &Filter| new.denied().iter().any(|d| d.contains(denied));
    was_allowed && denied.all(is_denied)
}

/// Rules indexed by their first token, so that a filter is compared only with those that can
/// overlap it.
#[derive(Debug)]
struct RuleIndex {
    rules: Rules,
    /// The allowed filters, for exact lookups. Most rules in a long list do not change.
    allowed_filters: HashSet<Filter>,
    /// The positions of the allow rules and of the deny rules, by first token.
    by_first_token: HashMap<String, [Vec<usize>; 2]>,
}

impl RuleIndex {
    fn new(rules: Rules) -> Self {
        let mut by_first_token: HashMap<String, [Vec<usize>; 2]> = HashMap::new();
        let allowed = rules.allowed().iter().map(|rule| &rule.filter).enumerate();
        let denied = rules.denied().iter().enumerate();
        for (list, (position, filter)) in
            allowed.map(|entry| (0, entry)).chain(denied.map(|entry| (1, entry)))
        {
            by_first_token.entry(first_token(filter).to_owned()).or_default()[list].push(position);
        }
        let allowed_filters = rules.allowed().iter().map(|rule| rule.filter.clone()).collect();
        Self { rules, allowed_filters, by_first_token }
    }

    /// Returns the rules that may overlap `filter`.
    fn candidates(&self, filter: &Filter) -> Rules {
        let first = first_token(filter);
        if WILDCARDS.contains(&first) {
            return self.rules.clone();
        }
        let buckets =
            [first, WILDCARDS[0], WILDCARDS[1]].map(|first| self.by_first_token.get(first));
        let entries = || buckets.iter().copied().flatten();
        let allowed = entries().flat_map(|[allowed, _]| allowed);
        let denied = entries().flat_map(|[_, denied]| denied);
        Rules::allow(allowed.map(|position| self.rules.allowed()[*position].clone()))
            .with_denied(denied.map(|position| self.rules.denied()[*position].clone()))
    }
}

const WILDCARDS: [&str; 2] = ["*", ">"];

fn first_token(filter: &Filter) -> &str {
    filter.tokens().next().unwrap_or_default()
}
