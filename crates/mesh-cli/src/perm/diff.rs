//! `mesh perm diff`.

use std::fmt;
use std::path::PathBuf;

use clap::Args;
use mesh_core::permissions::ResponseBudget;
use mesh_core::subject::Filter;
use mesh_core::text::Printable;
use mesh_policy::perm::{ChangeKind, Diff, GrantDiff, QueueGroupScope, UserDiff};
use serde::Serialize;

use super::files::{LoadedMesh, write_manifest_errors};
use super::query::{GrantInfo, describe_responses};
use crate::shell::style::{ERROR, FAINT, GOOD, HINT, STRONG};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const AFTER_HELP: &str = "\
Exit codes:
  0  no permission is widened
  1  a permission is widened
  2  the files cannot be read";

/// Show the permissions that a change of the mesh files grants and removes.
///
/// Permissions are compared by the subjects they cover, not by their spelling. A permission is
/// widened if it allows something new. New users, higher limits and weaker account isolation also
/// count as widening.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct DiffArgs {
    /// The old mesh file or its directory.
    #[arg(value_name = "OLD")]
    old: PathBuf,
    /// The new mesh file or its directory.
    #[arg(value_name = "NEW")]
    new: PathBuf,
}

pub(super) fn run(args: &DiffArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let (old, new) = (LoadedMesh::load(&args.old)?, LoadedMesh::load(&args.new)?);
    let output = compare(&old, &new);
    shell.print(&output)?;
    Ok(if output.widens { Exit::Failed } else { Exit::Success })
}

pub(crate) fn compare<'a>(old: &'a LoadedMesh, new: &'a LoadedMesh) -> Output<'a> {
    let diff = Diff::new(&old.mesh, &new.mesh);
    let is_subset =
        |some: &[Filter], all: &[Filter]| some.iter().all(|filter| all.contains(filter));
    let changed_consumers = new.mesh.topology().consumers().iter().filter(|new| {
        let old = old.mesh.topology().consumer(&new.reference);
        !old.is_some_and(|old| {
            old.config == new.config
                && is_subset(&old.filters, &new.filters)
                && is_subset(&new.filters, &old.filters)
        })
    });
    let settings = diff.settings.iter().map(|setting| SettingChange {
        field: setting.field,
        old: setting.old.clone(),
        new: setting.new.clone(),
        widens: setting.widens,
        meaning: setting.explanation,
    });
    Output {
        widens: diff.widens(),
        settings: settings.collect(),
        users: diff.users.iter().map(UserChange::new).collect(),
        needs_genesis: changed_consumers.map(|consumer| consumer.reference.to_string()).collect(),
        invalid_manifests: [old.manifest_errors(), new.manifest_errors()].concat(),
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Output<'a> {
    pub(crate) widens: bool,
    settings: Vec<SettingChange>,
    users: Vec<UserChange<'a>>,
    /// The consumers that are new or have different filters or settings.
    pub(crate) needs_genesis: Vec<String>,
    invalid_manifests: Vec<String>,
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
struct UserChange<'a> {
    user: &'a str,
    change: &'static str,
    widens: bool,
    granted: Vec<GrantChange>,
    removed: Vec<GrantChange>,
    /// The change of the `allow_responses` limit.
    responses: Option<String>,
}

impl<'a> UserChange<'a> {
    fn new(user: &UserDiff<'a>) -> Self {
        let describe = |limit: Option<ResponseBudget>| {
            limit.map_or_else(|| "none".to_owned(), describe_responses)
        };
        // A new user loses nothing through its deny rules, and a removed user gains nothing.
        let list = |grants: &[GrantDiff<'_>], omitted_for| {
            grants.iter().filter(|_| user.kind != omitted_for).map(GrantChange::new).collect()
        };
        Self {
            user: user.name,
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

impl CommandOutput for Output<'_> {
    const SCHEMA: &'static str = "mesh.perm.diff/2";
}

impl fmt::Display for Output<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for SettingChange { field, old, new, widens, meaning } in &self.settings {
            let style = if *widens { ERROR } else { STRONG };
            writeln!(
                f,
                "{style}bus.{field}{style:#}: from {} to {}",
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
        write_manifest_errors(f, &self.invalid_manifests)?;
        if !self.needs_genesis.is_empty() {
            writeln!(
                f,
                "{HINT}hint{HINT:#}: `mesh apply` or `mesh bus genesis --reconcile` updates {}",
                self.needs_genesis.join(", ")
            )?;
        }
        match (self.widens, self.users.is_empty() && self.settings.is_empty()) {
            (true, _) => writeln!(f, "{ERROR}permissions are widened{ERROR:#}"),
            (false, true) => writeln!(f, "{GOOD}permissions are unchanged{GOOD:#}"),
            (false, false) => writeln!(f, "{GOOD}permissions are not widened{GOOD:#}"),
        }
    }
}
