//! The text form of the orchestrator's reports.

use std::{env, fmt};

use anstyle::Style;
use mesh_core::text::Printable;
use mesh_cutover::{Command, ConsumerStatus, Finding, Phase, Plan, Retirement, Status, UserStatus};
use serde::Serialize;

use crate::shell::style::{ERROR, GOOD, HINT, STRONG, WARNING};
use crate::shell::table::cell;
use crate::shell::{CommandOutput, table};

/// The number of table rows, and of conditions, that the text form lists.
const LISTED: usize = 20;

const LAST_STEP: &str = "delete .mesh/management.json, remove `[bus.amqp]` from the mesh file, run \
    `mesh apply`, and replace your backups, which would restore the mesh on RabbitMQ";

#[derive(Debug, Serialize)]
pub(super) struct Output<'a, T>(pub(super) &'a T);

impl CommandOutput for Output<'_, Plan> {
    const SCHEMA: &'static str = "mesh.cutover.plan/1";
}

impl fmt::Display for Output<'_, Plan> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(plan) = self;
        write_users(f, &plan.users, &plan.consumers)?;
        write_findings(f, HINT, "change", &plan.changes)?;
        write_findings(f, WARNING, "warning", &plan.warnings)?;
        write_findings(f, ERROR, "blocker", &plan.blockers)?;
        // `arm` takes the same arguments as this command.
        let words = Vec::from_iter(env::args_os().skip(1).map(|word| word.display().to_string()));
        let line = words.join(" ").replacen(" plan", " arm", 1);
        let first = if plan.blockers.is_empty() { "" } else { "resolve the blockers, then " };
        writeln!(f, "{STRONG}next{STRONG:#}: {first}mesh {}", Printable(&line))
    }
}

impl CommandOutput for Output<'_, Status> {
    const SCHEMA: &'static str = "mesh.cutover.status/1";
}

impl fmt::Display for Output<'_, Status> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(status) = self;
        write_users(f, &status.users, &status.consumers)?;
        write_findings(f, WARNING, "warning", &status.warnings)?;
        writeln!(f, "{STRONG}phase{STRONG:#}: {}", status.phase)?;
        // A command that is done leaves these conditions to the next one.
        let (style, label) = if status.complete { (HINT, "pending") } else { (WARNING, "waiting") };
        for waiting in status.waiting_for.iter().take(LISTED) {
            writeln!(f, "{style}{label}{style:#}: {}", Printable(&waiting.message))?;
        }
        write_omitted(f, status.waiting_for.len())?;
        if status.phase == Phase::Switched && status.next == Some(Command::Finish) {
            writeln!(f, "{HINT}note{HINT:#}: `rollback` is possible only until `finish`")?;
        }
        let next = status.next.map_or(LAST_STEP.to_owned(), command_line);
        writeln!(f, "{STRONG}next{STRONG:#}: {next}")
    }
}

impl CommandOutput for Output<'_, Retirement> {
    const SCHEMA: &'static str = "mesh.cutover.retirement/1";
}

impl fmt::Display for Output<'_, Retirement> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Retirement::Proven => {
                writeln!(f, "{GOOD}proven{GOOD:#}: the source has no clients, messages or links")?;
                writeln!(f, "{STRONG}next{STRONG:#}: stop the source, {LAST_STEP}")
            }
            Retirement::Disproven { users, connections_created, messages, links } => {
                writeln!(f, "{ERROR}disproven{ERROR:#}: the source is still in use")?;
                if !users.is_empty() || *connections_created > 0 {
                    let users = if users.is_empty() { "unknown".into() } else { users.join(", ") };
                    writeln!(
                        f,
                        "  clients (users: {users}; new connections: {connections_created})"
                    )?;
                }
                links.iter().try_for_each(|link| writeln!(f, "  {link}"))?;
                for (queue, count) in messages.iter().take(LISTED) {
                    let count = count.map_or("unknown".to_owned(), |count| count.to_string());
                    writeln!(f, "  messages in {queue}: {count}")?;
                }
                write_omitted(f, messages.len())?;
                writeln!(f, "move or remove them, then run this command again")
            }
            Retirement::Unknown { reason } => {
                writeln!(f, "{WARNING}unknown{WARNING:#}: {}", Printable(reason))
            }
            other => writeln!(f, "{other:?}"),
        }
    }
}

fn command_line(command: Command) -> String {
    let flags = if command == Command::Retire { " --quiet 10m" } else { "" };
    format!("mesh cutover {command}{flags}")
}

/// Writes one row per user. The rarest states come first, so that a large mesh still shows them.
fn write_users(
    f: &mut fmt::Formatter<'_>,
    users: &[UserStatus],
    consumers: &[ConsumerStatus],
) -> fmt::Result {
    let row = |UserStatus { user, state, fenced, .. }: &UserStatus| {
        let consumer = consumers.iter().find(|consumer| consumer.user == *user);
        [
            user.clone(),
            json_name(state),
            cell(fenced.map(|fenced| if fenced { "yes" } else { "no" })),
            cell(consumer.map(|it| json_name(&it.state))),
            cell(consumer.and_then(|it| it.source_backlog)),
            cell(consumer.and_then(|it| it.source_unacknowledged)),
            cell(consumer.and_then(|it| it.target_backlog)),
        ]
    };
    let mut rows: Vec<_> = users.iter().map(row).collect();
    let all = rows.clone();
    rows.sort_by_cached_key(|row| all.iter().filter(|other| other[1..4] == row[1..4]).count());
    let header =
        ["USER", "STATE", "FENCED", "CONSUMER", "SOURCE READY", "UNACKED", "TARGET BACKLOG"];
    table::write(f, header, rows.into_iter().take(LISTED))?;
    write_omitted(f, users.len())?;
    writeln!(f)
}

fn json_name(state: &impl Serialize) -> String {
    serde_json::to_string(state).unwrap_or_default().replace('"', "")
}

fn write_omitted(f: &mut fmt::Formatter<'_>, total: usize) -> fmt::Result {
    match total.saturating_sub(LISTED) {
        0 => Ok(()),
        omitted => writeln!(f, "and {omitted} more; --json lists all"),
    }
}

fn write_findings(
    f: &mut fmt::Formatter<'_>,
    style: Style,
    label: &str,
    findings: &[Finding],
) -> fmt::Result {
    findings.iter().try_for_each(|Finding { code, message, .. }| {
        writeln!(f, "{style}{label}[{code}]{style:#}: {}", Printable(message))
    })
}
