//! The cutover that `mesh demo` and the README's first command show.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anstyle::{AnsiColor, Style};
use mesh_core::port::Clock as _;
use mesh_core::topology::StreamName;
use mesh_cutover::{Command, Progress};
use mesh_transport_mem::InMemoryMesh;
use serde::Serialize;

use super::{Rehearsal, Totals, Traffic, TrafficTotals};
use crate::Executor;
use crate::clock::ManualClock;

const INTRODUCTION: &str = "\
Four modules move from RabbitMQ (the source) to NATS (the target) while they run.
Here, both brokers are in-memory models and time is simulated.
shop publishes 50 orders a second and calls stock. billing publishes an invoice for each
order, and mail handles both kinds of event.";

const NEXT_STEPS: &str = "\
Next: docs/guides/cutover.md explains how to move your own mesh. In a clone of the repository,
`cargo xtask demo` runs a cutover on real brokers.";

/// The command and the description of each step.
pub const STEPS: [(Option<Command>, &str); 4] = [
    (None, "every module uses RabbitMQ"),
    (Some(Command::Arm), "every module also connects to NATS, which accepts no events yet"),
    (Some(Command::Switch), "the traffic moves at once, then RabbitMQ is fenced and proven empty"),
    (Some(Command::Finish), "the modules leave RabbitMQ"),
];

/// The simulated time for which the traffic is measured after each step.
const OBSERVATION: Duration = Duration::from_secs(3);

const STRONG: Style = Style::new().bold();
const FAINT: Style = Style::new().dimmed();

/// The reason why the demo could not run to its end.
pub type DemoError = Box<dyn Error + Send + Sync>;

/// What happened in the demo. Its `Display` output contains ANSI styles.
#[derive(Debug, Serialize)]
pub struct Report {
    steps: Vec<Step>,
    /// The counts of the whole run.
    pub totals: TrafficTotals,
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
    /// Returns whether every event and call arrived, once and in order.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        let TrafficTotals { events, failed_publishes, failed_calls, .. } = self.totals;
        events.lost + events.duplicated + events.reordered + failed_publishes + failed_calls == 0
    }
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
        let colour = if self.is_clean() { AnsiColor::Green } else { AnsiColor::Red };
        let style = colour.on_default().bold();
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

/// Runs the cutover on a clock that advances whenever every task is idle.
///
/// # Errors
/// Fails if a step of the cutover does not complete.
pub fn run() -> Result<Report, DemoError> {
    run_observed(None, async |_, _| std::future::pending().await)
}

/// Like [`run`], but waits for `pause` after each step, and runs `observer` beside the steps.
///
/// # Errors
/// Also fails if `observer` returns.
pub fn run_observed(
    pause: Option<Duration>,
    observer: impl AsyncFnOnce(&Rehearsal, &ManualClock) -> DemoError,
) -> Result<Report, DemoError> {
    let clock = ManualClock::new();
    Executor::new(clock.clone())?.run(async {
        let rehearsal = Rehearsal::start(Traffic::mesh()?, Arc::new(clock.clone())).await?;
        let mut traffic = Traffic::new(rehearsal.clone());
        traffic.start().await?;
        let steps = tokio::select! {
            biased;
            steps = run_steps(&rehearsal, &clock, pause) => steps?,
            error = observer(&rehearsal, &clock) => return Err(error),
        };
        Ok(Report { steps, totals: traffic.finish().await })
    })
}

/// Runs each step, measures the traffic after it, and then waits for `pause`.
async fn run_steps(
    rehearsal: &Rehearsal,
    clock: &ManualClock,
    pause: Option<Duration>,
) -> Result<Vec<Step>, DemoError> {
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

async fn stored_events(mesh: &InMemoryMesh) -> Result<u64, DemoError> {
    let events = mesh.controller().administration()?.inspect(StreamName::Events).await?;
    Ok(events.and_then(|events| events.last_sequence).unwrap_or(0))
}
