//! `mesh perm can-i`, `explain` and `who`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use clap::{Args, ValueEnum};
use mesh_core::identity::Principal;
use mesh_core::name::{EventName, ModuleName};
use mesh_core::permissions::{AccessDecision, Direction};
use mesh_core::subject::Filter;
use mesh_core::text::Printable;
use mesh_deploy::MeshFiles;
use mesh_policy::compose::{GrantSource, User};
use mesh_policy::perm::{Action, ActionError, can};
use serde::Serialize;

use crate::args::{MeshArgs, open_project};
use crate::shell::snippet::{SourceNote, render_note};
use crate::shell::style::{ERROR, FAINT, GOOD, STRONG};
use crate::shell::{CommandOutput, Exit, Failure, Shell};
use crate::view::permissions::{GrantInfo, describe_responses, write_manifest_errors};

type LockedOut = BTreeMap<String, &'static str>;

const CAN_I_HELP: &str = "\
Exit codes:
  0  allowed
  1  not allowed
  2  the user or subject is invalid, or the files cannot be read";

/// Check whether a user may publish or subscribe, and show which line of the mesh files decides
/// that.
///
/// The result is computed from the mesh files, without a server. If .mesh is here, it also follows the
/// revocations that are recorded there.
#[derive(Debug, Args)]
#[command(after_help = CAN_I_HELP)]
pub(super) struct CheckAccessArgs {
    /// The user, such as n1.mail, mail, host.n1, person.ada or controller.
    #[arg(value_name = "USER")]
    user: String,
    /// The operation.
    #[arg(value_name = "ACTION", value_enum)]
    action: ActionKind,
    /// An event (shop.order.placed), a tool (stock.count) or a NATS subject. Publishing to a tool
    /// calls it. For `subscribe`, a subject may contain the wildcards `*` and `>`.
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
    let loaded = args.mesh.read()?;
    let user = loaded.user(&args.user)?;
    let target = Target::resolve(&loaded, &args.subject)?;
    let action = match (args.action, &args.reply, &args.group) {
        (ActionKind::Publish, reply, None) => Action::publish(&target.subject, reply.as_deref())?,
        (ActionKind::Subscribe, None, group) => {
            Action::subscribe(&target.subject, group.as_deref().or(target.group))?
        }
        _ => {
            return Err(Failure::new(
                "invalid option for this action",
                "use --reply with `publish` and --group with `subscribe`",
            ));
        }
    };
    let check = match (args.action, &target.event) {
        (ActionKind::Subscribe, Some(event)) => Check::consume(&loaded, user, event),
        _ => Check::new(&loaded, user, &action),
    };
    let check = check.unless_locked_out(&locked_out(&args.mesh, shell)?);
    let exit = if check.allowed { Exit::Success } else { Exit::Failed };
    shell
        .print(&Checks { checks: vec![check], invalid_manifests: loaded.manifest_errors() })
        .map(|()| exit)
}

/// Returns the state of each user that the state directory shows as revoked or deactivated.
fn locked_out(mesh: &MeshArgs, shell: &mut Shell) -> Result<LockedOut, Failure> {
    let files = mesh.read()?;
    let users = open_project(mesh.path()?).and_then(|project| project.locked_out(files));
    Ok(users.unwrap_or_else(|error| {
        shell.print_note(&format!("the result ignores revocations: {error}"));
        LockedOut::new()
    }))
}

/// List a user's permissions and where each is defined.
#[derive(Debug, Args)]
pub(super) struct Explain {
    /// The user, such as n1.mail, mail, host.n1, person.ada or controller.
    #[arg(value_name = "USER")]
    user: String,
    #[command(flatten)]
    mesh: MeshArgs,
}

pub(super) fn explain(args: &Explain, shell: &mut Shell) -> Result<Exit, Failure> {
    let loaded = args.mesh.read()?;
    let user = loaded.user(&args.user)?;
    let locked_out = locked_out(&args.mesh, shell)?.remove(&user.display_name());
    shell.print(&Permissions {
        user: &user.display_name(),
        account: format!(
            "{}{}",
            loaded.composition().bus().account_prefix.as_str(),
            user.account()
        ),
        source: user.location().map(ToString::to_string),
        grants: user.grants().iter().map(GrantInfo::new).collect(),
        responses: user.responses().map(describe_responses),
        locked_out,
        invalid_manifests: loaded.manifest_errors(),
    })?;
    Ok(Exit::Success)
}

/// List the users that may publish or subscribe to an event, a tool or a subject.
#[derive(Debug, Args)]
pub(super) struct ListUsersArgs {
    /// An event (shop.order.placed), a tool (stock.count), or a NATS subject or wildcard pattern.
    #[arg(value_name = "SUBJECT")]
    subject: String,
    #[command(flatten)]
    mesh: MeshArgs,
}

pub(super) fn list_users(args: &ListUsersArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let loaded = args.mesh.read()?;
    let target = Target::resolve(&loaded, &args.subject)?;
    let filter = Filter::new(target.subject.as_str()).map_err(ActionError::Subject)?;
    let locked_out = locked_out(&args.mesh, shell)?;
    let mut checks = Vec::new();
    let users = loaded.composition().users().iter();
    for user in users.filter(|user| !locked_out.contains_key(&user.display_name())) {
        let consume = target.event.as_ref().map(|event| Check::consume(&loaded, user, event));
        checks.extend(consume.filter(|check| check.allowed));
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

/// What a query is about.
struct Target {
    subject: String,
    /// Set for an event's name, because modules receive events through their consumers.
    event: Option<(ModuleName, EventName)>,
    /// The queue group in which a tool is served.
    group: Option<&'static str>,
}

impl Target {
    /// Interprets the name of an event or a tool. Other text must begin like a subject of the mesh.
    fn resolve(files: &MeshFiles, text: &str) -> Result<Self, Failure> {
        let (first, rest) = text.split_once('.').unwrap_or((text, ""));
        let manifest =
            files.mesh().modules().map(|it| &it.manifest).find(|it| it.name.as_str() == first);
        let event = manifest.and_then(|manifest| {
            let event = manifest.emits.iter().find(|event| event.as_str() == rest)?;
            Some((manifest.name.clone(), event.clone()))
        });
        let is_tool =
            manifest.is_some_and(|it| it.tools.iter().any(|tool| tool.name.as_str() == rest));
        let mut grants = files.composition().users().iter().flat_map(User::grants);
        let is_subject = first.starts_with(['$', '_', '*', '>'])
            || grants.any(|grant| grant.rule.filter.as_str().split('.').next() == Some(first));

        match (event.is_some(), is_tool) {
            (true, true) => Err(Failure::new(
                format!("{text} is both an event and a tool"),
                format!("use mesh.events.{text} or mesh.tools.{text}"),
            )),
            (true, false) => {
                Ok(Self { subject: format!("mesh.events.{text}"), event, group: None })
            }
            (false, true) => {
                Ok(Self { subject: format!("mesh.tools.{text}"), event, group: Some("serve") })
            }
            (false, false) if is_subject => {
                Ok(Self { subject: text.to_owned(), event, group: None })
            }
            (false, false) => Err(Failure::new(
                format!("the mesh has no event or tool {text}"),
                "write MODULE.EVENT, MODULE.TOOL, or a subject such as mesh.events.shop.order.placed",
            )),
        }
    }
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
    fn unless_locked_out(self, users: &LockedOut) -> Self {
        let Some(&decision) = users.get(&self.user) else { return self };
        let note = "its credential does not work; see `mesh credential list`".to_owned();
        let details = vec![format!("{FAINT}note{FAINT:#}: {note}")];
        Self { allowed: false, decision, notes: vec![note], details, ..self }
    }

    /// Checks whether the user's consumer receives an event.
    fn consume(files: &MeshFiles, user: &User, (emitter, event): &(ModuleName, EventName)) -> Self {
        let module = match user.principal() {
            Principal::Module { module, .. } if !user.account().is_federation() => {
                files.mesh().module(module)
            }
            _ => None,
        };
        let notes = Vec::from_iter(module.and_then(|module| {
            let pattern = module.manifest.consumes.iter().find(|it| it.matches(emitter, event))?;
            Some(format!("`consumes` in {} has {pattern}", module.manifest.file()))
        }));
        Self {
            user: user.display_name(),
            action: format!("consume {emitter}.{event}"),
            allowed: !notes.is_empty(),
            decision: if notes.is_empty() { "not-granted" } else { "allowed" },
            grants: Vec::new(),
            details: notes
                .iter()
                .map(|note| format!("  {FAINT}{}{FAINT:#}", Printable(note)))
                .collect(),
            notes,
        }
    }

    fn new(loaded: &MeshFiles, user: &User, action: &Action) -> Self {
        let explanation = can(loaded.composition(), user, action);
        let notes: Vec<String> = explanation.notes.iter().map(ToString::to_string).collect();
        let note = |text: &String| format!("{FAINT}note{FAINT:#}: {}", Printable(text));
        let sources = explanation.grants.iter().map(|grant| match &grant.source {
            GrantSource::Rule(_) => note(&GrantInfo::new(grant).explanation()),
            GrantSource::Field(line) => render_note(&SourceNote {
                message: &grant.purpose(),
                file: &line.file,
                line: line.line,
                column: line.column,
                text: loaded.text(&line.file),
                label: &line.field,
            }),
        });
        Self {
            user: user.display_name(),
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
    /// `revoked` or `deactivated`, if the user cannot log in.
    #[serde(skip_serializing_if = "Option::is_none")]
    locked_out: Option<&'static str>,
    invalid_manifests: Vec<String>,
}

impl CommandOutput for Permissions<'_> {
    const SCHEMA: &'static str = "mesh.perm.permissions/1";
}

impl fmt::Display for Permissions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = Printable(self.source.as_deref().unwrap_or("built in"));
        writeln!(
            f,
            "{STRONG}{}{STRONG:#} in account {} {FAINT}({source}){FAINT:#}",
            self.user, self.account
        )?;
        if let Some(state) = self.locked_out {
            writeln!(f, "{ERROR}{state}{ERROR:#}: it cannot log in, so none of this applies")?;
        }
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
