//! Grants, and the difference between the permissions of two meshes.

use std::fmt;

use mesh_core::permissions::{Direction, Effect, ResponseBudget};
use mesh_core::text::Printable;
use mesh_deploy::{Change, MeshFiles};
use mesh_policy::compose::{Grant, GrantSource, User};
use mesh_policy::perm::{ChangeKind, Diff, GrantDiff, QueueGroupScope, UserDiff};
use serde::Serialize;

use super::changes::write_change;
use crate::shell::CommandOutput;
use crate::shell::style::{ERROR, FAINT, GOOD, STRONG};

pub(crate) fn describe_responses(ResponseBudget { max, expires }: ResponseBudget) -> String {
    format!("{max} replies per request within {expires:?}")
}

#[derive(Debug, Serialize)]
pub(crate) struct GrantInfo {
    pub(crate) direction: &'static str,
    effect: &'static str,
    filter: String,
    group: Option<String>,
    purpose: String,
    /// `file:line:column: field`, or `None` for a grant that the protocol defines.
    source: Option<String>,
}

impl GrantInfo {
    pub(crate) fn new(grant: &Grant) -> Self {
        Self {
            direction: if grant.direction == Direction::Publish { "publish" } else { "subscribe" },
            effect: if grant.effect == Effect::Allow { "allow" } else { "deny" },
            filter: grant.rule.filter.to_string(),
            group: grant.rule.group.as_ref().map(ToString::to_string),
            purpose: grant.purpose(),
            source: matches!(grant.source, GrantSource::Field(_)).then(|| grant.source.to_string()),
        }
    }

    pub(crate) fn rule(&self) -> String {
        let deny = if self.effect == "deny" { "deny " } else { "" };
        let group =
            self.group.as_ref().map(|group| format!(" in queue group {group}")).unwrap_or_default();
        format!("{deny}{}{group}", self.filter)
    }

    pub(crate) fn explanation(&self) -> String {
        format!("{} ({})", self.purpose, self.source.as_deref().unwrap_or("protocol §4"))
    }
}

/// Writes the result of [`MeshFiles::manifest_errors`].
pub(crate) fn write_manifest_errors(f: &mut fmt::Formatter<'_>, errors: &[String]) -> fmt::Result {
    errors
        .iter()
        .try_for_each(|error| writeln!(f, "{FAINT}invalid manifest{FAINT:#}: {}", Printable(error)))
}

pub(crate) fn compare(old: &MeshFiles, new: &MeshFiles) -> Output {
    let diff = Diff::new(old.composition(), new.composition());
    // A mesh that names its first NATS server had only unused defaults before.
    let is_new = |field| !old.file().bus.has_nats && ["listen", "monitor"].contains(&field);
    let settings = diff.settings.iter().map(|setting| SettingChange {
        field: setting.field,
        old: if is_new(setting.field) { "none".to_owned() } else { setting.old.clone() },
        new: setting.new.clone(),
        widens: setting.widens,
        meaning: setting.explanation.filter(|_| !is_new(setting.field)),
    });
    let runs = new.run_changes(Some(old));
    Output {
        widens: diff.widens() || runs.iter().any(Change::widens),
        runs,
        settings: settings.collect(),
        users: diff.users.iter().map(|user| UserChange::new(user, [new, old])).collect(),
        changed_consumers: new.changed_consumers(old),
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Output {
    pub(crate) widens: bool,
    settings: Vec<SettingChange>,
    users: Vec<UserChange>,
    /// The changes to what hosts run, and to the secrets that modules receive.
    pub(crate) runs: Vec<Change>,
    /// The consumers that are new or have different filters or settings.
    changed_consumers: Vec<String>,
}

#[derive(Debug, Serialize)]
struct SettingChange {
    field: &'static str,
    old: String,
    new: String,
    widens: bool,
    meaning: Option<&'static str>,
}

#[derive(Debug, Serialize)]
struct UserChange {
    user: String,
    change: &'static str,
    widens: bool,
    granted: Vec<GrantChange>,
    removed: Vec<GrantChange>,
    /// The change of the `allow_responses` limit.
    responses: Option<String>,
}

impl UserChange {
    fn new(user: &UserDiff<'_>, files: [&MeshFiles; 2]) -> Self {
        let defined = files.iter().find_map(|files| files.composition().user(user.name));
        let describe = |limit: Option<ResponseBudget>| {
            limit.map_or_else(|| "none".to_owned(), describe_responses)
        };
        // A new user loses nothing through its deny rules, and a removed user gains nothing.
        let list = |grants: &[GrantDiff<'_>], omitted_for| {
            grants.iter().filter(|_| user.kind != omitted_for).map(GrantChange::new).collect()
        };
        Self {
            user: defined.map_or(user.name.to_owned(), User::display_name),
            change: match user.kind {
                ChangeKind::Added => "added",
                ChangeKind::Removed => "removed",
                ChangeKind::Changed => "changed",
            },
            widens: user.widens(),
            granted: list(&user.granted, ChangeKind::Removed),
            removed: list(&user.revoked, ChangeKind::Added),
            responses: user
                .responses
                .map(|(old, new)| format!("from {} to {}", describe(old), describe(new))),
        }
    }
}

#[derive(Debug, Serialize)]
struct GrantChange {
    #[serde(flatten)]
    grant: GrantInfo,
    /// The subjects whose permission changes, or `None` if another grant covers them.
    affects: Option<String>,
}

impl GrantChange {
    fn new(change: &GrantDiff<'_>) -> Self {
        let affects = change.gain.as_ref().map(|gain| {
            let example = match &gain.example {
                Some(example) if example.as_str() == gain.within.as_str() => String::new(),
                Some(example) => format!(", such as {example}"),
                None => " (assumed: too complex to decide)".to_owned(),
            };
            match &gain.scope {
                QueueGroupScope::NoGroup => format!("{}{example}", gain.within),
                QueueGroupScope::Group(group) => {
                    format!("{}{example} in queue group {group}", gain.within)
                }
                QueueGroupScope::OtherGroups => {
                    format!("{}{example} in other queue groups", gain.within)
                }
            }
        });
        Self { grant: GrantInfo::new(change.grant), affects }
    }
}

impl CommandOutput for Output {
    const SCHEMA: &'static str = "mesh.perm.diff/1";
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for SettingChange { field, old, new, widens, meaning } in &self.settings {
            let style = if *widens { ERROR } else { STRONG };
            let table = if ["people.inspect", "credentials"].contains(field) { "" } else { "bus." };
            writeln!(
                f,
                "{style}{table}{field}{style:#}: from {} to {}",
                Printable(old),
                Printable(new)
            )?;
            meaning.iter().try_for_each(|meaning| writeln!(f, "    {FAINT}{meaning}{FAINT:#}"))?;
        }
        for UserChange { user, change, widens, granted, removed, responses } in &self.users {
            let style = if *widens { ERROR } else { STRONG };
            writeln!(f, "{style}{change} {user}{style:#}")?;
            for (sign, changes) in [('+', granted), ('-', removed)] {
                for GrantChange { grant, affects } in changes {
                    let effect = affects
                        .clone()
                        .unwrap_or_else(|| format!("{}: covered by another grant", grant.rule()));
                    writeln!(
                        f,
                        "    {sign} {}\n      {FAINT}{}{FAINT:#}",
                        Printable(&grant.explanation()),
                        Printable(&effect)
                    )?;
                }
            }
            responses.iter().try_for_each(|change| writeln!(f, "    allow_responses: {change}"))?;
        }
        self.runs.iter().try_for_each(|change| write_change(f, change, &[]))?;
        match (self.widens, self.users.is_empty() && self.settings.is_empty()) {
            (true, _) => writeln!(f, "{ERROR}permissions are widened{ERROR:#}"),
            (false, true) => writeln!(f, "{GOOD}permissions are unchanged{GOOD:#}"),
            (false, false) => writeln!(f, "{GOOD}permissions are not widened{GOOD:#}"),
        }
    }
}
