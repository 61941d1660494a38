//! `mesh perm can-i`, `explain` and `who`.

use std::collections::BTreeSet;
use std::fmt;

use clap::{Args, ValueEnum};
use mesh_control::compose::{Because, Grant, User};
use mesh_control::perm::{Act, ActError, can};
use mesh_core::permissions::{Effect, Responses, Side, Verdict};
use mesh_core::subject::Filter;
use mesh_core::text::Printable;
use serde::Serialize;

use super::files::{Read, write_invalid};
use crate::mesh_files::MeshAt;
use crate::shell::snippet::{Shown, render_shown};
use crate::shell::style::{ERROR, FAINT, GOOD, STRONG};
use crate::shell::{Answer, Exit, Failure, Shell};

const CAN_I_HELP: &str = "\
Exit codes:
  0  allowed
  1  not allowed
  2  the user or subject is invalid, or the files cannot be read";

/// Check whether a user may publish or subscribe, and show the line that decides it.
///
/// The result is computed from the mesh files, without a server or the secret store.
#[derive(Debug, Args)]
#[command(after_help = CAN_I_HELP)]
pub(super) struct CanI {
    /// The login name, such as mail.n1, host.n1, person.ada or controller.
    #[arg(value_name = "USER")]
    user: String,
    /// The operation.
    #[arg(value_name = "ACTION", value_enum)]
    action: Action,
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
    at: MeshAt,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Action {
    Publish,
    Subscribe,
}

pub(super) fn can_i(args: &CanI, shell: &mut Shell) -> Result<Exit, Failure> {
    let act = match (args.action, &args.reply, &args.group) {
        (Action::Publish, reply, None) => Act::publish(&args.subject, reply.as_deref())?,
        (Action::Subscribe, None, group) => Act::subscribe(&args.subject, group.as_deref())?,
        _ => {
            return Err(Failure::new(
                "invalid option for this action",
                "use --reply with `publish` and --group with `subscribe`",
            ));
        }
    };
    let read = Read::of(&args.at.mesh)?;
    let check = Check::new(&read, find_user(&read, &args.user)?, &act);
    let exit = if check.allowed { Exit::Good } else { Exit::Fault };
    shell.answer(&Checks { checks: vec![check], invalid_manifests: read.left_out() }).map(|()| exit)
}

/// List a user's permissions with their sources, or check one subject.
#[derive(Debug, Args)]
pub(super) struct Explain {
    /// The login name, such as mail.n1, host.n1, person.ada or controller.
    #[arg(value_name = "USER")]
    user: String,
    /// A subject or wildcard pattern.
    #[arg(value_name = "SUBJECT")]
    subject: Option<String>,
    #[command(flatten)]
    at: MeshAt,
}

pub(super) fn explain(args: &Explain, shell: &mut Shell) -> Result<Exit, Failure> {
    let filter = args.subject.as_deref().map(Filter::new).transpose().map_err(ActError::Subject)?;
    let read = Read::of(&args.at.mesh)?;
    let (user, invalid_manifests) = (find_user(&read, &args.user)?, read.left_out());
    match filter {
        Some(filter) => {
            let checks = acts(user, &filter).map(|act| Check::new(&read, user, &act)).collect();
            shell.answer(&Checks { checks, invalid_manifests })?;
        }
        None => shell.answer(&Permissions {
            user: user.name(),
            account: format!("{}{}", read.mesh.bus().account_prefix.as_str(), user.account()),
            source: user.line().map(ToString::to_string),
            grants: user.grants().iter().map(GrantInfo::new).collect(),
            responses: user.responses().map(describe_responses),
            invalid_manifests,
        })?,
    }
    Ok(Exit::Good)
}

/// List the users that may publish or subscribe to a subject.
#[derive(Debug, Args)]
pub(super) struct Who {
    /// A subject or wildcard pattern.
    #[arg(value_name = "SUBJECT")]
    subject: String,
    #[command(flatten)]
    at: MeshAt,
}

pub(super) fn who(args: &Who, shell: &mut Shell) -> Result<Exit, Failure> {
    let filter = Filter::new(args.subject.as_str()).map_err(ActError::Subject)?;
    let read = Read::of(&args.at.mesh)?;
    let mut checks = Vec::new();
    for user in read.mesh.users() {
        let permissions = user.permissions();
        // `can` examines every other user, so it runs only for those that are allowed.
        let allowed = acts(user, &filter).filter(|act| act.verdict(&permissions).is_allowed());
        checks.extend(allowed.map(|act| {
            let check = Check::new(&read, user, &act);
            let sources = check
                .grants
                .iter()
                .map(|grant| format!("  {FAINT}{}{FAINT:#}", Printable(&grant.explanation())));
            Check { details: sources.collect(), ..check }
        }));
    }
    shell.answer(&Checks { checks, invalid_manifests: read.left_out() }).map(|()| Exit::Good)
}

/// Returns a publish, unless `filter` has wildcards, and a subscription in each relevant group.
fn acts(user: &User, filter: &Filter) -> impl Iterator<Item = Act> {
    let grants = user
        .grants()
        .iter()
        .filter(|grant| grant.side == Side::Subscribe && grant.rule.holds_for(filter));
    let mut groups: BTreeSet<_> = grants.map(|grant| grant.rule.group.clone()).collect();
    if groups.is_empty() {
        groups.insert(None);
    }
    let publish = filter.as_subject().map(|subject| Act::Publish { subject, reply: None });
    publish
        .into_iter()
        .chain(groups.into_iter().map(|group| Act::Subscribe { filter: filter.clone(), group }))
}

fn find_user<'r>(read: &'r Read, name: &str) -> Result<&'r User, Failure> {
    if let Some(user) = read.mesh.user(name) {
        return Ok(user);
    }
    let module = name.split('.').next();
    if let Some(invalid) = read
        .files
        .refused(&read.mesh)
        .into_iter()
        .find(|refused| refused.module.as_deref() == module)
    {
        let message = format!(
            "no user {name}, because its manifest is invalid:\n{}",
            invalid.problems.join("\n")
        );
        return Err(Failure::new(message, "run `mesh check`"));
    }
    // Suggest a name of which this is one half, the reversed halves, or a misspelling.
    let names = || read.mesh.users().iter().map(User::name);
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
    Err(Failure::new(format!("no user {name}"), hint).at(read.files.file.file()))
}

impl From<ActError> for Failure {
    fn from(error: ActError) -> Self {
        let hint = match error {
            ActError::Group(_) => "use letters, digits, `-` and `_`",
            _ => {
                "use dot-separated tokens, such as mesh.events.mail.sent; only `subscribe` takes wildcards"
            }
        };
        Self::new(error.to_string(), hint)
    }
}

pub(super) fn describe_responses(Responses { max, expires }: Responses) -> String {
    format!("{max} replies per request within {expires:?}")
}

#[derive(Debug, Serialize)]
pub(super) struct GrantInfo {
    side: &'static str,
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
            side: if grant.side == Side::Publish { "publish" } else { "subscribe" },
            effect: if grant.effect == Effect::Allow { "allow" } else { "deny" },
            filter: grant.rule.filter.to_string(),
            group: grant.rule.group.as_ref().map(ToString::to_string),
            purpose: grant.purpose(),
            source: matches!(grant.because, Because::Line(_)).then(|| grant.because.to_string()),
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
    verdict: &'static str,
    grants: Vec<GrantInfo>,
    notes: Vec<String>,
    /// The text lines below the result.
    #[serde(skip)]
    details: Vec<String>,
}

impl Check {
    fn new(read: &Read, user: &User, act: &Act) -> Self {
        let decision = can(&read.mesh, user, act);
        let notes: Vec<String> = decision.notes.iter().map(ToString::to_string).collect();
        let note = |text: &String| format!("{FAINT}note{FAINT:#}: {}", Printable(text));
        let sources = decision.why.iter().map(|grant| match &grant.because {
            Because::Rule(_) => note(&GrantInfo::new(grant).explanation()),
            Because::Line(line) => render_shown(&Shown {
                what: &grant.purpose(),
                file: &line.file,
                line: line.line,
                column: line.column,
                text: read.files.text(&line.file),
                label: &line.field,
            }),
        });
        Self {
            user: user.name().to_owned(),
            action: act.to_string(),
            allowed: decision.is_allowed(),
            verdict: match decision.verdict {
                Verdict::Allowed => "allowed",
                Verdict::NotAllowed => "not-granted",
                Verdict::Denied => "denied",
                Verdict::BrokersReply => "reserved-reply-subject",
            },
            grants: decision.why.iter().map(|grant| GrantInfo::new(grant)).collect(),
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

impl Answer for Checks {
    const SCHEMA: &'static str = "mesh.perm.checks/1";
}

impl fmt::Display for Checks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Check { user, action, allowed, verdict, details, .. } in &self.checks {
            let action = Printable(action);
            match allowed {
                true => writeln!(f, "{GOOD}yes{GOOD:#}: {user} may {action}")?,
                false => writeln!(
                    f,
                    "{ERROR}no{ERROR:#}: {user} may not {action} ({})",
                    verdict.replace('-', " ")
                )?,
            }
            details.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        }
        if self.checks.is_empty() {
            writeln!(f, "no user may publish or subscribe to it")?;
        }
        write_invalid(f, &self.invalid_manifests)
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

impl Answer for Permissions<'_> {
    const SCHEMA: &'static str = "mesh.perm.rights/2";
}

impl fmt::Display for Permissions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = Printable(self.source.as_deref().unwrap_or("built in"));
        writeln!(
            f,
            "{STRONG}{}{STRONG:#} in account {} {FAINT}({source}){FAINT:#}",
            self.user, self.account
        )?;
        for side in ["publish", "subscribe"] {
            writeln!(f, "\n{side}")?;
            for grant in self.grants.iter().filter(|grant| grant.side == side) {
                writeln!(
                    f,
                    "  {}\n      {FAINT}{}{FAINT:#}",
                    Printable(&grant.rule()),
                    Printable(&grant.explanation())
                )?;
            }
        }
        self.responses.iter().try_for_each(|limit| writeln!(f, "\nany reply subject: {limit}"))?;
        write_invalid(f, &self.invalid_manifests)
    }
}
