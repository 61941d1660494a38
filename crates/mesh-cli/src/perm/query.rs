//! `mesh perm can-i`, `explain` and `who`.

use std::collections::BTreeSet;
use std::fmt;

use clap::{Args, ValueEnum};
use mesh_core::permissions::{AccessDecision, Direction, Effect, ResponseBudget};
use mesh_core::subject::Filter;
use mesh_core::text::Printable;
use mesh_policy::compose::{Grant, GrantSource, User};
use mesh_policy::perm::{Action, ActionError, can};
use serde::Serialize;

use super::files::{LoadedMesh, write_manifest_errors};
use crate::mesh_files::MeshArgs;
use crate::shell::snippet::{SourceNote, render_note};
use crate::shell::style::{ERROR, FAINT, GOOD, STRONG};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const CAN_I_HELP: &str = "\
Exit codes:
  0  allowed
  1  not allowed
  2  the user or subject is invalid, or the files cannot be read";

/// Check whether a user may publish or subscribe, and show which line of the mesh files decides
/// that.
///
/// The result is computed from the mesh files, without a server or the secret store.
#[derive(Debug, Args)]
#[command(after_help = CAN_I_HELP)]
pub(super) struct CheckAccessArgs {
    /// The login name, such as mail.n1, host.n1, person.ada or controller.
    #[arg(value_name = "USER")]
    user: String,
    /// The operation.
    #[arg(value_name = "ACTION", value_enum)]
    action: ActionKind,
    /// The subject. For `subscribe` it may contain the wildcards `*` and `>`.
    #[arg(value_name = "SUBJECT")]
    subject: String,
    /// The reply subject of the published message.
    #[arg(long, value_name = "SUBJECT", conflicts_with = "group")]
    reply: Option<String>,
    /// The queue group of the subscription.
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    #[command(flatten)]
    mesh: MeshArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ActionKind {
    Publish,
    Subscribe,
}

pub(super) fn check_access(args: &CheckAccessArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let action = match (args.action, &args.reply, &args.group) {
        (ActionKind::Publish, reply, None) => Action::publish(&args.subject, reply.as_deref())?,
        (ActionKind::Subscribe, None, group) => Action::subscribe(&args.subject, group.as_deref())?,
        _ => {
            return Err(Failure::new(
                "invalid option for this action",
                "use --reply with `publish` and --group with `subscribe`",
            ));
        }
    };
    let loaded = LoadedMesh::load(&args.mesh.path()?)?;
    let check = Check::new(&loaded, find_user(&loaded, &args.user)?, &action);
    let exit = if check.allowed { Exit::Success } else { Exit::Failed };
    shell
        .print(&Checks { checks: vec![check], invalid_manifests: loaded.manifest_errors() })
        .map(|()| exit)
}

/// List a user's permissions and where each is defined.
#[derive(Debug, Args)]
pub(super) struct Explain {
    /// The login name, such as mail.n1, host.n1, person.ada or controller.
    #[arg(value_name = "USER")]
    user: String,
    #[command(flatten)]
    mesh: MeshArgs,
}

pub(super) fn explain(args: &Explain, shell: &mut Shell) -> Result<Exit, Failure> {
    let loaded = LoadedMesh::load(&args.mesh.path()?)?;
    let user = find_user(&loaded, &args.user)?;
    shell.print(&Permissions {
        user: user.name(),
        account: format!("{}{}", loaded.mesh.bus().account_prefix.as_str(), user.account()),
        source: user.location().map(ToString::to_string),
        grants: user.grants().iter().map(GrantInfo::new).collect(),
        responses: user.responses().map(describe_responses),
        invalid_manifests: loaded.manifest_errors(),
    })?;
    Ok(Exit::Success)
}

/// List the users that may publish or subscribe to a subject.
#[derive(Debug, Args)]
pub(super) struct ListUsersArgs {
    /// A subject or wildcard pattern.
    #[arg(value_name = "SUBJECT")]
    subject: String,
    #[command(flatten)]
    mesh: MeshArgs,
}

pub(super) fn list_users(args: &ListUsersArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let filter = Filter::new(args.subject.as_str()).map_err(ActionError::Subject)?;
    let loaded = LoadedMesh::load(&args.mesh.path()?)?;
    let mut checks = Vec::new();
    for user in loaded.mesh.users() {
        let permissions = user.permissions();
        // A full check examines every other user, so it runs only for the operations that are
        // allowed.
        let allowed = operations_on(user, &filter)
            .filter(|action| action.evaluate(&permissions).is_allowed());
        checks.extend(allowed.map(|action| {
            let check = Check::new(&loaded, user, &action);
            let sources = check
                .grants
                .iter()
                .map(|grant| format!("  {FAINT}{}{FAINT:#}", Printable(&grant.explanation())));
            Check { details: sources.collect(), ..check }
        }));
    }
    shell
        .print(&Checks { checks, invalid_manifests: loaded.manifest_errors() })
        .map(|()| Exit::Success)
}

/// Returns the operations to check for `filter`: a publish, unless it has wildcards, and a
/// subscription in each relevant queue group.
fn operations_on(user: &User, filter: &Filter) -> impl Iterator<Item = Action> {
    let grants = user
        .grants()
        .iter()
        .filter(|grant| grant.direction == Direction::Subscribe && grant.rule.applies_to(filter));
    let mut groups: BTreeSet<_> = grants.map(|grant| grant.rule.group.clone()).collect();
    if groups.is_empty() {
        groups.insert(None);
    }
    let publish = filter.as_subject().map(|subject| Action::Publish { subject, reply: None });
    publish
        .into_iter()
        .chain(groups.into_iter().map(|group| Action::Subscribe { filter: filter.clone(), group }))
}

fn find_user<'r>(loaded: &'r LoadedMesh, name: &str) -> Result<&'r User, Failure> {
    if let Some(user) = loaded.mesh.user(name) {
        return Ok(user);
    }
    let module = name.split('.').next();
    if let Some(invalid) = loaded
        .files
        .invalid_manifests(&loaded.mesh)
        .into_iter()
        .find(|invalid| invalid.module.as_deref() == module)
    {
        let message = format!(
            "no user {name}, because its manifest is invalid:\n{}",
            invalid.errors.join("\n")
        );
        return Err(Failure::new(message, "run `mesh check`"));
    }
    // Suggest a user that has `name` as one of its two parts, has the parts in reverse order, or is
    // spelt similarly.
    let names = || loaded.mesh.users().iter().map(User::name);
    let shares_parts = |other: &&str| {
        other.split_once('.').is_some_and(|(kind, rest)| {
            kind == name || rest == name || name.split_once('.') == Some((rest, kind))
        })
    };
    let distance = |other: &&str| strsim::damerau_levenshtein(other, name);
    let closest =
        names().min_by_key(distance).filter(|other| distance(other) <= 1 + name.len() / 6);
    let hint = match names().find(shares_parts).or(closest) {
        Some(other) => format!("did you mean {other}?"),
        None => {
            "users are MODULE.NODE, host.NODE, builder.NODE, person.NAME and controller".to_owned()
        }
    };
    Err(Failure::new(format!("no user {name}"), hint).with_location(loaded.files.file.file()))
}

impl From<ActionError> for Failure {
    fn from(error: ActionError) -> Self {
        let hint = match error {
            ActionError::Group(_) => "use letters, digits, `-` and `_`",
            _ => {
                "use dot-separated tokens, such as mesh.events.mail.sent; only `subscribe` takes wildcards"
            }
        };
        Self::new(error.to_string(), hint)
    }
}

pub(super) fn describe_responses(ResponseBudget { max, expires }: ResponseBudget) -> String {
    format!("{max} replies per request within {expires:?}")
}

#[derive(Debug, Serialize)]
pub(super) struct GrantInfo {
    direction: &'static str,
    effect: &'static str,
    filter: String,
    group: Option<String>,
    purpose: String,
    /// `file:line:column: field`, or `None` for a grant that the protocol defines.
    source: Option<String>,
}

impl GrantInfo {
    pub(super) fn new(grant: &Grant) -> Self {
        Self {
            direction: if grant.direction == Direction::Publish { "publish" } else { "subscribe" },
            effect: if grant.effect == Effect::Allow { "allow" } else { "deny" },
            filter: grant.rule.filter.to_string(),
            group: grant.rule.group.as_ref().map(ToString::to_string),
            purpose: grant.purpose(),
            source: matches!(grant.source, GrantSource::Field(_)).then(|| grant.source.to_string()),
        }
    }

    pub(super) fn rule(&self) -> String {
        let deny = if self.effect == "deny" { "deny " } else { "" };
        let group =
            self.group.as_ref().map(|group| format!(" in queue group {group}")).unwrap_or_default();
        format!("{deny}{}{group}", self.filter)
    }

    pub(super) fn explanation(&self) -> String {
        format!("{} ({})", self.purpose, self.source.as_deref().unwrap_or("protocol §4"))
    }
}

#[derive(Debug, Serialize)]
struct Check {
    user: String,
    action: String,
    allowed: bool,
    decision: &'static str,
    grants: Vec<GrantInfo>,
    notes: Vec<String>,
    /// The text lines below the result.
    #[serde(skip)]
    details: Vec<String>,
}

impl Check {
    fn new(loaded: &LoadedMesh, user: &User, action: &Action) -> Self {
        let explanation = can(&loaded.mesh, user, action);
        let notes: Vec<String> = explanation.notes.iter().map(ToString::to_string).collect();
        let note = |text: &String| format!("{FAINT}note{FAINT:#}: {}", Printable(text));
        let sources = explanation.grants.iter().map(|grant| match &grant.source {
            GrantSource::Rule(_) => note(&GrantInfo::new(grant).explanation()),
            GrantSource::Field(line) => render_note(&SourceNote {
                message: &grant.purpose(),
                file: &line.file,
                line: line.line,
                column: line.column,
                text: loaded.files.text(&line.file),
                label: &line.field,
            }),
        });
        Self {
            user: user.name().to_owned(),
            action: action.to_string(),
            allowed: explanation.is_allowed(),
            decision: match explanation.decision {
                AccessDecision::Allowed => "allowed",
                AccessDecision::NotAllowed => "not-granted",
                AccessDecision::Denied => "denied",
                AccessDecision::ReservedReply => "reserved-reply-subject",
            },
            grants: explanation.grants.iter().map(|grant| GrantInfo::new(grant)).collect(),
            details: sources.chain(notes.iter().map(note)).collect(),
            notes,
        }
    }
}

#[derive(Debug, Serialize)]
struct Checks {
    checks: Vec<Check>,
    invalid_manifests: Vec<String>,
}

impl CommandOutput for Checks {
    const SCHEMA: &'static str = "mesh.perm.checks/1";
}

impl fmt::Display for Checks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Check { user, action, allowed, decision, details, .. } in &self.checks {
            let action = Printable(action);
            match allowed {
                true => writeln!(f, "{GOOD}yes{GOOD:#}: {user} may {action}")?,
                false => writeln!(
                    f,
                    "{ERROR}no{ERROR:#}: {user} may not {action} ({})",
                    decision.replace('-', " ")
                )?,
            }
            details.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        }
        if self.checks.is_empty() {
            writeln!(f, "no user may publish or subscribe to this subject")?;
        }
        write_manifest_errors(f, &self.invalid_manifests)
    }
}

#[derive(Debug, Serialize)]
struct Permissions<'a> {
    user: &'a str,
    account: String,
    /// The line of the mesh file that defines the user.
    source: Option<String>,
    grants: Vec<GrantInfo>,
    /// The `allow_responses` limit.
    responses: Option<String>,
    invalid_manifests: Vec<String>,
}

impl CommandOutput for Permissions<'_> {
    const SCHEMA: &'static str = "mesh.perm.permissions/2";
}

impl fmt::Display for Permissions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = Printable(self.source.as_deref().unwrap_or("built in"));
        writeln!(
            f,
            "{STRONG}{}{STRONG:#} in account {} {FAINT}({source}){FAINT:#}",
            self.user, self.account
        )?;
        for direction in ["publish", "subscribe"] {
            writeln!(f, "\n{direction}")?;
            for grant in self.grants.iter().filter(|grant| grant.direction == direction) {
                writeln!(
                    f,
                    "  {}\n      {FAINT}{}{FAINT:#}",
                    Printable(&grant.rule()),
                    Printable(&grant.explanation())
                )?;
            }
        }
        self.responses.iter().try_for_each(|limit| writeln!(f, "\nany reply subject: {limit}"))?;
        write_manifest_errors(f, &self.invalid_manifests)
    }
}
