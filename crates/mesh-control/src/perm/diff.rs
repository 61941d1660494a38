//! Comparison of the permissions and settings of two compositions.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::net::IpAddr;

use mesh_core::manifest::{Bus, Isolation, ONE_ACCOUNT_SENTENCE, SecretKind};
use mesh_core::permissions::{Answers, Effect, Permissions, Responses, Rules, Side};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::DeliverySubject;

use super::gain::{Compared, Gain, gains};
use crate::compose::{Composition, Grant, Line, User};

/// The differences between two compositions.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diff<'c> {
    /// The changed settings.
    pub settings: Vec<Setting>,
    /// The changed users, sorted by name.
    pub users: Vec<UserDiff<'c>>,
}

/// The changes for one user.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UserDiff<'c> {
    /// The user's name.
    pub name: &'c str,
    /// Whether the user was added, removed or changed.
    pub presence: Presence,
    /// The line that defines, or defined, the user.
    pub line: Option<&'c Line>,
    /// What is now allowed, or no longer denied.
    pub granted: Vec<Step<'c>>,
    /// What is no longer allowed, or now denied.
    pub taken: Vec<Step<'c>>,
    /// The old and new `allow_responses` limits, if they differ.
    pub responses: Option<(Option<Responses>, Option<Responses>)>,
}

/// How a user differs between two compositions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Presence {
    /// The user is new.
    Added,
    /// The user was removed.
    Removed,
    /// The user's permissions changed.
    Changed,
}

/// An added or removed grant, or an unchanged delivery grant whose consumer's filters changed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Step<'c> {
    /// The grant, from the old composition if it was removed.
    pub grant: &'c Grant,
    /// The subjects that are gained or lost, or `None` if other grants cover them.
    pub effect: Option<Gain>,
}

impl Step<'_> {
    /// Returns the events whose delivery changes while the grant itself stays.
    #[must_use]
    pub fn delivered(&self) -> Option<&Filter> {
        let within = self.effect.as_ref().map(|gain| &gain.within);
        within.filter(|within| **within != self.grant.rule.filter && is_of_delivery(self.grant))
    }
}

impl<'c> Diff<'c> {
    /// Compares two compositions.
    ///
    /// Grants are compared by the subjects that they match, so replacing `a.>` with `a.*` and
    /// `a.*.>` changes nothing (see [`gains`](super::gains)). The events that a consumer delivers
    /// count as subscribed.
    #[must_use]
    pub fn of(old: &'c Composition, new: &'c Composition) -> Self {
        let deliveries = (Deliveries::of(old), Deliveries::of(new));
        let names: BTreeSet<&str> = old.users().iter().chain(new.users()).map(User::name).collect();
        let users = names
            .into_iter()
            .filter_map(|name| UserDiff::of((old.user(name), new.user(name)), &deliveries));
        Self { settings: settings(old, new), users: users.collect() }
    }

    /// Returns whether nothing changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.settings.is_empty() && self.users.is_empty()
    }

    /// Returns whether any user gains a permission, or a shared limit is relaxed.
    #[must_use]
    pub fn widens(&self) -> bool {
        self.settings.iter().any(|setting| setting.widens)
            || self.users.iter().any(UserDiff::widens)
    }
}

impl<'c> UserDiff<'c> {
    fn of(
        (old, new): (Option<&'c User>, Option<&'c User>),
        (delivered, delivers): &(Deliveries<'_>, Deliveries<'_>),
    ) -> Option<Self> {
        let user = new.or(old)?;
        let presence = match (old, new) {
            (None, _) => Presence::Added,
            (_, None) => Presence::Removed,
            _ => Presence::Changed,
        };
        let grants = |user: Option<&'c User>| user.map(User::grants).unwrap_or_default();
        let (had, has) = (grants(old), grants(new));
        let budget = |user: Option<&User>| user.and_then(User::responses);
        let responses = (budget(old), budget(new));
        let (added, removed) = (without(has, had), without(had, has));
        let more = delivers.beyond(delivered, has, had);
        let less = delivered.beyond(delivers, had, has);
        let unchanged = added.is_empty() && removed.is_empty() && responses.0 == responses.1;
        let unchanged = unchanged && more.is_empty() && less.is_empty();
        if presence == Presence::Changed && unchanged {
            return None;
        }
        let may = |user: Option<&User>| user.map(User::permissions).unwrap_or_default();
        let (before, now) = (may(old), may(new));
        let (allowed, no_longer) = split(added);
        let (lost, undenied) = split(removed);
        let mut granted = steps(&before, &now, allowed.into_iter().chain(undenied));
        let mut taken = steps(&now, &before, lost.into_iter().chain(no_longer));
        granted.extend(more);
        taken.extend(less);
        Some(Self {
            name: user.name(),
            presence,
            line: user.line(),
            granted,
            taken,
            responses: (responses.0 != responses.1).then_some(responses),
        })
    }

    /// Returns whether the user gains a permission.
    #[must_use]
    pub fn widens(&self) -> bool {
        self.granted.iter().any(|step| step.effect.is_some())
            || self.responses.is_some_and(|(old, new)| allows_more_replies(old, new))
    }
}

/// The event filters of each delivery subject.
struct Deliveries<'m>(HashMap<Subject, &'m [Filter]>);

impl<'m> Deliveries<'m> {
    fn of(mesh: &'m Composition) -> Self {
        let consumers = mesh.topology().consumers().iter();
        Self(
            consumers
                .map(|spec| {
                    let place = DeliverySubject::of(spec.reference.clone()).to_subject();
                    (place, spec.filters.as_slice())
                })
                .collect(),
        )
    }

    /// Returns the events that these grants receive.
    fn to(&self, grants: &[Grant]) -> Permissions {
        let places = grants.iter().filter_map(|grant| self.at(grant));
        let received = Rules::allow(places.flatten().cloned());
        Permissions { subscribe: received, ..Permissions::default() }
    }

    fn at(&self, grant: &Grant) -> Option<&'m [Filter]> {
        let received = grant.side == Side::Subscribe && grant.effect == Effect::Allow;
        self.0.get(&grant.rule.filter.as_subject().filter(|_| received)?).copied()
    }

    /// Returns the events that `has` receives and `had` did not receive under `others`. New delivery
    /// subjects are reported through their grants instead.
    fn beyond<'c>(&self, others: &Self, has: &'c [Grant], had: &[Grant]) -> Vec<Step<'c>> {
        let kept = |grant: &&Grant| {
            self.at(grant).is_some() && had.iter().any(|old| old.rule == grant.rule)
        };
        let kept: Vec<&'c Grant> = has.iter().filter(kept).collect();
        if kept.is_empty() {
            return Vec::new();
        }
        let before = others.to(had);
        let mut seen = HashSet::new();
        let mut steps = Vec::new();
        for grant in kept.into_iter().filter(|grant| seen.insert(&grant.rule)) {
            let gained = gains(&before, &self.to(std::slice::from_ref(grant)));
            steps.extend(gained.into_iter().map(|gain| Step { grant, effect: Some(gain) }));
        }
        steps
    }
}

/// Returns whether the grant is for a delivery subject.
fn is_of_delivery(grant: &Grant) -> bool {
    let place = grant.rule.filter.as_subject();
    place.is_some_and(|place| DeliverySubject::parse(&place).is_ok())
}

/// Returns whether either `allow_responses` limit increased.
fn allows_more_replies(old: Option<Responses>, new: Option<Responses>) -> bool {
    match (old, new) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(old), Some(new)) => new.max > old.max || new.expires > old.expires,
    }
}

/// Returns the grants whose rules are not in `others`, ignoring justifications.
fn without<'c>(grants: &'c [Grant], others: &[Grant]) -> Vec<&'c Grant> {
    let says = |grant: &Grant| (grant.side, grant.effect, grant.rule.clone());
    let others: HashSet<_> = others.iter().map(says).collect();
    let mut seen = HashSet::new();
    let new = |grant: &&Grant| !others.contains(&says(grant)) && seen.insert(says(grant));
    grants.iter().filter(new).collect()
}

/// Splits grants into allow and deny.
fn split(grants: Vec<&Grant>) -> (Vec<&Grant>, Vec<&Grant>) {
    grants.into_iter().partition(|grant| grant.effect == Effect::Allow)
}

fn steps<'c>(
    old: &Permissions,
    new: &Permissions,
    grants: impl Iterator<Item = &'c Grant>,
) -> Vec<Step<'c>> {
    let compared = Compared::new(old, new);
    let step = |grant: &'c Grant| Step { grant, effect: compared.within(grant.side, &grant.rule) };
    grants.map(step).collect()
}

/// A changed setting, displayed as `limits.connections: from 100 to 200`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Setting {
    /// The field's path within `[bus]`.
    pub field: &'static str,
    /// The old value.
    pub old: String,
    /// The new value.
    pub new: String,
    /// Whether the change relaxes a restriction.
    pub widens: bool,
    /// An explanation, if the effect is not obvious.
    pub meaning: Option<&'static str>,
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: from {} to {}", self.field, self.old, self.new)
    }
}

/// Returns the changed settings. Reply limits are reported per user.
fn settings(old: &Composition, new: &Composition) -> Vec<Setting> {
    let (old, new) = (old.bus(), new.bus());
    let changed = of(old).into_iter().zip(of(new)).filter(|(old, new)| old.value != new.value);
    let mut settings: Vec<Setting> = changed
        .map(|(was, is)| {
            let (widens, meaning) = assess(is.field, old, new);
            Setting { field: is.field, old: was.value, new: is.value, widens, meaning }
        })
        .collect();
    for ((field, old), (_, new)) in limits(old).into_iter().zip(limits(new)) {
        if old != new {
            let widens = new > old;
            let [old, new] = [old, new].map(|limit| limit.to_string());
            settings.push(Setting { field, old, new, widens, meaning: None });
        }
    }
    settings
}

/// A setting as it is written in the mesh file.
struct FieldValue {
    field: &'static str,
    value: String,
}

/// Returns all settings except the limits, in a fixed order.
fn of(bus: &Bus) -> [FieldValue; 12] {
    let value = |field, value: String| FieldValue { field, value };
    [
        value("isolation", isolation(bus.isolation).to_owned()),
        value("answers", answers(bus.answers)),
        value("secrets", secrets(bus.secrets).to_owned()),
        value("bcrypt_cost", bus.bcrypt_cost.to_string()),
        value("listen", bus.listen.to_string()),
        value("monitor", bus.monitor.to_string()),
        value("tls.cert", bus.tls.cert.to_string()),
        value("tls.key", bus.tls.key.to_string()),
        value("authorization_timeout", format!("{:?}", bus.authorization_timeout)),
        value("name", bus.name.to_string()),
        value("account_prefix", format!("{:?}", bus.account_prefix.as_str())),
        value("store_dir", bus.store_dir.to_string()),
    ]
}

/// Returns whether a change relaxes a restriction, and an optional explanation.
fn assess(field: &str, old: &Bus, new: &Bus) -> (bool, Option<&'static str>) {
    match field {
        "isolation" if new.isolation == Isolation::OneAccount => (true, Some(ONE_ACCOUNT_SENTENCE)),
        "answers" => match (old.answers, new.answers) {
            (_, Answers::Scoped) => (false, None),
            (Answers::Scoped, Answers::AllowResponses(_)) => {
                (true, Some("responders may publish to any reply subject that they receive"))
            }
            (Answers::AllowResponses(old), Answers::AllowResponses(new)) => {
                (allows_more_replies(Some(old), Some(new)), None)
            }
        },
        "secrets" | "bcrypt_cost" => (false, Some("applies only to new secrets")),
        "listen" if exposes(old.listen.ip(), new.listen.ip()) => {
            (true, Some("more hosts may reach the server"))
        }
        "listen" => (false, Some("needs a restart, and existing credentials have the old address")),
        "monitor" => (false, Some("needs a restart")),
        "tls.cert" | "tls.key" => {
            (false, Some("clients that pin only the old certificate cannot connect"))
        }
        "account_prefix" => {
            (false, Some("creates new accounts, and stored messages are not moved"))
        }
        "store_dir" => (false, Some("needs a restart, and stored messages are not moved")),
        "name" => (false, Some("needs a restart")),
        _ => (false, None),
    }
}

/// Returns whether `new` is reachable by clients that could not reach `old`.
fn exposes(old: IpAddr, new: IpAddr) -> bool {
    let covers = old.is_unspecified() && (old.is_ipv6() || new.is_ipv4());
    old != new && !new.is_loopback() && !covers
}

fn limits(bus: &Bus) -> [(&'static str, u64); 8] {
    let limits = &bus.limits;
    [
        ("events.max_bytes", bus.events.max_bytes),
        ("limits.connections", limits.connections.into()),
        ("limits.edge_connections", limits.edge_connections.into()),
        ("limits.subscriptions", limits.subscriptions.into()),
        ("limits.edge_subscriptions", limits.edge_subscriptions.into()),
        ("limits.max_payload", limits.max_payload.into()),
        ("limits.file_store", limits.file_store),
        ("limits.memory_store", limits.memory_store),
    ]
}

fn isolation(isolation: Isolation) -> &'static str {
    match isolation {
        Isolation::Split => "split",
        Isolation::OneAccount => "one-account",
    }
}

fn answers(answers: Answers) -> String {
    match answers {
        Answers::Scoped => "scoped".to_owned(),
        Answers::AllowResponses(Responses { max, expires }) => {
            format!("allow_responses, {max} to each message within {expires:?}")
        }
    }
}

fn secrets(secrets: SecretKind) -> &'static str {
    match secrets {
        SecretKind::Bcrypt => "bcrypt",
        SecretKind::NKey => "nkey",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wider_listen_address_exposes_the_server() {
        let exposes = |old: &str, new: &str| exposes(old.parse().unwrap(), new.parse().unwrap());
        for (old, new) in [
            ("127.0.0.1", "0.0.0.0"),
            ("127.0.0.1", "10.0.0.1"),
            ("10.0.0.1", "203.0.113.1"),
            ("10.0.0.1", "0.0.0.0"),
            ("0.0.0.0", "::"),
            ("::1", "::"),
        ] {
            assert!(exposes(old, new), "{old} {new}");
            assert!(
                exposes(new, old) == (old == "10.0.0.1" && new == "203.0.113.1"),
                "{new} {old}"
            );
        }
    }
}
