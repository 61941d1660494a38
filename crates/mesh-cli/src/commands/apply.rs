//! `mesh apply`.

use std::fmt;
use std::io::{self, IsTerminal as _, Write as _};

use clap::Args;
use mesh_admin::genesis;
use mesh_core::text::Printable;
use mesh_deploy::{Activation, Applied, Approval, Change, Outcome, Plan};
use serde::Serialize;

use crate::args::{MeshArgs, TimeoutArgs};
use crate::runtime;
use crate::shell::style::{ERROR, GOOD, HINT, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell};
use crate::view::changes::{
    RUNNING_ELSEWHERE, describe_backlog, write_change, write_issued, write_unconfirmed,
    write_unverified,
};
use crate::view::permissions;

const AFTER_HELP: &str = "\
Exit codes:
  0  the changes are live, or take effect at the next `mesh up`; with --dry-run, they were shown
  1  an approval is missing, the server needs a restart or a reload, a setting could not be updated,
     a cluster member may still allow what was removed, a release failed and was rolled back, or
     a node failed or did not complete in time
  2  a file is invalid, or the command failed; running it again resumes it";

/// Show the changes to the mesh files and make them live.
///
/// Compares the files with those last applied and with the broker, and asks before widening any
/// permission. Then updates the broker, issues credentials for new modules, and follows the rollout:
/// hosts replace a changed module on one node first, and then in batches. If it fails, they return
/// to its previous release, and the next `mesh apply` tries again. A rollout continues if this
/// command is interrupted, and --timeout limits only the time without progress.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Apply {
    /// Widen permissions, and take over or recreate RabbitMQ users, without asking. A module's first
    /// `[run]` and a new source of a secret count as widening.
    #[arg(long, short)]
    yes: bool,
    /// Declare that RabbitMQ or the adopted server has never had this mesh. Keep this out of
    /// scripts: without .mesh, it replaces the accounts of a running mesh.
    #[arg(long)]
    first_install: bool,
    /// Show the changes without applying them.
    #[arg(long)]
    dry_run: bool,
    /// Delete what the mesh files no longer define: consumers and queues with their backlogs, grants
    /// and nodes. On NATS, also discard the backlog of patterns that were removed from `consumes`.
    /// Also accept that new `[delivery]` settings may reorder a backlog, and stop the modules that
    /// no longer have `[run]`.
    #[arg(long)]
    prune: bool,
    /// Update this setting despite the risk that the plan describes, for example EVENTS.max_age.
    #[arg(long, value_name = "OBJECT.FIELD", value_parser = parse_setting)]
    accept: Vec<Approval>,
    #[command(flatten)]
    wait: TimeoutArgs,
    #[command(flatten)]
    mesh: MeshArgs,
}

fn parse_setting(text: &str) -> Result<Approval, &'static str> {
    let (object, field) =
        text.rsplit_once('.').ok_or("expected OBJECT.FIELD, such as EVENTS.max_age")?;
    Ok(Approval::Setting(genesis::Approval { object: object.to_owned(), field: field.to_owned() }))
}

/// Ctrl-C keeps its default action, which also interrupts the prompt.
pub(crate) fn run(args: &Apply, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = args.mesh.project(shell)?.with_timeout(args.wait.timeout);
    if !args.dry_run {
        shell.audit(&project);
    }
    let mut approvals = args.accept.clone();
    approvals.extend(args.prune.then_some(Approval::Prune));

    let plan = runtime::block_on(project.plan())?;
    // A script that always passed the flag would work until the day on which it lost its state.
    if args.first_install && !plan.required_approvals().contains(&Approval::Install) {
        let message = "this is not a first installation on a broker that someone else runs";
        return Err(Failure::new(message, "omit --first-install"));
    }
    print_plan(&plan, &approvals, shell)?;
    if args.dry_run {
        shell.print(&NotApplied::DryRun)?;
        return Ok(Exit::Success);
    }
    if let Err(refusal) = obtain_approvals(&plan, args, &mut approvals) {
        shell.print(&refusal)?;
        return Ok(Exit::Failed);
    }

    let applied = runtime::block_on(project.apply(&plan, &approvals))?;
    shell.print(&Output(&applied))?;
    Ok(Exit::success_if(applied.outcome.is_success()))
}

/// Adds the approvals that the plan requires, from the flags or else by asking.
fn obtain_approvals(
    plan: &Plan,
    args: &Apply,
    approvals: &mut Vec<Approval>,
) -> Result<(), NotApplied> {
    for approval in plan.required_approvals() {
        // A loss cannot be undone, so neither `--yes` nor an answer at the prompt approves it.
        match approval {
            Approval::Install if !args.first_install => return Err(NotApplied::NoState),
            Approval::Prune if !args.prune => return Err(NotApplied::NeedsPrune),
            Approval::Install | Approval::Prune => {}
            _ if args.yes || confirm(&approval) => {}
            _ => return Err(NotApplied::Declined),
        }
        approvals.push(approval);
    }
    Ok(())
}

fn print_plan(plan: &Plan, approvals: &[Approval], shell: &mut Shell) -> Result<(), Failure> {
    if let Some(old) = plan.old_files() {
        let mut comparison = permissions::compare(old, plan.new_files());
        // These are among the plan's changes.
        comparison.runs.clear();
        shell.print(&comparison)?;
    }
    plan.notes().iter().for_each(|note| shell.print_note(note));
    shell.print(&Changes { changes: plan.changes(), approvals })
}

/// Asks on the terminal. Returns `false` if there is none.
fn confirm(approval: &Approval) -> bool {
    let question = match approval {
        Approval::TakeOver => "Give these existing users the permissions of the mesh files?",
        Approval::Recreate => "Create these users again, with their recorded passwords?",
        _ => "Widen these permissions?",
    };
    let mut answer = String::new();
    io::stdin().is_terminal()
        && write!(io::stderr(), "{question} [y/N] ").is_ok()
        && io::stdin().read_line(&mut answer).is_ok()
        && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
}

#[derive(Debug, Serialize)]
struct Changes<'a> {
    changes: &'a [Change],
    #[serde(skip)]
    approvals: &'a [Approval],
}

impl CommandOutput for Changes<'_> {
    const SCHEMA: &'static str = "mesh.apply.plan/1";
}

impl fmt::Display for Changes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.changes.iter().try_for_each(|change| write_change(f, change, self.approvals))
    }
}

#[derive(Debug, Serialize)]
#[serde(tag = "outcome", rename_all = "kebab-case")]
enum NotApplied {
    DryRun,
    Declined,
    NeedsPrune,
    NoState,
}

impl CommandOutput for NotApplied {
    const SCHEMA: &'static str = Output::SCHEMA;
}

impl fmt::Display for NotApplied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let step = match self {
            Self::DryRun => return writeln!(f, "{HINT}dry run{HINT:#}: nothing was changed"),
            Self::Declined => "confirm on a terminal, or pass --yes",
            Self::NeedsPrune => "avoid the losses above, or pass --prune to accept them",
            Self::NoState => {
                "if the mesh is running, use the directory that has its .mesh; only if the \
                 broker has never had this mesh, pass --first-install"
            }
        };
        writeln!(f, "{ERROR}not applied{ERROR:#}: {step}")
    }
}

#[derive(Debug, Serialize)]
struct Output<'a>(&'a Applied);

impl CommandOutput for Output<'_> {
    const SCHEMA: &'static str = "mesh.apply/1";
}

impl fmt::Display for Output<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(applied) = self;
        write_issued(f, &applied.issued)?;
        for user in &applied.deactivated {
            writeln!(f, "{WARNING}deactivated{WARNING:#} {user}: no longer in the mesh files")?;
        }
        for change in &applied.pruned {
            if let Change::Delete { broker, consumer, backlog, .. } = change {
                writeln!(f, "deleted {}", describe_backlog(*broker, consumer, *backlog))?;
            }
        }
        if applied.outcome != Outcome::Live {
            for drift in &applied.drift {
                write_change(f, &Change::Update(drift.clone()), &[])?;
                if let Some(hint) = &drift.hint {
                    writeln!(f, "  {HINT}hint{HINT:#}: {}", Printable(hint))?;
                }
            }
        }
        write_unverified(f, &applied.unverified)?;
        write_unconfirmed(f, &applied.activation)?;
        self.write_outcome(f)
    }
}

impl Output<'_> {
    fn write_outcome(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(applied) = self;
        let (style, label, detail) = match applied.outcome {
            Outcome::Live if applied.drift.is_empty() => {
                (GOOD, "applied", "the bus matches the mesh files")
            }
            Outcome::Live => {
                (GOOD, "applied", "existing queues keep their arguments; --json lists them")
            }
            Outcome::Saved if applied.activation == Activation::NeedsExport => {
                (WARNING, "saved", Activation::EXPORT_HINT)
            }
            Outcome::Saved => {
                let detail = "no server has confirmed the changes; start the bus with `mesh up`";
                return writeln!(f, "{WARNING}saved{WARNING:#}: {detail}; {RUNNING_ELSEWHERE}");
            }
            Outcome::AwaitingMembers => {
                (WARNING, "saved", "`mesh up` continues when the three members are running")
            }
            Outcome::NeedsRestart => (
                WARNING,
                "saved",
                "restart `mesh up`, or each member of a cluster, to make the changes live",
            ),
            Outcome::NeedsReload => {
                (ERROR, "not live", "run this command again when the server's owner has acted")
            }
            Outcome::Drifted => (ERROR, "partly applied", "the settings above were not updated"),
            Outcome::Unconfirmed => (ERROR, "partly applied", "not every member has confirmed"),
            Outcome::RolledBack => {
                let modules = Vec::from_iter(applied.rolled_back.iter().map(ToString::to_string));
                let modules = modules.join(", ");
                let detail =
                    format!("the new release of {modules} is not applied; see `mesh logs`");
                return writeln!(f, "{ERROR}rolled back{ERROR:#}: {detail}");
            }
            Outcome::Incomplete if !applied.rolled_back.is_empty() => (
                ERROR,
                "not restored",
                "a release has failed, and not every node works again; see `mesh status`",
            ),
            Outcome::Incomplete => (
                ERROR,
                "partly applied",
                "the bus is updated, but not every node; see `mesh status`",
            ),
        };
        writeln!(f, "{style}{label}{style:#}: {detail}")
    }
}
