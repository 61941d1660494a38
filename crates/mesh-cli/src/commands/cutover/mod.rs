//! `mesh cutover`.

mod output;

use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_core::time::parse_duration;
use mesh_cutover::{Phase, Retirement};
use mesh_deploy::{Cutover, ErrorKind};

use self::output::Output;
use crate::args::{MeshArgs, TimeoutArgs};
use crate::runtime::until_interrupted;
use crate::shell::{Exit, Failure, Shell};

const AFTER_HELP: &str = "\
Exit codes:
  0    done; `status` has nothing to wait for; `retire` saw no clients
  1    blocked or still waiting; `retire` found clients, messages or links
  2    the command failed; `retire` could not observe the whole period
  130  interrupted by Ctrl-C; running the command again resumes it";

/// Move a running mesh from RabbitMQ (the source) to NATS (the target).
///
/// Name the NATS server under `[bus]`, run `mesh apply`, and start `mesh up`. Then run plan, arm,
/// switch and finish. The runbook is docs/guides/cutover.md.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP, mut_subcommands = |verb| verb.after_help(AFTER_HELP))]
pub(crate) struct CutoverArgs {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    wait: TimeoutArgs,
    #[command(flatten)]
    mesh: MeshArgs,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List the blockers, backlogs and changes in behaviour. Changes nothing.
    Plan(RestartArgs),
    /// Connect the modules to NATS too, by writing a NATS credential beside each RabbitMQ one.
    Arm(RestartArgs),
    /// Show the phase, what the cutover is waiting for, and the next command.
    Status,
    /// Move the traffic to NATS, then prove that nothing is left on RabbitMQ.
    Switch {
        /// Let these users be offline, and do not wait for them to report the new phase.
        /// For example, n1.mail.
        #[arg(long, value_name = "USER", num_args = 1..)]
        without: Vec<String>,
    },
    /// Move the dead letters and delete the mesh's RabbitMQ users. This cannot be rolled back.
    Finish {
        /// Turn the RabbitMQ backlog of these modules into dead letters instead of waiting.
        /// For host.NODE, do not wait for that node.
        #[arg(long, value_name = "USER", num_args = 1..)]
        abandon: Vec<String>,
        /// Finish although RabbitMQ is permanently lost. Abandoned modules lose their backlog.
        #[arg(long)]
        source_lost: bool,
    },
    /// Return to RabbitMQ.
    Rollback {
        /// Give up the order of events. Also works during a switch, a rollback or an outage of NATS.
        #[arg(long)]
        unordered: bool,
    },
    /// Check that the source has no clients, messages, shovels or federation links. Stops nothing.
    Retire {
        /// How long RabbitMQ must have no clients. The period must start within --timeout.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        quiet: Duration,
    },
}

#[derive(Debug, Args)]
struct RestartArgs {
    /// These users cannot switch live, but work with a NATS credential after a restart.
    #[arg(long, value_name = "USER", num_args = 1..)]
    restart_only: Vec<String>,
}

pub(crate) fn run(args: &CutoverArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = args.mesh.project(shell)?.with_timeout(args.wait.timeout);
    let only_reads = matches!(args.verb, Verb::Plan(_) | Verb::Status | Verb::Retire { .. });
    if !only_reads {
        shell.audit(&project);
    }
    let mut cutover = project.cutover();
    if let Verb::Plan(users) | Verb::Arm(users) = &args.verb {
        cutover = cutover.with_restart_only(users.restart_only.clone());
    }
    let exit = until_interrupted(execute(&args.verb, &cutover, shell))?;
    if exit == Exit::Interrupted && !only_reads {
        shell.print_note("interrupted; repeat the command to complete it");
    }
    Ok(exit)
}

async fn execute(verb: &Verb, cutover: &Cutover, shell: &mut Shell) -> Result<Exit, Failure> {
    let result = match verb {
        Verb::Plan(_) => match cutover.plan().await {
            Ok(plan) => {
                shell.print(&Output(&plan))?;
                return Ok(Exit::success_if(plan.blockers.is_empty()));
            }
            Err(error) => Err(error),
        },
        Verb::Retire { quiet } => return retire(cutover, *quiet, shell).await,
        Verb::Arm(_) => cutover.arm().await,
        Verb::Status => cutover.status().await,
        Verb::Switch { without } => cutover.switch(without).await,
        Verb::Finish { abandon, source_lost: false } => cutover.finish(abandon).await,
        Verb::Finish { abandon, source_lost: true } => cutover.finish_without_source(abandon).await,
        Verb::Rollback { unordered: false } => cutover.rollback().await,
        Verb::Rollback { unordered: true } => cutover.rollback_unordered().await,
    };
    let status = match result {
        // An unmet precondition or a timeout is an answer (exit code 1), not a failure (2).
        Err(error) if error.kind == ErrorKind::Blocked => {
            shell.print_error(&Failure::from(error));
            return Ok(Exit::Failed);
        }
        status => status?,
    };
    // `arm` does not wait for the processes to connect.
    let is_done =
        if let Verb::Arm(_) = verb { status.phase == Phase::Armed } else { status.complete };
    shell.print(&Output(&status))?;
    Ok(Exit::success_if(is_done))
}

async fn retire(cutover: &Cutover, quiet: Duration, shell: &mut Shell) -> Result<Exit, Failure> {
    shell.print_note(&format!("waiting until the source has had no clients for {quiet:?}"));
    let result = cutover.retire(quiet).await?;
    shell.print(&Output(&result))?;
    Ok(match result {
        Retirement::Proven => Exit::Success,
        Retirement::Disproven { .. } => Exit::Failed,
        _ => Exit::Error,
    })
}
