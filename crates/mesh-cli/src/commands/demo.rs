//! `mesh demo`: moves a running mesh between two in-memory brokers and counts its events.

use std::error::Error;
use std::net::Ipv4Addr;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use mesh_admin::dead_letters::Preview;
use mesh_admin::genesis::{Genesis, Status};
use mesh_core::port::Clock as _;
use mesh_cutover::Phase;
use mesh_deploy::error_chain;
use mesh_policy::graph::Flows;
use mesh_simulation::clock::ManualClock;
use mesh_simulation::cutover::demo::{self, DemoError, Report, STEPS};
use mesh_simulation::cutover::{Rehearsal, Totals};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;

use crate::console::{Console, Snapshot};
use crate::runtime::until_interrupted;
use crate::shell::{CommandOutput, Exit, Failure, Shell};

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

impl CommandOutput for Report {
    const SCHEMA: &'static str = "mesh.demo/1";
}

/// The latest state of the simulation, for the console.
type Screen = watch::Sender<Option<Snapshot>>;

pub(crate) fn run(args: &Demo, shell: &mut Shell) -> Result<Exit, Failure> {
    if args.console {
        return until_interrupted(present(shell));
    }
    let report = demo::run().map_err(|error| failed(&*error))?;
    shell.print(&report)?;
    Ok(if report.is_clean() { Exit::Success } else { Exit::Failed })
}

/// Serves the console, and runs the simulation on a thread of its own once the page has opened.
async fn present(shell: &mut Shell) -> Result<Exit, Failure> {
    let console = Console::listen(Ipv4Addr::LOCALHOST, 0, shell).await?;
    let screen = Screen::new(None);
    let opened = Notify::new();
    let snapshot = async || {
        opened.notify_one();
        screen.subscribe().wait_for(Option::is_some).await.ok().and_then(|frame| frame.clone())
    };
    let play = async {
        opened.notified().await;
        let frames = screen.clone();
        let report = spawn_blocking(move || run_on_screen(&frames)).await;
        let report = report.map_err(|error| failed(&error))?.map_err(|error| failed(&*error))?;
        let Totals { published, lost, duplicated, reordered, .. } = report.totals.events;
        let caption = format!(
            "the demo has ended: published {published}, lost {lost}, duplicated {duplicated}, \
             reordered {reordered}"
        );
        screen.send_modify(|last| {
            if let Some(frame) = last {
                frame.caption = Some(caption);
                frame.has_ended = true;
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

fn run_on_screen(screen: &Screen) -> Result<Report, DemoError> {
    demo::run_observed(Some(READING_TIME), async |rehearsal, clock| {
        let Err(error) = film(rehearsal, clock, screen).await;
        error
    })
}

/// Keeps the screen up to date, and slows the simulated time down to real time.
async fn film(rehearsal: &Rehearsal, clock: &ManualClock, screen: &Screen) -> Result<!, DemoError> {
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
            time: clock.monotonic().as_millis().try_into()?,
            phase: cutover.phase,
            cutover: Some(Ok(serde_json::json!(cutover))),
            caption: Some(STEPS[step].1.to_owned()),
            ..Snapshot::new("demo", Ok(status), Flows::declared(mesh))
        }));
        clock.sleep(FRAME_INTERVAL).await;
        // Blocking the executor's only thread also stops its clock.
        thread::sleep(clock.monotonic().saturating_sub(start.elapsed()));
    }
}
