//! `mesh demo`: moves a running mesh between two in-memory brokers and counts its events.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::error::Error;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use clap::Args;
use mesh_bus::dead_letters::Preview;
use mesh_bus::genesis::{Genesis, Status};
use mesh_core::port::Clock as _;
use mesh_core::topology::StreamName;
use mesh_cutover::{Command, Phase, Progress};
use mesh_deploy::error_chain;
use mesh_policy::graph::Flows;
use mesh_simulation::Executor;
use mesh_simulation::clock::ManualClock;
use mesh_simulation::cutover::{Rehearsal, Totals, Traffic, TrafficTotals};
use mesh_transport_mem::InMemoryMesh;
use serde::Serialize;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;

use crate::console::{Console, Snapshot};
use crate::runtime::until_interrupted;
use crate::shell::style::{ERROR, FAINT, GOOD, STRONG};
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const INTRODUCTION: &str = "\
Four modules move from RabbitMQ (the source) to NATS (the target) while they run.
Here, both brokers are in-memory models and time is simulated.
shop publishes 50 orders a second and calls stock. billing publishes an invoice for each
order, and mail handles both kinds of event.";

const NEXT_STEPS: &str = "\
Next: `cargo xtask demo` runs a cutover on real brokers, and docs/guides/cutover.md explains
how to move your own mesh.";

const STEPS: [(Option<Command>, &str); 4] = [
    (None, "every module uses RabbitMQ"),
    (Some(Command::Arm), "every module also connects to NATS, which accepts no events yet"),
    (Some(Command::Switch), "the traffic moves at once, then RabbitMQ is fenced and proven empty"),
    (Some(Command::Finish), "the modules leave RabbitMQ"),
];

/// The simulated time for which the traffic is measured after each step.
const OBSERVATION: Duration = Duration::from_secs(3);

/// How much longer each step lasts in the console, so that a person can follow it.
const READING_TIME: Duration = Duration::from_secs(5);
const FRAME_INTERVAL: Duration = Duration::from_millis(250);

/// Move a running mesh between two in-memory brokers, and count lost, duplicated and reordered
/// events.
#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Watch the cutover in a browser. It starts when the page opens, and takes about 30 s.
    #[arg(long)]
    console: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    steps: Vec<Step>,
    totals: TrafficTotals,
}

#[derive(Debug, Serialize)]
struct Step {
    command: Option<Command>,
    description: &'static str,
    progress: Vec<Progress>,
    /// The number of events that each broker stored during [`OBSERVATION`].
    source_events: u64,
    target_events: u64,
}

impl Report {
    fn is_clean(&self) -> bool {
        let TrafficTotals { events, failed_publishes, failed_calls, .. } = self.totals;
        events.lost + events.duplicated + events.reordered + failed_publishes + failed_calls == 0
    }
}

impl CommandOutput for Report {
    const SCHEMA: &'static str = "mesh.demo/1";
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{INTRODUCTION}\n")?;
        for Step { command, description, progress, source_events, target_events } in &self.steps {
            let name = command.map_or("start".to_owned(), |command| command.to_string());
            writeln!(f, "{STRONG}{name}{STRONG:#}: {description}")?;
            for Progress { user, message, .. } in progress {
                // Hosts and builders have credentials too, but do not run in the demo.
                if let Some(module) = user.as_deref().and_then(|user| user.strip_prefix("n1.")) {
                    writeln!(f, "  {FAINT}{module:7}{FAINT:#} {message}")?;
                }
            }
            writeln!(
                f,
                "  events in the next {OBSERVATION:?}: RabbitMQ {source_events}, NATS {target_events}\n"
            )?;
        }
        let TrafficTotals { events, failed_publishes, calls, failed_calls, .. } = self.totals;
        let Totals { published, handled, lost, duplicated, reordered, .. } = events;
        let style = if self.is_clean() { GOOD } else { ERROR };
        writeln!(
            f,
            "published {published}, handled {handled} (each order has two consumers), tool calls {calls}"
        )?;
        writeln!(
            f,
            "{style}lost {lost}, duplicated {duplicated}, reordered {reordered}, \
             failed publishes {failed_publishes}, failed calls {failed_calls}{style:#}\n\n{NEXT_STEPS}"
        )
    }
}

type DemoResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The latest state of the simulation, for the console.
type Screen = watch::Sender<Option<Snapshot>>;

pub(crate) fn run(args: &Demo, shell: &mut Shell) -> Result<Exit, Failure> {
    if args.console {
        return until_interrupted(present(shell));
    }
    let report = simulate(None)?;
    shell.print(&report)?;
    Ok(if report.is_clean() { Exit::Success } else { Exit::Failed })
}

/// Serves the console, and runs the simulation on a thread of its own once the page has opened.
async fn present(shell: &mut Shell) -> Result<Exit, Failure> {
    let console = Console::listen(0, shell).await?;
    let screen = Screen::new(None);
    let opened = Notify::new();
    let snapshot = async || {
        opened.notify_one();
        screen.subscribe().wait_for(Option::is_some).await.ok().and_then(|frame| frame.clone())
    };
    let play = async {
        opened.notified().await;
        let frames = screen.clone();
        let report = spawn_blocking(move || simulate(Some(&frames))).await;
        let report = report.map_err(|error| failed(&error))??;
        let Totals { published, lost, duplicated, reordered, .. } = report.totals.events;
        let caption = format!(
            "the demo has ended: published {published}, lost {lost}, duplicated {duplicated}, \
             reordered {reordered}"
        );
        screen.send_modify(|last| {
            if let Some(frame) = last {
                frame.caption = Some(caption);
            }
        });
        shell.print(&report)
    };
    // No handler of the demo fails.
    let dead_letters = async || Ok::<_, Failure>(Preview::default());
    let (exit, ()) = tokio::try_join!(console.serve(snapshot, dead_letters), play)?;
    Ok(exit)
}

fn failed(error: &(dyn Error + 'static)) -> Failure {
    let message = format!("the demo failed: {}", error_chain(error));
    Failure::new(message, "set MESH_LOG=debug for details")
}

/// Runs the cutover on a clock that advances whenever every task is idle.
fn simulate(screen: Option<&Screen>) -> Result<Report, Failure> {
    let clock = ManualClock::new();
    let executor = Executor::new(clock.clone()).map_err(|error| failed(&error))?;
    executor.run(rehearse(clock, screen)).map_err(|error| failed(&*error))
}

async fn rehearse(clock: ManualClock, screen: Option<&Screen>) -> DemoResult<Report> {
    let rehearsal = Rehearsal::start(Traffic::mesh()?, Arc::new(clock.clone())).await?;
    let mut traffic = Traffic::new(rehearsal.clone());
    traffic.start().await?;
    let steps = match screen {
        None => run_steps(&rehearsal, &clock, None).await?,
        Some(screen) => tokio::select! {
            steps = run_steps(&rehearsal, &clock, Some(READING_TIME)) => steps?,
            Err(error) = film(&rehearsal, &clock, screen) => return Err(error),
        },
    };
    Ok(Report { steps, totals: traffic.finish().await })
}

/// Keeps the screen up to date, and slows the simulated time down to real time.
async fn film(
    rehearsal: &Rehearsal,
    clock: &ManualClock,
    screen: &Screen,
) -> DemoResult<Infallible> {
    let orchestrator = rehearsal.cutover();
    let mesh = rehearsal.source().mesh();
    let topology = mesh.topology()?;
    let start = Instant::now();
    loop {
        let cutover = orchestrator.status().await?;
        let (step, broker) = match cutover.phase {
            Phase::Idle => (0, rehearsal.source()),
            Phase::Arming | Phase::Armed => (1, rehearsal.source()),
            Phase::Switching | Phase::Switched => (2, rehearsal.target()),
            _ => (3, rehearsal.target()),
        };
        let mut status =
            Status::inspect(&Genesis::new(&topology), broker.controller(), None).await?;
        status.broker = Some("in-memory brokers".to_owned());
        screen.send_replace(Some(Snapshot {
            time: clock.monotonic().as_millis(),
            phase: cutover.phase,
            cutover: Some(Ok(cutover)),
            caption: Some(STEPS[step].1.to_owned()),
            ..Snapshot::new("demo", Ok(status), Flows::declared(mesh))
        }));
        clock.sleep(FRAME_INTERVAL).await;
        // Blocking the executor's only thread also stops its clock.
        thread::sleep(clock.monotonic().saturating_sub(start.elapsed()));
    }
}

/// Runs each step, measures the traffic after it, and then waits for `pause`.
async fn run_steps(
    rehearsal: &Rehearsal,
    clock: &ManualClock,
    pause: Option<Duration>,
) -> DemoResult<Vec<Step>> {
    let (sender, progress) = mpsc::channel();
    let cutover = rehearsal.cutover().with_progress(move |step| _ = sender.send(step.clone()));
    let source = rehearsal.source();
    let target = rehearsal.target();
    let nobody = BTreeSet::new();
    let mut steps = Vec::new();
    for (command, description) in STEPS {
        let status = match command {
            Some(Command::Arm) => cutover.arm().await?,
            Some(Command::Switch) => cutover.switch(&nobody).await?,
            Some(Command::Finish) => cutover.finish(&nobody).await?,
            _ => cutover.status().await?,
        };
        if !status.complete && command != Some(Command::Arm) {
            return Err(format!("the cutover is still {}", status.phase).into());
        }
        let before = (stored_events(source).await?, stored_events(target).await?);
        clock.sleep(OBSERVATION).await;
        steps.push(Step {
            command,
            description,
            progress: progress.try_iter().filter(|it| it.step != "waiting").collect(),
            source_events: stored_events(source).await? - before.0,
            target_events: stored_events(target).await? - before.1,
        });
        if let Some(pause) = pause {
            clock.sleep(pause).await;
        }
    }
    Ok(steps)
}

async fn stored_events(mesh: &InMemoryMesh) -> DemoResult<u64> {
    let events = mesh.controller().administration()?.inspect(StreamName::Events).await?;
    Ok(events.and_then(|events| events.last_sequence).unwrap_or(0))
}
