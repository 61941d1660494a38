//! `mesh bus genesis`, and the parts that other commands share with it.

use std::fmt;

use clap::Args;
use mesh_bus::genesis::{
    Approval, DriftReport, DriftStatus, FloorFile, Genesis, GenesisError, Mode,
    ONE_ACCOUNT_WARNING, Pending, Report, RetireError,
};
use mesh_core::manifest::Isolation;
use mesh_core::name::{ConsumerName, ModuleName};
use mesh_core::port::{Connection, ErrorKind, Resource};
use mesh_core::text::Printable;
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_policy::compose::Composition;
use serde::Serialize;

use crate::perm::files::LoadedMesh;
use crate::project::{ControllerArgs, Project, require_controller};
use crate::runtime::{connect_broker, until_interrupted};
use crate::shell::style::{ERROR, FAINT, GOOD, HINT, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const AFTER_HELP: &str = "\
Exit codes:
  0  the bus matches the mesh files
  1  something is missing or differs, a manifest is invalid, or --retire did not delete a consumer
  2  the run failed; running it again resumes it";

/// Create the streams and consumers that the mesh files define.
///
/// Settings that differ from the mesh files (drift) are reported, and corrected only with
/// --reconcile. Streams and consumers that the files do not define are reported as unmanaged and
/// kept.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct GenesisArgs {
    #[command(flatten)]
    controller: ControllerArgs,
    /// Report missing resources and drift without changing anything.
    #[arg(long, conflicts_with_all = ["reconcile", "retire"])]
    dry_run: bool,
    /// Update the settings that differ from the mesh files, where that loses no messages.
    #[arg(long)]
    reconcile: bool,
    /// Also update this setting, which --reconcile alone skips as risky, for example
    /// EVENTS.discard.
    #[arg(long, value_name = "OBJECT.FIELD", requires = "reconcile", value_parser = parse_approval)]
    accept: Vec<Approval>,
    /// Delete this consumer if it is idle and not defined in the mesh files, for example
    /// EVENTS/n1_mail.
    #[arg(long, value_name = "STREAM/CONSUMER", value_parser = parse_consumer)]
    retire: Vec<ConsumerRef>,
    /// Let --retire delete consumers even if they have pending messages or subscribers.
    #[arg(long, requires = "retire")]
    discard_pending: bool,
}

fn parse_approval(text: &str) -> Result<Approval, String> {
    let (object, field) =
        text.rsplit_once('.').ok_or("expected OBJECT.FIELD, such as EVENTS.discard")?;
    Ok(Approval { object: object.to_owned(), field: field.to_owned() })
}

fn parse_consumer(text: &str) -> Result<ConsumerRef, String> {
    let (stream, name) =
        text.split_once('/').ok_or("expected STREAM/CONSUMER, such as EVENTS/n1_mail")?;
    let known = StreamName::ALL.map(StreamName::as_str).join(", ");
    let stream =
        StreamName::from_name(stream).ok_or(format!("unknown stream: expected one of {known}"))?;
    Ok(ConsumerRef::new(stream, ConsumerName::new(name).map_err(|error| error.to_string())?))
}

pub(crate) fn genesis_for<'a>(mesh: &'a Composition, project: &Project) -> Genesis<'a> {
    let invalid = mesh
        .rejected()
        .iter()
        .filter_map(|rejected| ModuleName::new(rejected.module.as_deref()?).ok());
    Genesis::new(mesh.topology())
        .with_invalid_modules(invalid)
        .with_fence(project.cutover_note().is_some())
        .with_floors(FloorFile::new(project.floors_file()))
}

pub(crate) fn layout_warning(mesh: &Composition) -> Option<&'static str> {
    (mesh.bus().isolation == Isolation::OneAccount).then_some(ONE_ACCOUNT_WARNING)
}

impl From<GenesisError> for Failure {
    fn from(error: GenesisError) -> Self {
        let hint = match error.source.kind() {
            ErrorKind::Denied | ErrorKind::Unsupported => {
                "use the controller's credential for the account that has the streams"
            }
            ErrorKind::Full => "give JetStream more storage, then run the command again",
            ErrorKind::NoQuorum => "start two members, or all three of a new cluster, and retry",
            ErrorKind::Disconnected | ErrorKind::TimedOut | ErrorKind::NoResponders => {
                "check that the server is running with JetStream, then run the command again"
            }
            _ => "check the server's log, then run the command again",
        };
        Self::new(error.to_string(), hint)
    }
}

pub(super) fn run(args: &GenesisArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = args.controller.mesh.project()?;
    let loaded = LoadedMesh::new(project.read_applied(shell)?)?;
    if !args.retire.is_empty() {
        project.refuse_during_cutover("retire a consumer")?;
    }
    for approval in &args.accept {
        let hint = "`mesh bus genesis --dry-run` lists the settings that need approval";
        approval
            .validate(loaded.mesh.topology())
            .map_err(|error| Failure::new(error.to_string(), hint).with_location("--accept"))?;
    }
    let mode = match (args.dry_run, args.reconcile) {
        (true, _) => Mode::DryRun,
        (_, true) => Mode::Reconcile,
        _ => Mode::Create,
    };
    until_interrupted(async {
        let controller = require_controller(connect_broker(&args.controller.credential()?).await?)?;
        let genesis = genesis_for(&loaded.mesh, &project).with_approvals(args.accept.clone());
        let mut report = genesis.run(&controller, mode).await;
        let mut retired = Vec::new();
        for consumer in &args.retire {
            if report.error.is_none() {
                retired.push(retire_one(args, &genesis, &controller, consumer, &mut report).await);
            }
        }
        let invalid_manifests = loaded.manifest_errors();
        let ok = report.is_converged()
            && invalid_manifests.is_empty()
            && retired.iter().all(|retired| retired.error.is_none());
        let output = Output {
            ok,
            mode,
            report,
            retired,
            invalid_manifests,
            warning: layout_warning(&loaded.mesh),
        };
        shell.print(&output)?;
        if let Some(error) = output.report.error {
            return Err(error.into());
        }
        if output.report.unsupported.contains(&Report::DRIFT_UNSUPPORTED) {
            return Err(Failure::new(
                "this broker cannot check drift in a dry run",
                "run without --dry-run",
            ));
        }
        Ok(if ok { Exit::Success } else { Exit::Failed })
    })
}

async fn retire_one(
    args: &GenesisArgs,
    genesis: &Genesis<'_>,
    controller: &Connection,
    consumer: &ConsumerRef,
    report: &mut Report,
) -> Retired {
    let pending = if args.discard_pending { Pending::Discard } else { Pending::Keep };
    let result = genesis.retire(controller, consumer, pending).await;
    match &result {
        Ok(_) => {
            report
                .unmanaged
                .retain(|resource| resource.object != Resource::Consumer(consumer.clone()));
        }
        Err(RetireError::Transport(error)) => report.error = Some(error.clone().into()),
        Err(_) => {}
    }
    let hint = match result {
        Err(
            RetireError::HasPending(_) | RetireError::PendingUnknown | RetireError::HasSubscriber,
        ) => "; --discard-pending retires it anyway",
        _ => "",
    };
    let error = result.as_ref().err().map(|error| format!("{error}{hint}"));
    Retired { consumer: consumer.to_string(), discarded: result.ok(), error }
}

#[derive(Debug, Serialize)]
struct Output {
    ok: bool,
    mode: Mode,
    #[serde(flatten)]
    report: Report,
    retired: Vec<Retired>,
    invalid_manifests: Vec<String>,
    warning: Option<&'static str>,
}

#[derive(Debug, Serialize)]
struct Retired {
    consumer: String,
    discarded: Option<u64>,
    error: Option<String>,
}

impl CommandOutput for Output {
    const SCHEMA: &'static str = "mesh.bus.genesis/2";
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { created, missing, existing, drift, .. } = &self.report;
        for error in &self.invalid_manifests {
            writeln!(f, "{ERROR}invalid manifest{ERROR:#}: {}", Printable(error))?;
        }
        created.iter().try_for_each(|name| writeln!(f, "{GOOD}created{GOOD:#} {name}"))?;
        missing.iter().try_for_each(|name| writeln!(f, "{ERROR}missing{ERROR:#} {name}"))?;
        write_drift(f, drift)?;
        for Retired { consumer, discarded, error } in &self.retired {
            match error {
                Some(error) => {
                    writeln!(f, "{ERROR}kept{ERROR:#} {consumer}: {}", Printable(error))?;
                }
                None => writeln!(
                    f,
                    "{GOOD}retired{GOOD:#} {consumer}: {} pending messages discarded",
                    discarded.unwrap_or(0)
                )?,
            }
        }
        write_notes(f, &self.report, self.warning, "--retire")?;
        let (style, label) = if self.ok { (GOOD, "ok") } else { (ERROR, "failed") };
        let reconciled =
            drift.iter().filter(|drift| drift.status == DriftStatus::Reconciled).count();
        let (created, missing, drifted) = (created.len(), missing.len(), drift.len() - reconciled);
        writeln!(
            f,
            "{style}{label}{style:#}: {created} created, {existing} existing, {missing} missing, \
             {reconciled} reconciled, {drifted} drifted"
        )
    }
}

pub(crate) fn write_drift(f: &mut fmt::Formatter<'_>, drift: &[DriftReport]) -> fmt::Result {
    for drift in drift {
        let (style, label) = match drift.status {
            DriftStatus::Reconciled => (GOOD, "reconciled"),
            DriftStatus::Reconcilable => (ERROR, "reconcilable"),
            DriftStatus::NeedsApproval => (ERROR, "needs approval"),
            DriftStatus::Blocked => (ERROR, "blocked"),
        };
        let (found, expected) = (Printable(&drift.found), Printable(&drift.expected));
        writeln!(
            f,
            "{style}{label}{style:#} {}: {} is {found}, expected {expected}",
            drift.object, drift.field
        )?;
        drift.reason.iter().try_for_each(|reason| writeln!(f, "  {}", Printable(reason)))?;
        drift.hint.iter().try_for_each(|hint| writeln!(f, "  {HINT}hint{HINT:#}: {hint}"))?;
    }
    Ok(())
}

/// Writes the unmanaged resources, the unsupported checks and the layout warning. `delete` is the
/// option or command that deletes a consumer.
pub(crate) fn write_notes(
    f: &mut fmt::Formatter<'_>,
    report: &Report,
    warning: Option<&str>,
    delete: &str,
) -> fmt::Result {
    for resource in &report.unmanaged {
        write!(f, "{WARNING}unmanaged{WARNING:#} {}", Printable(&resource.object.to_string()))?;
        match resource.pending {
            _ if resource.manifest_invalid => writeln!(f, ": its module's manifest is invalid")?,
            Some(pending) => writeln!(f, ": {pending} pending messages; {delete} deletes it")?,
            None => writeln!(f)?,
        }
    }
    report
        .unsupported
        .iter()
        .try_for_each(|check| writeln!(f, "{FAINT}not checked{FAINT:#}: {check}"))?;
    warning.iter().try_for_each(|warning| writeln!(f, "{WARNING}warning{WARNING:#}: {warning}"))
}
