//! `mesh apply`.

use std::fmt;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use clap::Args;
use mesh_bus::cluster::{MemberState, MemberStatus};
use mesh_bus::digest::Digest;
use mesh_bus::dir::{BusDir, Outcome};
use mesh_bus::genesis::{Approval, DriftReport, DriftStatus, Mode, Pending, Report};
use mesh_core::manifest::Mesh;
use mesh_core::name::UserName;
use mesh_core::port::{Connection, Resource};
use mesh_core::text::Printable;
use mesh_core::time::parse_duration;
use mesh_core::topology::ConsumerRef;
use mesh_policy::perm::Diff;
use serde::Serialize;

use crate::bus::cluster;
use crate::bus::genesis::{genesis_for, write_drift};
use crate::bus::run::check_stopped;
use crate::controller::admin::Client;
use crate::credential::certificate::pending_step;
use crate::credential::compose::IssuedFile;
use crate::credential::{ApplyStatus, local, write_deactivated};
use crate::mesh_files::MeshArgs;
use crate::node::rollout;
use crate::perm::diff;
use crate::perm::files::LoadedMesh;
use crate::project::Project;
use crate::runtime::{self, connect_broker};
use crate::shell::style::{ERROR, GOOD, HINT, STRONG, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const AFTER_HELP: &str = "\
Exit codes:
  0  the changes are live, or take effect at the next `mesh up`; with --dry-run, they were shown
  1  widening was not confirmed, a deletion needs --prune, `mesh up` needs a restart,
     a setting could not be updated, a cluster member may still allow what was removed,
     or a node failed or did not complete in time
  2  a file is invalid, or the command failed; running it again resumes it";

/// Show the changes to the mesh files and make them live.
///
/// Compares the files with those last applied, and asks before widening any permission. Then
/// updates the streams and consumers, reloads the server that `mesh up` runs, and issues
/// credentials for new modules. Finally waits for the enrolled nodes. If no file has changed, it
/// reports the state of the last rollout.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Apply {
    #[command(flatten)]
    mesh: MeshArgs,
    /// Widen permissions without asking.
    #[arg(long, short)]
    yes: bool,
    /// Show the changes without applying them.
    #[arg(long)]
    dry_run: bool,
    /// Delete the consumers that the mesh files do not define, discard the backlog of those and
    /// of patterns that were removed from `consumes`, withdraw grants that are no longer required,
    /// and forget deleted nodes.
    #[arg(long)]
    prune: bool,
    /// How long to wait for the nodes. The rollout continues afterwards.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    timeout: Duration,
}

pub(crate) fn run(args: &Apply, shell: &mut Shell) -> Result<Exit, Failure> {
    // Ctrl-C keeps its default action, which also interrupts the prompt.
    let mut output = runtime::new()?.block_on(apply(args, shell))?;
    let project = args.mesh.project()?;
    if matches!(output.result, Applied::Live | Applied::Drifted)
        && project.controller_dir().exists()
        && !rollout::follow(&Client::new(&project), args.timeout, shell)?
    {
        output.result = Applied::Incomplete;
    }
    shell.print(&output)?;
    Ok(match output.result {
        Applied::Live | Applied::Saved | Applied::DryRun => Exit::Success,
        _ => Exit::Failed,
    })
}

async fn apply(args: &Apply, shell: &mut Shell) -> Result<Output, Failure> {
    let project = args.mesh.project()?;
    let (new, bus) =
        (LoadedMesh::load(&project.mesh_file)?.require_valid()?, BusDir::new(project.bus_dir()));
    if project.store_dir().exists() {
        // Waits for a `mesh up` that is starting.
        local::lock_store(&project, "mesh apply", shell)?;
    }
    let old = LoadedMesh::new(project.applied()?.ok_or_else(|| {
        let hint = "run `mesh up`; for RabbitMQ or an adopted server, use `mesh perm compose`";
        Failure::new("this mesh has never been started", hint)
    })?)?;
    if !args.dry_run && (args.prune || !old.files.is_same_except_event_limits(&new.files)) {
        project.refuse_during_cutover("change anything but `[bus.events]`")?;
    }
    let is_running = is_running(&project, &bus, &new)?;
    let mut changes = diff::compare(&old, &new);
    let changed_consumers = std::mem::take(&mut changes.needs_genesis);
    shell.print(&changes)?;
    for note in notes(&old, &new).into_iter().chain(project.cutover_note()) {
        shell.print_note(&note);
    }
    if let Some(step) = pending_step(&bus, &new.mesh.bus().tls) {
        shell.print_note(step);
    }

    let mut running = None;
    if is_running {
        let controller = connect_broker(&project.controller_credential()).await?;
        let plan =
            Plan::new(genesis(&project, &new, &controller, Mode::DryRun, &[]).await?, args.prune);
        shell.print(&plan)?;
        running = Some((controller, plan));
    } else {
        check_stopped(&bus)?;
        // At the next start, publishers could reconnect before these consumers are updated.
        if args.prune || !changed_consumers.is_empty() {
            let names = if args.prune { "consumers".into() } else { changed_consumers.join(", ") };
            let message = format!("cannot update {names}: the bus is not running");
            return Err(Failure::new(message, "start `mesh up`, then run this command again"));
        }
    }
    if args.dry_run {
        return Ok(Output::new(Applied::DryRun));
    }
    let approvals = running.as_ref().map(|(_, plan)| plan.dropped_backlogs()).unwrap_or_default();
    if !approvals.is_empty() && !args.prune {
        return Ok(Output::new(Applied::NeedsPrune));
    }
    if !args.prune && !rollout::losses(old.mesh.mesh(), new.mesh.mesh()).is_empty() {
        return Ok(Output::new(Applied::Irreversible));
    }
    if changes.widens && !args.yes && !confirm() {
        return Ok(Output::new(Applied::Declined));
    }

    let mut store = local::lock_store(&project, "mesh apply", shell)?;
    if !project.applied()?.is_some_and(|applied| applied.has_same_text(&old.files))
        || self::is_running(&project, &bus, &new)? != is_running
    {
        let message = "another command has changed the bus in the meantime";
        return Err(Failure::new(message, "run this command again"));
    }
    let Some((controller, plan)) = running else {
        return project.save_applied(&new.files).map(|()| Output::new(Applied::Saved));
    };
    // Consumers come first, so that they receive the first event that the new permissions allow.
    genesis(&project, &new, &controller, Mode::Reconcile, &approvals).await?;
    crate::rabbitmq::sync(&project, &new.files, shell)?;
    let composed = match local::compose(&project, &new.files, &mut store) {
        Err(_) if needs_restart(&bus)? => None,
        composed => Some(composed?),
    };
    let applied = composed.as_ref().and_then(|it| it.applied.clone()).unwrap_or_default();
    let composed = composed.filter(|_| !applied.unconfirmed().iter().any(member_needs_restart));
    let applied = if composed.is_some() { applied.require_quorum()? } else { applied };
    // Saved after the reload, so that `mesh status` reports an interrupted run as unapplied.
    project.save_applied(&new.files)?;
    let Some(composed) = composed else { return Ok(Output::new(Applied::NeedsRestart)) };
    if local::update_address(&project, new.mesh.bus())? > 0 {
        shell.print_note("the credentials have a new address; replace any copies of them");
    }
    // A stream can grow only after the reload has raised the account's limit.
    let mut drift = genesis(&project, &new, &controller, Mode::Reconcile, &[]).await?.drift;
    drift.retain(|drift| drift.status != DriftStatus::Reconciled);
    let mut pruned = Vec::new();
    for Undeclared { consumer, .. } in plan.undeclared.into_iter().filter(|_| args.prune) {
        let genesis = genesis_for(&new.mesh, &project);
        let discarded = genesis.retire(&controller, &consumer, Pending::Discard).await;
        let pending = Some(discarded.map_err(|error| {
            Failure::new(format!("cannot delete {consumer}: {error}"), "run this command again")
        })?);
        pruned.push(Undeclared { consumer, pending });
    }
    let (issued, deactivated) = (composed.issued, composed.deactivated);
    let unconfirmed = applied.unconfirmed().to_vec();
    let result = if !unconfirmed.is_empty() && (!deactivated.is_empty() || may_narrow(&old, &new)) {
        Applied::Unconfirmed
    } else if drift.is_empty() {
        Applied::Live
    } else {
        Applied::Drifted
    };
    Ok(Output { result, issued, deactivated, pruned, drift, unconfirmed })
}

/// Returns whether the change goes to a running bus. A cluster's members may always be running.
fn is_running(project: &Project, bus: &BusDir, new: &LoadedMesh) -> Result<bool, Failure> {
    if !cluster::check_members(project, bus, new.mesh.bus())? {
        return Ok(!new.mesh.bus().servers.is_empty() || bus.is_supervised()?);
    }
    if bus.is_supervised()? || Client::new(project).status().is_ok() {
        let hint = "stop `mesh up` and any members, run this command again, and start `mesh up`";
        return Err(Failure::new("cannot change the servers of a running bus", hint));
    }
    Ok(false)
}

/// Returns whether the change removes a permission, or repeats an earlier one that may have.
fn may_narrow(old: &LoadedMesh, new: &LoadedMesh) -> bool {
    old.files.has_same_text(&new.files) || Diff::new(&new.mesh, &old.mesh).widens()
}

fn member_needs_restart(member: &MemberStatus) -> bool {
    member.state == MemberState::NeedsRestart
}

async fn genesis(
    project: &Project,
    loaded: &LoadedMesh,
    controller: &Connection,
    mode: Mode,
    approvals: &[Approval],
) -> Result<Report, Failure> {
    let genesis = genesis_for(&loaded.mesh, project).with_approvals(approvals.to_vec());
    let mut report = genesis.run(controller, mode).await;
    report.error.take().map_or(Ok(report), |error| Err(error.into()))
}

/// Returns the warnings of `mesh check`, and the effects on the running modules.
fn notes(old: &LoadedMesh, new: &LoadedMesh) -> Vec<String> {
    let warnings = |mesh: Mesh| mesh.warnings().iter().map(ToString::to_string).collect();
    let mut notes: Vec<_> = new.resolve().map(warnings).unwrap_or_default();
    notes.extend(rollout::describe_changes(old.mesh.mesh(), new.mesh.mesh()));
    notes
}

/// Asks on the terminal. Returns `false` if there is none.
fn confirm() -> bool {
    let mut answer = String::new();
    io::stdin().is_terminal()
        && write!(io::stderr(), "Widen these permissions? [y/N] ").is_ok()
        && io::stdin().read_line(&mut answer).is_ok()
        && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
}

fn needs_restart(bus: &BusDir) -> Result<bool, Failure> {
    let file = bus.read()?.map(Digest::compute);
    let report = bus.report()?;
    Ok(report.is_some_and(|report| report.outcome == Outcome::NeedsRestart && report.file == file))
}

/// The changes to streams and consumers.
#[derive(Debug, Serialize)]
struct Plan {
    create: Vec<String>,
    drift: Vec<DriftReport>,
    undeclared: Vec<Undeclared>,
    prune: bool,
}

/// A consumer that the mesh files do not define.
#[derive(Debug, Serialize)]
struct Undeclared {
    #[serde(serialize_with = "serialize_text")]
    consumer: ConsumerRef,
    pending: Option<u64>,
}

fn serialize_text<S: serde::Serializer>(name: &ConsumerRef, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(name)
}

impl fmt::Display for Undeclared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} with a backlog of {}", self.consumer, self.pending.unwrap_or(0))
    }
}

impl Plan {
    fn new(report: Report, prune: bool) -> Self {
        let undeclared = report.unmanaged.into_iter().filter_map(|found| match found.object {
            Resource::Consumer(consumer) => Some(Undeclared { consumer, pending: found.pending }),
            _ => None,
        });
        let create = report.missing.iter().map(ToString::to_string).collect();
        Self { create, drift: report.drift, undeclared: undeclared.collect(), prune }
    }

    /// Returns the filter changes that would drop unacknowledged events.
    fn dropped_backlogs(&self) -> Vec<Approval> {
        let dropping = self.drift.iter().filter(|drift| drops_backlog(drift));
        dropping
            .map(|drift| Approval { object: drift.object.clone(), field: drift.field.into() })
            .collect()
    }
}

fn drops_backlog(drift: &DriftReport) -> bool {
    drift.field == "filters" && drift.status == DriftStatus::NeedsApproval
}

impl CommandOutput for Plan {
    const SCHEMA: &'static str = "mesh.apply.plan/1";
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.create.iter().try_for_each(|name| writeln!(f, "{STRONG}create{STRONG:#} {name}"))?;
        for drift @ DriftReport { object, field, found, expected, reason, .. } in &self.drift {
            let (old, new) = (Printable(found), Printable(expected));
            let action = if reason.is_none() || self.prune && drops_backlog(drift) {
                "update"
            } else {
                "cannot update"
            };
            writeln!(f, "{STRONG}{action}{STRONG:#} {object}: {field} from {old} to {new}")?;
            reason.iter().try_for_each(|reason| writeln!(f, "  {}", Printable(reason)))?;
        }
        self.undeclared.iter().try_for_each(|consumer| match self.prune {
            true => writeln!(f, "{ERROR}delete{ERROR:#} {consumer}"),
            false => writeln!(f, "{WARNING}keep{WARNING:#} {consumer}; --prune deletes it"),
        })
    }
}

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Applied {
    Live,
    /// The bus is not running.
    Saved,
    DryRun,
    Declined,
    /// A pattern that was removed from `consumes` has a backlog.
    NeedsPrune,
    /// A grant or an enrolment would be lost, and `--prune` was not given.
    Irreversible,
    NeedsRestart,
    /// Everything is live except for some stream or consumer settings.
    Drifted,
    /// The bus is updated, but not every node.
    Incomplete,
    /// A member of the cluster may still allow what the change removes.
    Unconfirmed,
}

#[derive(Debug, Serialize)]
struct Output {
    result: Applied,
    issued: Vec<IssuedFile>,
    deactivated: Vec<UserName>,
    pruned: Vec<Undeclared>,
    /// The settings that could not be updated.
    drift: Vec<DriftReport>,
    /// The members of a cluster that have not confirmed the change.
    unconfirmed: Vec<MemberStatus>,
}

impl Output {
    fn new(result: Applied) -> Self {
        Self {
            result,
            issued: vec![],
            deactivated: vec![],
            pruned: vec![],
            drift: vec![],
            unconfirmed: vec![],
        }
    }
}

impl CommandOutput for Output {
    const SCHEMA: &'static str = "mesh.apply/1";
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.issued.iter().try_for_each(|issued| writeln!(f, "{issued}"))?;
        write_deactivated(f, &self.deactivated)?;
        self.pruned.iter().try_for_each(|consumer| writeln!(f, "deleted {consumer}"))?;
        write_drift(f, &self.drift)?;
        if !self.unconfirmed.is_empty() {
            writeln!(f, "{}", ApplyStatus::Unconfirmed(self.unconfirmed.clone()))?;
        }
        let (style, label, detail) = match self.result {
            Applied::Live => (GOOD, "applied", "the bus matches the mesh files"),
            Applied::Saved => (WARNING, "saved", "the bus is not running; start it with `mesh up`"),
            Applied::DryRun => (HINT, "dry run", "nothing was changed"),
            Applied::Declined => (ERROR, "not applied", "confirm on a terminal, or pass --yes"),
            Applied::NeedsPrune => {
                (ERROR, "not applied", "let the backlog drain, or pass --prune to discard it")
            }
            Applied::Irreversible => {
                (ERROR, "not applied", "pass --prune to accept the losses above")
            }
            Applied::NeedsRestart => (
                WARNING,
                "saved",
                "restart `mesh up`, or each member of a cluster, to make the new settings and permissions live",
            ),
            Applied::Drifted => (ERROR, "partly applied", "the settings above were not updated"),
            Applied::Unconfirmed => (ERROR, "partly applied", "not every member has confirmed"),
            Applied::Incomplete => (
                ERROR,
                "partly applied",
                "the bus is updated, but not every node; see `mesh status`",
            ),
        };
        writeln!(f, "{style}{label}{style:#}: {detail}")
    }
}
