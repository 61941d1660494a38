//! Allow and deny rules, evaluated as nats-server does.

use std::time::Duration;

use crate::port::QueueGroup;
use crate::subject::{Filter, Subject, normalise};
use crate::topology::Inbox;

/// The permissions of a connection. The default allows nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Permissions {
    /// The subjects allowed for publishing.
    pub publish: Rules,
    /// The filters allowed for subscribing.
    pub subscribe: Rules,
    /// The `allow_responses` limits, or `None` if replies need an ordinary publish permission.
    pub responses: Option<ResponseBudget>,
}

impl Permissions {
    /// Allows everything, as for a connection made with a
    /// [`Bootstrap`](crate::credential::Bootstrap) URL.
    #[must_use]
    pub fn allow_all() -> Self {
        Self { publish: Rules::allow_all(), subscribe: Rules::allow_all(), responses: None }
    }

    /// Combines the allow and deny rules of both.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.publish = self.publish.merge(other.publish);
        self.subscribe = self.subscribe.merge(other.subscribe);
        self.responses = self.responses.or(other.responses);
        self
    }

    /// Builds permissions from rules and an `allow_responses` budget.
    #[must_use]
    pub fn from_rules(
        rules: impl IntoIterator<Item = (Direction, Effect, Rule)>,
        responses: Option<ResponseBudget>,
    ) -> Self {
        let mut permissions = Self { responses, ..Self::default() };
        for (direction, effect, rule) in rules {
            permissions.add_rule(direction, effect, rule);
        }
        permissions
    }

    /// Adds a rule. A denial applies to every queue group.
    fn add_rule(&mut self, direction: Direction, effect: Effect, rule: Rule) {
        let rules = match direction {
            Direction::Publish => &mut self.publish,
            Direction::Subscribe => &mut self.subscribe,
        };
        match effect {
            Effect::Allow => rules.allow.push(rule),
            Effect::Deny => rules.deny.push(rule.filter),
        }
    }
}

/// The allowed and denied filters for one operation. An empty allow list allows nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    allow: Vec<Rule>,
    deny: Vec<Filter>,
}

/// The operation that a rule applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// Publishing.
    Publish,
    /// Subscribing.
    Subscribe,
}

/// Whether a rule allows or denies. A denial takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Effect {
    /// Allows the operation.
    Allow,
    /// Denies the operation.
    Deny,
}

/// An allowed filter, optionally restricted to a queue group.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Rule {
    /// The allowed filter.
    pub filter: Filter,
    /// The required queue group.
    pub group: Option<QueueGroup>,
}

impl Rule {
    /// Returns `true` if the rule applies to a subscription to `filter`, ignoring groups. As in
    /// nats-server, the subscription's wildcards are compared as literal tokens.
    #[must_use]
    pub fn applies_to(&self, filter: &Filter) -> bool {
        self.filter.matches_tokens(filter.as_str())
    }
}

impl From<Filter> for Rule {
    fn from(filter: Filter) -> Self {
        Self { filter, group: None }
    }
}

impl Rules {
    /// Allows nothing.
    #[must_use]
    pub fn deny_all() -> Self {
        Self::default()
    }

    /// Allows everything.
    #[must_use]
    pub fn allow_all() -> Self {
        Self::allow([Filter::from_checked(">".to_owned())])
    }

    /// Allows only `rules`.
    #[must_use]
    pub fn allow<R: Into<Rule>>(rules: impl IntoIterator<Item = R>) -> Self {
        Self { allow: rules.into_iter().map(Into::into).collect(), deny: Vec::new() }
    }

    /// Adds allow rules.
    #[must_use]
    pub fn with_allowed<R: Into<Rule>>(mut self, rules: impl IntoIterator<Item = R>) -> Self {
        self.allow.extend(rules.into_iter().map(Into::into));
        self
    }

    /// Adds deny rules.
    #[must_use]
    pub fn with_denied(mut self, filters: impl IntoIterator<Item = Filter>) -> Self {
        self.deny.extend(filters);
        self
    }

    fn merge(mut self, other: Self) -> Self {
        for rule in other.allow {
            if !self.allow.contains(&rule) {
                self.allow.push(rule);
            }
        }
        self.deny.extend(other.deny);
        self
    }

    /// Returns the allow rules.
    #[must_use]
    pub fn allowed(&self) -> &[Rule] {
        &self.allow
    }

    /// Returns the denied filters.
    #[must_use]
    pub fn denied(&self) -> &[Filter] {
        &self.deny
    }

    /// Returns `true` if publishing to `subject` is permitted.
    #[must_use]
    pub fn permits(&self, subject: &Subject) -> bool {
        self.allows(subject) && !self.denies(subject)
    }

    /// Returns `true` if an allow rule matches, ignoring denials.
    fn allows(&self, subject: &Subject) -> bool {
        self.allow.iter().any(|rule| rule.filter.matches(subject))
    }

    /// Returns `true` if subscribing to `filter` in `group` is permitted. A partly denied filter is
    /// permitted, but does not receive the [denied subjects](Self::denies).
    ///
    /// This follows nats-server 2.15.1. If a rule that names a queue group applies to the filter, a
    /// queue subscription is allowed only in the groups that such rules name. Wildcards in `filter`
    /// are compared as literal tokens, so the rule `a.*` permits a subscription to `a.>`. The group
    /// `_sys_` is never allowed.
    #[must_use]
    pub fn permits_filter(&self, filter: &Filter, group: Option<&QueueGroup>) -> bool {
        !is_system_group(group) && self.allows_filter(filter, group) && !self.denies_filter(filter)
    }

    /// Returns `true` if a deny rule covers the whole filter.
    fn denies_filter(&self, filter: &Filter) -> bool {
        self.deny.iter().any(|denied| denied.matches_tokens(filter.as_str()))
    }

    fn allows_filter(&self, filter: &Filter, group: Option<&QueueGroup>) -> bool {
        let rules = self.allow.iter().filter(|rule| rule.applies_to(filter));
        let mut plain = false;
        let mut grouped = false;
        for rule in rules {
            match &rule.group {
                None => plain = true,
                named if named.as_ref() == group => return true,
                Some(_) => grouped = true,
            }
        }
        plain && !(grouped && group.is_some())
    }

    /// Returns `true` if a deny rule matches `subject`.
    #[must_use]
    pub fn denies(&self, subject: &Subject) -> bool {
        self.deny.iter().any(|denied| denied.matches(subject))
    }
}

/// The queue group that nats-server reserves.
const SYSTEM_GROUP: &str = "_sys_";

fn is_system_group(group: Option<&QueueGroup>) -> bool {
    group.is_some_and(|group| group.as_str() == SYSTEM_GROUP)
}

impl Rule {
    /// Returns the widest subscription that the rule applies to: `a.>` for `a.*`.
    #[must_use]
    pub fn widest(&self) -> Filter {
        match strip_last_token(&self.filter, "*") {
            Some(prefix) => Filter::from_checked(format!("{prefix}>")),
            None => self.filter.clone(),
        }
    }
}

impl Rules {
    /// Returns filters for the subjects that permitted subscriptions in `group` can receive, before
    /// [denials](Self::denied) are applied.
    ///
    /// ```
    /// use mesh_core::permissions::Rules;
    /// use mesh_core::subject::Filter;
    ///
    /// let rules = Rules::allow([Filter::new("a.*")?, Filter::new("b")?]);
    /// // The rule `a.*` permits a subscription to `a.>`.
    /// assert_eq!(rules.receivable_in(None), [Filter::new("a.>")?, Filter::new("b")?]);
    /// # Ok::<(), mesh_core::subject::SubjectError>(())
    /// ```
    #[must_use]
    pub fn receivable_in(&self, group: Option<&QueueGroup>) -> Vec<Filter> {
        // Without denials and groups the rules are independent, which avoids quadratic work.
        let is_plain = self.denied().is_empty()
            && self.allowed().iter().all(|rule| rule.group.is_none())
            && !is_system_group(group);
        if is_plain {
            return normalise(self.allowed().iter().map(Rule::widest));
        }
        normalise(self.allowed().iter().flat_map(|rule| self.permitted_filters(rule, group)))
    }

    /// Returns `true` if any permitted subscription can receive `subject`.
    #[must_use]
    pub fn can_receive(&self, subject: &Subject) -> bool {
        let candidates = self.allowed().iter().filter(|rule| rule.widest().matches(subject));
        let mut receivable =
            candidates.flat_map(|rule| self.permitted_filters(rule, rule.group.as_ref()));
        receivable.any(|filter| filter.matches(subject)) && !self.denies(subject)
    }

    /// Returns the widest permitted subscriptions that `rule` applies to.
    ///
    /// The widest subscription may be refused while a narrower one is permitted. For example,
    /// denying `a.*` blocks a subscription to `a.>` but not to `a.*.>`. Narrower candidates are
    /// therefore tried as well.
    fn permitted_filters(&self, rule: &Rule, group: Option<&QueueGroup>) -> Vec<Filter> {
        let permitted = |filter: &Filter| self.permits_filter(filter, group);
        let widest = rule.widest();
        if permitted(&widest) {
            return vec![widest];
        }
        let Some(prefix) = strip_last_token(&rule.filter, ">") else {
            return [rule.filter.clone()].into_iter().filter(permitted).collect();
        };
        let all = self.allowed().iter().map(|rule| &rule.filter).chain(self.denied());
        // Subscriptions longer than the longest filter all behave alike.
        let longest = all.map(|filter| filter.tokens().count()).max().unwrap_or_default();
        let candidates = (0..=longest).flat_map(|stars| {
            let stars = "*.".repeat(stars);
            [format!("{prefix}{stars}*"), format!("{prefix}{stars}>")]
        });
        candidates.filter_map(|text| Filter::new(text).ok()).filter(permitted).collect()
    }
}

/// Strips the filter's last token if it equals `last`.
fn strip_last_token<'f>(filter: &'f Filter, last: &str) -> Option<&'f str> {
    let prefix = filter.as_str().strip_suffix(last)?;
    (prefix.is_empty() || prefix.ends_with('.')).then_some(prefix)
}

/// The broker's access decision for a publication or a subscription.
///
/// ```
/// use mesh_core::permissions::{AccessDecision, Permissions, Rules};
/// use mesh_core::subject::{Filter, Subject};
///
/// let publish = Rules::allow([Filter::new("a.>")?]).with_denied([Filter::new("a.secret")?]);
/// let permissions = Permissions { publish, ..Permissions::default() };
/// let check = |subject, reply| permissions.check_publish(&subject, reply);
/// assert_eq!(check(Subject::new("a.b")?, None), AccessDecision::Allowed);
/// assert_eq!(check(Subject::new("a.secret")?, None), AccessDecision::Denied);
/// assert_eq!(check(Subject::new("b")?, None), AccessDecision::NotAllowed);
///
/// let ack = Subject::new("$JS.ACK.EVENTS.n1_mail.1.1.1.0.0")?;
/// let decision = permissions.check_publish(&Subject::new("a.b")?, Some(&ack));
/// assert_eq!(decision, AccessDecision::ReservedReply);
/// # Ok::<(), mesh_core::subject::SubjectError>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AccessDecision {
    /// The operation is allowed.
    Allowed,
    /// No rule allows the operation.
    NotAllowed,
    /// A rule denies the operation.
    Denied,
    /// The reply address is reserved for the broker (protocol §4).
    ReservedReply,
}

impl AccessDecision {
    /// Returns `true` if the operation is allowed.
    #[must_use]
    pub fn is_allowed(self) -> bool {
        self == Self::Allowed
    }
}

impl Permissions {
    /// Checks whether publishing to `subject` is permitted. The reply address needs no permission
    /// but must not be reserved (protocol §4).
    #[must_use]
    pub fn check_publish(&self, subject: &Subject, reply: Option<&Subject>) -> AccessDecision {
        if self.publish.denies(subject) {
            AccessDecision::Denied
        } else if !self.publish.allows(subject) || Inbox::is_cluster_gateway_subject(subject) {
            AccessDecision::NotAllowed
        } else if reply.is_some_and(Inbox::is_reserved_reply) {
            AccessDecision::ReservedReply
        } else {
            AccessDecision::Allowed
        }
    }

    /// Checks whether a subscription is permitted. See [`Rules::permits_filter`].
    #[must_use]
    pub fn check_subscribe(&self, filter: &Filter, group: Option<&QueueGroup>) -> AccessDecision {
        if self.subscribe.denies_filter(filter) {
            AccessDecision::Denied
        } else if self.subscribe.permits_filter(filter, group) {
            AccessDecision::Allowed
        } else {
            AccessDecision::NotAllowed
        }
    }
}

/// The `allow_responses` setting of nats-server. It lets a user reply to each received message a
/// limited number of times within a limited time, regardless of the allow and deny lists (protocol
/// §4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ResponseBudget {
    /// The maximum number of replies per message.
    pub max: u32,
    /// The time allowed for replying.
    pub expires: Duration,
}

/// The way in which a responder is permitted to reply (protocol §4).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum ReplyMode {
    /// Only to inboxes that name the responder: `_INBOX.*.*.<responder>.>`.
    #[default]
    Scoped,
    /// To the reply address of any received message, within the given limits. Use this if callers
    /// cannot choose the form of their reply address.
    AllowResponses(ResponseBudget),
}
