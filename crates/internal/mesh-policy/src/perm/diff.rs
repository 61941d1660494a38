//! Comparison of the permissions and settings of two compositions.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::net::IpAddr;

use mesh_core::permissions::{Direction, Effect, Permissions, ReplyMode, ResponseBudget, Rules};
use mesh_core::subject::Filter;
use mesh_core::topology::DeliverySubject;
use mesh_manifest::{
    Assignment, Bus, Inspect, Isolation, MeshFile, ONE_ACCOUNT_SENTENCE, SyncInterval,
};

use super::gain::{Comparison, Gain, gains};
use crate::compose::{Composition, FieldLocation, Grant, GrantSource, User};

/// The differences between two compositions.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diff<'c> {
    /// The changed settings.
    pub settings: Vec<SettingDiff>,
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
    pub kind: ChangeKind,
    /// The line that defines, or defined, the user.
    pub location: Option<&'c FieldLocation>,
    /// The added allow rules and removed deny rules.
    pub granted: Vec<GrantDiff<'c>>,
    /// The removed allow rules and added deny rules.
    pub revoked: Vec<GrantDiff<'c>>,
    /// The old and new `allow_responses` limits, if they differ.
    pub responses: Option<(Option<ResponseBudget>, Option<ResponseBudget>)>,
}

/// How a user differs between two compositions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ChangeKind {
    /// The user is new.
    Added,
    /// The user was removed.
    Removed,
    /// The user's permissions changed.
    Changed,
}

/// An added or removed grant. It may also be an unchanged grant to subscribe to a consumer's
/// delivery subject, if that consumer now delivers different events.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GrantDiff<'c> {
    /// The grant, from the old composition if it was removed.
    pub grant: &'c Grant,
    /// The subjects that are gained or lost, or `None` if other grants cover them.
    pub gain: Option<Gain>,
}

impl<'c> Diff<'c> {
    /// Compares two compositions.
    ///
    /// Grants are compared by the subjects that they match, so replacing `a.>` with `a.*` and
    /// `a.*.>` changes nothing (see [`gains`](super::gains)). Receiving events from a consumer is
    /// treated as a permission to subscribe to those events. The fixed grants that come with the
    /// target of a cutover are left out.
    #[must_use]
    pub fn new(old: &'c Composition, new: &'c Composition) -> Self {
        let deliveries = (Deliveries::new(old), Deliveries::new(new));
        let names: BTreeSet<&str> = old.users().iter().chain(new.users()).map(User::name).collect();
        let has_target =
            |it: &Composition| it.mesh().bus().amqp.is_some() && it.mesh().bus().has_nats;
        let changes_target = has_target(old) != has_target(new);
        let users = names
            .into_iter()
            .filter_map(|name| UserDiff::new((old.user(name), new.user(name)), &deliveries))
            .filter(|user| !(changes_target && user.changes_only_protocol_rules()));
        Self { settings: setting_diffs(old, new), users: users.collect() }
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
    fn new(
        (old, new): (Option<&'c User>, Option<&'c User>),
        (old_deliveries, new_deliveries): &(Deliveries<'_>, Deliveries<'_>),
    ) -> Option<Self> {
        let user = new.or(old)?;
        let kind = match (old, new) {
            (None, _) => ChangeKind::Added,
            (_, None) => ChangeKind::Removed,
            _ => ChangeKind::Changed,
        };
        let grants = |user: Option<&'c User>| user.map(User::grants).unwrap_or_default();
        let old_grants = grants(old);
        let new_grants = grants(new);
        let reply_limit = |user: Option<&User>| user.and_then(User::responses);
        let responses = (reply_limit(old), reply_limit(new));
        let added = difference(new_grants, old_grants);
        let removed = difference(old_grants, new_grants);
        let gained_events = new_deliveries.gained_since(old_deliveries, new_grants, old_grants);
        let lost_events = old_deliveries.gained_since(new_deliveries, old_grants, new_grants);
        let unchanged = added.is_empty() && removed.is_empty() && responses.0 == responses.1;
        let unchanged = unchanged && gained_events.is_empty() && lost_events.is_empty();
        if kind == ChangeKind::Changed && unchanged {
            return None;
        }
        let permissions = |user: Option<&User>| user.map(User::permissions).unwrap_or_default();
        let before = permissions(old);
        let now = permissions(new);
        let (allowed, newly_denied) = partition_by_effect(added);
        let (lost, no_longer_denied) = partition_by_effect(removed);
        let mut granted = grant_diffs(&before, &now, allowed.into_iter().chain(no_longer_denied));
        let mut revoked = grant_diffs(&now, &before, lost.into_iter().chain(newly_denied));
        granted.extend(gained_events);
        revoked.extend(lost_events);
        Some(Self {
            name: user.name(),
            kind,
            location: user.location(),
            granted,
            revoked,
            responses: (responses.0 != responses.1).then_some(responses),
        })
    }

    fn changes_only_protocol_rules(&self) -> bool {
        let mut changes = self.granted.iter().chain(&self.revoked);
        self.kind == ChangeKind::Changed
            && self.responses.is_none()
            && changes.all(|it| matches!(it.grant.source, GrantSource::Rule(_)))
    }

    /// Returns whether the user gains a permission.
    #[must_use]
    pub fn widens(&self) -> bool {
        self.granted.iter().any(|change| change.gain.is_some())
            || self.responses.is_some_and(|(old, new)| allows_more_replies(old, new))
    }
}

/// Maps each consumer's delivery subject to the filters that select its events.
struct Deliveries<'m>(HashMap<Filter, &'m [Filter]>);

impl<'m> Deliveries<'m> {
    fn new(mesh: &'m Composition) -> Self {
        let consumers = mesh.topology().consumers().iter();
        Self(
            consumers
                .map(|spec| {
                    let rule =
                        DeliverySubject::new(spec.reference.clone()).rule(spec.config.shared);
                    (rule.filter, spec.filters.as_slice())
                })
                .collect(),
        )
    }

    /// Returns the events that consumers deliver to a user with these grants, expressed as
    /// subscribe permissions.
    fn events_received(&self, grants: &[Grant]) -> Permissions {
        let filters = grants.iter().filter_map(|grant| self.filters_for(grant));
        let received = Rules::allow(filters.flatten().cloned());
        Permissions { subscribe: received, ..Permissions::default() }
    }

    fn filters_for(&self, grant: &Grant) -> Option<&'m [Filter]> {
        let received = grant.direction == Direction::Subscribe && grant.effect == Effect::Allow;
        self.0.get(&grant.rule.filter).filter(|_| received).copied()
    }

    /// Returns the events that a user with `new_grants` receives now, but did not receive with
    /// `old_grants` and the `previous` consumers. Delivery subjects that only `new_grants` allow
    /// are skipped, because they are already reported as added grants.
    fn gained_since<'c>(
        &self,
        previous: &Self,
        new_grants: &'c [Grant],
        old_grants: &[Grant],
    ) -> Vec<GrantDiff<'c>> {
        let is_retained = |grant: &&Grant| {
            self.filters_for(grant).is_some() && old_grants.iter().any(|old| old.rule == grant.rule)
        };
        let retained: Vec<&'c Grant> = new_grants.iter().filter(is_retained).collect();
        if retained.is_empty() {
            return Vec::new();
        }
        let before = previous.events_received(old_grants);
        let mut seen = HashSet::new();
        let mut changes = Vec::new();
        for grant in retained.into_iter().filter(|grant| seen.insert(&grant.rule)) {
            let gained = gains(&before, &self.events_received(std::slice::from_ref(grant)));
            changes.extend(gained.into_iter().map(|gain| GrantDiff { grant, gain: Some(gain) }));
        }
        changes
    }
}

/// Returns whether either `allow_responses` limit increased.
fn allows_more_replies(old: Option<ResponseBudget>, new: Option<ResponseBudget>) -> bool {
    match (old, new) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(old), Some(new)) => new.max > old.max || new.expires > old.expires,
    }
}

/// Returns the grants whose rules are not in `previous`, ignoring their sources.
fn difference<'c>(grants: &'c [Grant], previous: &[Grant]) -> Vec<&'c Grant> {
    let key = |grant: &Grant| (grant.direction, grant.effect, grant.rule.clone());
    let previous: HashSet<_> = previous.iter().map(key).collect();
    let mut seen = HashSet::new();
    let new = |grant: &&Grant| !previous.contains(&key(grant)) && seen.insert(key(grant));
    grants.iter().filter(new).collect()
}

/// Splits grants into allow and deny.
fn partition_by_effect(grants: Vec<&Grant>) -> (Vec<&Grant>, Vec<&Grant>) {
    grants.into_iter().partition(|grant| grant.effect == Effect::Allow)
}

fn grant_diffs<'c>(
    old: &Permissions,
    new: &Permissions,
    grants: impl Iterator<Item = &'c Grant>,
) -> Vec<GrantDiff<'c>> {
    let comparison = Comparison::new(old, new);
    let change = |grant: &'c Grant| GrantDiff {
        grant,
        gain: comparison.gain_within(grant.direction, &grant.rule),
    };
    grants.map(change).collect()
}

/// A changed setting, displayed as `limits.connections: from 100 to 200`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SettingDiff {
    /// The field's path within `[bus]`, or else `people.inspect` or `credentials`.
    pub field: &'static str,
    /// The old value.
    pub old: String,
    /// The new value.
    pub new: String,
    /// Whether the change relaxes a restriction.
    pub widens: bool,
    /// An explanation, if the effect is not obvious.
    pub explanation: Option<&'static str>,
}

impl fmt::Display for SettingDiff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: from {} to {}", self.field, self.old, self.new)
    }
}

/// Returns the changed settings. Changes to `allow_responses` limits are also reported for each
/// affected user, in [`UserDiff`].
fn setting_diffs(old: &Composition, new: &Composition) -> Vec<SettingDiff> {
    let legacy = legacy_diff(old.mesh().file(), new.mesh().file());
    let inspect = inspect_diffs(old.mesh().file(), new.mesh().file());
    let paths = path_diffs(old.mesh().file(), new.mesh().file());
    let old = old.bus();
    let new = new.bus();
    let changed = setting_values(old)
        .into_iter()
        .zip(setting_values(new))
        .filter(|(old, new)| old.value != new.value);
    let mut settings: Vec<SettingDiff> = changed
        .map(|(before, after)| {
            let (widens, explanation) = assess(after.field, old, new);
            SettingDiff {
                field: after.field,
                old: before.value,
                new: after.value,
                widens,
                explanation,
            }
        })
        .collect();
    for ((field, old), (_, new)) in limits(old).into_iter().zip(limits(new)) {
        if old != new {
            let widens = new > old;
            let [old, new] = [old, new].map(|limit| limit.to_string());
            settings.push(SettingDiff { field, old, new, widens, explanation: None });
        }
    }
    settings.extend(legacy);
    settings.extend(inspect);
    settings.extend(paths);
    settings
}

/// Returns the changed paths of files with secrets. Other users may be able to read a new place.
fn path_diffs(old: &MeshFile, new: &MeshFile) -> Vec<SettingDiff> {
    let adopted = |file: &MeshFile| file.bus.adopted.clone();
    let mut paths = vec![("credentials", old.credentials.clone(), new.credentials.clone())];
    if let Some((old, new)) = adopted(old).zip(adopted(new)) {
        paths.push(("adopted.accounts", old.accounts, new.accounts));
        paths.push(("adopted.creds", old.creds, new.creds));
    }
    let changed = paths.into_iter().filter(|(_, old, new)| old != new);
    let diffs = changed.map(|(field, old, new)| {
        // The default is in the private state directory.
        let widens = new.is_some();
        let [old, new] = [old, new].map(|path| path.unwrap_or_else(|| "the default".to_owned()));
        let explanation =
            widens.then_some("whoever can read that path gets the secrets or hashes in it");
        SettingDiff { field, old, new, widens, explanation }
    });
    diffs.collect()
}

/// The controller enforces these grants, so they are not among the broker's permissions.
fn inspect_diffs(old: &MeshFile, new: &MeshFile) -> Vec<SettingDiff> {
    let text = |grant: Option<Inspect>| grant.map_or("nothing", Inspect::as_str);
    let changes = new.people.iter().filter_map(|person| {
        let before = old.inspect_grant(&person.name);
        (before != person.inspect).then(|| SettingDiff {
            field: "people.inspect",
            old: text(before).to_owned(),
            new: format!("{} for {}", text(person.inspect), person.name),
            widens: person.inspect > before,
            explanation: (person.inspect == Some(Inspect::Contents)).then_some(
                "shows the bodies of all dead letters, handlers' errors and modules' output",
            ),
        })
    });
    changes.collect()
}

/// Reports the marks of the assignments and of `[bus]` as one setting.
fn legacy_diff(old: &MeshFile, new: &MeshFile) -> Option<SettingDiff> {
    let before = old.legacy_modules();
    let after = new.legacy_modules();
    let is_added = |it: &Assignment| it.legacy && !before.contains(&it.module);
    let widens = new.bus.legacy || new.assignments.iter().any(is_added);
    (before != after).then(|| SettingDiff {
        field: "legacy",
        old: before.to_string(),
        new: after.to_string(),
        widens,
        explanation: widens.then_some(super::LEGACY_RISK),
    })
}

/// A setting as it is written in the mesh file.
struct FieldValue {
    field: &'static str,
    value: String,
}

/// Returns all settings except the limits, in a fixed order.
fn setting_values(bus: &Bus) -> [FieldValue; 16] {
    let value = |field, value: String| FieldValue { field, value };
    [
        value("isolation", isolation_name(bus.isolation).to_owned()),
        value("reply_mode", reply_mode_name(bus.reply_mode)),
        value("bcrypt_cost", bus.bcrypt_cost.to_string()),
        value("listen", bus.listen.to_string()),
        value("advertise", bus.advertise.as_ref().map_or("none".into(), ToString::to_string)),
        value("monitor", bus.monitor.to_string()),
        value("servers", server_list(bus)),
        value("tls.cert", bus.tls.cert.to_string()),
        value("tls.key", bus.tls.key.to_string()),
        value("authorization_timeout", format!("{:?}", bus.authorization_timeout)),
        value("name", bus.name.to_string()),
        value("account_prefix", format!("{:?}", bus.account_prefix.as_str())),
        value("store_dir", bus.store_dir.to_string()),
        value("sync_interval", sync_interval_name(bus.sync_interval)),
        value("events.max_age", format!("{:?}", bus.events.max_age)),
        value("events.batches", bus.events.batches.to_string()),
    ]
}

/// Returns whether a change relaxes a restriction, and an optional explanation.
fn assess(field: &str, old: &Bus, new: &Bus) -> (bool, Option<&'static str>) {
    match field {
        "isolation" if new.isolation == Isolation::OneAccount => (true, Some(ONE_ACCOUNT_SENTENCE)),
        "reply_mode" => match (old.reply_mode, new.reply_mode) {
            (_, ReplyMode::Scoped) => (false, None),
            (ReplyMode::Scoped, ReplyMode::AllowResponses(_)) => {
                (true, Some("responders may publish to any reply subject that they receive"))
            }
            (ReplyMode::AllowResponses(old), ReplyMode::AllowResponses(new)) => {
                (allows_more_replies(Some(old), Some(new)), None)
            }
        },
        "bcrypt_cost" => (false, Some("applies only to new secrets")),
        "listen" if exposes(old.listen.ip(), new.listen.ip()) => {
            (true, Some("more hosts may reach the server"))
        }
        // On a cluster, these only follow `servers`.
        "listen" | "monitor" if !new.servers.is_empty() => (false, None),
        "listen" => (false, Some("needs a restart, and existing credentials have the old address")),
        "servers" => (false, Some("a drained server can grow to three, and one member can move")),
        "monitor" => (false, Some("needs a restart")),
        "tls.cert" | "tls.key" => {
            (false, Some("clients that pin only the old certificate cannot connect"))
        }
        "account_prefix" => {
            (false, Some("creates new accounts, and stored messages are not moved"))
        }
        "store_dir" => (false, Some("needs a restart, and stored messages are not moved")),
        "name" | "sync_interval" => (false, Some("needs a restart")),
        "events.max_age" if new.events.max_age < old.events.max_age => {
            (false, Some("older events are deleted, even if they have not been delivered"))
        }
        _ => (false, None),
    }
}

/// Returns whether `new` is reachable by clients that could not reach `old`.
fn exposes(old: IpAddr, new: IpAddr) -> bool {
    let covers = old.is_unspecified() && (old.is_ipv6() || new.is_ipv4());
    old != new && !new.is_loopback() && !covers
}

fn limits(bus: &Bus) -> [(&'static str, u64); 10] {
    let limits = &bus.limits;
    [
        ("events.max_bytes", bus.events.max_bytes),
        ("events.max_messages_per_subject", bus.events.max_messages_per_subject),
        ("events.max_dead_letter_bytes", bus.events.max_dead_letter_bytes),
        ("limits.connections", limits.connections.into()),
        ("limits.edge_connections", limits.edge_connections.into()),
        ("limits.subscriptions", limits.subscriptions.into()),
        ("limits.edge_subscriptions", limits.edge_subscriptions.into()),
        ("limits.max_payload", limits.max_payload.into()),
        ("limits.file_store", limits.file_store),
        ("limits.memory_store", limits.memory_store),
    ]
}

fn isolation_name(isolation: Isolation) -> &'static str {
    match isolation {
        Isolation::Split => "split",
        Isolation::OneAccount => "one-account",
    }
}

fn reply_mode_name(reply_mode: ReplyMode) -> String {
    match reply_mode {
        ReplyMode::Scoped => "scoped".to_owned(),
        ReplyMode::AllowResponses(ResponseBudget { max, expires }) => {
            format!("allow_responses (up to {max} per request within {expires:?})")
        }
    }
}

fn server_list(bus: &Bus) -> String {
    let members = bus.servers.iter().map(|it| {
        format!("{} ({}, {}, {}, {})", it.name, it.client, it.route, it.admin, it.monitor)
    });
    if bus.servers.is_empty() { "one".to_owned() } else { members.collect::<Vec<_>>().join(", ") }
}

fn sync_interval_name(interval: SyncInterval) -> String {
    match interval {
        SyncInterval::Always => "always".to_owned(),
        SyncInterval::Every(interval) => format!("{interval:?}"),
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
