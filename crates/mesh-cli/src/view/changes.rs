//! Changes to a broker and to credentials.

use std::fmt;

use mesh_core::text::Printable;
use mesh_core::topology::ConsumerRef;
use mesh_deploy::{
    Activation, Approval, BrokerKind, Change, CredentialReport, IssuedFile, SkippedUser, UserChange,
};
use serde::Serialize;

use crate::shell::style::{ERROR, STRONG, WARNING};
use crate::shell::{CommandOutput, Exit};

/// Follows each report of a change that no server has confirmed.
pub(crate) const RUNNING_ELSEWHERE: &str = "if the mesh is running elsewhere, nothing has changed \
    there, so repeat this command in the directory that has its .mesh";

/// Describes the consumer of a [`Change::Delete`].
pub(crate) fn describe_backlog(broker: BrokerKind, consumer: &ConsumerRef, backlog: u64) -> String {
    let kind = if broker == BrokerKind::Amqp { "queue" } else { "consumer" };
    format!("the {kind} of {} with a backlog of {backlog}", consumer.display_name())
}

/// Says how to save the dead letters of a consumer that is removed, unless it is known to have none.
pub(crate) fn describe_dead_letters(name: &str, count: Option<u64>) -> Option<String> {
    let letters = match count {
        Some(0) => return None,
        Some(1) => format!("1 dead letter of {name} stays"),
        Some(count) => format!("{count} dead letters of {name} stay"),
        None => format!("any dead letters of {name} stay"),
    };
    Some(format!(
        "{letters}, but a replay works only while {name} consumes the event; save a copy with \
         `mesh dlq show --consumer {name} --json`"
    ))
}

/// Writes what `apply` does with a change, given these approvals.
pub(crate) fn write_change(
    f: &mut fmt::Formatter<'_>,
    change: &Change,
    approvals: &[Approval],
) -> fmt::Result {
    const KEPT: &str = "`mesh apply --prune` deletes it";
    let is_approved = change.is_approved(approvals);
    let (style, action, object) = match change {
        Change::Install => (
            WARNING,
            "install",
            "new accounts, because this directory has no state for the broker".to_owned(),
        ),
        Change::Secret { module, name, source } => {
            (WARNING, "give", format!("{module} the content of {source}, as {name}"))
        }
        Change::Start { module, command } => {
            (WARNING, "start", format!("{module} on its hosts, as {command:?}"))
        }
        Change::Run { module, command, keys } => (
            STRONG,
            "change",
            format!("the {} of {module}, which runs {command:?}", keys.join(" and ")),
        ),
        Change::Recreate { user } => {
            (WARNING, "recreate", format!("{user}, which RabbitMQ no longer has"))
        }
        Change::Create { name } => (STRONG, "create", name.clone()),
        Change::Update(drift) => {
            let reason = drift.reason.as_ref().map(|it| format!(" ({it})")).unwrap_or_default();
            let setting = format!(
                "{}: {} from {} to {}{reason}",
                drift.object, drift.field, drift.found, drift.expected
            );
            (STRONG, if is_approved { "update" } else { "cannot update" }, setting)
        }
        Change::TakeOver { user } => (
            WARNING,
            "take over",
            format!("{user}: same password, permissions from the mesh files"),
        ),
        Change::Reset { user } => {
            (WARNING, "reset", format!("the permissions of {user}, which differ on the broker"))
        }
        Change::Bind { queue, key } => (STRONG, "bind", format!("{queue} to {key}")),
        Change::Unbind { queue, key, .. } if is_approved => (
            STRONG,
            "unbind",
            format!("{queue} from {key}; events that are already queued are still delivered"),
        ),
        Change::Unbind { queue, key, .. } => {
            (WARNING, "keep", format!("the binding of {queue} to {key}; {KEPT}"))
        }
        Change::Delete { broker, consumer, backlog, .. } => {
            let consumer = describe_backlog(*broker, consumer, *backlog);
            if is_approved {
                (ERROR, "delete", consumer)
            } else {
                (WARNING, "keep", format!("{consumer}; {KEPT}"))
            }
        }
        Change::Withdraw { description } => (ERROR, "loss:", description.clone()),
    };
    writeln!(f, "{style}{action}{style:#} {}", Printable(&object))?;
    write_dead_letters(f, change)
}

fn write_dead_letters(f: &mut fmt::Formatter<'_>, change: &Change) -> fmt::Result {
    let Change::Delete { consumer, dead_letters, .. } = change else { return Ok(()) };
    let text = describe_dead_letters(&consumer.display_name(), *dead_letters);
    text.map_or(Ok(()), |text| writeln!(f, "  {text}"))
}

pub(crate) fn write_issued(f: &mut fmt::Formatter<'_>, files: &[IssuedFile]) -> fmt::Result {
    files.iter().try_for_each(|it| {
        writeln!(f, "issued {}: {}", it.user, Printable(&it.file.to_string_lossy()))
    })
}

/// Warns about the members of a cluster that have not confirmed a change, if there are any.
pub(crate) fn write_unconfirmed(
    f: &mut fmt::Formatter<'_>,
    activation: &Activation,
) -> fmt::Result {
    let Activation::Unconfirmed(members) = activation else { return Ok(()) };
    let risk = "old secrets and permissions may still work on these members";
    writeln!(f, "{WARNING}warning{WARNING:#}: the change is incomplete; {risk}:")?;
    members.iter().try_for_each(|member| writeln!(f, "  {member}"))?;
    if activation.needs_restart() {
        return writeln!(f, "{}", Activation::RESTART_HINT);
    }
    writeln!(f, "`mesh status` warns until each member has confirmed the change")
}

/// Lists what the owner of an adopted server must set up, but no client can check.
pub(crate) fn write_unverified(f: &mut fmt::Formatter<'_>, parts: &[String]) -> fmt::Result {
    parts.iter().try_for_each(|part| writeln!(f, "{WARNING}not verified{WARNING:#}: {part}"))
}

/// Returns the exit code for a change that removes access, which every server must confirm.
pub(crate) fn removal_exit(activation: &Activation) -> Exit {
    Exit::success_if(*activation == Activation::Live)
}

#[derive(Debug, Serialize)]
pub(crate) struct CredentialChange<'a> {
    pub(crate) action: &'static str,
    #[serde(flatten)]
    pub(crate) report: &'a CredentialReport,
}

impl CommandOutput for CredentialChange<'_> {
    const SCHEMA: &'static str = "mesh.credential.change/1";
}

impl fmt::Display for CredentialChange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { action, report } = self;
        for UserChange { user, changed, file, .. } in &report.users {
            match file {
                Some(file) => {
                    writeln!(f, "{action} {user}: {}", Printable(&file.to_string_lossy()))?;
                }
                None if *changed => writeln!(f, "{action} {user}")?,
                None => writeln!(f, "{action} {user} (unchanged)")?,
            }
        }
        for SkippedUser { user, reason, .. } in &report.skipped {
            writeln!(f, "skipped {user}: {reason}")?;
        }
        match &report.activation {
            _ if report.users.is_empty() => writeln!(f, "no user was {action}"),
            Activation::Live => writeln!(f, "the change is live"),
            Activation::NoServer => writeln!(
                f,
                "{WARNING}not confirmed{WARNING:#}: the change is recorded, and takes effect when \
                 `mesh up` starts the server in this directory; {RUNNING_ELSEWHERE}"
            ),
            Activation::NeedsExport => writeln!(
                f,
                "{WARNING}not confirmed{WARNING:#}: the change is recorded; {}",
                Activation::EXPORT_HINT
            ),
            unconfirmed @ Activation::Unconfirmed(_) => write_unconfirmed(f, unconfirmed),
            Activation::Unverified(parts) => write_unverified(f, parts),
        }
    }
}
